"""Tracks outages: the server is unreachable or cannot write, or this process is suspended.

Two rules apply (internals/journal.md, Outages):

- A task that executes or awaits a run is *patient*: its requests retry without a deadline.
- After an outage, a book does not consider other workers dead until they have had time to reconnect.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import deque
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar

from agentbook.base.clock import TICK, ServerClock
from agentbook.base.notices import notify
from agentbook.jetstream.client.refusals import ELECTION_ADVICE, GRANT, SERVER_ADVICE, Undecided
from agentbook.jetstream.client.transport import Transport

log = logging.getLogger(__name__)

_OUTAGE_SECONDS = 2.0
_SHORTEST_GRACE = 3.0  # the minimum time, in seconds, that other workers get to reconnect
_QUIET = 10.0  # a failure after this many seconds without one starts a new outage
_RETRY_SECONDS = 7.0  # the longest interval between two failures of a request that is being retried
_FAILOVER_SECONDS = 20.0  # the time that a cluster gets to replace a server before it counts as down
_MAX_DENIALS = 32

_patient: ContextVar[bool] = ContextVar("patient", default=False)

is_patient = _patient.get


def be_patient() -> None:
    """Remove the request deadline for the current task and its children. They retry until the connection is closed."""
    _patient.set(True)


@contextmanager
def impatiently() -> Generator[None]:
    """Restore the request deadline within this block, for requests that a run can do without."""
    before = _patient.set(False)
    try:
        yield
    finally:
        _patient.reset(before)


class Outages:
    """The outages that a book has observed, in monotonic time. Shared by both of the book's event loops.

    Attributes:
        seen: Whether any outage has occurred.
        clock: The server clock, which also accounts for the time lost to outages.
        denied: Recent permission violations, oldest first, such as ``publish to run.order-1``.
    """

    def __init__(self, transport: Transport, ack_wait: float) -> None:
        self._transport = transport
        self._ack_wait = ack_wait
        self._opened = time.monotonic()
        self._last_pong = math.inf  # until `watch` starts
        self._dropped = False
        self._grace_ends = -math.inf
        self._warned_at = -math.inf
        self._ended = -math.inf
        self._failed = -math.inf
        self._denied_at = -math.inf
        self._stalled = -math.inf  # when a request last failed for a reason that a failover does not explain
        self._failure = ""
        self._leaderless = ""
        self._leaderless_at = -math.inf
        self.denied: deque[str] = deque(maxlen=_MAX_DENIALS)
        self.seen = False
        self.clock = ServerClock()

    @property
    def recent(self) -> bool:
        """True during an outage and for as long again afterwards (at most the ack wait), while others reconnect."""
        return self._disconnected or time.monotonic() < self._grace_ends

    @property
    def newcomer(self) -> bool:
        """True just after this book opens, when other books may still be reconnecting after an earlier outage."""
        return time.monotonic() < self._opened + self._transport.reconnect_pause + 0.5

    async def watch(self) -> None:
        """Detect outages until cancelled. This pings, because network partitions and suspension raise no event."""
        self._last_pong = time.monotonic()
        self.clock.heartbeat()
        self._transport.on_drop.add(self._drop)
        while True:
            await asyncio.sleep(TICK)
            if not await self._transport.flush():
                continue
            now = time.monotonic()
            if self._disconnected:
                grace = max(_SHORTEST_GRACE, min(now - self._last_pong, self._ack_wait))
                self._grace_ends = max(self._grace_ends, now + grace)
                self.seen = True
                self._ended = now
                if not self.clustered:  # The next server of a cluster may have no majority either.
                    self._failed = -math.inf
            self._last_pong = now
            self._dropped = False
            self.clock.heartbeat()

    @property
    def trouble(self) -> str:
        """The reason why the server is unavailable, with advice. Empty if no problem is known."""
        now = time.monotonic()
        unreachable = self._why_unreachable()
        if unreachable:
            return unreachable
        if self._is_denied:
            return f"this user may not {self.denied[-1]}: {GRANT}"
        leaderless = self._why_undelivered()
        if leaderless:
            return leaderless
        if now < self._failed + _RETRY_SECONDS:
            return self._failure
        return ""

    @property
    def clustered(self) -> bool:
        return "cluster" in self._transport.info

    @property
    def failing_over(self) -> bool:
        """True if a cluster's `trouble` may be no more than a reconnect or an election, which needs no operator."""
        now = time.monotonic()
        lasting = now < self._stalled + _RETRY_SECONDS or now > self._last_pong + _FAILOVER_SECONDS
        return self.clustered and not (lasting or self._is_denied or self._transport.closed)

    @property
    def _is_denied(self) -> bool:
        # A task is redelivered after the ack wait.
        return time.monotonic() < self._denied_at + self._ack_wait + _RETRY_SECONDS

    def explain(self, error: Exception | None) -> str:
        if not isinstance(error, Undecided | None) or self._transport.closed:
            return str(error)  # A rejection already includes both.
        if self.clustered:
            known_cause = self._why_unreachable() or self._why_undelivered()
            return known_cause or f"the cluster cannot process requests ({error}): {ELECTION_ADVICE}"
        advice = "run `agentbook doctor` to find the cause" if self._transport.target.embedded else SERVER_ADVICE
        return self._why_unreachable() or f"the server cannot process requests ({error}): {advice}"

    def _why_unreachable(self) -> str:
        transport = self._transport
        target = transport.target
        if transport.connected and time.monotonic() - self._last_pong < 2 * _OUTAGE_SECONDS:
            return ""
        if target.lease is not None:
            unknown = "the server is not responding; retrying. If this persists, run `agentbook doctor`"
            return target.lease.trouble or unknown
        if transport.login_refused:
            return f"the server at {target.url} now rejects this user: restore the user with the same password"
        return f"the server at {target.url} is not responding; retrying. Check the server and the network"

    def _why_undelivered(self) -> str:
        if time.monotonic() > self._leaderless_at + _RETRY_SECONDS:
            return ""
        return f"consumer {self._leaderless} has no leader, so its work waits. It is recreated within about 30 seconds"

    def mark_leaderless(self, consumer: str) -> None:
        """Record that a consumer has no leader, although a majority of the servers is running."""
        self._leaderless = consumer
        self._leaderless_at = time.monotonic()

    def deny(self, operation: str) -> None:
        """Record a permission violation, and warn unless a problem is already being reported."""
        known = self.trouble
        self.denied.append(operation)
        self._denied_at = time.monotonic()
        if not known and self._last_pong < math.inf:
            notify(log, f"{self.trouble}.")

    def failing(self, since: float, error: Exception | None) -> None:
        """Record that a request has failed since `since` (monotonic). Tasks that retry forever warn once per outage."""
        now = time.monotonic()
        outlasts_failover = now - since >= _FAILOVER_SECONDS
        fails_while_connected = not self._disconnected and now - max(since, self._ended) >= _OUTAGE_SECONDS
        # Without a majority, a cluster's clients keep moving between its servers.
        if fails_while_connected or (self.clustered and outlasts_failover):
            if now >= self._failed + _RETRY_SECONDS:  # Errors name their run, so keep the first of each outage.
                self._failure = self.explain(error)
            self._failed = now
        if outlasts_failover or not isinstance(error, Undecided | None):
            self._stalled = now
        if is_patient() and now - since >= _OUTAGE_SECONDS:
            self.clock.unanswered(now - since)
            previous = self._warned_at
            self._warned_at = now
            if now - previous > _QUIET:
                reason = self.explain(error).rstrip(".")
                notify(log, f"Waiting for the server: {reason}. Leave this process running, and its runs will resume.")

    @property
    def _disconnected(self) -> bool:
        return self._dropped or time.monotonic() - self._last_pong > _OUTAGE_SECONDS

    def _drop(self) -> None:
        self._dropped = True
