"""Clocks. Timestamps come from the server's clock, and durations from a steady clock (internals/runs.md, Time).

The local wall clock may be wrong and may change at any time. A lint rule keeps other modules from reading it.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections import deque
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Protocol

LONGEST_WAIT = timedelta(days=3660)
"""Ten years. A longer wait or timeout is rejected as a likely bug, such as milliseconds passed as seconds."""

# A wait rereads the clock this often, because the clock may change or the machine may be suspended.
_RECHECK_SECONDS = 60.0

TICK = 0.5
"""Seconds between liveness checks of this process and its server."""

# Seconds without a liveness check after which the process counts as suspended, or the server as unreachable.
_SILENCE = 2 * TICK
_JUMP = 0.25  # a difference of more than this many seconds between two clocks is a jump, not drift


class Clock(Protocol):
    """A source of the current time. Pass one to `agentbook.open` to control time in tests."""

    def now(self) -> datetime:
        """Return the current time as a timezone-aware datetime."""
        ...

    async def wait_until(self, instant: datetime) -> None:
        """Wait until `now` has reached `instant`."""
        ...


class SystemClock:
    """The local wall clock, for use when there is no server."""

    def now(self) -> datetime:
        return datetime.now(UTC)

    async def wait_until(self, instant: datetime) -> None:
        while True:
            remaining = (instant - self.now()).total_seconds()
            if remaining <= 0:
                return
            await asyncio.sleep(min(remaining, _RECHECK_SECONDS))


class SteadyClock:
    """A thread-safe monotonic clock that excludes the time in which this process is suspended.

    `time.monotonic` keeps running while a process is stopped, and on some systems while the machine sleeps, so every
    timeout would expire on waking. This clock counts such a gap as one second.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._check_at = math.inf
        self._stopped = 0.0

    def time(self) -> float:
        now = time.monotonic()
        if now > self._check_at:
            with self._lock:
                last_check = self._check_at - TICK / 2
                self._stopped += max(0.0, now - last_check - _SILENCE)
                self._check_at = max(now, last_check) + TICK / 2
        return now - self._stopped

    async def keep(self) -> None:
        """Read the clock every `TICK` seconds until cancelled. Suspensions are detected only while this runs."""
        self._check_at = time.monotonic() + TICK / 2
        try:
            while True:
                await asyncio.sleep(TICK)
                self.time()
        finally:
            with self._lock:
                self._check_at = math.inf


