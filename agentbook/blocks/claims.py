"""A run whose code is a `book.run` block. The book claims the run directly, and holds it while its blocks execute.

There is no task message and no `TaskDelivery`. The book acquires the run by writing its own id into the snapshot with
compare-and-swap. Another book checks whether that book is alive before taking over.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial
from typing import Any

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
from agentbook.base.errors import CancelSignal, Fenced, HeldElsewhere, JournalUnavailable, RunEnded, Signal, Stale
from agentbook.base.failpoints import failpoint
from agentbook.base.ids import BLOCK_CODE, check_run_id, new_claim_id
from agentbook.base.settings import Settings
from agentbook.base.usage import NO_USAGE
from agentbook.blocks.runtime import BlockRuntime
from agentbook.durable.calls.journal_services import JournalServices
from agentbook.durable.calls.positional.claiming import JournalRequest, Limits
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.calls.replay.code_execution import CodeExecution
from agentbook.durable.calls.run_services import RunServices
from agentbook.durable.calls.tool_call_types import SubmittedAnswer
from agentbook.durable.journal.fenced_writer import Place, Writer, fenced_by
from agentbook.durable.journal.payloads import filled
from agentbook.durable.journal.reader import FoldCache, read_fold
from agentbook.durable.journal.records import Commit, ErrorInfo, Question, Record, decode, timestamp
from agentbook.durable.journal.unknown_outcomes import has_unresolved
from agentbook.durable.runs import inputs, storage
from agentbook.durable.runs.answers import AnswersFromInputs
from agentbook.durable.runs.control import refuse_suspended
from agentbook.durable.runs.dispatching import ensure
from agentbook.durable.runs.idempotent_start import attachable, refuse_leftover_journal
from agentbook.durable.runs.liveness import Holder, announce_fenced, living_holder, superseded
from agentbook.durable.runs.snapshots import BLOCK_TYPE, MAIN_STEP, Origin, RunSnapshot, StepSnapshot
from agentbook.durable.runs.storage import Versioned
from agentbook.durable.runs.timers import now_of
from agentbook.durable.runs.transitions import schedule_dispatch, waiting
from agentbook.durable.runs.write_notices import stored_cancellation
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.messages import Message
from agentbook.jetstream.client.outages import be_patient
from agentbook.jetstream.client.streams import JOURNAL
from agentbook.models.model import add_to_recording

_POLL_SECONDS = 0.25
_MAX_MISSED_POLLS = 8
"""Consecutive failed checks before a holder counts as dead. Reconnecting after a server restart takes less time."""


class EndedRun:
    """A block's run that has ended. Recorded steps return their results, and no new step starts."""

    undoing: ErrorInfo | None = None

    def __init__(self, snapshot: RunSnapshot, journal: TurnJournal, status: str, connection: Connection) -> None:
        self.run = snapshot.run
        self.snapshot = snapshot
        to_recording = partial(add_to_recording, connection, journal.writer.redactor)
        self.runtime = BlockRuntime(journal, RunServices(ended=status, on_earlier_agent=to_recording))
        self._journal = journal
        self._connection = connection
        self._status = status

    async def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        self._journal.writer.redactor.activate()
        return await work

    async def complete(self, output: object) -> None:
        """Do nothing if the run completed with this output, as when a block runs again. Otherwise raise `RunEnded`."""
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


