"""Late results: what an unsafe call returns after a timeout, a stop, `cancel()` or `close()` has left it unknown.

Python cannot stop a thread, so a plain function may still succeed. Its value is recorded as the call's resolution,
with the same compare-and-swap as an operator's, once no process is working on the run. If the call was resolved first,
or a successor has continued without the value, nothing is written and the conflict is reported (internals/calls.md,
Late results).

Each result has a thread and a connection of its own, because its book may be closed by now.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from contextlib import suppress

from pydantic import JsonValue

from agentbook.base import codec
from agentbook.base.errors import AgentbookError, RunNotFound, Signal
from agentbook.base.ids import new_claim_id, root_of
from agentbook.base.notices import notify
from agentbook.durable.calls.journal_services import LateResult
from agentbook.durable.journal.fenced_writer import Place, TailMoved, Writer
from agentbook.durable.journal.fold import Fold, PastCall
from agentbook.durable.journal.reader import FoldCache, read_fold, read_journal
from agentbook.durable.journal.records import Claim, Commit, Pause, Resolution, StepError, Stopped, ToolResult
from agentbook.durable.journal.unknown_outcomes import LATE_RESULT, Call, Start, halt_pause, open_halts, started_calls
from agentbook.durable.runs import storage
from agentbook.durable.runs.answers import resume_resolved
from agentbook.durable.runs.consumer import SERVER_ERRORS
from agentbook.durable.runs.copied_calls import resolve_copies, runs_with_copies
from agentbook.durable.runs.halted_duplicates import resume_duplicates_of
from agentbook.durable.runs.liveness import ask_holder
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.durable.runs.unresolved_calls import review
from agentbook.jetstream.client.connection import Connection, connect

log = logging.getLogger(__name__)

_MAX_POLL_INTERVAL = 1.0


class _Conflict(AgentbookError):
    """The journal has moved past the call, so its result cannot be recorded."""


def record_late_result(connection: Connection, loop: asyncio.AbstractEventLoop, late: LateResult) -> None:
    """Record a late result in the background.

    Thread-safe. `connection` and `loop` are the turn's, and may be closed.
    """

    redactor = late.writer.redactor

    async def record() -> None:
        own = await connect(connection.target, connection.settings)
        try:
            await own.read_clock()
            await _record(own, loop, late)
            await _tell_other_runs(own, root_of(late.start.run))
        finally:
            await own.close()

    def work() -> None:
        redactor.activate()
        try:
            asyncio.run(record())
        except (Exception, Signal) as error:  # noqa: BLE001 - this thread has no caller, so every failure is reported
            notify(
                log,
                f"Conflict in run {late.start.run}: {late.start.name} returned "
                f"{redactor.text(repr(late.value)):.200} late, and the result was not recorded: {error}. "
                "The call did happen: check that its effect was not repeated or left uncompensated.",
            )

    threading.Thread(target=work, name="agentbook-late-result", daemon=True).start()


async def _record(connection: Connection, loop: asyncio.AbstractEventLoop, late: LateResult) -> None:
    start = late.start
    writer = late.writer
    interval = 0.02
    may_be_fenced = True
    encoded = codec.encode(late.value, f"the result of {start.name}")
    resolution = Resolution(of=start.seq, outcome="happened", value=encoded, by=LATE_RESULT)
    value = writer.redactor.value(encoded)
    while True:
        root = await _snapshot(connection, root_of(start.run))
        run = await _snapshot(connection, start.run)
        fold = await read_fold(connection, start.run, start.step, None, FoldCache())
        if not _needs_result(fold, start.seq, value):
            return
        is_cancelled = root.final is not None or run.final is not None
        if may_be_fenced and _has_continued(fold, start.seq, cancelled=is_cancelled):
            if await _was_taken_over(connection, root, start):
                raise _Conflict("another holder has taken the run over, and has continued without it")
            may_be_fenced = False
        if await _is_idle(connection, root, fold, start.claim):
            if await _append(connection, run, fold, resolution, writer):
                return
        elif run.is_block and fold.fence == writer.claim and not (fold.closed_by or late.in_flight()):
            # A block keeps its claim while a step is halted, and another writer would fence it.
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(writer.append(resolution), loop))
            return
        await asyncio.sleep(interval)
        interval = min(1.5 * interval, _MAX_POLL_INTERVAL)


async def _tell_other_runs(connection: Connection, root: str) -> None:
    """Update what depends on a resolved call: its run's warning, the duplicates of its key, and its copies."""
    with suppress(AgentbookError, *SERVER_ERRORS):  # the result itself is stored, so this is no conflict
        await review(connection, root)
        await resume_duplicates_of(connection, root)
        for later in await runs_with_copies(connection, root):
            while True:
                if await resolve_copies(connection, await _snapshot(connection, later.run)):
                    break
                await asyncio.sleep(_MAX_POLL_INTERVAL)


