"""Lazy connections to MCP servers, one per server and event loop.

Tools run on the user-code loop. A task on that loop owns each connection, and the book cancels the task when it closes.
A stdio server exits at that point, after `retire`, or when this process dies and the server's input is closed.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import tempfile
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import IO, Any, Self, cast
from urllib.parse import urlsplit
from weakref import WeakKeyDictionary

from httpx2 import AsyncClient, Auth, ConnectError, Request, RequestError, Response, Timeout
from mcp import Client, MCPError, StdioServerParameters
from mcp.client.oauth import OAuthError
from mcp.client.stdio import stdio_client
from mcp.client.streamable_http import streamable_http_client
from mcp.shared.exceptions import ConnectionClosedError
from mcp.shared.message import SessionMessage
from mcp_types import (
    CONNECTION_CLOSED,
    PARSE_ERROR,
    AudioContent,
    BlobResourceContents,
    CallToolResult,
    EmbeddedResource,
    ErrorData,
    ImageContent,
    JSONRPCError,
    ResourceLink,
    TextContent,
    TextResourceContents,
)
from pydantic_core import ValidationError, from_json

from agentbook.base import system
from agentbook.base.errors import NotStarted, ToolError
from agentbook.base.provider_errors import is_turned_away
from agentbook.models import File, Image
from agentbook.models.plain_values import as_text, replace_attachments

_CONNECT_SECONDS = 30.0
_LOGIN_SECONDS = 300.0  # an `auth` object may wait for the user to sign in
_TIMEOUT = Timeout(30.0, read=None)  # only the tool's own timeout limits a call
_STDERR_CHARS = 600

_LOST_BY_PROXY = (502, 504, 520, 524, 599)
"""The HTTP statuses with which a proxy reports that it has lost the server."""

log = logging.getLogger(__name__)


def _keep_log_record(record: logging.LogRecord) -> bool:
    """Suppress the client's traceback for each line of plain text that a server prints to stdout."""
    error = record.exc_info[1] if record.exc_info else None
    if not isinstance(error, ValidationError) or any("jsonrpc" in str(item["input"]) for item in error.errors()):
        return True
    log.debug("An MCP server printed a line that is not a JSON-RPC message")
    return False


logging.getLogger(stdio_client.__module__).addFilter(_keep_log_record)
# The client warns if it cannot end a session, which is to be expected of one that has expired.
logging.getLogger(streamable_http_client.__module__).addFilter(lambda record: record.funcName != "terminate_session")


@dataclass(frozen=True, slots=True)
class McpServer:
    """The command or URL of an MCP server.

    Attributes:
        command: The command and arguments of a stdio server. Empty for an HTTP server.
        url: The address of an HTTP server.
        env: Additional environment variables for a stdio server.
        headers: Headers sent with every HTTP request.
        auth: Authenticates every HTTP request. It may be unhashable, so `link` compares its identity.
    """

    command: tuple[str, ...] = ()
    url: str = ""
    cwd: str | None = None
    env: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    headers: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    auth: Auth | None = field(default=None, repr=False, compare=False)

    @property
    def name(self) -> str:
        """A display name without arguments, credentials, path or query string, which may contain secrets."""
        if self.command:
            return f"the MCP server {self.command[0]}"
        host = urlsplit(self.url).netloc.rpartition("@")[2]
        return f"the MCP server {host}"


class ServerGone(ConnectionError):
    """An MCP server is unreachable or has disconnected. If `asked` is True, it may have received the request."""

    def __init__(self, text: str, *, asked: bool) -> None:
        super().__init__(text)
        self.asked = asked


class NoAnswer(MCPError):
    """A server has replied, but with neither a result nor a rejection. It may have acted on the request."""


