"""Turns a ``once=`` option and the arguments of a call into an effect key. `effect_keys` enforces the key."""

from __future__ import annotations

import functools
import inspect
import json
import re
import string
import typing
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime
from enum import Enum
from typing import Any, NamedTuple, cast
from uuid import UUID

from pydantic import JsonValue, TypeAdapter
from pydantic.fields import FieldInfo

from agentbook.base import codec
from agentbook.base.errors import ConfigError

Once = str | Callable[..., str]
"""A template over a tool's arguments, or a function that takes some of them by name."""

_LONGEST_KEY = 1000
_FIELD = re.compile(r"(?!\d)\w+(\.\w+)*")
_SCHEMA_TYPES = {"integer": int, "number": float, "boolean": bool, "date": date, "date-time": datetime, "uuid": UUID}


class Effect(NamedTuple):
    """A call's key, with the name of its function and its arguments. The other fields are those of `Entry`."""

    key: str
    function: str
    arguments: Mapping[str, object]
    in_saga: bool = False
    agent_step: int | None = None
    any_arguments: bool = False
    """True if a duplicate gets the owner's result even if their arguments differ."""


def check_once(once: Once, arguments: Collection[str] | None, tool: str) -> None:
    """Raise ConfigError if a tool's ``once=`` is malformed, or needs more than its `arguments`, if these are known."""
    for name in _required_arguments(once, tool):
        if arguments is not None and name not in arguments:
            known = ", ".join(arguments) or "none"
            raise ConfigError(f"Tool {tool}: once= needs {name!r}, which is not among the arguments: {known}.")


def _required_arguments(once: object, tool: str) -> list[str]:
    if isinstance(once, str):
        return _template_arguments(once, tool)
    if not callable(once) or inspect.iscoroutinefunction(once):
        raise _malformed(once, tool, "it is neither a string nor a synchronous function")
    try:
        parameters = inspect.signature(once).parameters.values()
    except (TypeError, ValueError):
        raise _malformed(once, tool, "it has no readable signature") from None
    if any(p.kind in (p.POSITIONAL_ONLY, p.VAR_POSITIONAL) for p in parameters):
        raise _malformed(once, tool, "it must take the tool's arguments by name")
    return [p.name for p in parameters if p.default is p.empty and p.kind is not p.VAR_KEYWORD]


def _template_arguments(template: str, tool: str) -> list[str]:
    try:
        parts = list(string.Formatter().parse(template))
    except ValueError:
        raise _malformed(template, tool, "its braces do not match") from None
    names: list[str] = []
    for _, field, format_spec, conversion in parts:
        if field is None:
            continue
        if not _FIELD.fullmatch(field) or conversion or "{" in (format_spec or ""):
            raise _malformed(template, tool, "a field must look like {order}, {order.id} or {day:%Y-%m}")
        names.append(field.partition(".")[0])
    if not names:
        raise _malformed(template, tool, "it names no argument, so all calls would share one key")
    return names


def _malformed(once: object, tool: str, reason: str) -> ConfigError:
    return ConfigError(
        f"Tool {tool}: invalid once={once!r:.80}: {reason}. Pass a template such as 'refund:{{order}}', which is not "
        "an f-string, or a function such as `lambda order: f'refund:{order}'`."
    )


def effect_of(once: Once, tool: str, arguments: Mapping[str, object]) -> Effect:
    """Return the effect of a tool call. Raise ConfigError if its arguments give no valid key."""
    check_once(once, arguments, tool)
    if isinstance(once, str):
        key = _checked_length(_KeyFormatter().vformat(once, (), arguments))
        return Effect(key, tool, arguments)
    parameters = inspect.signature(once).parameters
    takes_all = any(p.kind is p.VAR_KEYWORD for p in parameters.values())
    wanted = {name: value for name, value in arguments.items() if takes_all or name in parameters}
    return Effect(checked(once(**wanted)), tool, arguments)


def effect_of_input(key: str, tool: str, tool_input: JsonValue) -> Effect:
    """Return the effect of a call that comes with its finished key, from a handler or a remote worker."""
    arguments = tool_input if isinstance(tool_input, dict) else {"input": tool_input}
    return Effect(checked(key), tool, arguments)


