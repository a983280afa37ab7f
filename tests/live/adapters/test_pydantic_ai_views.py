"""The run of a Pydantic AI agent is shown as that of an `Agent` which does the same."""

import asyncio
from decimal import Decimal

import pydantic_ai
import pytest
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.test import TestModel
from pydantic_ai.usage import RequestUsage, UsageLimits
from support.deadlines import DEADLINE
from support.delegation import delegating
from support.processes import wait_until

from agentbook import Agent, Durable, ModelReply, OutcomeUnknown, ResumeHalt, ScriptedModel, tool
from agentbook.base import failpoints
from agentbook.live_views.chat_actions import act
from agentbook.models import ToolRequest
from agentbook.views.chat.display import render_html

pytestmark = [pytest.mark.anyio]

USAGE = {"input_tokens": 90, "output_tokens": 10, "cost": 0.25}
SCRIPT = [("Let me look.", ["find"]), (None, ["check"]), (None, ["refund"]), ("It may be paid.", [])]


def find(order: int) -> dict[str, int]:
    return {"cents": 590}


def check(order: int) -> str:
    raise pydantic_ai.ModelRetry("not now")


def refund(order: int) -> str:
    raise OutcomeUnknown("the bank is silent")


def ours():
    replies = [
        ModelReply(text=text, tool_calls=[ToolRequest(id=n, name=n, input={"order": 42}) for n in names], usage=USAGE)
        for text, names in SCRIPT
    ]
    tools = [tool(replay="safe")(find), tool(replay="unsafe")(check), tool(replay="unsafe")(refund)]
    return Agent("clerk", model=ScriptedModel(replies), tools=tools)


