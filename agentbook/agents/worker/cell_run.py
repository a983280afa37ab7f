"""A run that notebook cells drive. The book claims the run directly and holds it while the cells execute.

There is no task message and no `TaskDelivery`. Sleeps and questions wait in place, blocking the cell.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from dataclasses import replace
from typing import Any, TypeVar

from agentbook.agents.worker.event_loops import Loops, enter_run
from agentbook.agents.worker.registry import sub_agents_of
from agentbook.agents.worker.run_warnings import report_unresolved, report_warnings
from agentbook.agents.worker.time_limits import grace_period, has_unsafe_call
from agentbook.agents.worker.turn import Turn
from agentbook.agents.worker.turn_claim import TurnClaim
from agentbook.agents.worker.turn_task import TurnTask
from agentbook.agents.worker.usage_tally import Tally
from agentbook.base import codec
from agentbook.base.concurrency import nap
from agentbook.base.errors import CancelSignal, JournalUnavailable, RunEnded, Signal, Stale
from agentbook.base.ids import CELL_CODE, new_claim_id
from agentbook.base.settings import Settings
from agentbook.base.usage import NO_USAGE
from agentbook.durable.calls.code_modes import IN_CELL
from agentbook.durable.calls.journal_services import JournalServices
from agentbook.durable.calls.named.workflow_runtime import WorkflowRuntime
from agentbook.durable.calls.positional.claiming import JournalRequest, Limits
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.calls.run_services import RunServices
from agentbook.durable.journal.fenced_writer import Place, Writer, fenced_by
from agentbook.durable.journal.payloads import filled
from agentbook.durable.journal.reader import FoldCache, read_fold
from agentbook.durable.journal.records import Commit, ErrorInfo, Record, decode, timestamp
from agentbook.durable.journal.unknown_outcomes import has_unresolved
from agentbook.durable.runs import storage
from agentbook.durable.runs.answers import AwaitedAnswers
from agentbook.durable.runs.liveness import Holder, superseded
from agentbook.durable.runs.snapshots import MAIN_STEP, RunSnapshot
from agentbook.durable.runs.write_notices import stored_cancellation
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.messages import Message
from agentbook.jetstream.client.outages import be_patient
from agentbook.jetstream.client.streams import JOURNAL

T = TypeVar("T")


class EndedCell:
    """A cell's run that has ended. Recorded steps return their results, and no new step starts."""

    undoing: ErrorInfo | None = None

    def __init__(self, snapshot: RunSnapshot, journal: TurnJournal, status: str, connection: Connection) -> None:
        self.run = snapshot.run
        self.snapshot = snapshot
        self.runtime = WorkflowRuntime(journal, RunServices(mode=IN_CELL, ended=status))
        self._journal = journal
        self._connection = connection
        self._status = status

    async def call(self, work: Coroutine[Any, Any, T]) -> T:
        self._journal.writer.redactor.activate()
        return await work

    async def complete(self, output: object) -> None:
        """Do nothing if the run completed with this output, as when a cell is rerun. Otherwise raise `RunEnded`."""
        commit = await self._closing_record()
        encoded = self._journal.writer.redactor.value(codec.encode(output, "output"))
        if not isinstance(commit, Commit) or commit.action != "complete":
            raise RunEnded(f"Cannot complete run {self.run}: it is {self._status}.")
        if not codec.same(commit.output, encoded):
            raise RunEnded(
                f"Run {self.run} has already completed with a different output: {commit.output!r:.200}. Use a new "
                "run id to record another output."
            )

    async def _closing_record(self) -> Record | None:
        closed = self._journal.writer.fold.closed_by
        if closed is None:
            return None
        stored = await self._connection.at(JOURNAL, closed.seq)
        if stored is None:
            return None
        return await filled(self._connection, decode(stored.data, stored.seq))


