"""A replay returns what was received, and a reply that reports its own failure is a failed request."""

import asyncio
import json
import os
import ssl
import uuid
from collections.abc import Callable
from contextlib import closing
from typing import NamedTuple

import anthropic
import httpx2
import openai
import pydantic_ai
import pytest
from google import genai
from hypothesis import example, given, settings
from openai.lib.streaming.chat import ChatCompletionStreamState
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from support import generated_streams as streams
from support.generated_streams import Part, Reply, as_response
from support.library_loops import Setup
from support.providers.server import KEY, ModelServer
from support.tiers import times

from agentbook import Durable, ModelError, ResumeHalt, journaled, journaled_tools

CHAT = "/v1/chat/completions"
RESPONSES = "/v1/responses"
MESSAGES = "/v1/messages"
GEMINI = "/v1beta/models/m:streamGenerateContent"
OLLAMA = "/api/chat"
HELLO = [{"role": "user", "content": "Hello."}]
SECRET = "correct horse battery staple"
RUNNING_FIELDS = ("obfuscation", "sequence_number", "created_at", "usageMetadata")
_NO_CERTIFICATES = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


@pytest.fixture
def provider():
    with closing(ModelServer()) as server:
        yield server


def post(provider, path, *, stream=True, **fields):
    """Return the text of the response to a request of any format."""
    body = {"model": "m", "messages": HELLO, "input": HELLO, "contents": [], "stream": stream, **fields}
    return httpx2.post(f"{provider.url}{path}?alt=sse", json=body, verify=_NO_CERTIFICATES).text


def events_in(text):
    lines = [line.removeprefix("data: ") for line in text.split("\n")]
    events = [json.loads(line) for line in lines if line.startswith("{")]
    return [{name: value for name, value in event.items() if name not in RUNNING_FIELDS} for event in events]


def stored(book, run_id="r"):
    return "\n".join(record.model_dump_json() for record in book.get(run_id).journal())


# Each provider's own client, which returns the message that it has assembled.


def with_chat(url):
    with Setup([], url).client(openai.OpenAI) as client:
        chunks = list(client.chat.completions.create(model="m", messages=HELLO, stream=True))
    by_id = {}
    id_ = None
    for delta in (choice.delta for chunk in chunks for choice in chunk.choices):
        for call in delta.tool_calls or ():
            id_ = call.id or id_
            by_id[id_, call.index] = by_id.get((id_, call.index), "") + call.function.arguments
    if any(index is None for _, index in by_id):  # OpenAI's accumulator raises
        return by_id
    by_index = ChatCompletionStreamState()
    for chunk in chunks:
        if chunk.object:  # as the client's own `stream` skips Azure's first chunk
            by_index.handle_chunk(chunk)
    return by_id, by_index.current_completion_snapshot.model_dump(exclude={"obfuscation"}, warnings=False)


def with_responses(url):
    with Setup([], url).client(openai.OpenAI) as client, client.responses.stream(model="m", input=HELLO) as stream:
        snapshots = [getattr(event, "snapshot", None) for event in stream]
        return snapshots, stream.get_final_response().model_dump(warnings=False)


def with_anthropic(url):
    client = Setup([], url).client(anthropic.Anthropic, "")
    with client, client.messages.stream(model="m", max_tokens=9, messages=HELLO) as stream:
        return stream.get_final_message().model_dump(warnings=False)


def with_gemini(url):
    options = {"base_url": url, "api_version": "v1beta", "client_args": {"verify": _NO_CERTIFICATES}}
    options["async_client_args"] = {"ssl": _NO_CERTIFICATES, "verify": _NO_CERTIFICATES}
    with genai.Client(api_key=KEY, http_options=options) as client:
        chat = client.chats.create(model="m", config={"automatic_function_calling": {"disable": True}})
        list(chat.send_message_stream("Hello."))
        return [content.model_dump_json() for content in chat.get_history()]


def with_ollama(url):
    import ollama

    with ollama.Client(url, verify=_NO_CERTIFICATES) as client:
        return [chunk.message.model_dump_json() for chunk in client.chat("m", HELLO, stream=True)]


