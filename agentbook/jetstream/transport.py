# pyright: basic
"""The transport: one NATS connection, over nats-py, with a shorter way between a caller and the socket.

nats-py connects, speaks TLS, authenticates and reconnects. But it hands each message from its reader to a task of the
subscription, and each publish to a task that flushes, and those turns of the loop were most of what a step cost. So a
publish writes to the socket itself here, and answers are handed on as they are read.

This is the only module that uses nats-py's private names: `NATS_PY_PRIVATE` lists each, with the reason. nats-py's
annotations are not strict enough to build on, so the modules above know `Message`, `Subscription` and the outcomes in
`refusals.py` instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import ssl
from collections.abc import Awaitable, Callable, Mapping
from typing import Any
from weakref import WeakKeyDictionary

from agentbook import system
from agentbook.jetstream.messages import Message, Target, encode_headers
from agentbook.jetstream.nats_py import Client, errors, speak_websockets, transport
from agentbook.jetstream.refusals import NotConnected, TooLarge

log = logging.getLogger(__name__)

NATS_PY_PRIVATE = {
    "Client._server_info": "the whole INFO of the server; the properties show its version and a few numbers",
    "Client._send_ping": "`flush` waits until its time-out when the connection drops",
    "Client._subs": "`close` cancels the tasks of the subscriptions without waiting for them",
    "Client._reading_task": "as `_subs`: a loop that stops right after `close` would warn of each task",
    "Client._ping_interval_task": "as `_reading_task`",
    "Client._flusher_task": "as `_reading_task`",
    "Client._reconnection_task": "as `_reading_task`",
    "Client._pending": "`publish` makes a message's bytes anew, and leaves them to the flusher",
    "Client._pending_data_size": "goes with `_pending`",
    "Client._flush_pending": "overridden: every write of nats-py ends here, and would wait for the flusher",
    "Client._read_loop": "overridden: no hook sees the bytes of the server before the parser",
    "Client._process_err": "overridden: after most errors of the server nats-py would never connect again",
    "Client._process_op_err": "begins to connect again",
    "Client._transport": "leads to the socket's reader and writer",
    "Subscription._id": "a message on the socket names its subscription by this number",
    "Subscription._wait_for_msgs_task": "as `Client._subs`",
    "TcpTransport._io_reader": "gets the bytes of the server, which are looked at first",
    "TcpTransport._io_writer": "tells how much is still to be written, and waits for it",
}
"""Every private name of nats-py that is used, and why its public API does not do.

They may change with any minor version, so pyproject.toml admits only those that were tested, and a unit test names
what an installed version lacks. A missing name must fail: never catch an `AttributeError` around one.
"""

Handler = Callable[[Message], Awaitable[None]]
"""Handles a message in a task; the next one waits for it."""

Take = Callable[[Message], None]
"""Takes a message as it is read; it must not block."""

_END = b"\r\n"

_ALONE = 2
"""Messages written since something was read, up to which each leaves at once."""

_READ_BYTES = 64 * 1024
"""At most so many at once, for which asyncio makes a buffer each time. Its own 256 KiB may be taken from the system and
given back with each answer, at five page faults a step."""

logging.getLogger("agentbook").addHandler(logging.NullHandler())


class Subscription:
    """An interest in a subject; its handler gets one message at a time."""

    def __init__(self, inner, takers: dict[int, Take]) -> None:
        self._inner = inner
        self._takers = takers

    @property
    def id(self) -> int:
        return self._inner._id

    async def close(self) -> None:
        """Stop receiving. Closing twice is fine."""
        self._takers.pop(self.id, None)
        try:
            await self._inner.unsubscribe()
        except errors.Error:
            log.debug("unsubscribe", exc_info=True)

    async def drain(self) -> None:
        """Stop receiving, after the handler has had what the server sent until it knew so."""
        try:
            async with asyncio.timeout(1):
                await self._inner.drain()
        except (errors.Error, OSError, TimeoutError):
            log.debug("drain", exc_info=True)
            await self.close()


class ConnectFailed(Exception):
    """No server of the target accepted the connection.

    Attributes:
        causes: what each one said, in the order they were tried.
    """

    def __init__(self, causes: list[Exception]) -> None:
        super().__init__("; ".join(str(cause) or type(cause).__name__ for cause in causes))
        self.causes = causes


class _GiveUp(Exception):
    """Ends nats-py's first connect, which would try for ever."""


