"""Lazy connections to MCP servers, one per server and event loop.

Tools run on the user-code loop. A task on that loop owns each connection, and the book cancels the task when it closes.
A stdio server exits at that point, or when this process dies and the server's input is closed.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import tempfile
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import IO, Any, TypeVar, cast
from weakref import WeakKeyDictionary

from httpx2 import AsyncClient, Timeout
from mcp import Client, MCPError, StdioServerParameters
from mcp.client.stdio import stdio_client
from mcp.client.streamable_http import streamable_http_client
from mcp_types import (
    CONNECTION_CLOSED,
    AudioContent,
    BlobResourceContents,
    CallToolResult,
    EmbeddedResource,
    ImageContent,
    ResourceLink,
    TextContent,
    TextResourceContents,
)
from pydantic_core import ValidationError, from_json

from agentbook.base import system
from agentbook.base.errors import ToolError
from agentbook.models import File, Image
from agentbook.models.plain_values import as_text, replace_attachments

T = TypeVar("T")

_CONNECT_SECONDS = 30.0
_TIMEOUT = Timeout(30.0, read=None)  # only the tool's own timeout limits a call
_STDERR_CHARS = 600

log = logging.getLogger(__name__)


def _keep_log_record(record: logging.LogRecord) -> bool:
    """Suppress the client's traceback for each line of plain text that a server prints to stdout."""
    error = record.exc_info[1] if record.exc_info else None
    if not isinstance(error, ValidationError) or any("jsonrpc" in str(item["input"]) for item in error.errors()):
        return True
    log.debug("An MCP server printed a line that is not a JSON-RPC message")
    return False


logging.getLogger(stdio_client.__module__).addFilter(_keep_log_record)


@dataclass(frozen=True, slots=True)
class McpServer:
    """The command or URL of an MCP server.

    Attributes:
        command: The command and arguments of a stdio server. Empty for an HTTP server.
        url: The address of an HTTP server.
        env: Additional environment variables for a stdio server.
        headers: Headers sent with every HTTP request.
    """

    command: tuple[str, ...] = ()
    url: str = ""
    cwd: str | None = None
    env: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    headers: tuple[tuple[str, str], ...] = field(default=(), repr=False)

    @property
    def name(self) -> str:
        """A display name without arguments, credentials or query string, which may contain secrets."""
        if self.command:
            return f"the MCP server {self.command[0]}"
        without_query = self.url.partition("?")[0]
        without_login = without_query.rpartition("@")[2]
        return f"the MCP server {without_login}"


class ServerGone(ConnectionError):
    """An MCP server is unreachable or has disconnected. If `asked` is True, it may have received the request."""

    def __init__(self, text: str, *, asked: bool) -> None:
        super().__init__(text)
        self.asked = asked


@asynccontextmanager
async def connected(server: McpServer) -> AsyncGenerator[Client]:
    """Open a connection owned by the current task. Raises `ServerGone` if the server does not start or respond."""
    with tempfile.TemporaryFile("w+", encoding="utf-8", errors="replace") as stderr:
        async with AsyncExitStack() as stack:
            try:
                async with asyncio.timeout(_CONNECT_SECONDS):
                    client = await stack.enter_async_context(await _client(server, stderr, stack))
            except Exception as error:
                stderr.seek(0)
                # anyio wraps errors in exception groups.
                why = stderr.read()[-_STDERR_CHARS:].strip() or _innermost(error)
                raise ServerGone(f"{server.name} is not responding: {why}", asked=False) from error
            yield client


async def _client(server: McpServer, stderr: IO[str], stack: AsyncExitStack) -> Client:
    if server.command:
        return Client(_stdio_transport(server, stderr))
    requests = await stack.enter_async_context(AsyncClient(headers=dict(server.headers), timeout=_TIMEOUT))
    return Client(streamable_http_client(server.url, http_client=requests))


@asynccontextmanager
async def _stdio_transport(server: McpServer, stderr: IO[str]) -> AsyncGenerator[Any]:
    async with AsyncExitStack() as stack:
        with system.shielded(server.command) as (command, *arguments):
            started = StdioServerParameters(command=command, args=arguments, env=dict(server.env), cwd=server.cwd)
            streams = await stack.enter_async_context(stdio_client(started, errlog=stderr))  # pyright: ignore[reportArgumentType] - a text file
        yield streams


