"""Handlers on a real server, with a journal and without one."""

import asyncio
import contextlib
import threading
from datetime import timedelta

import pytest
from support.deadlines import DEADLINE, NEVER
from support.handler_runs import counting, snapshot, tasks
from support.processes import wait_until

import agentbook
from agentbook import RetryPolicy, ToolCall, handler
from agentbook.base.errors import ConfigError, RunFailed, RunHalted
from agentbook.live_views.followers import LiveRun, LiveTimeline


@pytest.mark.parametrize("journaled", [True, False])
def test_a_handler_goes_from_turn_to_turn_with_its_checkpoint(book, journaled):
    run = book.start(counting(journaled), run_id="r")
    assert run.wait() == 3
    assert snapshot(run).step.turns == 3
    assert bool(run.journal()) is journaled


def test_a_handler_without_a_journal_repeats_its_turn_and_nothing_else(book):
    seen = []

    @handler("flaky", retry=RetryPolicy(max_attempts=2, delay=0))
    async def flaky(ctx):
        seen.append((ctx.iteration, ctx.attempt))
        ctx.checkpoint((await ctx.load_checkpoint() or 0) + 1)
        if ctx.iteration == 1 and ctx.attempt == 1:
            raise RuntimeError("no")
        await (ctx.continue_() if ctx.iteration < 2 else ctx.complete(await ctx.load_checkpoint()))

    assert book.start(flaky).wait() == 3
    assert seen == [(0, 1), (1, 1), (1, 2), (2, 1)]


def test_the_state_of_a_handler_without_a_journal_is_capped_and_the_error_says_what_to_do(new_book):
    book = new_book(loop_state_max_bytes=1000)

    @handler("large")
    async def large(ctx):
        ctx.checkpoint("x" * 2000)
        await ctx.continue_()

    with pytest.raises(RunHalted, match=r"is 2,\d+ bytes, but loop_state_max_bytes accepts 1,000.\s.*ctx\.journal\(\)"):
        book.start(large).wait()


def test_a_journal_cannot_be_opened_after_the_first_turn(book):
    @handler("late")
    async def late(ctx):
        if ctx.iteration == 1:
            await ctx.journal()
        await ctx.continue_()

    with pytest.raises(RunHalted, match="turns without a journal"):
        book.start(late).wait()


def test_a_handler_that_does_not_end_its_turn_halts_with_an_explanation(book):
    @handler("silent")
    async def silent(ctx):
        pass

    with pytest.raises(RunHalted, match="returned without calling complete"):
        book.start(silent).wait()


def test_a_turn_without_a_journal_that_is_taken_over_is_repeated_and_its_first_end_is_dropped(book):
    began, gate, begun = threading.Event(), threading.Event(), []

    @handler("held")
    async def held(ctx):
        begun.append((ctx.iteration, ctx.attempt))
        first = len(begun) == 1
        if first:
            began.set()
            await asyncio.to_thread(gate.wait, DEADLINE)
        await ctx.complete("first" if first else "second")

    run = book.start(held, run_id="r")
    assert began.wait(DEADLINE)
    run.resume(force=True)
    assert run.wait() == "second"
    gate.set()
    wait_until(lambda: book.status()["holding"] == [])
    assert (run.status, run.wait()) == ("completed", "second")
    assert begun == [(0, 1), (0, 1)]


@pytest.mark.parametrize("journaled", [True, False])
def test_the_state_is_kept_over_a_wait_and_over_a_pause(book, journaled):
    @handler("keeps")
    async def keeps(ctx):
        if journaled:
            await ctx.journal()
        seen = await ctx.load_checkpoint() or []
        ctx.checkpoint([*seen, [ctx.iteration, ctx.woken]])
        if ctx.iteration == 0:
            await ctx.continue_(delay=0.2)
        elif ctx.iteration == 1 and ctx.woken == "timer" and len(seen) == 1:
            await ctx.continue_()
        else:
            await ctx.complete([*seen, [ctx.iteration, ctx.woken]])

    assert book.start(keeps).wait() == [[0, None], [1, "timer"], [2, None]]


