# pyright: basic
"""A NATS connection built on nats-py, with a fast path between the caller and the socket.

nats-py handles connecting, TLS, authentication and reconnecting. It also passes every message through a subscription
task and every publish through a flusher task, and those event loop iterations dominated the cost of a step. This module
therefore writes directly to the socket and dispatches replies as they are read.

No other module uses nats-py's private names, which tests/unit/test_private_names.py lists with their reasons. They may
change in any minor release, and a missing name must fail loudly: never catch `AttributeError` around one.

nats-py's annotations are too loose for strict type checking, so other modules see only `Message`, `Subscription` and
the outcomes in refusals.py.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import Awaitable, Callable, Mapping
from typing import Any
from urllib.parse import urlparse
from weakref import WeakKeyDictionary

from agentbook.base import system
from agentbook.base.private_names import require_private_names
from agentbook.jetstream.client.messages import Message, Target, encode_headers
from agentbook.jetstream.client.nats_py import DEFAULT_BUFFER_SIZE, Client, enable_websockets, errors, transport
from agentbook.jetstream.client.pinning import check_pin, pinned_context
from agentbook.jetstream.client.refusals import NotConnected, TooLarge

log = logging.getLogger(__name__)


Handler = Callable[[Message], Awaitable[None]]
"""Handles messages in a task, one at a time."""

Receiver = Callable[[Message], None]
"""Receives a message directly from the socket reader. It must not block."""

_END = b"\r\n"
_MAX_UNBATCHED = 2  # the number of messages that are written immediately after each read, before batching starts
_READ_BYTES = 64 * 1024
"""asyncio allocates a buffer of this size for each read. Its default of 256 KiB may be mapped and unmapped for every
reply, which costs five page faults per step.
"""

logging.getLogger("agentbook").addHandler(logging.NullHandler())


class Subscription:
    """A subscription whose handler receives one message at a time."""

    def __init__(self, inner, receivers: dict[int, Receiver]) -> None:
        self._inner = inner
        self._receivers = receivers

    @property
    def id(self) -> int:
        return self._inner._id

    async def close(self) -> None:
        self._receivers.pop(self.id, None)
        try:
            await self._inner.unsubscribe()
        except errors.Error:
            log.debug("unsubscribe", exc_info=True)

    async def drain(self) -> None:
        """Unsubscribe after handling the messages that the server has already sent."""
        try:
            async with asyncio.timeout(1):
                await self._inner.drain()
        except (errors.Error, OSError, TimeoutError):
            log.debug("drain", exc_info=True)
            await self.close()


class ConnectFailed(Exception):
    """No server accepted the connection. `causes` holds one error per server, in the order tried."""

    def __init__(self, causes: list[Exception]) -> None:
        super().__init__("; ".join(str(cause) or type(cause).__name__ for cause in causes))
        self.causes = causes


class _GiveUp(Exception):
    """Aborts nats-py's initial connect, which would otherwise retry forever."""


