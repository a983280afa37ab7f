"""Runs of several steps: order, results, failures."""

import asyncio
import threading

import pytest
from handler_runs import counting, snapshot, timers
from processes import wait_until

import agentbook
from agentbook import Agent, LoopBounds, RetryPolicy, ScriptedModel, StepSpec, Workflow, handler
from agentbook.errors import BoundReached, Failure, RunFailed
from agentbook.live.followers import LiveRun, LiveTimeline

pytestmark = pytest.mark.live


@handler("double")
async def double(ctx):
    await ctx.journal()
    await ctx.complete((sum(ctx.results.values()) if ctx.results else ctx.input) * 2)


@handler("fails")
async def fails(ctx):
    await ctx.journal()
    raise Failure("broken")


def test_the_steps_of_a_workflow_run_in_the_order_of_its_arrows_and_hand_on_their_results(book):
    agent = Agent("teller", model=ScriptedModel([lambda request: f"told {request.messages[0].content}"]))
    flow = Workflow(
        "sums",
        steps=[
            StepSpec("last", agent, after=["sum"]),
            StepSpec("sum", double, after=["a", "b"]),
            StepSpec("a", double),
            StepSpec("b", counting(False)),
        ],
    )
    run = book.start(flow, 5, run_id="r")
    assert run.wait(30) == "told {'input': 5, 'results': {'sum': 26}}"
    assert {name: step.status for name, step in snapshot(run).steps.items()} == dict.fromkeys(
        ["a", "b", "sum", "last"], "completed"
    )
    assert run.check()


def test_steps_with_none_after_them_give_their_outputs_by_name(book):
    assert book.start(Workflow(steps=[StepSpec("a", double), StepSpec("b", double)]), 2).wait(20) == {"a": 4, "b": 4}


def test_a_step_that_fails_ends_the_run_and_cuts_the_others(book):
    cut = threading.Event()

    @handler("long")
    async def long(ctx):
        await ctx.journal()
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            cut.set()
            raise

    run = book.start(Workflow(steps=[StepSpec("x", fails), StepSpec("y", long), StepSpec("z", double, after=["x"])]))
    with pytest.raises(RunFailed, match="broken"):
        run.wait(20)
    assert cut.wait(10) or snapshot(run).steps["y"].head is None
    assert {name: step.status for name, step in snapshot(run).steps.items()} == {
        "x": "failed", "y": "cancelled", "z": "cancelled",
    }  # fmt: skip


def test_steps_that_do_not_wait_for_each_other_run_at_once(book):
    together = threading.Barrier(3, timeout=20)

    @handler("meets")
    async def meets(ctx):
        await ctx.journal()
        await asyncio.to_thread(together.wait)
        await ctx.complete(ctx.step)

    run = book.start(Workflow(steps=[StepSpec(name, meets) for name in "abc"]))
    assert run.wait(30) == {"a": "a", "b": "b", "c": "c"}


def test_a_step_begins_only_when_all_before_it_are_completed(book):
    order, gate = [], threading.Event()

    @handler("step")
    async def step(ctx):
        await ctx.journal()
        if ctx.step == "slow":
            await asyncio.to_thread(gate.wait, 20)
        order.append(ctx.step)
        await ctx.complete(sorted(ctx.results))

    last = StepSpec("last", step, after=["quick", "slow"])
    run = book.start(Workflow(steps=[StepSpec("quick", step), StepSpec("slow", step), last]))
    wait_until(lambda: order == ["quick"])
    assert snapshot(run).steps["last"].status == "pending"
    gate.set()
    assert run.wait(20) == ["quick", "slow"]
    assert order == ["quick", "slow", "last"]


def test_each_step_has_turns_waits_and_attempts_of_its_own(book):
    @handler("naps")
    async def naps(ctx):
        await ctx.journal()
        await (ctx.continue_(delay=0.2) if ctx.iteration < 2 else ctx.complete(ctx.iteration))

    @handler("flaky", retry=RetryPolicy(max_attempts=3, delay=0.1))
    async def flaky(ctx):
        await ctx.journal()
        if ctx.attempt < 3:
            raise RuntimeError("no")
        await ctx.complete(ctx.attempt)

    run = book.start(Workflow(steps=[StepSpec("naps", naps), StepSpec("flaky", flaky)]))
    assert run.wait(20) == {"naps": 2, "flaky": 3}
    assert run.status == "completed"
    wait_until(lambda: timers(book) == 0)


