"""Outages: times in which the server is away or cannot write, or this process sleeps (journal/README.md, Outages).

**Whoever works on a run, or waits for one, is patient**: its requests have no deadline. **Whoever was cut off itself
takes nobody else for dead** until the others have had time to come back.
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

from agentbook.clock import TICK, ServerClock
from agentbook.jetstream.refusals import GRANT, MEND_SERVER, Undecided
from agentbook.jetstream.transport import Transport
from agentbook.notices import tell

log = logging.getLogger(__name__)

_NOTICED = 2.0
"""Seconds without an answer that are an outage."""

_SHORTEST_GRACE = 3.0
"""Seconds that others are given to come back, at least."""

_QUIET = 10.0
"""Seconds without a failed request after which the next one belongs to another outage."""

_NEXT_TRY = 7.0
"""Seconds within which a request that keeps failing fails again."""

_DENIALS = 32
"""So many are remembered, the newest."""

_patient: ContextVar[bool] = ContextVar("patient", default=False)

is_patient = _patient.get


def be_patient() -> None:
    """Let the present task, and all that it begins, wait for the server for as long as its connection is open."""
    _patient.set(True)


@contextmanager
def impatiently() -> Generator[None]:
    """Within this block requests have their deadline: for what a run can do without."""
    before = _patient.set(False)
    try:
        yield
    finally:
        _patient.reset(before)


class Outages:
    """What a book has noticed of outages, by the steady clock. Both of its loops use it.

    Attributes:
        seen: whether there has been one.
        clock: the server's clock, which is told how much time they took.
        denied: what the server has forbidden this user, the newest last: ``publish to run.order-1``.
    """

    def __init__(self, transport: Transport, ack_wait: float) -> None:
        self._transport = transport
        self._ack_wait = ack_wait
        self._opened = time.monotonic()
        self._heard = math.inf  # until it watches
        self._dropped = False
        self._grace_ends = self._told = self._ended = self._failed = self._denied_at = -math.inf
        self._failure = ""
        self.denied: deque[str] = deque(maxlen=_DENIALS)
        self.seen = False
        self.clock = ServerClock()

    @property
    def recent(self) -> bool:
        """True while this book is cut off, and afterwards for as long again, up to the ack wait: others may be too."""
        return self._cut_off or time.monotonic() < self._grace_ends

    @property
    def newcomer(self) -> bool:
        """True while this book is so new that others may still be reconnecting after an outage it has not seen."""
        return time.monotonic() < self._opened + self._transport.reconnect_pause + 0.5

    async def watch(self) -> None:
        """Notice outages until this is cancelled. It pings: no event tells of a silent network, or of having slept."""
        self._heard = time.monotonic()
        self.clock.heard()
        self._transport.on_drop.add(self._drop)
        while True:
            await asyncio.sleep(TICK)
            if not await self._transport.flush():
                continue
            now = time.monotonic()
            if self._cut_off:
                grace = max(_SHORTEST_GRACE, min(now - self._heard, self._ack_wait))
                self._grace_ends = max(self._grace_ends, now + grace)
                self.seen, self._ended, self._failed = True, now, -math.inf
            self._heard, self._dropped = now, False
            self.clock.heard()

    @property
    def trouble(self) -> str:
        """Why the server does not serve now, and what to do; empty if nothing is known against it."""
        now = time.monotonic()
        if away := self._why_away():
            return away
        if now < self._denied_at + self._ack_wait + _NEXT_TRY:  # A task is tried again after the ack wait.
            return f"this user may not {self.denied[-1]}: {GRANT}"
        return self._failure if now < self._failed + _NEXT_TRY else ""

    def explain(self, error: Exception | None) -> str:
        """Return why a request has failed, and what to do."""
        if not isinstance(error, Undecided | None) or self._transport.closed:
            return str(error)  # A refusal says both itself.
        advice = "`agentbook doctor` says why" if self._transport.target.embedded else MEND_SERVER
        return self._why_away() or f"the server does not do its work ({error}): {advice}"

    def _why_away(self) -> str:
        transport, target = self._transport, self._transport.target
        if transport.connected and time.monotonic() - self._heard < 2 * _NOTICED:
            return ""
        if target.lease is not None:
            unknown = "the server does not answer; trying again. If that lasts, `agentbook doctor` says why"
            return target.lease.trouble or unknown
        if transport.login_refused:
            return f"the server at {target.url} refuses this user now: allow it again, with the same password"
        return f"the server at {target.url} does not answer; trying again. Check that it runs, and the network"

    def deny(self, what: str) -> None:
        """Note that the server has forbidden something. A book says so, once while that lasts."""
        known = self.trouble
        self.denied.append(what)
        self._denied_at = time.monotonic()
        if not known and self._heard < math.inf:
            tell(log, f"{self.trouble}.")

    def failing(self, since: float, error: Exception | None) -> None:
        """Note that a request has failed since an instant. Once in each outage, say that patient ones wait."""
        now = time.monotonic()
        if not self._cut_off and now - max(since, self._ended) >= _NOTICED:
            self._failure, self._failed = self.explain(error), now
        if is_patient() and now - since >= _NOTICED:
            self.clock.unanswered(now - since)
            told, self._told = self._told, now
            if now - told > _QUIET:
                why = self.explain(error).rstrip(".")
                tell(log, f"waiting for the server: {why}. Leave this process running: its runs go on then.")

    @property
    def _cut_off(self) -> bool:
        return self._dropped or time.monotonic() - self._heard > _NOTICED

    def _drop(self) -> None:
        self._dropped = True
