"""Real runs have the documented positions, and commands accept them."""

import asyncio

import pydantic_ai
import pytest
from pydantic_ai.models.test import TestModel
from support.deadlines import DEADLINE

from agentbook import (
    Agent,
    Durable,
    OutcomeUnknown,
    ResumeHalt,
    RunHalted,
    ScriptedModel,
    ToolCall,
    sub_agent,
    tool,
    workflow,
)
from agentbook.views.events import EventTranslator


async def wire() -> str:
    """Wire money."""
    raise OutcomeUnknown("the line went dead")


def payer(kind):
    if kind == "ours":
        ours = tool(replay="unsafe", approve=True, on_unknown="halt")(wire)
        return Agent("payer", model=ScriptedModel([ToolCall("wire", {}), "Paid."]), tools=[ours])
    theirs = pydantic_ai.Tool(wire, requires_approval=True, metadata={"agentbook": {"on_unknown": "halt"}})
    return pydantic_ai.Agent(TestModel(), name="payer", tools=[theirs])


def positions(run):
    return [call.position for call in run.calls()]


@pytest.mark.parametrize("kind", ["ours", "theirs"])
def test_the_call_of_a_sub_agent_is_approved_and_resolved_by_its_position(book, kind):
    model = ScriptedModel([ToolCall("ask", {"input": "Pay."}), "Done."])
    run = book.start(Agent("boss", model=model, tools=[sub_agent("ask", "Ask.", payer(kind))]), "Go.")
    assert f"agentbook approve {run.id} 1.1/1.1 (or" in run.pending(DEADLINE)[0].command
    run.approve("1.1/1.1")
    with pytest.raises(RunHalted, match=r"resolve\('1\.1/1\.1'"):
        run.wait()
    assert [item.position for item in book.pending()] == ["1.1/1.1"]
    run.resolve("1.1/1.1", value="sent")
    assert run.wait() == "Done."
    assert positions(run) == ["1.0", "1.1", "1.1/1.0", "1.1/1.1/approval", "1.1/1.1", "1.1/2.0", "2.0"]
    assert {call.position: call.origin for call in run.calls() if call.origin != "ran"} == {"1.1/1.1": "resolved"}


@pytest.mark.parametrize("kind", ["ours", "theirs"])
def test_a_denied_call_is_not_said_to_have_run(book, kind):
    run = book.start(payer(kind), "Pay.")
    assert run.pending(DEADLINE)
    run.deny("1.1")
    run.wait()
    assert run.calls()["1.1"].origin == "skipped"


def test_an_adapter_counts_turns_across_answers_but_each_agent_of_a_workflow_counts_its_own(book):
    async def look() -> str:
        return "found"

    clerk = pydantic_ai.Agent(TestModel(), name="clerk", tools=[look])

    @workflow()
    async def both(run, _):
        await asyncio.gather(*(run.agent("clerk", clerk, prompt) for prompt in "ab"))

    talk = book.start(clerk, "Look.", conversation=True)
    talk.wait()
    talk.follow_up("Thanks.")
    talk.wait()
    assert positions(talk) == ["1.0", "1.1", "2.0", "3.follow_up", "3.0"]
    translator = EventTranslator()
    streamed = {event.position for record in talk.journal() for event in translator.events(record)}
    assert streamed == {None, *positions(talk)}

    asyncio.run(clerk.run("Look.", capabilities=[Durable("own")]))
    assert positions(book.get("own")) == ["1.prompt", "1.0", "1.1", "2.0"]

    run = book.start(both)
    run.wait()
    expected = [agent + call for agent in ("clerk", "clerk·2") for call in ("", "/1.0", "/1.1", "/2.0")]
    assert sorted(positions(run)) == expected


@pytest.mark.anyio
@pytest.mark.parametrize(("step", "shown"), [("wire", "wire"), ("-x", "r.main.@-x"), ("r.a.b", "r.main.@r.a.b")])
async def test_a_cell_halts_with_a_position_unless_a_command_would_misread_it(book, step, shown):
    async def cell():
        async with book.run("r") as run:
            return await run.step(step, wire, replay="unsafe")

    with pytest.raises(ResumeHalt) as halted:
        await cell()
    assert f"resolve({shown!r}," in str(halted.value)
    assert halted.value.subject == f"r.main.@{step}"
    assert f"agentbook resolve r {shown} " in book.pending()[0].command
    book.get("r").resolve(shown, value="sent")
    assert await cell() == "sent"
