"""Who works on a step right now, and whether that process lives (runs/README.md, Liveness is advice).

Holders are asked on core NATS. Safety never depends on what they answer, since a newer claim fences an older one
anyway: the answer saves the time of an ack wait, and spares a living holder.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Literal

from pydantic import BaseModel, ConfigDict, ValidationError

from agentbook.errors import JournalUnavailable
from agentbook.jetstream.connection import Connection
from agentbook.jetstream.refusals import ShortRead, Stored
from agentbook.jetstream.streams import JOURNAL, TASKS
from agentbook.journal.records import FENCING, Claim, Commit, Pause, decode
from agentbook.journal.writer import SERVER
from agentbook.runs.snapshots import RunSnapshot

SILENCE = 1.0
"""Seconds without an answer after which a holder counts as stalled."""

ASK_AGAIN = 0.25
"""Seconds between two questions for a holder that may be on its way back."""

_TAKEN_SECONDS = 0.1
"""How long a worker that takes a task may need until it answers for it."""


class Holder(BaseModel):
    """What a live holder answers.

    Attributes:
        worker: who it is, for people: ``kernel 4188``.
        claim: the id of its claim, which may not be appended yet.
        position: the call it is at.
        since: when it took the run up (RFC 3339 UTC).
    """

    model_config = ConfigDict(frozen=True, extra="ignore", defer_build=True)

    worker: str
    claim: str
    position: int
    since: str

    def encode(self) -> bytes:
        return self.model_dump_json().encode()


class FencedNotice(BaseModel):
    """Announced by a holder that found out that a newer claim has its run.

    Attributes:
        worker: who it is, for people: ``kernel 4121``.
        claim: the id of its claim, which is the older one.
        what: what it was about to write; empty if it learned of it while it wrote nothing.
    """

    model_config = ConfigDict(frozen=True, extra="ignore", defer_build=True)

    run: str
    worker: str
    claim: str
    what: str

    def encode(self) -> bytes:
        return self.model_dump_json().encode()


class Superseded(BaseModel):
    """Announced on a run's cancel subject: an earlier attempt is not wanted any more.

    Anything else there says that the run has ended.
    """

    model_config = ConfigDict(frozen=True, extra="ignore", defer_build=True)

    iteration: int
    attempt: int
    rolling_back: bool = False

    def encode(self) -> bytes:
        return self.model_dump_json().encode()


@dataclass(frozen=True, slots=True)
class Stalled:
    """A process listens and does not answer: the ack wait decides."""


async def ask_holder(connection: Connection, run: str, step: str) -> Holder | Stalled | None:
    try:
        answer = await connection.request(connection.names.holder(run, step), b"", SILENCE)
        return None if answer is None else Holder.model_validate_json(answer)
    except (TimeoutError, ValidationError):
        return Stalled()


async def living_holder(connection: Connection, run: RunSnapshot, *, wait: bool = True) -> str | None:
    """Return the process that holds a cell's run; None if there is none, or it is dead.

    One that does not answer may only stand still, and counts as living.

    Args:
        wait: whether one that may be reconnecting is given the time for it.
    """
    if run.book is None:
        return None
    while True:
        may_return = wait and await _may_return(connection, run)
        try:
            answer = await connection.request(connection.names.book(run.book), b"", SILENCE)
        except TimeoutError:
            return "a process that does not answer"
        if answer is not None or not may_return:
            return None if answer is None else answer.decode()
        await asyncio.sleep(ASK_AGAIN)


async def needs_caller(connection: Connection, run: RunSnapshot) -> bool:
    """Return whether a run goes on only when a script, request or cell enters it again."""
    if run.driver != "cell" or run.ended or run.suspended:
        return False
    return await living_holder(connection, run, wait=False) is None


Holding = Literal["idle", "left alone", "on its way", "abandoned", "held"]
"""Whether a run has a holder.

