"""Reads from streams: single messages, pages, ordered subscriptions and work queues.

Single messages come from the stream's leader, because a replica may lag. `follow` survives reconnects without
duplicates. `Puller` fetches tasks as `Delivery` objects. The server redelivers a task that is not acknowledged within
the ack wait, unless the worker sends heartbeats (`Delivery.in_progress`).
"""

from __future__ import annotations

import asyncio
import base64
import json
import logging
import os
import re
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple, cast

from pydantic_core import to_json

from agentbook.base.concurrency import nap
from agentbook.jetstream.client.consumers import DurableConsumer, delete_consumer
from agentbook.jetstream.client.messages import Message
from agentbook.jetstream.client.refusals import (
    NO_MESSAGE,
    ApiError,
    Json,
    NotConnected,
    PermissionDenied,
    ShortRead,
    Stored,
    Undecided,
)
from agentbook.jetstream.client.requests import Api
from agentbook.jetstream.client.transport import Inbox, Transport

log = logging.getLogger(__name__)

_BATCH = 1024
_BATCH_BYTES = 8 * 1024 * 1024
_PAGE_TIMEOUT = 5.0
_DIRECT_GET_SECONDS = 1.0
_SHORT_READS = 6
_METADATA = re.compile(rb"Nats-Stream: .*\r\nNats-Subject: (.*)\r\nNats-Sequence: (\d+)\r\nNats-Time-Stamp: (.*)\r\n")
_NO_HEADERS_OFFSET = len(b"NATS/1.0\r\n")
_HEARTBEAT = 5.0
_INACTIVE = 30.0
_MIN_FETCH_SECONDS = 0.01


async def one(
    api: Api, stream: str, which: Json, await_disk: Callable[[], Awaitable[None]], *, rare: bool = False
) -> Stored | None:
    """Read one message as the stream's leader has it, or return None if it does not exist.

    A server that cannot read its disk also answers "no message", while its in-memory index still counts the subject's
    messages. In that case a test write distinguishes a temporary outage from a corrupt file.

    Args:
        which: The query: ``last_by_subj``, ``seq``, or ``next_by_subj`` with ``seq``.
        await_disk: Waits until the server has completed a write.
        rare: The message usually does not exist. This skips the direct get, which cannot prove absence.
    """
    # A direct get is twice as fast, but any replica answers it, so it is authoritative only without a cluster.
    standalone = api.transport.standalone
    if standalone and not rare:
        with suppress(Undecided, PermissionDenied):
            found = await api.requests.call(f"$JS.API.DIRECT.GET.{stream}", to_json(which), _DIRECT_GET_SECONDS)
            # A mirror of the stream may answer too, and may be stale.
            if found.block.startswith(f"Nats-Stream: {stream}\r\n".encode(), _metadata_offset(found)):
                return _stored(found)
    if standalone and "last_by_subj" in which:
        with suppress(ApiError, PermissionDenied):  # the leader read below reports the error
            info = await api.call(f"STREAM.INFO.{stream}", {"subjects_filter": which["last_by_subj"]})
            if not cast("Json", info["state"]).get("subjects"):
                return None
            stored = await _from_leader(api, stream, which)
            if stored is not None:
                return stored
            await await_disk()
    return await _from_leader(api, stream, which)


async def _from_leader(api: Api, stream: str, which: Json) -> Stored | None:
    answer = await api.find(f"STREAM.MSG.GET.{stream}", which, missing=NO_MESSAGE)
    if answer is None:
        return None
    message = cast("Json", answer["message"])
    return Stored(
        seq=cast("int", message["seq"]),
        subject=cast("str", message["subject"]),
        data=base64.b64decode(cast("str", message.get("data", ""))),
        block=base64.b64decode(cast("str", message.get("hdrs", ""))),
        time=cast("str", message.get("time", "")),
    )


async def pages(
    api: Api, stream: str, subject: str, start: int, upto: int | None, size: int | None, count: int | None
) -> AsyncGenerator[Stored]:
    """Yield a subject's messages in order, using batched direct gets.

    A replica may lag, so a read that ends before `upto` is retried a few times from where it stopped.

    Raises:
        ShortRead: The message at `upto` was not found.
        JournalUnavailable: A page did not arrive before the deadline.
    """
    reached = start - 1
    short = 0
    while upto is None or reached < upto:
        batch, more = await read_page(api, stream, subject, reached + 1, size, count)
        for stored in batch:
            if upto is not None and stored.seq > upto:
                raise ShortRead(stream, subject, reached, upto)
            reached = stored.seq
            yield stored
            if reached == upto:
                return
        if batch and more:
            short = 0
            continue
        if upto is None:
            return
        short += 1
        if short >= _SHORT_READS:
            last_read = reached if reached >= start else 0
            raise ShortRead(stream, subject, last_read, upto)
        await asyncio.sleep(0.01 * 2**short)