class HeldRun:
    """A book's claim on a block's run. Use it on the user loop.

    Attributes:
        snapshot: The run's state when the block entered it.
        runtime: The run's steps, sleeps and questions.
        signal: Set when a newer claim or the end of the run has ended this claim.
        finished: True once a `journaled` block has recorded its answer.
    """

    def __init__(self, turn: Turn, journal: TurnJournal, runtime: BlockRuntime, book: str) -> None:
        self._book = book
        self.run = turn.run
        self.snapshot = turn.task.snapshot
        self.turn = turn
        self.runtime = runtime
        self.signal: Signal | None = None
        self.finished = False
        self._has_announced_fence = False
        self._journal = journal
        self._since = timestamp(journal.writer.clock.now())
        self._ending = asyncio.Lock()
        self._calls: set[asyncio.Task[Any]] = set()
        self._blocks: list[CodeExecution] = []
        self._watching = asyncio.create_task(self._watch(), name=f"block {self.run}")

    @property
    def undoing(self) -> ErrorInfo | None:
        return self.turn.task.undoing

    @property
    def lost(self) -> bool:
        return self.signal is not None or self._journal.writer.ended_by is not None

    @property
    def head(self) -> int:
        return self._journal.writer.fold.head or 0

    @property
    def is_idle(self) -> bool:
        """True between two blocks: the book keeps its claim, but nothing is executing."""
        return bool(self._blocks) and all(block.left for block in self._blocks) and not self._calls

    def note_block(self, block: CodeExecution) -> None:
        self.finished = False
        self._blocks = [*(earlier for earlier in self._blocks if not earlier.left), block]

    async def call[T](self, work: Coroutine[Any, Any, T]) -> T:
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
        except Fenced:
            self._calls.discard(task)  # or the watcher, which finds the fence too, could cancel the notice
            await self._announce_fenced()
            raise
        finally:
            self._calls.discard(task)

    async def _announce_fenced(self) -> None:
        if self._has_announced_fence:
            return
        self._has_announced_fence = True
        worker = self.turn.task.request.worker
        await announce_fenced(self.turn.connection, self.run, worker, self._journal.writer.claim, self.turn.writers())

    async def complete(self, output: object) -> None:
        async with self._ending:
            if self.turn.ended:
                ended = EndedRun(self.snapshot, self._journal, "completed", self.turn.connection)
                await ended.complete(output)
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
        """Finish a rollback after the block's code has been replayed and its sagas have compensated."""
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
        if isinstance(signal, Stale):  # for a block, this means that a rollback begins
            async with self._finishing_unsafe_calls():
                self.turn.stop(signal)
        else:
            self.turn.stop(signal)
        await self.runtime.cancel()
        for task in list(self._calls):
            task.cancel()
        if isinstance(signal, Fenced):
            await self._announce_fenced()
        if isinstance(signal, CancelSignal) and self.turn.sub_agents is not None:
            await self.turn.sub_agents.close_interrupted_calls()

    async def _answer(self, question: Message) -> None:
        answer = Holder(
            worker=self.turn.task.request.worker,
            claim=self.turn.claim.id or "",
            position=0,
            since=self._since,
            is_idle=self.is_idle,
        )
        await self.turn.connection.respond(question, answer.encode())


class _AwaitedAnswers(AnswersFromInputs):
    """Waits in place for each answer."""

    def __init__(self, connection: Connection, run: str, step: str, asked: Callable[[str], Question | None]) -> None:
        super().__init__(connection, run, step, asked)
        self._asked: dict[str, Question] = {}

    async def deliver_early(self, question: Question) -> None:
        self._asked[question.id] = question
        await super().deliver_early(question)

    async def __call__(self, question: str) -> SubmittedAnswer:
        subject = self._connection.names.subject("input", self._run, ">")
        async with self._connection.notices(subject) as noticed:
            while True:
                answer = await self.so_far(question)
                if answer is not None:
                    return answer
                await inputs.wait_for_change(noticed)
                if question in self._asked:
                    await self.deliver_early(self._asked[question])


class _BlockTurn(Turn):
    """The only turn of a run that blocks execute. Sleeps and questions wait in place instead of pausing."""

    async def durable_run(self) -> BlockRuntime:
        journal = await self.journal()
        if not isinstance(self.workflow, BlockRuntime):
            self.workflow = BlockRuntime(journal, self._services)
        return self.workflow

    def _journal_services(self, writer: Writer) -> JournalServices:
        return replace(super()._journal_services(writer), host=None)  # a block's code cannot be suspended

    def _build_services(self) -> RunServices:
        answers = _AwaitedAnswers(self.connection, self.run, MAIN_STEP, self.claim.question)
        return replace(
            super()._build_services(),
            on_earlier_agent=partial(add_to_recording, self.connection, self.redactor),
            deliver_early=answers.deliver_early,
            answers=answers,
            last_answer=answers.last,
            answer_so_far=answers.so_far,
        )


async def claim_run(loops: Loops, settings: Settings, worker: str, snapshot: RunSnapshot) -> HeldRun:
    step = snapshot.step
    request = JournalRequest(
        Place(snapshot.run, MAIN_STEP, step.iteration, step.attempt),
        dispatch=step.dispatch,
        delivery=1,
        worker=worker,
        code=BLOCK_CODE,
        head=step.head,
        accepted=step.accepted_seq,
        forced=step.forced,
        began_in=snapshot.began_in,
        block_book=loops.book,
    )
    limits = Limits(settings.append_deadline, None, settings.max_calls)
    # No `held_elsewhere`: a book takes the run over before claiming, so any claim that came first is older.
    task = TurnTask(request, limits, snapshot, None, reuse=loops.reuse())
    turn = _BlockTurn(task, TurnClaim(loops.user, loops.cache, loops.redactor), make_sub_agents=sub_agents_of)
    journal = await turn.journal()
    return HeldRun(turn, journal, await turn.durable_run(), loops.book)


