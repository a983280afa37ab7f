"""Clocks: instants are told by the server's, durations by a steady one (runs/README.md, Time).

The clock of a machine may be wrong, and may be set at any time. Only this module reads it; a lint rule sees to that.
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
"""Ten years: a longer wait, time-out or pause is taken for a mistake, such as milliseconds in place of seconds."""

_LOOK_AGAIN = 60.0
"""Seconds after which a wait looks at the clock again: clocks are set, and machines are suspended."""

TICK = 0.5
"""Seconds between two signs of life, of a process or of its server."""

_SILENCE = 2 * TICK
"""Seconds without a sign of life after which a process counts as stopped, or its server as away."""

_JUMP = 0.25
"""Seconds by which two clocks must part for that to be a jump, and not their drift."""


class Clock(Protocol):
    """Tells the time, and waits for it."""

    def now(self) -> datetime:
        """This instant, with a zone."""
        ...

    async def wait_until(self, instant: datetime) -> None:
        """Return once `now` has reached an instant."""
        ...


class SystemClock:
    """The machine's clock, for where there is no server to ask."""

    def now(self) -> datetime:
        """This instant, in UTC."""
        return datetime.now(UTC)

    async def wait_until(self, instant: datetime) -> None:
        """Wait in this task; cancelling it ends the wait."""
        while (left := (instant - self.now()).total_seconds()) > 0:  # noqa: ASYNC110 - no event tells that it is time
            await asyncio.sleep(min(left, _LOOK_AGAIN))


