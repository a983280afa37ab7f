"""The connection of a book to its server: `connect` checks the server and opens it, `parse` reads its URL.

`Connection` is all that the rest of agentbook knows of NATS: publishing with an expected sequence, reading from a
stream's leader, following, and pulling work.

Three things must not be taken for each other. A *lease* keeps the embedded server running for a process
(supervisor.py). A *heartbeat* tells the server that a worker still has a task, which is otherwise delivered to another
worker after the ack wait (`Delivery.in_progress`). A *claim* is a record in the journal, and alone decides which worker
may write (journal/README.md, Open). The connection itself reconnects for ever, whatever becomes of them.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import socket
import ssl
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from datetime import datetime
from importlib.util import find_spec
from typing import cast
from urllib.parse import SplitResult, unquote, urlsplit

from agentbook.clock import TICK, Clock
from agentbook.errors import (
    ConfigError,
    JournalUnavailable,
    ServerError,
)
from agentbook.jetstream import reading
from agentbook.jetstream.messages import Message, Target
from agentbook.jetstream.outages import Outages, is_patient
from agentbook.jetstream.reading import Delivery, Puller, follow
from agentbook.jetstream.refusals import (
    CONSUMER_NOT_FOUND,
    MEND_SERVER,
    NO_MESSAGE,
    NOT_ENABLED,
    Ack,
    ApiError,
    Json,
    NoResponders,
    NotConnected,
    PermissionDenied,
    Stored,
    StreamFull,
    Undecided,
)
from agentbook.jetstream.requests import Api, Requests
from agentbook.jetstream.streams import MEMO, TIMERS, Blobs, Names, read_book_id
from agentbook.jetstream.streams import provision as provision_streams
from agentbook.jetstream.transport import ConnectFailed, Inbox, Subscription, Transport
from agentbook.settings import Settings

__all__ = ["Connection", "Delivery", "Message", "Puller", "Subscription", "connect"]

log = logging.getLogger(__name__)

_CONNECT = 5.0
"""Seconds for each server of a target."""

NEEDED = (2, 12)
"""The first server version with message schedules."""

_ELECTION = 30
"""Seconds for which a cluster may be without a leader."""

_READ_CLOCK = 30.0
"""Seconds between two readings of the server's clock, while nothing happens."""

_HINT = "start it with `nats-server -js`, or leave the URL out to use the embedded server"
_SWITCHED_OFF = "If it had JetStream, it could not write: mend its disk or file permissions, then restart it"

_PORTS = {"nats": 4222, "tls": 4222, "ws": 80, "wss": 443}
_SHAPE = "write nats://user:password@host:4222 (or tls, ws, wss), several with commas"


