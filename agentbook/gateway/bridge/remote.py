"""Execute tasks for remote workers: programs in any language, for which this process holds the claim.

A remote task is an ordinary `TaskDelivery` whose handler serves the worker's requests one at a time (`RemoteTurn`). The
requests are the heartbeats. No user code runs here, so everything is on the service loop.

**The task belongs to the worker, not to this process.** A delivery may end at any time. The next request recreates it
from the `Ticket`, in any process, and claims under the same name.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Literal

from pydantic import BaseModel, JsonValue

from agentbook.agents.authoring import Handler, Runnable
from agentbook.agents.worker.event_loops import Loops
from agentbook.agents.worker.late_results import record_late_result
from agentbook.agents.worker.task_context import TaskContext
from agentbook.agents.worker.task_delivery import TaskDelivery
from agentbook.agents.worker.task_message import Settlement, TaskMessage
from agentbook.agents.worker.turn import Turn
from agentbook.agents.worker.turn_task import TurnTask
from agentbook.agents.worker.who_executes_a_run import KnownCode
from agentbook.agents.worker.worker import Worker, ensure_queue
from agentbook.base import codec
from agentbook.base.errors import (
    AgentbookError,
    Fenced,
    FormatVersion,
    JournalError,
    JournalUnavailable,
    RunEnded,
    Settled,
)
from agentbook.durable.calls.journal_services import LateResult
from agentbook.durable.calls.positional.claiming import JournalRequest, check_delivery
from agentbook.durable.journal.fenced_writer import Place, Writer
from agentbook.durable.journal.fold import Fold
from agentbook.durable.journal.payloads import filled
from agentbook.durable.journal.reader import FoldCache, read_fold, read_journal
from agentbook.durable.journal.records import Claim, Commit, InputPlaced, Pause, ToolIntent, ToolResult
from agentbook.durable.runs import storage
from agentbook.durable.runs.events import Dispatch
from agentbook.durable.runs.inputs import placed_earlier
from agentbook.durable.runs.liveness import superseded
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.durable.runs.storage import Versioned
from agentbook.gateway.bridge.remote_turn import (
    CallResult,
    CompleteTask,
    ContinueTask,
    FailTask,
    PauseTask,
    RemoteTurn,
    TaskEnd,
    plain_state,
)
from agentbook.jetstream.client.refusals import ConsumerGone
from agentbook.jetstream.client.streams import TASKS

log = logging.getLogger(__name__)


_LEASE = 0.9
"""The fraction of the ack wait after which a silent worker is dropped. The redelivery must find no live holder."""

_SHORTEST_POLL = 0.1


class Ticket(BaseModel, frozen=True):
    """Everything that a process needs to hold a task for a remote worker.

    Attributes:
        worker: The name used for claims, unique to this task.
        delivery: The result of `Delivery.encode`.
        ack_wait: Seconds without a request after which the task is redelivered.
    """

    agent: str
    worker: str
    delivery: str
    ack_wait: float


@dataclass(frozen=True, slots=True)
class Assignment:
    """A task as the remote worker receives it, with plain JSON values."""

    ticket: Ticket
    dispatch: Dispatch
    input: JsonValue
    state: JsonValue
    conversation: bool
    inputs: list[InputPlaced]


class TaskOver(Exception):
    """A remote worker no longer holds its task. `last` is the commit or pause with which that task ended, if any."""

    def __init__(
        self,
        why: Literal["fenced", "cancelled", "waiting", "stale", "committed"],
        text: str,
        last: Commit | Pause | None = None,
    ) -> None:
        super().__init__(text)
        self.why = why
        self.last = last


class _NoCode(Handler[TaskContext]):
    @cached_property
    def code(self) -> str:
        return ""


class _AssignedTask(TaskMessage):
    """A task that a remote worker has received before, possibly through another process."""

    is_assigned = True

    def is_done(self, snapshot: RunSnapshot) -> bool:
        is_running = snapshot.step.status == "running" and not snapshot.ended and not snapshot.suspended
        if is_running:
            return False  # the worker may bring a result, and a later dispatch stops it only by its claim
        return super().is_done(snapshot)


class RemoteDelivery(TaskDelivery):
    """The delivery of a task for a remote worker. `assigned` is True once the worker has received the task."""

    remote = True

    def __init__(self, loops: Loops, ticket: Ticket, *, assigned: bool) -> None:
        delivery = loops.service.decode_delivery(ticket.delivery.encode())
        message = (_AssignedTask if assigned else TaskMessage)(loops.service, delivery)
        super().__init__(loops, loops.service.settings, ticket.worker, KnownCode(loops.book), message)
        self.assigned = assigned
        self._ticket = ticket
        self._remote_turn: RemoteTurn | None = None
        self._requests: asyncio.Queue[tuple[Work[Any], asyncio.Future[Any]]] = asyncio.Queue()

    @property
    def turn(self) -> Turn:
        assert self._turn is not None, "requests are served by its handler"
        return self._turn

    def ask[T](self, work: Work[T]) -> asyncio.Future[T]:
        """Queue a remote worker's request and return its future, which never completes if this delivery ends first."""
        answer: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._requests.put_nowait((work, answer))
        return answer

    async def with_claim[T](self, work: Callable[[RemoteTurn], Awaitable[T]]) -> T:
        """Serve a request that needs the journal. The first such request claims it."""
        if self._remote_turn is None:
            self._remote_turn = await RemoteTurn.claim(self.turn)
        return await work(self._remote_turn)

    async def fold(self) -> Fold:
        if self.turn.claim.id is not None:
            journal = await self.turn.journal()
            return journal.writer.fold
        task = self.dispatch
        cache = self._loops.cache
        fold = await read_fold(self._loops.service, task.run, task.step, task.head, cache, task.journal_seq)
        cache.keep(task.run, task.step, fold)
        return fold

    async def assignment(self) -> Assignment:
        run = await storage.with_input(self._loops.service, self.turn.task.snapshot)
        task = self.dispatch
        fold = await self.fold()
        inputs = [placed for placed in placed_earlier(fold, task.attempt) if placed.iteration == task.iteration]
        return Assignment(self._ticket, task, codec.plain(run.input), plain_state(fold.state), run.conversation, inputs)

    async def _serve(self, turn: Turn) -> None:
        """Serve the remote worker's requests until the turn ends. A non-fatal error fails only its own request."""
        while not turn.ended:
            lease = asyncio.get_running_loop().call_later(self._ticket.ack_wait * _LEASE, self.stop)
            try:
                work, answer = await self._requests.get()
            finally:
                lease.cancel()
            await self._confirm(turn)
            try:
                result = None if answer.done() else await work(self)
            except (JournalError, RunEnded):
                raise
            except AgentbookError as error:
                if not answer.done():
                    answer.set_exception(error)
            else:
                if not answer.done():
                    answer.set_result(result)
            if not turn.ended:
                await self._message.delivery.in_progress()

    async def _confirm(self, turn: Turn) -> None:
        """Raise a signal if this holder is obsolete. The previous request may have gone to another gateway."""
        current = await storage.load(self._loops.service, self.run)
        if current is not None:
            signal = superseded(current.snapshot, turn.task.request, journaled=True)
            if signal:
                self._signal = signal
                raise signal
        if turn.claim.id is not None:
            journal = await turn.journal()
            await journal.writer.confirm_tail()
            return
        try:
            check_delivery(turn.task.request, await self.fold())
        except Settled:
            # raises the same signal, and publishes any event that a dead holder left unpublished
            await turn.journal()

    async def _code_for(self, current: Versioned, handed: bool) -> Runnable | Settlement:
        if self._message.is_assigned or (current.snapshot.by_name and current.snapshot.pin is None):
            return _NoCode(self._ticket.agent, lambda _: self._serve(self.turn))
        return await super()._code_for(current, handed)

    async def _task(self, snapshot: RunSnapshot) -> TurnTask:
        # The input is not decoded: its classes need not be known here.
        task = await super()._task(snapshot.model_copy(update={"input": None}))
        return replace(task, snapshot=snapshot)

    def _journal_request(self) -> JournalRequest:
        return replace(super()._journal_request(), remote=True, book="")

    async def _heartbeats(self, every: float) -> None:
        """Send no heartbeats: the liveness of this process says nothing about the remote worker."""

    async def _announce_fenced(self, fenced: Fenced) -> None:
        if fenced.by != self._worker:
            await super()._announce_fenced(fenced)

    async def _settle(self, settlement: Settlement) -> Settlement:
        """Never nak an assigned task: the worker may be running a tool, and can send the result to any gateway."""
        if self.assigned and settlement is Settlement.NAK:
            settlement = Settlement.LEAVE
        return await super()._settle(settlement)


