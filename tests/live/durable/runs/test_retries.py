"""Retries, timeouts and limits on a real server (internals/runs.md, Retries, timeouts and limits)."""

import asyncio
import itertools
import math
import threading
import time
from datetime import timedelta

import pytest
from support.deadlines import DEADLINE, NEVER
from support.handler_runs import counting, timers
from support.processes import wait_until
from support.reasons import raises_reason

from agentbook import (
    Agent,
    LoopBounds,
    RetryPolicy,
    ScriptedModel,
    Settings,
    ToolCall,
    handler,
    sub_agent,
    tool,
    workflow,
)
from agentbook.base.errors import ConfigError, LimitReached, OperationRejected, RunCancelledError, RunFailed, RunHalted


@pytest.mark.rule("redelivery-and-retry")
def test_new_attempt_reruns_safe_calls_but_no_unsafe_call(book):
    started = {"look": 0, "pay": 0}

    @handler("pays", retry=RetryPolicy(max_attempts=3, delay=0.05))
    async def pays(ctx):
        journal = await ctx.journal()

        async def look(call):
            started["look"] += 1

        async def pay(call):
            started["pay"] += 1
            return "receipt"

        await journal.tool(ToolCall("look"), "safe", look)
        paid = await journal.tool(ToolCall("pay", {"cents": 5}), "unsafe", pay)
        if ctx.attempt < 3:
            raise RuntimeError("no")
        await ctx.complete(paid.output)

    assert book.start(pays).wait() == "receipt"
    assert started == {"look": 3, "pay": 1}


@pytest.fixture
def jumped():
    """Return a function for the seconds by which the machine's clock has jumped forward. Open the book afterwards.

    A jump ends waits early (concepts/runs.md, Time), and a virtual machine's clock jumps whenever its host corrects it.
    """
    offset = time.time() - time.monotonic()
    return lambda: max(0, time.time() - time.monotonic() - offset)


def test_permanent_failure_ends_the_run_and_retry_after_sets_the_delay(new_book, jumped):
    begun = []

    @handler("asks", retry=RetryPolicy(max_attempts=3, delay=NEVER, max_delay=NEVER))
    async def asks(ctx):
        await ctx.journal()
        begun.append(time.monotonic())
        if ctx.attempt == 1:
            await ctx.fail("busy", retry_after=0.4)
        else:
            await ctx.fail("never", retriable=False)

    with pytest.raises(RunFailed, match="never"):
        new_book().start(asks).wait()
    assert begun[1] - begun[0] + jumped() > 0.39


def time_out(clock):
    """Move well past a limit of `NEVER`, because the time that a stalled process loses extends the limit."""
    clock.advance(timedelta(seconds=1.5 * NEVER))


def test_attempt_that_times_out_is_interrupted_and_retried(new_book, clock):
    # No heartbeat comes, so it is the notification that interrupts the attempt.
    book, attempts, cut = new_book(clock=clock, ack_wait=NEVER), [], []

    @handler("slow", timeout=NEVER, retry=RetryPolicy(max_attempts=2, delay=0))
    async def slow(ctx):
        await ctx.journal()
        attempts.append(ctx.attempt)
        try:
            await asyncio.sleep(0 if ctx.attempt == 2 else NEVER)
        except asyncio.CancelledError:
            cut.append(ctx.attempt)
            raise
        await ctx.complete("in time")

    run = book.start(slow)
    wait_until(lambda: attempts)
    time_out(clock)
    assert run.wait() == "in time"
    wait_until(lambda: cut == [1])
    assert attempts == [1, 2]


def test_timeout_without_a_retry_halts_the_run_and_reports_the_duration(book):
    @handler("slow", timeout=0.4)
    async def slow(ctx):
        await ctx.journal()
        await asyncio.sleep(NEVER)

    with pytest.raises(LimitReached, match=r"timeout of run .* is 0\.4 s") as caught:
        book.start(slow).wait()
    assert caught.value.reason == "timeout"