class Connection:
    """One NATS connection. It belongs to the loop that opened it, and reconnects for ever.

    Streams and consumers are given by their base name (`names.JOURNAL`), subjects in full.

    Attributes:
        names: every name under this book's namespace.
        target: the server and its credentials.
        url: where it is connected, without credentials, for messages.
        clock: the clock of the book; the server's, but for tests.
        server_clock: the server's clock; the connections of a book share one.
    """

    def __init__(
        self, transport: Transport, requests: Requests, target: Target, settings: Settings, outages: Outages
    ) -> None:
        self._transport = transport
        self._requests = requests
        self.api = Api(transport, requests, settings.append_deadline, outages)
        self.names = Names(settings.namespace)
        self.settings = settings
        self.target = target
        self.url = target.url
        self.server_clock = outages.clock
        self.clock: Clock = outages.clock
        self._book_id = ""

    async def book_id(self) -> str:
        """Return what tells this book from every other one, from a copy of its folder too: 16 hexadecimal digits.

        Raises:
            JournalUnavailable: no answer before the append deadline.
        """
        if not self._book_id:
            self._book_id = await read_book_id(self)
        return self._book_id

    async def read_clock(self) -> datetime:
        """Set `server_clock` by the server that fires the timers, and return its time.

        Raises:
            JournalUnavailable: no answer before the append deadline.
        """
        await self.api.decided(lambda left: self._read_clock(min(5.0, left)), "what time it is")
        return self.server_clock.now()

    async def _read_clock(self, timeout: float = 5.0) -> None:
        asked = time.monotonic()
        answer = await self.api.once(f"STREAM.INFO.{self.names.stream(TIMERS)}", timeout=timeout)
        if "ts" not in answer:
            raise Undecided("the server is too old to tell its time")
        self.server_clock.set(datetime.fromisoformat(cast("str", answer["ts"])), asked)

    async def keep_time(self) -> None:
        """Keep `server_clock` in step until this is cancelled. No event tells that a clock was set."""
        while True:
            await asyncio.sleep(TICK)
            try:
                if self.connected and self.server_clock.is_stale(_READ_CLOCK):
                    await self._read_clock()
            except (ApiError, PermissionDenied, Undecided) as error:
                log.debug("the server's clock is read later: %s", error)

    @property
    def max_payload(self) -> int:
        return self._transport.max_payload

    @property
    def connected(self) -> bool:
        return self._transport.connected

    @property
    def trouble(self) -> str:
        """Why the server does not serve its book now, and what to do; empty if nothing is known against it."""
        try:
            if self.connected:  # perhaps to another server than at first
                check_version(str(self.server_info.get("version", "0")))
        except ServerError as error:
            return str(error)
        return self.outages.trouble

    @property
    def outages(self) -> Outages:
        return self.api.outages

    @property
    def server_life(self) -> str:
        """What a single server is known by until it is started again; empty for a cluster."""
        server = self._transport.info
        return "" if "cluster" in server else str(server.get("server_id"))[-8:]

    @property
    def server_info(self) -> Mapping[str, object]:
        return self._transport.info

    async def publish(
        self,
        subject: str,
        data: bytes,
        *,
        expect: int | None = None,
        msg_id: str | None = None,
        ttl: str | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: float = 5.0,
    ) -> Ack:
        """Try once to store a message.

        Args:
            expect: the sequence that must be the subject's last, 0 for none.
            msg_id: the id by which the server recognises a repeat.
            ttl: for how long it is kept, for example ``30d``; None for ever.

        Raises:
            WrongLastSequence: `expect` does not hold, or not yet.
            SubjectFull: the subject holds its one message.
            StreamFull: the stream has no room.
            TooLarge: it exceeds `max_payload`.
            PermissionDenied: the user may not publish there.
            Undecided: it may or may not be stored.
            PublishError: the server refused it for another reason.
        """
        return await self.api.publish(subject, data, _headers(expect, msg_id, ttl, headers), timeout)

    async def publish_decided(
        self,
        subject: str,
        data: bytes,
        *,
        expect: int | None = None,
        msg_id: str | None = None,
        ttl: str | None = None,
        headers: Mapping[str, str] | None = None,
        deadline: float | None = None,
    ) -> Ack:
        """Publish the same message again, with back-off, until the server decides. A patient task waits for room too.

        A lost ack followed by a repeat with `expect` ends in `WrongLastSequence`: the caller
        recognises its own message (journal/README.md, Append).

        Raises:
            Undecided: not decided in `deadline` seconds (default: the setting `append_deadline`).
            PublishError: as `publish`.
        """
        deadline = self.settings.append_deadline if deadline is None else deadline
        merged = _headers(expect, msg_id, ttl, headers)
        last = Undecided("the connection is closed")
        async for left in (tries := self.api.tries(deadline)):
            try:
                return await self.api.publish(subject, data, merged, min(5.0, left))
            except Undecided as undecided:
                last = tries.error = undecided
            except StreamFull as full:
                if not is_patient():
                    raise
                tries.error = StreamFull(f"no room on {subject} ({full}): purge ended runs or raise the stream's limit")
        raise Undecided(self.outages.explain(last), last.code) from last

    async def send(self, subject: str, data: bytes) -> None:
        """Announce something on core NATS: it is not stored, and is lost while there is no connection."""
        try:
            await self._transport.publish(subject, data)
        except NotConnected:
            log.debug("not connected: nothing was sent on %s", subject)

    async def request(self, subject: str, data: bytes, timeout: float) -> bytes | None:
        """Ask on core NATS. Returns None if no process listens on the subject.

        Raises:
            TimeoutError: no answer within `timeout` seconds, or no connection to ask on.
        """
        try:
            return (await self._requests.call(subject, data, timeout)).data
        except NoResponders:
            return None
        except Undecided as undecided:
            raise TimeoutError(str(undecided)) from None

    async def survey(self, subject: str, seconds: float) -> list[bytes]:
        """Ask all that listen on a core subject, and return what they answer within so many seconds."""
        inbox = await Inbox(self._transport).open()
        try:
            await self._transport.publish(subject, b"", inbox.subject)
            await asyncio.sleep(seconds)
        finally:
            answers = await inbox.close()
        return [answer.data for answer in answers if answer.status is None]

    async def respond(self, message: Message, data: bytes, headers: Mapping[str, str] | None = None) -> None:
        if message.reply is None:
            return
        try:
            await self._transport.publish(message.reply, data, headers=headers)
        except NotConnected:
            log.debug("not connected: a question stays without an answer")

    def handed_over(self, data: bytes) -> Delivery:
        """Return a delivery that another process hands over. Raises `ValueError` if it is none."""
        return Delivery.decode(data, self._transport)

    async def subscribe(
        self, subject: str, handler: Callable[[Message], Awaitable[None]], queue: str | None = None, *,
        wait: bool = True,
    ) -> Subscription:  # fmt: skip
        """Call `handler` with each core message, one after the other.

        The interest is known to the server when this returns.

        Args:
            wait: False if the caller asks the server something next on this connection: its answer says the same.

        Raises:
            NotConnected: the connection is closed.
        """
        subscription = await self._transport.subscribe(subject, handler, queue or "")
        if wait:
            await self._transport.flush()
        return subscription

    @asynccontextmanager
    async def notices(self, subject: str) -> AsyncGenerator[asyncio.Event]:
        """An event that each core message of a subject sets, and a dropped connection, since some may be missed then.

        The interest is known to the server once it answers whatever is asked next on this connection.
        """
        noticed = asyncio.Event()
        subscription = await self._transport.receive(subject, lambda _: noticed.set())
        self._transport.on_drop.add(noticed.set)
        try:
            yield noticed
        finally:
            self._transport.on_drop.discard(noticed.set)
            await subscription.close()

    async def last(self, stream: str, subject: str, *, rare: bool = False) -> Stored | None:
        """The newest message of a subject, from the stream's leader; `rare` as for `reading.one`.

        Raises:
            JournalUnavailable: no answer before the append deadline.
        """
        return await self.one(self.names.stream(stream), {"last_by_subj": subject}, rare=rare)

    async def at(self, stream: str, seq: int) -> Stored | None:
        """The message with a sequence, from the stream's leader. Raises as `last`."""
        return await self.one(self.names.stream(stream), {"seq": seq})

    async def next(self, stream: str, subject: str, seq: int) -> Stored | None:
        """The first message of a subject from a sequence on, from the stream's leader. Raises as `last`."""
        return await self.one(self.names.stream(stream), {"next_by_subj": subject, "seq": seq})

    async def one(self, stream: str, which: Json, *, rare: bool = False) -> Stored | None:
        """One message of a stream, which is given by its full name; see `reading.one`."""
        server = self._transport.info
        alone = bool(server.get("jetstream")) and "cluster" not in server
        return await reading.one(
            self._requests, self.api, stream, which, alone=alone, await_disk=self._await_disk, rare=rare
        )

    async def _await_disk(self) -> None:
        """Store an empty message among the memos, under a name that no run can have, and remove it again."""
        subject = self.names.memo("~", "disk")
        try:
            await self.publish_decided(subject, b"")
        except (Undecided, StreamFull) as error:
            raise JournalUnavailable(f"the server can neither read nor write: look at its disk ({error})") from error
        await self.purge(MEMO, subject)

    def read(
        self, stream: str, subject: str, *, start: int = 1, upto: int | None = None, size: int | None = None
    ) -> AsyncGenerator[Stored, None]:
        """Messages of a subject (wildcards allowed) in order, in pages.

        Args:
            upto: the sequence of a message of this subject, and the last one yielded;
                None yields what there is.
            size: bytes of a page, for a caller who may stop early.

        Raises:
            ShortRead: no message with sequence `upto` was reached, even after a few repeats.
            JournalUnavailable: a page did not arrive before the append deadline.
        """
        return reading.pages(self._requests, self.api, self.names.stream(stream), subject, start, upto, size)

    def pages(self, stream: str, subject: str) -> AsyncIterator[Stored]:
        """What a subject of a stream holds now; the stream by its full name."""
        return reading.pages(self._requests, self.api, stream, subject, 1, None)

    @property
    def blobs(self) -> Blobs:
        return Blobs(self)

    def follow(self, stream: str, subject: str, *, start: int = 1) -> AsyncGenerator[Stored, None]:
        """Messages of a subject as they come, over restarts; never one twice or out of order.

        Close the iterator (`contextlib.aclosing`) to delete its consumer at once.
        """
        return follow(self._transport, self.api, self.names.stream(stream), subject, start, "follow-")

    async def ensure_consumer(
        self, stream: str, durable: str, *, filters: list[str], ack_wait: float, max_deliver: int = -1
    ) -> float:
        """Create a durable pull consumer if there is none, or a damaged one.

        Returns:
            Its ack wait in seconds, which may be another's choice.
        """
        return await reading.ensure_consumer(
            self.api, self.names.stream(stream), self.names.stream(durable), filters, ack_wait, max_deliver
        )

    async def pull(self, stream: str, durable: str) -> Puller:
        return await Puller(self._transport, self.api, self.names.stream(stream), self.names.stream(durable)).open()

    async def fetching(self, stream: str, durable: str) -> int:
        """How many fetches wait for a message of a durable consumer: 0 if there is none."""
        info = await self._consumer(stream, durable)
        return 0 if info is None else cast("int", info["num_waiting"])

    async def ack_floor(self, stream: str, durable: str) -> int:
        """The sequence up to which a durable consumer delivers nothing any more: 0 if there is none."""
        info = await self._consumer(stream, durable)
        return 0 if info is None else cast("dict[str, int]", info["ack_floor"])["stream_seq"]

    async def _consumer(self, stream: str, durable: str) -> Json | None:
        try:
            return await self.api.call(f"CONSUMER.INFO.{self.names.stream(stream)}.{self.names.stream(durable)}")
        except ApiError as error:
            if error.code != CONSUMER_NOT_FOUND:
                raise
            return None

    async def purge(self, stream: str, subject: str, *, keep: int = 0) -> int:
        """Remove the messages of a subject, all but the newest `keep`. Returns how many."""
        body: Json = {"filter": subject, **({"keep": keep} if keep else {})}
        answer = await self.api.call(f"STREAM.PURGE.{self.names.stream(stream)}", body, timeout=30.0)
        return cast("int", answer["purged"])

    async def delete(self, stream: str, seq: int) -> None:
        """Remove one message; one that is gone already is no error."""
        try:
            await self.api.call(f"STREAM.MSG.DELETE.{self.names.stream(stream)}", {"seq": seq})
        except ApiError as error:
            if error.code != NO_MESSAGE:
                raise

    async def count(self, stream: str, subject: str) -> int:
        """How many messages a subject (wildcards allowed) holds, by the leader's word."""
        total = offset = 0
        while True:
            body: Json = {"subjects_filter": subject, "offset": offset}
            answer = await self.api.call(f"STREAM.INFO.{self.names.stream(stream)}", body)
            subjects = cast("dict[str, int] | None", cast("Json", answer["state"]).get("subjects")) or {}
            total += sum(subjects.values())
            offset += len(subjects)
            if not subjects or offset >= cast("int", answer.get("total", 0)):
                return total

    async def info(self, stream: str) -> Json:
        """The stream's ``config`` and ``state``, by the leader's word.

        Raises:
            ApiError: there is no such stream.
        """
        return await self.api.call(f"STREAM.INFO.{self.names.stream(stream)}")

    async def close(self) -> None:
        """Close the connection. What is in flight ends undecided."""
        await self._transport.close()