class Api(NamedTuple):
    path: str
    events: Callable
    client: Callable

    def serve(self, provider, events):
        provider.routes[self.path] = lambda _: as_response(events, self.path)


APIS = {
    "chat": Api(CHAT, streams.chat_events, with_chat),
    "responses": Api(RESPONSES, streams.responses_events, with_responses),
    "anthropic": Api(MESSAGES, streams.anthropic_events, with_anthropic),
    "gemini": Api(GEMINI, streams.gemini_events, with_gemini),
    "ollama": Api(OLLAMA, streams.ollama_events, with_ollama),
}
WITH_CLIENT = [name for name in APIS if name != "ollama" or os.environ.get("AGENTBOOK_LIBRARIES")]

TWO_CALLS = [Part("refund", ['{"order"', ": ", "1}"]), Part("refund", ['{"order"', ": ", "2}"])]
THOUGHTS = [Part("reasoning", ["One", " more", " time"]), Part("text", ["I", " do"]), Part("reasoning", ["Now", "!"])]
HARD_REPLY = Reply([*THOUGHTS, *TWO_CALLS], quirks=frozenset({"one index", "role", "azure"}))


@pytest.mark.rule("replay-as-received")
@pytest.mark.parametrize("name", WITH_CLIENT)
def test_a_client_assembles_the_same_message_from_a_replay(book, provider, name):
    api = APIS[name]

    @settings(max_examples=times(50))
    @example(HARD_REPLY)
    @given(streams.replies())
    def check(reply):
        api.serve(provider, api.events(reply))
        provider.asked.clear()
        run_id = uuid.uuid4().hex
        with journaled(run_id):
            original = api.client(provider.url)
        with journaled(run_id):
            assert api.client(provider.url) == original
        assert len(provider.asked) == 1

    check()


@pytest.mark.parametrize("name", APIS)
def test_a_replay_has_each_event_and_the_journal_reads_each_call(book, provider, name):
    api = APIS[name]

    @settings(max_examples=times(50))
    @example(HARD_REPLY)
    @given(streams.replies())
    def check(reply):
        api.serve(provider, api.events(reply))
        run_id = uuid.uuid4().hex
        with journaled(run_id):
            original = post(provider, api.path)
        provider.routes[api.path] = lambda _: (500, {})
        with journaled(run_id):
            assert events_in(post(provider, api.path)) == events_in(original)
        [call] = [call for call in book.get(run_id).calls() if call.kind == "model"]
        assert [(asked["name"], asked["input"]) for asked in call.output["tool_calls"]] == reply.calls
        # Formats with blocks put interleaved pieces in another order.
        assert sorted(call.output["text"] or "") == sorted(reply.text("text"))
        assert sorted("".join((call.reasoning or "").split())) == sorted("".join(reply.text("reasoning").split()))

    check()


@pytest.mark.parametrize("name", APIS)
def test_a_long_stream_takes_little_more_space_than_its_text(book, provider, name):
    tokens = [" word"] * 1000
    reply = Reply([Part("reasoning", tokens), Part("text", tokens), Part("mail", ['{"text": "', *tokens, '"}'])])
    api = APIS[name]
    api.serve(provider, api.events(reply))
    with journaled("r"):
        post(provider, api.path)
    assert "$blob" not in stored(book)
    assert len(stored(book)) < 4 * len("".join(tokens * 3))


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("name", APIS)
def test_a_secret_is_redacted_although_other_pieces_separate_its_own(new_book, provider, monkeypatch, name, fails):
    monkeypatch.setenv("TEST_API_KEY", SECRET)
    book = new_book()
    pieces = ["It is corr", "ect horse", " battery st", "aple", " now"]
    calls = [Part("mail", ['{"text": "', *pieces, '"}']) for _ in range(2)]
    reply = Reply([Part("reasoning", pieces), Part("text", pieces), *calls], [0, 1, 2, 3] * 5 + [2, 3] * 2)
    api = APIS[name]
    events = api.events(reply)
    if fails:
        events[-1] = ERROR
    api.serve(provider, events)
    with journaled("r"):
        post(provider, api.path)
    assert ("horse" in stored(book), "redacted" in stored(book)) == (False, True)


