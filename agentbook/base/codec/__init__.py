"""Serializes every value stored in a journal, snapshot or input.

JSON-native values are stored unchanged. Other supported values are stored as objects with a ``$type`` key, and are
restored with the same value and type. `encode` rejects everything else before anything is written, and reports the path
of the offending part.

This package is internal. Import public names from `agentbook`.
"""

from __future__ import annotations

from collections.abc import Mapping

import pydantic

from agentbook.base.codec.canonical_json import canonical, digest, equal
from agentbook.base.codec.changed_classes import same, with_current_names
from agentbook.base.codec.encoding import Encoded, decode, encode, is_tabular, plain, shown
from agentbook.base.codec.untrusted_files import untrusted

__all__ = [
    "DEFER_BUILD",
    "Encoded",
    "canonical",
    "decode",
    "digest",
    "encode",
    "equal",
    "is_tabular",
    "plain",
    "replaced",
    "same",
    "shown",
    "untrusted",
    "with_current_names",
]

_PYDANTIC_VERSION = tuple(map(int, pydantic.VERSION.split(".")[:2]))

DEFER_BUILD = _PYDANTIC_VERSION >= (2, 14)
"""Whether models are built on first use, which shortens the import. Before pydantic 2.14 that is not thread-safe."""


def replaced[M: pydantic.BaseModel](model: M, changes: Mapping[str, object]) -> M:
    """Like ``model.model_copy(update=changes)`` at twice the speed, for a model without extra or private fields."""
    copy = object.__new__(type(model))
    state = {
        "__dict__": {**model.__dict__, **changes},
        "__pydantic_fields_set__": model.__pydantic_fields_set__.union(changes),
        "__pydantic_extra__": None,
        "__pydantic_private__": None,
    }
    copy.__setstate__(state)  # as pickle does
    return copy