async def read_page(
    api: Api, stream: str, subject: str, start: int, size: int | None = None, count: int | None = None
) -> tuple[list[Stored], int]:
    """Return a page of messages, and the number of those that follow it."""
    count = min(count or _BATCH, _BATCH)
    body = {"seq": start, "next_by_subj": subject, "batch": count, "max_bytes": size or _BATCH_BYTES}

    async def ask(_: float) -> tuple[list[Stored], int]:
        page: list[Message] = []
        end = await api.requests.call(f"$JS.API.DIRECT.GET.{stream}", to_json(body), _PAGE_TIMEOUT, page=page)
        if end.status == "204":
            batch = [_stored(message) for message in page]
            pending = int(end.headers.get("Nats-Num-Pending", "0"))
            return batch, pending
        if end.status == "404":
            return [], 0
        raise Undecided(_status_of(end))

    return await api.decided(ask, f"a read of {stream}")


def _status_of(message: Message) -> str:
    return f"{message.status} {message.headers.get('Description', '')}"


def _metadata_offset(message: Message) -> int:
    """Find the metadata that a direct get appends. Search from the end: the message's own headers are untrusted."""
    return max(message.block.rfind(b"Nats-Stream: "), 0)


def _stored(message: Message) -> Stored:
    block = message.block
    at = _metadata_offset(message)
    place = _METADATA.match(block, at)
    if place is None:
        # Over a WebSocket, nats-py parses the headers: they are unordered, and the server's value wins for each name.
        own = message.headers
        return Stored(int(own["Nats-Sequence"]), own["Nats-Subject"], message.data, block, own["Nats-Time-Stamp"])
    subject, seq, time = place.groups()
    own = block[:at] + b"\r\n" if at > _NO_HEADERS_OFFSET else b""
    return Stored(int(seq), subject.decode(), message.data, own, time.decode())


async def follow(api: Api, stream: str, subject: str, start: int) -> AsyncGenerator[Stored]:
    """Yield a subject's messages from sequence `start` as they arrive.

    This uses an ephemeral ordered consumer in the server's memory. After a disconnect, a sequence gap or a missed
    heartbeat, a new consumer continues after the last message yielded. Closing the iterator deletes the consumer; if
    this process dies, the server expires it.

    Raises:
        ApiError: The stream does not exist.
        NotConnected: The connection was closed.
    """
    transport = api.transport
    reached = start - 1
    while True:
        await transport.up.wait()
        inbox = await Inbox(transport).open()
        name = f"follow-{os.urandom(8).hex()}"
        try:
            await _create(api, stream, name, subject, reached + 1, inbox.subject)
            async for stored in _deliveries(transport, inbox):
                reached = stored.seq
                yield stored
        except Undecided:
            # The server may be connected but not ready. A disconnect is awaited at the top of the loop.
            await asyncio.sleep(0.1)
        finally:
            await inbox.close()
            await delete_consumer(api, stream, name)


async def _create(api: Api, stream: str, name: str, subject: str, start: int, inbox: str) -> None:
    config: Json = {
        "name": name,
        "filter_subject": subject,
        "deliver_subject": inbox,
        "deliver_policy": "by_start_sequence",
        "opt_start_seq": start,
        "ack_policy": "none",
        "max_deliver": 1,
        "flow_control": True,
        "idle_heartbeat": round(_HEARTBEAT * 1e9),
        "inactive_threshold": round(_INACTIVE * 1e9),
        "mem_storage": True,
        "num_replicas": 1,
    }
    body: Json = {"stream_name": stream, "config": config, "action": "create"}
    await api.once(f"CONSUMER.CREATE.{stream}.{name}.{subject}", body)


async def _deliveries(transport: Transport, inbox: Inbox) -> AsyncGenerator[Stored]:
    """Yield one consumer's messages, and stop as soon as one may have been missed."""
    expected = 1
    while True:
        try:
            async with asyncio.timeout(_HEARTBEAT * 2.5):
                message = await inbox.next()
        except TimeoutError:
            return
        if message.status is None:
            numbers = ack_numbers(message.reply or "")
            if numbers.consumer_seq != expected:
                return
            expected += 1
            yield Stored(numbers.stream_seq, message.subject, message.data, message.block)
        elif message.status == "100":
            headers = message.headers
            if message.reply is not None:
                await transport.publish(message.reply, b"")
            elif "Nats-Consumer-Stalled" in headers:
                await transport.publish(headers["Nats-Consumer-Stalled"], b"")
            last = headers.get("Nats-Last-Consumer")
            if last is not None and int(last) != expected - 1:
                return
        else:
            return


