"""Predict what new code would do with an open run, for `agentbook check-deploy`.

The run's current turn is executed as a worker would execute it, with two differences. Its writes stay in memory
(`_Overlay`), and each call that would start is held forever (`Writer.before_call`). Pending approvals are granted in
the overlay, so the replay also covers the code that follows them.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Literal, cast

from agentbook.authoring import Runnable
from agentbook.durable.claiming import JournalRequest, Limits
from agentbook.durable.provenance import provenance_of
from agentbook.durable.turn_journal import TurnJournal
from agentbook.errors import (
    AgentbookError,
    JournalError,
    JournalUnavailable,
    OperationRejected,
    Paused,
    Settled,
    UsageError,
)
from agentbook.jetstream.connection import Connection
from agentbook.jetstream.refusals import Ack, Stored, WrongLastSequence
from agentbook.jetstream.streams import RUNS
from agentbook.journal.approval_requests import approval_id
from agentbook.journal.fenced_writer import Place
from agentbook.journal.reader import FoldCache
from agentbook.journal.records import Commit, Pause
from agentbook.journal.redaction import Redactor
from agentbook.runs import answers, storage
from agentbook.runs.pending import waiting_in
from agentbook.runs.snapshots import RunSnapshot
from agentbook.worker.attempt import attempt
from agentbook.worker.event_loops import enter_run
from agentbook.worker.registry import registration_of, sub_agents_of
from agentbook.worker.turn import Turn, TurnTask
from agentbook.worker.who_executes_a_run import KnownCode, has_version

Outlook = Literal["continues", "asks", "pinned", "skipped", "halts", "unchecked"]

_PATIENCE = 1.0
"""Seconds for a replay to catch up in its other tasks, once one of its calls is held."""

_POLL = 0.01
_READS = frozenset({"names", "settings", "clock", "server_clock", "max_payload", "server_instance", "book_id", "count"})
_USES_BOOK = "the code uses the book outside of a step, for example with agentbook.current(), and a check opens none"

_running: ContextVar[_DryRun | None] = ContextVar("dry_run", default=None)


def refuse_book_in_dry_run() -> None:
    """Raise UsageError in a dry run, which could write through a book. Its run is unchecked even if this is caught."""
    if (dry_run := _running.get()) is not None:
        dry_run.uses_book = True
        raise UsageError(_USES_BOOK)


@dataclass(frozen=True, slots=True)
class Prediction:
    """What a deploy would do with a run. docs/operations/upgrade.md defines the outlooks."""

    run: str
    type: str
    outlook: Outlook
    reason: str = ""


async def predict(connection: Connection, known: KnownCode, redactor: Redactor, run: RunSnapshot) -> Prediction:
    """Replay an open root run against the code that `known` has registered. Call it on a `UserLoop`."""
    outlook, reason = await _outlook(connection, known, redactor, run)
    if run.shown.status == "halted" and outlook not in ("pinned", "skipped"):
        outlook, reason = "skipped", f"it is halted already. With this code: {reason or 'its replay succeeds'}"
    return Prediction(run.run, run.type, outlook, redactor.text(reason))


async def _outlook(
    connection: Connection, known: KnownCode, redactor: Redactor, run: RunSnapshot
) -> tuple[Outlook, str]:
    if (registered := known.registered.get(run.type)) is None or run.driver != "worker":
        if run.exported is None:
            return "skipped", "its code belongs to a script, a notebook or a remote worker"
        return "unchecked", f"the code has no `{run.type}`. If other workers serve it, leave it out with --types"
    if not has_version(registered, run):
        return "pinned", f"it needs a worker with version {run.version} of `{run.type}`"
    if (task := known.successor(run) or known.exported_for(run)) is None:
        return "halts", f"it is bound to another definition of `{run.type}`, and halts once no process has that code"
    for _ in range(3):
        try:
            return await _DryRun(connection, redactor, run, task).outlook()
        except Settled:  # a worker has advanced the run since its snapshot was read
            run = (await storage.require(connection, run.run)).snapshot
        except JournalUnavailable:
            raise
        except AgentbookError as error:
            return "halts" if isinstance(error, JournalError) else "unchecked", str(error)
        if run.ended:
            return "skipped", "it has ended"
    return "unchecked", "it kept advancing during the check"


class _DryRun:
    """One replay of a run's current turn, including its open sub-agents."""

    def __init__(self, connection: Connection, redactor: Redactor, run: RunSnapshot, task: Runnable) -> None:
        self._live, self._connection = connection, cast("Connection", _Overlay(connection))
        self._redactor, self._run, self._task = redactor, run, task
        self.uses_book = False
        self._journals: list[TurnJournal] = []
        self._held: dict[TurnJournal, list[tuple[str, str]]] = {}

    async def outlook(self) -> tuple[Outlook, str]:
        run, step, registration = self._run, self._run.step, registration_of(self._task)
        run_input = await storage.input_of(self._live, run)
        last = await storage.last_record(self._live, run.run, run.step_name)
        is_over = isinstance(last, Commit) and last.advancing
        if (is_over and last and last.iteration >= step.iteration) or (run.what != "agent" and (is_over or not last)):
            return "continues", ""  # there is nothing to replay, and a handler may act without its journal
        answer = partial(answers.answer, self._connection, run.run, by=None, reason=None, redactor=self._redactor)
        async for item in waiting_in(self._live, run):
            if item.kind == "approval" or (item.kind, item.schema) == ("question", {"type": "boolean"}):
                with suppress(OperationRejected):  # it has just been answered, or has timed out
                    await answer(approval_id(item.subject) if item.kind == "approval" else item.subject, True)
        request = JournalRequest(
            Place(run.run, run.step_name, step.iteration, step.attempt), step.dispatch + 1, 1, "check-deploy",
            registration.code, step.head, frozenset(), accepted=step.accepted_seq, on_open=self._watch,
        )  # fmt: skip
        task = TurnTask(request, Limits(restart_limit=None, max_calls=self._live.settings.max_calls), run, run_input)
        turn = Turn(self._connection, task, cache=FoldCache(), redactor=self._redactor, make_sub_agents=sub_agents_of)
        enter_run("", run.run, run.fork)
        _running.set(self)
        work = asyncio.create_task(attempt(turn, registration.undo if run.rolling_back else registration.handler))
        try:
            await self._until_settled(work)
            if work.done():
                with suppress(Paused):
                    work.result()
            halt, doubt = self._halt(), self._doubt()
        finally:
            work.cancel()
            await asyncio.wait([work], timeout=_PATIENCE)
            work.add_done_callback(lambda _: work.cancelled() or work.exception())
        if self.uses_book:
            return "unchecked", _USES_BOOK
        if halt:
            return "halts", halt
        if doubt and (self._task.code != run.digest or provenance_of(self._task).changes(run.made_by)):
            return "unchecked", doubt
        if reworded := self._reworded():
            return "asks", f"question {reworded!r} has changed, so it is asked again"
        return "continues", ""

    def _watch(self, journal: TurnJournal) -> None:
        self._journals.append(journal)
        journal.writer.before_call = partial(self._hold, journal)

    async def _hold(self, journal: TurnJournal, name: str, key: str) -> None:
        self._held.setdefault(journal, []).append((name, key))
        await asyncio.Event().wait()

    async def _until_settled(self, work: asyncio.Task[None]) -> None:
        now = asyncio.get_running_loop().time
        deadline = now() + 2 * self._live.settings.catch_up_timeout
        while not work.done() and now() < deadline and not (self._held and (self._halt() or not self._doubt())):
            deadline = min(deadline, now() + _PATIENCE) if self._held else deadline
            await asyncio.wait([work], timeout=_POLL)

    def _halt(self) -> str | None:
        """Return why the code has halted a turn. A limit or an unknown outcome halts the old code too."""
        for journal in reversed(self._journals):
            for failure in journal.writer.fold.facts.failed.values():
                if failure.seq >= _Overlay.FIRST and not self._run.rolling_back:
                    return f"its saga is rolled back after {failure.cause.type}: {failure.cause.message}"
            match journal.writer.fold.closed_by:
                case Pause(reason="parked", over=None, cause=cause):
                    return cause
                case Commit(action="fail", retriable=True, error=error) if error is not None:
                    return f"the attempt fails with {error.type}: {error.message}"
                case _:
                    pass
        return None

    def _doubt(self) -> str | None:
        """Return why the replay has not shown that the code matches every recorded unsafe call."""
        parents = {journal.writer.parent for journal in self._journals}
        for journal in self._journals:
            fold, held = journal.writer.fold, self._held.get(journal, [])
            if journal.execution is not None and (step := journal.execution.replay_state(journal, "")().unmatched):
                where = f"needs the result of the new call {held[0][0]!r}" if held else "waits"
                return f"the code {where} before it has replayed step {step!r}"
            for name, key in held:
                if any(step.marker and step.marker.name.startswith(f"{key}/") for step in fold.facts.steps.values()):
                    return f"tool {name!r} has unsafe steps, which only a call of that tool would replay"
            if not (held or fold.closed_by or journal.writer in parents):
                return f"the replay of run {journal.writer.place.run} did not finish in time"
        return None if self._journals else "the code did not open its journal in time"

    def _reworded(self) -> str | None:
        """Return a question that the replay has asked again, instead of one that is recorded and still unanswered."""
        for facts in (journal.writer.fold.facts for journal in self._journals):
            for question in facts.questions.values():
                if question.seq >= _Overlay.FIRST and question.asked in facts.questions.keys() - facts.answers.keys():
                    return question.asked
        return None


