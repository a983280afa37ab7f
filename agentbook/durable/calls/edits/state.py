"""Tells state, which the user's functions change, from data, which they only read."""

from __future__ import annotations

import functools
import linecache
import re
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from types import CodeType, FunctionType, MethodType, ModuleType, NoneType, SimpleNamespace
from typing import Any, cast

from agentbook.base.optional_libraries import as_written
from agentbook.durable.calls.bytecode import compiled
from agentbook.durable.calls.code_fingerprints import captured_values
from agentbook.durable.calls.edits.library_objects import LibraryObject, is_of_library
from agentbook.durable.calls.edits.mutations import (
    CONSTRUCTORS,
    Mutation,
    Mutations,
    assignment_of,
    call_of,
    mutations_in,
)
from agentbook.durable.calls.edits.user_code import (
    as_definition,
    attributes_of,
    behavior_of,
    is_ordinary,
    is_special,
    is_users,
    is_written_by_user,
    unwrapped_members,
)

SCALARS = frozenset({str, bytes, int, float, bool, NoneType})
_CONTAINERS = (list, tuple, dict, set, deque)
_HISTORY = re.compile(r"_+\d*|_i+\d*|_[iod]h|In|Out")
"""IPython's variables for earlier cells, which keep replaced code alive."""

_MOST_ITEMS = 64
"""A larger container is taken to hold no code."""

_MOST_NESTED = 3
_MOST_VALUES = 5000


class State:
    """The variables that some code may change, or another agent, tool or workflow of its modules.

    A plain function that none of these can reach, such as one that loads data or sets a prompt, makes no state.
    """

    def __init__(self, subject: object) -> None:
        survey = _Survey(subject)
        self._mutations = _combined(frozenset(survey.mutations()), frozenset(survey.held))
        # Another variable may hold the same object.
        self._objects: dict[int, object] = {}
        for name, value in survey.named:
            if self._is_mutated(name, value):
                self._objects[id(value)] = value
            if Mutation(name, True) in self._mutations:
                items = items_of(value)
                self._objects.update((id(item), item) for item in items if type(item) in (list, dict, set))

    def includes(self, name: str, value: object) -> bool:
        """Return whether a variable is state. The forms of `name` are listed in `mutations.py`."""
        name = as_written(name)  # the mutations come from the source
        return assignment_of(name) in self._mutations or self.holds(value) or self._is_mutated(name, value)

    def holds(self, value: object) -> bool:
        return id(value) in self._objects

    def _is_mutated(self, name: str, value: object) -> bool:
        kind = type(value)
        if not is_ordinary(value) or kind in SCALARS or issubclass(kind, type | ModuleType | FunctionType):
            return False
        if Mutation(name, False) in self._mutations:
            return kind not in (tuple, frozenset)
        # Each attribute of an object is judged by its own name.
        has_attributes = (kind is SimpleNamespace or is_users(kind)) and not issubclass(kind, _CONTAINERS)
        return not has_attributes and Mutation(name, True) in self._mutations


def items_of(value: object) -> list[object]:
    """Return the first values in a container; none for any other object."""
    kind = type(value)
    if issubclass(kind, dict):
        return list(islice(dict[object, object].values(cast("Any", value)), _MOST_ITEMS))
    if kind in _CONTAINERS:
        return list(islice(cast("Iterable[object]", value), _MOST_ITEMS))
    return []


@functools.lru_cache(maxsize=32)
def _combined(sources: frozenset[Mutations], called: frozenset[str]) -> set[Mutation]:
    """Return everything that may change in some sources, if the functions with the names `called` run."""
    found = {mutation for source in sources for mutation in source.direct}
    found.update(map(call_of, called))
    pending = list(found)
    while pending:
        mutation = pending.pop()
        for source in sources:
            new = source.implied.get(mutation, set[Mutation]()) - found
            found |= new
            pending += new
    return found


@functools.lru_cache(maxsize=1024)
def _without_source(code: CodeType) -> Mutations:
    """Assume that a function changes every value that it names."""
    summary = compiled(code)
    names = [*map(as_written, summary.globals), *code.co_freevars, *(f".{name}" for name in code.co_names)]
    for position, parameter in enumerate(code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]):
        names += f"{code.co_name}:{position}", f"{code.co_name}:{parameter}"
    assigned = set(map(as_written, summary.assigned))
    if code.co_name not in CONSTRUCTORS:
        assigned.update(f".{name}" for name in summary.attributes)
    changed = [Mutation(name, True) for name in names]
    return Mutations({*changed, *map(assignment_of, assigned), *map(call_of, code.co_names)})


