"""`book.fork()`: start a fork of a run or of an exported file. `agents/worker/forks.py` decides its calls."""

# pyright: reportPrivateUsage=false

from __future__ import annotations

from os import PathLike
from typing import Any

from pydantic import JsonValue

from agentbook import views
from agentbook.agents.authoring import Handler, Runnable
from agentbook.agents.worker import originals
from agentbook.agents.worker.forks import NO_VALUE, ForkChange, fork_id, fork_of_nothing
from agentbook.base import codec
from agentbook.base.errors import UsageError
from agentbook.base.ids import check_run_id, new_run_id, root_of
from agentbook.book.commands import operations
from agentbook.book.reading.export import LoadedRun, load
from agentbook.book.run import Run
from agentbook.book.runtime.definitions import variables_named
from agentbook.book.runtime.notebook_origin import here, whose
from agentbook.book.starting import Starting, check_startable
from agentbook.durable.calls.provenance import provenance_of
from agentbook.durable.journal.payloads import store_value
from agentbook.durable.journal.records import Redactions
from agentbook.durable.journal.redaction_notices import redactions_of
from agentbook.durable.runs import control, idempotent_start, storage
from agentbook.durable.runs.snapshots import Fork, Origin, RunSnapshot, StepSnapshot
from agentbook.durable.runs.timers import now_of
from agentbook.history.calls import Call
from agentbook.history.run_history import History, call_tree


class Forking(Starting):
    """The methods of `Book` that start forks."""

    def fork(self, original: Run | LoadedRun | str | PathLike[str], run_id: str | None = None, **change: Any) -> Run:
        """Fork a run or an exported run. The other arguments and the errors are those of `Run.fork`.

        Args:
            original: a `Run`, a run id, the `Path` of a file from `Run.export`, or what `agentbook.load` returned.

        Example:
            >>> def investigate(book, kinder):
            ...     return book.fork(agentbook.load("order-42.jsonl"), at="2.1", code=kinder).wait()
        """
        if isinstance(original, Run):
            source = original.id
        elif isinstance(original, PathLike):
            source = load(str(original))
        else:
            source = original
        run, is_new = self.core.service.call(operations.fork, self, source, ForkChange(run_id, **change)).value
        return Run(self, run, is_new=is_new, is_fork=True)

    def _start_fork(self, original: Any, change: ForkChange, *, elsewhere: bool) -> tuple[str, bool]:
        self.core.check_open()
        if isinstance(original, str):
            original = Run(self, original)._loaded()
        was: RunSnapshot = original.snapshot
        _check_forkable(was, change)
        origin = _origin_of_try(was)
        run_id = _id_of_fork(was, change, origin)
        what = None
        if was.driver != "cell":
            what = self._code_of_fork(was, change, elsewhere)
        fork, frozen, redacted = self._frozen(original, change)
        labels = {"fork": was.run}
        budget = change.budget or was.budget
        if what is None:
            first = self._first_without_code(was, run_id, change).model_copy(update={"budget": budget})
            first = first.model_copy(update={"labels": first.labels | labels, "origin": origin or first.origin})
            first = _with_redactions(first, redacted)
            return run_id, self.core.service.call(self._create, first, fork, frozen, None)
        run_input = codec.Encoded(was.input) if change.input is NO_VALUE else change.input
        modes: dict[str, Any] = {"conversation": was.conversation, "saga": was.saga, "budget": budget}
        check_startable(what, **modes)
        with self._first(what, run_input, run_id, labels, None, {**modes, "fork": fork}) as snapshot:
            first = _with_redactions(snapshot.model_copy(update={"origin": origin}), redacted)
            started = self.core.definitions.as_started(what)
            return run_id, self.core.service.call(self._create, first, fork, frozen, started)

    def _frozen(self, original: LoadedRun, change: ForkChange) -> tuple[Fork, bytes, Redactions]:
        """Return the settings of a fork, its serialized list of the original's calls, and what was redacted in them."""
        histories = {run.id: History(run.filled()) for run in (original, *original.below.values())}
        calls = views.call_list.CallList(original.id, call_tree(histories[original.id], histories.get))
        point = None if change.at is None else calls.find(change.at)
        fork = fork_of_nothing(self.core.redactor, change.live, change.pretend).model_copy(update={"of": original.id})
        value: list[JsonValue] = []  # empty unless the user replaces the outcome, which may be None
        changes = [codec.encode(change.pretend, "pretend"), str(change.instructions or "")]
        if point is not None:
            originals.check_point(point)
            if change.value is not NO_VALUE:
                of_agent = point.run != original.id or original.snapshot.what == "agent"
                stored = originals.stored_value(point, change.value, of_agent=of_agent)
                changes.append(stored)
                value.append(self.core.redactor.value(stored))
            where = {"at": point.position, "place": originals.place_of_call(point), "change": codec.digest(value)}
            fork = fork.model_copy(update=where)
        fork = fork.model_copy(update={"instructions": self._instructions(original.snapshot, point, change)})
        frozen = originals.original_of(list(histories.values()), point, value, change.outdated)
        redacted = redactions_of(self.core.redactor, "the fork's change", changes)
        return fork, frozen.model_dump_json(exclude_defaults=True).encode(), redacted

    def _instructions(self, was: RunSnapshot, point: Call | None, change: ForkChange) -> dict[str, str]:
        """Return a fork's edited instructions. It keeps those of its original, unless it has other code."""
        edited: dict[str, str] = {}
        if was.fork and change.code is None:
            edited.update(was.fork.instructions)
        if change.instructions is not None:
            journal = originals.journal_of(point.run if point else was.run)
            edited[journal] = self.core.redactor.text(str(change.instructions))
        return edited

    def _code_of_fork(self, was: RunSnapshot, change: ForkChange, elsewhere: bool) -> Runnable | None:
        """Return the code that was passed, or else this process's definition of the original's code."""
        if change.code is not None:
            code = change.code
            if isinstance(code, str):
                code = self.core.service.call(self.core.definitions.by_name, code)
            what = check_startable(code)
            if isinstance(what, Handler) and was.what != "handler":
                raise UsageError(f"Cannot fork run {was.run} with handler {what.name}, which may have no journal.")
            return what
        registered = self.core.worker.known.registered.get(was.type)
        defined = set(variables_named(was.type).values())
        if not defined and registered:
            defined.add(registered)
        known = [what for what in (*defined, *self.core.definitions.started) if what.name == was.type]
        same = [what for what in known if what.code == was.digest and not provenance_of(what).changes(was.made_by)]
        if len(defined) == 1 and was.fork is None:
            return defined.pop()  # it may have been edited since
        if same:
            return same[0]
        if elsewhere:
            return None
        raise UsageError(
            f"Cannot tell which `{was.type}` should execute the fork of run {was.run}. Pass it: fork(…, code=…)."
        )

    def _first_without_code(self, was: RunSnapshot, run_id: str, change: ForkChange) -> RunSnapshot:
        """Return the first snapshot of a fork that waits for its cell, or for a worker with the original's code."""
        now = now_of(self.core.connection)
        if was.driver == "cell":
            return control.first_of_cell(
                run_id, book=self.core.id, created=now, origin=here(), agent=was.labels.get("agent")
            )
        run_input = was.input
        redacted: Redactions = {}
        if change.input is not NO_VALUE:
            encoded = codec.encode(change.input, "input")
            run_input = self.core.redactor.value(encoded)
            redacted = redactions_of(self.core.redactor, "the input", encoded)
        step = StepSnapshot(
            retry=was.step.retry,
            timeout=was.step.timeout,
            loop=was.step.loop,
            self_timed=was.step.self_timed,
        )
        return RunSnapshot(
            run=run_id,
            what=was.what,
            type=was.type,
            code=was.pin or was.code,
            made_by=was.made_by,
            input=run_input,
            redacted=redacted,
            created=now,
            step=step,
            conversation=was.conversation,
            saga=was.saga,
            version=was.version,
        )

    async def _create(self, first: RunSnapshot, fork: Fork, frozen: bytes, started: Any) -> bool:
        """Create the fork and return True, or attach to it. An existing fork keeps the calls that it has."""
        existing = await storage.load(self.core.connection, first.run)
        if existing is None:
            blob = await store_value(self.core.connection, first.run, frozen, f"the calls of run {fork.of}")
            fork = fork.model_copy(update={"calls": {"$blob": blob}})
        first = first.model_copy(update={"fork": fork})
        if first.driver != "cell":
            return await self._start(first, started)
        if existing is None:
            await control.acquire(self.core.connection, first)
        else:
            idempotent_start.attachable(existing.snapshot, first)
        return existing is None