async def connect(
    target: Target,
    settings: Settings,
    *,
    on_status: Callable[[str], None] | None = None,
    provision: bool = False,
    outages: Outages | None = None,
) -> Connection:
    """Connect, and check that the server can serve a book.

    Args:
        on_status: called with ``connected``, ``disconnected``, ``reconnected``, ``closed``.
        provision: create the streams that are missing, and read the server's clock.
        outages: those of the book's other connection.

    Raises:
        ServerError: no server answers, or it is too old, has no JetStream for this account, or refuses the login.
    """
    tell = on_status or _log_status
    # Errors arrive only once the transport is open, when `requests` exists.
    transport = Transport(tell, lambda text: requests.refused(text))
    outages = outages or Outages(transport, settings.ack_wait)
    requests = Requests(transport, outages.deny)
    await check_tls(target, _CONNECT)
    try:
        await transport.open(target, name=f"agentbook {os.getpid()}", timeout=_CONNECT)
    except ConnectFailed as failed:
        raise why_refused(target, failed.causes, _CONNECT) from None
    connection = Connection(transport, requests, target, settings, outages)
    try:
        await requests.open()
        await check_server(transport.info, connection.api, target.url)
        if provision:
            await provision_streams(connection)
            await connection.read_clock()
    except BaseException:
        await connection.close()
        raise
    tell("connected")
    return connection


