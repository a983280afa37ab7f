"""Provider models, tested with the official SDKs against a local server that speaks each wire format."""

import asyncio
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing

import pytest
from hypothesis import given, settings
from pydantic_ai import ModelResponse, TextPart
from pydantic_ai.models import infer_model
from pydantic_ai.models.test import TestModel
from support.generated_streams import Part, Reply, as_response, chat_events, replies
from support.providers.script import Answer, Call, Cut, Refusal
from support.providers.server import KEY
from support.tiers import times

from agentbook import Agent
from agentbook.base import codec
from agentbook.base.errors import ConfigError, ModelError
from agentbook.durable.journal.records import ErrorInfo, Interruption
from agentbook.models import Image, ModelRequest, ProviderModel, ToolMessage, ToolSpec, UserMessage
from agentbook.models.api_keys import addresses
from agentbook.models.provider_messages import check_stream_ended, messages_of

CHAT, ANTHROPIC, RESPONSES = "openai-chat:some-local-model", "anthropic:claude-sonnet-5-5", "openai:gpt-6.1-terra"
GOOGLE = "google:gemini-3.8-flash"
EACH = pytest.mark.parametrize("name", [CHAT, ANTHROPIC, RESPONSES, GOOGLE])
SEARCH = ToolSpec("search", "finds", {"type": "object", "properties": {"q": {"type": "string"}}, "required": ["q"]})
FIRST = ModelRequest(system="Be brief.", messages=[UserMessage(content="hi")], tools=[SEARCH])


async def streamed(model, request):
    async with aclosing(model.stream(request)) as pieces:
        return [piece async for piece in pieces]


def ask(model, request=FIRST):
    return asyncio.run(model.respond(request))


def after(reply, *results):
    """Build the request that follows `reply`, with these tool outcomes."""
    answered = [
        ToolMessage(call_id=call.id, name=call.name, **outcome)
        for call, outcome in zip(reply.tool_calls, results, strict=True)
    ]
    return FIRST.model_copy(update={"messages": [*FIRST.messages, reply.message(), *answered]})


def test_name_without_provider_is_rejected():
    with pytest.raises(ConfigError, match=r"'gpt-5'.*'provider:name'"):
        Agent("clerk", model="gpt-5")


@pytest.mark.parametrize(
    ("name", "told"),
    [
        ("groq:llama", r'pip install "pydantic-ai-slim\[groq\]"'),
        ("nobody:llama", "provider 'nobody'"),
    ],
)
def test_unusable_provider_error_includes_advice(name, told):
    with pytest.raises(ConfigError, match=told) as caught:
        ProviderModel(name).check()
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("name", [CHAT, ANTHROPIC, RESPONSES])
def test_later_requests_do_not_set_up_a_client_in_a_thread(provider, name):
    provider.say(Answer("Hello."))
    model = ProviderModel(name)
    submitted = []

    class Counting(ThreadPoolExecutor):
        def submit(self, function, *args):
            submitted.append(function)
            return super().submit(function, *args)

    async def ask_twice():
        asyncio.get_running_loop().set_default_executor(Counting())
        await model.respond(FIRST)
        submitted.clear()
        await model.respond(FIRST)

    asyncio.run(ask_twice())
    assert submitted == []


def test_the_users_own_client_neither_retries_nor_is_changed(provider):
    provider.say(Refusal(500), Answer("Hello."))
    own = infer_model(RESPONSES)
    own.client.max_retries = 3
    with pytest.raises(ModelError, match="server error"):
        ask(ProviderModel(own))
    assert own.client.max_retries == 3


def test_a_message_is_converted_once_and_its_edited_copy_again():
    message = UserMessage(content="first")
    [earlier] = messages_of(FIRST.model_copy(update={"messages": [message]}))
    edited = message.model_copy(update={"content": "second"})
    [later] = messages_of(FIRST.model_copy(update={"messages": [message, edited]}))
    assert later.parts[0] is earlier.parts[0]
    assert later.parts[1].content == "second"


def test_pydantic_ai_model_is_accepted():
    agent = Agent("clerk", model=TestModel(custom_output_text="Hello."))
    assert asyncio.run(streamed(agent.model, FIRST.model_copy(update={"tools": []})))[-1].text == "Hello."