def _with_redactions(first: RunSnapshot, redacted: Redactions) -> RunSnapshot:
    return first.model_copy(update={"redacted": first.redacted | redacted})


def _id_of_fork(was: RunSnapshot, change: ForkChange, origin: Origin | None) -> str:
    if change.run_id is not None:
        return check_run_id(change.run_id)
    if origin is None:
        return new_run_id()
    return fork_id(was.run, new_run_id())


def _origin_of_try(was: RunSnapshot) -> Origin | None:
    """Return the origin of a fork of a ``%%turn`` run, which finishes like that run. Return None for any other run.

    The fork is a try of the same cell, unless another notebook starts it.
    """
    if was.origin is None or was.origin.turn is None:
        return None
    now = here()
    if now is None or whose(was.origin, now) == "own":
        return was.origin
    return now.model_copy(update={"finishes": was.finishes})


def _check_forkable(was: RunSnapshot, change: ForkChange) -> None:
    idempotent_start.refuse_purged(was)
    if was.run != root_of(was.run):
        raise UsageError(f"Cannot fork sub-agent {was.run}. Fork run {root_of(was.run)} at one of its calls.")
    if was.by_name or was.step.unjournaled:
        reason = "a remote worker executes its calls" if was.by_name else "its handler has no journal"
        raise UsageError(f"Cannot fork run {was.run}: {reason}, so a fork could not stop their effects.")
    if change.value is not NO_VALUE and change.at is None:
        raise UsageError("A value replaces the outcome of one call. Name that call with at=…")
    changes_definition = change.code is not None or change.input is not NO_VALUE or change.budget
    if was.driver == "cell" and changes_definition:
        raise UsageError(
            f"A block of your own code executes run {was.run}, so its fork takes no code, input or budget. Edit the "
            "block, and run it with the fork's id: book.run(fork.id) or Durable(fork.id)."
        )
