"""One description of an agent, built as our own `Agent` and with every adapter.

A *host* is a function ``(name, model, tools, **options)`` that returns something `Book.start` accepts. `model` is an
async function from a list of `Entry` to an answer, or to a list of calls, each a tool's name and input. Each reply
reports `TOKENS` input tokens. The options are `instructions`, `max_iterations`, `max_concurrency`, `budget`,
`retry` and `timeout`, as for `Agent`.

To test a new adapter, write its host and list it in `AGENT_HOSTS`. The conformance suite then runs it.
"""

import asyncio
import os
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any, NamedTuple

import pydantic_ai
from pydantic_ai.models.function import FunctionModel

from agentbook import (
    Agent,
    Durable,
    FunctionAgent,
    ModelReply,
    PydanticAgent,
    ToolCall,
    journaled,
    journaled_tools,
    tool,
)
from agentbook.adapters.any_library.formats import format_at
from agentbook.adapters.any_library.wire import WireRequest
from support.library_loops import LOOPS, Setup
from support.providers.script import Answer, Call, Refusal
from support.providers.server import ModelServer

TOKENS = 10


class Entry(NamedTuple):
    """A message that a model reads.

    Attributes:
        kind: ``user``, or the outcome of a call: ``done``, ``failed``, ``denied`` or ``unknown``.
        content: the user's message, the call's result, or the text of its error.
        input: the input of the call.
    """

    kind: str
    content: Any
    input: Any = None


@dataclass(frozen=True)
class HostedTool:
    """A tool. `function` is async and takes the idempotency key and the input. The rest is as for `agentbook.tool`."""

    name: str
    function: Callable
    replay: str = "unsafe"
    on_unknown: str = "ask"
    reconcile: Callable | None = field(default=None, kw_only=True)
    approve: bool = field(default=False, kw_only=True)
    once: str | None = field(default=None, kw_only=True)

    @property
    def policy(self):
        return {"replay": self.replay, "on_unknown": self.on_unknown, "reconcile": self.reconcile, "once": self.once}


def as_agent(name, model, tools, **options):
    async def reply(request):
        inputs, entries = {}, []
        for message in request.messages:
            if message.role == "user":
                entries.append(Entry("user", message.content))
            elif message.role == "assistant":
                inputs = {call.id: call.input["given"] for call in message.tool_calls}
            elif message.interrupted:
                entries.append(Entry("unknown", message.interrupted.cause, inputs[message.call_id]))
            elif message.error:
                kind = "denied" if message.error.type == "Denied" else "failed"
                entries.append(Entry(kind, message.error.message, inputs[message.call_id]))
            else:
                entries.append(Entry("done", message.output, inputs[message.call_id]))
        answer, usage = await model(entries), {"input_tokens": TOKENS}
        if isinstance(answer, str):
            return ModelReply(text=answer, usage=usage)
        calls = [
            {"id": f"call-{len(entries)}-{n}", "name": name, "input": {"given": given}}
            for n, (name, given) in enumerate(answer)
        ]
        return ModelReply(tool_calls=calls, usage=usage)

    def declare(hosted):
        async def function(given: dict, *, call: ToolCall):
            return await hosted.function(call.key, given)

        async def safe_function(given: dict):  # with `call` it could run steps, and so would count as unsafe
            return await hosted.function(None, given)

        declared = tool(name=hosted.name, description="A tool.", approve=hosted.approve, **hosted.policy)
        return declared(safe_function if hosted.replay == "safe" else function)

    return Agent(name, model=reply, tools=[*map(declare, tools)], **options)


@cache  # building a tool's schema is slow
def _pydantic_ai_tool(hosted):
    async def function(given: dict):
        return await hosted.function(Durable.key(), given)

    metadata = {"agentbook": hosted.policy}
    return pydantic_ai.Tool(function, name=hosted.name, requires_approval=hosted.approve, metadata=metadata)


