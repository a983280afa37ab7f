"""Streaming models: how text chunks and the final reply are combined."""

import asyncio
import inspect
from functools import partial

import pytest
from support.deadlines import NEVER

from agentbook.base.errors import ConfigError
from agentbook.durable.calls.tool_call_types import ToolCall
from agentbook.models import AssistantMessage, ModelReply, ModelRequest, ScriptedModel, UserMessage, as_model
from agentbook.models.model import ask

REQUEST = ModelRequest(messages=[UserMessage(content="hi")])
SECOND = ModelRequest(messages=[UserMessage(content="hi"), AssistantMessage(text="…")])


def asked(model, request=REQUEST):
    """Return the streamed chunks and the reply."""
    told = []
    return told, asyncio.run(ask(as_model(model), request, told.append))


def yields(*pieces):
    async def model(request):
        for piece in pieces:
            yield piece

    return model


def test_text_alone_is_the_reply():
    assert asked(yields("Hel", "lo.")) == (["Hel", "lo."], ModelReply(text="Hello."))


def test_final_model_reply_replaces_the_streamed_text():
    reply = ModelReply(text="Hello, whole.", usage={"output_tokens": 3})
    assert asked(yields("Hel", "lo", reply)) == (["Hel", "lo"], reply)


def test_final_tool_calls_are_combined_with_the_text():
    told, reply = asked(yields("I look. ", [ToolCall("search"), ToolCall("find")]))
    assert told == ["I look. "]
    assert reply.text == "I look. "
    assert [call.id for call in reply.tool_calls] == ["call_0_0", "call_0_1"]


def test_tool_calls_alone_give_a_reply_without_text():
    assert asked(yields(ToolCall("search")))[1].text is None


@pytest.mark.parametrize("pieces", [(1,), ("a", None), (ModelReply(text="a"), "b"), (b"a",)])
def test_invalid_stream_item_is_an_error(pieces):
    with pytest.raises(ConfigError, match="Model model"):
        asked(yields(*pieces))


def test_streaming_model_supports_respond():
    assert asyncio.run(as_model(yields("a", "b")).respond(REQUEST)) == ModelReply(text="ab")


def test_partial_and_a_callable_object_stream_too():
    async def model(start, request):
        yield start

    class Speaker:
        async def __call__(self, request):
            yield "spoken"

    assert asked(partial(model, "partly"))[0] == ["partly"]
    assert asked(Speaker())[0] == ["spoken"]


def test_stream_method_is_used_if_it_is_a_generator():
    class Both:
        name = "both"

        async def respond(self, request):
            raise AssertionError("not asked")

        async def stream(self, request):
            yield "streamed"

    assert asked(Both()) == (["streamed"], ModelReply(text="streamed"))


def test_stream_attribute_is_ignored_if_it_is_not_a_generator():
    class Flagged:
        name = "flagged"
        stream = True

        async def respond(self, request):
            return ModelReply(text="whole")

    assert asked(Flagged()) == ([], ModelReply(text="whole"))


def test_cancelled_stream_is_closed():
    closed = []

    async def model(request):
        try:
            yield "a"
            await asyncio.sleep(NEVER)
        finally:
            closed.append(True)

    async def cut():
        began = asyncio.Event()
        asking = asyncio.create_task(ask(as_model(model), REQUEST, lambda _: began.set()))
        await began.wait()
        asking.cancel()
        await asyncio.wait([asking])
        return list(closed)

    assert asyncio.run(cut()) == [True]


def test_scripted_model_streams_words_on_request():
    told, reply = asked(ScriptedModel(["It was\n delivered."], stream=0))
    assert told == ["It ", "was\n ", "delivered."]
    assert reply.text == "It was\n delivered."
    assert asked(ScriptedModel(["It was delivered."]))[0] == []


def test_scripted_model_streams_what_a_function_of_the_script_yields():
    model = ScriptedModel([ToolCall("search"), yields("It ", "was.")])
    assert asked(model)[1].tool_calls[0].name == "search"
    assert asked(model, SECOND) == (["It ", "was."], ModelReply(text="It was."))
    assert asyncio.run(model.respond(SECOND)) == ModelReply(text="It was.")
    assert model.requests == 3


def test_scripted_failure_comes_before_any_text():
    model = ScriptedModel([ConnectionError("down"), "Hello there."], stream=0)
    with pytest.raises(ConnectionError):
        asked(model)
    assert asked(model)[0] == ["Hello ", "there."]


def test_streaming_function_source_is_part_of_the_fingerprint():
    model = yields("a")
    assert inspect.isasyncgenfunction(as_model(model).function)