@dataclass(frozen=True, slots=True)
class Delivery:
    """A message from a work queue. `delivered` counts from 1.

    Acknowledging never raises: if an ack is lost, the server redelivers the message.
    """

    subject: str
    data: bytes
    seq: int
    delivered: int
    headers: dict[str, str]
    _reply: str = field(repr=False)
    _transport: Transport = field(repr=False)

    def encode(self) -> bytes:
        """Serialize the delivery, so that another process can acknowledge it (`Connection.decode_delivery`)."""
        fields = {"subject": self.subject, "seq": self.seq, "delivered": self.delivered, "reply": self._reply}
        return json.dumps({**fields, "headers": self.headers, "data": self.data.decode()}).encode()

    @classmethod
    def decode(cls, data: bytes, transport: Transport) -> Delivery:
        fields = json.loads(data)
        try:
            return cls(
                fields["subject"],
                fields["data"].encode(),
                fields["seq"],
                fields["delivered"],
                fields["headers"],
                fields["reply"],
                transport,
            )
        except (TypeError, KeyError, AttributeError) as error:
            raise ValueError(f"Malformed delivery: {error!r}") from None

    async def ack(self) -> None:
        await self._settle(b"+ACK")

    async def nak(self, delay: float = 0) -> None:
        if delay <= 0:
            await self._settle(b"-NAK")
            return
        nanoseconds = round(delay * 1e9)
        await self._settle(f'-NAK {{"delay": {nanoseconds}}}'.encode())

    async def in_progress(self) -> None:
        await self._settle(b"+WPI")

    async def _settle(self, verb: bytes) -> None:
        try:
            await self._transport.publish(self._reply, verb)
        except NotConnected:
            log.debug("Not connected: dropped %s for %s", verb, self.subject)


class Puller:
    """Fetches from a durable consumer. No pull request stays open on the server between fetches."""

    def __init__(self, transport: Transport, consumer: DurableConsumer) -> None:
        self._transport = transport
        self._consumer = consumer
        self._subject = f"$JS.API.CONSUMER.MSG.NEXT.{consumer.stream}.{consumer.name}"
        self._inbox = Inbox(transport)
        self._requests = 0
        self._closed = False

    async def open(self) -> Puller:
        await self._inbox.open(".*")
        return self

    async def fetch(self, n: int, wait: float) -> list[Delivery]:
        """Return up to `n` pending deliveries. If there are none, wait up to `wait` seconds for the first.

        Raises:
            ConsumerGone: The consumer or its stream was deleted. A fetch deletes a consumer that stays leaderless.
            NotConnected: The connection was closed.
        """
        loop = asyncio.get_running_loop()
        end = loop.time() + wait
        while not self._closed:
            left = end - loop.time()
            if left <= _MIN_FETCH_SECONDS:
                break
            try:
                found = await self._request(n, left)
                self._consumer.mark_responsive()
                if found:
                    return found
            except Undecided as undecided:
                if self._transport.closed:
                    raise
                if not isinstance(undecided, NotConnected):
                    await self._consumer.check()
            # The request ended early: another worker got the message, or the server is down.
            left = end - loop.time()
            if left > _MIN_FETCH_SECONDS:
                if self._transport.up.is_set():
                    await asyncio.sleep(min(0.1, left))
                else:
                    await nap(self._transport.up, left)
        return []

    async def close(self) -> None:
        """Stop fetching, and nak unread messages so that they are redelivered immediately."""
        self._closed = True
        for message in await self._inbox.close(drain=True):
            if message.status is None:
                await self._delivery(message).nak()

    async def _request(self, n: int, expires: float) -> list[Delivery]:
        """Send one pull request. The server returns the pending messages, or waits if there are none."""
        self._requests += 1
        inbox = f"{self._inbox.subject}.{self._requests}"
        body = {"batch": n, "no_wait": True, "expires": round(expires * 1e9)}
        await self._transport.publish(self._subject, to_json(body), inbox)
        found: list[Delivery] = []
        try:
            async with asyncio.timeout(expires + 1.0):
                while len(found) < n:
                    message = await self._inbox.next()
                    if message.status is None:
                        # A reply to an earlier, cancelled fetch is still a valid delivery.
                        found.append(self._delivery(message))
                    elif message.subject == inbox:
                        if found or message.status in ("404", "408"):
                            break
                        raise Undecided(_status_of(message))
        except TimeoutError:
            if not found:
                raise Undecided("the pull request timed out") from None
        except BaseException:
            for delivery in found:
                await delivery.nak()
            raise
        return found

    def _delivery(self, message: Message) -> Delivery:
        assert message.reply is not None
        numbers = ack_numbers(message.reply)
        return Delivery(
            subject=message.subject,
            data=message.data,
            seq=numbers.stream_seq,
            delivered=numbers.delivered,
            headers=message.headers,
            _reply=message.reply,
            _transport=self._transport,
        )


class AckNumbers(NamedTuple):
    delivered: int
    stream_seq: int
    consumer_seq: int


def ack_numbers(reply: str) -> AckNumbers:
    tokens = reply.split(".")
    # $JS.ACK.[domain.account.]stream.consumer.delivered.stream_seq.consumer_seq.time.pending[.token]
    first = 4 if len(tokens) <= 9 else 6
    return AckNumbers(*(int(token) for token in tokens[first : first + 3]))
