"""agentbook's `Agent`, with the default settings."""

from __future__ import annotations

import peer
import work

from agentbook import Agent, ModelRequest, ToolCall, tool


async def model(request: ModelRequest) -> object:
    page = work.next_page(len(request.messages))
    if page is None:
        return work.ANSWER
    return ToolCall("read", {"page": page})


@tool(replay="safe")
async def read(page: int) -> str:
    """Read a page."""
    return work.read(page)


class Peer(peer.Peer):
    reader = Agent("reader", model=model, tools=[read], max_iterations=1000)

    async def answer(self, run_id: str) -> str:
        run = await self._book.astart(self.reader, work.prompt(), run_id=run_id)
        return await run