class Transport:
    """One NATS connection, bound to the loop that opened it, which reconnects for ever."""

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

    async def open(self, target: Target, *, name: str, timeout: float) -> None:
        """Connect to the first server of `target` that accepts.

        Raises:
            ConnectFailed: each was tried once.
        """
        self._tries = len(target.servers)
        self.reconnect_pause = 0.1 if target.embedded else 0.5
        if target.url.startswith("ws"):
            speak_websockets()
        self.target = target
        self._leased = target.lease and target.lease.target
        try:
            await self._client.connect(
                target.servers,
                name=name,
                user=target.user,
                password=target.password,
                token=target.token,
                dont_randomize=True,
                connect_timeout=timeout,  # pyright: ignore[reportArgumentType] - a float serves
                max_reconnect_attempts=-1,
                reconnect_time_wait=self.reconnect_pause,  # pyright: ignore[reportArgumentType]
                ping_interval=10,
                # A publish buffered while disconnected would be sent after its caller gave up.
                pending_size=0,
                error_cb=self._failed,
                disconnected_cb=self._disconnected,
                reconnected_cb=self._reconnected,
                closed_cb=self._closed,
            )
        except (_GiveUp, errors.Error, OSError, ssl.SSLError, TimeoutError) as error:
            causes = self._connecting or [error]
            self._connecting = None
            await self._shut(0.2)
            raise ConnectFailed(list(causes)) from None
        except BaseException:
            self._connecting = None
            await self._shut(0.2)
            raise
        self._connecting = None
        self.up.set()

    @property
    def info(self) -> dict[str, object]:
        return self._client._server_info

    @property
    def max_payload(self) -> int:
        return self._client.max_payload

    @property
    def connected(self) -> bool:
        return self._client.is_connected

    @property
    def closed(self) -> bool:
        """True once it will not reconnect any more."""
        return self._client.is_closed

    def inbox(self) -> str:
        return self._client.new_inbox()

    async def publish(
        self, subject: str, data: bytes, reply: str = "", headers: Mapping[str, str] | None = None
    ) -> None:
        """Hand a message to the socket.

        Raises:
            NotConnected: it was certainly not sent.
            TooLarge: it was certainly not sent.
        """
        client = self._client
        block = encode_headers(headers) if headers else b""
        # The server counts the headers too, and closes a connection that exceeds the limit.
        size = len(block) + len(data)
        if size > client.max_payload:
            raise TooLarge(size, client.max_payload)
        if not client.is_connected:
            raise NotConnected("not connected")
        await client.send(subject, reply, block, data)

    async def subscribe(self, subject: str, handler: Handler, queue: str = "") -> Subscription:
        """Call `handler` with each message, one after the other."""

        async def deliver(message) -> None:
            try:
                await handler(_message(message))
            except Exception:
                log.exception("a handler of %s failed", subject)

        try:
            inner = await self._client.subscribe(subject, queue=queue, cb=deliver)
        except (errors.ConnectionClosedError, errors.ConnectionDrainingError) as error:
            raise NotConnected(f"not connected ({error})") from None
        return Subscription(inner, self._client.takers)

    async def receive(self, subject: str, take: Take) -> Subscription:
        """Hand each message to `take` as it is read, with no task in between."""

        async def early(message: Message) -> None:
            take(message)

        subscription = await self.subscribe(subject, early)
        self._client.takers[subscription.id] = take
        return subscription

    async def flush(self, timeout: float = 10) -> bool:
        """Wait until the server has seen all that was sent. False after `timeout` seconds, or without a connection."""
        if not self.up.is_set() or not self._client.is_connected:
            return False  # no server would answer; what is subscribed is sent again with the connection
        # Not nats-py's own `flush`, which also cancels its future when it gives up: in 2.16 the late pong then ends the
        # read loop.
        pong: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

        def dropped() -> None:
            # nats-py forgets its pongs with the connection.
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
        return pong.done() and not pong.cancelled() and pong.exception() is None and pong.result()

    async def close(self) -> None:
        """Close and leave no task behind."""
        await self._shut(2.0)

    async def _shut(self, timeout: float) -> None:
        client = self._client
        if client.is_connected:
            # The last acks and announcements.
            await self.flush(1)
        # What is left will never be sent. nats-py would try, and stop half closed at the first failure.
        client._pending = []
        client._pending_data_size = 0
        tasks = [
            client._reading_task,
            client._ping_interval_task,
            client._flusher_task,
            client._reconnection_task,
            *(subscription._wait_for_msgs_task for subscription in client._subs.values()),
        ]
        # After a failed TLS handshake the transport never says that it is closed.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await client.close()
        # nats-py cancels its tasks without waiting for them: a loop that stops now would warn of each.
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
        if (lease := self.target.lease) is not None and lease.target != self._leased and not self.closed:
            self.target = self._leased = lease.target  # Another program has taken the server's port.
            self._client.set_server_pool(self.target.servers)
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
            # Wakes the callers that wait for the connection: each finds it closed.
            self.up.set()
            self._on_status("closed")


