"""Find out whether a run has a holder and whether that process is alive (internals/runs.md, Liveness is advice).

Holders are queried over core NATS. Safety never depends on the reply, because a newer claim always fences an older one.
The reply only avoids an ack wait for a dead holder, and avoids fencing a live one.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

from pydantic import BaseModel, ConfigDict, ValidationError

from agentbook.base import codec
from agentbook.base.errors import CancelSignal, JournalUnavailable, Signal, Stale
from agentbook.durable.calls.executions import returned_under
from agentbook.durable.calls.positional.claiming import JournalRequest
from agentbook.durable.journal.fenced_writer import SERVER, Writer
from agentbook.durable.journal.records import (
    FENCING,
    Claim,
    Commit,
    FailedRequest,
    Interruption,
    ModelResponse,
    Pause,
    Record,
    SagaCompensated,
    StepAttempt,
    StepError,
    StepStarted,
    StepValue,
    ToolIntent,
    ToolResult,
    decode,
)
from agentbook.durable.runs.consumer import SERVER_ERRORS
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.refusals import ShortRead, Stored
from agentbook.jetstream.client.streams import JOURNAL, TASKS

SILENCE = 1.0
"""Seconds without a reply after which a holder counts as stalled."""

ASK_AGAIN = 0.25
"""Seconds between queries to a holder that may be reconnecting."""

_TAKEN_SECONDS = 0.1
"""Time that a worker may need between taking a task and replying to queries about it."""


class _Notice(BaseModel):
    model_config = ConfigDict(frozen=True, extra="ignore", defer_build=codec.DEFER_BUILD)

    def encode(self) -> bytes:
        return self.model_dump_json().encode()


class Holder(_Notice):
    """A live holder's reply to a liveness query.

    Attributes:
        worker: display name of the process, such as ``kernel 4188``.
        claim: the id of its claim, which may not be in the journal yet.
        position: the position of its current call.
        since: when it acquired the run (RFC 3339 UTC).
        dispatch: the dispatch whose task it has, or 0 for a block.
        is_idle: True if a book keeps a run for its next block, and no block or call is executing.
    """

    worker: str
    claim: str
    position: int
    since: str
    dispatch: int = 0
    is_idle: bool = False


class CallOutcome(_Notice):
    """What a refused record would have said about its call. `detail` is the error's type, or why nobody knows."""

    kind: Literal["not started", "returned", "raised", "unknown"]
    detail: str = ""

    @classmethod
    def of(cls, record: Record) -> CallOutcome | None:
        """Return None for a record that reports no execution, such as a commit."""
        match record:
            case ToolResult(reused=int()) | SagaCompensated(skipped=True) | FailedRequest(stopped=True):
                return None
            case ToolIntent() | StepAttempt() | StepStarted():
                return cls(kind="not started")
            case ToolResult(interrupted=Interruption(returned=True)) | StepError(returned=True):
                return cls(kind="returned")
            case ToolResult(interrupted=Interruption(cause=cause)):
                return cls(kind="unknown", detail=cause)
            case ToolResult() | StepError() | FailedRequest() | SagaCompensated() if record.error:
                return cls(kind="raised", detail=record.error.type)
            case ToolResult() | StepValue() | ModelResponse() | SagaCompensated():
                return cls(kind="returned")
            case _:
                return None


class TailConflict(_Notice):
    """Why the server has refused a write: the tail of its journal had the sequence `found`, and not `expected`."""

    expected: int
    found: int


class FencedNotice(_Notice):
    """Published by a holder that discovers it has been fenced.

    Attributes:
        worker: display name of the process, such as ``kernel 4121``.
        claim: the id of the fenced claim.
        what: the rejected write, or "" if the holder was not writing.
        after: the last sequence of the journal stream at that moment, or None if it is unknown.
        conflict: None if the holder has learned of the fence in another way, such as by its heartbeat.
        returned: the unsafe calls whose values the holder could not record, from `executions.returned_under`.
    """

    run: str
    worker: str
    claim: str
    what: str
    after: int | None = None
    outcome: CallOutcome | None = None
    conflict: TailConflict | None = None
    returned: tuple[str, ...] = ()