class _KeyFormatter(string.Formatter):
    """Accepts only values that identify something. ``{order.id}`` reads an attribute, or an item of a dictionary."""

    def get_field(self, field_name: str, args: Sequence[object], kwargs: Mapping[str, object]) -> tuple[object, str]:
        value: object = kwargs
        for name in field_name.split("."):
            try:
                value = _member(value, name)
            except (AttributeError, KeyError):
                raise ConfigError(f"Cannot build the effect key: {field_name} is missing.") from None
        if isinstance(value, Enum):
            value = value.value
        if not isinstance(value, str | int | UUID | date) or value == "":
            raise ConfigError(
                f"Cannot build the effect key: {field_name} must be a non-empty string, an integer, a UUID or a date, "
                f"not {_described(value)}."
            )
        return value, field_name

    def format_field(self, value: object, format_spec: str) -> str:
        try:
            return format(value, format_spec)
        except (TypeError, ValueError):
            raise ConfigError(
                f"Cannot build the effect key: the format {format_spec!r} does not apply to {_described(value)}."
            ) from None


def _member(value: object, name: str) -> object:
    if isinstance(value, Mapping):
        return cast("Mapping[str, object]", value)[name]
    return getattr(value, name)


def _described(value: object) -> str:
    """Describe a value without showing its content, which may be a secret."""
    if value is None or (isinstance(value, str) and not value):
        return repr(value)
    return f"a value of type {type(value).__name__}"


def checked(key: object) -> str:
    """Return a key that the user's code has built. Raise ConfigError if it cannot be what the user meant."""
    if not isinstance(key, str) or not key:
        raise ConfigError(f"Invalid effect key: expected a string such as f'pay:{{order}}', got {_described(key)}.")
    placeholder = re.search(r"\{[\w.]*(:[^{}]*)?\}", key)
    if placeholder is not None:
        raise ConfigError(f"Invalid effect key: {placeholder[0]} is not filled in. Use an f-string: f'pay:{{order}}'.")
    if " at 0x" in key:
        raise ConfigError("Invalid effect key: it holds an object's address, which changes. Use the object's id field.")
    return _checked_length(key)


def _checked_length(key: str) -> str:
    if len(key) > _LONGEST_KEY:
        raise ConfigError(f"Invalid effect key: it has {len(key)} characters, and the limit is {_LONGEST_KEY}.")
    return key


def typed_by_function(function: Callable[..., object], arguments: Mapping[str, object]) -> dict[str, object]:
    """Add a function's defaults to its arguments, and convert each to its annotated type where that is possible.

    Keys are built from the result, so that ``"42"`` and ``42`` are one order, whichever library makes the call.
    """
    defaults: dict[str, object] = {}
    for name, parameter in inspect.signature(function).parameters.items():
        default: object = parameter.default
        if name in arguments or default is parameter.empty:
            continue
        if not isinstance(default, FieldInfo):
            defaults[name] = default
        elif not default.is_required():
            defaults[name] = default.get_default(call_default_factory=True, validated_data=dict(arguments))
    hints: dict[str, object] = {}
    with suppress(Exception):  # an annotation may name a class that only type checkers import
        hints = typing.get_type_hints(function, include_extras=True)
    return defaults | {name: _converted(value, hints.get(name)) for name, value in arguments.items()}


def typed_by_schema(schema: JsonValue, arguments: Mapping[str, object]) -> dict[str, object]:
    """Do as `typed_by_function` for a tool that has only a JSON Schema. Nested values stay as they are."""
    typed = dict(arguments)
    for name, field in properties_of(schema).items():
        if not isinstance(field, dict):
            continue
        if "default" in field:
            typed.setdefault(name, field["default"])
        if name in typed:
            typed[name] = _converted(typed[name], _scalar_type(field))
    return typed


def properties_of(schema: JsonValue) -> dict[str, JsonValue]:
    """Return the schema of each argument in a tool's JSON Schema, by name."""
    properties = schema.get("properties") if isinstance(schema, dict) else None
    return properties if isinstance(properties, dict) else {}


def _scalar_type(field: JsonValue) -> type | None:
    match field:
        case {"anyOf": [optional, {"type": "null"}]}:
            return _scalar_type(optional)
        case {"type": "string", "format": str(name)} | {"type": str(name) | [str(name), "null"]}:
            return _SCHEMA_TYPES.get(name)
        case _:
            return None


def _converted(value: object, annotation: Any) -> object:
    """Return a JSON value as an instance of `annotation`. Any other value, or one that does not fit, is unchanged."""
    if annotation is None or type(value) is annotation:
        return value
    with suppress(Exception):  # rejecting an argument is up to the function or its library
        # Validating a JSON copy cannot change or exhaust the caller's object.
        text = json.dumps(value)
        converted = _validator(annotation).validate_json(text)
        codec.encode(converted)  # otherwise it would be left out when arguments are compared
        return converted
    return value


@functools.lru_cache(maxsize=256)
def _validator(annotation: Any) -> TypeAdapter[object]:
    return TypeAdapter(annotation)
