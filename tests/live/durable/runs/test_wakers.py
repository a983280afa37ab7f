"""Waits on a custom clock, so that a test can skip a week (internals/calls.md, Sleep)."""

import threading
from datetime import UTC, datetime, timedelta

import pytest
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import LoopBounds, MemoryWaker, RetryPolicy, SettableClock, handler, workflow
from agentbook import open as open_book
from agentbook.base.errors import ConfigError, LimitReached
from agentbook.book.run import snapshot_of

START = datetime(2026, 1, 1, tzinfo=UTC)
WEEK = timedelta(days=7)


@pytest.fixture
def clock():
    return SettableClock(START)


@pytest.fixture
def timed(agentbook_settings, clock):
    with open_book(settings=agentbook_settings, clock=clock) as book:
        yield book


@workflow("sleeper")
async def sleeper(run, _):
    await run.sleep("a week", WEEK)
    return await run.step("late", lambda: "slept")


def test_a_week_passes_when_the_clock_is_set_and_not_before(timed, clock):
    run = timed.start(sleeper, run_id="r")
    wait_until(lambda: run.status == "waiting")
    assert run.journal()[1].wake_at == "2026-01-08T00:00:00.000Z"
    clock.advance(WEEK - timedelta(seconds=1))
    with pytest.raises(TimeoutError):
        run.wait(0.5)
    assert run.status == "waiting"
    clock.advance(timedelta(seconds=1))
    assert run.wait() == "slept"


def test_every_view_uses_the_custom_clock(timed, clock):
    run = timed.start(sleeper, run_id="r")
    wait_until(lambda: run.status == "waiting")
    clock.advance(WEEK)
    assert run.wait() == "slept"
    assert {record.at[:10] for record in run.journal()} == {"2026-01-01", "2026-01-08"}
    assert "sleep 168 h 0 min, until 2026-01-08" in str(run.timeline)


def test_wait_continues_in_the_next_book_with_its_own_waker(agentbook_settings, clock):
    with open_book(settings=agentbook_settings, clock=clock) as book:
        run = book.start(sleeper, run_id="r")
        wait_until(lambda: run.status == "waiting")
        clock.advance(WEEK / 2)
    later = SettableClock(clock.now())
    with open_book(settings=agentbook_settings, waker=MemoryWaker(later)) as book:
        book.register(sleeper)
        run = book.get("r")
        later.advance(WEEK / 2 - timedelta(seconds=1))
        with pytest.raises(TimeoutError):
            run.wait(0.5)
        later.advance(timedelta(seconds=1))
        assert run.wait() == "slept"
        assert run.check()


def test_expired_wait_ends_when_the_next_book_opens(agentbook_settings, clock):
    with open_book(settings=agentbook_settings, clock=clock) as book:
        run = book.start(sleeper, run_id="r")
        wait_until(lambda: run.status == "waiting")
    with open_book(settings=agentbook_settings, clock=SettableClock(START + 2 * WEEK)) as book:
        book.register(sleeper)
        assert book.get("r").wait() == "slept"


def test_earlier_input_ends_the_wait_and_its_timer_is_ignored(timed, clock):
    turns = []

    @handler("listens")
    async def listens(ctx):
        await ctx.journal()
        turns.append(ctx.woken)
        said = await ctx.place_inputs("steer")
        if ctx.iteration == 2:
            await ctx.complete(turns)
        elif said or ctx.iteration == 0:
            await ctx.continue_(delay=WEEK if ctx.iteration == 0 else 2 * WEEK, until_input=True)

    run = timed.start(listens, run_id="r")
    wait_until(lambda: run.status == "waiting")
    run.steer("now")
    wait_until(lambda: run.status == "waiting" and len(turns) == 2)
    clock.advance(WEEK)
    with pytest.raises(TimeoutError):
        run.wait(0.5)
    clock.advance(WEEK)
    assert run.wait() == [None, "input", "timer"]


def test_retries_timeouts_and_limits_use_the_same_clock(timed, clock):
    inside, tries = threading.Event(), []

    @handler("slow", timeout=3600, retry=RetryPolicy(max_attempts=2, delay=600), loop=LoopBounds(max_duration=36_000))
    async def slow(ctx):
        await ctx.journal()
        tries.append(ctx.attempt)
        inside.set()
        if ctx.attempt == 1:
            await ctx.pause(timedelta(days=1))
        else:
            await ctx.pause(timedelta(days=2))

    run = timed.start(slow, run_id="r")
    assert inside.wait(DEADLINE)
    wait_until(lambda: run.status == "waiting")
    clock.advance(timedelta(hours=1))
    wait_until(lambda: "retry" in str(snapshot_of(run).step.waits_for))
    assert tries == [1]
    clock.advance(timedelta(minutes=10))
    wait_until(lambda: tries == [1, 2])
    wait_until(lambda: run.status == "waiting")
    clock.advance(timedelta(hours=9))
    with pytest.raises(LimitReached) as halted:
        run.wait()
    assert halted.value.reason in ("max_duration", "timeout")


def test_run_cancelled_during_a_sleep_stays_cancelled(timed, clock):
    run = timed.start(sleeper, run_id="r")
    wait_until(lambda: run.status == "waiting")
    run.cancel()
    clock.advance(2 * WEEK)
    wait_until(lambda: run.status == "cancelled")
    assert timed.start(sleeper, run_id="other").status in ("running", "waiting")


def test_naive_clock_and_second_clock_are_rejected(agentbook_settings, clock):
    with pytest.raises(ValueError, match="zone"):
        SettableClock(datetime(2026, 1, 1))
    with pytest.raises(ConfigError, match="MemoryWaker"):
        open_book(settings=agentbook_settings, clock=clock, waker=MemoryWaker(clock))