def test_max_iterations_and_max_duration_halt_a_loop_and_are_named(book):
    endless = counting(True, until=1000, loop=LoopBounds(max_iterations=10))
    run = book.start(endless, run_id="ten")
    with pytest.raises(LimitReached, match=r"max_iterations of run .* is 10, and it has taken 10 turns"):
        run.wait()
    assert sum(record.kind == "commit" for record in run.journal()) == 10

    @handler("waits", loop=LoopBounds(max_duration=0.6))
    async def waits(ctx):
        await ctx.journal()
        await ctx.continue_(delay=3600)

    with pytest.raises(LimitReached, match=r"max_duration of run .* is 0\.6 s") as caught:
        book.start(waits).wait()
    assert caught.value.reason == "max_duration"
    book.get(caught.value.run).fail()
    wait_until(lambda: timers(book) == 0)


def test_loop_delay_separates_turns(new_book, jumped):
    book = new_book()
    begun = time.monotonic()
    assert book.start(counting(True, loop=LoopBounds(loop_delay=0.3))).wait() == 3
    assert time.monotonic() - begun + jumped() > 0.6


@pytest.mark.parametrize("backoff", ["fixed", "linear", "exponential"])
def test_attempts_follow_the_backoff_of_the_policy(new_book, jumped, backoff):
    book = new_book()
    policy, begun = RetryPolicy(max_attempts=4, backoff=backoff, delay=0.2, max_delay=0.5), []

    @handler("fails", retry=policy)
    async def fails(ctx):
        await ctx.journal()
        begun.append((ctx.attempt, time.monotonic()))
        raise RuntimeError(f"attempt {ctx.attempt}")

    run = book.start(fails)
    with pytest.raises(RunFailed, match="RuntimeError: attempt 4"):
        run.wait()
    assert [attempt for attempt, _ in begun] == [1, 2, 3, 4]
    for (attempt, earlier), (_, later) in itertools.pairwise(begun):
        assert later - earlier + jumped() >= policy.pause(attempt, "") - 0.01
    wait_until(lambda: timers(book) == 0)


@pytest.mark.parametrize("journaled", [True, False])
def test_each_turn_has_all_the_attempts_of_the_policy(book, journaled):
    begun = []

    @handler("flaky", retry=RetryPolicy(max_attempts=2, delay=0))
    async def flaky(ctx):
        if journaled:
            await ctx.journal()
        begun.append((ctx.iteration, ctx.attempt))
        if ctx.attempt == 1:
            raise RuntimeError("no")
        await (ctx.continue_() if ctx.iteration < 2 else ctx.complete())

    book.start(flaky).wait()
    assert begun == [(0, 1), (0, 2), (1, 1), (1, 2), (2, 1), (2, 2)]


def test_error_that_needs_a_fix_is_not_retried(book):
    begun = []

    @handler("wrong", retry=RetryPolicy(max_attempts=5, delay=0))
    async def wrong(ctx):
        await ctx.journal()
        begun.append(ctx.attempt)
        await ctx.continue_(until_input="shout")

    with pytest.raises(RunHalted, match="ConfigError"):
        book.start(wrong).wait()
    assert begun == [1]


@pytest.mark.parametrize("wrong", [{"retriable": False, "retry_after": 1}, {"retry_after": -1}])
def test_invalid_retry_after_is_rejected(book, wrong):
    @handler("wrong")
    async def fails(ctx):
        await ctx.journal()
        await ctx.fail("no", **wrong)

    with pytest.raises(RunHalted, match="Invalid retry_after"):
        book.start(fails).wait()


def test_retry_after_is_capped_by_max_delay(book):
    @handler("asks", retry=RetryPolicy(max_attempts=2, delay=0, max_delay=0.3))
    async def asks(ctx):
        await ctx.journal()
        await (ctx.fail("busy", retry_after=3600) if ctx.attempt == 1 else ctx.complete("done"))

    assert book.start(asks).wait() == "done"


def test_run_can_be_cancelled_during_backoff(book):
    @handler("fails", retry=RetryPolicy(delay=3600, max_delay=3600))
    async def fails(ctx):
        raise RuntimeError("no")

    run = book.start(fails)
    wait_until(lambda: run.status == "waiting")
    wait_until(lambda: timers(book) == 1)
    run.cancel("enough")
    with pytest.raises(RunCancelledError, match="enough"):
        run.wait()
    wait_until(lambda: timers(book) == 0)


