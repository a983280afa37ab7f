"""Turns a ``once=`` option and the arguments of a call into an effect key. `effect_keys` enforces the key."""

from __future__ import annotations

import inspect
import re
import string
from collections.abc import Callable, Collection, Mapping
from datetime import date
from enum import Enum
from typing import NamedTuple
from uuid import UUID

from agentbook.errors import ConfigError

Once = str | Callable[..., str]
"""A template over a tool's arguments, or a function that takes some of them by name."""


class Effect(NamedTuple):
    """A call's key, with the name of its function and its arguments."""

    key: str
    function: str
    arguments: Mapping[str, object]
    in_saga: bool = False


def check_once(once: Once, arguments: Collection[str] | None, tool: str) -> list[str]:
    """Return the arguments that a key uses. Raise ConfigError if the tool does not have them."""
    if isinstance(once, str):
        fields = [field for _, field, _, _ in string.Formatter().parse(once) if field is not None]
        names = [re.split(r"[.\[]", field)[0] for field in fields]
    else:
        names = list(inspect.signature(once).parameters) if callable(once) else []
    if not (names or callable(once)) or (arguments is not None and not set(names) <= set(arguments)):
        raise ConfigError(f"Tool {tool}: once={once!r} must use the tool's arguments, as in 'refund:{{order}}'.")
    return names


class _Strict(string.Formatter):
    def format_field(self, value: object, format_spec: str) -> str:
        value = value.value if isinstance(value, Enum) else value
        if value == "" or not isinstance(value, str | int | UUID | date):
            raise ConfigError(f"An effect key cannot contain {value!r:.40}: use a string, an integer or a date.")
        return format(value, format_spec)


def effect_of(once: Once, tool: str, arguments: Mapping[str, object]) -> Effect:
    given = {name: arguments[name] for name in check_once(once, arguments, tool)}
    return Effect(
        checked(_Strict().vformat(once, (), given) if isinstance(once, str) else once(**given)), tool, arguments
    )


def checked(key: object) -> str:
    if not isinstance(key, str) or not 0 < len(key) <= 1000 or re.search(r"\{\w*\}| at 0x", key):
        raise ConfigError(f"Invalid effect key {key!r:.80}: expected a finished string, such as f'pay:{{order}}'.")
    return key
