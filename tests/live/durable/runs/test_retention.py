"""Purged runs are not resurrected by their timers, waits or retries."""

import asyncio
import threading
from datetime import UTC, datetime, timedelta

import pytest
from support.deadlines import DEADLINE
from support.handler_runs import counting, timers
from support.processes import wait_until

from agentbook import LoopBounds, MemoryWaker, RetryPolicy, SettableClock, handler
from agentbook.base.errors import RunEnded, UsageError
from agentbook.book.run import snapshot_of
from agentbook.durable.runs import storage
from agentbook.durable.runs.events import StepEvent
from agentbook.durable.runs.timers import arm_timers, use
from agentbook.durable.runs.wake_conditions import Wake
from agentbook.jetstream.client.streams import DEAD, HISTORY, INPUTS, JOURNAL, MEMO, RUNS, TASKS, TIMERS

LONG_AGO = "2020-01-01T00:00:00.000Z"


def left(book):
    """Return the run's remaining messages in every stream."""
    names = book.core.connection.names
    subjects = {
        JOURNAL: names.subject("journal", "r", ">"),
        HISTORY: names.history("r"),
        MEMO: names.memo("r", "*"),
        TASKS: names.task("*", "r", "*", "*"),
        INPUTS: names.subject("input", "r", ">"),
        DEAD: names.dead("r"),
        RUNS: names.run("r"),
    }
    held = {
        base: book.core.service.call(book.core.connection.count, base, subject) for base, subject in subjects.items()
    }
    timed = [names.subject(kind, "r", ">") for kind in ("timer", "wake")]
    held[TIMERS] = sum(book.core.service.call(book.core.connection.count, TIMERS, subject) for subject in timed)
    return {base: count for base, count in held.items() if count}


@handler("waits")
async def waits(ctx):
    await ctx.journal()
    await (ctx.continue_(delay=3600, until_input=True) if ctx.iteration == 0 else ctx.complete())


@handler("fails", retry=RetryPolicy(delay=3600, max_delay=3600))
async def fails(ctx):
    raise RuntimeError("no")


@handler("paused", timeout=3600, loop=LoopBounds(max_duration=7200))
async def paused(ctx):
    await ctx.pause(3600)


KINDS = {
    "a wait": waits,
    "a pause before a retry": fails,
    "a pause with bounds, without a journal": paused,
}


@pytest.mark.parametrize("kind", KINDS)
def test_purged_run_leaves_no_timer_and_ignores_a_late_wake(book, kind):
    run = book.start(KINDS[kind], run_id="r")
    wait_until(lambda: run.status == "waiting" and timers(book))
    dispatch = snapshot_of(run).step.dispatch
    stale = book.core.call(storage.load, "r")
    run.cancel()
    # A stalled engine arms the timers of an outdated snapshot.
    book.core.call(arm_timers, stale.snapshot)
    assert TIMERS in left(book)
    book.purge("r")
    gone = {base: count for base, count in left(book).items() if base not in (JOURNAL, RUNS)}
    assert gone == {}
    # A wake that fired at the last moment, and an event that a stalled holder sent.
    names = book.core.connection.names
    for purpose in ("wait", "retry", "timeout", "duration"):
        wake = Wake(run="r", step="main", purpose=purpose, dispatch=dispatch, until=LONG_AGO)
        book.core.service.call(book.core.connection.publish, names.wake("r", "main"), wake.encode())
    event = StepEvent(type="step.completed", run="r", step="main", iteration=0, attempt=1, dispatch=dispatch)
    book.core.service.call(book.core.connection.publish, names.event("r"), event.encode())
    assert book.start(counting(True)).wait() == 3  # the engine has seen what came before
    wait_until(lambda: book.core.service.call(book.core.connection.count, TIMERS, names.subject("wake", "r", ">")) == 0)
    assert run.status == "purged"
    assert book.core.service.call(book.core.connection.count, TASKS, names.task("*", "r", "*", "*")) == 0
    with pytest.raises(RunEnded, match="purged"):
        book.start(KINDS[kind], run_id="r")
    assert timers(book) == 0


def test_a_run_that_waits_is_not_purged(book):
    run = book.start(waits, run_id="r")
    wait_until(lambda: run.status == "waiting" and timers(book))
    with pytest.raises(UsageError, match="is waiting"):
        book.purge("r")
    assert run.status == "waiting"
    assert timers(book) == 1
    run.cancel()


def test_stalled_handler_without_a_journal_cannot_resurrect_a_purged_run(book, monkeypatch):
    started, gate, ended = threading.Event(), threading.Event(), threading.Event()

    @handler("stalls")
    async def stalls(ctx):
        started.set()
        monkeypatch.setattr(type(ctx._target), "stop", lambda *_: None)  # the holder receives no notifications
        while not gate.is_set():
            try:
                await asyncio.sleep(0.02)
            except asyncio.CancelledError:
                asyncio.current_task().uncancel()
        try:
            await ctx.continue_(delay=3600)
        finally:
            ended.set()

    run = book.start(stalls, run_id="r")
    assert started.wait(DEADLINE)
    run.cancel()
    book.purge("r")
    gate.set()
    assert ended.wait(DEADLINE)
    assert book.start(counting(True)).wait() == 3
    assert run.status == "purged"
    assert timers(book) == 0
    assert TASKS not in left(book)


@pytest.mark.parametrize("days", [-90, 90])
def test_run_age_uses_the_server_clock(book, days):
    clock = SettableClock(datetime.now(UTC) + timedelta(days=days))
    use(book.core.connection, MemoryWaker(clock))
    run = book.start(counting(True), run_id="r")
    run.wait()
    clock.advance(timedelta(days=90))
    assert book.prune(timedelta(days=30)) == []
    book.core.service.call(book.core.engine.repair.look, book.core.connection.server_clock.now())
    assert run.status == "completed"
    assert book.prune(0) == ["r"]


def test_prune_spares_waiting_and_recently_ended_runs(book):
    old, young = book.start(counting(True), run_id="old"), book.start(counting(True), 1, run_id="young")
    waiting = book.start(waits, run_id="w")
    old.wait()
    young.wait()
    wait_until(lambda: waiting.status == "waiting")
    assert book.prune(timedelta(days=1)) == []
    assert set(book.prune(0, dry_run=True)) == {"old", "young"}
    assert [run.status for run in (old, young, waiting)] == ["completed", "completed", "waiting"]
    assert set(book.prune(0)) == {"old", "young"}
    assert [run.status for run in (old, young, waiting)] == ["purged", "purged", "waiting"]
    waiting.cancel()