@pytest.mark.parametrize("plain", [True, False])
def test_tool_that_ignores_the_timeout_is_not_restarted_and_resolves_its_call(new_book, clock, monkeypatch, plain):
    monkeypatch.setattr(Settings, "grace_period", 0.05)
    book = new_book(clock=clock, ack_wait=NEVER)
    started, gate, ended = [], threading.Event(), threading.Event()

    def pay_plain():
        started.append("pay")
        gate.wait(DEADLINE)
        ended.set()
        return "late"

    async def pay_async():
        started.append("pay")
        end = time.monotonic() + DEADLINE
        while not gate.is_set() and time.monotonic() < end:
            try:
                await asyncio.sleep(0.02)
            except asyncio.CancelledError:
                asyncio.current_task().uncancel()
        ended.set()
        return "late"

    pay = tool(replay="unsafe", name="pay")(pay_plain if plain else pay_async)
    told = []

    async def model(request):
        if request.messages[-1].role == "user":
            return [ToolCall("pay")]
        told.append(str(request.messages[-1]))
        return "done"

    agent = Agent("payer", model=model, tools=[pay], timeout=NEVER, retry=RetryPolicy(max_attempts=2, delay=0))
    run = book.start(agent, "pay", run_id="r")
    wait_until(lambda: started)
    time_out(clock)
    assert run.wait() == "done"
    gate.set()
    assert ended.wait(DEADLINE)
    wait_until(lambda: book.status()["holding"] == [])
    assert started == ["pay"]
    assert len(told) == 1
    assert "interrupted=Interruption" in told[0]
    assert "late" not in told[0]
    assert run.wait() == "done"
    wait_until(lambda: not run.info.warning)
    assert [record.value for record in run.journal() if record.kind == "resolution"] == ["late"]


def test_blocking_handler_does_not_stop_the_next_attempt_after_a_timeout(new_book, clock):
    book = new_book(clock=clock)
    started, gate = threading.Event(), threading.Event()

    @handler("blocks", timeout=NEVER, retry=RetryPolicy(max_attempts=2, delay=0))
    async def blocks(ctx):
        await ctx.journal()
        if ctx.attempt == 1:
            started.set()
            await asyncio.to_thread(gate.wait, DEADLINE)
        await ctx.complete(ctx.attempt)

    run = book.start(blocks)
    assert started.wait(DEADLINE)
    time_out(clock)
    assert run.wait() == 2
    gate.set()


@pytest.mark.parametrize("journaled", [True, False])
def test_max_iterations_allows_exactly_ten_turns(book, journaled):
    begun = []

    @handler("endless", loop=LoopBounds(max_iterations=10))
    async def endless(ctx):
        if journaled:
            await ctx.journal()
        begun.append(ctx.iteration)
        await ctx.continue_()

    run = book.start(endless)
    with pytest.raises(LimitReached, match=r"max_iterations of run .* is 10, and it has taken 10 turns") as caught:
        run.wait()
    assert caught.value.reason == "max_iterations"
    assert begun == list(range(10))
    assert run.info.turns == 10


def test_an_agent_asks_its_model_exactly_max_iterations_times(book):
    @tool(replay="safe")
    def look():
        return "more"

    model = ScriptedModel([lambda request: [ToolCall("look")]] * 20)
    run = book.start(Agent("looper", model=model, tools=[look], max_iterations=10))
    with pytest.raises(LimitReached, match=r"max_iterations of run .* is 10, and it has taken 10 turns"):
        run.wait()
    assert model.requests == 10


def test_run_can_complete_in_its_last_turn(book):
    assert book.start(counting(True, until=3, loop=LoopBounds(max_iterations=3, max_duration=NEVER))).wait() == 3
    wait_until(lambda: timers(book) == 0)


def test_max_duration_halts_an_active_run_and_reports_the_duration(book):
    @handler("busy", loop=LoopBounds(max_duration=0.5))
    async def busy(ctx):
        await ctx.journal()
        await asyncio.sleep(0.05)
        await ctx.continue_()

    run = book.start(busy)
    with pytest.raises(LimitReached, match=r"max_duration of run .* is 0\.5 s, and \d") as caught:
        run.wait()
    assert caught.value.reached >= 0.5