class SteadyClock:
    """Counts the seconds in which this process runs. It may be read on any thread.

    `time.monotonic` goes on while a process is stopped, and on some systems while the machine is suspended: each
    time-out would be over at the moment of waking. Here such a time counts as a second.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._seen = math.inf
        self._stopped = 0.0

    def time(self) -> float:
        now = time.monotonic()
        if now - self._seen > TICK / 2:
            with self._lock:
                self._stopped += max(0.0, now - self._seen - _SILENCE)
                self._seen = max(now, self._seen)
        return now - self._stopped

    async def keep(self) -> None:
        """Give signs of life until this is cancelled. Before and after that, every second counts."""
        self._seen = time.monotonic()
        try:
            while True:
                await asyncio.sleep(TICK)
                self.time()
        finally:
            with self._lock:
                self._seen = math.inf


class ServerClock:
    """The server's clock: its last reading, and the monotonic seconds since. It may be read on any thread.

    It also knows the *lost time*, in which no work could be done: this process was stopped, the server was away, or
    the server's clock skipped it. `Connection.keep_time` brings the readings, `Outages` the signs of life.

    Attributes:
        has_leapt: whether the server's clock has jumped forward, which is also what a suspend looks like.
    """

    def __init__(self) -> None:
        self.has_leapt = False
        self._lock = threading.RLock()
        self._offset = self._machine = _machine_offset()
        self._read_at = self._lost_until = -math.inf
        self._heard = math.inf
        self._lost = 0.0
        self._gaps: deque[tuple[float, float]] = deque(maxlen=256)
        self._waiting: set[asyncio.Future[None]] = set()

    def now(self) -> datetime:
        """This instant, in UTC."""
        return datetime.fromtimestamp(time.monotonic() + self._offset, UTC)

    async def wait_until(self, instant: datetime) -> None:
        """Wait in this task; cancelling it ends the wait."""
        while (left := (instant - self.now()).total_seconds()) > 0:
            read = asyncio.get_running_loop().create_future()
            self._waiting.add(read)
            try:
                await asyncio.wait([read], timeout=left)
            finally:
                self._waiting.discard(read)

    def is_stale(self, seconds: float) -> bool:
        """Return whether the last reading is older than that, or something has happened since that may spoil it."""
        suspended_or_set = abs(_machine_offset() - self._machine) > _JUMP
        return suspended_or_set or self._read_at < max(self._lost_until, time.monotonic() - seconds)

    def set(self, reading: datetime, asked: float) -> None:
        """Take a reading that has just arrived.

        Args:
            asked: when the server was asked for it, by `time.monotonic`.
        """
        with self._lock:
            self._count_silence()
            now, before, self._machine = time.monotonic(), self._offset, _machine_offset()
            least, most = reading.timestamp() - now, reading.timestamp() - asked
            # In doubt ahead: a run that the server has woken must not find that its time has not come.
            self._offset = next((each for each in (before, self._machine) if least <= each <= most), most)
            if abs(jump := self._offset - before) > _JUMP and self._read_at > -math.inf:
                self._lost += jump
                if jump > 0:
                    self.has_leapt = True
                    self._add_gap(now + before, now + self._offset)
                else:
                    self._gaps.clear()  # their instants come once more
            self._read_at = now
        for read in self._waiting.copy():
            with suppress(RuntimeError):  # its loop is closed
                read.get_loop().call_soon_threadsafe(_wake, read)

    def heard(self) -> None:
        """Note a sign of life of the server. From the first one on, they are expected every `TICK`."""
        with self._lock:
            self._count_silence()
            self._heard = time.monotonic()

    def unanswered(self, seconds: float) -> None:
        """Note that this process has been waiting for the server for so long."""
        with self._lock:
            now = time.monotonic()
            since = max(now - seconds + _SILENCE, self._lost_until)
            if since < now:
                self._lost += now - since
                self._lost_until = now
                self._add_gap(since + self._offset, now + self._offset)

    def lost(self) -> float:
        """Return the seconds that were lost so far. A jump back takes away from them."""
        self._count_silence()
        return self._lost

    def put_off(self, deadline: datetime, since: datetime) -> datetime:
        """Return a deadline, later by the time that was lost between an instant and it."""
        with self._lock:
            self._count_silence()
            for begin, end in self._gaps:
                if begin < deadline.timestamp():
                    deadline += timedelta(seconds=max(0.0, end - max(begin, since.timestamp())))
        return deadline

    def _count_silence(self) -> None:
        self.unanswered(time.monotonic() - self._heard)

    def _add_gap(self, begin: float, end: float) -> None:
        if self._gaps and begin <= self._gaps[-1][1]:
            begin = self._gaps.pop()[0]
        self._gaps.append((begin, end))


def _machine_offset() -> float:
    return time.time() - time.monotonic()


class SettableClock:
    """A clock that stands still until it is set, for tests. It may be set on any thread.

    Example:
        >>> clock = SettableClock(datetime(2026, 1, 1, tzinfo=UTC))
        >>> clock.advance(timedelta(hours=1))
        >>> clock.now().isoformat()
        '2026-01-01T01:00:00+00:00'
    """

    def __init__(self, now: datetime) -> None:
        """A clock that stands at an instant.

        Raises:
            ValueError: it has no zone.
        """
        self._lock = threading.Lock()
        self._now = _zoned(now)
        self._waiting: dict[asyncio.Future[None], datetime] = {}

    def now(self) -> datetime:
        """Return the instant it was set to, in UTC."""
        return self._now

    def set(self, now: datetime) -> None:
        """Set it, and end the waits that are over by then.

        Raises:
            ValueError: the instant has no zone.
        """
        with self._lock:
            self._now = _zoned(now)
            due = [waiter for waiter, instant in self._waiting.items() if instant <= self._now]
        for waiter in due:
            waiter.get_loop().call_soon_threadsafe(_wake, waiter)

    def advance(self, by: timedelta) -> None:
        """Set it forward."""
        self.set(self._now + by)

    async def wait_until(self, instant: datetime) -> None:
        """Wait until it is set to that instant, or a later one."""
        waiter = asyncio.get_running_loop().create_future()
        while True:
            with self._lock:
                if self._now >= instant:
                    return
                self._waiting[waiter] = instant
            try:
                await waiter
            finally:
                with self._lock:
                    del self._waiting[waiter]
            waiter = asyncio.get_running_loop().create_future()


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


def _zoned(instant: datetime) -> datetime:
    if instant.utcoffset() is None:
        raise ValueError(f"{instant} has no zone: write for example datetime(2026, 1, 1, tzinfo=UTC)")
    return instant.astimezone(UTC)  # Python adds and compares wall time within one zone