class _Overlay:
    """A connection that reads from the server and keeps its writes in memory. It has no method that could write."""

    FIRST = 2**50
    """The sequence of the first write, which is above any real one."""

    def __init__(self, live: Connection) -> None:
        self.api = SimpleNamespace(tries=live.api.tries)
        self.blobs = SimpleNamespace(get=live.blobs.get, size=live.blobs.size, put=self.send)
        self._live = live
        self._seqs = itertools.count(self.FIRST)
        self._written: list[Stored] = []
        self._branched_at: dict[str, int | None] = {}

    def __getattr__(self, name: str) -> object:
        if name not in _READS:
            raise AttributeError(f"A dry run cannot use Connection.{name}.")
        return getattr(self._live, name)

    async def publish(self, subject: str, data: bytes, *, expect: int | None = None, **_: object) -> Ack:
        creates_run = expect == 0 and subject.startswith(self._live.names.run(""))
        if creates_run and await self.last(RUNS, subject) is not None:
            raise WrongLastSequence("the run exists")
        self._branched_at.setdefault(subject, expect)
        self._written.append(Stored(next(self._seqs), subject, data))
        return Ack(self._written[-1].seq)

    publish_decided = publish

    async def send(self, *_: object, **__: object) -> None:
        """Discard a notice, a purge or a large value."""

    purge = send

    async def last(self, stream: str, subject: str, *, rare: bool = False) -> Stored | None:
        written = (stored for stored in reversed(self._written) if stored.subject == subject)
        return next(written, None) or await self._live.last(stream, subject, rare=rare)

    async def at(self, stream: str, seq: int) -> Stored | None:
        return self._written[seq - self.FIRST] if seq >= self.FIRST else await self._live.at(stream, seq)

    async def read(
        self, stream: str, subject: str, *, start: int = 1, upto: int | None = None, size: int | None = None
    ) -> AsyncIterator[Stored]:
        real = self._branched_at.get(subject, upto)  # a live worker's later records are not part of this journal
        if start < self.FIRST and (real is None or real >= start):
            async for stored in self._live.read(stream, subject, start=start, upto=real, size=size):
                yield stored
        for stored in self._written:
            if stored.subject == subject and stored.seq >= start:
                yield stored