async def announce_fenced(connection: Connection, run: str, worker: str, claim: str, writers: list[Writer]) -> None:
    """Tell the open books that a holder was fenced. The journal cannot show that, since the holder cannot write.

    `writers` are the holder's, with those of its sub-agents.
    """
    what = ""
    outcome = conflict = after = None
    unconfirmed = [writer.unwritten for writer in writers if writer.unwritten]
    write = max(unconfirmed, key=lambda write: write.found is not None, default=None)
    if write is not None:
        what = writers[0].redactor.text(write.what)
        outcome = CallOutcome.of(write.record)
        if write.found is not None:
            conflict = TailConflict(expected=write.expected, found=write.found)
    with suppress(*SERVER_ERRORS):
        state = await connection.state(JOURNAL)  # the successor may be writing to a sub-agent's journal
        after = state["last_seq"]
    returned = tuple(returned_under({writer.claim for writer in writers}))
    notice = FencedNotice(
        run=run,
        worker=worker,
        claim=claim,
        what=what,
        after=after,
        outcome=outcome,
        conflict=conflict,
        returned=returned,
    )
    await connection.send(connection.names.refused(run), notice.encode())


class Superseded(_Notice):
    """Published on a run's cancel subject to stop earlier attempts. Any other message there means the run has ended."""

    iteration: int
    attempt: int
    rolling_back: bool = False
    stopping: bool = False


@dataclass(frozen=True, slots=True)
class Stalled:
    """The holder is subscribed but does not reply. The ack wait decides when the run is redelivered."""


async def ask_holder(connection: Connection, run: str, step: str, seconds: float = SILENCE) -> Holder | Stalled | None:
    try:
        answer = await connection.request(connection.names.holder(run, step), b"", seconds)
        return None if answer is None else Holder.model_validate_json(answer)
    except (TimeoutError, ValidationError):
        return Stalled()


async def find_worker(connection: Connection, name: str, code: str | None) -> str | None:
    """Return the book of a worker with this code digest or version: None if there is none, "" if it does not reply."""
    try:
        answer = await connection.request(connection.names.serving(name, code), b"", SILENCE / 2)
    except TimeoutError:
        return ""
    return None if answer is None else answer.decode()


async def missing_version(connection: Connection, run: RunSnapshot) -> str | None:
    """Describe the worker that a pinned run is waiting for. Return None if the run needs none, or one is running."""
    if run.version is None or run.step.status != "running" or run.suspended:
        return None
    if await find_worker(connection, run.type, run.version) is not None:
        return None
    if await ask_holder(connection, run.run, run.step_name) is not None:
        return None
    return f"for a worker with version {run.version} of {run.type}"


async def living_holder(connection: Connection, run: RunSnapshot, *, wait: bool = True) -> str | None:
    """Return the name of the process that holds a block's run, or None if there is no live holder.

    An unresponsive process may only be paused, so it counts as alive. `wait` allows a holder time to reconnect.
    """
    if run.book is None:
        return None
    while True:
        may_return = wait and await _may_be_reconnecting(connection, run)
        try:
            answer = await connection.request(connection.names.book(run.book), b"", SILENCE)
        except TimeoutError:
            return "an unresponsive process"
        if answer is not None:
            return answer.decode()
        if not may_return:
            return None
        await asyncio.sleep(ASK_AGAIN)


Holding = Literal["idle", "waiting", "dispatched", "abandoned", "held"]
"""The state of a run's holder.

``idle``: no holder, and the run can be dispatched. ``waiting``: the run is waiting, or belongs to a block.
``dispatched``: its task is queued. ``abandoned``: the holder is dead. ``held``: the holder is or may be alive.
"""


async def holding_of(connection: Connection, run: RunSnapshot) -> Holding:
    """Return the state of the holder of a run that workers execute."""
    step = run.step
    if step.status == "halted":
        return "idle"
    if step.status == "waiting":
        return "idle" if step.wait is None else "waiting"
    if await open_claim(connection, run) is None:
        holder = await ask_holder(connection, run.run, run.step_name)
        if isinstance(holder, Holder) and holder.dispatch == step.dispatch:
            return "held"  # between two turns, or by a handler that has no journal
        return "abandoned" if await _taker_died(connection, run) else "dispatched"
    while True:
        may_return = await _may_be_reconnecting(connection, run)
        if await ask_holder(connection, run.run, run.step_name) is not None:
            return "held"
        if not may_return:
            return "abandoned"
        await asyncio.sleep(ASK_AGAIN)
        if await open_claim(connection, run) is None:
            return "held"  # the holder reconnected and finished its turn


