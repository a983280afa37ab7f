"""Canonical JSON, by which serialized values are compared (`equal`) and identified (`digest`)."""

from __future__ import annotations

import hashlib
import json
import math

from pydantic import JsonValue

from agentbook.base.codec.scalars import TAG, TYPES
from agentbook.base.errors import ValueNotJournalable


def canonical(value: JsonValue) -> bytes:
    """Return the canonical encoding of a JSON value: equal values produce equal bytes in every process.

    Key order does not matter, and ``1`` equals ``1.0``. ``True`` differs from ``1``, and large integers keep their
    precision.

    Raises:
        ValueNotJournalable: The value contains NaN, an infinity or a non-JSON type. Pass it through `encode` first.

    Example:
        >>> canonical({"b": 1.0, "a": [2]})
        b'{"a":[2],"b":1}'
    """
    try:
        return _dumps(_normalize(value)).encode("ascii")
    except _NotJson as error:
        raise ValueNotJournalable("value" + "".join(reversed(error.steps)), error.reason) from None
    except RecursionError:
        raise ValueNotJournalable("value", "it contains itself, or is nested too deeply") from None


def digest(value: JsonValue) -> str:
    return hashlib.sha256(canonical(value)).hexdigest()


def equal(a: JsonValue, b: JsonValue) -> bool:
    return canonical(a) == canonical(b)


_dumps = json.JSONEncoder(sort_keys=True, separators=(",", ":")).encode


class _NotJson(Exception):
    def __init__(self, reason: str) -> None:
        self.reason = reason
        self.steps: list[str] = []


def _normalize(value: JsonValue) -> JsonValue:
    if type(value) is str or value is None or type(value) is bool:
        return value
    elif type(value) is dict:
        return _normalize_object(value)
    elif type(value) is list:
        normal: list[JsonValue] = []
        try:
            for item in value:
                normal.append(item if type(item) is str else _normalize(item))
        except _NotJson as error:
            error.steps.append(f"[{len(normal)}]")
            raise
        return normal
    elif type(value) is int:
        # json.dumps fails beyond Python's limit on digits. `encode` never produces such an int.
        if value.bit_length() > 8192:
            raise _NotJson(f"an int of {value.bit_length():,} bits is too long for a JSON number")
        return value
    elif type(value) is float:
        if not math.isfinite(value):
            raise _NotJson(f"{value!r} is not JSON")
        return int(value) if value.is_integer() else value
    raise _NotJson(f"{type(value).__name__} is not a JSON type")


def _normalize_object(value: dict[str, JsonValue]) -> JsonValue:
    key = ""
    normal: dict[str, JsonValue] = {}
    try:
        for key, item in value.items():
            if type(key) is not str:
                raise _NotJson("a key is not a string")
            normal[key] = item if type(item) is str else _normalize(item)
    except _NotJson as error:
        error.steps.append(f".{key}")
        raise
    if TYPES in normal and "class" in normal and any(key.endswith(TAG) for key in normal):
        del normal[TYPES]  # the `$type` key may be escaped, if a serialized value was encoded again
    items = normal.get("items")
    if type(items) is list and normal.get("$type") == "dict":
        # A dict with non-string keys is stored as a list of pairs, whose order must not matter either.
        normal["items"] = sorted(items, key=_dumps)
    return normal
