"""The feed of a run: its records and its previews, as they arrive.

Streams and live views of one run share a `Feed`, so a book needs one consumer and one preview subscription per run.
The feed never waits for a subscriber. One that starts late or falls behind reads the stored journal, a page at a time.
Everything here runs on the service loop.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import aclosing
from itertools import takewhile
from typing import Any, NamedTuple

from agentbook.base.concurrency import discard_error, stop_tasks
from agentbook.base.errors import JournalError
from agentbook.base.ids import root_of
from agentbook.durable.journal.records import Record, decode
from agentbook.history.previews import Preview
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.messages import Message
from agentbook.jetstream.client.outages import be_patient
from agentbook.jetstream.client.refusals import ShortRead, Stored
from agentbook.jetstream.client.streams import JOURNAL

log = logging.getLogger(__name__)


Until = Callable[[Connection, str], Awaitable[object]]
"""An async function that returns when a subscription should end. Records stored by then are still delivered."""

_PAGE_BYTES = 128 * 1024
"""The approximate size in bytes of a feed's buffer, and of each page read from the server."""

_feeds: dict[tuple[Connection, str], Feed] = {}


class Received(NamedTuple):
    """A stored record, or the error from decoding it. Each subscriber decides whether to skip or raise the error."""

    seq: int
    size: int
    record: Record | JournalError

    @classmethod
    def of(cls, stored: Stored) -> Received:
        try:
            return cls(stored.seq, len(stored.data), decode(stored.data, stored.seq))
        except JournalError as error:
            return cls(stored.seq, len(stored.data), error)


class Feed:
    """The newest records of a run, and its previews. Read it through a `Subscriber`.

    Attributes:
        started: completes once the feed receives previews and knows where the journal ends.
        grown: completes when there is more to read, and is then replaced.
        consumer: the task that receives records. It ends only with an error.
    """

    def __init__(self, connection: Connection, run: str) -> None:
        self._connection = connection
        self._run = run
        self._subject = connection.names.journal(run, "*")
        self._subscribers: list[Subscriber] = []
        self._buffer: deque[Received] = deque()
        self._buffered_after = 0
        # Hundreds of pages at once would crowd out the heartbeats, which use the same connection.
        self._paging = asyncio.Lock()
        self._ends: dict[Until, asyncio.Task[int]] = {}
        self.started = self.grown = asyncio.Future[None]()
        self.consumer = start_task(self._consume())

    @classmethod
    def join(cls, connection: Connection, run: str, subscriber: Subscriber) -> Feed:
        """Add a subscriber to the feed of a run, starting the feed if necessary."""
        feed = _feeds.get((connection, run))
        if feed is None or feed.consumer.done():
            feed = _feeds[connection, run] = cls(connection, run)
        feed._subscribers.append(subscriber)
        return feed

    async def leave(self, subscriber: Subscriber) -> None:
        """Remove a subscriber, and stop the background tasks that no remaining subscriber needs."""
        self._subscribers.remove(subscriber)
        is_end_shared = any(other.end is subscriber.end for other in self._subscribers)
        end = None if is_end_shared else subscriber.end
        self._ends = {until: task for until, task in self._ends.items() if task is not end}
        if not self._subscribers and _feeds.get((self._connection, self._run)) is self:
            del _feeds[self._connection, self._run]
        consumer = None if self._subscribers else self.consumer
        await stop_tasks(end, consumer)

    def end(self, until: Until) -> asyncio.Task[int]:
        """Return a task, shared by subscribers, that awaits `until` and then returns the journal's last sequence."""
        if until not in self._ends:
            self._ends[until] = start_task(self._end(until))
        return self._ends[until]

    async def after(self, seq: int) -> list[Received]:
        """Return the next entries after `seq`, from the buffer or from the server; none if there is nothing new."""
        while seq < self._buffered_after:
            try:
                async with self._paging:
                    return await self._page(seq + 1)
            except ShortRead as short:  # a replica lags, the disk is unavailable, or the run is being purged
                log.info("reading run %s again: %s", self._run, short)
        newest_first = list(takewhile(lambda entry: entry.seq > seq, reversed(self._buffer)))
        return newest_first[::-1]

    async def last_seq(self) -> int:
        """Return the sequence of the newest stored record, or 0."""
        last = await self._connection.last(JOURNAL, self._subject)
        return 0 if last is None else last.seq

    async def _end(self, until: Until) -> int:
        try:
            await until(self._connection, self._run)
        finally:
            self._ends.pop(until, None)  # a message may reopen the run, so this end does not hold for later subscribers
        return await self.last_seq()

    async def _page(self, start: int) -> list[Received]:
        page: list[Received] = []
        size = 0
        found = self._connection.read(JOURNAL, self._subject, start=start, upto=await self.last_seq(), size=_PAGE_BYTES)
        async with aclosing(found):
            async for stored in found:
                page.append(Received.of(stored))
                size += len(stored.data)
                if size >= _PAGE_BYTES:
                    break
        return page

    async def _consume(self) -> None:
        connection = self._connection
        subject = connection.names.tokens(root_of(self._run), "*")
        previews = await connection.subscribe(subject, self._on_preview, wait=False)
        try:
            self._buffered_after = await self.last_seq()
            size = 0
            self._announce()
            async with aclosing(connection.follow(JOURNAL, self._subject, start=self._buffered_after + 1)) as arriving:
                async for stored in arriving:
                    while size > _PAGE_BYTES:
                        oldest = self._buffer.popleft()
                        self._buffered_after = oldest.seq
                        size -= oldest.size
                    self._buffer.append(Received.of(stored))
                    size += len(stored.data)
                    self._announce()
        finally:
            await previews.close()

    def _announce(self) -> None:
        self.grown.set_result(None)
        self.grown = asyncio.Future[None]()

    async def _on_preview(self, message: Message) -> None:
        preview = Preview.decode(message.data)
        if preview is not None and f"{preview.run}~".startswith(f"{self._run}~"):
            for subscriber in self._subscribers:
                subscriber.on_preview(preview)