class _Survey:
    """Finds the functions that some code reaches, then the others of their modules and of the notebook.

    Attributes:
        named: the values that it came across, each with the name by which code refers to it.
        held: the names of the functions that the code reaches, or that another value holds.
    """

    def __init__(self, subject: object) -> None:
        self.named: list[tuple[str, object]] = []
        self.held: set[str] = set()
        self._code: list[CodeType] = []
        self._has_function_agent = False
        self._seen: dict[int, object] = {}
        self._modules: dict[int, dict[str, object]] = {}
        self._visit([("", subject)], is_reached=True)
        for module in (*self._modules.values(), vars(sys.modules["__main__"])):
            variables = [(name, value) for name, value in list(module.items()) if not _is_hidden(name)]
            self._visit(variables, is_reached=False)

    def mutations(self) -> Iterator[Mutations]:
        files: dict[str, Mutations | None] = {}
        for code in self._code:
            file = code.co_filename
            if file not in files:
                linecache.checkcache(file)
                files[file] = mutations_in("".join(linecache.getlines(file)))
            yield files[file] or _without_source(code)

    def _visit(self, variables: Iterable[tuple[str, object]], *, is_reached: bool) -> None:
        pending = [(name, value, 0) for name, value in variables]
        for name, value, depth in pending:  # the list grows during the loop
            if not is_ordinary(value) or type(value) in SCALARS:
                continue
            if name:
                self.named.append((as_written(name), value))
            if type(value) is FunctionType and (is_reached or not name.isidentifier()):
                self.held.add(as_written(value.__code__.co_name))
            if id(value) in self._seen:
                continue
            self._seen[id(value)] = value
            code = self._in_code(value, is_reached)
            if code is None and (is_reached or self._has_function_agent) and is_of_library(type(value)):
                with suppress(Exception):  # a library's value that cannot be read must not fail the run
                    pending += [("", held, 0) for held in LibraryObject(value).code]  # such as the tools of a graph
            if code is not None:
                pending += [(inner, held, 0) for inner, held in code]
            elif depth < _MOST_NESTED and len(pending) < _MOST_VALUES:
                pending += [(inner, held, depth + 1) for inner, held in _in_data(value)]

    def _in_code(self, value: object, is_reached: bool) -> Iterable[tuple[str, object]] | None:
        """Return what a function, a class, a module or a definition holds; None for any other value."""
        kind = type(value)
        held = cast("Any", value)
        if kind in _CONTAINERS:
            return None
        if kind is FunctionType:
            return self._in_function(held, is_reached)
        if kind is MethodType:
            return [("", held.__func__), (f"{getattr(held.__func__, '__name__', '')}:-1", held.__self__)]
        if kind is functools.partial:
            name = getattr(held.func, "__name__", "")
            arguments = [*enumerate(held.args), *held.keywords.items()]
            return [("", held.func), *((f"{name}:{place}", argument) for place, argument in arguments)]
        if issubclass(kind, type | ModuleType):
            return _in_namespace(held, is_reached)
        try:
            parts = behavior_of(as_definition(value) if is_reached else value)  # wrapping may be slow
        except Exception:  # noqa: BLE001 - an unfinished definition elsewhere in the notebook must not fail this run
            return []
        if parts is None:
            return None
        self._has_function_agent |= is_reached and "function" in parts
        return [(".deps", parts.get("deps")), *(("", item) for item in _flattened(list(parts.values())))]

    def _in_function(self, function: FunctionType, is_reached: bool) -> list[tuple[str, object]]:
        code = function.__code__
        found = [(name_in(function, name), value) for name, value in captured_values(function).items()]
        found.append(("", vars(function).get("__wrapped__")))
        if not is_written_by_user(function):
            return [("", value) for _, value in found if callable(value)]
        self._code.append(code)
        if is_reached:
            module = function.__globals__
            self._modules[id(module)] = module
            found += [(name, module.get(name)) for name in compiled(code).globals]
        return found


def name_in(function: FunctionType, captured: str) -> str:
    """Return the name under which `State` knows a closure variable or a default of a function."""
    code = function.__code__
    return captured if captured in code.co_freevars else f"{as_written(code.co_name)}:{captured}"


def _in_namespace(holder: type | ModuleType, is_reached: bool) -> list[tuple[str, object]]:
    if not is_users(holder):
        return []
    members = [
        (name, member) for name, member in list(vars(holder).items()) if not is_special(name) or callable(member)
    ]
    if isinstance(holder, type):
        found = [(f".{name}", item) for name, member in members for item in unwrapped_members(member)]
        return [*found, *(("", base) for base in holder.__bases__)]
    # Not the modules that it imports, which may lead to a whole application.
    return [(name, member) for name, member in members if is_reached or type(member) is not ModuleType]


def _in_data(value: object) -> list[tuple[str, object]]:
    kind = type(value)
    if kind in _CONTAINERS:
        is_small = len(cast("Any", value)) <= _MOST_ITEMS
        return [("", item) for item in items_of(value)] if is_small else []
    attributes = attributes_of(value)
    if kind is SimpleNamespace or is_users(kind):
        return [("", kind), *((f".{name}", held) for name, held in attributes.items())]
    is_agent = hasattr(kind, "run") and not kind.__module__.startswith("agentbook.")  # its model may hold a function
    return [("", held) for held in attributes.values() if is_agent or type(held) in (FunctionType, MethodType)]


def _flattened(value: object) -> Iterator[object]:
    if type(value) is list:
        for item in cast("list[object]", value)[:_MOST_VALUES]:
            yield from _flattened(item)
    else:
        yield value


@functools.lru_cache(maxsize=4096)
def _is_hidden(name: str) -> bool:
    return is_special(name) or _HISTORY.fullmatch(name) is not None