class Transport:
    """A NATS connection that is bound to the event loop that opened it and reconnects indefinitely."""

    def __init__(self, on_status: Callable[[str], None], on_error: Callable[[str], None]) -> None:
        self._client = DirectClient()
        self._on_status = on_status
        self._on_error = on_error
        self._connecting: list[Exception] | None = []
        self._tries = 1
        self.login_refused = False
        self.reconnect_pause = 0.0
        self.up = asyncio.Event()
        self.on_drop: set[Callable[[], None]] = set()

    async def open(self, target: Target, *, name: str, timeout: float, **login: Any) -> None:
        """Try each server once, and raise `ConnectFailed` if none accepts. `login` has further options of nats-py."""
        self._tries = len(target.servers)
        self.reconnect_pause = 0.1 if target.embedded else 0.5
        if target.url.startswith("ws"):
            enable_websockets()
        self.target = target
        if target.fingerprint is not None:
            self._client.pinned = target
        try:
            await self._client.connect(
                target.servers,
                name=name,
                user=target.user,
                password=target.password,
                token=target.token,
                dont_randomize=True,
                connect_timeout=timeout,  # pyright: ignore[reportArgumentType] - floats work
                max_reconnect_attempts=-1,
                reconnect_time_wait=self.reconnect_pause,  # pyright: ignore[reportArgumentType]
                ping_interval=10 if len(target.servers) == 1 else 3,  # after three pings, leave a frozen server
                # A publish buffered while disconnected would be sent after its caller gave up.
                pending_size=0,
                error_cb=self._failed,
                disconnected_cb=self._disconnected,
                reconnected_cb=self._reconnected,
                closed_cb=self._closed,
                **login,
            )
        except BaseException as error:
            causes = self._connecting
            self._connecting = None
            await self.close(0.2)
            if isinstance(error, _GiveUp | errors.Error | OSError):
                raise ConnectFailed(causes or [error]) from None
            raise
        self._connecting = None
        self.up.set()

    @property
    def info(self) -> dict[str, object]:
        return self._client._server_info

    @property
    def standalone(self) -> bool:
        """True if the server stores the streams itself, and is not part of a cluster."""
        return bool(self.info.get("jetstream")) and "cluster" not in self.info

    @property
    def max_payload(self) -> int:
        return self._client.max_payload

    @property
    def connected(self) -> bool:
        return self._client.is_connected

    @property
    def closed(self) -> bool:
        return self._client.is_closed

    async def leave_server(self) -> None:
        """Start reconnecting, to the next known address. Callers see the same as when the connection drops."""
        await self._client.force_reconnect()

    def inbox(self) -> str:
        return self._client.new_inbox()

    async def publish(
        self, subject: str, data: bytes, reply: str = "", headers: Mapping[str, str] | None = None
    ) -> None:
        """Write a message to the socket. After `NotConnected` or `TooLarge`, the message was definitely not sent."""
        client = self._client
        block = encode_headers(headers) if headers else b""
        # The server includes headers in the size, and disconnects a client that exceeds the limit.
        size = len(block) + len(data)
        if size > client.max_payload:
            raise TooLarge(size, client.max_payload)
        if not client.is_connected:
            raise NotConnected("not connected")
        to = f"{subject} {reply}" if reply else subject
        command = f"HPUB {to} {len(block)} {size}\r\n" if block else f"PUB {to} {size}\r\n"
        message = b"".join((command.encode(), block, data, _END))
        client._pending.append(message)
        client._pending_data_size += len(message)
        await client._flush_pending()

    async def subscribe(self, subject: str, handler: Handler, queue: str = "") -> Subscription:
        async def deliver(message) -> None:
            try:
                await handler(_message(message))
            except Exception:
                log.exception("A handler for %s failed", subject)

        try:
            inner = await self._client.subscribe(subject, queue=queue, cb=deliver)
        except (errors.ConnectionClosedError, errors.ConnectionDrainingError) as error:
            raise NotConnected(f"not connected ({error})") from None
        return Subscription(inner, self._client.receivers)

    async def receive(self, subject: str, receiver: Receiver) -> Subscription:
        """Call `receiver` with each message as it is read, without an intermediate task."""

        async def early(message: Message) -> None:
            receiver(message)

        subscription = await self.subscribe(subject, early)
        self._client.receivers[subscription.id] = receiver
        return subscription

    async def flush(self, timeout: float = 10) -> bool:
        """Wait until the server has received all data sent. Return False on a timeout or while disconnected."""
        if not self.up.is_set() or not self._client.is_connected:
            return False  # subscriptions are sent again on reconnect
        # Avoid nats-py's `flush`: it cancels its future on timeout, and in 2.16 a late pong then kills the read loop.
        pong: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

        def dropped() -> None:
            # nats-py discards pending pongs on disconnect.
            if not pong.done():
                pong.set_result(False)

        self.on_drop.add(dropped)
        try:
            await self._client._send_ping(pong)
            await asyncio.wait([pong], timeout=timeout)
        except (errors.Error, OSError):
            log.debug("flush", exc_info=True)
        finally:
            self.on_drop.discard(dropped)
        if not pong.done() or pong.cancelled() or pong.exception() is not None:
            return False
        return pong.result()

    async def close(self, timeout: float = 2.0) -> None:
        """Close the connection, even if the caller is cancelled meanwhile."""
        try:
            if self._client.is_connected:
                # Send the last acks and notifications.
                await self.flush(1)
        finally:
            await self._close_client(timeout)

    async def _close_client(self, timeout: float) -> None:
        client = self._client
        # Discard unsent data. nats-py would try to send it, and stay half closed after the first failure.
        client._pending = []
        client._pending_data_size = 0
        tasks = [
            client._reading_task,
            client._ping_interval_task,
            client._flusher_task,
            client._reconnection_task,
            *(subscription._wait_for_msgs_task for subscription in client._subs.values()),
        ]
        try:
            # After a failed TLS handshake, the transport never reports that it is closed.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await client.close()
        finally:
            # nats-py closes the socket last, so a cancellation would leave it open.
            if isinstance(client._transport, transport.TcpTransport):
                client._transport.close()
        # nats-py cancels its tasks without awaiting them, so stopping the loop now would cause warnings.
        current = asyncio.current_task()
        alive = [task for task in tasks if task is not None and task is not current and not task.done()]
        if alive:
            await asyncio.wait(alive, timeout=1)

    async def _failed(self, error: Exception) -> None:
        if self._connecting is not None:
            self._connecting.append(error)
            if len(self._connecting) >= self._tries:
                raise _GiveUp
            return
        log.debug("nats: %s", error)
        self.login_refused = "authorization" in str(error).lower()
        self._on_error(str(error))

    async def _disconnected(self) -> None:
        if self._connecting is None:
            self.up.clear()
            for dropped in list(self.on_drop):
                dropped()
            self._on_status("disconnected")

    async def _reconnected(self) -> None:
        self.login_refused = False
        self.up.set()
        self._on_status("reconnected")

    async def _closed(self) -> None:
        if self._connecting is None:
            # Wake the callers that are waiting for a reconnect, so that they see the connection is closed.
            self.up.set()
            self._on_status("closed")


