"""Serializes every value stored in a journal, snapshot or input.

JSON-native values are stored unchanged. Other supported values are stored as objects with a ``$type`` key, and are
restored with the same value and type. `encode` rejects everything else before anything is written, and reports the path
of the offending part.

This package is internal. Import public names from `agentbook`.
"""

from __future__ import annotations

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
    "same",
    "shown",
    "untrusted",
    "with_current_names",
]

_PYDANTIC_VERSION = tuple(map(int, pydantic.VERSION.split(".")[:2]))

DEFER_BUILD = _PYDANTIC_VERSION >= (2, 14)
"""Whether models are built on first use, which shortens the import. Before pydantic 2.14 that is not thread-safe."""
