"""Agents and runs that a run's code starts are its children (internals/calls.md, Sub-agents)."""

import asyncio
import threading
from dataclasses import dataclass
from datetime import timedelta

import pytest
from support.code_timeouts import LIMIT, calling_executions, expire_timeouts
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import Agent, Failure, ScriptedModel, ToolCall, handler, tool, workflow
from agentbook.base.errors import OutcomeUnknown, ResumeHalt, RunFailed, RunHalted
from agentbook.book.run import as_loaded

CHILD = "r~main~agent~pay"


@dataclass
class Verdict:
    stars: int


def payer(paid, then="paid", within=None, **options):
    @tool(replay="unsafe", **options)
    async def pay() -> None:
        paid.append(1)
        if within is not None:
            await within()

    return Agent("payer", model=ScriptedModel([ToolCall("pay"), then]), tools=[pay])


def calling(agent):
    @workflow("order")
    async def order(run, given):
        return await run.agent("pay", agent, "go")

    return order


async def never(*_):
    await asyncio.Event().wait()


def approve(book):
    wait_until(book.pending)
    book.get("r").approve(book.pending()[0].subject)


def test_each_call_of_an_agent_is_a_child_whose_typed_answer_is_replayed(new_book):
    models = [ScriptedModel([f'{{"stars": {stars}}}']) for stars in (1, 2)]
    agents = [Agent("critic", model=model, output=Verdict) for model in models]

    @workflow()
    async def review(run, text):
        said = [await run.agent("review", agent, text) for agent in agents]
        said += await asyncio.gather(*(run.agent("review", agent, text) for agent in agents))
        await run.sleep("rest", 0.2)
        return [each.stars for each in said]

    run = new_book(replay_waits=True).start(review, "a text", run_id="r")
    assert run.wait() == [1, 2, 1, 2]
    assert [model.requests for model in models] == [2, 2]
    assert run.costs().total.requests == len(as_loaded(run).below) == 4


def test_an_agent_resumes_in_the_next_process(new_book):
    paid, first = [], new_book()
    first.start(calling(agent := payer(paid, never)), run_id="r")
    wait_until(lambda: agent.model.requests == 2)
    first.close()
    assert new_book().start(calling(payer(paid)), run_id="r").wait() == "paid"
    assert paid == [1]


@pytest.mark.parametrize("replayed", [False, True])
def test_a_handler_waits_for_the_approval_that_its_agent_asks_for(new_book, replayed):
    paid, book = [], new_book(replay_waits=replayed)

    @handler("order")
    async def order(ctx):
        run = await ctx.workflow()
        slow = run.step("beside", asyncio.sleep, 0.7, replay="safe")
        await ctx.complete(await asyncio.gather(run.agent("pay", payer(paid, approve=True), "go"), slow))

    run = book.start(order, run_id="r")
    approve(book)
    assert (run.wait(), paid) == (["paid", None], [1])
    assert [record.kind for record in book.get(CHILD).journal()].count("pause") == 1


async def unknown():
    raise OutcomeUnknown("the line is dead")


def test_a_halt_of_an_agent_is_resolved_on_its_workflow(book):
    paid = []
    run = book.start(calling(payer(paid, within=unknown, on_unknown="halt")), run_id="r")
    with pytest.raises(RunHalted) as halted:
        run.wait()
    run.resolve(halted.value.halt.subject, value=None)
    assert (run.wait(), paid) == ("paid", [1])


@pytest.mark.anyio
async def test_a_cell_waits_for_its_agents_approval_and_sees_its_halt(book):
    paid = []
    agent = payer(paid, within=unknown, on_unknown="halt", approve=True)
    async with book.run("r") as run:
        with pytest.raises(ResumeHalt):
            await asyncio.gather(run.agent("pay", agent, "go"), asyncio.to_thread(approve, book))
        run.resolve(book.pending()[0].subject, value=None)
    for _ in range(2):
        async with book.run("r") as run:
            assert await run.agent("pay", agent, "go") == "paid"
            await run.complete()
    assert paid == [1]


@pytest.mark.anyio
async def test_a_rerun_cell_resumes_the_agent_that_it_abandoned(book):
    paid = []
    async with book.run("r") as run:
        asking = asyncio.create_task(run.agent("pay", agent := payer(paid, never), "go"))
        await asyncio.to_thread(wait_until, lambda: agent.model.requests == 2)
        asking.cancel()
        await asyncio.wait([asking])
    assert book.get(CHILD).status == "cancelled"
    async with book.run("r") as run:
        assert (await run.agent("pay", payer(paid), "go"), paid) == ("paid", [1])