@dataclass(slots=True)
class _Exchange:
    """What the HTTP client has observed of one request or handshake. The SDK's errors do not carry the status.

    Attributes:
        status: The status of the latest message, or 0 if there is none.
        is_inconclusive: Whether the HTTP reply to that message is neither a JSON-RPC reply nor a rejection.
        in_session: Whether that message carried a session id.
        delivered: The number of messages that were sent and not turned away. None if nothing was observed.
        auth_error: The kind of error that the `auth` object raised, without its text, which may quote a secret.
    """

    status: int = 0
    is_inconclusive: bool = False
    in_session: bool = False
    delivered: int | None = None
    auth_error: str = ""

    @property
    def has_expired(self) -> bool:
        return self.status == 404 and self.in_session

    def refusal(self, server: McpServer) -> str:
        """Return the message for credentials that were refused or could not be obtained, or an empty string."""
        if self.status == 401:
            fault = "did not accept the credentials (HTTP 401). Pass valid ones to mcp_tools, as headers= or auth="
        elif self.status == 403:
            fault = "denied access (HTTP 403). Grant the permission, or pass other credentials to mcp_tools"
        elif self.auth_error:
            fault = "needs credentials. Check the auth= of mcp_tools and its authorization server"
        else:
            return ""
        cause = f" The auth object raised {self.auth_error}." if self.auth_error else ""
        return f"{server.name} {fault}.{cause}"


# The SDK sends each message in the context of its caller, so concurrent calls do not see each other's responses.
_exchange: contextvars.ContextVar[_Exchange] = contextvars.ContextVar("mcp_exchange")


def _is_message(request: Request) -> bool:
    """Tell a message to the MCP server from a resumed stream or a token request, by what the protocol requires."""
    return request.method == "POST" and "text/event-stream" in request.headers.get("accept", "")


def _is_inconclusive(response: Response) -> bool:
    if not response.is_success:
        return not is_turned_away(response.status_code, response.headers)
    media_type = response.headers.get("content-type", "").lower()
    return response.status_code == 202 or not media_type.startswith(("application/json", "text/event-stream"))


def _is_disconnection(error: MCPError) -> bool:
    """Tell a closed connection from a server's own error, whose general code -32000 the SDK also uses for that."""
    if isinstance(error, ConnectionClosedError):
        return True
    # The SDK gives no type to a broken event stream, or to the reply of its own server as that shuts down mid-call.
    is_sdks_text = error.message == "Connection closed" or error.message.startswith("SSE stream failed: ")
    return error.code == CONNECTION_CLOSED and is_sdks_text


class _ObservingClient(AsyncClient):
    """An HTTP client that notes in the caller's `_Exchange` what became of each message."""

    def __init__(self, server: McpServer) -> None:
        hooks = {"request": [self._note_request], "response": [self._note_response]}
        super().__init__(headers=dict(server.headers), auth=server.auth, timeout=_TIMEOUT, event_hooks=hooks)

    async def send(self, request: Request, **options: Any) -> Response:
        exchange = _exchange.get()
        exchange.delivered = exchange.delivered or 0
        try:
            return await super().send(request, **options)
        except Exception as error:
            if self.auth is None or isinstance(error, RequestError):
                raise
            reason = f" ({error.reason})" if isinstance(error, OAuthError) else ""
            exchange.auth_error = type(error).__name__ + reason
            # Any other type would close the connection, and with it the other calls in flight.
            raise RequestError(exchange.auth_error) from None

    async def _note_request(self, request: Request) -> None:
        if _is_message(request):
            exchange = _exchange.get()
            exchange.status = 0
            exchange.is_inconclusive = False
            exchange.in_session = "mcp-session-id" in request.headers
            exchange.delivered = (exchange.delivered or 0) + 1

    async def _note_response(self, response: Response) -> None:
        if _is_message(response.request):
            exchange = _exchange.get()
            exchange.status = response.status_code
            exchange.is_inconclusive = _is_inconclusive(response)
            if exchange.delivered and (exchange.has_expired or exchange.status in (307, 308, 401, 403)):
                exchange.delivered -= 1


@asynccontextmanager
async def _connected(server: McpServer) -> AsyncGenerator[Client]:
    """Open a connection owned by the current task. Raises `ServerGone` or `NotStarted`, as `Link.ask` does."""
    exchange = _Exchange()
    _exchange.set(exchange)
    with tempfile.TemporaryFile("w+", encoding="utf-8", errors="replace") as stderr:
        async with AsyncExitStack() as stack:
            try:
                async with asyncio.timeout(_CONNECT_SECONDS if server.auth is None else _LOGIN_SECONDS):
                    client = await stack.enter_async_context(await _client(server, stderr, stack))
            except Exception as error:  # noqa: BLE001 - it is not chained, because it may quote a header or the URL
                refusal = exchange.refusal(server)
                if refusal:
                    raise NotStarted(refusal) from None
                stderr.seek(0)
                why = stderr.read()[-_STDERR_CHARS:].strip() or _innermost(error)
                if exchange.status >= 300:
                    why = f"HTTP {exchange.status}. Check its URL, and that it is running."
                raise ServerGone(f"{server.name} is not responding: {why}", asked=False) from None
            yield client