def _message(read) -> Message:
    headers = dict(read.headers or {})
    code = headers.pop("Status", "")
    description = headers.pop("Description", "")
    status = " ".join(filter(None, (code, description)))
    block = encode_headers(headers, status) if headers or status else b""
    return Message(read.subject, read.data, read.reply or None, block)


class Inbox:
    _DROPPED = Message("", b"")

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._queue: asyncio.Queue[Message] = asyncio.Queue()
        self._subscription: Subscription | None = None
        self.subject = transport.inbox()

    async def open(self, suffix: str = "") -> Inbox:
        self._subscription = await self._transport.receive(self.subject + suffix, self._queue.put_nowait)
        self._transport.on_drop.add(self._drop)
        return self

    async def next(self) -> Message:
        """Return the next message. Raises `NotConnected` if the connection dropped since the previous call."""
        message = await self._queue.get()
        if message is self._DROPPED:
            raise NotConnected("the connection dropped")
        return message

    async def close(self, *, drain: bool = False) -> list[Message]:
        """Unsubscribe and return the unread messages. `drain` adds those still in transit, at one round trip."""
        self._transport.on_drop.discard(self._drop)
        if self._subscription is not None:
            if drain and self._transport.connected:
                await self._subscription.drain()
            else:
                await self._subscription.close()
        rest: list[Message] = []
        while not self._queue.empty():
            message = self._queue.get_nowait()
            if message is not self._DROPPED:
                rest.append(message)
        return rest

    def _drop(self) -> None:
        self._queue.put_nowait(self._DROPPED)


class DirectClient(Client):
    """A nats-py client with direct socket writes, and inline dispatch to `receivers` by subscription id."""

    def __init__(self) -> None:
        require_private_names("nats-py", Client, "_connect_to_server", "_flush_pending", "_process_err", "_read_loop")
        super().__init__()
        self.receivers: dict[int, Receiver] = {}
        self.pinned: Target | None = None
        self._unanswered = 0
        self._writing = False
        self._batching = False

    async def _connect_to_server(self, s) -> None:
        """Open a socket. With the embedded server, use its latest login, and continue only if it proves who it is."""
        if self.pinned is None:
            await super()._connect_to_server(s)
            return
        target = self.pinned.current
        if self._transport is not None:
            self._transport.close()
        # nats-py gets the socket only after the check, so it can neither write to another program nor believe it.
        socket = _PinnedSocket()
        await socket.open(target, self.options["connect_timeout"])
        self._transport = socket
        self._transport_encrypted = True
        self.options["password"] = target.password

    async def _flush_pending(self, force_flush: bool = False) -> None:
        socket = self._transport
        writer = socket._io_writer if isinstance(socket, transport.TcpTransport) else None
        if writer is None or not self.is_connected:
            await super()._flush_pending(force_flush)
            return
        # A single request-reply caller writes immediately. Concurrent writes are batched per event loop iteration,
        # because each system call releases the GIL and must wait to reacquire it.
        self._unanswered += 1
        stream = writer.transport
        if not self._batching and self._unanswered <= _MAX_UNBATCHED:
            self._write(stream)
        elif not self._writing:
            self._writing = True
            asyncio.get_running_loop().call_soon(self._write_batch)
        if stream.get_write_buffer_size():
            with contextlib.suppress(OSError):  # the read loop sees the same error and reconnects
                await writer.drain()

    def _write_batch(self) -> None:
        self._writing = False
        self._batching = len(self._pending) > 1
        if self.is_connected and self._transport is not None:
            self._write(self._transport)
        else:
            # Callers have seen the disconnect and may have retried, so this data must never be sent.
            self._pending = []
            self._pending_data_size = 0

    def _write(self, to: asyncio.WriteTransport | transport.Transport) -> None:
        pending = self._pending
        self._pending = []
        self._pending_data_size = 0
        if pending:
            to.write(b"".join(pending))

    async def _process_err(self, err_msg: str) -> None:
        if self.is_connected and "permissions violation" not in err_msg:
            log.info("The server is closing the connection: %s", err_msg)
            await self._process_op_err(errors.Error(err_msg))
        else:
            await super()._process_err(err_msg)

    async def _read_loop(self) -> None:
        # Runs once per connection, after the handshake. A WebSocket has no reader, so nats-py parses everything.
        socket = self._transport
        if isinstance(socket, transport.TcpTransport) and socket:
            reader: Any = socket._io_reader
            writer: Any = socket._io_writer
            _sockets[self] = writer.get_extra_info("socket")
            frames = Frames(self.receivers, reader.feed_data, self.stats)

            def arrived(data: bytes) -> None:
                self._unanswered = 0
                frames.feed(data)

            if hasattr(writer.transport, "max_size"):  # true for asyncio's own transport
                writer.transport.max_size = _READ_BYTES
            partial = bytes(reader._buffer)
            reader._buffer.clear()
            reader.feed_data = arrived
            arrived(partial)
        await super()._read_loop()