``idle``: it has none, and may be dispatched. ``left alone``: it waits, or is a cell's. ``on its way``: its task is out.
``abandoned``: its holder is dead. ``held``: its holder lives, or may live.
"""


async def holding_of(connection: Connection, run: RunSnapshot) -> Holding:
    """Return whether a run has a holder, and whether that one lives."""
    step = run.step
    if run.driver == "cell":
        # No task is ever sent for it: the cell that takes it over asks for itself.
        return "left alone"
    if step.status == "halted":
        return "idle"
    if step.status == "waiting":
        return "idle" if step.wait is None else "left alone"
    if await open_claim(connection, run) is None:
        if step.head is None and isinstance(await ask_holder(connection, run.run, run.step_name), Holder):
            return "held"  # by a handler that has not opened a journal, and may never do so
        return "abandoned" if await _taker_died(connection, run) else "on its way"
    while True:
        may_return = await _may_return(connection, run)
        if await ask_holder(connection, run.run, run.step_name) is not None:
            return "held"
        if not may_return:
            return "abandoned"
        await asyncio.sleep(ASK_AGAIN)
        if await open_claim(connection, run) is None:
            return "held"  # it is back, and has ended its turn


async def _may_return(connection: Connection, run: RunSnapshot) -> bool:
    """Return whether a run has a holder that may be missing only because it has not reconnected yet."""
    outages = connection.outages
    if not (outages.recent or outages.newcomer):
        return False
    claim = await open_claim(connection, run)
    life = connection.server_life
    return claim is not None and (outages.recent or claim.headers.get(SERVER, life) != life)


async def _taker_died(connection: Connection, run: RunSnapshot) -> bool:
    """Return whether the worker that took a run's task died before its claim.

    Then the run is dispatched at once, and not after the ack wait. A living worker answers from before it reads the
    run, and so learns of that later dispatch.
    """
    kind = run.type
    task = connection.names.task(kind, run.run, run.step_name, run.step.dispatch)
    if await connection.last(TASKS, task) is None or await ask_holder(connection, run.run, run.step_name) is not None:
        return False
    await asyncio.sleep(_TAKEN_SECONDS)
    if not await connection.fetching(TASKS, f"w-{kind}"):
        return False
    # A worker is free, so another one has taken the task: one that did so just now is given time to answer.
    await asyncio.sleep(_TAKEN_SECONDS)
    return (
        await connection.last(TASKS, task) is not None and await ask_holder(connection, run.run, run.step_name) is None
    )


async def open_claim(connection: Connection, run: RunSnapshot) -> Stored | None:
    """Return the newest claim, if it is of the run's current dispatch and still open."""
    step, subject = run.step, connection.names.journal(run.run, run.step_name)
    stored = await connection.last(JOURNAL, subject)
    if stored is None:
        return None
    tail = decode(stored.data, stored.seq)
    if isinstance(tail, Claim):
        return stored if tail.dispatch == step.dispatch else None
    if isinstance(tail, Commit | Pause) or (tail.kind in FENCING and tail.n == 0):
        return None
    # Any other record was written under the newest claim, and is its n-th: if no other run has written meanwhile,
    # that claim lies n before it.
    before = await connection.next(JOURNAL, subject, stored.seq - tail.n)
    claim = decode(before.data, before.seq) if before is not None else None
    if isinstance(claim, Claim) and claim.claim == tail.claim:
        return before if claim.dispatch == step.dispatch else None
    # A claim of the current dispatch came after the record whose event led to that dispatch: only those are read.
    after = step.accepted_seq or 0
    try:
        async for earlier in connection.read(JOURNAL, subject, start=after + 1, upto=stored.seq):
            record = decode(earlier.data, earlier.seq)
            if isinstance(record, Claim) and record.claim == tail.claim:
                return earlier if record.dispatch == step.dispatch else None
    except ShortRead as error:
        raise JournalUnavailable(f"the journal of run {run.run} cannot be read to its end yet: {error}") from error
    return None
