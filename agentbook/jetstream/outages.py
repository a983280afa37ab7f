"""Outages: times in which the server is away or cannot write, or this process sleeps (journal/README.md, Outages).

**Whoever works on a run, or waits for one, is patient**: its requests have no deadline. **Whoever was cut off itself
takes nobody else for dead** until the others have had time to come back.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar

from agentbook.clock import TICK, ServerClock
from agentbook.jetstream.transport import Transport
from agentbook.notices import tell

log = logging.getLogger(__name__)

_NOTICED = 2.0
"""Seconds without an answer that are an outage."""

_SHORTEST_GRACE = 3.0
"""Seconds that others are given to come back, at least."""

_QUIET = 10.0
"""Seconds without a failed request after which the next one belongs to another outage."""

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
    """

    def __init__(self, transport: Transport, ack_wait: float) -> None:
        self._transport = transport
        self._ack_wait = ack_wait
        self._opened = time.monotonic()
        self._heard = math.inf  # until it watches
        self._dropped = False
        self._grace_ends = self._told = -math.inf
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
                self.seen = True
            self._heard, self._dropped = now, False
            self.clock.heard()

    def failing(self, since: float, why: Callable[[], str]) -> None:
        """Note that a request has failed since an instant. Once in each outage, say that patient ones wait."""
        now = time.monotonic()
        if is_patient() and now - since >= _NOTICED:
            self.clock.unanswered(now - since)
            told, self._told = self._told, now
            if now - told > _QUIET:
                tell(
                    log,
                    f"waiting for the server: {why().rstrip('.')}. Leave this process running: its runs go on then.",
                )

    @property
    def _cut_off(self) -> bool:
        return self._dropped or time.monotonic() - self._heard > _NOTICED

    def _drop(self) -> None:
        self._dropped = True