def _log_status(status: str) -> None:
    log.debug("connection: %s", status)


def _headers(
    expect: int | None, msg_id: str | None, ttl: str | None, headers: Mapping[str, str] | None
) -> dict[str, str] | None:
    merged = dict(headers) if headers else {}
    if expect is not None:
        merged["Nats-Expected-Last-Subject-Sequence"] = str(expect)
    if msg_id is not None:
        merged["Nats-Msg-Id"] = msg_id
    if ttl is not None:
        merged["Nats-TTL"] = ttl
    return merged or None


async def check_server(info: Mapping[str, object], api: Api, url: str) -> None:
    """Accept a server, or say in one line what it lacks.

    Raises:
        ServerError: the server is too old, or JetStream is disabled or not permitted for this user.
    """
    check_version(str(info.get("version", "0")))
    try:
        await _ask(api, elects=bool(info.get("cluster")))
    except ApiError as error:
        if error.code in NOT_ENABLED:
            raise ServerError(
                f"the server at {url} has no JetStream for this account: {_HINT}. {_SWITCHED_OFF}", "jetstream_disabled"
            ) from None
        raise ServerError(f"the server at {url} refuses JetStream: {error}") from None
    except NoResponders:
        raise ServerError(
            f"the server at {url} runs without JetStream: {_HINT}. {_SWITCHED_OFF}", "jetstream_disabled"
        ) from None
    except PermissionDenied as denied:
        raise ServerError(f"the server at {url}: {denied}; grant it $JS.> and _INBOX.>") from None
    except Undecided as undecided:
        raise ServerError(f"JetStream at {url} does not answer ({undecided}): {MEND_SERVER}") from None


