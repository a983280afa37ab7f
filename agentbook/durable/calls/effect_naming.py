"""Turns a ``once=`` option and the arguments of a call into an effect key. `effect_keys` enforces the key."""

from __future__ import annotations

import functools
import inspect
import json
import numbers
import re
import string
import typing
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime
from enum import Enum
from types import MappingProxyType
from typing import Any, NamedTuple, cast
from uuid import UUID

from pydantic import JsonValue, TypeAdapter
from pydantic.fields import FieldInfo

from agentbook.base import codec
from agentbook.base.annotations import signature_of
from agentbook.base.errors import ConfigError
from agentbook.durable.calls.step_identity import is_serializable

Once = str | Callable[..., str]
"""A template over a call's arguments, or a function that takes some of them by name."""

_LONGEST_KEY = 1000
_FIELD = re.compile(r"(?!\d)\w+(\.(?!__)\w+)*")
_PLACEHOLDER = re.compile(r"\{[\w.]*(:[^{}]*)?\}")
_EMAIL_ADDRESS = re.compile(r"[\w.+-]+@[\w.-]+")
_MISSING = re.compile(r"(?<![^\W_])(None|nan|NaN|NaT|<NA>|null|undefined)(?![^\W_])|(?<=:)$")
"""A missing value, as Python, pandas and JavaScript format it, or an empty last segment."""
_WHOLE_FLOAT = re.compile(r"(?<![^\W_])(?<!\d\.)(\d+\.0|\d(\.\d+)?e\+\d+)(?![^\W_]|\.\d)")
"""An integer that has become a float, as ids do in a column with an empty cell. Not a part of ``v1.0`` or ``1.2.0``."""
_IDS = "Skip the rows without an id, as with dropna(), and convert a numeric id with int()."
_KEY_PARTS = (str, numbers.Number, UUID, date, type(None))
_SCHEMA_TYPES = {"integer": int, "number": float, "boolean": bool, "date": date, "date-time": datetime, "uuid": UUID}


class Effect(NamedTuple):
    """A call's key, with the name of its function and its arguments. The other fields are those of `KeyEntry`."""

    key: str
    function: str
    arguments: Mapping[str, object]
    in_saga: bool = False
    agent_step: int | None = None
    any_arguments: bool = False
    """True if a duplicate gets the owner's result even if their arguments differ."""
    captured: Mapping[str, object] = MappingProxyType({})
    """The stable values that a step's function captures. They count as arguments, except against the step itself."""
    step: str | None = None
    """The name of the call's step in the code."""


def check_once(once: Once, arguments: Collection[str] | None, tool: str, kind: str = "Tool") -> None:
    """Raise ConfigError if a ``once=`` is malformed, or needs more than the call's `arguments`, if these are known."""
    caller = f"{kind} {tool}"
    for name in _required_arguments(once, caller):
        if arguments is not None and name not in arguments:
            known = ", ".join(arguments) or "none"
            raise ConfigError(f"{caller}: once= needs {name!r}, which is not among the arguments: {known}.")


def _required_arguments(once: object, caller: str) -> list[str]:
    if isinstance(once, str):
        return _template_arguments(once, caller)
    if not callable(once) or inspect.iscoroutinefunction(once):
        raise _malformed(once, caller, "it is neither a string nor a synchronous function")
    try:
        parameters = signature_of(once).parameters.values()
    except (TypeError, ValueError):
        raise _malformed(once, caller, "it has no readable signature") from None
    if any(p.kind in (p.POSITIONAL_ONLY, p.VAR_POSITIONAL) for p in parameters):
        raise _malformed(once, caller, "it must take the arguments by name")
    return [p.name for p in parameters if p.default is p.empty and p.kind is not p.VAR_KEYWORD]


def _template_arguments(template: str, caller: str) -> list[str]:
    try:
        parts = list(string.Formatter().parse(template))
    except ValueError:
        raise _malformed(template, caller, "its braces do not match") from None
    names: list[str] = []
    for _, field, format_spec, conversion in parts:
        if field is None:
            continue
        has_odd_format = re.search(r"\{|\d{4}", format_spec or "")  # a nested field, or a width beyond any key's
        if not _FIELD.fullmatch(field) or conversion or has_odd_format:
            raise _malformed(template, caller, "a field must look like {order}, {order.id} or {day:%Y-%m}")
        names.append(field.partition(".")[0])
    if not names:
        raise _malformed(template, caller, "it names no argument, so all calls would share one key")
    return names


def _malformed(once: object, caller: str, reason: str) -> ConfigError:
    return ConfigError(
        f"{caller}: invalid once={once!r:.80}: {reason}. Pass a template such as 'refund:{{order}}', which is not "
        "an f-string, or a function such as `lambda order: f'refund:{order}'`."
    )


def effect_of(once: Once, tool: str, arguments: Mapping[str, object]) -> Effect:
    """Return the effect of a tool call. Raise ConfigError if its arguments give no valid key."""
    check_once(once, arguments, tool)
    return Effect(_filled_in(once, arguments), tool, arguments)


