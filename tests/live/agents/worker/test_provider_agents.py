"""Agents whose models are real providers' clients, against a local server in the providers' wire formats."""

import asyncio
import json
import math
import os
import sys
from datetime import date

import pytest
from pydantic_ai import ModelResponse, TextPart, ThinkingPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.test import TestModel
from support.deadlines import DEADLINE
from support.providers.script import Answer, Call, Cut, Held, Refusal
from support.providers.server import KEY

import agentbook
from agentbook import (
    Agent,
    Budget,
    ConfigError,
    Image,
    LimitReached,
    ModelReply,
    ProviderModel,
    RetryPolicy,
    RunHalted,
    ScriptedModel,
    ToolCall,
    sub_agent,
    tool,
)
from agentbook.base.errors import MissingExtra
from agentbook.models import UserMessage
from agentbook.testing import assert_replays

CHAT, ANTHROPIC, GOOGLE = "openai-chat:some-local-model", "anthropic:claude-sonnet-5-5", "google:gemini-3.8-flash"
SOON = RetryPolicy(max_attempts=3, delay=0.01)


@tool(replay="safe")
async def search(q: str) -> list[str]:
    """Find orders."""
    return [f"order of {q}"]


@pytest.mark.parametrize("name", [ANTHROPIC, GOOGLE])
def test_a_request_that_fails_is_made_again_and_keeps_its_row(book, provider, tmp_path, name):
    provider.say(
        Refusal(429, "slow down", retry_after=0.3),
        Cut(Answer("I look."), 2),
        Answer("I look.", (Call("search", {"q": "ada"}), Call("search", {"q": "bob"}))),
        lambda results: Answer(f"Found {' and '.join(results)}."),
    )
    agent = Agent("clerk", model=ProviderModel(name, retry=SOON), tools=[search])
    run = book.start(agent, "who ordered?")
    assert run.wait() == 'Found ["order of ada"] and ["order of bob"].'
    assert provider.replies() == [0, 0, 0, 1]
    assert provider.asked[1].at - provider.asked[0].at >= 0.3
    in_vain = [record for record in run.journal() if record.kind == "model.failed"]
    assert [failed.retriable for failed in in_vain] == [True, True]
    assert str(run.timeline).count("Request to ") == 2
    assert str(run.chat).count("✕ failed, retried") == 2
    assert run.costs().total.requests == 2
    assert run.costs().total.cost > 0
    run.export(tmp_path / "run.jsonl")
    assert_replays(tmp_path / "run.jsonl", agent)
    assert len(provider.asked) == 4


def test_another_model_answers_when_one_does_not(book, provider):
    provider.say(Refusal(401), Answer("At your service."))
    model = ProviderModel(ANTHROPIC, fallback=[CHAT], retry=SOON)
    run = book.start(Agent("clerk", model=model), "hello")
    assert run.wait() == "At your service."
    assert [asked.path for asked in provider.asked] == ["/v1/messages", "/v1/chat/completions"]
    assert [record.model for record in run.journal() if record.kind == "model"] == [CHAT]


def test_a_late_subscriber_gets_the_whole_answer(book, provider):
    text = "It was delivered on Monday, to the neighbour."
    held = Held(Answer(text), after=5)
    provider.say(held)
    run = book.start(Agent("clerk", model=CHAT), "where is it?")
    assert held.reached.wait(DEADLINE)

    async def look():
        seen = []
        async for event in run.stream():
            held.released.set()
            seen.append(event)
        return seen

    seen = asyncio.run(look())
    assert [event.text for event in seen if event.kind == "model_ended"] == [text]
    assert run.result().output == text


def test_api_keys_are_never_written(book, provider):
    @tool(replay="safe")
    async def environment() -> dict[str, str]:
        """All variables."""
        return dict(os.environ)

    provider.say(Answer("Let me see.", (Call("environment", {}),)), Refusal(401, "Incorrect API key provided: {key}"))
    run = book.start(Agent("clerk", model=ANTHROPIC, tools=[environment]), f"my key is {KEY}")
    with pytest.raises(RunHalted) as halted:
        run.wait()
    assert "API key was rejected" in str(halted.value)
    stored = b"".join(record.encode() for record in run.journal())
    assert b"redacted: ANTHROPIC_API_KEY" in stored or b"redacted: OPENAI_API_KEY" in stored
    assert KEY.encode() not in stored
    assert KEY not in str(halted.value) + str(run.timeline) + str(run.chat)


def test_a_missing_key_is_reported_before_any_write_and_not_needed_for_a_stored_answer(book, provider, monkeypatch):
    provider.say(Answer("Hello."))
    assert book.start(Agent("clerk", model=CHAT), "hi", run_id="old").wait() == "Hello."
    monkeypatch.delenv("OPENAI_API_KEY")
    monkeypatch.delenv("OPENAI_BASE_URL")  # a self-hosted server may need no key
    clerk = Agent("clerk", model=CHAT)
    boss = Agent("boss", model=ANTHROPIC, tools=[sub_agent("ask", "Asks the clerk.", clerk)])
    for agent in (clerk, boss):
        with pytest.raises(ConfigError, match="needs OPENAI_API_KEY, which is not set") as told:
            book.start(agent, "hi", run_id="new")
        assert "\n" not in str(told.value)
    assert [info.id for info in book.runs()] == ["old"]
    assert book.start(clerk, "hi", run_id="old").wait() == "Hello."


