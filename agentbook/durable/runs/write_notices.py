"""How a holder learns of inputs and cancellations without polling (internals/runs.md, Notices).

A write is its own notice: the server also passes it to the plain subscribers of its subject, so a sender cannot die
between the two. The notice may arrive before the write is stored, or the write may be rejected, so it leads to a read.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from weakref import WeakKeyDictionary

from agentbook.base.errors import JournalError
from agentbook.durable.runs import storage
from agentbook.durable.runs.consumer import SERVER_ERRORS
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import Connection

log = logging.getLogger(__name__)

TRUSTED_SECONDS = 0.1
"""How long a queue counts as empty without a read. A lost notice delays an input by at most this time."""

_POLL_SECONDS = 0.03
_POLLS = 30
"""The number of reads after the notice of a cancellation, whose write may wait for a slow disk."""


class EmptyQueues:
    """The runs that had no unread input a moment ago. Thread-safe.

    An input for any run suspends the whole cache, so there is no state for each run to keep or to clean up.
    """

    def __init__(self) -> None:
        self._noticed_at = -math.inf
        self._recent: tuple[float, set[str]] = (-math.inf, set())

    def notice(self) -> None:
        """Note that an input is being written, or that a notice may have been lost."""
        self._noticed_at = time.monotonic()

    def runs(self) -> set[str]:
        """Return the runs' ids. To add one, get the set before the read of its queue, so that both expire together."""
        now = time.monotonic()
        # A notice precedes the write, so a read just after it may still find nothing.
        if now - self._noticed_at <= TRUSTED_SECONDS:
            return set()
        since, runs = self._recent
        if now - since > TRUSTED_SECONDS:
            runs = set[str]()
            self._recent = now, runs
        return runs


_watched: WeakKeyDictionary[Connection, EmptyQueues] = WeakKeyDictionary()


async def watch_inputs(connection: Connection) -> None:
    """Subscribe the connection of a book's holders to all inputs, unless the server is part of a cluster.

    Only a single server delivers the notice of a confirmed write before its reply to the holder's next request.
    """
    if not connection.api.transport.standalone:
        return
    queues = EmptyQueues()
    transport = connection.api.transport
    transport.on_drop.add(queues.notice)
    await transport.receive(connection.names.subject("input", ">"), lambda _: queues.notice())
    await transport.flush()
    _watched[connection] = queues


def empty_queues(connection: Connection) -> EmptyQueues:
    """Return the connection's cache. A connection that receives no notices gets a new one each time."""
    queues = _watched.get(connection)
    if queues is None or not connection.connected:
        return EmptyQueues()
    return queues


async def stored_cancellation(connection: Connection, run: str) -> RunSnapshot:
    """Wait until a run is cancelled, even without an announcement, and return its snapshot."""
    while True:
        await asyncio.sleep(_POLL_SECONDS)  # a short turn needs no subscription: the save at its end detects any change
        try:
            return await _watch_snapshot(connection, run)
        except (JournalError, *SERVER_ERRORS) as error:  # the holder's heartbeat reads the run too, and reports these
            log.debug("Cannot watch run %s for a cancellation, retrying: %s", run, error)


async def _watch_snapshot(connection: Connection, run: str) -> RunSnapshot:
    async with connection.notices(connection.names.run(run), lambda data: b'"cancelled"' in data) as noticed:
        polls = 1
        while True:
            for _ in range(polls):
                await asyncio.sleep(_POLL_SECONDS)
                current = await storage.load(connection, run)
                if current is not None and current.snapshot.cancelled:
                    return current.snapshot
            await noticed.wait()
            noticed.clear()
            polls = _POLLS if connection.connected else 1  # that read waits for the reconnect
