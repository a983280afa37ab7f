"""An agent whose model is a provider's client, with two tools that its model asks for at once."""

from __future__ import annotations

import asyncio
import os

from agentbook import Agent, ProviderModel, ToolCall, tool
from agentbook.base.failpoints import FAILPOINTS
from support.agents.ledger import note, write_log

write_log()
refunding = asyncio.Event()


@tool(replay="safe")
async def search(q: str, *, call: ToolCall) -> str:
    """Find orders. Where `WAITS` is set it ends only once the refund has begun."""
    note("tool", "search", call.subject)
    if "WAITS" in os.environ:
        await refunding.wait()
    return f"order of {q}" + "." * int(os.environ.get("BULK", "0"))


@tool(replay="unsafe")
async def refund(order: int, *, call: ToolCall) -> str:
    """Pay an order back. Where `WAITS` is set it takes for ever."""
    note("tool", "refund", call.subject)
    refunding.set()
    if "WAITS" in os.environ:
        await asyncio.sleep(3600)
    return f"refunded {order}"


model = ProviderModel("openai-chat:some-local-model")
agent = Agent("provided", model=model, tools=[search, refund])
# The same once more for each failpoint, so that processes that die there do not take over one another's runs.
of_failpoint = {each: Agent(f"provided-{each}", model=model, tools=[search, refund]) for each in FAILPOINTS}
globals().update(of_failpoint)
