"""The web server of ``agentbook serve``: TLS checks, the listening socket, the access log, and shutdown."""

from __future__ import annotations

import asyncio
import errno
import json
import socket
import ssl
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import uvicorn
from fastapi import FastAPI
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from agentbook.base.clock import SystemClock
from agentbook.base.errors import ConfigError
from agentbook.base.notices import redacted
from agentbook.durable.journal.records import timestamp
from agentbook.gateway.authentication import host_of, is_loopback, origin_of
from agentbook.gateway.tokens import CALLER, masked

_LINGER_SECONDS = 1.0
_STOP_SECONDS = 2


def check_tls(host: str, public_urls: Sequence[str], certfile: Path | None, keyfile: Path | None) -> None:
    """Raise `ConfigError` if tokens would cross a network unencrypted, or if the certificate is invalid."""
    origins = [origin_of(url) for url in public_urls]
    exposed = [origin for origin in origins if origin.startswith("http:") and not is_loopback(host_of(origin))]
    if not (is_loopback(host) or certfile or any(origin.startswith("https:") for origin in origins)):
        exposed.append(host)
    if exposed:
        raise ConfigError(
            f"On {exposed[0]}, tokens and runs would cross the network unencrypted. Pass --certfile and --keyfile, or "
            "the URL of a proxy that terminates TLS: --public-url https://agents.example.com"
        )
    if keyfile and not certfile:
        raise ConfigError("--keyfile requires --certfile.")
    try:
        if certfile:
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(certfile, keyfile)
    except OSError as error:
        raise ConfigError(f"--certfile and --keyfile must be a certificate and its key, as PEM: {error}") from None


def listen(host: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        listener = socket.create_server((host, port), family=family)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise ConfigError(
                f"Port {port} is in use, perhaps by another `agentbook serve`. Choose another with --port; 0 picks a "
                "free one."
            ) from None
        raise ConfigError(f"cannot listen on {host}, port {port}: {error.strerror}. See --host and --port.") from None
    # Connections inherit this option. asyncio does not set it here, and each response would be delayed by 40 ms.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listener


def url_of(host: str, listener: socket.socket, *, tls: bool) -> str:
    address, port = listener.getsockname()[:2]
    name = socket.gethostname() if address in ("0.0.0.0", "::") else host  # noqa: S104 - only compared
    if ":" in name:
        name = f"[{name}]"
    scheme = "https" if tls else "http"
    return f"{scheme}://{name}:{port}"


def _logged(app: ASGIApp, write: Callable[[str], None]) -> ASGIApp:
    """Wrap an app to log each request as it ends. Unlike uvicorn's log, this names the caller and omits the query."""

    async def logged(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return await app(scope, receive, send)
        started = time.monotonic()
        status = None

        async def sending(message: Message) -> None:
            nonlocal status
            status = message.get("status", status)
            await send(message)

        try:
            await app(scope, receive, sending)
        finally:
            client = scope.get("client")
            address = client[0] if client else None
            caller = scope[CALLER].name if CALLER in scope else None
            entry = {
                "time": timestamp(SystemClock().now()),
                "client": address,
                "caller": caller,
                "method": scope["method"],
                "path": masked(redacted(scope["path"])),
                "status": status,
                "ms": round((time.monotonic() - started) * 1e3),
            }
            write(json.dumps(entry))

    return logged


class Server(uvicorn.Server):
    """A uvicorn server that ends streams and long polls on shutdown, instead of waiting for them."""

    def __init__(
        self,
        app: FastAPI,
        certfile: Path | None = None,
        keyfile: Path | None = None,
        access_log: Callable[[str], None] | None = None,
    ) -> None:
        served = app if access_log is None else _logged(app, access_log)
        config = uvicorn.Config(
            served,
            ssl_certfile=certfile,
            ssl_keyfile=keyfile,
            ws="none",
            server_header=False,
            log_level="warning",
            timeout_graceful_shutdown=_STOP_SECONDS,
        )
        super().__init__(config)
        self._stopping: asyncio.Event = app.state.stopping

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        self._stopping.set()
        asyncio.get_running_loop().call_later(_LINGER_SECONDS, self._hang_up)
        await super().shutdown(sockets)

    def _hang_up(self) -> None:
        for connection in list(self.server_state.connections):
            connection.transport.abort()