def test_a_redacted_secret_leaves_each_of_two_joined_calls_whole(new_book, provider, monkeypatch):
    monkeypatch.setenv("TEST_API_KEY", SECRET)
    new_book()
    calls = [Part("mail", [json.dumps({"text": text})]) for text in (SECRET, "Hello.")]
    APIS["chat"].serve(provider, streams.chat_events(Reply(calls, quirks=frozenset({"no index", "no id", "role"}))))
    for _ in range(2):
        with journaled("r"):
            events = events_in(post(provider, CHAT))
    arguments = [event["choices"][0]["delta"]["tool_calls"][0]["function"]["arguments"] for event in events[:2]]
    assert [json.loads(text)["text"] for text in arguments] == ["«redacted: TEST_API_KEY»", "Hello."]


# Replies that report a failure

HALF = Reply([Part("text", ["Pa", "r", "is"])])
REASON = {"code": 502, "message": "The upstream disconnected."}
ERROR = {"error": REASON}
FAILED_RESPONSE = {"id": "r", "status": "failed", "output": [], **ERROR}
HALF_MESSAGE = {"role": "assistant", "content": "Pa"}

FAILED_STREAMS = {
    "finish reason": ("chat", {"choices": [{"index": 0, "delta": {}, "finish_reason": "error"}]}),
    "error": ("chat", ERROR),
    "error of a choice": ("chat", {"choices": [{"index": 0, "delta": {}, "finish_reason": "stop", **ERROR}]}),
    "response.failed": ("responses", {"type": "response.failed", "response": FAILED_RESPONSE}),
    "error of responses": ("responses", {"type": "error", **REASON}),
    "error of anthropic": ("anthropic", {"type": "error", "error": {"type": "overloaded_error", "message": "Busy."}}),
    "error of gemini": ("gemini", ERROR),
    "malformed call": ("gemini", {"candidates": [{"finishReason": "MALFORMED_FUNCTION_CALL"}]}),
    "error of ollama": ("ollama", {"error": "the model has crashed"}),
}
FAILED_REPLIES = {
    "finish reason": (CHAT, {"choices": [{"message": HALF_MESSAGE, "finish_reason": "error"}]}),
    "error beside choices": (CHAT, {"choices": [{"message": HALF_MESSAGE, "finish_reason": "stop"}], **ERROR}),
    "responses": (RESPONSES, {**FAILED_RESPONSE, "error": None}),
    "anthropic": (MESSAGES, {"type": "error", "content": [], **ERROR}),
    "gemini": ("/v1beta/models/m:generateContent", {"candidates": [{"finishReason": "MALFORMED_FUNCTION_CALL"}]}),
    "ollama": (OLLAMA, {"message": HALF_MESSAGE, "done": False}),
    "embeddings": ("/v1/embeddings", ERROR),
}


def check_failed_request(provider, ask):
    """Check that the caller always gets what it gets without a block, and that only a payment ends the requests."""
    paid = []

    def pay() -> None:
        paid.append(1)

    [pay] = journaled_tools([pay])
    expected = ask()
    assert provider.replies() == [-1], "the route has answered"
    provider.asked.clear()
    for pays in (False, True, True):
        with journaled("r"):
            assert ask() == expected
            if pays:
                pay()
    assert (len(provider.asked), paid) == (2, [1])


@pytest.mark.rule("reported-failure")
@pytest.mark.parametrize("case", FAILED_REPLIES)
def test_a_reply_that_reports_a_failure_is_a_failed_request(book, provider, case):
    path, reply = FAILED_REPLIES[case]
    provider.routes[path] = lambda _: reply
    check_failed_request(provider, lambda: json.loads(post(provider, path, stream=False)))


@pytest.mark.rule("reported-failure")
@pytest.mark.parametrize("case", FAILED_STREAMS)
def test_a_stream_that_reports_a_failure_is_a_failed_request(book, provider, case):
    name, last = FAILED_STREAMS[case]
    api = APIS[name]
    events = api.events(HALF)
    api.serve(provider, [*events[: -2 if name == "chat" else -1], last])

    def ask():
        if name not in WITH_CLIENT:
            return events_in(post(provider, api.path))
        try:
            return api.client(provider.url)
        except Exception as error:  # noqa: BLE001 - each client has its own
            return type(error), str(error)

    check_failed_request(provider, ask)


