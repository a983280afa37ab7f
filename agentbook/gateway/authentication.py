"""Middleware that authenticates every request, and ends open requests when their token or the server ends.

Only headers are inspected: the body of an unauthenticated request is never read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from urllib.parse import urlsplit

from pydantic import HttpUrl, ValidationError
from starlette.datastructures import Headers, MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from agentbook.base.errors import AgentbookError, ConfigError
from agentbook.book import Book
from agentbook.gateway import tokens
from agentbook.gateway.authorization import no_token
from agentbook.gateway.problems import Refused, response_to, stopping, too_large

LAST_EVENT = "agentbook.last_event"
"""The ASGI scope key for a route's function that turns an exception into the final event of its stream."""

_GRACE_SECONDS = 0.5
"""The delay before a request is monitored for revocation or shutdown. Most finish sooner, and avoid the cost."""

_VERIFY_SECONDS = 10.0

_HEADERS = {
    "Content-Security-Policy": "default-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data: blob:; "
    "object-src 'none'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}


def is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def origin_of(url: str) -> str:
    """Return a URL's origin as a browser serializes it, or raise `ConfigError`."""
    with suppress(ValidationError):
        parts = urlsplit(str(HttpUrl(url)))
        if not set("*@") & set(parts.netloc):
            return f"{parts.scheme}://{parts.netloc}"
    raise ConfigError(f"Invalid origin {url!r}: expected a single site, such as https://agents.example.com")


def host_of(url: str) -> str:
    try:
        return urlsplit(url).hostname or ""
    except ValueError:
        return ""


@dataclass
class Guard:
    """Check host, origin, token and size. `hosts` and `origins` are allowed in addition to the gateway's own."""

    app: ASGIApp
    book: Book
    hosts: Collection[str]
    origins: Collection[str]
    max_body: int
    stopping: asyncio.Event

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return await self.app(scope, receive, send)
        headers = Headers(scope=scope)
        response = _ResponseWriter(send)
        scheme, _, credentials = headers.get("authorization", "").partition(" ")
        token = credentials.strip() if scheme.lower() == "bearer" else ""
        ended = asyncio.create_task(self._until_ended(token))
        try:
            async with asyncio.timeout(None) as lifetime:

                def expire(_: object) -> None:
                    with suppress(RuntimeError):  # the request finished first
                        lifetime.reschedule(0)

                ended.add_done_callback(expire)
                # A probe uses any name of the service. Without a token, the answer reveals nothing.
                if token or scope["path"].removeprefix(scope.get("root_path", "")) != "/healthz":
                    self._check_site(scope, headers)
                if token:
                    scope[tokens.CALLER] = await self._caller(token)
                elif scope["method"] not in ("GET", "HEAD"):
                    raise no_token()
                self._check_size(headers)
                await self.app(scope, receive, response.send)
        except Refused as refusal:
            await response.end(refusal, scope, receive)
        except TimeoutError:
            if not ended.done():
                raise
            await response.end(ended.result(), scope, receive)
        finally:
            ended.cancel()

    def _check_site(self, scope: Scope, headers: Headers) -> None:
        # Any port is accepted: tunnels change it, and DNS rebinding needs a host name.
        host = headers.get("host", "")
        origin = headers.get("origin")
        name = host_of(f"//{host}")
        server = scope.get("server")
        own_address = server[0] if server else None
        is_malformed = any(character in host for character in "@/?#")
        if is_malformed or not (is_loopback(name) or name == own_address or name in self.hosts):
            hint = "To allow this host, pass --public-url https://NAME (in Python: public_urls=)."
            raise Refused(400, "unknown_host", f"This gateway is not served as {host!r:.100}.", hint)
        if origin not in (None, f"{scope['scheme']}://{host}", f"https://{host}", *self.origins):
            hint = "Allow your page with --allow-origin (in Python: allow_origins=), or a proxy with --public-url."
            raise Refused(403, "foreign_origin", f"Origin {origin!r:.100} is not allowed to use this gateway.", hint)

    def _check_size(self, headers: Headers) -> None:
        """Check `Content-Length`. Starlette limits the bodies that have none."""
        if int(headers.get("content-length", 0)) > self.max_body:
            raise too_large(self.max_body)

    async def _caller(self, token: str) -> tokens.Grant:
        try:
            async with asyncio.timeout(_VERIFY_SECONDS):
                grant = await self.book.core.acall(tokens.verify, token)
        except (TimeoutError, AgentbookError) as error:
            # The error's text names folders and servers, and the caller is not authenticated yet.
            hint = "Try again shortly. The book's owner can see the cause with `agentbook server status`."
            raise Refused(503, "unavailable", "The book is not responding.", hint) from error
        if grant is None:
            raise _invalid_token()
        return grant

    async def _until_ended(self, token: str) -> Refused:
        await asyncio.sleep(_GRACE_SECONDS)
        waits = [asyncio.create_task(self._until_stopped())]
        if token:
            waits.append(asyncio.create_task(self._until_invalid(token)))
        try:
            done, _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            return done.pop().result()
        finally:
            for wait in waits:
                wait.cancel()

    async def _until_stopped(self) -> Refused:
        await self.stopping.wait()
        return stopping()

    async def _until_invalid(self, token: str) -> Refused:
        try:
            await self.book.core.acall(tokens.until_invalid, token)
        except AgentbookError:
            return stopping()
        return _invalid_token()


class _ResponseWriter:
    """A response in progress. Adds the security headers."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._started = False
        self._streams = False

    async def send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            message.setdefault("headers", [])
            headers = MutableHeaders(scope=message)
            for name, value in _HEADERS.items():
                headers.setdefault(name, value)
            self._started = True
            self._streams = headers.get("content-type", "").startswith("text/event-stream")
        elif not message.get("more_body"):
            self._streams = False
        await self._send(message)

    async def end(self, refusal: Refused, scope: Scope, receive: Receive) -> None:
        """Send the error, or end the event stream.

        Abort any other started response, so that it cannot look complete.
        """
        if not self._started:
            await response_to(refusal, scope)(scope, receive, self.send)
        elif self._streams:
            last = scope[LAST_EVENT](refusal) if LAST_EVENT in scope else b""
            await self.send({"type": "http.response.body", "body": last})


def _invalid_token() -> Refused:
    hint = "Ask the book's owner to create a new link with `agentbook token NAME`."
    return Refused(401, "invalid_token", "This token has expired, was revoked, or belongs to another book.", hint)
