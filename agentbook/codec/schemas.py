"""Comparing JSON values: with a JSON Schema (`fault_of`), and with each other (`canonical`, `digest`, `equal`).

`jsonschema_rs` is loaded when a schema is first used: a book whose runs ask no questions opens without it.
"""

from __future__ import annotations

import hashlib
import json
import math
from typing import Any, Never, cast

from pydantic import JsonValue
from pydantic_core import PydanticSerializationError, to_jsonable_python

from agentbook.codec.scalars import TAG, TYPES, spelled_out
from agentbook.errors import ValueNotJournalable

_SHOWN = 200


def fault_of_schema(schema: JsonValue) -> str:
    import jsonschema_rs

    try:
        jsonschema_rs.validator_for(cast("Any", schema), retriever=_refuse)
    except jsonschema_rs.ValidationError as error:
        elsewhere = isinstance(error.kind, jsonschema_rs.ValidationErrorKind.Referencing)
        return "" if elsewhere else error.message[:_SHOWN]
    return ""


def fault_of(value: object, schema: JsonValue) -> str:
    """Why a value is not what a schema asks for, in a line; empty if it is.

    What a schema refers to outside of itself is not fetched, and not checked.
    """
    import jsonschema_rs

    try:
        # As JSON has it: a tuple is an array, an instant is text.
        given: object = spelled_out(to_jsonable_python(spelled_out(value)))
    except (PydanticSerializationError, ValueError) as error:
        return f"it has no JSON form: {error}"[:_SHOWN]
    try:
        check = jsonschema_rs.validator_for(cast("Any", schema), retriever=_refuse)
    except ValueError:
        return ""  # no schema, or one that refers to what is elsewhere
    found = next(iter(check.iter_errors(cast("Any", given))), None)
    if found is None:
        return ""
    where = ".".join(str(part) for part in found.instance_path)
    return (f"{where}: {found.message}" if where else found.message)[:_SHOWN]


def described(schema: JsonValue) -> str:
    """What a schema asks for, in a word or as it stands; empty for anything."""
    if not isinstance(schema, dict) or not schema:
        return ""
    simple = schema.get("type")
    return simple if isinstance(simple, str) and simple not in ("object", "array") else str(schema)[:_SHOWN]


def takes_the_same(recorded: JsonValue, now: JsonValue) -> bool:
    """Whether a JSON Schema is the recorded one, but for new properties that may be left out."""
    if not isinstance(recorded, dict) or not isinstance(now, dict):
        return recorded == now
    for keyword in recorded.keys() | now.keys():
        old, new = recorded.get(keyword, {}), now.get(keyword, {})
        if keyword in ("properties", "$defs") and isinstance(old, dict) and isinstance(new, dict):
            new = {name: schema for name, schema in new.items() if name in old}
        if not takes_the_same(old, new):
            return False
    return True


def _refuse(uri: str) -> Never:
    raise ValueError(f"{uri} is not fetched")


def canonical(value: JsonValue) -> bytes:
    """The one spelling of a JSON value: equal values give equal bytes, in every process.

    Key order and white space do not matter; ``1``, ``1.0`` and ``1e0`` are equal;
    ``2**53`` and ``2**53 + 1`` are not; ``True`` is not ``1``.

    Args:
        value: a JSON value, for example what `agentbook.codec.encode` gave.

    Raises:
        ValueNotJournalable: it holds NaN, an infinity, or something that is not JSON.

    Example:
        >>> canonical({"b": 1.0, "a": [2]})
        b'{"a":[2],"b":1}'
    """
    try:
        return _spell(_normal(value)).encode("ascii")
    except _NotJson as error:
        raise ValueNotJournalable("value" + "".join(reversed(error.steps)), error.reason) from None
    except RecursionError:
        raise ValueNotJournalable("value", "it contains itself, or is nested too deep") from None


def digest(value: JsonValue) -> str:
    """The SHA-256 of the canonical bytes, in hexadecimal.

    Raises:
        ValueNotJournalable: as `canonical`.
    """
    return hashlib.sha256(canonical(value)).hexdigest()


def equal(a: JsonValue, b: JsonValue) -> bool:
    """Whether two JSON values are the same value.

    Raises:
        ValueNotJournalable: as `canonical`.
    """
    return canonical(a) == canonical(b)


_spell = json.JSONEncoder(sort_keys=True, separators=(",", ":")).encode


class _NotJson(Exception):
    def __init__(self, reason: str) -> None:
        self.reason = reason
        self.steps: list[str] = []


def _normal(value: JsonValue) -> JsonValue:
    """The same value with one spelling of each number. A new container, or the scalar itself."""
    if type(value) is str or value is None or type(value) is bool:
        return value
    elif type(value) is dict:
        return _normal_object(value)
    elif type(value) is list:
        normal: list[JsonValue] = []
        try:
            for item in value:
                normal.append(item if type(item) is str else _normal(item))
        except _NotJson as error:
            error.steps.append(f"[{len(normal)}]")
            raise
        return normal
    elif type(value) is int:
        # json.dumps cannot spell an int beyond Python's limit of digits; nothing encoded is that long.
        if value.bit_length() > 8192:
            raise _NotJson(f"an int of {value.bit_length():,} bits is too long for a JSON number")
        return value
    elif type(value) is float:
        if not math.isfinite(value):
            raise _NotJson(f"{value!r} is not JSON")
        return int(value) if value.is_integer() else value
    raise _NotJson(f"{type(value).__name__} is not a JSON type")


def _normal_object(value: dict[str, JsonValue]) -> JsonValue:
    key = ""
    normal: dict[str, JsonValue] = {}
    try:
        for key, item in value.items():
            if type(key) is not str:
                raise _NotJson("a key is not text")
            normal[key] = item if type(item) is str else _normal(item)
    except _NotJson as error:
        error.steps.append(f".{key}")
        raise
    if TYPES in normal and "class" in normal and any(key.endswith(TAG) for key in normal):
        del normal[TYPES]  # also of a stored form that was encoded again, as in a conversation
    items = normal.get("items")
    if type(items) is list and normal.get("$type") == "dict":
        # A dictionary whose keys are not text is stored as pairs; their order is no part of its value either.
        normal["items"] = sorted(items, key=_spell)
    return normal
