"""What a step's function brings along, and how that tells one call from another (durable/README.md).

``lambda: charge(customer)`` has no arguments, and means another call for each customer. What a function holds is

- **firm** if it has a stored form, and the step cannot change it. It counts like an argument, in every process.
- **loose** otherwise: a list that the step may fill, a counter that it assigns, a connection. A replay calls no
  function, so it finds these otherwise than they were. They tell calls apart within one pass only (`LooseValues`); the
  journal knows such calls by their order.
"""

from __future__ import annotations

import dataclasses
import dis
import functools
import inspect
import types
from collections.abc import Callable, Hashable, Iterator, MutableMapping, MutableSequence, MutableSet
from typing import cast

from pydantic import BaseModel

from agentbook import codec
from agentbook.errors import ValueNotJournalable

_FILLABLE = (MutableSequence, MutableMapping, MutableSet, types.SimpleNamespace, types.MappingProxyType)

_EMPTY = types.CellType()

_MAKERS = ("__init__", "__post_init__", "model_post_init")

_DEPTH = 4
"""How many functions deep a function's values are looked for: a lambda in a decorator in a decorator."""


def held_by(function: Callable[..., object], *, in_cell: bool) -> tuple[dict[str, object], list[object]]:
    """Return what a function brings along: the firm values by name, and the loose ones.

    Args:
        in_cell: whether the globals count that a lambda reads: the variables of a cell's loop are globals.
    """
    firm: dict[str, object] = {}
    loose: list[object] = []
    while isinstance(function, functools.partial):
        for value in (*function.args, *sorted(function.keywords.items())):
            if has_stored_form(value):
                firm[f"partial {len(firm)}"] = value
            else:
                loose.append(value)
        function = cast("Callable[..., object]", function.func)
    for name, value in _variables(function, in_cell).items():
        if name == "self" or "<" in function.__qualname__:
            firm.update(firm_parts(name, value, _assigned_by(function)))
        if name not in firm:
            loose.append(value)
    return firm, loose


class LooseValues:
    """Tells the loose values of one pass apart.

    One with a stored form is known by what it held when the pass met it first: a list that steps fill stays the same
    list, and an event that comes twice is the same event. Anything else is known by its identity.
    """

    def __init__(self, *, in_cell: bool) -> None:
        self._in_cell = in_cell
        self._met: dict[int, tuple[object, Hashable]] = {}  # with the value, or another one might get its id

    def key(self, value: object, depth: int = _DEPTH) -> Hashable:
        """Return what is equal for two values if they mean the same call."""
        if isinstance(value, tuple):
            return tuple(self.key(each, depth) for each in cast("tuple[object, ...]", value))
        if inspect.isroutine(value) or isinstance(value, functools.partial):
            function = cast("Callable[..., object]", value)
            firm, loose = held_by(function, in_cell=self._in_cell) if depth else ({}, [])
            return getattr(function, "__qualname__", ""), self.key((*firm.values(), *loose), depth - 1)
        if id(value) not in self._met:
            try:
                self._met[id(value)] = value, codec.digest(codec.encode(value))
            except ValueNotJournalable:
                self._met[id(value)] = value, id(value)
        return self._met[id(value)][1]


def has_stored_form(value: object) -> bool:
    """Return True if a value can be journaled."""
    try:
        codec.encode(value)
    except ValueNotJournalable:
        return False
    return True


def _variables(function: Callable[..., object], in_cell: bool) -> dict[str, object]:
    """Return a method's object, or a function's defaults and the variables that it reads from around it."""
    if not isinstance(function, types.FunctionType):
        owner: object = getattr(function, "__self__", function)
        return {} if isinstance(owner, types.ModuleType | type) or inspect.isroutine(owner) else {"self": owner}
    code = function.__code__
    is_local = "<" in function.__qualname__
    if not is_local and not (in_cell and function.__defaults__):
        return {}  # the same whenever it is named; but a cell's loop may define it anew
    found = dict(zip(code.co_varnames[: code.co_argcount][::-1], (function.__defaults__ or ())[::-1], strict=False))
    found |= function.__kwdefaults__ or {}
    cells = zip(code.co_freevars, function.__closure__ or (), strict=True)
    found |= {name: cell.cell_contents for name, cell in cells if cell != _EMPTY}
    if in_cell and is_local and function.__module__ == "__main__":
        around = function.__globals__
        found |= {name: around[name] for name in sorted(_names(code, "LOAD_GLOBAL")) if name in around}
    rebound = _names(code, "STORE_DEREF", "STORE_GLOBAL")
    return {name: value for name, value in found.items() if name not in rebound}


def firm_parts(
    name: str, value: object, assigned: frozenset[str] = frozenset(), depth: int = _DEPTH
) -> Iterator[tuple[str, object]]:
    """Give a value if it is firm; of a dataclass or a pydantic model, its firm fields.

    Not those that a factory may have made, such as a new id, nor those that have their default: so a field that may be
    left out can be added to the class.
    """
    if isinstance(value, BaseModel):
        defaults = {field: info.default for field, info in type(value).model_fields.items() if not info.default_factory}
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        defaults = {
            field.name: field.default for field in dataclasses.fields(value) if not callable(field.default_factory)
        }
    else:
        if not issubclass(type(value), _FILLABLE) and not callable(value) and has_stored_form(value):
            yield name, value
        return
    assigned |= _assigned_by_methods(type(value))
    for field, default in defaults.items():
        held = getattr(value, field, default)
        is_default = type(held) is type(default) and (held == default) is True
        if depth and field not in assigned and not is_default:
            yield from firm_parts(f"{name}.{field}", held, assigned, depth - 1)


def _assigned_by(function: object) -> frozenset[str]:
    """Return the attributes that a function assigns."""
    code = getattr(function, "__code__", None)
    return _names(code, "STORE_ATTR") if isinstance(code, types.CodeType) else frozenset()


@functools.lru_cache(maxsize=256)
def _assigned_by_methods(kind: type) -> frozenset[str]:
    members = (each for base in kind.__mro__ if base is not BaseModel for each in vars(base).items())
    methods = (inspect.unwrap(each) for name, each in members if inspect.isfunction(each) and name not in _MAKERS)
    return frozenset[str]().union(*map(_assigned_by, methods))


@functools.lru_cache(maxsize=1024)
def _names(code: types.CodeType, *operations: str) -> frozenset[str]:
    """Return the names on which some operations work, in a function and in those within it."""
    own = frozenset(each.argval for each in dis.get_instructions(code) if each.opname in operations)
    return own.union(*(_names(each, *operations) for each in code.co_consts if isinstance(each, types.CodeType)))