async def _ask(api: Api, *, elects: bool) -> None:
    """Ask JetStream for a sign of life; a cluster answers only once it has elected a leader."""
    for _ in range(_ELECTION if elects else 0):
        try:
            await api.once("INFO", timeout=1.0)
        except NoResponders:
            raise
        except Undecided as undecided:
            log.debug("no leader yet: %s", undecided)
            await asyncio.sleep(0.1)
        else:
            return
    await api.once("INFO", timeout=5.0)


def check_version(version: str) -> None:
    """Refuse a server without message schedules.

    Raises:
        ServerError: it names both versions.
    """
    numbers = tuple(int(part) for part in version.split("-")[0].split(".")[:2] if part.isdigit())
    if numbers < NEEDED:
        raise ServerError(
            f"nats-server {version} is too old: agentbook needs {NEEDED[0]}.{NEEDED[1]} or newer (message schedules). "
            "Upgrade the server, or leave the URL out to use the embedded one, which has runs of its own.",
            "server_too_old",
        )


async def check_tls(target: Target, timeout: float) -> None:
    """Refuse a ``tls://`` server that does not insist on TLS: nats-py would send the password in clear.

    Raises:
        ServerError: it says that it does not, or nothing that a NATS server says.
    """
    for address in target.servers:
        parts = urlsplit(address)
        if parts.scheme != "tls":
            continue
        try:
            async with asyncio.timeout(timeout):
                reader, writer = await asyncio.open_connection(parts.hostname, parts.port)
                try:
                    greeting = await reader.readline()
                finally:
                    writer.close()
                    await writer.wait_closed()
        except (OSError, TimeoutError):
            # Connecting will say it in full.
            continue
        verb, _, details = greeting.partition(b" ")
        info = cast("dict[str, object]", json.loads(details)) if verb == b"INFO" else {}
        if info and not info.get("tls_required"):
            raise ServerError(f"the server at {address} does not require TLS: require it there, or write nats://…")


def why_refused(target: Target, causes: list[Exception], timeout: float) -> ServerError:
    """Return the error that says, in one line, why no server of a target accepted the connection."""
    # Each was tried once, in order.
    lines = [_why(target, address, cause, timeout) for address, cause in zip(target.servers, causes, strict=False)]
    found = any(reason == "server_error" for reason, _ in lines)
    return ServerError("; ".join(text for _, text in lines), "server_error" if found else "server_not_found")


