"""Process the messages of a durable consumer: in order within a run, concurrently across runs.

Any number of engines share the consumer, and any of them may crash. A message is acknowledged only after its effects,
all of which are idempotent. This module also lists and replays dead letters.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

from agentbook.base.concurrency import nap
from agentbook.base.errors import ConfigError, JournalFull, JournalUnavailable, UsageError
from agentbook.durable.runs.storage import store
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.reading import Delivery, Puller
from agentbook.jetstream.client.refusals import ApiError, PublishError, ShortRead
from agentbook.jetstream.client.streams import DEAD

log = logging.getLogger(__name__)

SERVER_ERRORS = (JournalUnavailable, JournalFull, ConfigError, PublishError, ApiError, ShortRead)
"""Errors caused by the server, not by the message. The message is retried until the server recovers."""

_MAX_IN_FLIGHT = 64
_FETCH_WAIT = 5.0
_DRAIN_SECONDS = 1.0
_MAX_BACKOFF = 5.0

_SEQUENCES = 2**63
"""Exclusive upper limit of the sequence numbers that the server accepts."""


@dataclass(frozen=True, slots=True)
class ConsumerSource:
    """The stream and subject filter of a consumer. `token` is the negative index of the run id in a subject."""

    stream: str
    durable: str
    subject: str
    token: int

    def run_of(self, delivery: Delivery) -> str:
        return delivery.subject.split(".")[self.token]


class Consumer:
    """Fetches messages from one stream, and retries each until it is processed or becomes a dead letter.

    Attributes:
        trouble: the error that currently blocks each run's messages, by run id.
    """

    def __init__(
        self,
        connection: Connection,
        source: ConsumerSource,
        ack_wait: float,
        process: Callable[[str, Delivery], Awaitable[None]],
        stopping: asyncio.Event,
    ) -> None:
        self.source = source
        self.serving = False
        self.trouble: dict[str, BaseException] = {}
        self._connection = connection
        self._ack_wait = ack_wait
        self._process = process
        self._stopping = stopping
        self._lanes: dict[str, deque[Delivery]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._held: dict[tuple[int, int], Delivery] = {}

    async def serve(self, fetched: Callable[[], None]) -> None:
        """Process messages until the engine stops. Messages that do not finish in time are redelivered.

        `fetched` is called after each successful fetch.
        """
        async with asyncio.TaskGroup() as group:
            pulling = group.create_task(self._pull(group, fetched))
            heartbeat = group.create_task(self._heartbeat())
            await self._stopping.wait()
            pulling.cancel()
            if self._tasks:
                await asyncio.wait(self._tasks, timeout=_DRAIN_SECONDS)
            heartbeat.cancel()
            for task in self._tasks:
                task.cancel()

    async def _pull(self, group: asyncio.TaskGroup, fetched: Callable[[], None]) -> None:
        source = self.source
        self._ack_wait = await self._connection.ensure_consumer(
            source.stream, source.durable, subject=source.subject, ack_wait=self._ack_wait
        )
        puller = await self._connection.pull(source.stream, source.durable)
        self.serving = True
        try:
            while True:
                await self._fetch(puller, group)
                fetched()
        finally:
            self.serving = False
            await puller.close()

    async def _fetch(self, puller: Puller, group: asyncio.TaskGroup) -> None:
        capacity = _MAX_IN_FLIGHT - len(self._held)
        if capacity <= 0:
            await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)
            return
        for delivery in await puller.fetch(capacity, _FETCH_WAIT):
            self._enqueue(delivery, group)

    async def _heartbeat(self) -> None:
        while True:
            await asyncio.sleep(self._ack_wait / 3)
            for delivery in list(self._held.values()):
                await delivery.in_progress()

    def _enqueue(self, delivery: Delivery, group: asyncio.TaskGroup) -> None:
        self._held[_key(delivery)] = delivery
        run = self.source.run_of(delivery)
        if run in self._lanes:
            self._lanes[run].append(delivery)
            return
        self._lanes[run] = deque([delivery])
        task = group.create_task(self._work(run))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _work(self, run: str) -> None:
        lane = self._lanes[run]
        try:
            while lane and await self._process_with_retry(run, lane[0]):
                self._held.pop(_key(lane.popleft()), None)
        finally:
            del self._lanes[run]
            self.trouble.pop(run, None)
            for delivery in lane:
                self._held.pop(_key(delivery), None)
                await delivery.nak()

    async def _process_with_retry(self, run: str, delivery: Delivery) -> bool:
        """Process a message, retrying on server errors. Return False if the engine stops first."""
        pause = 0.1
        while not self._stopping.is_set():
            try:
                await self._process(run, delivery)
            except SERVER_ERRORS as error:
                self.trouble[run] = error
                # Treat the retry as a redelivery: the snapshot may be saved while its effects are still missing.
                delivery = replace(delivery, delivered=max(delivery.delivered, 2))
                log.warning(
                    "Server error while processing message %s of run %s, retrying: %s", delivery.seq, run, error
                )
                await nap(self._stopping, pause)
                pause = min(pause * 2, _MAX_BACKOFF)
            else:
                self.trouble.pop(run, None)
                return True
        return False


def _key(delivery: Delivery) -> tuple[int, int]:
    return delivery.seq, delivery.delivered


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A message that the engine could not process, with its original `subject`. `at` is RFC 3339 UTC."""

    seq: int
    run: str
    subject: str
    error: str
    at: str
    text: str


async def dead_letters(connection: Connection) -> list[DeadLetter]:
    return [
        DeadLetter(
            seq=stored.seq,
            run=stored.subject.rpartition(".")[2],
            subject=stored.headers.get("Agentbook-Subject", ""),
            error=stored.headers.get("Agentbook-Error", ""),
            at=stored.time,
            text=stored.data.decode("utf-8", "replace"),
        )
        async for stored in connection.read(DEAD, connection.names.dead("*"))
    ]


async def replay_dead_letter(connection: Connection, seq: int) -> str:
    """Republish a dead letter to its original subject and return its run id. Raises `UsageError` if it is missing."""
    stored = None
    if 0 < seq < _SEQUENCES:
        stored = await connection.at(DEAD, seq)
    subject = stored.headers.get("Agentbook-Subject", "") if stored else ""
    prefixes = tuple(connection.names.subject(kind, "") for kind in ("history", "wake", "input"))
    # Validate the subject: the letter may come from an untrusted backup, and server API requests are messages too.
    if stored is None or not subject.startswith(prefixes) or subject.split() != [subject]:
        raise UsageError(f"Dead letter {seq} not found. See `agentbook server dead-letters`.")
    # The server might drop the original message id as a duplicate. This id still deduplicates a repeated replay.
    await store(connection, subject, stored.data, what=f"dead letter {seq}", msg_id=f"replay.{seq}")
    await connection.delete(DEAD, seq)
    return stored.subject.rpartition(".")[2]