@EACH
def test_two_tool_calls_round_trip_with_provider_data(provider, name):
    provider.say(
        Answer("I look.", (Call("search", {"q": "a"}), Call("search", {"q": "b"})), thinking="hm hm"),
        lambda results: Answer(" and ".join(results)),
    )

    async def converse():
        model = ProviderModel(name)
        *text, reply = await streamed(model, FIRST)
        assert text == ["I ", "look."]
        assert (reply.text, [call.input for call in reply.tool_calls]) == ("I look.", [{"q": "a"}, {"q": "b"}])
        # Round-trip through JSON, as a replay in another process would.
        reply = type(reply).model_validate_json(reply.model_dump_json())
        return await ProviderModel(name).respond(after(reply, {"output": "one"}, {"output": ["two"]}))

    final = asyncio.run(converse())
    assert final.text == 'one and ["two"]'
    assert final.usage["input_tokens"] > 10
    assert ("cost" in final.usage) is (name != CHAT)  # a custom model has no known price
    assert provider.replies() == [0, 1]


@EACH
def test_interrupted_stream_is_an_error(provider, name):
    whole = Answer("It was delivered on Monday.")
    provider.say(Cut(whole, 4), Cut(whole, 4, politely=True), whole)
    model = ProviderModel(name)
    for _ in range(2):
        with pytest.raises(ModelError) as caught:
            asyncio.run(streamed(model, FIRST))
        assert caught.value.retriable
    assert ask(model).text == whole.text


@EACH
def test_failure_reports_its_reason_and_retriability(provider, name):
    provider.say(Refusal(429, "slow down", retry_after=1.5), Refusal(500), Refusal(401, "Incorrect key: {key}"))
    model = ProviderModel(name)
    with pytest.raises(ModelError, match=r"rate limit .*\(429\): slow down") as limited:
        ask(model)
    assert (limited.value.status, limited.value.retriable, limited.value.retry_after) == (429, True, 1.5)
    with pytest.raises(ModelError, match="server error") as failed:
        asyncio.run(streamed(model, FIRST))
    assert failed.value.retriable
    with pytest.raises(ModelError, match="API key was rejected") as refused:
        ask(model)
    assert not refused.value.retriable
    assert KEY not in str(refused.value)
    assert refused.value.__cause__ is None
    assert refused.value.__suppress_context__
    assert len(provider.asked) == 3  # the SDKs do not retry on their own