def theirs():
    def reply(messages, _):
        text, names = SCRIPT[len(messages) // 2]
        parts = [*([TextPart(text)] if text else []), *(ToolCallPart(n, '{"order": 42}', n) for n in names)]
        return ModelResponse(parts, usage=RequestUsage(**USAGE | {"cost": Decimal("0.25")}))

    tools = [pydantic_ai.Tool(find, metadata={"agentbook": {"replay": "safe"}}), check, refund]
    return pydantic_ai.Agent(FunctionModel(reply), name="clerk", tools=tools)


async def shown(run):
    rows = [row for row in run.timeline.rows() if row.position[-1:].isdigit()]
    return {
        "chat": [
            (each.kind, each.who, each.text, each.call, each.origin, each.error and each.error[:19])
            for each in run.chat.entries
        ],
        "timeline": [
            (row.position.removeprefix("clerk/"), row.label, row.result, row.unsafe, row.cells) for row in rows
        ],
        "head": (run.timeline.head.agent, run.timeline.head.check),
        "costs": (run.costs().total, len(run.costs().by_turn), run.result().usage),
        "graph": [line for line in str(run.graph()).replace("clerk/", "").splitlines() if line[0].isdigit()],
        "stream": [
            (each.kind, each.value) async for each in run.stream() if each.kind.startswith(("model", "tool", "step"))
        ],
        "violations": run.check().violations,
    }


async def test_each_view_says_the_same_of_both_kinds_of_agent(book):
    await book.start(ours(), "Refund it.", run_id="ours")
    await theirs().run("Refund it.", capabilities=[Durable("alone", book=book)])
    await book.start(theirs(), "Refund it.", run_id="started")
    expected = await shown(book.get("ours"))
    for run_id in ("alone", "started"):
        for view, found in (await shown(book.get(run_id))).items():
            assert found == expected[view], f"{view} of {run_id}"


async def test_a_call_that_halts_a_block_is_shown_with_its_input_and_not_as_running(book):
    async with book.run("r"):
        with pytest.raises(ResumeHalt) as halt:
            await theirs().run("Refund it.", capabilities=[Durable("r", on_unknown="halt")])
        assert halt.value.input == {"order": 42}
        last = book.get("r").chat.entries[-1]
        assert (last.call, last.origin) == ("refund(42)", "outcome unknown")


async def test_the_card_of_a_halt_names_the_tool_resolves_it_and_says_how_to_go_on(book):
    with pytest.raises(ResumeHalt):
        await theirs().run("Refund it.", capabilities=[Durable("r", book=book, on_unknown="halt")])
    run = book.get("r")
    (ask,) = run.chat.asks
    assert ask.title == "refund may or may not have happened."
    assert run.timeline.head.check == "check whether refund went through"
    book.core.service.call(act, run, {"type": "resolve", "subject": ask.subject, "outcome": "happened", "text": "paid"})
    assert (run.chat.entries[-2].call, run.chat.entries[-2].returned) == ("refund(42)", '"paid"')
    assert run.chat.frame.state == "waiting · for its cell or script to run again"


async def test_an_agent_in_a_cell_can_be_steered_from_its_chat_and_says_when_it_needs_an_answer(book):
    async with book.run("r") as run:
        with pytest.raises(pydantic_ai.UsageLimitExceeded):
            await theirs().run("Refund it.", capabilities=[Durable("r")], usage_limits=UsageLimits(request_limit=1))
        handle = book.get("r")
        assert handle.chat.box.mode == "steer"
        asking = asyncio.create_task(run.ask("sure", "Sure?"))
        await asyncio.to_thread(wait_until, lambda: handle.journal()[-1].kind == "question")
        timeline = handle.timeline
        handle.answer("sure", "yes")
        await asking
    assert timeline.head.headline == timeline.rows()[-1].notes[0].text == "needs your answer"


def test_a_denied_call_is_shown_as_a_call_that_has_not_started(book, monkeypatch):
    reached = []
    monkeypatch.setattr(failpoints, "_hook", lambda point: reached.append(point.name))
    run = book.start(pydantic_ai.Agent(TestModel(), tools=[pydantic_ai.Tool(find, requires_approval=True)]), "go")
    wait_until(run.pending)
    run.deny(run.pending(DEADLINE)[0].subject, by="Ann")
    run.wait()
    (row,) = (each for each in run.chat.entries if each.call)
    assert (row.call, row.note, row.declared) == ("find(0)", "∅ skipped", None)
    assert "inside_tool" not in reached  # a crash laboratory would say that its effect has happened


def test_a_conversation_shows_each_message_and_each_typed_answer_once(book):
    run = book.start(pydantic_ai.Agent(TestModel(), name="counter", output_type=int), "one", conversation=True)
    run.wait()
    run.follow_up("two")
    run.wait()
    assert [each.text for each in run.chat.entries] == ["one", "0", "two", "0"]


def test_a_typed_answer_has_the_turn_of_the_reply_that_gave_it(book):
    run = book.start(pydantic_ai.Agent(TestModel(), name="counter", tools=[find], output_type=int), "one")
    run.wait()
    assert "counter · turn 2" in str(run.chat)


@pytest.mark.parametrize("caller", ["agent", "pydantic_ai"])
def test_the_reply_of_a_sub_agent_is_named_and_never_stands_in_for_the_answer(book, caller):
    reviewer = pydantic_ai.Agent(TestModel(custom_output_text="Done."), name="reviewer", capabilities=[Durable()])

    async def review() -> str:
        return (await reviewer.run("Check it.")).output

    tools = [pydantic_ai.Tool(review, durable=False, metadata={"agentbook": {"read_only": True}})]
    manager = pydantic_ai.Agent(TestModel(custom_output_text="Done."), name="manager", tools=tools)
    run = book.start(delegating(review) if caller == "agent" else manager, "Go.")
    run.wait()

    chat = run.chat
    replies = [(entry.who, entry.is_delegated) for entry in chat.entries if entry.kind == "agent"]
    assert replies == [("reviewer", True), ("manager", False)]
    assert 'ab-delegated"><div class="ab-by"><b><bdi>reviewer</bdi>' in render_html(chat)
    assert "\n    reviewer · turn 1\n" in str(chat)


def test_a_reused_reply_keeps_the_name_of_the_model_that_gave_it(book):
    def reply(*_):
        return ModelResponse([TextPart("Hello.")])

    names = []
    for instructions in ("Be brief.", "Be polite.", "Be brief."):
        agent = pydantic_ai.Agent(FunctionModel(reply), name="clerk", instructions=instructions)
        run = book.start(agent, "Hi.", cell="greeting")
        run.wait()
        (request,) = [call for call in run.calls() if call.kind == "model"]
        names.append(request.name)
    assert (request.origin, request.usage) == ("from an earlier try", {})
    assert names == [names[0]] * 3