async def open_ended_run(loops: Loops, snapshot: RunSnapshot) -> EndedRun:
    """Open an ended run for a replay of its first turn, which is a block's only one."""
    step = snapshot.step
    fold = await read_fold(loops.user, snapshot.run, snapshot.step_name, step.head, FoldCache())
    place = Place(snapshot.run, snapshot.step_name, 0, step.attempt)
    deadline = loops.user.settings.append_deadline
    writer = Writer(loops.user, place, new_claim_id(), fold, deadline=deadline, redactor=loops.redactor)
    tally = Tally(snapshot, None, fold, NO_USAGE, None) if snapshot.what == "agent" else None
    journal = TurnJournal(writer, JournalServices(tally=lambda: tally))
    status = snapshot.status if snapshot.ended else "completed"
    return EndedRun(snapshot, journal, status, loops.user)


def first_snapshot_of_block(
    run: str,
    *,
    book: str,
    created: str,
    title: str | None = None,
    origin: Origin | None = None,
    agent: str | None = None,
) -> RunSnapshot:
    """Return the first snapshot of a run held by a block. `agent` is set if the run wraps a single agent."""
    labels = {"agent": agent} if agent else {}
    return RunSnapshot(
        run=run,
        title=title,
        what="workflow",
        type=BLOCK_TYPE,
        driver="cell",
        book=book,
        created=created,
        step=StepSnapshot(),
        origin=origin,
        labels=labels,
    )


async def acquire(connection: Connection, first: RunSnapshot, *, takeover: bool = False) -> Versioned:
    """Create a block's run, or acquire the existing one for `first.book`. An ended run is returned unchanged.

    Args:
        takeover: also take the run from a live book, and fence that book.

    Raises:
        ConfigError: the id is invalid.
        HeldElsewhere: a live book holds the run.
        RunHalted: the run is suspended.
        OperationRejected: (``run_conflict``) the id belongs to a different kind of run.
        RunEnded: the run with this id was purged.
    """
    check_run_id(first.run)
    while True:
        current = await storage.load(connection, first.run)
        if current is None:
            await refuse_leftover_journal(connection, first)
            saved = await storage.create(connection, first)
        else:
            fork = first.fork or current.snapshot.fork  # a block enters a fork like any other run
            attachable(current.snapshot, first.model_copy(update={"fork": fork}))
            if current.snapshot.ended:
                await ensure(connection, current)
                return current
            refuse_suspended(current.snapshot)
            holder = None
            if current.snapshot.book != first.book:
                holder = await living_holder(connection, current.snapshot)
            if holder is not None and await _committed(connection, current.snapshot):
                return current
            if holder is not None and not takeover:
                raise HeldElsewhere(first.run, holder)
            taken = schedule_dispatch(current.snapshot, now_of(connection), supersedes=True, forced=holder is not None)
            taken = taken.model_copy(update={"book": first.book, "finished_at": None})
            saved = await storage.save(connection, taken, current.seq)
        if saved is not None:
            failpoint("after_save")
            await ensure(connection, saved)
            return saved


async def until_free(connection: Connection, run: str, book: str) -> None:
    """Wait until a block's run has ended, or its holder has released it or died."""
    be_patient()
    missed = 0
    while missed < _MAX_MISSED_POLLS:
        await asyncio.sleep(_POLL_SECONDS)
        current = await storage.load(connection, run)
        if current is None or current.snapshot.ended or current.snapshot.book in (None, book):
            return
        if await _committed(connection, current.snapshot):
            return
        if await living_holder(connection, current.snapshot) is None:
            missed += 1
        else:
            missed = 0


async def _committed(connection: Connection, run: RunSnapshot) -> bool:
    """Return whether a block's run has its final commit, even if no engine has processed it yet."""
    step = run.step
    record = await storage.last_record(connection, run.run, run.step_name)
    return isinstance(record, Commit) and (record.iteration, record.attempt) == (step.iteration, step.attempt)


async def keep_head(connection: Connection, run: str, head: int) -> None:
    """Save the sequence of the journal's first record, so that truncation can be detected."""

    def with_head(snapshot: RunSnapshot) -> RunSnapshot:
        if snapshot.step.head is not None:
            return snapshot
        return snapshot.with_step(head=head)

    await storage.change(connection, run, with_head)


async def leave(connection: Connection, run: str, dispatch: int, pause: int, *, finished: bool = False) -> None:
    """Release a block's run after its holder has written a pause. The run waits for the next block that enters it.

    Args:
        dispatch: the dispatch under which the run was held. A later dispatch belongs to another book.
        pause: sequence of the pause record.
        finished: its block has recorded an answer, so the run is shown as completed until it is entered again.
    """
    while current := await storage.load(connection, run):
        snapshot = current.snapshot
        if snapshot.ended or snapshot.step.dispatch != dispatch:
            return
        paused = waiting(snapshot.with_step(accepted_seq=pause), None, now_of(connection))
        finished_at = now_of(connection) if finished else None
        paused = paused.model_copy(update={"book": None, "finished_at": finished_at})
        if await storage.save(connection, paused, current.seq):
            failpoint("after_save")
            return