@EACH
@pytest.mark.anyio
async def test_a_proxys_refusal_is_reported_without_its_password(provider, name, monkeypatch):
    async def refuse(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 407 Wrong password hunter@22\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(refuse, "127.0.0.1") as proxy:
        monkeypatch.setenv("https_proxy", f"http://ada:hunter%4022@127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
        for variable in addresses():
            monkeypatch.setenv(variable, "https://provider.invalid")
        with pytest.raises(ModelError, match="407 Wrong password «redacted: https_proxy»") as refused:
            await ProviderModel(name).respond(FIRST)
    assert refused.value.__cause__ is None


@pytest.mark.parametrize("url", ["socks://ada:hunter22@proxy", "http://ada:hunter22#x@proxy"])
def test_an_invalid_proxy_is_reported_without_its_password(provider, monkeypatch, url):
    monkeypatch.setenv("https_proxy", url)
    with pytest.raises(ConfigError, match="URL") as refused:
        ask(ProviderModel(CHAT))
    assert "hunter22" not in str(refused.value)


@EACH
def test_model_receives_the_outcome_of_each_call(provider, name):
    provider.say(Answer(calls=(Call("search", {}), Call("search", {}))), lambda results: Answer("\n".join(results)))
    model = ProviderModel(name)
    failed = {"error": ErrorInfo(type="ValueError", message="no such order")}
    unknown = {"interrupted": Interruption(partial=["asked the bank"], cause="holder lost")}
    error, doubt = ask(model, after(ask(model), failed, unknown)).text.split("\n")
    assert "ValueError: no such order" in error
    assert "may have taken effect (holder lost). Do not call it again." in doubt
    assert "asked the bank" in doubt


@pytest.mark.parametrize("name", [CHAT, ANTHROPIC, RESPONSES])  # Google sends arguments as objects, never as strings
def test_malformed_arguments_are_passed_on_unchanged(provider, name):
    provider.say(Answer(calls=(Call("search", {}),), raw_input='{"q": '), Answer("I see."))
    model = ProviderModel(name)
    reply = asyncio.run(streamed(model, FIRST))[-1]
    assert reply.tool_calls[0].input == '{"q": '
    assert ask(model, after(reply, {"error": ErrorInfo(type="InvalidInput", message="no JSON")})).text == "I see."


@EACH
def test_image_is_sent_by_url(provider, name):
    provider.say(Answer("A cat."))
    image = Image(url="data:image/png;base64,iVBORw0KGgo=")
    ask(ProviderModel(name), ModelRequest(messages=[UserMessage(content=codec.encode(["What is it?", image], "x"))]))
    assert "iVBORw0KGgo=" in json.dumps(provider.asked[0].body)
    assert "What is it?" in json.dumps(provider.asked[0].body)


def test_provider_agent_fingerprint_is_deterministic():
    code = f"from agentbook import Agent; print(Agent('clerk', model={CHAT!r}).code)"
    seeds = ("1", "2")
    codes = {
        subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in seeds
    }
    assert codes == {Agent("clerk", model=CHAT).code + "\n"}


@pytest.mark.parametrize("name", [CHAT, ANTHROPIC, GOOGLE])
@pytest.mark.parametrize(
    ("calls", "where"), [((), "after 11 characters"), ((Call("search", {}),), "in a call to search")]
)
def test_reply_truncated_by_the_token_limit_is_an_error(provider, name, calls, where):
    provider.say(Answer("Yes, unless", calls, finish="length"))
    model = ProviderModel(name)
    for asked in (lambda: ask(model), lambda: asyncio.run(streamed(model, FIRST))):
        with pytest.raises(ModelError, match=f"token limit, {where}"):
            asked()


@EACH
def test_trailing_newline_is_stripped_from_a_key(provider, name, monkeypatch):
    for variable in [each for each, value in os.environ.items() if value == KEY]:
        monkeypatch.setenv(variable, f"{KEY}\r\n")
    provider.say(Answer("Hello."))
    assert ask(ProviderModel(name)).text == "Hello."


def test_invalid_key_is_rejected_before_a_run_starts(monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", f"“{KEY}”")
    with pytest.raises(ConfigError, match="'“' at position 1"):
        ProviderModel(CHAT).check()


def serve_chat(provider, monkeypatch, events):
    path = "/v1/chat/completions"
    monkeypatch.setitem(provider.routes, path, lambda _: as_response(events, path))


def test_streamed_calls_are_separated_whatever_their_indexes(provider, monkeypatch):
    model = ProviderModel("ollama:qwen3")

    # Without an index, Pydantic AI starts a call at each name, and continues only the latest.
    @settings(max_examples=times(100))
    @given(replies().filter(lambda reply: not {"no index", "second"} & reply.quirks))
    def check(reply):
        serve_chat(provider, monkeypatch, chat_events(reply))
        calls = runner.run(streamed(model, FIRST))[-1].tool_calls
        assert [(call.name, call.input) for call in calls] == reply.calls
        assert len({call.id for call in calls}) == len(calls)

    with asyncio.Runner() as runner:
        check()


@pytest.mark.parametrize("reason", ["error", "insufficient_system_resource"])
def test_reply_that_reports_a_failure_is_retried(provider, monkeypatch, reason):
    events = chat_events(Reply([Part("text", ["Pa"])]))
    events[-2]["choices"][0]["finish_reason"] = reason
    serve_chat(provider, monkeypatch, events)
    with pytest.raises(ModelError, match=f"reported an error.*{reason}") as caught:
        asyncio.run(streamed(ProviderModel(CHAT), FIRST))
    assert caught.value.retriable


def test_stream_without_any_finish_reason_is_retried():
    as_groq_leaves_it = ModelResponse([TextPart("Pa")], provider_details={"timestamp": 1})
    with pytest.raises(ModelError, match="prematurely") as caught:
        check_stream_ended(as_groq_leaves_it, "groq:llama")
    assert caught.value.retriable
