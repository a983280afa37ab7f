"""Agents with sub-agents, whose effects are written to a file outside their journals."""

from __future__ import annotations

from agentbook import Agent, ScriptedModel, ToolCall, sub_agent, tool
from support.agents.fleet import note
from support.agents.ledger import write_log


@tool(replay="unsafe", on_unknown="tell_model")  # three runs of the tree charge, whichever of them is killed
async def charge(cents: int, *, call: ToolCall) -> str:
    """Charge."""
    note("charge", call.subject)
    return f"receipt for {cents}"


@tool(replay="safe")
async def look(what: str, *, call: ToolCall) -> str:
    """Look something up."""
    note("look", call.subject)
    return f"saw {what}"


def calls(name: str, *inputs: str) -> list[ToolCall]:
    return [ToolCall(name, {"input": each}) for each in inputs]


clerk = Agent(
    "clerk",
    model=ScriptedModel([ToolCall("look", {"what": "bill"}), ToolCall("charge", {"cents": 5}), "filed"]),
    tools=[look, charge],
)
handed = sub_agent("clerk", "Files a bill.", clerk)
desk = Agent("desk", model=ScriptedModel([calls("clerk", "file it"), "desk done"]), tools=[handed])
first = [*calls("desk", "first"), ToolCall("charge", {"cents": 7}), *calls("clerk", "second")]
tools = [charge, sub_agent("desk", "Does more.", desk), handed]
tree = Agent("tree", model=ScriptedModel([first, "done"]), tools=tools)

write_log()

CHARGES = ["t~agent~0~1~agent~0~1.agent.1.1", "t.agent.0.2", "t~agent~0~3.agent.1.1"]
"""The keys of the charges that a run "t" of the tree makes."""
