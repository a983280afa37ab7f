"""Serialize a frequent record without building its model twice."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Generic, TypeVar, cast, get_args

from pydantic_core import PydanticSerializationError, to_json

from agentbook.base.ids import FORMAT_VERSION
from agentbook.durable.journal.records import Record

R_co = TypeVar("R_co", bound=Record, covariant=True)

_KINDS = {model: str(model.model_fields["kind"].default) for model in get_args(Record)}
_JSON_TYPES = frozenset({type(None), bool, int, float, str, list, dict})
_DICTS_OF_MODELS = frozenset({"changed", "initial"})
"""The fields that look like JSON, but hold models."""


@dataclass(frozen=True, slots=True)
class RecordDraft(Generic[R_co]):  # noqa: UP046 - with type parameters, a dataclass is inferred to be invariant
    """The JSON of a record without its envelope, which a writer accepts in place of the model.

    The writer validates every record by reading it back, so the model of a frequent record is built only then.
    """

    model: type[R_co]
    kind: str
    data: bytes

    def encode_with(self, envelope: dict[str, Any]) -> bytes:
        return b"%b,%b" % (to_json({"v": FORMAT_VERSION, "kind": self.kind, **envelope})[:-1], self.data[1:])

    def read_back(self, data: bytes) -> R_co:
        return cast("R_co", self.model.read_back(data))


def draft[R: Record](model: type[R], fields: dict[str, object]) -> R | RecordDraft[R]:
    """Serialize a record's fields. If they are not plain JSON, build the model, whose `encode` deals with that."""
    if _JSON_TYPES.issuperset(map(type, fields.values())) and _DICTS_OF_MODELS.isdisjoint(fields):
        with suppress(PydanticSerializationError):
            data = to_json(fields)
            if b"NaN" not in data and b"Infinity" not in data:
                return RecordDraft(model, _KINDS[model], data)
    return cast("R", model.model_validate(fields))
