"""What the tests of AG-UI and MCP talk to: one clerk in both kinds of agent, and a workflow that asks."""

import json

import pydantic_ai
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from agentbook import Agent, ScriptedModel, ToolCall, tool, workflow

refunded = []


def refund(order: int) -> str:
    """Pay an order back."""
    refunded.append(order)
    return "paid back"


async def replies(messages, _):
    call = {0: DeltaToolCall("refund", json.dumps({"order": 42}))}
    for piece in [[call], ["That is ", "settled."], ["Goodbye."]][sum(each.kind == "response" for each in messages)]:
        yield piece


@workflow()
async def survey(run, name):
    return {"name": name, "postcode": await run.ask("postcode", "Your postcode?", str)}


AGENTS = [
    Agent(
        "ours",
        model=ScriptedModel([ToolCall("refund", {"order": 42}), "That is settled.", "Goodbye."], stream=0),
        tools=[tool(replay="unsafe", approve=True)(refund)],
    ),
    pydantic_ai.Agent(
        FunctionModel(stream_function=replies), name="theirs", tools=[pydantic_ai.Tool(refund, requires_approval=True)]
    ),
    survey,
]