def clerk(paid, invoices=3, until=None, **bounds):
    """An agent that pays one invoice in each turn; each payment lasts until the event `until` is set."""

    @tool(replay="unsafe")
    async def pay(invoice: int):
        paid.append(invoice)
        if until is not None:
            await asyncio.to_thread(until.wait, DEADLINE)
            await asyncio.sleep(0.1)  # lets a holder that does not wait interrupt the payment

    model = ScriptedModel([*(ToolCall("pay", {"invoice": n}) for n in range(invoices)), "paid"])
    return Agent("clerk", model=model, tools=[pay], **bounds)


def chief(below, times=1, **bounds):
    model = ScriptedModel([[ToolCall("clerk", {"input": f"pile {n}"}) for n in range(times)], "paid"])
    return Agent("chief", model=model, tools=[sub_agent("clerk", "Pays.", below)], **bounds)


def reached(run):
    with pytest.raises(LimitReached) as caught:
        run.wait(DEADLINE)
    return caught.value


def test_run_at_its_limit_shows_the_command_and_resumes_only_with_a_higher_limit(book):
    paid = []
    run = book.start(clerk(paid, max_iterations=2), run_id="r")
    assert "book.get('r').resume(max_iterations=4)" in str(reached(run))
    (waits,) = book.pending()
    assert (waits.kind, waits.command) == (
        "limit",
        "agentbook resume r --max-iterations N (or agentbook control fail r)",
    )
    assert "halted · max_iterations of run r is 2" in str(run.timeline)
    assert run.resume() == "halted"
    for wrong in (0, 2.5, math.nan):
        with pytest.raises(ConfigError, match=f"max_iterations {wrong}"):
            run.resume(max_iterations=wrong)
    run.resume(max_iterations=3)
    assert reached(run).limit == 3
    with pytest.raises(LimitReached):
        run.retry()
    run.resume(max_iterations=math.inf)
    assert (run.wait(), paid) == ("paid", [0, 1, 2])
    assert run.check()


@pytest.mark.parametrize("top", [lambda agent: agent, chief], ids=["agent", "sub-agent"])
def test_restarted_run_takes_the_higher_limits_of_its_new_agent(book, top):
    paid = []
    reached(book.start(top(clerk(paid, max_iterations=2)), run_id="r"))
    assert book.start(top(clerk(paid, max_iterations=4)), run_id="r").wait() == "paid"
    assert paid == [0, 1, 2]


def test_sub_agent_limit_halts_the_root_and_is_raised_there(book):
    paid = []
    run = book.start(chief(clerk(paid, max_iterations=2), times=2), run_id="r")
    assert reached(run).owner.startswith("r~")
    run.resume(max_iterations=4)
    assert (run.wait(), sorted(paid)) == ("paid", [0, 0, 1, 1, 2, 2])
    assert run.check()


def test_turn_count_resets_after_each_answer_even_with_a_queued_message(book):
    async def model(request):
        if request.replies < 3:
            await asyncio.to_thread(lambda: book.get("r").follow_up("and?"))
        return f"answer {request.replies}"

    run = book.start(Agent("talker", model=model, max_iterations=1), "hi", run_id="r", conversation=True)
    assert run.wait() == "answer 3"
    run.follow_up("and?")
    assert run.wait() == "answer 4"


@pytest.mark.parametrize(
    ("bound", "make"),
    [
        ("timeout", lambda paid, until: clerk(paid, 2, until, timeout=NEVER)),
        ("max_duration", lambda paid, until: clerk(paid, 2, until, max_duration=NEVER)),
        ("timeout", lambda paid, until: chief(clerk(paid, 2, until, timeout=NEVER))),
        ("timeout", lambda paid, until: chief(clerk(paid, 2, until), timeout=NEVER)),
    ],
)
def test_payment_finishes_before_a_timeout_halt_and_no_other_starts(
    new_book, clock, monkeypatch, turn_closing, bound, make
):
    monkeypatch.setattr(Settings, "grace_period", NEVER)
    paid = []
    run = new_book(clock=clock).start(make(paid, turn_closing))
    wait_until(lambda: paid)
    time_out(clock)
    assert reached(run).reason == bound
    assert paid == [0]
    run.resume(**{bound: 2 * NEVER})
    assert (run.wait(), paid) == ("paid", [0, 1])
    records = run.journal()
    for child in [record.child for record in records if getattr(record, "child", None)]:
        records += run.book.get(child).journal()
    assert not any(record.attempt > 1 or getattr(record, "interrupted", None) for record in records)
    assert run.check()


