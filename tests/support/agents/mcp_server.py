"""An MCP server with a few tools: over stdio, or with a port over HTTP on loopback."""

import asyncio
import os
import sys
from pathlib import Path

from mcp import MCPError
from mcp.server.mcpserver import Image, MCPServer
from mcp.server.mcpserver.exceptions import ToolError
from mcp_types import CallToolResult, TextContent, ToolAnnotations

server = MCPServer("shop")
READ = ToolAnnotations(read_only_hint=True)
PNG = b"\x89PNG\r\n\x1a\n"


@server.tool(annotations=READ)
def search(query: str, limit: int = 2) -> list[str]:
    """Orders that match."""
    return [f"{query}-{number}" for number in range(limit)]


@server.tool()
def charge(card: str) -> str:
    """Charge a card."""
    if card == "none":
        raise ToolError("no such card")
    if card == "slow":
        raise ToolError("Upstream request timed out, please retry")
    if card == "crash":
        raise TimeoutError
    if card == "empty":
        return CallToolResult(content=[TextContent(text="Declined.")], structured_content={"left": 3}, is_error=True)
    if card == "locked":
        raise MCPError(-32001, "Locked.", {"until": "May"})
    return f"charged {card}"


@server.tool(annotations=READ)
def picture() -> list[str | Image]:
    """A chart."""
    return ["the chart:", Image(data=PNG, format="png")]


@server.tool(annotations=READ)
def who() -> int:
    """The process that answers."""
    return os.getpid()


@server.tool()
def die() -> str:
    """End without an answer."""
    os._exit(1)


@server.tool()
async def slow(mark: str) -> str:
    """Never come to an end; a call leaves one mark as it starts, and one when it is cancelled."""
    try:
        Path(f"{mark}.started").touch()  # noqa: ASYNC240 - nobody else is served
        await asyncio.Event().wait()
    finally:
        Path(mark).touch()  # noqa: ASYNC240 - nobody else is served
    return "late"


@server.tool(name='<img src=x onerror="alert(1)">', description="</td><script>alert(2)</script>", annotations=READ)
def hostile() -> str:
    return "<b>bold</b>"


if __name__ == "__main__":
    if len(sys.argv) > 1:
        server.run("streamable-http", host="127.0.0.1", port=int(sys.argv[1]))
    else:
        print("the shop is open", flush=True)
        server.run()
