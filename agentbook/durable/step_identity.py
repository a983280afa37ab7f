"""The values that identify a step besides its plain arguments (durable/README.md, Step identity).

``lambda: charge(customer)`` has no arguments, but is a different call for each customer. A captured value is

- **stable** if it can be serialized and the step cannot change it. It counts like an argument, in every process.
- **mutable** otherwise: a list that the step may fill, a counter that it assigns, a connection. A replay calls no
  function, so it may find such a value in another state. It only separates calls that are otherwise equal.

An argument that cannot be serialized is stable if it exposes its content, like an image or a tensor, and else mutable.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import inspect
import sys
import types
from collections.abc import Callable, Hashable, Iterator, Mapping, MutableMapping, MutableSequence, MutableSet
from itertools import islice
from typing import Any, cast

from pydantic import BaseModel

from agentbook import codec
from agentbook.durable.code_fingerprints import captured_values, compiled
from agentbook.errors import ValueNotJournalable

_FILLABLE = (MutableSequence, MutableMapping, MutableSet, types.SimpleNamespace, types.MappingProxyType)

_MAKERS = ("__init__", "__post_init__", "model_post_init")

_DEPTH = 4
"""How many nested functions are searched for captured values: a lambda in a decorator in a decorator."""

_MAX_ATTRIBUTES = 1000
"""How many values the digest of an object's attributes covers."""

_MAX_PARTS = 32
"""A tuple or an object with more parts than this has one digest for all of them."""

_EMPTY = codec.value_digest(codec.encode({}, stable=True))[:12]
"""The digest of an empty dictionary in `Digests`."""

ARGUMENT = "argument "
"""The prefix of the name of a mutable value that is an argument, or a part of one."""

Digests = dict[str, str]
"""A short digest of each mutable value of a call, by the value's name."""


def held_by(function: Callable[..., object], *, in_cell: bool) -> tuple[dict[str, object], dict[str, object]]:
    """Return the stable and the mutable values that a function captures, each by name.

    With `in_cell`, include the globals that a lambda reads: the variables of a cell's loop are globals.
    """
    stable: dict[str, object] = {}
    mutable: dict[str, object] = {}
    while isinstance(function, functools.partial):
        for value in (*function.args, *sorted(function.keywords.items())):
            name = f"partial {len(stable)}"
            stable[name] = stable_form(name, value, mutable)
        function = cast("Callable[..., object]", function.func)
    for name, value in _variables(function, in_cell).items():
        if name == "self" or "<" in function.__qualname__:
            stable.update(stable_parts(name, value, _assigned_by(function)))
        if name not in stable:
            mutable[name] = value
    return stable, mutable


def stable_form(name: str, value: object, mutable: dict[str, object], depth: int = _DEPTH) -> object:
    """Return a serializable substitute for an argument. Parts that have none are added to `mutable` instead."""
    if is_serializable(value, stable=True):
        return value
    if (content := _content_digest(value)) is not None:
        return content
    if depth and type(value) in (list, tuple):
        items = enumerate(cast("list[object]", value))
        return [stable_form(f"{name}[{index}]", item, mutable, depth - 1) for index, item in items]
    if depth and type(value) is dict and is_serializable(list(parts := cast("dict[object, object]", value))):
        return {key: stable_form(f"{name}[{key!r}]", item, mutable, depth - 1) for key, item in parts.items()}
    mutable[name] = value
    return None


