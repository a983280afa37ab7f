"""One agent loop as people write it with each library. None of them knows agentbook.

`LOOPS` holds the loops on the bare clients. With ``AGENTBOOK_LIBRARIES=1`` (``make soak NAME=libraries``) it also holds
those of LangChain, LangGraph and the OpenAI Agents SDK, which are not installed in the main environment. All loops then
use their provider's real host name, with the stand-in as their proxy.
"""

import asyncio
import json
import os
import sqlite3
import ssl
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field
from functools import cache
from inspect import iscoroutinefunction
from pathlib import Path
from typing import NamedTuple

import httpx2
import openai

from agentbook import journaled_tools
from support.providers import hosts
from support.providers.server import KEY

WITH_LIBRARIES = bool(os.environ.get("AGENTBOOK_LIBRARIES"))

SLOW_IMPORTS = (
    "agentbook.adapters.any_library.block",
    "openai.resources",
    "anthropic.resources",
    "aiohttp",
    "requests",
)
SLOW_IMPORTS += ("langchain.agents", "langchain_anthropic", "langchain_openai") if WITH_LIBRARIES else ()
"""What a fork server should import once, instead of each process that it starts."""

_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # loading the default certificates takes longer than a test


@dataclass
class Setup:
    """What a loop is made of. `thread` identifies its checkpoint, and `pieces` collects the text that it streams."""

    tools: list
    url: str
    model: str = "gpt-5"
    instructions: str = "Help our customers."
    concurrency: int | None = None
    thread: str = ""
    stream: bool = False
    retries: int = 0
    pieces: list = field(default_factory=list)

    @property
    def proxy(self):
        return self.url if WITH_LIBRARIES else None

    def address(self, host):
        return f"https://{host}" if self.proxy else self.url

    def http(self, kind):
        return kind(verify=_TLS, proxy=self.proxy)

    def client(self, kind, path="/v1"):
        host = hosts.ANTHROPIC if "Anthropic" in kind.__name__ else hosts.OPENAI
        http = self.http(httpx2.AsyncClient if "Async" in kind.__name__ else httpx2.Client)
        return kind(base_url=self.address(host) + path, api_key=KEY, max_retries=self.retries, http_client=http)


def openai_loop(prompt, setup, messages=None):
    """Chat Completions, synchronous, with the calls of a reply in a thread pool."""
    tools, messages = {each.__name__: each for each in setup.tools}, [] if messages is None else messages
    offered = [{"type": "function", "function": {"name": name, "parameters": {"type": "object"}}} for name in tools]
    messages += [] if prompt is None else [{"role": "user", "content": prompt}]

    def run(call):
        try:
            output = tools[call.function.name](**json.loads(call.function.arguments))
        except Exception as error:  # noqa: BLE001 - the model reads it
            output = f"Error: {error}"
        return {"role": "tool", "tool_call_id": call.id, "content": str(output)}

    with setup.client(openai.OpenAI) as client, ThreadPoolExecutor(setup.concurrency or 8) as pool:
        while True:
            system = {"role": "system", "content": setup.instructions}
            request = {"model": setup.model, "messages": [system, *messages], "tools": offered or openai.omit}
            if setup.stream:
                with client.chat.completions.stream(**request, stream_options={"include_usage": True}) as events:
                    setup.pieces.extend(each.delta for each in events if each.type == "content.delta" and each.delta)
                    reply = events.get_final_completion().choices[0].message
            else:
                reply = client.chat.completions.create(**request).choices[0].message
            messages.append(reply.model_dump(exclude_none=True))
            if not reply.tool_calls:
                return reply.content
            messages += pool.map(run, reply.tool_calls)