async def has_lost_holder(connection: Connection, run: RunSnapshot) -> bool:
    """Return whether a run counts as running, although its process is gone. Unlike `holding_of`, this does not wait."""
    if run.step.status != "running":
        return False
    claim = await open_claim(connection, run)
    if claim is None and not await has_lost_kernel(connection, run):
        return False
    if await ask_holder(connection, run.run, run.step_name) is not None:
        return False
    return await open_claim(connection, run) == claim  # or its holder has just ended its turn


async def has_lost_kernel(connection: Connection, run: RunSnapshot) -> bool:
    """Return whether a notebook's run belongs to a book that has been closed since, as by a restart of its kernel.

    Unless a worker has its code, the tasks of such a run stay in the queue until a cell resumes it.
    """
    if run.origin is None or not run.dispatchable or run.book in (None, connection.owner):
        return False
    return await living_holder(connection, run, wait=False) is None


async def _may_be_reconnecting(connection: Connection, run: RunSnapshot) -> bool:
    outages = connection.outages
    if not (outages.recent or outages.newcomer):
        return False
    claim = await open_claim(connection, run)
    if claim is None:
        return False
    instance = connection.server_instance
    has_restarted = claim.headers.get(SERVER, instance) != instance
    return outages.recent or has_restarted


async def _taker_died(connection: Connection, run: RunSnapshot) -> bool:
    """Return whether the worker that took the run's task died before writing its claim.

    If so, the run can be dispatched without the ack wait. A live worker starts replying to queries before it reads the
    snapshot, so it sees such a later dispatch.
    """
    kind = run.type
    task = connection.names.task(kind, run.run, run.step_name, run.step.dispatch)
    if not await _is_task_without_holder(connection, run, task):
        return False
    await asyncio.sleep(_TAKEN_SECONDS)
    if not await connection.fetching(TASKS, f"w-{kind}"):
        return False
    # A worker is idle, so another worker has taken the task. Give that worker time to start replying.
    await asyncio.sleep(_TAKEN_SECONDS)
    return await _is_task_without_holder(connection, run, task)


async def _is_task_without_holder(connection: Connection, run: RunSnapshot, task: str) -> bool:
    if await connection.last(TASKS, task) is None:
        return False
    return await ask_holder(connection, run.run, run.step_name) is None


async def open_claim(connection: Connection, run: RunSnapshot) -> Stored | None:
    """Return the newest claim if it belongs to the run's current dispatch and is still open."""
    step = run.step
    subject = connection.names.journal(run.run, run.step_name)
    stored = await connection.last(JOURNAL, subject)
    if stored is None:
        return None
    tail = decode(stored.data, stored.seq)
    if isinstance(tail, Claim):
        return stored if tail.dispatch == step.dispatch else None
    if isinstance(tail, Commit | Pause) or (tail.kind in FENCING and tail.n == 0):
        return None
    # Any other record is the n-th under the newest claim. Unless other runs wrote in between, the claim is n sequences
    # earlier.
    before = await connection.next(JOURNAL, subject, stored.seq - tail.n)
    if before is not None:
        claim = decode(before.data, before.seq)
        if isinstance(claim, Claim) and claim.claim == tail.claim:
            return before if claim.dispatch == step.dispatch else None
    # A claim for the current dispatch follows the record whose event caused that dispatch, so read from there.
    after = step.accepted_seq or 0
    try:
        async for earlier in connection.read(JOURNAL, subject, start=after + 1, upto=stored.seq):
            record = decode(earlier.data, earlier.seq)
            if isinstance(record, Claim) and record.claim == tail.claim:
                return earlier if record.dispatch == step.dispatch else None
    except ShortRead as error:
        raise JournalUnavailable(f"Cannot read the journal of run {run.run} to its end yet: {error}") from error
    return None


def superseded(snapshot: RunSnapshot, request: JournalRequest, *, journaled: bool) -> Signal | None:
    """Return the signal that stops a holder, given the run's current state, or None.

    A later dispatch of the same attempt does not stop a holder that has a journal, because fencing does that reliably.
    """
    now = snapshot.step
    if snapshot.ended:
        verb = "was" if snapshot.status == "cancelled" else "is"
        return CancelSignal(f"Run {snapshot.run} {verb} {snapshot.status}.")
    attempt = (request.place.iteration, request.place.attempt)
    if (now.iteration, now.attempt) > attempt or (now.dispatch > request.dispatch and not journaled):
        return Stale(f"Run {snapshot.run} has moved on to turn {now.iteration + 1}, attempt {now.attempt}.")
    return None