type Work[T] = Callable[[RemoteDelivery], Awaitable[T]]


@dataclass(slots=True)
class _AttemptHistory:
    """What the journal says about a task's attempt, as seen by one worker.

    Attributes:
        holder: The newest claim of any worker.
        has_claimed: Whether this worker has written a claim.
        own_end: The last commit or pause that this worker has written.
        is_committed: Whether any worker has written a commit.
    """

    holder: Claim | None = None
    has_claimed: bool = False
    own_end: Commit | Pause | None = None
    is_committed: bool = False


class RemoteTasks:
    """The tasks that a book holds for remote workers."""

    def __init__(self, worker: Worker, service_loop: asyncio.AbstractEventLoop) -> None:
        self._worker = worker
        service = worker.loops.service
        self._connection = service
        self._loops = replace(worker.loops, user=service, user_loop=service_loop, cache=FoldCache(), waiting={})
        self._held: dict[Ticket, tuple[RemoteDelivery, asyncio.Task[None]]] = {}

    async def poll(self, name: str, agents: Collection[str], seconds: float) -> Assignment | None:
        """Wait up to `seconds` for a task of one of `agents`.

        If the wait is cancelled, every fetched task is released.
        """
        ack_wait = self._connection.settings.ack_wait
        queues = {agent: await ensure_queue(self._connection, agent, ack_wait) for agent in agents}
        for agent in queues:
            await storage.note_remote_agent(self._connection, agent)
        taken: list[Ticket] = []
        polls = [asyncio.create_task(self._next(name, *queue, seconds, taken)) for queue in queues.items()]
        chosen = None
        try:
            for ended in asyncio.as_completed(polls):
                chosen = await ended
                if chosen:
                    break
            return chosen
        finally:
            for poll in polls:
                poll.cancel()
            for ticket in self._held.keys() & taken:
                delivery, _ = self._held[ticket]
                delivery.assigned = chosen is not None and ticket == chosen.ticket
                if not delivery.assigned:
                    delivery.stop()

    async def _next(
        self, name: str, agent: str, ack_wait: float, seconds: float, taken: list[Ticket]
    ) -> Assignment | None:
        now = asyncio.get_running_loop().time
        end = now() + seconds
        puller = await self._connection.pull(TASKS, f"w-{agent}")
        try:
            while found := await puller.fetch(1, max(end - now(), _SHORTEST_POLL)):
                delivery = found[0]
                try:
                    Dispatch.decode(delivery.data)
                except (ValueError, FormatVersion) as error:
                    log.warning("Leaving task %s for a gateway that can decode it: %s", delivery.subject, error)
                    break
                worker = f"{name} {secrets.token_hex(4)}"
                ticket = Ticket(agent=agent, worker=worker, delivery=delivery.encode().decode(), ack_wait=ack_wait)
                taken.append(ticket)
                answer = await self._ask(ticket, RemoteDelivery.assignment, assigned=False)
                if answer:
                    return answer.result()
                if now() > end + 1:
                    break  # the remaining tasks are for other workers
        except ConsumerGone as gone:
            log.info("Ending a poll, so that the next one recreates its consumer: %s", gone)
        finally:
            await asyncio.shield(puller.close())
        return None

    async def do[T](self, ticket: Ticket, work: Work[T]) -> T:
        """Serve a request, which also counts as a heartbeat.

        Raises:
            TaskOver: The worker must drop the task.
            JournalUnavailable: The worker must resend the request.
        """
        for _ in range(3):  # a delivery that was here may have been overtaken by one elsewhere
            answer = await self._ask(ticket, work, assigned=True)
            if answer:
                return answer.result()
            over = await self._why_over(ticket)
            if over:
                raise over
        raise JournalUnavailable("Cannot claim the task's journal right now. Send the same request again.")

    async def do_with_claim[T](self, ticket: Ticket, work: Callable[[RemoteTurn], Awaitable[T]]) -> T:
        return await self.do(ticket, lambda delivery: delivery.with_claim(work))

    async def result(self, ticket: Ticket, position: int, result: CallResult) -> None:
        """Record a call's result. If the task is over, an unsafe call's output is recorded as a late result."""
        try:
            await self.do_with_claim(ticket, lambda turn: turn.result(position, result))
        except TaskOver as over:
            if over.why != "fenced" and result.error is None and result.interrupted is None:
                await self._record_late(ticket, position, result.output)
            raise

    async def _record_late(self, ticket: Ticket, position: int, output: JsonValue) -> None:
        delivery = self._connection.decode_delivery(ticket.delivery.encode())
        task = Dispatch.decode(delivery.data)
        records = await read_journal(self._connection, task.run, task.step, start=(task.journal_seq or 0) + 1)
        claims = {record.claim for record in records if isinstance(record, Claim) and record.worker == ticket.worker}
        known = {record.intent for record in records if isinstance(record, ToolResult) and record.interrupted is None}
        intents = [record for record in records if isinstance(record, ToolIntent) and record.claim in claims]
        for intent in intents:
            if intent.position == position and intent.replay == "unsafe" and intent.seq not in known:
                place = Place(task.run, task.step, task.iteration, task.attempt)
                ended = Writer(self._connection, place, intent.claim, Fold(), deadline=0, redactor=self._loops.redactor)
                late = LateResult(intent, output, ended, in_flight=lambda: False)
                record_late_result(self._connection, asyncio.get_running_loop(), late)

    async def end(self, ticket: Ticket, end: TaskEnd) -> None:
        """End a task. Repeating the same request has no effect. Raises the same errors as `do`."""
        try:
            await self.do_with_claim(ticket, lambda turn: turn.end(end))
        except TaskOver as over:
            if over.last is None or not await self._is_repeat(end, over.last):
                raise

    async def _is_repeat(self, end: TaskEnd, last: Commit | Pause) -> bool:
        if isinstance(last, Pause):
            if not isinstance(end, PauseTask):
                return False
            reason = "parked" if end.error else "requested"
            return last.reason == reason
        if isinstance(end, CompleteTask) and last.action == "complete":
            commit = await filled(self._connection, last)
            output = commit.model_dump(include={"output"})["output"]
            return codec.equal(output, self._loops.redactor.value(codec.encode(end.output)))
        return (type(end), last.action) in ((ContinueTask, "continue"), (FailTask, "fail"))

    async def _ask[T](self, ticket: Ticket, work: Work[T], *, assigned: bool) -> asyncio.Future[T] | None:
        if ticket not in self._held:
            delivery = RemoteDelivery(self._loops, ticket, assigned=assigned)
            running = self._worker.host(delivery, handed=assigned)
            self._held[ticket] = (delivery, running)
            running.add_done_callback(lambda _: self._held.pop(ticket))
        delivery, running = self._held[ticket]
        answer = delivery.ask(work)
        try:
            await asyncio.wait((answer, running), return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            answer.cancel()
            raise
        return answer if answer.done() else None

    async def _why_over(self, ticket: Ticket) -> TaskOver | None:
        """Explain why a task is over. Uses only stored state, so that every gateway gives the same answer."""
        delivery = self._connection.decode_delivery(ticket.delivery.encode())
        task = Dispatch.decode(delivery.data)
        current = await storage.load(self._connection, task.run)
        if current is None:
            return TaskOver("stale", f"Run {task.run} no longer exists.")
        run = current.snapshot
        step = run.shown.step
        attempt = (task.iteration, task.attempt)
        history = await self._read_attempt(task, ticket.worker)
        holder = history.holder
        own = history.own_end
        if run.cancelled:
            return TaskOver("cancelled", f"Run {run.run} was cancelled.", own)
        if isinstance(own, Pause) and own.reason == "sleep" and own.wait is not None and own.wait.reason:
            return TaskOver("waiting", f"Run {run.run} is waiting for {own.wait.reason}. Poll for its next task.", own)
        if isinstance(own, Pause) and own.reason != "requested":
            return TaskOver("waiting", f"Run {run.run} needs an operator: {own.cause or 'a call awaits approval'}", own)
        if own or history.is_committed:
            return TaskOver("committed", f"This task of run {run.run} has already ended.", own)
        replaced = holder is not None and holder.dispatch > task.dispatch and not history.has_claimed
        if run.ended or replaced or (step.iteration, step.attempt) > attempt:
            return TaskOver("stale", f"Run {run.run} has continued without this task.")
        if holder and (holder.dispatch, holder.delivery) > (task.dispatch, delivery.delivered):
            return TaskOver("fenced", f"{holder.worker} has taken over run {run.run}.")
        if step.status != "running":
            return TaskOver("waiting", f"Run {run.run} needs an operator: {step.halt}")
        return None

    async def _read_attempt(self, task: Dispatch, worker: str) -> _AttemptHistory:
        history = _AttemptHistory()
        start = (task.journal_seq or 0) + 1
        for record in await read_journal(self._connection, task.run, task.step, start=start):
            if (record.iteration, record.attempt) != (task.iteration, task.attempt):
                continue
            if isinstance(record, Claim):
                history.holder = record
                if record.worker == worker:
                    history.has_claimed = True
            elif isinstance(record, Commit | Pause):
                if history.holder and history.holder.worker == worker:
                    history.own_end = record
                if isinstance(record, Commit):
                    history.is_committed = True
        return history