async def _client(server: McpServer, stderr: IO[str], stack: AsyncExitStack) -> Client:
    if server.command:
        transport = _stdio_transport(server, stderr)
    else:
        requests = await stack.enter_async_context(_ObservingClient(server))
        transport = streamable_http_client(server.url, http_client=requests, keep_open_on_network_error=True)
    # To validate a result, the SDK lists the tools after the call. If that failed, the result would be lost.
    return Client(transport, validate_tool_results=False)


@asynccontextmanager
async def _stdio_transport(server: McpServer, stderr: IO[str]) -> AsyncGenerator[Any]:
    async with AsyncExitStack() as stack:
        with system.shielded(server.command) as (command, *arguments):
            started = StdioServerParameters(command=command, args=arguments, env=dict(server.env), cwd=server.cwd)
            read, write = await stack.enter_async_context(stdio_client(started, errlog=stderr))  # pyright: ignore[reportArgumentType] - a text file
        yield _Replies(read), write


class _Replies:
    """The messages of a stdio server. The SDK drops a malformed reply, so its call would wait forever."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream

    async def receive(self) -> object:
        return _as_reply(await self._stream.receive())

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> object:
        return _as_reply(await anext(self._stream))

    async def aclose(self) -> None:
        await self._stream.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


def _as_reply(item: object) -> object:
    """Turn the SDK's error about a line into an error for the request that the line answers, if it names one."""
    if not isinstance(item, ValidationError):
        return item
    for fault in item.errors():
        line: Any = fault["input"] if fault["type"] == "missing" and len(fault["loc"]) == 2 else None
        if fault["type"] == "json_invalid":
            with suppress(ValueError):
                line = from_json(fault["input"], allow_partial=True)
        match line:
            case {"jsonrpc": _, "id": int() | str() as id_} if "method" not in line:
                error = ErrorData(code=PARSE_ERROR, message="The reply is not a valid JSON-RPC response.")
                return SessionMessage(JSONRPCError(jsonrpc="2.0", id=id_, error=error))
            case _:
                pass
    return item


