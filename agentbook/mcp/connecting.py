"""Connections to MCP servers: one for each server and event loop, made when it is needed, gone with the loop.

Tools run on the loop of user code, and a connection lives where it is used: a task of that loop owns it, which a book
cancels when it closes. A server that was started for it ends then, or when this process dies, since its input ends.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import tempfile
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import IO, TypeVar, cast
from weakref import WeakKeyDictionary

from httpx2 import AsyncClient, Timeout
from mcp import Client, MCPError, StdioServerParameters
from mcp.client.stdio import stdio_client
from mcp.client.streamable_http import streamable_http_client
from mcp_types import (
    CONNECTION_CLOSED,
    CallToolResult,
    EmbeddedResource,
    ImageContent,
    ResourceLink,
    TextContent,
    TextResourceContents,
)
from pydantic_core import ValidationError, from_json

from agentbook.errors import ToolError
from agentbook.models import Image
from agentbook.models.readable import as_text

T = TypeVar("T")

_CONNECT_SECONDS = 30.0
_TIMEOUT = Timeout(30.0, read=None)  # a call may take as long as its tool may
_SAID = 600

log = logging.getLogger(__name__)


def _is_no_chatter(record: logging.LogRecord) -> bool:
    """Keep the client from logging a traceback for each line of plain text that a server prints."""
    error = record.exc_info[1] if record.exc_info else None
    if not isinstance(error, ValidationError) or any("jsonrpc" in str(each["input"]) for each in error.errors()):
        return True
    log.debug("an MCP server has printed a line that is no message")
    return False


logging.getLogger(stdio_client.__module__).addFilter(_is_no_chatter)


@dataclass(frozen=True, slots=True)
class McpServer:
    """Where an MCP server is, or how it is started.

    Attributes:
        command: the command and its arguments; empty for a server that runs already.
        url: the address of one that runs already.
        env: what its process finds in the environment beside the usual.
        headers: what is sent with each request over HTTP.
    """

    command: tuple[str, ...] = ()
    url: str = ""
    cwd: str | None = None
    env: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    headers: tuple[tuple[str, str], ...] = field(default=(), repr=False)

    @property
    def name(self) -> str:
        """What people call it: neither its arguments nor its address may be told, they can hold secrets."""
        return f"the MCP server {self.command[0] if self.command else self.url.partition('?')[0].rpartition('@')[2]}"


class ServerGone(ConnectionError):
    """An MCP server cannot be reached, or ended while it was asked.

    Attributes:
        asked: True if it may have begun to work on the request.
    """

    def __init__(self, text: str, *, asked: bool) -> None:
        super().__init__(text)
        self.asked = asked


@asynccontextmanager
async def connected(server: McpServer) -> AsyncGenerator[Client]:
    """A connection of this task's own.

    Raises:
        ServerGone: the server does not start or does not answer.
    """
    with tempfile.TemporaryFile("w+", encoding="utf-8", errors="replace") as said:
        async with AsyncExitStack() as opened:
            try:
                async with asyncio.timeout(_CONNECT_SECONDS):
                    client = await opened.enter_async_context(await _client(server, said, opened))
            except Exception as error:
                said.seek(0)
                # anyio wraps what went wrong in groups.
                why = said.read()[-_SAID:].strip() or _innermost(error)
                raise ServerGone(f"{server.name} does not answer: {why}", asked=False) from error
            yield client


async def _client(server: McpServer, said: IO[str], opened: AsyncExitStack) -> Client:
    if server.command:
        command, *arguments = server.command
        started = StdioServerParameters(command=command, args=arguments, env=dict(server.env), cwd=server.cwd)
        return Client(stdio_client(started, errlog=said))  # pyright: ignore[reportArgumentType] - a file of text
    requests = await opened.enter_async_context(AsyncClient(headers=dict(server.headers), timeout=_TIMEOUT))
    return Client(streamable_http_client(server.url, http_client=requests))


class Link:
    """A shared connection to a server on one loop."""

    def __init__(self, server: McpServer) -> None:
        self._server = server
        self._client: asyncio.Future[Client] | None = None
        self._owner: asyncio.Task[None] | None = None

    async def ask(self, question: Callable[[Client], Awaitable[T]], *, again: bool) -> T:
        """Ask the server something, over a new connection if the old one is gone.

        Args:
            again: it may be asked a second time, should it end while it is asked.

        Raises:
            ServerGone: it cannot be reached, or it ended while it was asked.
            MCPError: it refused.
        """
        for last in (False, True):
            reused = self._client is not None
            client = await self._connected()
            if reused and not again and not await self._lives(client):
                continue  # found out before anything was asked
            try:
                return await question(client)
            except MCPError as error:
                if error.code != CONNECTION_CLOSED:
                    raise
                self._drop()
                if last or not (again and reused):
                    raise ServerGone(f"{self._server.name} ended while it was asked", asked=True) from error
        raise ServerGone(f"{self._server.name} ended again as soon as it had been asked", asked=False)

    async def _lives(self, client: Client) -> bool:
        """Whether a server that has been silent is there: what must not be asked twice is not sent into the void."""
        try:
            await client.list_tools(cache_mode="refresh")
        except MCPError as error:
            if error.code == CONNECTION_CLOSED:
                self._drop()
                return False
        return True

    async def _connected(self) -> Client:
        if self._client is None:
            self._client = asyncio.get_running_loop().create_future()
            # Its own context: what is running now, and traced, is not what the connection belongs to.
            own = contextvars.Context()
            self._owner = asyncio.create_task(self._own(self._client), name=self._server.name, context=own)
        try:
            return await asyncio.shield(self._client)
        except ServerGone:
            self._client = None
            raise

    async def _own(self, ready: asyncio.Future[Client]) -> None:
        """Hold the connection until this task is cancelled: what opened it must close it."""
        try:
            async with connected(self._server) as client:
                ready.set_result(client)
                await asyncio.Event().wait()
        except ServerGone as gone:
            if not ready.done():
                ready.set_exception(gone)

    def _drop(self) -> None:
        if self._owner is not None:
            self._owner.cancel()
        self._client = self._owner = None


_links: WeakKeyDictionary[asyncio.AbstractEventLoop, dict[McpServer, Link]] = WeakKeyDictionary()


def link(server: McpServer) -> Link:
    """The connection to a server that the tools of this loop share."""
    return _links.setdefault(asyncio.get_running_loop(), {}).setdefault(server, Link(server))


def _innermost(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):
        error = cast("BaseExceptionGroup[BaseException]", error).exceptions[0]
    return f"{type(error).__name__}: {error}" if str(error) else type(error).__name__


def value_of(result: CallToolResult) -> object:
    """The structured value if there is one; else the text, or a list if there are several parts or an image.

    Raises:
        ToolError: the tool says that it failed; the model reads why.
    """
    parts = [_part(each) for each in result.content]
    data = result.structured_content
    if result.is_error:
        raise failure(parts, data)
    if data is not None and not any(isinstance(part, Image) for part in parts):
        return data
    parts = _with_data(parts, data)
    return parts[0] if len(parts) == 1 and isinstance(parts[0], str) else parts or None


def failure(parts: list[object], data: object) -> ToolError:
    """The error of a tool: what its server says of it, and on a line of its own the data that came with that."""
    lines = [
        "[image, which is not shown]" if isinstance(part, Image) else as_text(part) for part in _with_data(parts, data)
    ]
    return ToolError("MCPError", "\n".join(lines) or "the tool failed, and does not say why")


def _with_data(parts: list[object], data: object) -> list[object]:
    """The parts and the data, unless one of them is its JSON already: servers are advised to send both."""
    return parts if data is None or any(_says(part, data) for part in parts) else [*parts, data]


def _says(part: object, data: object) -> bool:
    try:
        return isinstance(part, str) and from_json(part) == data
    except ValueError:
        return False


def _part(content: object) -> object:
    match content:
        case TextContent():
            return content.text
        case ImageContent():
            return Image(url=f"data:image/{content.mime_type.rpartition('/')[2]};base64,{content.data}")
        case EmbeddedResource(resource=TextResourceContents() as resource):
            return resource.text
        case ResourceLink():
            return {"name": content.name, "uri": str(content.uri)}
        case _:
            # Sound and files have no form that models are told; what they are is said.
            return f"[{getattr(content, 'type', 'something')}, which is not shown]"