def test_timed_out_workflow_resumes_after_its_last_step(new_book, clock, monkeypatch, turn_closing):
    monkeypatch.setattr(Settings, "grace_period", NEVER)
    paid = []

    async def pay(n):
        paid.append(n)
        await asyncio.to_thread(turn_closing.wait, DEADLINE)

    @workflow(timeout=NEVER)
    async def pays(run, _):
        await run.sleep("first", 60)
        for n in range(3):
            await run.step("pay", pay, n)

    run = new_book(clock=clock).start(pays)
    wait_until(lambda: run.status == "waiting")
    clock.advance(timedelta(seconds=60))
    wait_until(lambda: paid)
    time_out(clock)
    assert reached(run).reason == "timeout"
    assert paid == [0]
    run.resume(timeout=2 * NEVER)
    run.wait()
    assert paid == [0, 1, 2]


@pytest.mark.rule("timeouts-exclude-waits-and-outages")
def test_waits_and_queueing_do_not_count_towards_a_timeout(new_book, clock):
    gate = threading.Event()

    @handler("busy")
    async def busy(ctx):
        await asyncio.to_thread(gate.wait, DEADLINE)
        await ctx.complete()

    @workflow(timeout=NEVER)
    async def naps(run, _):
        await run.sleep("nap", 1.5 * NEVER)
        return "rested"

    book = new_book(clock=clock, concurrency=1)
    book.start(busy)
    wait_until(lambda: book.status()["holding"])
    run = book.start(naps)
    time_out(clock)  # in the queue
    gate.set()
    wait_until(lambda: run.status in ("waiting", "halted"))
    time_out(clock)  # asleep
    assert run.wait() == "rested"


def test_timeouts_are_recorded_and_do_not_count_as_restarts(new_book):
    @workflow(timeout=0.1, retry=RetryPolicy(max_attempts=3, delay=0))
    async def hangs(run, _):
        await asyncio.Event().wait()

    run = new_book(restart_limit=2).start(hangs)
    assert reached(run).reason == "timeout"
    assert [record.kind for record in run.journal()] == ["claim", "commit", "claim", "commit", "claim", "pause"]
    run.fail("too slow")
    with pytest.raises(RunFailed, match=r"timeout of run .* \(too slow\)") as caught:
        run.wait()
    assert caught.value.reason == "timeout"


def test_code_that_blocks_its_loop_times_out_too(new_book, clock):
    book = new_book(clock=clock, heartbeat=0.05)  # a heartbeat notices the overdue run
    started, gate = threading.Event(), threading.Event()

    @workflow(timeout=NEVER)
    async def blocks(run, _):
        started.set()
        return gate.wait(DEADLINE)

    run = book.start(blocks)
    assert started.wait(DEADLINE)
    time_out(clock)
    assert reached(run).reason == "timeout"
    gate.set()
    run.resume(timeout=2 * NEVER)
    assert run.wait() is True


def test_wait_halted_by_max_duration_resumes_and_sees_new_inputs(book):
    model = ScriptedModel(["one", "two"])
    run = book.start(Agent("talker", model=model), "hi", conversation=True)
    assert run.wait() == "one"
    for said, answer in ((None, "one"), ("and?", "two")):
        run.resume(max_duration=0.001)
        wait_until(lambda: run.status == "halted")
        if said:
            run.follow_up(said)
        run.resume(max_duration=NEVER)
        assert run.wait() == answer
    with raises_reason(OperationRejected, "not_halted", match=r"use run\.cancel"):
        run.fail()