def _message(read) -> Message:
    headers = dict(read.headers or {})
    status = " ".join(filter(None, (headers.pop("Status", ""), headers.pop("Description", ""))))
    block = encode_headers(headers, status) if headers or status else b""
    return Message(read.subject, read.data, read.reply or None, block)


class Inbox:
    """A subject for several answers, read in order; a dropped connection ends the wait for them."""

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
        """The next message.

        Raises:
            NotConnected: the connection dropped since the last call.
        """
        message = await self._queue.get()
        if message is self._DROPPED:
            raise NotConnected("the connection dropped")
        return message

    async def close(self, *, drain: bool = False) -> list[Message]:
        """Stop, and hand over what arrived unread, or with `drain` (a round trip) all that was sent."""
        self._transport.on_drop.discard(self._drop)
        if self._subscription is not None:
            await (self._subscription.drain() if drain and self._transport.connected else self._subscription.close())
        rest: list[Message] = []
        while not self._queue.empty():
            message = self._queue.get_nowait()
            if message is not self._DROPPED:
                rest.append(message)
        return rest

    def _drop(self) -> None:
        self._queue.put_nowait(self._DROPPED)


class DirectClient(Client):
    """nats-py's client, which writes to the socket itself and hands the messages of some subscriptions on at once.

    Attributes:
        takers: what takes the messages of a subscription as they are read, by the subscription's id.
    """

    def __init__(self) -> None:
        super().__init__()
        self.takers: dict[int, Take] = {}
        self._unanswered = 0
        self._writing = False
        self._together = False

    async def send(self, subject: str, reply: str, headers: bytes, data: bytes) -> None:
        """Write a message to the socket; the caller knows that there is one, and that the server takes the size.

        Args:
            headers: their block, as `encode_headers` makes it; empty for none.
        """
        to = f"{subject} {reply}" if reply else subject
        size = len(headers) + len(data)
        command = f"HPUB {to} {len(headers)} {size}\r\n" if headers else f"PUB {to} {size}\r\n"
        message = b"".join((command.encode(), headers, data, _END))
        self._pending.append(message)
        self._pending_data_size += len(message)
        await self._flush_pending()

    async def _flush_pending(self, force_flush: bool = False) -> None:
        socket = self._transport
        writer = socket._io_writer if isinstance(socket, transport.TcpTransport) else None
        if writer is None or not self.is_connected:
            await super()._flush_pending(force_flush)
            return
        # A single caller that waits for each answer writes at once. Where many write, the messages of one turn of the
        # loop go together: each system call may hand the interpreter to another thread, and waits to have it back.
        self._unanswered += 1
        if not self._together and self._unanswered <= _ALONE:
            self._write(writer.transport)
        elif not self._writing:
            self._writing = True
            asyncio.get_running_loop().call_soon(self._write_together)
        if writer.transport.get_write_buffer_size():
            with contextlib.suppress(OSError):  # the read loop meets the same error, and connects again
                await writer.drain()

    def _write_together(self) -> None:
        self._writing = False
        self._together = len(self._pending) > 1
        if self.is_connected and self._transport is not None:
            self._write(self._transport)
        else:
            # The callers were told that the connection dropped, and may have published again: none of it may be sent.
            self._pending, self._pending_data_size = [], 0

    def _write(self, to: asyncio.WriteTransport | transport.Transport) -> None:
        pending, self._pending, self._pending_data_size = self._pending, [], 0
        if pending:
            to.write(b"".join(pending))

    async def _process_err(self, err_msg: str) -> None:
        if self.is_connected and "permissions violation" not in err_msg:
            log.info("the server ends the connection: %s", err_msg)
            await self._process_op_err(errors.Error(err_msg))
        else:
            await super()._process_err(err_msg)

    async def _read_loop(self) -> None:
        # Once per connection, after its handshake. A WebSocket has no reader: there nats-py reads everything.
        socket = self._transport
        if isinstance(socket, transport.TcpTransport) and socket:
            reader: Any = socket._io_reader
            writer: Any = socket._io_writer
            _sockets[self] = writer.get_extra_info("socket")
            frames = Frames(self.takers, reader.feed_data, self.stats)

            def arrived(data: bytes) -> None:
                self._unanswered = 0
                frames.feed(data)

            if hasattr(writer.transport, "max_size"):  # asyncio's own has it
                writer.transport.max_size = _READ_BYTES
            begun = bytes(reader._buffer)
            reader._buffer.clear()
            reader.feed_data = arrived
            arrived(begun)
        await super()._read_loop()