class HeldCell:
    """A book's claim on a cell's run. Use it on the user loop.

    Attributes:
        snapshot: The run's state when the cell entered it.
        runtime: The run's steps, sleeps and questions.
        signal: Set when a newer claim or the end of the run has ended this claim.
        finished: True once a `journaled` block has recorded its answer.
    """

    def __init__(self, turn: Turn, journal: TurnJournal, runtime: WorkflowRuntime, book: str) -> None:
        self._book = book
        self.run = turn.run
        self.snapshot = turn.task.snapshot
        self.turn = turn
        self.runtime = runtime
        self.signal: Signal | None = None
        self.finished = False
        self._journal = journal
        self._since = timestamp(journal.writer.clock.now())
        self._ending = asyncio.Lock()
        self._calls: set[asyncio.Task[Any]] = set()
        self._watching = asyncio.create_task(self._watch(), name=f"cell {self.run}")

    @property
    def undoing(self) -> ErrorInfo | None:
        return self.turn.task.undoing

    @property
    def lost(self) -> bool:
        return self.signal is not None or self._journal.writer.ended_by is not None

    @property
    def head(self) -> int:
        return self._journal.writer.fold.head or 0

    async def call(self, work: Coroutine[Any, Any, T]) -> T:
        """Await `work` as part of the run. If losing the claim cancels it, raise the `Signal` that says why."""
        task = asyncio.current_task()
        assert task is not None, "a coroutine runs in a task"
        enter_run(self._book, self.run)
        self.turn.task.reuse.enter(self.snapshot)
        self._journal.writer.redactor.activate()
        self._calls.add(task)
        try:
            return await work
        except asyncio.CancelledError:
            if self.signal is not None:
                raise self.signal from None
            raise
        finally:
            self._calls.discard(task)

    async def complete(self, output: object) -> None:
        async with self._ending:
            if self.turn.ended:
                ended_cell = EndedCell(self.snapshot, self._journal, "completed", self.turn.connection)
                await ended_cell.complete(output)
                return
            await self.turn.complete(output)
            await self._stop_watching()

    @property
    def has_warnings(self) -> bool:
        fold = self._journal.writer.fold
        return bool(self._journal.counts.skipped or fold.redacted or has_unresolved(fold))

    async def report_warnings(self) -> None:
        await self.stopped()
        await report_warnings(self._journal)

    async def undone(self) -> None:
        """Finish a rollback after the cell's code has been replayed and its sagas have compensated."""
        await self.runtime.compensate_remaining()
        await self.turn.abort()
        await self._stop_watching()

    async def release(self) -> int | None:
        """Stop calls in flight and release the run. Return the pause record's sequence, or None if not held."""
        be_patient()
        async with self._finishing_unsafe_calls():
            await self._stop_watching()
            if self.lost or self.turn.ended:
                return None
            cancelling = asyncio.create_task(self.runtime.cancel())
        await cancelling
        await self.turn.record_known()
        await report_unresolved(self._journal)
        pause = await self._journal.pause("left")
        self.turn.claim.keep_fold()
        return pause.seq

    async def stopped(self) -> None:
        """If the run was taken over or ended from outside, wait while this holder records its calls in flight."""
        if self.signal is not None:
            await asyncio.wait([self._watching], timeout=self.turn.connection.settings.grace_period)

    def _finishing_unsafe_calls(self) -> contextlib.AbstractAsyncContextManager[None]:
        writers = self.turn.writers()
        if not has_unsafe_call(writers):
            return contextlib.nullcontext()
        return grace_period(writers, self.turn.connection.settings.grace_period)

    async def _stop_watching(self) -> None:
        self._watching.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._watching

    async def _watch(self) -> None:
        be_patient()
        connection = self.turn.connection
        check_now = asyncio.Event()

        async def on_cancel(_: Message) -> None:
            check_now.set()

        probes = await connection.subscribe(connection.names.holder(self.run, MAIN_STEP), self._answer)
        cancellations = await connection.subscribe(connection.names.cancel(self.run), on_cancel)
        unannounced = asyncio.create_task(stored_cancellation(connection, self.run))
        unannounced.add_done_callback(lambda _: check_now.set())
        try:
            while True:
                with contextlib.suppress(JournalUnavailable):
                    signal = await self._superseded()
                    if signal is not None:
                        return await self._end(signal)
                await nap(check_now, connection.settings.heartbeat_every)
                check_now.clear()
        finally:
            unannounced.cancel()
            await probes.close()
            await cancellations.close()

    async def _superseded(self) -> Signal | None:
        connection = self.turn.connection
        current = await storage.load(connection, self.run)
        if current is not None:
            signal = superseded(current.snapshot, self.turn.task.request, journaled=True)
            if signal is not None:
                return signal
        record = await storage.last_record(connection, self.run, MAIN_STEP)
        if record is None or record.claim == self.turn.claim.id:
            return None
        return fenced_by(record)

    async def _end(self, signal: Signal) -> None:
        """Give up the run: start nothing new, cancel the calls in flight, and record them if still possible."""
        self.signal = signal
        if isinstance(signal, Stale):  # for a cell, this means that a rollback begins
            async with self._finishing_unsafe_calls():
                self.turn.stop(signal)
        else:
            self.turn.stop(signal)
        await self.runtime.cancel()
        for task in list(self._calls):
            task.cancel()
        if isinstance(signal, CancelSignal) and self.turn.sub_agents is not None:
            await self.turn.sub_agents.close_interrupted_calls()

    async def _answer(self, question: Message) -> None:
        answer = Holder(
            worker=self.turn.task.request.worker, claim=self.turn.claim.id or "", position=0, since=self._since
        )
        await self.turn.connection.respond(question, answer.encode())


