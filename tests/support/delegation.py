"""Agents that call other agents, which need no id and are recorded in the run of their caller."""

from contextlib import asynccontextmanager

from agentbook import Agent, ScriptedModel, ToolCall, tool
from agentbook.adapters.api import AgentSession


def delegating(work):
    """Return an `Agent` that awaits ``work()`` in a tool. Only a safe tool that takes its call records agents."""

    @tool(replay="safe")
    async def delegate(call: ToolCall) -> object:
        """Let other agents do the work."""
        return await work()

    return Agent("manager", model=ScriptedModel([ToolCall("delegate"), "Done."]), tools=[delegate])


@asynccontextmanager
async def calling_agent(book, run_id):
    """Act as the hook of an agent that never answers. Entering it again replays the agents that it has called."""
    async with AgentSession.open("manager", run_id, book=book) as session:
        await session.begin("go")
        yield
