"""Builds the JSON messages that live views receive."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields, is_dataclass
from functools import cache
from itertools import compress, count
from operator import is_not
from typing import Any

from pydantic import JsonValue

Message = dict[str, JsonValue]


def error(request: str, message: str) -> Message:
    """Return the reply to a request that has failed."""
    return {"type": "error", "id": request, "message": message}


def kept(old: Sequence[object], new: Sequence[object]) -> int:
    """Return the length of the common prefix of two sequences, compared by identity."""
    return next(compress(count(), map(is_not, old, new)), min(len(old), len(new)))


@cache
def _fields(kind: type) -> tuple[str, ...]:
    return tuple(field.name for field in fields(kind) if field.compare) if is_dataclass(kind) else ()


def to_json(value: Any) -> Any:
    """Serialize view data as JSON, omitting fields that are None or False."""
    if names := _fields(value.__class__):
        return {
            name: to_json(member)
            for name in names
            if (member := getattr(value, name)) is not None and member is not False
        }
    if isinstance(value, tuple):
        return [to_json(item) for item in value]  # pyright: ignore[reportUnknownVariableType]
    return value