def test_a_workflow_agents_limit_is_raised_on_the_workflow(book):
    run = book.start(calling(Agent("payer", model=ScriptedModel([ToolCall("look"), "paid"]), max_iterations=1)))
    with pytest.raises(RunHalted, match="max_iterations"):
        run.wait()
    run.resume(max_iterations=2)
    assert run.wait() == "paid"


@pytest.mark.anyio
async def test_a_cell_agents_limit_is_raised_on_the_cells_run(book):
    agent = Agent("payer", model=ScriptedModel([ToolCall("look"), "paid"]), max_iterations=1)
    async with book.run("r") as run:
        with pytest.raises(RunHalted, match="max_iterations"):
            await run.agent("pay", agent, "go")
        run.handle.resume(max_iterations=2)
        assert await run.agent("pay", agent, "go") == "paid"


def test_code_can_catch_the_failure_of_its_agent(new_book):
    agent = Agent("payer", model=ScriptedModel([Failure("no funds"), "paid"]))

    @workflow()
    async def order(run, given):
        try:
            return await run.agent("pay", agent, "go")
        except RunFailed as failed:
            await run.sleep("rest", 0.2)
            return failed.error_message

    run = new_book(replay_waits=True).start(order)
    assert run.wait() == "no funds"
    assert [record.kind for record in run.journal()].count("step.error") == 1


@pytest.mark.parametrize("asks", [False, True])
def test_a_timeout_cancels_an_agent_without_interrupting_an_unsafe_call(new_book, clock, asks):
    paid, limits, book = [], [], new_book(clock=clock, replay_waits=True)

    async def outlasts():
        await asyncio.to_thread(wait_until, limits[0].expired)
        paid.append("whole")

    executions = set()

    @workflow()
    async def order(run, given):
        try:
            async with asyncio.timeout(LIMIT) as limit:
                limits.append(limit)
                executions.update(calling_executions())
                return await run.agent("pay", payer(paid, within=outlasts, approve=asks), "go")
        except TimeoutError:
            await run.sleep("rest", 60)
            return "late"

    run = book.start(order, run_id="r")
    if asks:
        wait_until(lambda: run.status == "waiting")
        clock.advance(timedelta(seconds=LIMIT))
    else:
        wait_until(lambda: paid)
        assert expire_timeouts(executions)
    wait_until(lambda: any(record.kind == "timer" and record.name == "rest" for record in run.journal()))
    wait_until(lambda: run.status == "waiting")
    clock.advance(timedelta(seconds=60))
    assert run.wait() == "late"
    assert (book.get(CHILD).status, paid) == ("cancelled", [] if asks else [1, "whole"])


def test_an_agent_is_cancelled_with_its_workflow(book):
    paid = []
    run = book.start(calling(payer(paid, within=never)), run_id="r")
    wait_until(lambda: paid)
    run.cancel()
    assert book.get(CHILD).status == "cancelled"
    wait_until(lambda: book.get(CHILD).journal()[-1].kind == "tool.result")


def test_a_run_started_by_a_tool_is_cancelled_with_its_parent_unless_detached(book):
    slow, begun = Agent("slow", model=never), threading.Event()

    @tool(replay="unsafe")
    def delegate() -> None:
        book.start(slow, "go", run_id="child")
        book.start(slow, "go", run_id="free", detached=True)
        begun.set()

    run = book.start(Agent("boss", model=ScriptedModel([ToolCall("delegate"), never]), tools=[delegate]), "go")
    assert begun.wait(DEADLINE)
    run.cancel()
    assert [book.get(each).status for each in ("child", "free")] == ["cancelled", "running"]


@pytest.mark.parametrize("polls", [False, True])
def test_a_run_that_waits_for_another_leaves_it_the_slot(new_book, polls):
    book = new_book(concurrency=1)

    def ask(depth):
        below = book.start(nested, depth - 1)
        wait_until(lambda: not polls or below.status == "completed")
        return below.wait(DEADLINE) + 1

    @workflow()
    async def nested(run, depth):
        return await run.step("ask", ask, depth) if depth else 0

    assert book.start(nested, 2).wait() == 2
