"""Which of this process's definitions executes a run, as code is edited and runs are resumed."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Iterable
from dataclasses import replace
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from pydantic import JsonValue

from agentbook.agents.authoring import BaseAgent, Runnable
from agentbook.agents.authoring.agents import RemoteAgent
from agentbook.agents.authoring.reloading import outdated_tools
from agentbook.agents.authoring.runnables import can_spare_sdk, check_message, declared_in, prepare
from agentbook.agents.worker.who_executes_a_run import (
    Started,
    ask_owner,
    find_successor,
    has_version,
    kind_of,
    may_continue,
)
from agentbook.base import system
from agentbook.base.clock import SystemClock
from agentbook.base.errors import NotFound, OperationRejected
from agentbook.base.ids import root_of
from agentbook.base.notices import notify
from agentbook.base.optional_libraries import ipython_shell
from agentbook.book.runtime.loop_thread import refuse_on_our_loops
from agentbook.book.runtime.services import Runtime
from agentbook.cell_identity.marimo_cells import app_visitor
from agentbook.cell_identity.origin import here, name_now, whose
from agentbook.durable.calls.provenance import ChangeWarnings, provenance_of
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.journal.records import timestamp
from agentbook.durable.runs import control, storage
from agentbook.durable.runs.children import open_descendants
from agentbook.durable.runs.snapshots import Origin, RunSnapshot, StepSnapshot

log = logging.getLogger(__name__)


class Definitions:
    """The agents, handlers and workflows that a book knows, and the rules that bind them to runs.

    Attributes:
        started: The objects that this book has started runs with, each with the variable that held it.
        named: The registered objects, by name.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self.started = WeakKeyDictionary[Runnable, str | None]()
        self.named: dict[str, Runnable] = {}
        self.changes = ChangeWarnings()
        self._asked_for: set[str] = set()
        # The objects that a variable held at the end of a cell, unlike those that a loop builds for each run.
        self._outlived_cell = WeakSet[Runnable]()
        # For each new definition, the runs of the definition it replaced that were already checked for a warning.
        self._replacements = WeakKeyDictionary[Runnable, set[str]]()

    def register(self, runnables: Iterable[Runnable]) -> None:
        self.origin()
        for runnable in runnables:
            prepare(runnable, self._runtime.redactor)
            _ = runnable.pin  # read now: its files may change
            self._runtime.service.call(self._runtime.worker.register, runnable)
            self.named[runnable.name] = runnable
        self.warn_of_replaced()

    def unregister(self, runnables: Iterable[Runnable]) -> None:
        for runnable in runnables:
            self.named.pop(runnable.name, None)
            self._runtime.service.call(self._runtime.worker.unregister, runnable.name)

    async def by_names(self) -> dict[str, Runnable]:
        remote = await storage.remote_agents(self._runtime.connection)
        return {name: RemoteAgent(name) for name in remote} | self.named

    async def by_name(self, name: str) -> Runnable:
        found = self.named if name in self.named else await self.by_names()
        if name not in found and not self._runtime.executes:
            raise NotFound(
                f"Unknown agent {name!r}. Import the agent or workflow, and pass it instead of its name: a run takes "
                "its limits from the definition. A client without the code can start runs through `agentbook serve`."
            )
        if name not in found:
            raise NotFound(
                f"Unknown agent {name!r}. Known agents: {', '.join(sorted(found)) or 'none'}. A name is known once "
                "its agent is registered (book.register, `agentbook serve FILE`), or its remote worker has polled."
            )
        return found[name]

    async def warn_if_unserved(self, run: RunSnapshot) -> None:
        """Say so if no worker can execute a new run. Only a name's first run is checked, because silence takes time."""
        if run.type in self._asked_for:
            return
        self._asked_for.add(run.type)
        if await find_successor(self._runtime.connection, run.run) is None:
            notify(
                log,
                f"No worker has answered that it serves this `{run.type}`, so run {run.run} waits. Start one on the "
                "same book: `agentbook worker FILE`.",
            )

    def renew(
        self, run_id: str, *, resumed: bool = False, begin: bool = False, force: bool = False, bulk: bool = False
    ) -> None:
        """Switch a run to this process's current definition of its code, before it is answered or resumed.

        Args:
            resumed: The user asked for the current code. If this process has none, any worker's is used.
            begin: Execute the run here even if this book has not executed runs of that name so far.
            force: Do so even if another book is executing the run.
            bulk: The user did not name this run, so a variable is not evidence that its object is meant for it.

        Raises:
            OperationRejected: (``run_conflict``) With `bulk`, this process's definition may be another run's.
                Or it is of another kind, such as a workflow for an agent's run.
        """
        refuse_on_our_loops("This method of Book or Run")
        self._runtime.check_open()
        run = self._runtime.snapshot_of(root_of(run_id))
        if run is None or run.ended or run.driver != "worker":
            return

        started = self._runtime.worker.known.runs.get(run.run)
        what = None
        if self._runtime.executes:
            what = self._candidate(run, started, resumed=resumed, begin=begin)
            if bulk and not run.by_name and (started is None or what is not started.what):
                what = self._without_guessing(run, what)

        unpin = what is None and resumed and not run.suspended and whose(run.origin, here()) != "other"
        if run.fork is not None:  # the original's code has the same name, and must not take the fork
            unpin = False
            if started is None and what is not None and not may_continue(what, run):
                what = None

        new = self._runtime.worker.known.registered.get(run.type) if unpin else what
        if new is not None and kind_of(new) != run.what:
            raise OperationRejected(
                f"Cannot resume run {run.run}: `{run.type}` has changed from {run.what} to {kind_of(new)}, and would "
                "repeat the recorded calls. Restore the old code for this run, or cancel the run.",
                "run_conflict",
            )

        if bulk and unpin:
            self._runtime.worker.known.release(run.run)  # or the next object started under that name would take the run
        else:
            self._runtime.name_run(run.run)
        if what is not None:
            self.adopt(run.run, what, force=force)
            if run.run in self._runtime.worker.known.runs and (started is None or what is not started.what):
                self._allow_limits_of(what, run.run)
        elif unpin:
            self._runtime.call(storage.change, run.run, lambda now: now.with_code(now.digest))

    def _candidate(self, run: RunSnapshot, started: Started | None, *, resumed: bool, begin: bool) -> Runnable | None:
        if started is not None:
            replacement = self._replacement(started, resumed)
            if replacement is None and resumed:
                return started.what
            return replacement
        if resumed and not run.by_name:
            return self._defined(run, begin)
        return None

    def _without_guessing(self, run: RunSnapshot, candidate: Runnable | None) -> Runnable | None:
        """Return the definition that `resume_all` may use for a run: identical code, or else the registered one.

        Any other object may have been built for one customer. None means that this process has no definition at all.
        """
        known = self._runtime.worker.known
        if candidate is not None and _is_identical(candidate, run):
            return candidate
        if run.type in known.registered:
            return known.registered[run.type]
        if candidate is None and not variables_named(run.type) and known.only(run.type) is None:
            return None
        raise OperationRejected(
            f"the `{run.type}` that is defined here may differ from the one that started this run. To use it for this "
            f"run, call book.get({run.run!r}).resume(). If it is meant for all runs, pass it to book.register() first",
            "run_conflict",
        )

    def renew_for_message(self, run_id: str, mode: str) -> None:
        """Let the notebook's current agent answer a message that is about to be sent. A turn in flight keeps its code.

        Raises:
            OperationRejected: (``run_conflict``) The agent is now of another library.
            ConfigError: The new agent's API key or dependency is missing.
        """
        run = self._runtime.snapshot_of(run_id)
        if run is None or run.ended:
            return
        is_python_agent = run.what == "agent" and run.parent is None and not run.by_name
        if not (is_python_agent and self._runtime.executes):
            return

        started = self._runtime.worker.known.runs.get(run_id)
        if started is None:
            self._adopt_conversation(run)
            return
        if run.fork is not None and not run.awaits_message:
            return  # an experiment finishes with the code that it tests

        agent = variables_named(run.type).get(started.variable or "", started.what)
        if agent is started.what:
            if can_spare_sdk(agent):  # its cell has only shown the recorded answer
                prepare(agent, self._runtime.redactor)
            # Scheduled again, in case an edit was undone.
            self._runtime.service.call(self._runtime.worker.known.schedule, run, started, mode)
            warn_of_outdated_tools(agent)
            return
        if not self._is_edit(agent, started, run):
            _warn_of_other_agent(agent, started, run)
            return
        if type(agent).__name__ != type(started.what).__name__:
            raise OperationRejected(
                f"`{run.type}` is now another kind of agent, which cannot read the conversation of run {run_id}. "
                "Restore the old agent, or start a new run.",
                "run_conflict",
            )

        prepare(agent, self._runtime.redactor)
        warn_of_outdated_tools(agent)
        renewed = replace(started, what=agent)
        if run.awaits_message:
            self._runtime.service.call(self.take_over, run_id, renewed)
        else:
            self._runtime.service.call(self._runtime.worker.known.schedule, run, renewed, mode)
        self._allow_limits_of(agent, run_id)

    def check_message(self, run_id: str, content: object) -> None:
        """Raise `UsageError` if this book executes a run, and knows that its model cannot read a steer or follow-up."""
        started = self._runtime.worker.known.newest(run_id)
        if started is not None:
            check_message(started.what, content)

    def _adopt_conversation(self, run: RunSnapshot) -> None:
        """Adopt this notebook's conversation from an earlier kernel, if it is between two answers."""
        if not run.awaits_message or run.origin is None or whose(run.origin, here()) != "own":
            return
        if self._runtime.call(ask_owner, run) != "gone":
            return
        agent = self._defined(run, begin=True)
        if not isinstance(agent, BaseAgent):
            warn(f"The message waits for the agent `{run.type}`. Run the cell that defines it, then %resume {run.run}")
            return
        if not run.origin.turn and agent in self.started and not _is_identical(agent, run):
            warn(
                f"The message waits, because this `{run.type}` may have been built for another run. To use it, "
                f"enter %resume {run.run}"
            )
            return
        warn_of_outdated_tools(agent)
        self.adopt(run.run, agent)
        self._allow_limits_of(agent, run.run)

    def _is_edit(self, new: Runnable, started: Started, run: RunSnapshot) -> bool:
        """Return whether the new value of an agent's variable is meant for a run, and not for another customer's."""
        if not has_version(new, run):
            return False
        if run.origin is not None and run.origin.turn:
            return True  # the cell refers to its agent by name
        old = started.what
        if old not in self._outlived_cell or not new.fingerprint.captures_same(old.fingerprint):
            return False
        if new not in self.started:
            return True
        # It has a run of its own, so it must not differ in anything that can identify a customer.
        has_same_deps = new.made_of.get("deps") == old.made_of.get("deps")
        return (
            has_same_deps
            and new.fingerprint.is_complete
            and "instructions" not in _changes_between(old, new).split(", ")
        )

    def _allow_limits_of(self, what: Runnable, run_id: str) -> None:
        first = first_snapshot(what, run_id, None, book=self._runtime.id)
        self._runtime.call(control.allow_as, first)

    def _replacement(self, started: Started, resumed: bool) -> Runnable | None:
        """Return a newer definition to replace the one that started a run, or None. Never one built for another run."""
        old = started.what
        registered = self._runtime.worker.known.registered
        for new in (variables_named(old.name).get(started.variable or ""), registered.get(old.name)):
            if new is None or new is old or new is started.beside:
                continue
            if new.fingerprint.is_fix_of(old.fingerprint) or (resumed and new not in self.started):
                return new
        return None

    def _after_cell(self, _: object) -> None:
        self.changes.reset()
        self._outlived_cell.update(declared_in(vars(sys.modules["__main__"])).values())
        if self._runtime.service.closing:
            ipython_shell().events.unregister("post_run_cell", self._after_cell)
        elif not self._runtime.connection.trouble:
            self.warn_of_replaced()

    def warn_of_replaced(self) -> None:
        by_start = dict[Started, set[str]]()
        for run, started in list(self._runtime.worker.known.runs.items()):
            by_start.setdefault(replace(started, origin=None), set()).add(run)
        for started, runs in by_start.items():
            new = self._replacement(started, resumed=True)
            if new is None:
                continue
            checked = self._replacements.setdefault(new, set())
            unchecked = sorted(runs - checked)
            checked.update(runs)
            if not unchecked:
                continue
            changes = _changes_between(started.what, new)
            if not changes:
                continue
            snapshots = list(filter(None, map(self._runtime.snapshot_of, unchecked)))
            if (
                self._runtime.worker.known.notebook is not None
            ):  # there, the next message chooses a conversation's agent
                snapshots = [found for found in snapshots if not found.awaits_message]
            # The cell of a try replaces it when it is executed again.
            snapshots = [found for found in snapshots if found.as_try is None]
            waiting = [found.run for found in snapshots if found.shown.status in ("running", "waiting")]
            if waiting:
                more = f" (and {len(waiting) - 1} more)" if waiting[1:] else ""
                answers = ", or answer it here" if new.fingerprint.is_fix_of(started.what.fingerprint) else ""
                warn(
                    f"`{new.name}` was redefined (changed: {changes}), but run {waiting[0]}{more} continues with the "
                    f"old definition. To use the new one, call book.get({waiting[0]!r}).resume(){answers}."
                )

    def _defined(self, run: RunSnapshot, begin: bool) -> Runnable | None:
        """Return this process's definition for another process's run, if there is exactly one candidate."""
        worker = self._runtime.worker
        only = worker.known.only(run.type)
        # An object that already has a run may have been built for that run.
        registered = worker.known.registered.get(run.type)
        defined = list(variables_named(run.type).values())
        if not defined and registered:
            defined = [registered]
        found = {candidate for candidate in defined if begin or candidate is only or candidate not in self.started}
        same = {candidate for candidate in found if candidate.code == run.digest and may_continue(candidate, run)}
        found = same or found
        serves = begin or run.type in worker.types
        if serves and len(found) == 1:
            return found.pop()
        return None

    def adopt(self, run: str, what: Runnable, *, force: bool = False) -> None:
        self._runtime.check_open()
        prepare(what, self._runtime.redactor)
        self._runtime.service.call(self.take_over, run, self.as_started(what), force)

    async def take_over(self, run: str, started: Started, force: bool = False) -> None:
        """Let this process execute a run with the code in `started`, unless the run is pinned or has a live owner."""
        connection = self._runtime.connection
        known = self._runtime.worker.known
        current = await storage.load(connection, run)
        if current is not None:
            await self.adopt_children(current.snapshot)
        if current is None or current.snapshot.ended:
            known.release(run)
            return

        snapshot = current.snapshot
        if not has_version(started.what, snapshot):
            if known.own(snapshot) is None:
                known.release(run)
            notify(
                log, f"Run {run} is pinned to version {snapshot.version} of `{snapshot.type}`, so it keeps that code."
            )
            return
        if not force and await self._belongs_elsewhere(snapshot, started):
            known.release(run)
            return

        known.bind(run, started)
        await self.work_on(started.what)
        if force or await self._may_replace_code(snapshot, started):
            await self._record_ownership(snapshot, started)

    async def _belongs_elsewhere(self, run: RunSnapshot, started: Started) -> bool:
        """Return True if another notebook or script has finished the run, or is still executing it."""
        if whose(run.origin, started.origin) != "other" or run.book == self._runtime.id:
            return False
        if run.finished:
            return True
        return await ask_owner(self._runtime.connection, run) != "gone"

    async def _may_replace_code(self, run: RunSnapshot, started: Started) -> bool:
        if run.status == "halted" or run.book == self._runtime.id:
            return True
        if run.status == "waiting" and started.what.code != run.digest:
            return True
        return await ask_owner(self._runtime.connection, run) == "gone"

    async def _record_ownership(self, run: RunSnapshot, started: Started) -> None:
        what = started.what
        if what.code != run.digest or run.book != self._runtime.id:
            self._runtime.worker.known.report_change(what, run)
        update = {"book": self._runtime.id, "exported": started.exported, **_ownership_update(run, started)}
        await storage.change(
            self._runtime.connection, run.run, lambda stored: stored.with_code(what.pin).model_copy(update=update)
        )

    async def adopt_children(self, parent: RunSnapshot) -> None:
        """Resume the unfinished descendants of a run, because replaying the parent does not start them again."""
        self._runtime.check_open()
        for child in await open_descendants(self._runtime.connection, parent):
            self._runtime.name_run(child.run)
            for what in variables_named(child.type).values():
                if what.pin == child.pin:
                    await asyncio.to_thread(prepare, what, self._runtime.redactor)  # it may import a provider's SDK
                    await self.work_on(what)
            if child.status == "running":
                await control.resume(self._runtime.connection, child.run)

    async def work_on(self, what: Runnable) -> None:
        self._runtime.worker.known.note(what)
        await self._runtime.worker.pull(what.name)

    def as_started(self, what: Runnable) -> Started:
        if what not in self.started:
            names = (name for name, value in variables_named(what.name).items() if value is what)
            # In an app of marimo, ``__main__`` is the newest visitor's, whose agent must not replace this one.
            self.started[what] = None if app_visitor() else next(names, None)
        known = self._runtime.worker.known
        variable = self.started[what]
        origin = self.origin()
        return Started(what, variable, known.registered.get(what.name), origin, known.export_of(what, variable))

    def origin(self) -> Origin | None:
        origin = here()
        if origin is not None:
            self._runtime.worker.known.notebook = origin.notebook
            if system.is_kernel():
                ipython_shell().events.register("post_run_cell", self._after_cell)
        return origin