def test_the_caller_gets_a_reported_failure_although_the_connection_then_breaks(book, provider):
    _, body, headers = as_response([*streams.anthropic_events(HALF)[:4], FAILED_STREAMS["error of anthropic"][1]], "")

    async def chunks():
        yield body
        raise httpx2.ReadError("broken")

    async def ask():
        transport = httpx2.MockTransport(lambda _: httpx2.Response(200, headers=headers, content=chunks()))
        client = anthropic.AsyncAnthropic(api_key=KEY, http_client=httpx2.AsyncClient(transport=transport))
        async with journaled("r"), client:
            async for _ in await client.messages.create(model="m", max_tokens=9, messages=HELLO, stream=True):
                pass

    with pytest.raises(anthropic.APIStatusError, match="Busy"):
        asyncio.run(ask())


@pytest.mark.parametrize("stream", [False, True])
def test_a_reported_failure_of_a_request_with_remote_tools_halts(book, provider, stream):
    failed = {**FAILED_RESPONSE, "error": {"code": "server_error"}}  # a code of 502 alone would make it unknown
    if stream:
        failed = as_response([{"type": "response.failed", "response": failed}], RESPONSES)
    provider.routes[RESPONSES] = lambda _: failed
    for _ in range(2):
        with pytest.raises(ResumeHalt), journaled("r"):
            post(provider, RESPONSES, tools=[{"type": "mcp", "server_label": "bank"}])
    assert len(provider.asked) == 1


def test_a_failed_job_and_a_truncated_reply_are_no_failed_requests(book, provider):
    provider.routes["/v1/batches/b"] = lambda _: {"id": "b", "status": "failed", **ERROR}
    choice = {"message": HALF_MESSAGE, "finish_reason": "length", "error": None}
    provider.routes[CHAT] = lambda _: {"choices": [choice], "error": {"code": 0, "message": ""}}
    for _ in range(2):
        with journaled("r"), Setup([], provider.url).client(openai.OpenAI) as client:
            client.batches.retrieve("b")
            client.chat.completions.create(model="m", messages=HELLO)
    assert len(provider.asked) == 2


# Pydantic AI


def ask_pydantic_ai(provider, replies, mode, tools=()):
    """Run an agent that gets the next of `replies` for each request, and return its output."""
    provider.routes[CHAT] = lambda _: replies.pop(0)
    model = OpenAIChatModel("m", provider=OpenAIProvider(f"{provider.url}/v1", KEY))
    agent = pydantic_ai.Agent(model, name="clerk", tools=tools, capabilities=[Durable("r", stream=mode == "always")])

    async def ignore(_, events):
        async for _ in events:
            pass

    async def run():
        async with agent:
            handler = ignore if mode == "handler" else None
            return await agent.run("Hello.", event_stream_handler=handler)

    return asyncio.run(run()).output


@pytest.mark.parametrize("mode", ["always", "handler"])
def test_a_pydantic_ai_agent_makes_each_call_of_one_index(book, provider, mode):
    paid = []

    def refund(order: int) -> None:
        paid.append(order)

    replies = [as_response(streams.chat_events(reply), CHAT) for reply in (HARD_REPLY, HALF)]
    assert (ask_pydantic_ai(provider, replies, mode, [refund]), sorted(paid)) == ("Paris", [1, 2])


@pytest.mark.parametrize("mode", ["handler", "whole"])
def test_a_pydantic_ai_agent_does_not_record_half_an_answer(book, provider, mode):
    events = streams.chat_events(HALF)
    replies = [as_response(sent, CHAT) for sent in ([events[0], FAILED_STREAMS["finish reason"][1]], events)]
    if mode == "whole":
        head = {"id": "c", "object": "chat.completion", "created": 1, "model": "m"}
        replies = [
            {**head, "choices": [{"index": 0, "message": {"role": "assistant", "content": text}, "finish_reason": end}]}
            for text, end in (("Pa", "error"), ("Paris", "stop"))
        ]
    with pytest.raises(ModelError, match="reported an error"):
        ask_pydantic_ai(provider, replies, mode)
    assert ask_pydantic_ai(provider, replies, mode) == "Paris"