_sockets: WeakKeyDictionary[DirectClient, Any] = WeakKeyDictionary()


def _after_fork() -> None:
    """Let go of the parent's sockets: while a child keeps them open, a parent that has died seems to hold its runs."""
    # Replaced, not closed: their objects would close whatever has their numbers by then.
    nothing = os.open(os.devnull, os.O_RDWR)
    for socket in _sockets.values():
        if socket is not None and socket.fileno() >= 0:
            os.dup2(nothing, socket.fileno(), inheritable=False)
    os.close(nothing)


system.after_fork(_after_fork)


class Frames:
    """Cuts what the server sends into frames: messages go to their takers, all else to nats-py."""

    def __init__(self, takers: Mapping[int, Take], rest: Callable[[bytes], None], counts: dict[str, int]) -> None:
        self._takers = takers
        self._rest = rest
        self._counts = counts  # nats-py's, which would miss what it does not see
        self._begun: list[bytes] = []
        self._missing = 0

    def feed(self, data: bytes) -> None:
        """Take the next bytes, wherever they begin and end."""
        if self._begun:
            self._begun.append(data)
            self._missing -= len(data)
            if self._missing > 0:
                return
            data = b"".join(self._begun)
            self._begun = []
        at, end, others = 0, len(data), []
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
                take = self._takers.get(int(words[2]))
                if take is not None:
                    self._hand(take, words, data[line_end + 2 : stop - 2])
                    at = stop
                    continue
            others.append(data[at:stop])
            at = stop
        if others:
            self._rest(b"".join(others))

    def _keep(self, begun: bytes, missing: int) -> None:
        self._begun = [begun]
        self._missing = missing

    def _hand(self, take: Take, words: list[bytes], data: bytes) -> None:
        sizes, block = 1, b""
        if words[0] == b"HMSG":
            size, sizes = int(words[-2]), 2
            block, data = data[:size], data[size:]
        self._counts["in_msgs"] += 1
        self._counts["in_bytes"] += len(data)
        reply = words[3].decode() if len(words) == 4 + sizes else None
        try:
            take(Message(words[1].decode(), data, reply, block))
        except Exception:
            log.exception("a message of %s was not taken", words[1])
