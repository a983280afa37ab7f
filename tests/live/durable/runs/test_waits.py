"""Durable waits of handlers: their wake conditions and validation (internals/runs.md, Pauses and waits)."""

import itertools
import time
from datetime import UTC, datetime, timedelta

import pytest
from support.deadlines import NEVER
from support.handler_runs import counting, snapshot, tasks, timers
from support.processes import wait_until

from agentbook import LoopBounds, ToolCall, handler, workflow
from agentbook.base.clock import SettableClock
from agentbook.base.errors import LimitReached, RunHalted


def test_ten_short_waits_fire_separately_and_report_the_timer(book):
    woken = []

    @handler("naps")
    async def naps(ctx):
        await ctx.journal()
        woken.append((ctx.woken, time.monotonic()))
        await (ctx.complete() if ctx.iteration == 10 else ctx.continue_(delay=0.1))

    book.start(naps).wait()
    assert [why for why, _ in woken] == [None, *["timer"] * 10]
    gaps = [later - earlier for (_, earlier), (_, later) in itertools.pairwise(woken)]
    assert all(gap > 0.09 for gap in gaps), gaps
    wait_until(lambda: timers(book) == 0)


def test_pause_resumes_the_same_attempt_and_replays_its_records(book):
    calls = []

    @handler("pausing")
    async def pausing(ctx):
        journal = await ctx.journal()

        async def look(call):
            calls.append(ctx.woken)
            return "seen"

        outcome = await journal.tool(ToolCall("look"), "safe", look)
        if ctx.woken is None:
            await ctx.pause(0.3)
        else:
            await ctx.complete([outcome.output, outcome.source, ctx.attempt, ctx.iteration, ctx.woken])

    assert book.start(pausing, run_id="r").wait() == ["seen", "replayed", 1, 0, "timer"]
    assert calls == [None]


@pytest.mark.rule("waits-need-no-process")
def test_a_waiting_run_keeps_no_holder_and_no_slot(new_book):
    book = new_book(concurrency=1)

    @handler("waits")
    async def waits(ctx):
        await ctx.journal()
        await (ctx.continue_(delay=3600) if ctx.iteration == 0 else ctx.complete())

    waiting = [book.start(waits, number) for number in range(20)]
    wait_until(lambda: all(run.status == "waiting" for run in waiting))
    wait_until(lambda: book.status()["holding"] == [])
    assert book.start(counting(True)).wait() == 3
    wait_until(lambda: timers(book) == 20)
    for run in waiting:
        run.cancel()
    wait_until(lambda: timers(book) == 0)


@pytest.mark.parametrize(
    ("wait", "said"),
    [
        ({"until": datetime(2030, 1, 1)}, "has no time zone"),
        ({"delay": 400_000_000}, "longer than ten years"),
        ({"until_input": "shout"}, "until_input 'shout'"),
        ({"until": datetime.now(UTC) + timedelta(days=5000)}, "longer than ten years"),
    ],
)
def test_invalid_wait_is_rejected_before_any_write(book, wait, said):
    @handler("wrong")
    async def wrong(ctx):
        await ctx.journal()
        await ctx.continue_(**wait)

    run = book.start(wrong)
    with pytest.raises(RunHalted, match=said):
        run.wait()
    assert snapshot(run).step.turns == 0


@pytest.mark.parametrize("wait", [{"delay": 0}, {"delay": -5}, {"until": datetime(2020, 1, 1, tzinfo=UTC)}])
def test_past_deadline_is_not_a_wait(book, wait):
    @handler("past")
    async def past(ctx):
        await ctx.journal()
        await (ctx.continue_(**wait) if ctx.iteration == 0 else ctx.complete(ctx.woken))

    assert book.start(past).wait() is None


def waiting_for(given):
    """A handler that waits once and completes with why it was woken."""

    @handler("waits")
    async def waits(ctx):
        await ctx.journal()
        if ctx.iteration:
            await ctx.place_inputs("steer")
            await ctx.place_inputs("follow_up")
            await ctx.complete(ctx.woken)
        else:
            await ctx.continue_(**{name: value() if callable(value) else value for name, value in given.items()})

    return waits


START = datetime(2026, 1, 1, tzinfo=UTC)
SOON = START + timedelta(minutes=1)


@pytest.mark.parametrize(
    "given", [{"delay": 60, "until_input": True}, {"until": SOON}, {"delay": NEVER, "until": SOON}]
)
def test_earliest_deadline_ends_a_wait(new_book, given):
    clock = SettableClock(START)
    run = new_book(clock=clock).start(waiting_for(given), run_id="r")
    wait_until(lambda: run.status == "waiting")
    assert datetime.fromisoformat(snapshot(run).step.wait.until) == SOON
    clock.set(SOON)
    assert run.wait() == "timer"