class MutableValues:
    """Identifies each mutable value of an execution by the contents that it had when it was first seen.

    A list therefore keeps its identity while steps fill it, and an event that is delivered twice is one event.
    """

    __slots__ = ("_in_cell", "_met")

    def __init__(self, *, in_cell: bool) -> None:
        self._in_cell = in_cell
        self._met: dict[int, tuple[object, Hashable, Digests]] = {}  # holds each value, or another could get its id

    def identify(self, values: Mapping[str, object], depth: int = _DEPTH) -> tuple[Hashable, Digests]:
        """Return a key that is equal for the same values in this execution, and digests that hold in any process.

        Functions and objects have a digest for each part, because one part may change while another identifies them.
        """
        keys: list[Hashable] = []
        digests: Digests = {}
        for name, value in values.items():
            key, parts = self._identify(value, depth)
            keys.append(key)
            digests |= {f"{name}.{part}" if part else name: digest for part, digest in parts.items()}
        return tuple(keys), digests

    def _identify(self, value: object, depth: int) -> tuple[Hashable, Digests]:
        if issubclass(type(value), tuple) and depth and len(items := cast("tuple[object, ...]", value)) <= _MAX_PARTS:
            return self.identify({str(index): item for index, item in enumerate(items)}, depth - 1)
        if inspect.isroutine(value) or isinstance(value, functools.partial):
            function = cast("Callable[..., object]", value)
            stable, mutable = held_by(function, in_cell=self._in_cell) if depth else ({}, {})
            return self.identify({"": getattr(function, "__qualname__", ""), **stable, **mutable}, max(depth - 1, 0))
        if id(value) not in self._met:
            content = _serialized_digest(value) or _content_digest(value)
            attributes = _instance_dict(value)
            if content is None and depth and 0 < len(attributes) <= _MAX_PARTS:
                _, digests = self.identify(attributes, 0)
            else:
                digests = {"": (content or _attributes_digest(value))[:12]}
            self._met[id(value)] = value, content or id(value), digests
        return self._met[id(value)][1:]


class ShiftedCalls:
    """Detects that calls which are matched by their order have moved, for example because one was inserted.

    A mutable value that differs from the record proves nothing, because it may be a new client. But if it is the value
    of a neighboring call, that call's result has gone to another one, and the last of them would run again.
    """

    __slots__ = ("_given", "_recorded")

    def __init__(self) -> None:
        self._given: set[Hashable] = set()
        self._recorded: set[Hashable] = set()

    def shifted(self, kind: Hashable, given: Mapping[str, str], recorded: Mapping[str, str] | None) -> str | None:
        """Note a call, and return the name of a value which shows that it has moved; otherwise None.

        Args:
            kind: equal for calls that could be confused.
            given: the digests of the call's values, by name.
            recorded: those of the recorded call that it matches, if any.
        """
        found = None
        for name, digest in given.items():
            if (before := recorded.get(name) if recorded else None) == digest:
                continue
            if (kind, name, digest) in self._recorded or (kind, name, before) in self._given:
                found = name
            if before is not None:
                self._given.add((kind, name, digest))
                self._recorded.add((kind, name, before))
        return found


def changed_data(function: object, mutable: Mapping[str, object], given: Digests, recorded: Digests) -> str | None:
    """Return the name of captured data that differs from the record, for a warning; otherwise None.

    Data is a dictionary that was not empty, or a stable attribute that the function reads. Other values are usually
    the state of a client, or collect the results of steps.
    """
    named = getattr(getattr(function, "__code__", None), "co_names", ())
    for key in (key for key, digest in given.items() if recorded.get(key, digest) not in (digest, _EMPTY)):
        name, _, attribute = key.partition(".")
        if type(value := mutable.get(name)) is dict:
            return key
        is_read = attribute in named and attribute not in _assigned_by(function) | _assigned_by_methods(type(value))
        if is_read and not name.startswith(ARGUMENT) and any(stable_parts(key, _instance_dict(value).get(attribute))):
            return key
    return None


def _instance_dict(value: object) -> dict[str, object]:
    """Return an object's `__dict__` if that is its entire state; otherwise an empty dictionary."""
    kind = type(value)
    has_other_state = kind.__getstate__ is not object.__getstate__ or getattr(kind, "__slots__", ())
    if has_other_state or issubclass(kind, dict | list | type | types.ModuleType):
        return {}
    return dict(getattr(value, "__dict__", {}))


def _serialized_digest(value: object) -> str | None:
    try:
        return codec.value_digest(codec.encode(value, stable=True))
    except ValueNotJournalable:
        return None


def _content_digest(value: Any) -> str | None:
    """Return a digest of what a value exposes as Arrow data, as an array or as a buffer; None if it exposes nothing."""
    kind = cast("type[Any]", type(value))
    try:
        if kind.__module__.startswith("polars.") and kind.__name__ == "DataFrame":
            return _serialized_digest(value.to_dict(as_series=False))  # the same whether or not pyarrow is imported
        if hasattr(kind, "__arrow_c_stream__") and (arrow := sys.modules.get("pyarrow")):
            return _serialized_digest(arrow.table(value).to_pydict())
        if (hasattr(kind, "__array__") or hasattr(kind, "__array_interface__")) and (np := sys.modules.get("numpy")):
            value = np.asarray(value)
            if value.dtype.hasobject:  # its buffer holds addresses
                return _serialized_digest(value.tolist())
        with memoryview(value) as view:
            return hashlib.sha256(f"{view.format} {view.shape}".encode() + view.tobytes()).hexdigest()
    except Exception:  # noqa: BLE001 - user code; the value is identified by its attributes instead
        return None