async def anthropic_loop(prompt, setup):
    """Messages, asynchronous, with the calls of a reply in tasks."""
    import anthropic  # it takes two seconds, which the child processes that run another loop need not spend

    tools, slots = {each.__name__: each for each in setup.tools}, asyncio.Semaphore(setup.concurrency or 8)
    offered = [{"name": name, "input_schema": {"type": "object"}} for name in tools]
    messages = [{"role": "user", "content": prompt}]
    request = {"model": setup.model, "max_tokens": 99, "system": setup.instructions, "tools": offered}

    async def run(call):
        async with slots:
            output = tools[call.name](**call.input)
            output = await output if asyncio.iscoroutine(output) else output
        return {"type": "tool_result", "tool_use_id": call.id, "content": str(output)}

    async with setup.client(anthropic.AsyncAnthropic, "") as client:
        while True:
            if setup.stream:
                async with client.messages.stream(**request, messages=messages) as events:
                    async for piece in events.text_stream:
                        setup.pieces.append(piece)
                    reply = await events.get_final_message()
            else:
                reply = await client.messages.create(**request, messages=messages)
            if not (calls := [each for each in reply.content if each.type == "tool_use"]):
                return reply.content[-1].text
            results = await asyncio.gather(*map(run, calls))
            messages += [{"role": "assistant", "content": reply.content}, {"role": "user", "content": results}]


async def langchain_loop(prompt, setup):
    """`create_agent`, asynchronous."""
    async with setup.http(httpx2.AsyncClient) as http:
        url = f"{setup.address(hosts.OPENAI)}/v1"
        options = {"base_url": url, "api_key": KEY, "max_retries": setup.retries, "stream_usage": True}
        model = ChatOpenAI(model=setup.model, streaming=setup.stream, http_async_client=http, **options)
        agent = create_agent(model, setup.tools, system_prompt=setup.instructions)
        state = await agent.ainvoke({"messages": prompt}, {"max_concurrency": setup.concurrency})
    return str(state["messages"][-1].text)


def graph_of(setup, checkpointer=None):
    options = {"api_key": KEY, "max_retries": setup.retries, "streaming": setup.stream}
    options |= {"base_url": setup.address(hosts.ANTHROPIC), "anthropic_proxy": setup.proxy}
    model = ChatAnthropic(model=setup.model, **options).bind_tools(setup.tools)
    graph = StateGraph(MessagesState).add_node("tools", ToolNode(setup.tools))
    graph.add_node(
        "model", lambda state: {"messages": model.invoke([("system", setup.instructions), *state["messages"]])}
    )
    graph.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")
    return graph.compile(checkpointer)


def langgraph_loop(prompt, setup, checkpointer=None):
    """A graph of its own, synchronous. With a checkpointer it resumes as LangGraph documents: without an input."""
    config = {"configurable": {"thread_id": setup.thread}, "max_concurrency": setup.concurrency}
    graph = graph_of(setup, checkpointer)
    given = None if checkpointer and graph.get_state(config).values else {"messages": prompt}
    return str(graph.invoke(given, config)["messages"][-1].text)


def checkpointed_loop(prompt, setup):
    """The checkpoints are in a file beside the one that the prompt names, if it names one, or else in memory."""
    if not Path(prompt).is_absolute():
        return langgraph_loop(prompt, setup, _checkpoints())
    with closing(sqlite3.connect(f"{prompt}.db", check_same_thread=False)) as connection:
        return langgraph_loop(prompt, setup, SqliteSaver(connection))


@cache
def _checkpoints():
    return InMemorySaver()


async def agents_sdk_loop(prompt, setup, **options):
    """Responses. A receptionist hands the conversation off to the agent that has the tools."""

    class HandingOff(agents.OpenAIResponsesModel):
        """Keeps the scripts of all loops equal: this one reply does not come from the server."""

        async def get_response(self, *_, **__):
            return agents.ModelResponse([hand_off], agents.Usage(), None)

        async def stream_response(self, *_, **__):
            response = responses.Response.model_construct(id="r", output=[hand_off], usage=None)
            yield responses.ResponseCompletedEvent(response=response, sequence_number=0, type="response.completed")

    hand_off = responses.ResponseFunctionToolCall(
        call_id="h", name="transfer_to_clerk", arguments="{}", type="function_call"
    )
    async with setup.client(openai.AsyncOpenAI) as client:
        model = agents.OpenAIResponsesModel(setup.model, client)
        clerk = agents.Agent("clerk", instructions=setup.instructions, model=model, tools=setup.tools)
        handoff = agents.handoff(clerk, input_filter=remove_all_tools)
        clerk.handoffs = [receptionist := agents.Agent("reception", model=HandingOff("", client), handoffs=[handoff])]
        concurrency = agents.ToolExecutionConfig(max_function_tool_concurrency=setup.concurrency)
        options |= {"run_config": agents.RunConfig(tracing_disabled=True, tool_execution=concurrency), "max_turns": 50}
        if not setup.stream:
            return (await agents.Runner.run(receptionist, prompt, **options)).final_output
        result = agents.Runner.run_streamed(receptionist, prompt, **options)
        async for each in result.stream_events():
            if each.type == "raw_response_event" and each.data.type == "response.output_text.delta":
                setup.pieces.append(each.data.delta)
        return result.final_output


