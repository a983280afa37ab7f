"""Decide which agent, handler or workflow object executes a run, and in which process (internals/runs.md, Whose code).

A name only selects the task queue. **A run belongs to the object that was started**, in the book that started it. If
that book is gone, identical code may resume the run. Different code needs an explicit request, with one exception:
**the run of an exported object continues with a worker's object of that name** once no worker has its code.

**A book executes another book's run only on request, unless it has registered the code.** Identical code can behave
differently in another process, for example under a ``--dry-run`` flag.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Literal, cast
from weakref import WeakValueDictionary

from agentbook.agents.authoring import BaseAgent, Handler, Runnable
from agentbook.agents.authoring.agents import WrappedAgent
from agentbook.base.notices import notify
from agentbook.base.wrappers import wrap_foreign
from agentbook.durable.calls.provenance import provenance_of
from agentbook.durable.runs import storage
from agentbook.durable.runs.liveness import SILENCE
from agentbook.durable.runs.snapshots import CODE_LABEL, Origin, RunSnapshot, WhatKind
from agentbook.jetstream.client.connection import Connection

log = logging.getLogger(__name__)

_SWEEP_FROM = 32

ANY_MODULE = "*"
"""`RunSnapshot.exported` of an object that a worker has registered, or that an imported module defines."""

Owner = Literal["free", "busy", "gone"]
"""The owning book's state. ``busy``: no free slot, or no reply. ``gone``: closed, or has released the run."""


@dataclass(frozen=True, slots=True)
class Started:
    """The agent, handler or workflow that a run was started with, and where to look for a bug-fixed version.

    Attributes:
        variable: The notebook or script variable that held the object. A newer version is looked up there.
        beside: The object registered under the same name at the start, which therefore is not a newer version.
        origin: The notebook that started the run.
        exported: The value of `RunSnapshot.exported`.
    """

    what: Runnable
    variable: str | None
    beside: Runnable | None
    origin: Origin | None
    exported: str | None


@dataclass(frozen=True, slots=True)
class _Upcoming:
    """An edited agent that takes over a run after the turn `iteration`, or after the answer that includes that turn."""

    started: Started
    iteration: int
    after_answer: bool


