"""The JSON Schemas of questions and tools: validation, comparison and description.

`jsonschema_rs` is imported lazily, because many runs do not need it.
"""

from __future__ import annotations

from typing import Any, Never, cast

from pydantic import JsonValue
from pydantic_core import PydanticSerializationError, to_jsonable_python

from agentbook.base.codec.scalars import escape_surrogates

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
    message = f"{where}: {found.message}" if where else found.message
    return message[:_MAX_MESSAGE_CHARS]


def matches_part(value: JsonValue, part: JsonValue, root: dict[str, JsonValue]) -> bool:
    """Return whether a value matches a part of the schema `root`, to which its references point. True if in doubt."""
    import jsonschema_rs

    whole = {**root, "x-part": part}
    try:
        registry = jsonschema_rs.Registry([("urn:root", whole)], retriever=_refuse)
        check = jsonschema_rs.validator_for({"$ref": "urn:root#/x-part"}, registry=registry, retriever=_refuse)
        return check.is_valid(escape_surrogates(value))
    except (ValueError, jsonschema_rs.ReferencingError):
        return True


FOR_STAFF: dict[str, JsonValue] = {"x-audience": "staff"}
"""The keyword that hides a question from customers. As a whole schema, it accepts any answer."""


def is_for_staff(schema: JsonValue) -> bool:
    return isinstance(schema, dict) and FOR_STAFF.items() <= schema.items()


def described(schema: JsonValue) -> str:
    """Summarize a schema as a type name or truncated JSON. Return an empty string if it accepts anything."""
    if not isinstance(schema, dict) or schema in ({}, FOR_STAFF):
        return ""
    simple = schema.get("type")
    if isinstance(simple, str) and simple not in ("object", "array"):
        return simple
    return str(schema)[:_MAX_MESSAGE_CHARS]


def is_compatible_schema(recorded: JsonValue, current: JsonValue) -> bool:
    """Return whether a JSON Schema equals the recorded one, apart from new optional properties."""
    if not isinstance(recorded, dict) or not isinstance(current, dict):
        return recorded == current
    for keyword in recorded.keys() | current.keys():
        old = recorded.get(keyword, {})
        new = current.get(keyword, {})
        if keyword in ("properties", "$defs") and isinstance(old, dict) and isinstance(new, dict):
            new = {name: schema for name, schema in new.items() if name in old}
        if not is_compatible_schema(old, new):
            return False
    return True


def _refuse(uri: str) -> Never:
    raise ValueError(f"external reference {uri} is not fetched")
