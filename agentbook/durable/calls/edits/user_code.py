"""Tells the user's code from libraries, and looks into values without running any of that code.

Classes are tested by `type`, because `isinstance` would wake lazy proxies.
"""

from __future__ import annotations

import functools
import re
import sys
import sysconfig
from collections.abc import Mapping
from contextlib import suppress
from types import FunctionType, MemberDescriptorType
from typing import Any, cast

from agentbook.base.credentials import names_credential
from agentbook.base.errors import ConfigError
from agentbook.base.wrappers import try_wrap_foreign

_LIBRARIES = ("<frozen", *{sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")})
_SECRET_NAME = re.compile(
    r"(?<![a-z])(key|apikey|token|secret|passw\w+|pwd|pin|credentials?|auth|headers|dsn)(?![a-z])"
)


@functools.lru_cache(maxsize=1024)
def is_users(holder: object) -> bool:
    """Return whether a module or a class belongs to the user."""
    if isinstance(holder, type):
        holder = sys.modules.get(holder.__module__, sys)
    module = vars(holder)
    name = str(module.get("__name__"))
    file = module.get("__file__") or "<frozen"
    if name == "__main__":
        return True
    package = name.partition(".")[0]
    return package != "agentbook" and not file.startswith(_LIBRARIES)


def is_installed(function: FunctionType) -> bool:
    file = function.__code__.co_filename
    if file == "<dynamic-code>":  # cloudpickle has copied it to a child process, as it does with IPython's `open`
        file = str(function.__globals__.get("__file__"))
    return file.startswith(_LIBRARIES)


def is_agentbooks(function: FunctionType) -> bool:
    return str(function.__globals__.get("__name__")).startswith("agentbook.")


def is_written_by_user(function: FunctionType) -> bool:
    code = function.__code__
    is_generated = code.co_filename.startswith("<attrs") or code.co_qualname.startswith("__create_fn__")
    is_of_named_tuple = str(function.__globals__.get("__name__")).startswith("namedtuple_")
    return not (is_generated or is_of_named_tuple or is_installed(function) or is_agentbooks(function))


@functools.lru_cache(maxsize=1024)
def is_secret(name: str) -> bool:
    return names_credential(name) or _SECRET_NAME.search(name.lower()) is not None


def is_ordinary(value: object) -> bool:
    """Return False for a class that cannot be looked up in a set or a cache, and for its instances."""
    kind = value if issubclass(type(value), type) else type(value)
    return type(kind).__hash__ is not None


def is_special(name: str) -> bool:
    return name.startswith("__") and name.endswith("__")


def attributes_of(value: object) -> dict[str, object]:
    """Return the attributes that an object stores, apart from the results of its cached properties."""
    found: dict[str, object] = {}
    with suppress(AttributeError, TypeError):
        found.update(object.__getattribute__(value, "__dict__"))
    slots, cached = _layout(type(value))
    for name, slot in slots.items():
        with suppress(AttributeError):
            found[name] = slot.__get__(value)
    return {name: held for name, held in found.items() if name not in cached}


@functools.lru_cache(maxsize=1024)
def _layout(kind: type) -> tuple[dict[str, Any], frozenset[str]]:
    """Return the slots of a class, and the names of its cached properties."""
    slots: dict[str, Any] = {}
    cached: set[str] = set()
    for base in kind.__mro__:
        for name, member in vars(base).items():
            if type(member) is functools.cached_property:
                cached.add(name)
            elif type(member) is MemberDescriptorType and "__slots__" in vars(base) and not is_special(name):
                slots[name] = member
    return slots, frozenset(cached)


def unwrapped_members(member: object) -> list[object]:
    """Return the functions of a property or a decorated method. For any other member of a class, return the member."""
    wrapper = cast("Any", member)
    if type(member) is property:
        return [wrapper.fget, wrapper.fset, wrapper.fdel]
    if type(member) in (staticmethod, classmethod):
        return [wrapper.__func__]
    if type(member) is functools.cached_property:
        return [wrapper.func]
    return [member]


def as_definition(value: object) -> object:
    """Wrap another library's agent if that is possible. Return any other value unchanged."""
    try:
        return try_wrap_foreign(value)
    except ConfigError:  # it has no name
        return value


def behavior_of(value: object) -> Mapping[str, object] | None:
    """Return the parts of a definition or of one of agentbook's models; None for any other value."""
    return cast("Any", value).behavior if _has_behavior(type(value)) else None


@functools.lru_cache(maxsize=1024)
def _has_behavior(kind: type) -> bool:
    return any("behavior" in vars(base) and str(base.__module__).startswith("agentbook.") for base in kind.__mro__)