def with_pydantic_ai(name, model, tools, *, instructions=None, max_iterations=50, max_concurrency=None, **options):
    async def reply(messages, _):
        inputs, entries = {}, []
        for part in (part for message in messages for part in message.parts):
            if part.part_kind == "user-prompt":
                entries.append(Entry("user", part.content))
            elif part.part_kind == "tool-call":
                inputs[part.tool_call_id] = part.args["given"]
            elif part.part_kind == "tool-return":
                kind = {"success": "done", "denied": "denied"}.get(part.outcome) or _kind_of_error(part.content)
                entries.append(Entry(kind, part.content, inputs[part.tool_call_id]))
        answer, usage = await model(entries), pydantic_ai.RequestUsage(input_tokens=TOKENS)
        if isinstance(answer, str):
            return pydantic_ai.ModelResponse([pydantic_ai.TextPart(answer)], usage=usage)
        return pydantic_ai.ModelResponse([pydantic_ai.ToolCallPart(n, {"given": g}) for n, g in answer], usage=usage)

    agent = pydantic_ai.Agent(
        FunctionModel(reply),
        name=name,
        instructions=instructions,
        tools=[*map(_pydantic_ai_tool, tools)],
        max_tool_concurrency=max_concurrency,
    )
    return PydanticAgent(agent, usage_limits=pydantic_ai.UsageLimits(request_limit=max_iterations), **options)


def _kind_of_error(text):
    return "unknown" if str(text).startswith("Outcome unknown") else "denied" if "denied" in str(text) else "failed"


_models = {}
"""The models that `_server` serves, by the name that a request gives."""


@cache
def _server(_pid):
    def respond(path, body):
        request = WireRequest(format_at(path.partition("?")[0]), body)
        inputs, entries = {}, []
        for message in request.messages:
            if message["role"] == "user":
                entries.append(Entry("user", message["content"]))
            elif message["role"] == "assistant":
                inputs |= {call["id"]: call["input"].get("given") for call in message["tool_calls"]}
            elif (given := inputs[message["call_id"]]) is not None:  # else it is a hand-off
                is_error = any(word in message["output"].lower() for word in ("error", "denied", "unknown", "failed"))
                entries.append(
                    Entry(_kind_of_error(message["output"]) if is_error else "done", message["output"], given)
                )
        try:
            answer = asyncio.run(_models[request.model](entries))
        except ConnectionError as error:
            return Refusal(503, str(error))
        if isinstance(answer, str):
            return Answer(answer, tokens=TOKENS)
        return Answer(calls=tuple(Call(name, {"given": given}) for name, given in answer), tokens=TOKENS)

    return ModelServer(respond)


def over_http(loop, name, model, tools, *, instructions="Be brief.", max_concurrency=None, **options):
    """Host a loop of `library_loops.py`. A local server answers its requests with `model`."""

    def declare(hosted):
        async def async_function(given: dict):
            return await hosted.function(journaled.key(), given)

        def function(given: dict):
            return asyncio.run(async_function(given))

        declared = async_function if LOOPS[loop].is_async else function
        declared.__name__, declared.__doc__, own = hosted.name, "A tool.", [hosted.name]
        return journaled_tools(
            [LOOPS[loop].as_tool(declared)],
            safe=own * (hosted.replay == "safe"),
            approve=own * hosted.approve,
            on_unknown=hosted.on_unknown,
            reconcile=hosted.reconcile and {hosted.name: hosted.reconcile},
            once=hosted.once and {hosted.name: hosted.once},
        )[0]

    def setup(run_id):
        _models[model_name := f"test-{name}{identity}"] = model
        thread = f"{run_id}-{identity}"
        return Setup(
            [*map(declare, tools)], _server(os.getpid()).url, model_name, instructions, max_concurrency, thread
        )

    def answer(message, run_id):
        return LOOPS[loop].run(message, setup(run_id))

    async def async_answer(message, run_id):
        return await LOOPS[loop].run(message, setup(run_id))

    identity = "" if name == "checkout" else uuid.uuid4().hex  # a checkpoint must outlive a killed process, not a test
    return FunctionAgent(async_answer if LOOPS[loop].is_async else answer, name=name, **options)


AGENT_HOSTS = {"agentbook": as_agent, "pydantic-ai": with_pydantic_ai}
AGENT_HOSTS |= {loop: partial(over_http, loop) for loop in LOOPS}