class Link:
    """A connection to one server, shared within an event loop."""

    def __init__(self, server: McpServer) -> None:
        self._server = server
        self._client: asyncio.Future[Client] | None = None
        self._owner: asyncio.Task[None] | None = None

    async def ask(self, request: Callable[[Client], Awaitable[T]], *, again: bool) -> T:
        """Send a request, reconnecting first if necessary.

        Args:
            again: The request is idempotent and may be resent if the server disconnects.

        Raises:
            ServerGone: The server is unreachable, or disconnected during the request.
            MCPError: The server rejected the request.
        """
        for last in (False, True):
            reused = self._client is not None
            client = await self._connected()
            if reused and not again and not await self._is_alive(client):
                continue  # the request has not been sent yet
            try:
                return await request(client)
            except MCPError as error:
                if error.code != CONNECTION_CLOSED:
                    raise
                self._drop()
                if last or not (again and reused):
                    raise ServerGone(f"{self._server.name} disconnected during the request", asked=True) from error
        raise ServerGone(f"{self._server.name} disconnected again before the request was sent", asked=False)

    async def _is_alive(self, client: Client) -> bool:
        """Probe an idle connection, so that an at-most-once request is not sent to a server that is already dead."""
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
            # Use an empty context: the connection does not belong to the current run or trace span.
            own = contextvars.Context()
            self._owner = asyncio.create_task(self._own(self._client), name=self._server.name, context=own)
        try:
            return await asyncio.shield(self._client)
        except ServerGone:
            self._client = None
            raise

    async def _own(self, ready: asyncio.Future[Client]) -> None:
        """Hold the connection until cancelled. The task that opens a connection must also close it."""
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
    """Return this event loop's shared connection to `server`."""
    return _links.setdefault(asyncio.get_running_loop(), {}).setdefault(server, Link(server))


def _innermost(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):
        error = cast("BaseExceptionGroup[BaseException]", error).exceptions[0]
    return f"{type(error).__name__}: {error}" if str(error) else type(error).__name__


def value_of(result: CallToolResult) -> object:
    """Return a result's structured content or its text, or a list of its parts if they say more than either alone.

    Raises:
        ToolError: The server marked the result as an error. The model receives the message.
    """
    parts = [_part(item) for item in result.content]
    data = result.structured_content
    if result.is_error:
        raise failure(parts, data)
    if data is not None and _repeats(parts, data):
        return data
    parts = _with_data(parts, data)
    if len(parts) == 1 and isinstance(parts[0], str):
        return parts[0]
    return parts or None


def failure(parts: list[object], data: object) -> ToolError:
    """Build a `ToolError` from the server's message, with any structured data on a separate line."""
    lines = [as_text(replace_attachments(part, _omitted)) for part in _with_data(parts, data)]
    return ToolError("MCPError", "\n".join(lines) or "The tool failed without an error message.")


def _omitted(attachment: object) -> str:
    return "[image omitted]" if isinstance(attachment, Image) else "[file omitted]"


def _with_data(parts: list[object], data: object) -> list[object]:
    """Append a result's structured `data`, unless a part has it as JSON text, as the MCP specification advises."""
    if data is None or any(_is_json_of(part, data) for part in parts):
        return parts
    return [*parts, data]


def _repeats(parts: list[object], data: object) -> bool:
    """Return whether the parts only repeat `data`. The SDK wraps a non-object in ``result``, and splits a list."""
    wrapped: Any = cast("Any", data).get("result", data) if isinstance(data, dict) else data
    forms: list[list[object]] = [[], [data], [wrapped]]
    if isinstance(wrapped, list):
        forms.append(cast("list[object]", wrapped))
    return any(_match(parts, values) for values in forms)


def _match(parts: list[object], values: list[object]) -> bool:
    if len(parts) != len(values):
        return False
    return all(part == value or _is_json_of(part, value) for part, value in zip(parts, values, strict=True))


def _is_json_of(part: object, data: object) -> bool:
    try:
        return isinstance(part, str) and from_json(part) == data
    except ValueError:
        return False


def _file(media_type: str | None, base64: str, name: str = "") -> File:
    return File(url=f"data:;base64,{base64}", media_type=media_type or "", name=name)


def _part(content: object) -> object:
    match content:
        case TextContent():
            return content.text
        case ImageContent():
            return Image(url=f"data:image/{content.mime_type.rpartition('/')[2]};base64,{content.data}")
        case EmbeddedResource(resource=TextResourceContents() as resource):
            return resource.text
        case AudioContent():
            return _file(content.mime_type, content.data)
        case EmbeddedResource(resource=BlobResourceContents() as resource):
            return _file(resource.mime_type, resource.blob, str(resource.uri).rpartition("/")[2])
        case ResourceLink():
            return {"name": content.name, "uri": str(content.uri)}
        case _:
            return f"[{getattr(content, 'type', 'content')} omitted]"