def key_of_call(once: Once, name: str, arguments: Mapping[str, object]) -> str:
    """Return the key of a step, or of a handler's or remote worker's call. Its `once` may also be the finished key."""
    if isinstance(once, str) and not _PLACEHOLDER.search(once):
        return _checked(once, arguments)
    # An f-string can put a stranger's braces into the key. These must not read the credentials of a client object.
    data = {name: value for name, value in arguments.items() if is_serializable(value, stable=True)}
    check_once(once, data if isinstance(once, str) else arguments, repr(name), "Call")
    return _filled_in(once, arguments)


def effect_of_input(once: Once, tool: str, tool_input: JsonValue) -> Effect:
    """Return the effect of a call from a handler or a remote worker."""
    arguments = tool_input if isinstance(tool_input, dict) else {"input": tool_input}
    return Effect(key_of_call(once, tool, arguments), tool, arguments)


def _filled_in(once: Once, arguments: Mapping[str, object]) -> str:
    if isinstance(once, str):
        return _checked_length(_KeyFormatter().vformat(once, (), arguments))
    parameters = signature_of(once).parameters
    takes_all = any(p.kind is p.VAR_KEYWORD for p in parameters.values())
    wanted = {name: value for name, value in arguments.items() if takes_all or name in parameters}
    return _checked(once(**wanted), arguments)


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
        if not isinstance(value, str | numbers.Integral | UUID | date) or _is_missing(value):
            raise ConfigError(
                f"Cannot build the effect key: {field_name} must be a non-empty string, an integer, a UUID or a date, "
                f"not {_described(value)}. {_IDS}"
            )
        return value, field_name

    def format_field(self, value: object, format_spec: str) -> str:
        try:
            text = format(value, format_spec)
        except (TypeError, ValueError):
            raise ConfigError(
                f"Cannot build the effect key: the format {format_spec!r} does not apply to {_described(value)}."
            ) from None
        return _checked_length(text)  # a remote worker's template could repeat a large value thousands of times


def _is_missing(value: object) -> bool:
    """Return whether a value is empty, or is a missing value that has become a string or, as ``NaT``, a date."""
    return value == "" or _MISSING.fullmatch(str(value)) is not None


def _member(value: object, name: str) -> object:
    if isinstance(value, Mapping):
        return cast("Mapping[str, object]", value)[name]
    return getattr(value, name)


def _described(value: object) -> str:
    """Describe a value without showing its content, which may be a secret."""
    if value is None or (isinstance(value, str | date) and _is_missing(value)):
        return repr(value)
    return f"a value of type {type(value).__name__}"


def _checked(key: object, arguments: Mapping[str, object]) -> str:
    """Return a key that the user's code has built. Raise ConfigError if it cannot be what the user meant."""
    if not isinstance(key, str) or not key:
        raise ConfigError(f"Invalid effect key: expected a string such as 'pay:42', got {_described(key)}.")
    _checked_length(key)
    placeholder = _PLACEHOLDER.search(key)
    if placeholder is not None:
        raise ConfigError(f"Invalid effect key: {placeholder[0]} is not filled in. Return an f-string.")
    if " at 0x" in key:
        raise ConfigError("Invalid effect key: it holds an object's address, which changes. Use the object's id field.")
    # The key is never corrected, because it would then differ from the one that the user sees in the code.
    searched = _EMAIL_ADDRESS.sub("@", key)
    missing = _MISSING.search(searched)
    if missing is not None:
        segment = repr(missing[0]) if missing[0] else "its empty last segment"
        raise _ambiguous(key, arguments, f"{segment} is a missing value, so unrelated calls would share this key")
    whole = _WHOLE_FLOAT.search(searched)
    if whole is not None:
        raise _ambiguous(key, arguments, f"{whole[0]!r} is a float, so the same id as an integer would be another key")
    return key


def _ambiguous(key: str, arguments: Mapping[str, object], reason: str) -> ConfigError:
    return ConfigError(
        f"Invalid effect key {key!r}: {reason}. The call was not started. {_IDS} "
        f"A template checks each value: once={_as_template(key, arguments)!r}"
    )


def _as_template(key: str, arguments: Mapping[str, object]) -> str:
    """Suggest a template: the key, with a field in place of each argument and of each suspicious segment."""
    fields = {str(value): name for name, value in arguments.items() if isinstance(value, _KEY_PARTS)}
    texts = sorted(filter(None, fields), key=len, reverse=True)
    known = [rf"(?<![^\W_]){re.escape(text)}(?![^\W_])" for text in texts]
    segments = re.compile("|".join([*known, _WHOLE_FLOAT.pattern, _MISSING.pattern]))
    return segments.sub(lambda segment: "{" + fields.get(segment[0], "id") + "}", key)


def _checked_length(key: str) -> str:
    if len(key) > _LONGEST_KEY:
        raise ConfigError(
            f"Invalid effect key: it has at least {len(key)} characters, and the limit is {_LONGEST_KEY}."
        )
    return key


def typed_by_function(function: Callable[..., object], arguments: Mapping[str, object]) -> dict[str, object]:
    """Add a function's defaults to its arguments, and convert each to its annotated type where that is possible.

    Keys are built from the result, so that ``"42"`` and ``42`` are one order, whichever library makes the call.
    """
    defaults: dict[str, object] = {}
    for name, parameter in signature_of(function).parameters.items():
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