class Subscriber:
    """A reader's position in the feed of a run. It receives each record once and in order, across server restarts.

    Args:
        start: the first sequence to deliver.
        until: when to stop; None to follow the run until the subscriber is closed.
        on_preview: receives each preview of the run or its sub-agents as it arrives.
        skip_unreadable: log and skip a record that cannot be decoded, instead of raising its error.
    """

    _feed: Feed | None = None
    end: asyncio.Task[int] | None = None

    def __init__(
        self,
        connection: Connection,
        run: str,
        start: int = 1,
        *,
        until: Until | None = None,
        on_preview: Callable[[Preview], None] = lambda _: None,
        skip_unreadable: bool = False,
    ) -> None:
        self._connection = connection
        self._run = run
        self._position = start - 1
        self._until = until
        self._skip_unreadable = skip_unreadable
        self.on_preview = on_preview

    async def open(self) -> Feed:
        """Join the feed. No preview is missed after this returns."""
        be_patient()
        feed = self._feed
        if feed is None:
            feed = self._feed = Feed.join(self._connection, self._run, self)
            if self._until is not None:
                self.end = feed.end(self._until)
        if not feed.started.done():
            await asyncio.wait([feed.started, feed.consumer], return_when=asyncio.FIRST_COMPLETED)
        return feed

    async def next(self) -> list[Record]:
        """Wait for the next records. Return an empty list after the last one."""
        feed = await self.open()
        end = self.end
        while not (end and end.done() and self._position >= end.result()):
            events: list[asyncio.Future[Any]] = [feed.grown, feed.consumer]
            if end and not end.done():
                events.append(end)
            entries = await feed.after(self._position)
            if entries:
                records = self._take(entries)
                if records:
                    return records
            elif feed.consumer.done():
                feed.consumer.result()
            else:
                await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)
        return []

    async def close(self) -> None:
        feed = self._feed
        if feed is not None:
            self._feed = None
            await feed.leave(self)

    def _take(self, entries: list[Received]) -> list[Record]:
        for entry in entries:
            if isinstance(entry.record, JournalError):
                if not self._skip_unreadable:
                    raise entry.record
                log.warning("skipping record %d of run %s: %s", entry.seq, self._run, entry.record)
        self._position = entries[-1].seq
        return [entry.record for entry in entries if not isinstance(entry.record, JournalError)]


def start_task[T](work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a task whose error asyncio does not log: once the book closes, no reader is left to retrieve it."""
    task = asyncio.create_task(work)
    task.add_done_callback(discard_error)
    return task