def variables_named(name: str) -> dict[str, Runnable]:
    return {
        variable: value
        for variable, value in declared_in(vars(sys.modules["__main__"])).items()
        if value.name == name and not variable.startswith("_")
    }


def _changes_between(old: Runnable, new: Runnable) -> str:
    return provenance_of(new).changes(provenance_of(old).stored)


def warn_of_outdated_tools(what: Runnable) -> None:
    if not isinstance(what, BaseAgent):
        return
    outdated = ", ".join(f"`{name}`" for name in outdated_tools(what))
    if outdated:
        warn(
            f"Agent `{what.name}` still uses the old definition of {outdated}. To use the new one, run the code "
            "that creates the agent again."
        )


def _warn_of_other_agent(other: Runnable, started: Started, run: RunSnapshot) -> None:
    if not has_version(other, run):
        warn(f"Run {run.run} is pinned to version {run.version} of `{run.type}`, so it keeps that code.")
        return
    changes = _changes_between(started.what, other)
    if changes:
        warn(
            f"Run {run.run} keeps its agent, because `{started.variable}` (changed: {changes}) may have been built for "
            f"another run. To switch, call book.start({started.variable}, …, run_id={run.run!r}) with the same input."
        )


def _ownership_update(run: RunSnapshot, started: Started) -> dict[str, object]:
    original = run.origin
    now = started.origin
    what = started.what
    if original is None or now is None:
        return {}
    if whose(original, now) != "other":
        return {"origin": original.model_copy(update={"notebook": now.notebook, "host": now.host, "inode": now.inode})}
    taken = run.taken_by | {what.code: now.name}
    if taken != run.taken_by:
        starter = name_now(original, now)
        message = f"Run {run.run} was started by {starter}. It continues with this notebook's `{what.name}`."
        warn(message)
    return {"taken_by": taken}


def _is_identical(what: Runnable, run: RunSnapshot) -> bool:
    if what.code != run.digest or not what.fingerprint.is_complete:
        return False
    return not provenance_of(what).edits(run.made_by, with_containers=False)


def first_snapshot(
    what: Runnable, run: str, run_input: JsonValue, *, book: str, created: str | None = None, **fields: Any
) -> RunSnapshot:
    kind = kind_of(what)
    step = StepSnapshot(retry=what.retry, timeout=what.timeout, loop=what.loop, self_timed=kind != "handler")
    return RunSnapshot(
        run=run,
        what=kind,
        type=what.name,
        code=what.pin,
        version=what.version,
        input=run_input,
        created=created or timestamp(SystemClock().now()),
        step=step,
        book=book,
        **fields,
    )
