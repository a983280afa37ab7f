"""A call or an answer that another library's loop turns down has a row, which no replay or fork takes for a call."""

import json

import openai
import pydantic_ai
import pytest
from pydantic import BaseModel
from pydantic_ai import ModelResponse, ModelRetry, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from support.providers.script import Answer, Call

import agentbook
from agentbook import FunctionAgent, RunHalted
from agentbook.views.events import EventTranslator


class Receipt(BaseModel):
    cents: int


def billing(*replies, **options):
    """Return a Pydantic AI agent whose model gives these replies, each a list of parts."""

    def reply(messages, _):
        return ModelResponse(replies[sum(message.kind == "response" for message in messages)])

    def refund(cents: int) -> str:
        if cents < 0:
            raise ModelRetry("too little")
        return "refunded"

    return pydantic_ai.Agent(FunctionModel(reply), name="billing", tools=[refund], retries=3, **options)


def tool_rows(run):
    return [(call.position, call.name, call.error and call.error.type) for call in run.calls() if call.kind == "tool"]


def test_pydantic_ai_rejects_invalid_arguments_and_an_unknown_tool(book):
    calls = [ToolCallPart("refund", {"cents": cents}) for cents in ("lots", 5, -1)]
    run = book.start(billing([*calls, ToolCallPart("no/such tool", {})], [TextPart("Done.")]), "Refund.")
    run.wait()
    assert sorted(tool_rows(run)) == [
        ("1.1", "refund", "Rejected"),
        ("1.2", "refund", None),
        ("1.3", "refund", "ModelRetry"),  # this one has run, and has only its own row
        ("1.4", "no/such tool", "Rejected"),
    ]
    for shown in (str(run.chat), str(run.timeline)):
        assert shown.count("✕ rejected") == 2
        assert "lots" in shown
        assert "cents: Input should be a valid integer" in shown
    assert "✕ rejected · cents: Input should be a valid integer,… →" in str(run.graph())
    translator = EventTranslator()
    events = [event for record in run.journal() for event in translator.events(record)]
    started = [event.position for event in events if event.kind == "tool_started"]
    assert sorted(started) == ["1.1", "1.2", "1.3", "1.4"]


def test_the_chat_shows_the_error_of_a_failed_loop_only_in_its_halt(book):
    run = book.start(billing(*[[ToolCallPart("refund", {"cents": "lots"})]] * 4), "Refund.")
    with pytest.raises(RunHalted):
        run.wait()
    assert str(run.chat).count("exceeded max retries") == 1


def test_a_call_beside_the_final_answer_that_has_not_run_has_a_row(book):
    reply = [ToolCallPart("final_result", {"cents": 5}), ToolCallPart("refund", {"cents": 5})]
    agent = billing(reply, reply[:1], output_type=Receipt, end_strategy="early")
    run = book.start(agent, "Refund.", conversation=True)
    run.wait()
    run.follow_up("Thanks.")
    run.wait()
    assert tool_rows(run) == [("1.2", "refund", "Skipped")]


@pytest.mark.parametrize(
    ("output_type", "replies", "name"),
    [
        (str, [[TextPart("7")], [TextPart("5")]], "final_answer"),
        (Receipt, [[ToolCallPart("final_result", {"cents": cents})] for cents in (7, 5)], "final_result"),
        (pydantic_ai.PromptedOutput(Receipt), [[TextPart("lots")], [TextPart('{"cents": 5}')]], "final_answer"),
    ],
)
def test_a_rejected_answer_has_a_row(book, output_type, replies, name):
    agent = billing(*replies, output_type=output_type)

    @agent.output_validator
    def check(answer):
        if "7" in str(answer):
            raise ModelRetry("too much")
        return answer

    run = book.start(agent, "How much?")
    run.wait()
    assert tool_rows(run) == [("1.1", name, "Rejected")]


def test_a_replay_and_a_fork_have_a_rejected_call_once(book):
    replies = [[ToolCallPart("refund", {"cents": "lots"})], [TextPart("Done.")]]
    errors = [RuntimeError("the provider is down")]

    def reply(messages, _):
        if len(messages) > 1 and errors:
            raise errors.pop()
        return ModelResponse(replies[len(messages) // 2])

    run = book.start(agentbook.PydanticAgent(billing(), model=FunctionModel(reply)), "Refund.")
    with pytest.raises(RunHalted):
        run.wait()
    run.resume()
    run.wait()
    fork = run.fork(at="2.0")
    fork.wait()
    assert tool_rows(run) == tool_rows(fork) == [("1.1", "refund", "Rejected")]


def refund(cents: int) -> str:
    """Refund an amount."""
    return "refunded"


def loop(question, *, rounds=2, checks=True):
    [wrapped] = agentbook.journaled_tools([refund])
    schema = {"type": "object", "properties": {"cents": {"type": "integer"}}}
    tools = [{"type": "function", "function": {"name": "refund", "parameters": schema}}]
    messages = [{"role": "user", "content": question}]
    with openai.OpenAI() as client:
        for _ in range(rounds - 1):
            message = client.chat.completions.create(model="local", messages=messages, tools=tools).choices[0].message
            messages.append(message)
            for call in message.tool_calls:
                cents = json.loads(call.function.arguments)["cents"]
                is_valid = call.function.name == "refund" and (isinstance(cents, int) or not checks)
                result = wrapped(cents) if is_valid else "invalid call"
                messages.append({"role": "tool", "tool_call_id": call.id, "content": result})
        return client.chat.completions.create(model="local", messages=messages, tools=tools).choices[0].message.content


def test_the_calls_that_a_loop_answers_itself_or_abandons_have_rows(book, provider):
    calls = (Call("refund", {"cents": "lots"}), Call("refund", {"cents": 5}), Call("rebate", {"cents": 5}))
    provider.say(Answer(calls=calls), Answer("One more.", calls=(Call("refund", {"cents": 7}),)))
    run = book.start(FunctionAgent(loop), "Refund.")
    run.wait()
    assert sorted(tool_rows(run)) == [
        ("1.1", "refund", "NotCalled"),
        ("1.2", "refund", None),
        ("1.3", "rebate", "NotCalled"),
        ("2.1", "refund", "NotCalled"),
    ]
    assert "The loop told the model: invalid call" in str(run.chat)


def test_the_chat_of_an_edited_block_has_only_the_rejections_of_its_latest_try(book, provider):
    provider.say(Answer(calls=(Call("refund", {"cents": "5"}),)), Answer("Done."))
    for checks in (True, True, False):
        with agentbook.journaled("edited", book=book):
            loop("Refund.", checks=checks)
        chat = book.get("edited").chat
        assert [bool(entry.error) for entry in chat.entries if entry.kind == "call"] == [checks]
