"""Agents whose calls wait for a person, or are looked up, for the crash tests of people."""

from __future__ import annotations

import os

from agentbook import Agent, ScriptedModel, ToolCall, tool
from agentbook.base import system
from agentbook.durable.calls.reconcilers import happened
from support.agents.fleet import note


@tool(replay="unsafe", approve=True)
async def send(to: str, *, call: ToolCall) -> str:
    """Send it."""
    note("send", call.run)
    return f"sent to {to}"


@tool(replay="safe")
async def ask(*, call: ToolCall) -> str:
    """Ask a person."""
    return await call.ask("Which colour?", str)


def find(given: object, key: str) -> object:
    """Look a charge up; the first process that tries dies of it."""
    note("find", key)
    if os.environ.get("DIES_LOOKING"):
        system.kill(os.getpid())
    return happened("receipt 7")


@tool(replay="unsafe", reconcile=find, on_unknown="halt")
async def charge(cents: int, *, call: ToolCall) -> str:
    """Charge a card."""
    note("charge", call.run)
    return "receipt"


sender = Agent(
    "sender", model=ScriptedModel([[ToolCall("send", {"to": "ada"}), ToolCall("ask", {})], "done"]), tools=[send, ask]
)
charger = Agent("charger", model=ScriptedModel([ToolCall("charge", {"cents": 5}), "done"]), tools=[charge])
