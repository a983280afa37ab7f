"""Agents of other libraries whose tools keep notes in the run's state.

The user's message tells the model which calls to make (`plan`). The answer lists the results of the last reply's calls.
"""

import json
import os
from functools import cache

import pydantic_ai
from pydantic_ai.models.function import FunctionModel

from agentbook import FunctionAgent, ToolCall, journaled_tools, tool
from support.deadlines import DEADLINE
from support.library_loops import Setup, openai_loop
from support.planned_agents import gates, log
from support.providers.script import Answer, Call
from support.providers.server import ModelServer


@tool(state_only=True)
def note(text: str) -> str:
    """Add a note."""
    log.append(f"note {text}")
    ToolCall.state.setdefault("notes", []).append(text)
    if text in gates:
        assert gates[text].wait(DEADLINE)
    if text == os.environ.get("DIE_AT_NOTE"):
        os.kill(os.getpid(), 9)
    if text == "bad":
        raise pydantic_ai.ModelRetry("no good")
    return "noted"


@tool(state_only=True)
def recall(text: str) -> str:
    """Return the notes."""
    log.append("recall")
    return " ".join(ToolCall.state.get("notes", ()))


@tool(read_only=True)
def look(text: str) -> str:
    """Look something up."""
    log.append(f"look {text}")
    return "seen"


@tool(replay="unsafe", state=True)
def pay(text: str) -> str:
    """Pay, and note that."""
    log.append(f"pay {text}")
    ToolCall.state.setdefault("notes", []).append("paid")
    return "paid"


TOOLS = [note, recall, look, pay]


def plan(*replies: list[ToolCall]) -> str:
    """Return the message for which the model makes these calls, one list in each reply."""
    return json.dumps([[(call.name, call.input) for call in reply] for reply in replies])


def python_plan(*cells: str) -> str:
    """Return the message for which the model calls the Python tool, once in each reply."""
    return plan(*([ToolCall("python", {"code": code})] for code in cells))


def next_calls(message: str, replies: int) -> list[ToolCall]:
    """Return the calls that a `plan` has for the model, after that number of replies."""
    remaining = json.loads(message)[replies:]
    return [ToolCall(name, arguments) for name, arguments in remaining[0]] if remaining else []


def pydantic_agent(tools=TOOLS, **options):
    def reply(messages, _):
        asked = max(n for n, message in enumerate(messages) if message.parts[-1].part_kind == "user-prompt")
        calls = next_calls(messages[asked].parts[-1].content, len(messages[asked:]) // 2)
        parts = [pydantic_ai.ToolCallPart(call.name, call.input) for call in calls]
        answer = pydantic_ai.TextPart("; ".join(str(part.content) for part in messages[-1].parts))
        return pydantic_ai.ModelResponse(parts or [answer])

    return pydantic_ai.Agent(FunctionModel(reply), name="clerk", tools=tools, **options)


@cache
def _server():
    def respond(_, body):
        messages = body["messages"]
        asked = max(n for n, message in enumerate(messages) if message["role"] == "user")
        replies = [n for n, message in enumerate(messages) if n > asked and message["role"] == "assistant"]
        calls = next_calls(messages[asked]["content"], len(replies))
        if calls:
            return Answer(calls=tuple(Call(call.name, call.input) for call in calls))
        return Answer("; ".join(message["content"] for message in messages[replies[-1] + 1 :]))

    return ModelServer(respond)


def ask_openai(message, tools=None, messages=None):
    """Run a loop on OpenAI's client, which makes the calls of a reply in a thread pool."""
    return openai_loop(message, Setup(tools or journaled_tools(TOOLS), _server().url), messages)


def function_agent(tools=TOOLS, **options):
    def clerk(message, history):
        history.append(message)
        return ask_openai(message, journaled_tools(tools))

    return FunctionAgent(clerk, **options)
