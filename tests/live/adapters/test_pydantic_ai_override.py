"""``agent.override(…)`` holds where the caller executes the agent, and is refused where a worker would."""

import asyncio

import pytest
from pydantic_ai import Agent, Tool
from pydantic_ai.models.test import TestModel as Scripted
from support.processes import wait_until

from agentbook import Durable, FunctionAgent, RunHalted, UsageError, workflow

REFUSED = r"inside `with agent.override\(…\)`.*Durable\(ID\)"


@pytest.fixture
def paid():
    return []


@pytest.fixture
def agent(paid):
    def pay() -> str:
        paid.append("real")
        return "real"

    return Agent(Scripted(), name="payer", tools=[pay])


def fake(**options):
    return [Tool(lambda: "fake", name="pay", **options)]


@pytest.mark.parametrize("override", [{"tools": fake()}, {"deps": 7}, {"model": "test"}, {"instructions": "Test."}])
def test_a_start_under_an_override_is_refused_until_the_block_ends(book, agent, paid, override):
    with agent.override(**override), pytest.raises(UsageError, match=REFUSED):
        book.start(agent, "Pay.")
    assert (len(book.runs()), book.start(agent, "Pay.").wait(), paid) == (0, '{"pay":"real"}', ["real"])


def test_no_other_way_to_a_worker_ignores_an_override(book, agent, paid):
    @workflow()
    async def flow(run, text):
        return await run.agent("pay", agent, text)

    run = book.start(agent, "Pay.", conversation=True)
    run.wait()
    ways = [
        lambda: book.start(flow, "Pay."),
        lambda: book.start(FunctionAgent(lambda text: agent.run_sync(text).output, name="loop"), "Pay."),
        lambda: book.start(agent, "Pay.", cell="pay"),
        lambda: asyncio.run(book.astart(agent, "Pay.")),
        lambda: book.map(agent, ["Pay."], name="rows"),
        run.fork,
        lambda: run.follow_up("Again."),
        run.resume,
    ]
    for way in ways:
        with agent.override(tools=fake()), pytest.raises(UsageError, match=REFUSED):
            way()
    assert paid == ["real"]


def test_a_workflow_cannot_call_an_agent_under_an_override(book, agent, paid):
    @workflow()
    async def flow(run, text):
        with agent.override(tools=fake()):
            return await run.agent("pay", agent, text)

    with pytest.raises(RunHalted, match=r"Cannot call run\.agent inside"):
        book.start(flow, "Pay.").wait()
    assert paid == []


@pytest.mark.anyio
async def test_an_override_holds_for_a_durable_call_across_an_approval(book, agent, paid):
    def approve():
        wait_until(lambda: book.pending())
        book.get("r").approve(book.pending()[0].subject)

    with agent.override(tools=fake(requires_approval=True)):
        result, _ = await asyncio.gather(
            agent.run("Pay.", capabilities=[Durable("r", book=book)]), asyncio.to_thread(approve)
        )
    assert (result.output, paid) == ('{"pay":"fake"}', [])


@pytest.mark.anyio
async def test_an_override_holds_in_the_step_of_a_block(book, agent, paid):
    async def ask():
        return (await agent.run("Pay.")).output

    with agent.override(tools=fake()):
        async with book.run("r") as run:
            answer = await run.step("ask", ask, replay="unsafe")
    assert (answer, paid) == ('{"pay":"fake"}', [])