class ServerClock:
    """A thread-safe estimate of the server's clock: the last reading plus the monotonic time since.

    It also tracks *lost time*, in which no work was possible because this process was suspended, the server was
    unreachable, or the server's clock jumped. `ClockSync.keep` supplies readings and `Outages` supplies
    heartbeats.

    Attributes:
        has_jumped: Whether the server's clock has jumped forward, which is indistinguishable from a suspend.
    """

    def __init__(self) -> None:
        self.has_jumped = False
        self._lock = threading.RLock()
        self._offset = self._machine = _machine_offset()
        self._read_at = self._lost_until = -math.inf
        self._last_heartbeat = math.inf
        self._lost = 0.0
        self._gaps: deque[tuple[float, float]] = deque(maxlen=256)
        self._waiting: set[asyncio.Future[None]] = set()

    def now(self) -> datetime:
        return datetime.fromtimestamp(time.monotonic() + self._offset, UTC)

    async def wait_until(self, instant: datetime) -> None:
        while True:
            remaining = (instant - self.now()).total_seconds()
            if remaining <= 0:
                return
            waiter = asyncio.get_running_loop().create_future()
            self._waiting.add(waiter)
            try:
                await asyncio.wait([waiter], timeout=remaining)
            finally:
                self._waiting.discard(waiter)

    def is_stale(self, seconds: float) -> bool:
        """Return whether the last reading is older than `seconds`, or predates a clock change or an outage."""
        suspended_or_set = abs(_machine_offset() - self._machine) > _JUMP
        return suspended_or_set or self._read_at < max(self._lost_until, time.monotonic() - seconds)

    def set(self, reading: datetime, sent_at: float) -> None:
        """Apply a reading that has just arrived. `sent_at` is the `time.monotonic` at which it was requested."""
        with self._lock:
            self._count_silence()
            now = time.monotonic()
            before = self._offset
            self._machine = _machine_offset()
            least = reading.timestamp() - now
            most = reading.timestamp() - sent_at
            # Err on the late side: when the server fires a run's timer, the run must see that the time has come.
            if not least <= before <= most:
                self._offset = self._machine if least <= self._machine <= most else most
            jump = self._offset - before
            if abs(jump) > _JUMP and self._read_at > -math.inf:
                self._lost += jump
                if jump > 0:
                    self.has_jumped = True
                    self._add_gap(now + before, now + self._offset)
                else:
                    self._gaps.clear()  # those timestamps will occur again
            self._read_at = now
        for waiter in self._waiting.copy():
            with suppress(RuntimeError):  # its loop is closed
                waiter.get_loop().call_soon_threadsafe(_wake, waiter)

    def heartbeat(self) -> None:
        """Record a heartbeat from the server. After the first, one is expected every `TICK`."""
        with self._lock:
            self._count_silence()
            self._last_heartbeat = time.monotonic()

    def unanswered(self, seconds: float) -> None:
        """Record that this process has been waiting `seconds` for the server."""
        with self._lock:
            now = time.monotonic()
            since = max(now - seconds + _SILENCE, self._lost_until)
            if since < now:
                self._lost += now - since
                self._lost_until = now
                self._add_gap(since + self._offset, now + self._offset)

    def lost(self) -> float:
        """Return the total seconds lost to suspensions, outages and clock jumps. A backward jump reduces the total."""
        self._count_silence()
        return self._lost

    def extend(self, deadline: datetime, since: datetime) -> datetime:
        """Extend `deadline` by the time lost to suspensions, outages and clock jumps from `since` until then."""
        with self._lock:
            self._count_silence()
            for begin, end in self._gaps:
                if begin < deadline.timestamp():
                    deadline += timedelta(seconds=max(0.0, end - max(begin, since.timestamp())))
        return deadline

    def _count_silence(self) -> None:
        self.unanswered(time.monotonic() - self._last_heartbeat)

    def _add_gap(self, begin: float, end: float) -> None:
        if self._gaps and begin <= self._gaps[-1][1]:
            begin = self._gaps.pop()[0]
        self._gaps.append((begin, end))


def _machine_offset() -> float:
    # In this order, a thread that is interrupted between the readings errs on the late side, and no wait ends early.
    before = time.monotonic()
    return time.time() - before


class SettableClock:
    """A thread-safe clock for tests, which advances only when you call `set` or `advance`.

    Args:
        now: The initial time.

    Raises:
        ValueError: `now` is a naive datetime.

    Example:
        >>> clock = SettableClock(datetime(2026, 1, 1, tzinfo=UTC))
        >>> clock.advance(timedelta(hours=1))
        >>> clock.now().isoformat()
        '2026-01-01T01:00:00+00:00'
    """

    def __init__(self, now: datetime) -> None:
        self._lock = threading.Lock()
        self._now = _zoned(now)
        self._waiting: dict[asyncio.Future[None], datetime] = {}

    def now(self) -> datetime:
        """Return the clock's time, in UTC."""
        return self._now

    def set(self, now: datetime) -> None:
        """Set the time, and wake the waits that are now due. Raises `ValueError` for a naive datetime."""
        with self._lock:
            self._now = _zoned(now)
            due = [waiter for waiter, instant in self._waiting.items() if instant <= self._now]
        for waiter in due:
            waiter.get_loop().call_soon_threadsafe(_wake, waiter)

    def advance(self, by: timedelta) -> None:
        """Move the clock forward by a duration."""
        self.set(self._now + by)

    async def wait_until(self, instant: datetime) -> None:
        """Wait until the clock is set to `instant` or later."""
        while True:
            waiter = asyncio.get_running_loop().create_future()
            with self._lock:
                if self._now >= instant:
                    return
                self._waiting[waiter] = instant
            try:
                await waiter
            finally:
                with self._lock:
                    del self._waiting[waiter]


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


def _zoned(instant: datetime) -> datetime:
    if instant.utcoffset() is None:
        raise ValueError(
            f"{instant} has no time zone. Pass an aware datetime, such as datetime(2026, 1, 1, tzinfo=UTC)."
        )
    return instant.astimezone(UTC)  # within one zone, Python adds and compares wall time, ignoring DST
