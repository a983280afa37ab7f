# pyright: basic
"""Splits the typed answers of a batch into the columns of its card."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from pydantic import BaseModel, RootModel

_MOST_COLUMNS = 6

Path = tuple[str, ...]
"""The name of a field, after the name of the field that contains it."""
Fields = Mapping[Path, object]

WHOLE: Path = ()
"""The path of an answer that has no fields, such as a string."""


class AnswerColumns(NamedTuple):
    """The fields that have a column, and whether some answer holds more than these."""

    paths: Sequence[Path] = ()
    has_rest: bool = True

    def rest(self, fields: Fields) -> Fields:
        """Return the values that have no column."""
        return {path: value for path, value in fields.items() if path not in self.paths and value is not None}


def columns_for(answers: Sequence[Fields], earlier: Iterable[Fields]) -> AnswerColumns:
    """Give a column to the first fields that at least half of the answers have.

    The keys of a dict may be data, such as counted words, which would each fill one cell of a column.
    """
    counts = Counter(path for fields in answers for path in fields)
    parents = {path[:1] for path in counts if len(path) > 1}
    common = [path for path, count in counts.items() if 2 * count >= len(answers)]
    paths = [path for path in common if path != WHOLE and path not in parents]
    if not paths:
        return AnswerColumns()
    columns = AnswerColumns(paths[:_MOST_COLUMNS])
    return columns._replace(has_rest=any(map(columns.rest, [*answers, *earlier])))


def flattened(answer: object) -> Fields:
    """Return the fields of an answer, and those of its nested objects, one level deep. None has no fields."""
    if answer is None:
        return {}
    fields = _own_fields(answer)
    if not fields:
        return {WHOLE: answer}
    found: dict[Path, object] = {}
    for name, value in fields.items():
        nested = _own_fields(value)
        if not nested:
            found[name,] = value
        for inner, inner_value in nested.items():
            found[name, inner] = inner_value
    return found


def _own_fields(value: Any) -> Mapping[str, object]:
    """Return the fields that the value's `repr` would show: a class hides a secret with ``repr=False``."""
    if isinstance(value, RootModel):
        return _own_fields(vars(value)["root"])
    if isinstance(value, BaseModel):
        declared = type(value).model_fields
        return {name: field for name, field in value if name not in declared or declared[name].repr}
    if dataclasses.is_dataclass(type(value)):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value) if field.repr}
    if hasattr(type(value), "_asdict"):  # a named tuple
        return value._asdict()
    if issubclass(type(value), dict) and all(isinstance(key, str) for key in value):
        return value
    return {}