class _PinnedSocket(transport.TcpTransport):
    """A TLS connection to the holder of a target's certificate."""

    async def open(self, target: Target, timeout: float) -> None:
        """Connect, and leave the server's greeting unread. Raises `OSError` if another program answers."""
        await self.connect(urlparse(target.url), DEFAULT_BUFFER_SIZE, timeout)  # pyright: ignore[reportArgumentType]
        reader: Any = self._io_reader
        writer: Any = self._io_writer
        self.plain = writer.transport
        try:
            async with asyncio.timeout(timeout):
                greeting = await reader.readuntil(_END)
            await writer.start_tls(pinned_context(), ssl_handshake_timeout=timeout)
            check_pin(writer.get_extra_info("ssl_object"), target.fingerprint)
        except BaseException as error:
            self.plain.abort()
            if isinstance(error, asyncio.IncompleteReadError | asyncio.LimitOverrunError):
                raise ConnectionError("the server sent no greeting") from None
            raise
        reader.feed_data(greeting)

    def close(self) -> None:
        self.plain.close()  # The TLS layer would wait 30 s for a frozen server to confirm.


_sockets: WeakKeyDictionary[DirectClient, Any] = WeakKeyDictionary()


def _after_fork() -> None:
    """Release inherited sockets. If a forked child kept them open, a dead parent would appear to hold its runs."""
    # Redirect instead of closing: the socket objects would later close whatever had reused their descriptors.
    devnull = os.open(os.devnull, os.O_RDWR)
    for socket in _sockets.values():
        if socket is not None and socket.fileno() >= 0:
            os.dup2(devnull, socket.fileno(), inheritable=False)
    os.close(devnull)


system.after_fork(_after_fork)


class Frames:
    """Splits incoming bytes into frames. Messages with a receiver are dispatched inline; the rest go to nats-py."""

    def __init__(
        self, receivers: Mapping[int, Receiver], rest: Callable[[bytes], None], counts: dict[str, int]
    ) -> None:
        self._receivers = receivers
        self._fallback = rest
        self._counts = counts  # nats-py's statistics, which would otherwise miss inline messages
        self._partial: list[bytes] = []
        self._missing = 0

    def feed(self, data: bytes) -> None:
        """Process the next chunk, which may start or end in the middle of a frame."""
        if self._partial:
            self._partial.append(data)
            self._missing -= len(data)
            if self._missing > 0:
                return
            data = b"".join(self._partial)
            self._partial = []
        at = 0
        end = len(data)
        others = []
        while at < end:
            line_end = data.find(_END, at)
            if line_end < 0:
                self._keep(data[at:], 1)
                break
            stop = line_end + 2
            if data.startswith((b"MSG ", b"HMSG "), at):
                words = data[at:line_end].split()
                stop += int(words[-1]) + 2
                if stop > end:
                    self._keep(data[at:], stop - end)
                    break
                receiver = self._receivers.get(int(words[2]))
                if receiver is not None:
                    self._dispatch(receiver, words, data[line_end + 2 : stop - 2])
                    at = stop
                    continue
            others.append(data[at:stop])
            at = stop
        if others:
            self._fallback(b"".join(others))

    def _keep(self, partial: bytes, missing: int) -> None:
        self._partial = [partial]
        self._missing = missing

    def _dispatch(self, receiver: Receiver, words: list[bytes], data: bytes) -> None:
        # The words are: MSG or HMSG, subject, subscription id, [reply], [header size], total size.
        size_fields = 1
        block = b""
        if words[0] == b"HMSG":
            size_fields = 2
            header_size = int(words[-2])
            block = data[:header_size]
            data = data[header_size:]
        self._counts["in_msgs"] += 1
        self._counts["in_bytes"] += len(data)
        reply = words[3].decode() if len(words) == 4 + size_fields else None
        try:
            receiver(Message(words[1].decode(), data, reply, block))
        except Exception:
            log.exception("A receiver for %s failed", words[1])