def _why(target: Target, address: str, cause: Exception, timeout: float) -> tuple[str, str]:
    text = str(cause)
    if isinstance(cause, ssl.SSLCertVerificationError):
        return "server_error", (
            f"the certificate of {address} is not trusted ({cause.verify_message}): "
            "point SSL_CERT_FILE at its authority's certificate"
        )
    if isinstance(cause, ssl.SSLError):
        return "server_error", f"TLS with {address} failed: {getattr(cause, 'reason', None) or text}"
    if "authorization" in text.lower() or "authentication" in text.lower():
        login = f"user {target.user!r}" if target.user else "this token" if target.token else "us without credentials"
        return "server_error", f"the server at {address} refuses {login}: check nats://user:password@host:port"
    if isinstance(cause, socket.gaierror):
        return "server_not_found", f"the host of {address} is unknown: check its name"
    if isinstance(cause, TimeoutError) and not target.embedded:
        return (
            "server_not_found",
            f"nothing at {address} answers like a NATS server within {timeout:g} s: "
            "check that it runs and is not frozen, then host, port and network",
        )
    if isinstance(cause, OSError):
        if target.embedded:
            return "server_not_found", f"the embedded server at {address} does not answer: see `agentbook status`"
        return "server_not_found", (
            f"no server at {address} ({_short(cause)}): check the network, start one there, "
            "or leave the URL out to use the embedded one"
        )
    if "INFO" in text:  # nats.py says the same of another greeting and of none
        return "server_error", (
            f"what listens at {address} is not a NATS server, or is a proxy whose server is down: "
            "check that the server runs, and the port"
        )
    return "server_error", f"the server at {address} refuses us: {text or type(cause).__name__}"


def _short(cause: OSError) -> str:
    # asyncio lists every address of a host; the first says enough.
    return "connection refused" if "onnect call failed" in str(cause) else cause.strerror or str(cause)


def parse(url: str) -> Target:
    """The target of a connection string.

    Accepted: one or more addresses with commas between them; ``host``, ``host:port``,
    ``scheme://host:port``; IPv6 addresses in brackets; ``user:password@`` or ``token@``, in which
    special characters are percent-encoded.

    Raises:
        ConfigError: it cannot be read, or needs what is not installed. Never shows a password.
    """
    shown = _without_login(url)
    parts = [_split(text.strip(), shown, shown != url) for text in url.split(",") if text.strip()]
    if not parts:
        raise ConfigError(f"the URL is empty: {_SHAPE}")
    schemes = {part.scheme for part in parts}
    web = schemes & {"ws", "wss"}
    if web and schemes - {"ws", "wss"}:
        raise ConfigError("a URL with several addresses may not mix ws:// or wss:// with nats:// or tls://")
    if web and find_spec("aiohttp") is None:
        raise ConfigError("ws:// and wss:// need aiohttp: `pip install aiohttp`, or use a nats:// URL")
    logins = {(part.username, part.password) for part in parts if part.username is not None}
    if len(logins) > 1:
        raise ConfigError("a URL with several addresses may hold only one user and password")
    user, password = next(iter(logins), (None, None))
    addresses = ",".join(_address(part) for part in parts)
    if user is not None and password is None:
        return Target(addresses, token=unquote(user))
    return Target(
        addresses,
        user=unquote(user) if user is not None else None,
        password=unquote(password) if password is not None else None,
    )


def _split(text: str, shown: str, hidden: bool) -> SplitResult:
    written = text if "://" in text else f"nats://{text}"
    problem = ""
    try:
        part = urlsplit(written)
        port = part.port
    except ValueError:
        # Its own text may quote a piece of a password.
        port, part = 0, urlsplit("nats://")
        problem = "has no readable port"
    if not problem and part.scheme not in _PORTS:
        problem = f"has the unknown scheme {part.scheme!r}"
    elif not problem and (not part.hostname or port == 0 or any(character.isspace() for character in written)):
        problem = "names no host and port"
    elif not problem and (part.query or part.fragment or (part.path not in ("", "/") and part.scheme[:2] != "ws")):
        problem = "has something after the port"
    if not problem:
        return part
    if hidden:
        problem += ". Percent-encode ',', '/', '?', '#', '@' and ':' in a password"
    elif written.count(":") > 2:
        problem += ". An IPv6 address needs brackets: nats://[::1]:4222"
    raise ConfigError(f"URL {shown!r} {problem}; {_SHAPE}")


def _address(part: SplitResult) -> str:
    host = part.hostname or ""
    host = f"[{host}]" if ":" in host else host
    path = part.path if part.path != "/" else ""
    return f"{part.scheme}://{host}:{part.port or _PORTS[part.scheme]}{path}"


def _without_login(url: str) -> str:
    """The URL as it may be shown: a password may hold any of the characters we split at."""
    scheme, mark, rest = url.partition("://")
    if "@" not in url:
        return url
    return f"{scheme}{mark}{rest.rpartition('@')[2]}" if mark else url.rpartition("@")[2]