async def _snapshot(connection: Connection, run: str) -> RunSnapshot:
    current = await storage.load(connection, run)
    if current is None:
        raise RunNotFound(f"run {run} no longer exists")
    return current.snapshot


def _needs_result(fold: Fold, start: int, value: JsonValue) -> bool:
    """Return True if the call that started at `start` is still unknown, False if it is resolved with this value.

    Raises:
        _Conflict: the call was resolved differently, or has another outcome.
    """
    calls = _started_at(fold, start)
    earlier = calls[0].resolution if calls else None
    if earlier is not None:
        if earlier.outcome == "happened" and codec.same(earlier.value, value):
            return False
        raise _Conflict(f"{earlier.by} has already resolved the call differently ({earlier.outcome})")
    if not calls or not calls[0].outcome_unknown:
        raise _Conflict("the run has continued without it")
    return True


def _started_at(fold: Fold, start: int) -> list[Call]:
    calls: list[Call] = [call for call in started_calls(fold) if call.intent and call.intent.seq == start]
    return calls + [step for step in fold.facts.steps.values() if step.marker and step.marker.seq == start]


def _has_continued(fold: Fold, start: int, *, cancelled: bool) -> bool:
    """Return whether the run has continued without a call's outcome. In a `cancelled` run, no model reads of it."""
    model_was_told = not cancelled and any(map(_is_reported, _started_at(fold, start)))
    turn_ended = isinstance(fold.closed_by, Commit) and fold.closed_by.advancing
    return model_was_told or turn_ended


async def _was_taken_over(connection: Connection, root: RunSnapshot, start: Start) -> bool:
    """Return True if a new claim came before the call's holder had given up the call or ended its own claim."""
    records = await read_journal(connection, start.run, start.step, start=start.seq)
    if start.run != root.run:  # only the root's journal records a stop
        records += await read_journal(connection, root.run, root.step_name, start=start.seq)
    for record in sorted(records, key=lambda record: record.seq):
        match record:
            case Claim(in_place=False):
                return True
            case Commit() | Pause() | Stopped():
                return False
            case ToolResult() if record.intent == start.seq:
                return False
            case StepError() if record.name == start.name:
                return False
            case _:
                pass
    return False


def _is_reported(call: Call) -> bool:
    if isinstance(call, PastCall):
        return bool(call.result)
    return bool(call.interruption)


async def _is_idle(connection: Connection, root: RunSnapshot, fold: Fold, claim: str) -> bool:
    """Return True if no worker is using the journal or is about to. `claim` is the id of the late call's claim."""
    if fold.closed_by is not None:
        return root.is_block or root.status not in ("running", "rolling_back")
    if fold.holder is not None and fold.holder.claim != claim and not root.ended:
        return False
    return await ask_holder(connection, root.run, root.step_name) is None


async def _append(connection: Connection, run: RunSnapshot, fold: Fold, resolution: Resolution, old: Writer) -> bool:
    """Append the resolution under a new claim. Return False if the journal has changed since `fold` was read."""
    assert fold.holder is not None, "the call was made under a claim"
    place = Place(run.run, fold.holder.step, fold.iteration, fold.holder.attempt)
    deadline = connection.settings.append_deadline
    writer = Writer(connection, place, new_claim_id(), fold, deadline=deadline, redactor=old.redactor)
    try:
        stored = await writer.append_claim(resolution, what="a late result")
    except TailMoved:
        return False
    assert isinstance(stored, Resolution)
    if halt_pause(fold) is not None and not open_halts(fold) and not run.ended:
        await resume_resolved(connection, run, stored)
    return True