class _Session:
    """One connection to a server. Once it is retired, it takes no new calls, and closes after those in flight."""

    def __init__(self, server: McpServer) -> None:
        self._server = server
        self._calls = 0
        self.is_retired = False
        self._is_closing = False
        self._client: asyncio.Future[Client] = asyncio.get_running_loop().create_future()
        # Use an empty context: the connection does not belong to the current run or trace span.
        self._owner = asyncio.create_task(self._own(), name=server.name, context=contextvars.Context())

    @property
    def is_over(self) -> bool:
        return self.is_retired or self._owner.done()

    async def _own(self) -> None:
        """Hold the connection until cancelled. The task that opens a connection must also close it."""
        try:
            async with _connected(self._server) as client:
                self._client.set_result(client)
                await asyncio.Event().wait()
        except (ServerGone, NotStarted) as error:
            self._client.set_exception(error)

    async def ask[T](self, request: Callable[[Client], Awaitable[T]], *, again: bool) -> T:
        was_open = self._client.done()
        self._calls += 1
        try:
            await asyncio.shield(self._client)
            if was_open and not again:
                await self._probe()
            return await self._send(request, lost_on_400=was_open and again)
        finally:
            self._calls -= 1
            self._close_if_unused()

    def retire(self) -> None:
        """Take no new calls. Any thread may call this."""
        self.is_retired = True
        with suppress(RuntimeError):  # the loop has closed, and the connection with it
            self._owner.get_loop().call_soon_threadsafe(self._close_if_unused)

    def _close_if_unused(self) -> None:
        # A second cancellation could interrupt the owner while it ends the server's process.
        if self.is_retired and not self._calls and not self._is_closing:
            self._is_closing = True
            self._owner.cancel()

    async def _probe(self) -> None:
        """Probe an idle connection, so that an at-most-once request is not sent to a server that is already dead."""
        try:
            with suppress(MCPError, ValidationError):  # an error is an answer too
                await self._send(lambda client: client.list_tools(cache_mode="refresh"), lost_on_400=True)
        except ServerGone as gone:
            gone.asked = False
            raise

    async def _send[T](self, request: Callable[[Client], Awaitable[T]], *, lost_on_400: bool) -> T:
        """Send one request, and retire the session if the request shows it to be lost.

        Args:
            lost_on_400: Take HTTP 400 for an unknown session, as many servers answer after a restart. Unlike 404, it
                does not prove that the request was ignored.
        """
        exchange = _Exchange()
        token = _exchange.set(exchange)
        try:
            return await request(self._client.result())
        except MCPError as error:
            asked = exchange.delivered != 0
            refusal = exchange.refusal(self._server)
            if refusal and not asked:
                raise NotStarted(refusal) from None
            is_forgotten = exchange.has_expired or (lost_on_400 and exchange.in_session and exchange.status == 400)
            is_diverted = 300 <= exchange.status < 400  # the SDK's message would quote the URL
            if is_forgotten or is_diverted or exchange.status in (401, 403, *_LOST_BY_PROXY):
                fault = f"did not complete the request (HTTP {exchange.status})"
            elif _is_disconnection(error):
                fault = "disconnected during the request"
            elif exchange.is_inconclusive or (error.code == PARSE_ERROR and exchange.status < 400):
                # The SDK has made this error itself. A server that cannot parse a request does not know its id.
                status = f" (HTTP {exchange.status})" if exchange.status >= 400 else ""
                raise NoAnswer(error.code, error.message + status, error.data) from None
            else:
                raise
            self.is_retired = True
            raise ServerGone(f"{self._server.name} {fault}", asked=asked) from None
        finally:
            _exchange.reset(token)

    async def aclose(self) -> None:
        self._owner.cancel()
        await asyncio.wait([self._owner])


class Link:
    """The current session with one server, shared within an event loop."""

    def __init__(self, server: McpServer) -> None:
        self._server = server
        self._session: _Session | None = None

    async def ask[T](self, request: Callable[[Client], Awaitable[T]], *, again: bool) -> T:
        """Send a request. If the session turns out to be lost, send it once more in a new one, unless it may have run.

        Args:
            again: The request is idempotent, so it is resent even if it may have run.

        Raises:
            ServerGone: The server is unreachable, or the session was lost during the request.
            NotStarted: The server refused the credentials, or the `auth` object could not provide any.
            MCPError: The server rejected the request, unless this is a `NoAnswer`.
        """
        session = self._current()
        try:
            return await session.ask(request, again=again)
        except ServerGone as gone:
            if not session.is_retired or (gone.asked and not again):
                raise
        return await self._current().ask(request, again=again)

    def _current(self) -> _Session:
        if self._session is None or self._session.is_over:
            self._session = _Session(self._server)
        return self._session

    def retire(self) -> None:
        if self._session is not None:
            self._session.retire()

    async def aclose(self) -> None:
        if self._session is not None:
            await self._session.aclose()


_links: WeakKeyDictionary[asyncio.AbstractEventLoop, dict[tuple[McpServer, int], Link]] = WeakKeyDictionary()


def link(server: McpServer) -> Link:
    """Return this event loop's shared connection to `server`."""
    return _links.setdefault(asyncio.get_running_loop(), {}).setdefault((server, id(server.auth)), Link(server))


def retire(server: McpServer) -> None:
    """Make the next call to `server` connect again, on every event loop. Calls in flight keep their connection."""
    for reference in _links.keyrefs():  # a copy, because another thread may add a loop
        loop = reference()
        links = {} if loop is None else _links[loop]
        shared = links.get((server, id(server.auth)))
        if shared is not None:
            shared.retire()


def _innermost(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):  # anyio wraps errors in exception groups
        error = cast("BaseExceptionGroup[BaseException]", error).exceptions[0]
    if isinstance(error.__cause__, ConnectError):
        error = error.__cause__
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