class _CellTurn(Turn):
    """The only turn of a run that a notebook cell drives. Sleeps and questions block the cell instead of pausing."""

    def _build_services(self) -> RunServices:
        answers = AwaitedAnswers(self.connection, self.run, MAIN_STEP)
        return replace(
            super()._build_services(),
            mode=IN_CELL,
            deliver_early=answers.deliver_early,
            answers=answers,
            last_answer=answers.last,
            answer_so_far=answers.so_far,
        )


async def claim_cell(loops: Loops, settings: Settings, worker: str, snapshot: RunSnapshot) -> HeldCell:
    step = snapshot.step
    request = JournalRequest(
        Place(snapshot.run, MAIN_STEP, step.iteration, step.attempt),
        dispatch=step.dispatch,
        delivery=1,
        worker=worker,
        code=CELL_CODE,
        head=step.head,
        accepted=step.accepted_seq,
        forced=step.forced,
        began_in=snapshot.began_in,
        cell_book=loops.book,
    )
    limits = Limits(settings.append_deadline, None, settings.max_calls)
    # No `held_elsewhere`: a book takes the run over before claiming, so any claim that came first is older.
    task = TurnTask(request, limits, snapshot, None, reuse=loops.reuse())
    turn = _CellTurn(task, TurnClaim(loops.user, loops.cache, loops.redactor), make_sub_agents=sub_agents_of)
    journal = await turn.journal()
    return HeldCell(turn, journal, await turn.durable_run(), loops.book)


async def ended_cell(loops: Loops, snapshot: RunSnapshot) -> EndedCell:
    """Open an ended run for a replay of its first turn, which is a cell's only one."""
    step = snapshot.step
    fold = await read_fold(loops.user, snapshot.run, snapshot.step_name, step.head, FoldCache())
    place = Place(snapshot.run, snapshot.step_name, 0, step.attempt)
    deadline = loops.user.settings.append_deadline
    writer = Writer(loops.user, place, new_claim_id(), fold, deadline=deadline, redactor=loops.redactor)
    tally = Tally(snapshot.run, None, fold, NO_USAGE, None) if snapshot.what == "agent" else None
    journal = TurnJournal(writer, JournalServices(tally=lambda: tally))
    status = snapshot.status if snapshot.ended else "completed"
    return EndedCell(snapshot, journal, status, loops.user)
