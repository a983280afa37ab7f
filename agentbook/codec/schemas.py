"""JSON Schema validation (`validation_error`) and JSON comparison (`canonical`, `digest`, `equal`).

`jsonschema_rs` is imported lazily, because only runs that ask questions need it.
"""

from __future__ import annotations

import hashlib
import json
import math
from typing import Any, Never, cast

from pydantic import JsonValue
from pydantic_core import PydanticSerializationError, to_jsonable_python

from agentbook.codec.scalars import TAG, TYPES, escape_surrogates
from agentbook.errors import ValueNotJournalable

_MAX_MESSAGE_CHARS = 200


def schema_error(schema: JsonValue) -> str:
    import jsonschema_rs

    try:
        jsonschema_rs.validator_for(cast("Any", schema), retriever=_refuse)
    except jsonschema_rs.ValidationError as error:
        external_reference = isinstance(error.kind, jsonschema_rs.ValidationErrorKind.Referencing)
        return "" if external_reference else error.message[:_MAX_MESSAGE_CHARS]
    return ""


def validation_error(value: object, schema: JsonValue) -> str:
    """Return a one-line validation error, or an empty string if `value` matches `schema`.

    External references are never fetched, and a schema that has one is not checked.
    """
    import jsonschema_rs

    try:
        # Validate the JSON representation, in which a tuple is an array and a datetime is a string.
        instance: object = escape_surrogates(to_jsonable_python(escape_surrogates(value)))
    except (PydanticSerializationError, ValueError) as error:
        return f"it cannot be converted to JSON: {error}"[:_MAX_MESSAGE_CHARS]
    try:
        check = jsonschema_rs.validator_for(cast("Any", schema), retriever=_refuse)
    except ValueError:
        return ""  # the schema is invalid or has an external reference
    found = next(iter(check.iter_errors(cast("Any", instance))), None)
    if found is None:
        return ""
    where = ".".join(str(part) for part in found.instance_path)
    return (f"{where}: {found.message}" if where else found.message)[:_MAX_MESSAGE_CHARS]


FOR_STAFF: dict[str, JsonValue] = {"x-audience": "staff"}
"""The keyword that hides a question from customers. As a whole schema, it accepts any answer."""


def is_for_staff(schema: JsonValue) -> bool:
    return isinstance(schema, dict) and FOR_STAFF.items() <= schema.items()


def described(schema: JsonValue) -> str:
    """Summarize a schema as a type name or truncated JSON. Return an empty string if it accepts anything."""
    if not isinstance(schema, dict) or schema in ({}, FOR_STAFF):
        return ""
    simple = schema.get("type")
    return simple if isinstance(simple, str) and simple not in ("object", "array") else str(schema)[:_MAX_MESSAGE_CHARS]


def is_compatible_schema(recorded: JsonValue, current: JsonValue) -> bool:
    """Return whether a JSON Schema equals the recorded one, apart from new optional properties."""
    if not isinstance(recorded, dict) or not isinstance(current, dict):
        return recorded == current
    for keyword in recorded.keys() | current.keys():
        old, new = recorded.get(keyword, {}), current.get(keyword, {})
        if keyword in ("properties", "$defs") and isinstance(old, dict) and isinstance(new, dict):
            new = {name: schema for name, schema in new.items() if name in old}
        if not is_compatible_schema(old, new):
            return False
    return True


def _refuse(uri: str) -> Never:
    raise ValueError(f"external reference {uri} is not fetched")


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