@pytest.mark.parametrize("journaled", [True, False])
def test_a_turn_ends_once(book, journaled):
    refused = []

    @handler("twice")
    async def twice(ctx):
        if journaled:
            await ctx.journal()
        await ctx.complete("once")
        for more in (lambda: ctx.complete("again"), ctx.continue_, lambda: ctx.fail("no"), lambda: ctx.pause(5)):
            try:
                await more()
            except Exception as error:  # noqa: BLE001 - the test looks at it
                refused.append(type(error).__name__)

    run = book.start(twice)
    assert run.wait() == "once"
    wait_until(lambda: len(refused) == 4)
    assert run.status == "completed"
    assert refused == ["UsageError"] * 4


@pytest.mark.parametrize("journaled", [True, False])
def test_an_unserializable_state_halts_the_turn_and_names_the_field(book, journaled):
    @handler("lambda")
    async def unstorable(ctx):
        if journaled:
            await ctx.journal()
        ctx.checkpoint({"history": [1, {"call": lambda: None}]})
        await ctx.continue_()

    run = book.start(unstorable)
    with pytest.raises(RunHalted, match=r"state\.history\[1\]\.call"):
        run.wait()
    assert snapshot(run).step.turns == 0


def test_a_handler_receives_the_input_and_position_of_its_run(book):
    seen = []

    @handler("looks")
    async def looks(ctx):
        seen.append((ctx.input, ctx.run, ctx.step, ctx.iteration, ctx.attempt, ctx.cancelled))
        await ctx.complete()

    book.start(looks, {"order": 42}, run_id="r").wait()
    assert seen == [({"order": 42}, "r", "main", 0, 1, False)]


@pytest.mark.parametrize("journaled", [True, False])
@pytest.mark.parametrize("way", ["continue_", "pause"])
def test_a_turn_that_raises_after_its_end_is_not_called_again(new_book, clock, journaled, way):
    book = new_book(clock=clock, ack_wait=NEVER)
    begun = []

    @handler("raises")
    async def raises(ctx):
        if journaled:
            await ctx.journal()
        begun.append((ctx.iteration, ctx.woken))
        if ctx.woken:
            await ctx.complete("done")
            return
        await getattr(ctx, way)(delay=NEVER)
        raise RuntimeError("late")

    run = book.start(raises)
    wait_until(lambda: run.status == "waiting")
    wait_until(lambda: tasks(book) == 0)  # nothing is left to redeliver
    clock.advance(timedelta(seconds=NEVER))
    assert run.wait() == "done"
    assert begun == [(0, None), (1 if way == "continue_" else 0, "timer")]


@pytest.mark.parametrize("journaled", [True, False])
@pytest.mark.parametrize("said", ["half of a pair: \ud800", "x" * 3_000_000], ids=["surrogate", "3 MB"])
def test_fail_records_any_kind_of_error_argument(book, journaled, said):
    attempts = []

    @handler("fails", retry=RetryPolicy(max_attempts=2, delay=0))
    async def fails(ctx):
        if journaled:
            await ctx.journal()
        attempts.append(ctx.attempt)
        await ctx.fail(said, retriable=False)

    run = book.start(fails)
    with pytest.raises(RunFailed, match=r"failed: Error: (half of a pair: \\ud800|xxxx.*more characters)"):
        run.wait()
    assert attempts == [1]


def test_an_infinite_retry_after_is_rejected(book):
    @handler("fails")
    async def fails(ctx):
        await ctx.fail("no", retry_after=float("inf"))

    with pytest.raises(RunHalted, match="Invalid retry_after=inf"):
        book.start(fails).wait()


@pytest.mark.parametrize("seconds", [0, float("nan"), 1e12])
def test_an_invalid_timeout_is_rejected(seconds):
    with pytest.raises(ConfigError, match="timeout must be a positive number of seconds, at most ten years"):
        handler("h", timeout=seconds)


