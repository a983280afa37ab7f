"""Make ``%autoreload`` update tools, agents and workflows, and detect an agent that holds an outdated tool.

``%autoreload`` patches functions in place, and leaves other objects alone. A definition must not be patched: it is
immutable, because its digest identifies the code of the runs that it started. So the *variables* that hold a reloaded
definition are assigned the new one, as if their cell had run again. A run in flight keeps its object until the user
resumes it, and is then replayed against its journal as after any other change.
"""

from __future__ import annotations

import copy
import dataclasses
import sys
from collections.abc import Container, Iterator, Mapping
from enum import EnumType
from functools import cached_property
from typing import Any

from pydantic import BaseModel

from agentbook.agents.authoring.agents import Agent, BaseAgent, SubAgent
from agentbook.base.codec.class_names import user_modules
from agentbook.base.optional_libraries import ipython_shell
from agentbook.durable.calls.code_fingerprints import Declared
from agentbook.durable.calls.provenance import edits_between, provenance_of

Namespace = dict[str, Any]

_held_by: dict[tuple[str, int], str] = {}
"""The notebook's variable that held an initial value when a tool received it, by the value's name and id."""


class Reloader:
    """Reassigns the variables of a notebook and of its modules after ``%autoreload`` has reloaded a file."""

    def __init__(self, shell: Any) -> None:
        self._shell = shell
        self._seen: list[tuple[Namespace, object, str, object]] = []
        """Each definition in a module: the module's globals and spec, the variable, and its value."""

    def after_cell(self, _: object) -> None:
        if "IPython.extensions.autoreload" not in sys.modules:
            return
        self.update()
        # Callbacks run in the order of registration, and this one must follow that of `%autoreload`.
        if self.update in self._shell.events.callbacks["pre_run_cell"]:
            self._shell.events.unregister("pre_run_cell", self.update)
        self._shell.events.register("pre_run_cell", self.update)

    def update(self, _: object = None) -> None:
        modules = [vars(module) for module in user_modules()]
        replaced = self._reloaded()
        if replaced:
            for namespace in [*modules, self._shell.user_ns]:
                namespace.update({name: _renewed(value, replaced) for name, value in _definitions(namespace)})
        self._seen = []
        for module in modules:
            for name, value in _definitions(module):
                self._seen.append((module, module.get("__spec__"), name, value))

    def _reloaded(self) -> dict[int, Any]:
        """Return the new definitions by the id of their predecessor. One with two possible successors has none."""
        known = {id(old) for *_, old in self._seen}
        successors: dict[int, set[object]] = {}
        for module, spec, name, old in self._seen:
            # A reload gives a module a new spec. Any other assignment to its variables is the program's own business.
            if module.get("__spec__") is spec:
                continue
            new = module.get(name)
            if id(new) not in known and _is_definition(new) and _name(new) == _name(old):
                successors.setdefault(id(old), set()).add(new)
        return {old: new.pop() for old, new in successors.items() if len(new) == 1}


def follow_autoreload() -> None:
    """Install a `Reloader` if this process is an IPython session."""
    shell = ipython_shell()
    if shell is not None:
        shell.events.register("post_run_cell", Reloader(shell).after_cell)


def _definitions(namespace: Namespace) -> list[tuple[str, object]]:
    return [(name, value) for name, value in list(namespace.items()) if _is_definition(value)]


def _is_definition(value: object) -> bool:
    """Return whether a value is a definition, or a class whose instances are stored under its name."""
    kind = type(value)  # not `isinstance`: that would wake lazy proxies
    is_dataclass = issubclass(kind, type) and dataclasses.is_dataclass(value)
    return is_dataclass or issubclass(kind, (Declared, EnumType, type(BaseModel)))


def _name(definition: Any) -> str:
    if isinstance(definition, type):
        return f"{definition.__module__}:{definition.__qualname__}"
    return definition.name


def _renewed(old: Any, replaced: dict[int, Any]) -> Any:
    """Return the reloaded form of a definition. An agent with reloaded tools is copied, and added to `replaced`."""
    if id(old) in replaced:
        return replaced[id(old)]
    if isinstance(old, SubAgent):
        agent = _renewed(old.agent, replaced)
        if agent is not old.agent:
            replaced[id(old)] = _copy_with(old, agent=agent)
    elif isinstance(old, Agent):
        tools = tuple(_renewed(tool, replaced) for tool in old.tools)
        if tools != old.tools:
            replaced[id(old)] = _copy_with(old, tools=tools)
    return replaced.get(id(old), old)


def _copy_with(old: Declared, **changes: object) -> Declared:
    new = copy.copy(old)
    for name in list(vars(new)):
        if isinstance(getattr(type(new), name, None), cached_property):
            del vars(new)[name]
    vars(new).update(changes)
    return new


def note_variables(values: Mapping[str, object]) -> None:
    """Remember which of the notebook's variables hold a tool's initial values, for `reassigned_variables`."""
    namespace: Namespace = getattr(ipython_shell(), "user_ns", {})
    for name, value in values.items():
        holders = [variable for variable, held in list(namespace.items()) if held is value and variable[:1] != "_"]
        is_shared = isinstance(value, int | str | None)  # unrelated variables may hold the same object
        if name in holders or (holders and not is_shared):
            _held_by[name, id(value)] = name if name in holders else holders[0]


def reassigned_variables(agent: BaseAgent, ignored: Container[str]) -> Iterator[tuple[str, object, object]]:
    """Yield each variable that has got another object since an agent's tools received theirs, with both objects."""
    namespace: Namespace = getattr(ipython_shell(), "user_ns", {})
    for name, given in agent.initial_values.items():
        variable = _held_by.get((name, id(given)), "")
        if name not in ignored and namespace.get(variable, given) is not given:
            yield variable, given, namespace[variable]


def outdated_tools(agent: BaseAgent) -> Iterator[str]:
    """Yield the tools of an agent and its sub-agents that were defined again, with other code, after it was created."""
    for tool in agent.tools:
        if isinstance(tool, SubAgent):
            yield from outdated_tools(tool.agent)
            continue
        module = sys.modules.get(getattr(tool.function, "__module__", ""))
        newest = getattr(module, "__dict__", {}).get(getattr(tool.function, "__qualname__", ""), tool)
        is_newer = newest is not tool and type(newest) is type(tool) and newest.name == tool.name
        if is_newer and edits_between(provenance_of(tool).stored, provenance_of(newest).stored):
            yield tool.name