class KnownCode:
    """The agents, handlers and workflows that a book knows. Modify it only on the service loop.

    Attributes:
        registered: By name, the objects that serve runs of any process.
        runs: By run id, the object that this book started each unfinished run with.
        named: Other runs that this book has resumed or answered, directly or through their parent.
        notebook: The path of the notebook that defines this code, if any.
    """

    def __init__(self, book: str) -> None:
        self.registered: dict[str, Runnable] = {}
        self.runs: dict[str, Started] = {}
        self.named: set[str] = set()
        self.notebook: str | None = None
        self._book = book
        self._upcoming: dict[str, _Upcoming] = {}
        self._newest: dict[str, Runnable] = {}
        self._several: set[str] = set()
        self._by_pin: WeakValueDictionary[str, Runnable] = WeakValueDictionary()
        self._sweep_at = _SWEEP_FROM
        self._at_last_sweep: list[str] = []

    def note(self, task: Runnable) -> None:
        """Remember a definition that started a run, so that it can also resume other runs with identical code."""
        if self._newest.get(task.name, task) is not task:
            self._several.add(task.name)
        self._newest[task.name] = self._by_pin[task.pin] = task

    def forget(self, name: str) -> None:
        self.registered.pop(name, None)
        self._newest.pop(name, None)
        self.runs = {run: started for run, started in self.runs.items() if started.what.name != name}

    def bind(self, run: str, started: Started) -> None:
        """Execute a run with this object from now on."""
        self.runs[run] = started
        self._upcoming.pop(run, None)

    async def schedule(self, run: RunSnapshot, started: Started, mode: str) -> None:
        """Switch a run to an edited agent at the first turn that can answer a message of this mode."""
        earlier = self._upcoming.pop(run.run, None)
        if started is self.runs.get(run.run):
            return
        after_answer = mode == "follow_up" and (earlier is None or earlier.after_answer)
        iteration = run.step.iteration if earlier is None else earlier.iteration
        self._upcoming[run.run] = _Upcoming(started, iteration, after_answer)

    def newest(self, run: str) -> Started | None:
        """Return the agent that is scheduled for a run, or else the one that executes it."""
        upcoming = self._upcoming.get(run)
        return self.runs.get(run) if upcoming is None else upcoming.started

    def switch_if_due(self, run: RunSnapshot) -> Runnable | None:
        """Bind a run to its scheduled agent and return that agent, if the run has reached the scheduled turn."""
        upcoming = self._upcoming.get(run.run)
        if upcoming is None or run.rolling_back or self.own(run) is None:
            return None
        reached = run.step.answered if upcoming.after_answer else run.step.iteration
        if reached <= upcoming.iteration:
            return None
        self.bind(run.run, upcoming.started)
        self.note(upcoming.started.what)
        return upcoming.started.what

    def is_current(self, task: Runnable, run: RunSnapshot) -> bool:
        """Return True if a new dispatch of the run would be executed with `task`, and report no change of its code."""
        if run.run in self._upcoming or self.successor(run) is not task:
            return False
        return self.notebook is None or not provenance_of(task).changes(run.made_by, with_variables=False)

    def release(self, run: str) -> None:
        self._upcoming.pop(run, None)
        self.runs.pop(run, None)
        self.named.discard(run)

    def is_named(self, run: RunSnapshot) -> bool:
        return any(run_id in self.runs or run_id in self.named for run_id in (run.run, run.started_by))

    def own(self, run: RunSnapshot) -> Runnable | None:
        """Return the definition this book started the run with, or None if another book changed the run's code."""
        started = self.runs.get(run.run)
        if started is None:
            return None
        task = started.what
        if task.name != run.type or not has_version(task, run):
            return None
        if run.book == self._book or self._is_same(task, run):
            return task
        return None

    def serves_all(self, task: Runnable) -> bool:
        """Return True if this book is a worker for `task`. In a notebook, a registered object is still being edited."""
        return self.registered.get(task.name) is task and self.notebook is None

    def export_of(self, task: Runnable, variable: str | None) -> str | None:
        """Return `RunSnapshot.exported` for a run of `task`. `variable` holds that object in the main script."""
        held = _held(task)
        if self.serves_all(task) or id(held) in _imported(type(held), len(sys.modules)):
            return ANY_MODULE
        # A script's variable may hold one customer's agent. It counts only if the worker's import defines it too.
        script = vars(sys.modules["__main__"])
        module = script["__spec__"].name if script.get("__spec__") else Path(script.get("__file__", "")).stem
        return f"{module}:{variable}" if module and variable else None

    def exported_for(self, run: RunSnapshot) -> Runnable | None:
        """Return the registered object that may resume a run by name, whatever its code."""
        task = self.registered.get(run.type)
        if task is None or run.exported is None or run.fork is not None or CODE_LABEL in run.labels:
            return None
        module, _, variable = run.exported.partition(":")
        held = getattr(sys.modules.get(module), variable, None)
        is_exported = run.exported == ANY_MODULE or held is task or held is getattr(task, "agent", task)
        fits = self.serves_all(task) and kind_of(task) == run.what and has_version(task, run)
        return task if is_exported and fits else None

    def report_change(self, task: Runnable, run: RunSnapshot) -> None:
        """Name what has changed in the code that resumes a run. In a notebook, editing is the normal case."""
        if self.notebook is not None:
            return
        changes = provenance_of(task).changes(run.made_by)
        if changes:
            notify(log, f"Run {run.run} continues with new code (changed: {changes}). Its recorded results are kept.")

    def serving(self, run: RunSnapshot) -> Runnable | None:
        task = self.registered.get(run.type)
        if task is None or not self._is_same(task, run):
            return None
        return task

    def _is_same(self, task: Runnable, run: RunSnapshot) -> bool:
        return task.code == run.digest and not self.is_foreign(run) and may_continue(task, run)

    def is_foreign(self, run: RunSnapshot) -> bool:
        """Return True for another notebook's run, where identical source can refer to different globals."""
        return run.origin is not None and self.notebook not in (None, run.origin.notebook)

    def successor(self, run: RunSnapshot) -> Runnable | None:
        """Return the object that may resume a run after its book is gone: identical code, or what the user chose."""
        task = self._successor(run)
        if task is None or kind_of(task) != run.what or not has_version(task, run):
            return None
        return task

    def _successor(self, run: RunSnapshot) -> Runnable | None:
        task = self.own(run) or self.serving(run)
        if task is not None:
            return task
        name = run.type
        pin = run.pin
        if self.is_foreign(run):
            return None
        if not self.is_named(run) or (run.origin is not None and run.origin.turn):  # a `%%turn` waits for its cell
            return self.registered.get(name) if pin is None else None
        if pin is None:
            return self.registered.get(name) or self.only(name)
        task = self._by_pin.get(pin)
        if task is None:
            return None
        is_known = task.fingerprint.is_complete or task is self.only(name)
        return task if is_known and may_continue(task, run) else None

    def only(self, name: str) -> Runnable | None:
        """Return the only definition started under `name`. None if there are several, or no global refers to it."""
        task = self._newest.get(name)
        if task is None or name in self._several:
            return None
        held = _held(task)
        for module in reversed(list(sys.modules.values())):
            values = list(getattr(module, "__dict__", {}).values())
            if any(value is held for value in values):
                return task
        return None

    async def sweep(self, connection: Connection) -> None:
        """Forget runs that have ended without this book noticing. The cost is amortized over the calls of `start`.

        `start` waits for this, so only runs that were known at the previous sweep are checked, in concurrent batches.
        """
        if len(self.runs) + len(self.named) < self._sweep_at:
            return
        held = {*self.runs, *self.named}
        self._sweep_at = 2 * (len(self.runs) + len(self.named))
        old = [run for run in self._at_last_sweep if run in held]
        self._at_last_sweep = list(held)
        for first in range(0, len(old), _SWEEP_FROM):
            await asyncio.gather(*(self._drop_if_ended(connection, run) for run in old[first : first + _SWEEP_FROM]))
        still_open = sum(run in self.runs or run in self.named for run in old)
        self._sweep_at = len(self.runs) + len(self.named) + max(_SWEEP_FROM, still_open)

    async def _drop_if_ended(self, connection: Connection, run: str) -> None:
        with storage.unless_unreadable(run):
            current = await storage.load(connection, run)
            if current is not None and current.snapshot.ended:
                self.release(run)