def test_a_workflow_whose_steps_wait_is_waiting_and_one_of_which_any_works_is_running(book):
    gate = threading.Event()

    @handler("works")
    async def works(ctx):
        await ctx.journal()
        await asyncio.to_thread(gate.wait, 20)
        await ctx.complete()

    @handler("waits")
    async def waits(ctx):
        await ctx.journal()
        await (ctx.continue_(delay=3600) if ctx.iteration == 0 else ctx.complete())

    run = book.start(Workflow(steps=[StepSpec("works", works), StepSpec("waits", waits)]))
    wait_until(lambda: snapshot(run).steps["waits"].status == "waiting")
    assert run.status == "running"
    gate.set()
    wait_until(lambda: run.status == "waiting")
    run.cancel()


def test_a_cancelled_workflow_begins_no_further_step(book):
    begun = []

    @handler("step")
    async def step(ctx):
        await ctx.journal()
        begun.append(ctx.step)
        await (ctx.continue_(delay=3600) if ctx.step == "first" else ctx.complete())

    run = book.start(Workflow(steps=[StepSpec("first", step), StepSpec("second", step, after=["first"])]))
    wait_until(lambda: run.status == "waiting")
    run.cancel()
    assert {each.status for each in snapshot(run).steps.values()} == {"cancelled"}
    assert begun == ["first"]
    wait_until(lambda: timers(book) == 0)


def test_a_bound_of_one_step_halts_the_run_and_names_the_step(book):
    flow = Workflow(
        steps=[StepSpec("count", counting(True, until=99), loop=LoopBounds(max_iterations=2)), StepSpec("b", double)]
    )
    run = book.start(flow, 1)
    with pytest.raises(BoundReached, match=r"max_iterations of run .* \(step count\) is 2"):
        run.wait(20)
    run.fail()
    assert snapshot(run).final.step == "count"


@handler("plain")
async def plain(ctx):
    await ctx.complete("plain")


SHAPES = {
    "side by side": Workflow(steps=[StepSpec("a", double), StepSpec("b", counting(True))]),
    "one after the other": Workflow(steps=[StepSpec("a", counting(True)), StepSpec("b", double, after=["a"])]),
    "a journal and none": Workflow(steps=[StepSpec("a", double), StepSpec("b", plain, after=["a"])]),
    "no journal": plain,
}


@pytest.mark.parametrize("shape", SHAPES)
def test_an_exported_run_says_without_a_server_what_the_run_says(book, tmp_path, shape):
    run = book.start(SHAPES[shape], 2, run_id="r")
    run.wait(20)
    loaded = agentbook.load(run.export(tmp_path / "r.jsonl"))
    assert loaded.output() == run.wait(20)
    assert loaded.check(), loaded.check()
    assert loaded.check().records == run.check().records
    assert str(loaded.timeline) == str(run.timeline)
    assert run.result().turns == run.info.turns == sum(step.turns for step in snapshot(run).steps.values())


def test_a_live_view_asks_every_step_that_runs_who_holds_it(book):
    held, gate = threading.Event(), threading.Event()

    @handler("holds")
    async def holds(ctx):
        await ctx.journal()
        held.set()
        await asyncio.to_thread(gate.wait, 20)
        await ctx.complete()

    book.start(Workflow(steps=[StepSpec("first", double), StepSpec("second", holds, after=["first"])]), 1, run_id="r")
    assert held.wait(10)
    view = LiveTimeline(LiveRun(book, "r"))

    async def look():
        return await view.snapshot()

    wait_until(lambda: book.service.call(look).blocks[-1].rows)
    row = book.service.call(look).blocks[-1].rows[0]
    assert (row.state, row.mark) == ("live", None)
    gate.set()
    assert book.get("r").wait(20) is None
