"""The JSON Schemas of questions and tools: validation, comparison and description.

`jsonschema_rs` is imported lazily, because many runs do not need it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from functools import cache
from typing import Any, Never, cast
from uuid import UUID

from pydantic import JsonValue, TypeAdapter, ValidationError
from pydantic_core import PydanticSerializationError, to_jsonable_python

from agentbook.base.codec.scalars import escape_surrogates

_MAX_MESSAGE_CHARS = 200
_MOST_CHOICES = 20
_LONGEST_OUTLINE = 600

Schema = dict[str, JsonValue]

_KINDS = {
    "boolean": "true or false",
    "integer": "a whole number",
    "number": "a number, such as 12.5",
    "string": "text",
    "array": "a JSON list",
    "object": "a JSON object",
    "null": "null",
}
_KIND_OF: dict[type, str] = {
    bool: "boolean",
    int: "integer",
    float: "number",
    str: "string",
    list: "array",
    dict: "object",
    type(None): "null",
}
_FORMATS: dict[str, tuple[type, str]] = {
    "date": (date, "a date, such as 2027-03-31"),
    "date-time": (datetime, "a date and time, such as 2027-03-31T14:30+01:00"),
    "time": (time, "a time, such as 14:30"),
    "duration": (timedelta, "a duration, such as 3 days or 01:30:00"),
    "uuid": (UUID, "a UUID"),
}
_LEFT_TO_TYPE = ("email", "uri", "uri-reference", "regex")
"""Formats whose pydantic types accept more than JSON Schema does, such as a URL with an umlaut."""


def schema_error(schema: JsonValue) -> str:
    import jsonschema_rs

    try:
        jsonschema_rs.validator_for(cast("Any", schema), retriever=_refuse)
    except jsonschema_rs.ValidationError as error:
        external_reference = isinstance(error.kind, jsonschema_rs.ValidationErrorKind.Referencing)
        return "" if external_reference else error.message[:_MAX_MESSAGE_CHARS]
    return ""


def answer_error(value: object, schema: JsonValue) -> str:
    """Like `validation_error`, for a value from a user: formats such as ``date`` are checked too."""
    return validation_error(value, schema, _format_checks())


@cache
def _format_checks() -> dict[str, Callable[[str], bool]]:
    def check_for(kind: type) -> Callable[[str], bool]:
        def is_valid(text: str) -> bool:
            if kind is not UUID and re.fullmatch(r"[+-]?\d*+\.?\d*", text):
                return False  # pydantic would read 20270301 as seconds since 1970
            try:
                _adapter(kind).validate_python(text)
            except ValidationError:
                return False
            return True

        return is_valid

    checks: dict[str, Callable[[str], bool]] = dict.fromkeys(_LEFT_TO_TYPE, bool)
    return checks | {name: check_for(kind) for name, (kind, _) in _FORMATS.items()}


@cache
def _adapter(kind: type) -> TypeAdapter[object]:
    return TypeAdapter[object](kind)


def validation_error(
    value: object, schema: JsonValue, formats: Mapping[str, Callable[[str], bool]] | None = None
) -> str:
    """Return a one-line validation error, or an empty string if `value` matches `schema`.

    External references are never fetched, and a schema that has one is not checked.
    """
    import jsonschema_rs

    try:
        # Validate the JSON representation, in which a tuple is an array and a datetime is a string.
        instance: object = escape_surrogates(to_jsonable_python(escape_surrogates(value)))
    except (PydanticSerializationError, TypeError, ValueError) as error:
        return f"it cannot be converted to JSON: {error}"[:_MAX_MESSAGE_CHARS]
    try:
        options: dict[str, Any] = {"formats": formats, "validate_formats": True} if formats else {}
        check = jsonschema_rs.validator_for(cast("Any", schema), retriever=_refuse, **options)
    except ValueError:
        return ""  # the schema is invalid or has an external reference
    found = next(iter(check.iter_errors(cast("Any", instance))), None)
    if found is None:
        return ""
    if formats:
        found = _closest(found)
    where = ".".join(str(part) for part in found.instance_path)
    message = found.message
    if formats and found.schema_path[-1:] in (["anyOf"], ["oneOf"], ["format"]):  # the library names no spelling
        expected = described(_part_at(schema, found.schema_path[:-1]), root=schema)
        if expected:
            message = f"{json.dumps(found.instance, ensure_ascii=False):.60} is not {expected}"
    return (f"{where}: {message}" if where else message)[:_MAX_MESSAGE_CHARS]


def _closest(error: Any) -> Any:
    """Return the error of the only member of a union that has the value's type, if there is one."""
    members = [errors[0] for errors in getattr(error.kind, "context", ()) if errors]
    close = [each for each in members if each.schema_path[-1:] != ["type"] or each.instance_path != error.instance_path]
    return _closest(close[0]) if len(close) == 1 else error


def _part_at(schema: JsonValue, path: Sequence[str | int]) -> JsonValue:
    """Return the part of a schema at a path, or None if there is none."""
    part: Any = schema
    for step in path:
        try:
            part = part[int(step) if isinstance(part, list) else step]
        except (KeyError, IndexError, TypeError, ValueError):
            return None
    return cast("JsonValue", part)