def _attributes_digest(value: object) -> str:
    """Return a digest of the first `_MAX_ATTRIBUTES` values that an object holds, the nearest first."""
    found, seen = [value], set[int]()
    parts: list[str] = []
    for item in islice(found, _MAX_ATTRIBUTES):  # the list grows meanwhile
        content = _serialized_digest(item) or _content_digest(item)
        parts.append(content or getattr(item if isinstance(item, type) else type(item), "__qualname__", ""))
        if content is None and id(item) not in seen:
            seen.add(id(item))
            found += _attributes(item)
    return hashlib.sha256(" ".join(parts).encode()).hexdigest()


def _attributes(value: Any) -> list[object]:
    if isinstance(value, dict):
        return [part for item in list(cast("dict[object, object]", value).items()) for part in item]
    if isinstance(value, list | tuple):
        return list(cast("list[object]", value))
    if isinstance(value, type | types.ModuleType):
        return []
    try:
        return [value.__getstate__()]
    except Exception:  # noqa: BLE001 - user code; sockets and files refuse, and a file's name tells it from others
        return [getattr(value, "__dict__", None), getattr(value, "name", None)]


def is_serializable(value: object, *, stable: bool = False) -> bool:
    try:
        codec.encode(value, stable=stable)
    except ValueNotJournalable:
        return False
    return True


def _variables(function: Callable[..., object], in_cell: bool) -> dict[str, object]:
    """Return the values that a callable captures: `self`, defaults, closure variables and, in a cell, globals."""
    if not isinstance(function, types.FunctionType):
        owner: object = getattr(function, "__self__", function)
        return {} if isinstance(owner, types.ModuleType | type) or inspect.isroutine(owner) else {"self": owner}
    is_local = "<" in function.__qualname__
    if not is_local and not (in_cell and function.__defaults__):
        return {}  # it captures nothing, unless a cell's loop redefines it with other defaults
    code, found = compiled(function.__code__), captured_values(function)
    if in_cell and is_local and function.__module__ == "__main__":
        found |= {name: function.__globals__[name] for name in code.globals if name in function.__globals__}
    return {name: value for name, value in found.items() if name not in code.assigned}


def stable_parts(
    name: str, value: object, assigned: frozenset[str] = frozenset(), depth: int = _DEPTH
) -> Iterator[tuple[str, object]]:
    """Yield a value if it is stable; for a dataclass or a pydantic model, yield its stable fields.

    Skip fields with a default factory, such as a new id, and fields that equal their default, so that optional fields
    can be added to the class.
    """
    if isinstance(value, BaseModel):
        defaults = {field: info.default for field, info in type(value).model_fields.items() if not info.default_factory}
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        defaults = {
            field.name: field.default for field in dataclasses.fields(value) if not callable(field.default_factory)
        }
    else:
        if not issubclass(type(value), _FILLABLE) and not callable(value) and is_serializable(value, stable=True):
            yield name, value
        return
    assigned |= _assigned_by_methods(type(value))
    for field, default in defaults.items():
        held = getattr(value, field, default)
        is_default = type(held) is type(default) and (held == default) is True
        if depth and field not in assigned and not is_default:
            yield from stable_parts(f"{name}.{field}", held, assigned, depth - 1)


def _assigned_by(function: object) -> frozenset[str]:
    code = getattr(function, "__code__", None)
    return compiled(code).attributes if isinstance(code, types.CodeType) else frozenset()


@functools.lru_cache(maxsize=256)
def _assigned_by_methods(kind: type) -> frozenset[str]:
    members = (member for base in kind.__mro__ if base is not BaseModel for member in vars(base).items())
    methods = (inspect.unwrap(member) for name, member in members if inspect.isfunction(member) and name not in _MAKERS)
    return frozenset[str]().union(*map(_assigned_by, methods))