async def adk_loop(prompt, setup):
    """Google ADK with Gemini, in a session with a random id."""
    from google.adk.agents import LlmAgent, RunConfig
    from google.adk.agents.run_config import StreamingMode
    from google.adk.models import Gemini
    from google.adk.runners import InMemoryRunner
    from google.genai import types

    model = Gemini(model="gemini-2.5-flash", base_url=setup.url)
    runner = InMemoryRunner(LlmAgent(name="clerk", model=model, instruction=setup.instructions, tools=setup.tools))
    session = await runner.session_service.create_session(app_name=runner.app_name, user_id="ada")
    config = RunConfig(streaming_mode=StreamingMode.SSE if setup.stream else StreamingMode.NONE)
    message = types.UserContent(prompt)
    events = runner.run_async(user_id="ada", session_id=session.id, new_message=message, run_config=config)
    *_, last = [event async for event in events]
    return "".join(part.text for part in last.content.parts)


def deepagents_loop(prompt, setup):
    """`create_deep_agent`, synchronous, with its built-in tools on offer."""
    from deepagents import create_deep_agent
    from deepagents.middleware import FilesystemMiddleware

    files = FilesystemMiddleware()
    files.tools = journaled_tools(files.tools)
    model = ChatAnthropic(model=setup.model, base_url=setup.url, api_key=KEY, streaming=setup.stream)
    agent = create_deep_agent(model, setup.tools, middleware=[files])
    return str(agent.invoke({"messages": prompt})["messages"][-1].text)


def _tell_error(_, error):
    return f"Error: {error}"


class Loop(NamedTuple):
    """A loop, and how its library makes a tool of a function."""

    run: Callable
    as_tool: Callable = lambda function: function

    @property
    def is_async(self):
        return iscoroutinefunction(self.run)

    def __call__(self, prompt, setup):
        return asyncio.run(self.run(prompt, setup)) if self.is_async else self.run(prompt, setup)


LOOPS = {"openai": Loop(openai_loop), "anthropic": Loop(anthropic_loop)}

if WITH_LIBRARIES:
    import agents
    from agents.extensions.handoff_filters import remove_all_tools
    from langchain.agents import create_agent
    from langchain_anthropic import ChatAnthropic
    from langchain_core.tools import tool
    from langchain_openai import ChatOpenAI
    from langgraph.checkpoint.memory import InMemorySaver
    from langgraph.checkpoint.sqlite import SqliteSaver
    from langgraph.graph import START, MessagesState, StateGraph
    from langgraph.prebuilt import ToolNode, tools_condition
    from openai.types import responses

    _TLS.load_verify_locations(hosts.certificate())
    os.environ["SSL_CERT_FILE"] = str(hosts.certificate())  # `ChatAnthropic` takes no HTTP client

    LOOPS |= {
        "langchain": Loop(langchain_loop),
        "langgraph": Loop(langgraph_loop, tool),
        "langgraph-checkpointer": Loop(checkpointed_loop, tool),
        "agents-sdk": Loop(
            agents_sdk_loop, agents.function_tool(strict_mode=False, failure_error_function=_tell_error)
        ),
    }

KILLED_LOOPS = LOOPS | {"google-adk": Loop(adk_loop), "deepagents": Loop(deepagents_loop)}
"""The loops of `make soak NAME=endurance`. The last two take too long to import for every test."""
