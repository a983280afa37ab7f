"""Arguments that an approval may edit: their schema, the edited call, and the note that tells the model."""

from __future__ import annotations

import json
import typing
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import make_dataclass
from typing import Any

from pydantic import JsonValue, TypeAdapter, ValidationError

from agentbook.base import codec
from agentbook.base.annotations import signature_of
from agentbook.base.errors import InvalidInput, ValueNotJournalable

Arguments = tuple[tuple[object, ...], Mapping[str, object]]

_JSON_TYPES = (str, int, float, bool, list, dict)

_DEFAULT_DIGEST = "x-default-digest"
"""Stands for a default in a schema that no model has seen. The default itself may be a credential."""


def schema_of(function: Callable[..., object], arguments: Arguments = ((), {})) -> JsonValue:
    """Return the JSON Schema of the arguments that can be edited, or None if there are none."""
    types = _types(function, arguments)
    if not types:
        return None
    schema = TypeAdapter(make_dataclass("Arguments", types.items())).json_schema()
    for name, parameter in signature_of(function).parameters.items():
        if name in types and parameter.default is not parameter.empty:
            with suppress(ValueNotJournalable):
                digest = codec.digest(codec.encode(parameter.default, stable=True))
                schema["properties"][name][_DEFAULT_DIGEST] = digest[:8]
    return schema


def changed_defaults(asked: JsonValue, now: JsonValue, arguments: JsonValue) -> list[str]:
    """Return the arguments that a call omits, and whose defaults differ between two JSON Schemas of its tool."""
    before = dict(_defaults_used(asked, asked, arguments, ""))
    after = dict(_defaults_used(now, now, arguments, ""))
    return [path for path, default in before.items() if not codec.equal(default, after.get(path, default))]


def _defaults_used(root: JsonValue, schema: JsonValue, value: JsonValue, path: str) -> Iterator[tuple[str, JsonValue]]:
    """Yield the path and the default of each field that a value omits, at any depth."""
    own = _object(schema)
    if "$ref" in own:
        own = _object(_object(_object(root).get("$defs")).get(str(own["$ref"]).rpartition("/")[2]))
    options = own.get("anyOf") or own.get("oneOf")
    if isinstance(options, list):
        for option in options:
            yield from _defaults_used(root, option, value, path)
    if isinstance(value, list) and "items" in own:
        for index, item in enumerate(value):
            yield from _defaults_used(root, own["items"], item, f"{path}[{index}]")
    if not isinstance(value, dict):
        return
    for name, field in _object(own.get("properties")).items():
        inner = f"{path}.{name}".removeprefix(".")
        declared = _object(field)
        if name in value:
            yield from _defaults_used(root, field, value[name], inner)
        elif "default" in declared or _DEFAULT_DIGEST in declared:
            yield inner, declared.get("default", declared.get(_DEFAULT_DIGEST))


def _object(value: JsonValue) -> dict[str, JsonValue]:
    return value if isinstance(value, dict) else {}


def with_changes(function: Callable[..., object], arguments: Arguments, changes: Mapping[str, JsonValue]) -> Arguments:
    """Return the arguments with some replaced, converted to their parameters' types. Raises `InvalidInput`."""
    types = _types(function, arguments)
    unknown = changes.keys() - types.keys()
    if unknown:
        raise InvalidInput(f"The approved argument {min(unknown)!r} is no longer a parameter. The call did not start.")
    bound = signature_of(function).bind_partial(*arguments[0], **arguments[1])
    changed = TypeAdapter[object](make_dataclass("Arguments", [(name, types[name]) for name in changes]))
    try:
        bound.arguments.update(vars(changed.validate_python(changes)))
    except ValidationError as error:
        raise InvalidInput(f"The approved arguments are invalid, so the call did not start: {error}") from error
    return bound.args, bound.kwargs


def note_about(changes: Mapping[str, JsonValue]) -> str:
    """Return what the model reads before the result of an edited call; empty if nothing was changed."""
    if not changes:
        return ""
    arguments = json.dumps(changes, ensure_ascii=False, sort_keys=True, default=str)
    return f"A reviewer changed these arguments before the call: {arguments}"


def with_note(output: object, note: str) -> str | dict[str, Any] | None:
    """Return a result of the same type that starts with the note, or None if the type has no room for one."""
    if type(output) is dict:
        return {"reviewer_note": note, **output}
    if type(output) is not str:
        return None
    if output.startswith("{"):
        with suppress(ValueError):  # the caller's code may parse the string
            return json.dumps(with_note(json.loads(output), note), ensure_ascii=False)
    return f"{note}\n{output}"


def _types(function: Callable[..., object], arguments: Arguments) -> dict[str, Any]:
    """Return the type of each parameter that has a JSON form. Without an annotation, that is the type of its value."""
    try:
        signature = signature_of(function)
        bound = signature.bind_partial(*arguments[0], **arguments[1]).arguments
    except (TypeError, ValueError):
        return {}
    hints: dict[str, Any] = {}
    with suppress(Exception):  # an annotation may name a class that only type checkers import
        hints = typing.get_type_hints(function, include_extras=True)
    types: dict[str, object] = {}
    for name, parameter in signature.parameters.items():
        value: object = bound.get(name, parameter.default)
        is_named = parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        if is_named and (name in hints or type(value) in _JSON_TYPES):
            with suppress(Exception):  # the type has no schema, as a client has none
                annotation: Any = hints.get(name, value.__class__)
                TypeAdapter[object](annotation).json_schema()
                types[name] = annotation
    return types