@pytest.mark.parametrize(
    ("given", "other", "mode"),
    [
        ({"until_input": True}, None, "steer"),
        ({"until_input": True, "delay": 3600}, None, "follow_up"),
        ({"until_input": "follow_up", "until": lambda: datetime.now(UTC) + timedelta(days=9)}, "steer", "follow_up"),
    ],
)
def test_input_of_a_listed_mode_ends_the_wait_and_cancels_its_timer(book, given, other, mode):
    run = book.start(waiting_for(given), run_id="r")
    wait_until(lambda: run.status == "waiting")
    say = {"steer": run.steer, "follow_up": run.follow_up}
    if other:
        say[other]("not for this")
        with pytest.raises(TimeoutError):
            run.wait(0.5)
        assert run.status == "waiting"
    say[mode]("go on")
    assert run.wait() == "input"
    wait_until(lambda: timers(book) == 0)
    wait_until(lambda: {each.state for each in run.inputs()} == {"done"})


def test_turn_resumes_after_each_of_several_pauses(book):
    woken = []

    @handler("pausing")
    async def pausing(ctx):
        await ctx.journal()
        woken.append((ctx.iteration, ctx.attempt, ctx.woken))
        await (ctx.pause(0.05) if len(woken) < 12 else ctx.complete())

    book.start(pausing).wait()
    assert woken == [(0, 1, None), *[(0, 1, "timer")] * 11]


def test_a_pause_with_nothing_to_wait_for_is_refused(book):
    @handler("pausing")
    async def pausing(ctx):
        await ctx.journal()
        await ctx.pause(-1)

    with pytest.raises(RunHalted, match=r"ctx\.pause\(\) needs something to wait for"):
        book.start(pausing).wait()


@pytest.mark.parametrize("journaled", [True, False])
def test_pause_until_a_past_deadline_ends_immediately(book, journaled):
    @handler("pausing")
    async def pausing(ctx):
        if journaled:
            await ctx.journal()
        if ctx.woken is None:
            await ctx.pause(until=datetime.now(UTC) - timedelta(hours=1))
        else:
            await ctx.complete(ctx.woken)

    assert book.start(pausing).wait() == "timer"


def test_resume_does_not_end_a_wait(book):
    run = book.start(waiting_for({"delay": 3600}))
    wait_until(lambda: run.status == "waiting" and timers(book))
    assert run.resume() == "viewing"
    assert run.status == "waiting"
    assert timers(book) == 1


@pytest.mark.rule("waiting-code-stays-suspended")
def test_code_changed_during_a_wait_is_replayed_from_the_start(book):
    def program(version):
        @workflow("asks")
        async def asks(run, _):
            await run.ask("ok", "Go on?")
            return version

        return asks

    run = book.start(program("old"))
    wait_until(lambda: run.status == "waiting")
    with pytest.warns(UserWarning, match="was redefined"):
        book.register(program("new"))
    run.resume()
    run.answer("ok", True)
    assert run.wait() == "new"


def test_closing_the_book_during_a_long_wait_keeps_the_wait(new_book, clock):
    first = new_book(clock=clock)
    flow = waiting_for({"delay": NEVER})
    run = first.start(flow, run_id="r")
    wait_until(lambda: run.status == "waiting")
    first.close()
    second = new_book(clock=clock)
    second.register(flow)
    assert second.get("r").status == "waiting"
    clock.advance(timedelta(seconds=NEVER))
    assert second.get("r").wait() == "timer"


def test_a_wait_that_outlasts_the_ack_wait_is_one_wait(new_book, clock):
    book = new_book(clock=clock, ack_wait=NEVER)
    begun = []

    @handler("waits")
    async def waits(ctx):
        await ctx.journal()
        begun.append(ctx.iteration)
        await (ctx.continue_(delay=2 * NEVER) if ctx.iteration == 0 else ctx.complete())

    run = book.start(waits)
    wait_until(lambda: run.status == "waiting")
    wait_until(lambda: tasks(book) == 0)  # nothing is left to redeliver
    clock.advance(timedelta(seconds=2 * NEVER))
    run.wait()
    assert begun == [0, 1]


def test_loop_delay_is_not_added_to_a_requested_wait(book):
    @handler("waits", loop=LoopBounds(loop_delay=NEVER))
    async def waits(ctx):
        await ctx.journal()
        await (ctx.continue_(delay=0.2) if ctx.iteration == 0 else ctx.complete())

    book.start(waits).wait()


@pytest.mark.parametrize("way", ["pause", "continue_"])
def test_timeout_keeps_running_during_a_wait(book, way):
    @handler("waits", timeout=0.6)
    async def waits(ctx):
        await ctx.journal()
        await getattr(ctx, way)(3600)

    run = book.start(waits)
    with pytest.raises(LimitReached, match=r"timeout of run .* is 0\.6 s"):
        run.wait()
    run.fail()
    wait_until(lambda: timers(book) == 0)
