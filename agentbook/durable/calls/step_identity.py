"""The values that identify a step besides its plain arguments (internals/calls.md, Step identity).

``lambda: charge(customer)`` has no arguments, but is a different call for each customer. A captured value is

- **stable** if it can be serialized and the step cannot change it. It counts like an argument, in every process.
- **mutable** otherwise: a list that the step may fill, a counter that it assigns, a connection. A replay calls no
  function, so it may find such a value in another state. It never identifies a call.

An argument that cannot be serialized is stable if it exposes its content, like an image or a tensor, and else mutable.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import inspect
import sys
import types
from collections.abc import Callable, Iterator, MutableMapping, MutableSequence, MutableSet
from typing import Any, cast

from pydantic import BaseModel

from agentbook.base import codec
from agentbook.base.errors import ValueNotJournalable
from agentbook.base.lazy_names import variable_of
from agentbook.base.optional_libraries import as_written
from agentbook.durable.calls.bytecode import compiled
from agentbook.durable.calls.code_fingerprints import captured_values

_FILLABLE = (MutableSequence, MutableMapping, MutableSet, types.SimpleNamespace, types.MappingProxyType)

_MAKERS = ("__init__", "__post_init__", "model_post_init")

_DEPTH = 4
"""How many nested functions are searched for captured values: a lambda in a decorator in a decorator."""


ARGUMENT = "argument "
"""The prefix of the name of a mutable value that is an argument, or a part of one."""


def held_by(function: Callable[..., object], *, with_globals: bool) -> tuple[dict[str, object], dict[str, object]]:
    """Return the stable and the mutable values that a function captures, each by name.

    `with_globals` includes the globals that a lambda reads, because the variables of a cell's loop are globals.
    """
    stable: dict[str, object] = {}
    mutable: dict[str, object] = {}
    while isinstance(function, functools.partial):
        for value in (*function.args, *sorted(function.keywords.items())):
            name = f"partial {len(stable)}"
            stable[name] = stable_form(name, value, mutable)
        function = cast("Callable[..., object]", function.func)
    for name, value in _variables(function, with_globals).items():
        if name == "self" or "<" in function.__qualname__:
            stable.update(stable_parts(name, value, _assigned_by(function)))
        if type(value) is dict and getattr(function, "__name__", "") == "<lambda>":  # a row, not a result's container
            stable[name] = stable_form(name, cast("object", value), mutable)
        if name not in stable:
            mutable[name] = value
    return stable, mutable


def stable_form(name: str, value: object, mutable: dict[str, object], depth: int = _DEPTH) -> object:
    """Return a serializable substitute for an argument. Parts that have none are added to `mutable` instead."""
    if is_serializable(value, stable=True):
        return value
    content = _content_digest(value)
    if content is not None:
        return content
    if depth and type(value) in (list, tuple):
        items = enumerate(cast("list[object]", value))
        return [stable_form(f"{name}[{index}]", item, mutable, depth - 1) for index, item in items]
    if depth and type(value) is dict:
        parts = cast("dict[object, object]", value)
        if is_serializable(list(parts)):
            return {key: stable_form(f"{name}[{key!r}]", item, mutable, depth - 1) for key, item in parts.items()}
    mutable[name] = value
    return None


def _serialized_digest(value: object) -> str | None:
    try:
        return codec.digest(codec.encode(value, stable=True))
    except ValueNotJournalable:
        return None


def _content_digest(value: Any) -> str | None:
    """Return a digest of what a value exposes as Arrow data, as an array or as a buffer; None if it exposes nothing."""
    kind = cast("type[Any]", type(value))
    try:
        if kind.__module__.startswith("polars.") and kind.__name__ == "DataFrame":
            return _serialized_digest(value.to_dict(as_series=False))  # the same whether or not pyarrow is imported
        arrow = sys.modules.get("pyarrow")
        if hasattr(kind, "__arrow_c_stream__") and arrow:
            return _serialized_digest(arrow.table(value).to_pydict())
        np = sys.modules.get("numpy")
        if (hasattr(kind, "__array__") or hasattr(kind, "__array_interface__")) and np:
            value = np.asarray(value)
            if value.dtype.hasobject:  # its buffer holds addresses
                return _serialized_digest(value.tolist())
        with memoryview(value) as view:
            return hashlib.sha256(f"{view.format} {view.shape}".encode() + view.tobytes()).hexdigest()
    except Exception:  # noqa: BLE001 - user code; the value does not identify the call
        return None


def is_serializable(value: object, *, stable: bool = False) -> bool:
    try:
        codec.encode(value, stable=stable)
    except ValueNotJournalable:
        return False
    return True


def _variables(function: Callable[..., object], with_globals: bool) -> dict[str, object]:
    """Return the values that a callable captures: `self`, defaults, closure variables and optionally globals."""
    if not isinstance(function, types.FunctionType):
        owner: object = getattr(function, "__self__", function)
        if isinstance(owner, types.ModuleType | type) or inspect.isroutine(owner):
            return {}
        return {"self": owner}
    is_local = "<" in function.__qualname__
    if not is_local and not (with_globals and function.__defaults__):
        return {}  # it captures nothing, unless a cell's loop redefines it with other defaults
    code = compiled(function.__code__)
    found = captured_values(function)
    if with_globals and is_local and function.__module__ == "__main__":
        module = function.__globals__
        found |= {name: variable_of(module, name) for name in code.globals if name in module}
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
        if _is_row(value):
            value = cast("Any", value)._asdict()
        elif issubclass(type(value), _FILLABLE) or callable(value):
            return
        if is_serializable(value, stable=True):
            yield name, value
        return
    assigned |= _assigned_by_methods(type(value))
    for field, default in defaults.items():
        held = getattr(value, field, default)
        is_default = type(held) is type(default) and (held == default) is True
        if depth and field not in assigned and not is_default:
            yield from stable_parts(f"{name}.{field}", held, assigned, depth - 1)


def _is_row(value: object) -> bool:
    """Return whether a value is a named tuple whose class cannot be imported, as those of `itertuples` are."""
    is_named_tuple = issubclass(type(value), tuple) and hasattr(value, "_asdict")
    return is_named_tuple and not is_serializable(value, stable=True)


def _assigned_by(function: object) -> frozenset[str]:
    code = getattr(function, "__code__", None)
    return compiled(code).attributes if isinstance(code, types.CodeType) else frozenset()


@functools.lru_cache(maxsize=256)
def _assigned_by_methods(kind: type) -> frozenset[str]:
    assigned: set[str] = set()
    for base in kind.__mro__:
        if base is BaseModel:
            continue
        for name, member in vars(base).items():
            if inspect.isfunction(member) and name not in _MAKERS:
                assigned.update(_assigned_by(inspect.unwrap(member)))
    return frozenset(assigned)


def is_same(one: object, other: object) -> bool:
    """Return whether two mutable values are one object, or are serialized alike."""
    if one is other or (inspect.isroutine(one) and one == other):
        return True
    digest = _serialized_digest(one)
    return digest is not None and digest == _serialized_digest(other)


def identity(function: Callable[..., object]) -> str:
    """Return a function's qualified name, which all closures of one definition share; for a lambda, also a digest."""
    inner = function if type(function) is types.FunctionType else without_partial(function)
    named: Any = inner if hasattr(inner, "__qualname__") else type(inner)
    module = getattr(named, "__module__", None) or "builtins"  # str.upper has no module
    name = f"{module}.{as_written(named.__qualname__)}"
    code = getattr(inner, "__code__", None)
    if "<lambda>" not in name or code is None:
        return name
    constants = [const for const in code.co_consts if not isinstance(const, types.CodeType)]
    body = repr((code.co_code, tuple(map(as_written, code.co_names)), constants))
    digest = hashlib.sha256(body.encode()).hexdigest()
    return f"{name} {digest[:8]}"


def without_partial(function: object) -> object:
    while isinstance(function, functools.partial):
        function = cast("object", function.func)
    return function