def test_a_missing_extra_is_reported_with_the_install_command(book, monkeypatch):
    monkeypatch.setitem(sys.modules, "pydantic_ai", None)
    monkeypatch.delitem(sys.modules, "agentbook.models.provider_client", raising=False)
    with pytest.raises(MissingExtra, match=r'pip install .*"pydantic-ai-slim\['):
        book.start(Agent("clerk", model=CHAT), "hi")


@pytest.mark.parametrize("model", [CHAT, ANTHROPIC])
def test_structured_output_is_typed_and_errors_use_the_providers_format(book, provider, model):
    provider.say(Answer(calls=(Call("final_answer", {"answer": "many"}),)), Answer("42"))
    run = book.start(Agent("clerk", model=model, output=int, budget=Budget(max_cost=1, max_tokens=1e6)), "how many?")
    if model == CHAT:  # a local model has no known price
        with pytest.raises(LimitReached, match="1 of 1 responses"):
            run.wait()
        run.resume(budget=Budget(max_cost=math.inf))
    assert run.wait() == 42
    assert "final_answer" in json.dumps(provider.asked[0].body["tools"])
    assert "should be a valid integer" in json.dumps(provider.asked[1].body["messages"])


async def wordy(request):
    if request.messages[-1].content == "be brief":
        return ModelReply(text="1250", finish="stop")
    return ModelReply(text="12", finish="length", usage={"output_tokens": 7})


@pytest.mark.parametrize("output", [str, int])
def test_a_truncated_reply_halts_the_run_and_is_shown_and_counted(book, tmp_path, output):
    agent = Agent("clerk", model=wordy, output=output)
    run = book.start(agent, "how much?")
    with pytest.raises(RunHalted, match="token limit"):
        run.wait()
    assert [entry.text for entry in run.chat.entries if entry.kind == "agent" and entry.unfinished] == ["12"]
    run.steer("be brief")
    run.resume()
    assert run.wait() == output(1250)
    assert (run.costs().total.requests, run.costs().total.output) == (2, 7)
    assert run.check()
    assert_replays(run.export(tmp_path / "run.jsonl"), agent)


def test_a_truncated_sub_agent_reply_counts_against_the_budget_and_does_not_reach_the_parent(book):
    tools = [sub_agent("ask", "Asks.", Agent("clerk", model=wordy))]
    model = ScriptedModel([ToolCall("ask", {"input": "how much?"}), "12"])
    run = book.start(Agent("boss", model=model, tools=tools, budget=Budget(max_model_calls=2)), "go")
    with pytest.raises(RunHalted, match="cut off") as halted:
        run.wait()
    book.get(str(halted.value).split("'")[1]).steer("be brief")
    run.resume()
    with pytest.raises(LimitReached):
        run.wait()
    run.resume(budget=Budget(max_model_calls=4))
    run.wait()
    assert model.received()[-1].messages[-1].output == "1250"


def test_a_truncated_run_resumes_with_a_higher_limit(book):
    def limited(messages, info):
        finish = "length" if info.model_settings["max_tokens"] < 100 else "stop"
        return ModelResponse([ThinkingPart("\ud83d"), TextPart(finish)], finish_reason=finish)

    def start(most):
        model = ProviderModel(FunctionModel(limited), settings={"max_tokens": most})
        return book.start(Agent("clerk", model=model), "hi", run_id="r")

    with pytest.raises(RunHalted, match="max_tokens"):
        start(10).wait()
    assert start(100).wait() == "stop"


def test_a_fallback_model_answers_after_a_content_filter(book, provider):
    provider.say(Answer("Yes, unless", finish="content_filter"))
    model = ProviderModel(CHAT, fallback=[TestModel(custom_output_text="Yes.")])
    assert book.start(Agent("clerk", model=model), "may I?").wait() == "Yes."


def test_a_recording_preserves_dates_images_and_truncation(book, tmp_path):
    said = [date(2030, 5, 1), Image(url="data:image/png;base64,iVBORw0KGgo=")]
    try:
        for recorded in (False, True):
            agentbook.record(tmp_path / "answers.jsonl", recorded=recorded)
            with pytest.raises(RunHalted, match="cut off"):
                book.start(Agent("clerk", model=wordy), said).wait()
    finally:
        agentbook.record(None)


def test_halves_of_a_character_that_a_model_streams_are_joined(book):
    class Smiles:
        name = "smiles"

        async def respond(self, request):
            for half in "\ud83d\ude00\ud83d":
                yield half

    assert book.start(Agent("clerk", model=Smiles()), "hi").wait() == "😀\ufffd"


ERROR = {"error": {"code": 503, "message": f"upstream failed for {KEY}"}}
HALF = {"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": "Half"}}
COMPLETION = {"id": "c1", "object": "chat.completion", "created": 1, "model": "m", "choices": [HALF | ERROR]}


@pytest.mark.parametrize(
    ("name", "path", "body"),
    [(CHAT, "/v1/chat/completions", COMPLETION), (GOOGLE, "/v1beta/models/gemini-3.8-flash:generateContent", ERROR)],
    ids=["chat", "google"],
)
def test_a_reply_with_an_error_and_the_status_200_is_a_retriable_failure(provider, name, path, body):
    provider.routes[path] = lambda _: body
    model = ProviderModel(name)
    with pytest.raises(agentbook.ModelError, match="upstream failed") as failed:
        asyncio.run(model.respond(agentbook.ModelRequest(system="", messages=[UserMessage(content="Hi.")], tools=[])))
    assert (failed.value.retriable, KEY in str(failed.value)) == (True, False)
