"""Enforce the `timeout` and `max_duration` of an agent or workflow.

The holder enforces them, not the engine: only the holder knows when work started, and only it can let an unsafe call
finish before recording the timeout. Time spent waiting, queued for a worker or a model, in a stopped process, at a
breakpoint or in a server outage does not count toward `timeout`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import timedelta

from agentbook.agents.worker.turn import Turn
from agentbook.base.concurrency import stop_tasks
from agentbook.base.errors import HaltSignal
from agentbook.durable.calls.debugging import debugged_time
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.records import Commit, Pause, timestamp
from agentbook.durable.runs import control, storage
from agentbook.durable.runs.events import Dispatch
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.durable.runs.timers import now_of
from agentbook.durable.runs.transitions import out_of_time, overrun_of, timeout_error
from agentbook.durable.runs.wake_conditions import time_limit
from agentbook.jetstream.client.connection import Connection

_POLL_INTERVAL = 0.02


class Stopwatch:
    """Measures the time during which a holder was able to work."""

    def __init__(self, connection: Connection, turn: Turn | None = None) -> None:
        self._connection = connection
        self._slots = None if turn is None else turn.budget.slots
        self._lost_before = self._lost()
        self._started = connection.clock.now()

    @property
    def started(self) -> str:
        """The start time (RFC 3339 UTC), moved forward by the time in which the holder was unable to work."""
        return timestamp(self._started + timedelta(seconds=self._lost() - self._lost_before))

    def _lost(self) -> float:
        lost = self._connection.server_clock.lost() + debugged_time.seconds
        if self._slots is not None:
            lost += self._slots.seconds_queued
        return lost


async def in_time(turn: Turn, work: Callable[[], Coroutine[object, object, None]]) -> None:
    watch = Stopwatch(turn.connection, turn)
    limit = time_limit(turn.task.snapshot, watch.started)
    if limit is None:
        await work()
        return
    deadline, name = limit
    if not turn.code.started and deadline <= turn.connection.clock.now():
        await turn.journal()  # the limit expired in the queue, so start nothing
        await _end_turn(turn, turn.task.snapshot, name)
    working = asyncio.create_task(work())
    clock = asyncio.create_task(_time_over(turn, watch))
    try:
        await asyncio.wait({working, clock}, return_when=asyncio.FIRST_COMPLETED)
        if not working.done():
            over = clock.result()
            if over is not None:
                await _end_turn(turn, *over)
        await working
    finally:
        await stop_tasks(clock, working)  # an exception that ends the turn is already propagating


async def _time_over(turn: Turn, watch: Stopwatch) -> tuple[RunSnapshot, str] | None:
    """Wait until a limit expires. Return the snapshot and the limit's name, or None if the limit was lifted."""
    connection = turn.connection
    run = turn.task.snapshot
    passed = False
    while limit := time_limit(run, watch.started):
        deadline, name = limit
        left = (deadline - connection.clock.now()).total_seconds()
        if left > 0:
            passed = False
            with suppress(TimeoutError):
                async with asyncio.timeout(max(left, _POLL_INTERVAL)):  # the clock may be set back meanwhile
                    await connection.clock.wait_until(deadline)
            continue
        if passed:
            while turn.claim.id is None:  # noqa: ASYNC110 - the work claims first of all
                await asyncio.sleep(_POLL_INTERVAL)
            return run, name
        for writer in turn.writers():
            await writer.wait_for_append()  # the time lost to a slow append is known only once the append finishes
        current = await storage.load(connection, turn.run)
        passed = True
        if current is None or current.snapshot.ended:
            break
        run = current.snapshot
    return None


async def _end_turn(turn: Turn, run: RunSnapshot, limit: str) -> None:
    writers = turn.writers()
    over, cause = overrun_of(run, limit, now_of(turn.connection))
    head = writers[0].fold.head or 0
    if limit == "timeout" and run.step.has_retry:
        last = Commit(action="fail", error=timeout_error(run.step), retriable=True, reason=limit, head=head)
    else:
        # A pause uses up no attempt, so recorded calls are reused once the limit is raised.
        last = Pause(reason="parked", cause=cause, over=over, head=head)
    async with grace_period(writers, turn.connection.settings.grace_period):
        ended = await turn.end_with(last)
    if ended is not None:
        if isinstance(last, Pause):
            turn.events.halted_by = HaltSignal(turn.run, cause, over=over)
        raise ended


async def end_if_overdue(connection: Connection, run: RunSnapshot, dispatch: Dispatch, watch: Stopwatch) -> None:
    """Time out a run from the service loop, in case user code is blocking the holder's loop."""
    claimed = watch.started
    limit = time_limit(run, claimed)
    if limit is None:
        return
    deadline, name = limit
    overdue = deadline + timedelta(seconds=2 * connection.settings.grace_period)
    if connection.clock.now() < connection.server_clock.extend(overdue, since=deadline):
        return

    def timed_out(run: RunSnapshot) -> RunSnapshot:
        step = run.step
        is_same_turn = (step.dispatch, step.iteration) == (dispatch.dispatch, dispatch.iteration)
        if step.status != "running" or not is_same_turn or time_limit(run, claimed) != limit:
            return run
        return out_of_time(run, name, now_of(connection))

    await control.change(connection, run.run, timed_out)


@asynccontextmanager
async def grace_period(writers: Sequence[Writer], seconds: float) -> AsyncGenerator[None]:
    """Block new calls, and wait up to `seconds` for unsafe calls in flight. `writers[0]` must be the turn's own."""
    with writers[0].closing():
        for writer in writers:
            await writer.wait_for_append()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                for writer in writers:
                    await writer.wait_for_unsafe_calls()
        yield


def has_unsafe_call(writers: Sequence[Writer]) -> bool:
    """Return True if one of the writers has an unsafe call in flight. Thread-safe."""
    return any(writer.ended_by is None and writer.fold.has_unsafe_in_flight() for writer in writers)