@pytest.mark.parametrize("journaled", [True, False])
@pytest.mark.parametrize("way", ["complete", "continue_", "pause", "fail"])
@pytest.mark.parametrize("seconds", [1e-7, 1e-3])
def test_a_turn_ends_once_if_a_user_timeout_interrupts_its_commit(book, journaled, way, seconds):
    given = {"complete": ("first",), "continue_": (0.1,), "pause": (0.1,), "fail": ("first",)}[way]

    @handler("limits")
    async def limits(ctx):
        if journaled:
            await ctx.journal()
        if ctx.woken:
            await ctx.complete("woken")
            return
        try:
            await asyncio.wait_for(getattr(ctx, way)(*given), seconds)
        finally:
            await ctx.complete("second")

    run = book.start(limits, run_id="r")
    with contextlib.suppress(RunFailed):
        assert run.wait() in ("first", "second", "woken")
    turns = [(record.iteration, record.attempt) for record in run.journal() if record.kind == "commit"]
    assert len(turns) == len(set(turns))  # the fixture's audit checks the rest


@pytest.mark.parametrize("journaled", [True, False])
def test_a_handler_that_cancels_its_own_task_fails_its_attempt(book, journaled):
    attempts = []

    @handler("cancels", retry=RetryPolicy(max_attempts=2, delay=0))
    async def cancels(ctx):
        if journaled:
            await ctx.journal()
        attempts.append(ctx.attempt)
        asyncio.current_task().cancel()
        await asyncio.sleep(NEVER)

    with pytest.raises(RunFailed, match="CancelledError"):
        book.start(cancels).wait()
    assert attempts == [1, 2]


@pytest.mark.parametrize("journaled", [True, False])
def test_the_end_of_another_run_does_not_end_this_one(book, journaled):
    other = book.start(counting(False), run_id="other")
    other.wait()

    @handler("steers")
    async def steers(ctx):
        if journaled:
            await ctx.journal()
        await asyncio.to_thread(other.steer, "are you there?")

    with pytest.raises(RunHalted, match="RunEnded: Run other is completed"):
        book.start(steers).wait()


def test_a_call_that_a_handler_cancels_has_an_outcome_when_the_turn_ends(book):
    @handler("limits")
    async def limits(ctx):
        journal = await ctx.journal()

        async def long(call):
            limit.reschedule(0)
            await asyncio.sleep(NEVER)

        for replay in ("safe", "unsafe"):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None) as limit:
                    await journal.tool(ToolCall("long", {}), replay, long)
        await ctx.complete("went on")

    run = book.start(limits, run_id="r")
    assert run.wait() == "went on"
    safe, unsafe = [record for record in run.journal() if record.kind == "tool.result"]
    assert (safe.error.type, safe.error.message) == ("Cancelled", "its handler cancelled it")
    assert unsafe.interrupted.cause == "cancelled by its handler"


@pytest.mark.parametrize("journaled", [True, False])
def test_an_exported_run_matches_the_run_without_a_server(book, tmp_path, journaled):
    run = book.start(counting(journaled), run_id="r")
    run.wait()
    loaded = agentbook.load(run.export(tmp_path / "r.jsonl"))
    assert loaded.output() == run.wait()
    assert loaded.check(), loaded.check()
    assert loaded.check().records == run.check().records
    assert str(loaded.timeline) == str(run.timeline)
    assert run.result().turns == run.info.turns == 3


def test_a_live_view_shows_the_holder_of_a_handler_as_alive(book):
    held, gate = threading.Event(), threading.Event()

    @handler("holds")
    async def holds(ctx):
        await ctx.journal()
        held.set()
        await asyncio.to_thread(gate.wait, DEADLINE)
        await ctx.complete()

    run = book.start(holds, run_id="r")
    assert held.wait(DEADLINE)
    view = LiveTimeline(LiveRun(book, "r"))
    book.core.service.call(view.ready)
    assert (view.timeline.head.headline, view.timeline.head.tone) == ("running", "busy")
    gate.set()
    assert run.wait() is None
