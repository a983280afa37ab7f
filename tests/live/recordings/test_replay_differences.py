"""`assert_replays` shows the words that differ, wherever they are in a long text."""

import openai
import pydantic_ai
import pytest
from support.providers.script import Answer

from agentbook import Agent, FunctionAgent, ToolCall, handler, journaled_tools, workflow
from agentbook.testing import assert_replays

MODEL = "openai-chat:gpt-4o"
RULES = "Check the vendor and the purchase order, and hold duplicates. " * 8


def send(text: str) -> str:
    return "sent"


def own_instructions(text):
    return Agent("clerk", model=MODEL, instructions=text)


def pydantic_ai_instructions(text):
    return pydantic_ai.Agent(MODEL, name="clerk", instructions=text)


def request_of_a_function(text):
    def clerk(_):
        with openai.OpenAI() as client:
            return client.chat.completions.create(model="gpt-4o", messages=[{"role": "user", "content": text}]).id

    return FunctionAgent(clerk)


def effect_of_a_function(text):
    return FunctionAgent(lambda _: journaled_tools([send])[0](text), name="clerk")


def read_of_a_function(text):
    return FunctionAgent(lambda _: journaled_tools([send], read_only=["send"])[0](text), name="clerk")


def output(text):
    @workflow()
    async def flow(run, _):
        return {"rules": RULES, "letters": ["Hello.", text]}

    return flow


def input_of_an_agent(text):
    @workflow()
    async def flow(run, _):
        return await run.agent("review", Agent("clerk", model=MODEL), text)

    return flow


def call_of_a_handler(text):
    async def execute(_):
        return "sent"

    @handler("clerk")
    async def clerk(ctx):
        journal = await ctx.journal()
        await journal.tool(ToolCall("send", {"text": text}), "unsafe", execute)
        await ctx.complete(None)

    return clerk


def failure_after_edit(book, make):
    run = book.start(make(f"{RULES}Be brief. {RULES}"), "Invoice 7")
    run.wait()
    with pytest.raises(AssertionError) as failure:
        assert_replays(run, make(f"{RULES}Be polite. {RULES}"))
    return str(failure.value)


@pytest.mark.parametrize(
    ("make", "field"),
    [
        (own_instructions, "system"),
        (pydantic_ai_instructions, "state.history[0].instructions"),
        (request_of_a_function, "messages[0].content"),
        (effect_of_a_function, "input.text"),
        (read_of_a_function, "input.text"),
        (output, "output.letters[1]"),
        (input_of_an_agent, "input"),
        (call_of_a_handler, "input.text"),
    ],
)
@pytest.mark.filterwarnings("ignore:Tool send was called before any model request")
def test_the_first_field_that_differs_is_shown_with_both_values(book, provider, make, field):
    provider.say(Answer("Held."))
    _, _, values = failure_after_edit(book, make).partition(f" {field}: ")
    recorded, _, now = values.partition(" → ")
    assert "Be brief." in recorded
    assert "Be polite." in now


@pytest.mark.parametrize("replay", ["safe", "unsafe"])
def test_a_step_shows_its_new_arguments_because_only_a_digest_is_recorded(book, replay):
    def sending(text):
        @workflow()
        async def flow(run, _):
            return await run.step("send", send, text, replay=replay)

        return flow

    assert "Be polite." in failure_after_edit(book, sending)


def test_a_value_that_only_changes_its_type_is_shown(book):
    run = book.start(output(1))
    run.wait()
    with pytest.raises(AssertionError, match=r",1\].* → .*,true\]"):
        assert_replays(run, output(True))