def with_expectation(fault: str, schema: JsonValue) -> str:
    """Return an `answer_error` as a sentence, and add what is expected unless it says so."""
    expected = described(schema)
    if not expected or fault.endswith(expected):
        return f"{fault}."
    return f"{fault}. Expected {expected}."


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


def alternatives(schema: JsonValue, root: JsonValue = None, seen: tuple[str, ...] = ()) -> list[Schema]:
    """Split a schema into one for each member of its union, with references resolved. ``{}`` accepts any type."""
    if not isinstance(schema, dict):
        return [{}]
    root = schema if root is None else root
    reference = schema.get("$ref")
    if isinstance(reference, str):
        if reference in seen:
            return []
        return alternatives(_part_at(root, reference.split("/")[1:]), root, (*seen, reference))
    kind = schema.get("type")
    if choices_of(schema) or isinstance(kind, str):
        return [schema]
    if isinstance(kind, list):
        return [{**schema, "type": member} for member in kind]
    members = schema.get("anyOf") or schema.get("oneOf")
    wrapped = schema.get("allOf")
    if not members and isinstance(wrapped, list) and len(wrapped) == 1:
        members = wrapped
    if not isinstance(members, list):
        return [{}]
    return [option for member in members for option in alternatives(member, root, seen)]


def choices_of(option: Schema) -> list[JsonValue]:
    """Return the only values that one of the `alternatives` accepts, if it lists them."""
    if "const" in option:
        return [option["const"]]
    listed = option.get("enum")
    return listed if isinstance(listed, list) else []


def kinds_of(options: Sequence[Schema]) -> set[str]:
    """Return the JSON types that `alternatives` accept."""
    kinds: set[str] = set()
    for option in options:
        if not option:
            return set(_KINDS)
        kinds |= {_KIND_OF[type(choice)] for choice in choices_of(option)} or {str(option.get("type"))}
    return kinds


def takes_text(options: Sequence[Schema]) -> bool:
    """Return whether `alternatives` accept free text, and not only a choice or a date."""
    strings = [option for option in options if not option or option.get("type") == "string"]
    return any(not choices_of(option) and str(option.get("format")) not in _FORMATS for option in strings)


def of_property(schema: JsonValue, name: str) -> Schema:
    """Return the schema of an object's property, with the definitions that it may refer to."""
    own = _part_at(schema, ["properties", name])
    if not isinstance(schema, dict) or not isinstance(own, dict):
        return {}
    return own | {key: schema[key] for key in ("$defs", "definitions") if key in schema}


def of_member(schema: JsonValue, container: JsonValue, key: str | int, root: JsonValue) -> JsonValue:
    """Return the schema of a member of an object or a list. None if a union leaves that open."""
    options = [each for each in alternatives(schema, root) if each.get("type") == _KIND_OF[type(container)]]
    if len(options) != 1:
        return None
    if isinstance(key, int):
        return _part_at(options[0], ["prefixItems", key]) or options[0].get("items")
    return _part_at(options[0], ["properties", key]) or options[0].get("additionalProperties")


def _without_notes(schema: JsonValue) -> JsonValue:
    if isinstance(schema, list):
        return [_without_notes(member) for member in schema]
    if not isinstance(schema, dict):
        return schema
    kept: Schema = {}
    for keyword, part in schema.items():
        if keyword in ("properties", "$defs") and isinstance(part, dict):
            kept[keyword] = {name: _without_notes(member) for name, member in part.items()}
        elif keyword not in ("title", "description", "default", "examples"):
            kept[keyword] = part if keyword in ("enum", "const") else _without_notes(part)
    return kept


def outline(schema: JsonValue) -> JsonValue:
    """Shorten a schema for every call's record: of a long one, only the top level stays. None if it takes any type."""
    options = alternatives(schema)
    if not all(options):
        return None
    whole = _without_notes(schema)
    if len(str(whole)) <= _LONGEST_OUTLINE:
        return whole
    outlines: list[JsonValue] = []
    for option in options:
        kept = {key: option[key] for key in ("type", "format", "required", "enum", "const") if key in option}
        outlines.append({key: part for key, part in kept.items() if len(str(part)) <= _MAX_MESSAGE_CHARS})
    return outlines[0] if len(outlines) == 1 else {"anyOf": outlines}


def described(schema: JsonValue, root: JsonValue = None) -> str:
    """Say in words how a value of a schema is written. Return an empty string if it accepts any type."""
    options = alternatives(schema, root)
    if not all(options):
        return ""
    words = list(dict.fromkeys(map(_described_option, options)))
    if _KINDS["number"] in words and _KINDS["string"] in words:  # the schema of a `Decimal`
        words.remove(_KINDS["string"])
    return ", or ".join(words)[:_MAX_MESSAGE_CHARS]


def _described_option(option: Schema) -> str:
    choices = choices_of(option)
    if choices:
        shown = [json.dumps(choice, ensure_ascii=False) for choice in choices[:_MOST_CHOICES]]
        return shown[0] if len(shown) == 1 else f"one of {', '.join(shown)}"
    if str(option.get("format")) in _FORMATS:
        return _FORMATS[str(option["format"])][1]
    kind = _KINDS.get(str(option.get("type")), str(option.get("type")))
    fields = option.get("properties") or option.get("required")
    if isinstance(fields, dict | list):
        return f"{kind} with {', '.join(map(str, fields))}"
    return kind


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
