"""The three kinds of agent for a recording, and the plain programs with which they are compared."""

from __future__ import annotations

import asyncio
import functools
import inspect
import keyword
import re
from collections.abc import Callable
from typing import Any

import anthropic
import openai
import pydantic_ai
from google import genai
from pydantic_ai.capabilities import NativeTool
from soak.traffic.recordings import Recording, leaves

import agentbook

QUESTION = "Question."
FOLLOW_UP = "And then?"
RESULT = "result"

_SETTINGS = {"max_tokens": 4000, "max_retries": 0}
_CLAUDES_TOOLS = {
    "web_search": pydantic_ai.WebSearchTool,
    "web_fetch": pydantic_ai.WebFetchTool,
    "code_execution": pydantic_ai.CodeExecutionTool,
}


def work(**arguments):
    return RESULT


def pydantic_agent(recording: Recording) -> pydantic_ai.Agent:
    schema = {"type": "object", "properties": {}}
    tools = [pydantic_ai.Tool.from_schema(work, name, "A tool.", schema) for name in recording.called_tools]
    # The library drops the calls of Claude's own tools from a stream unless they are declared.
    declared = recording.offered_tools if recording.format == "anthropic" else ()
    capabilities = [NativeTool(tool()) for name, tool in _CLAUDES_TOOLS.items() if name in declared]
    return pydantic_ai.Agent(
        recording.model,
        name="helper",
        instructions="Help.",
        tools=tools,
        model_settings=_SETTINGS,
        capabilities=capabilities,
    )


def ask_pydantic_agent(recording: Recording) -> str:
    """Return the plain agent's answer to the question, and send the follow-up."""

    async def drain(ctx, events):
        async for _ in events:
            pass

    async def converse():
        handler = drain if recording.is_stream else None
        async with pydantic_agent(recording) as agent:
            result = await agent.run(QUESTION, event_stream_handler=handler)
            await agent.run(FOLLOW_UP, message_history=result.all_messages(), event_stream_handler=handler)
        return result.output

    return asyncio.run(converse())


def own_agent(recording: Recording) -> agentbook.Agent:
    paths = " ".join(path for path, _ in leaves(recording.request.get("tools") or []))
    names = sorted(set(re.findall(r"\.properties\.([A-Za-z]\w*)", paths)) - set(keyword.kwlist))

    def call(**arguments):
        return RESULT

    kind = inspect.Parameter.KEYWORD_ONLY
    call.__signature__ = inspect.Signature([inspect.Parameter(name, kind, default=None) for name in names])
    call.__annotations__ = dict.fromkeys(names, Any)
    tools = [agentbook.tool(name=name, description="A tool.", replay="unsafe")(call) for name in recording.called_tools]
    retry = agentbook.RetryPolicy(max_attempts=2, delay=0.01)
    model = agentbook.ProviderModel(recording.model, stream=recording.is_stream, settings=_SETTINGS, retry=retry)
    return agentbook.Agent("helper", model=model, instructions="Help.", tools=tools)


def client_loop(recording: Recording) -> Callable[[str, list], str]:
    """Return a loop on the provider's own client, which keeps that client's objects in its history."""
    send = functools.partial(_SENDERS[recording.format], recording.model_name, recording.is_stream)
    is_gemini = recording.format == "gemini"

    def helper(question, history):
        history.append({"role": "user", **({"parts": [{"text": question}]} if is_gemini else {"content": question})})
        while True:
            text, results = send(history)
            history += results
            if not results:
                return text

    return helper


def ask_client_loop(recording: Recording) -> str:
    """Return the plain loop's answer to the question, and send the follow-up."""
    loop = client_loop(recording)
    history = []
    answer = loop(QUESTION, history)
    loop(FOLLOW_UP, history)
    return answer


@functools.cache
def _client(kind: type) -> Any:
    return kind() if kind is genai.Client else kind(max_retries=0)


def _chat(model, is_stream, history):
    completions = _client(openai.OpenAI).chat.completions
    if is_stream:
        with completions.stream(model=model, messages=history) as stream:
            reply = stream.get_final_completion()
    else:
        reply = completions.create(model=model, messages=history)
    message = reply.choices[0].message
    history.append(message)
    results = [{"role": "tool", "tool_call_id": call.id, "content": RESULT} for call in message.tool_calls or ()]
    return message.content, results


def _responses(model, is_stream, history):
    responses = _client(openai.OpenAI).responses
    if is_stream:
        with responses.stream(model=model, input=history) as stream:
            reply = stream.get_final_response()
    else:
        reply = responses.create(model=model, input=history)
    history += reply.output
    calls = [item for item in reply.output if item.type == "function_call"]
    results = [{"type": "function_call_output", "call_id": call.call_id, "output": RESULT} for call in calls]
    return reply.output_text, results


def _anthropic(model, is_stream, history):
    messages = _client(anthropic.Anthropic).beta.messages
    if is_stream:
        with messages.stream(model=model, messages=history, max_tokens=4000) as stream:
            reply = stream.get_final_message()
    else:
        reply = messages.create(model=model, messages=history, max_tokens=4000)
    history.append({"role": "assistant", "content": reply.content})
    text = "".join(block.text for block in reply.content if block.type == "text")
    calls = [block for block in reply.content if block.type == "tool_use"]
    results = [{"type": "tool_result", "tool_use_id": call.id, "content": RESULT} for call in calls]
    return text, [{"role": "user", "content": results}] if results else []


def _gemini(model, is_stream, history):
    models = _client(genai.Client).models
    if is_stream:
        chunks = list(models.generate_content_stream(model=model, contents=history))
    else:
        chunks = [models.generate_content(model=model, contents=history)]
    text = ""
    results = []
    for chunk in chunks:
        if chunk.candidates and chunk.candidates[0].content:
            history.append(chunk.candidates[0].content)
        text += chunk.text or ""
        for call in chunk.function_calls or ():
            results.append({"function_response": {"name": call.name, "response": {"output": RESULT}}})
    return text, [{"role": "user", "parts": results}] if results else []


_SENDERS = {"chat": _chat, "responses": _responses, "anthropic": _anthropic, "gemini": _gemini}