def _held(task: Runnable) -> object:
    """Return the object that the user's variable holds: for an implicit wrapper, the other library's agent."""
    if isinstance(task, WrappedAgent) and wrap_foreign(task.agent) is task:
        return task.agent
    return task


@lru_cache(maxsize=8)
def _imported(kind: type, _modules: int) -> dict[int, object]:
    """Return the top-level objects of a class in imported modules, by id, except those that share a name in a module.

    The result is cached until another module is imported, because a service may create an agent for each request.
    """
    found: dict[int, object] = {}
    for module in list(sys.modules.values()):
        if module is sys.modules["__main__"]:
            continue
        variables = dict(getattr(module, "__dict__", {})).items()
        values = {id(value): value for name, value in variables if type(value) is kind and not name.startswith("_")}
        names = [getattr(value, "name", None) or key for key, value in values.items()]
        found |= {key: values[key] for key, name in zip(values, names, strict=True) if names.count(name) == 1}
    return found


def kind_of(task: Runnable) -> WhatKind:
    if isinstance(task, BaseAgent):
        return "agent"
    if isinstance(task, Handler):
        return "handler"
    return "workflow"


def has_version(task: Runnable, run: RunSnapshot) -> bool:
    return run.version in (None, task.version)


def may_continue(task: Runnable, run: RunSnapshot) -> bool:
    """Return False for a fork with other code. Its original's agent may differ from its own only in a setting."""
    return run.fork is None or (task.code == run.digest and not provenance_of(task).changes(run.made_by))


async def ask_owner(connection: Connection, run: RunSnapshot) -> Owner:
    if run.book is None:
        return "gone"
    try:
        answer = await connection.request(connection.names.owner(run.book), run.run.encode(), SILENCE / 2)
    except TimeoutError:
        return "busy"
    return "gone" if answer is None else cast("Owner", answer.decode())


async def find_successor(connection: Connection, run: str) -> str | None:
    try:
        answer = await connection.request(connection.names.any_book(), run.encode(), SILENCE / 2)
    except TimeoutError:
        return None
    return None if answer is None else answer.decode()
