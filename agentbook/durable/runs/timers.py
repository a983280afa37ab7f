"""Durable timers that wake a run at a deadline.

By default, timers are JetStream message schedules; a book can use another `Waker`. Each timer has its own subject, so a
stalled engine cannot overwrite a newer timer. A stale timer is recognized by its dispatch and deadline, and ignored.
Only the engine arms timers.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from datetime import datetime
from fnmatch import fnmatchcase
from typing import Protocol
from weakref import WeakKeyDictionary

from agentbook.base.clock import Clock, SystemClock
from agentbook.base.errors import JournalError
from agentbook.base.failpoints import failpoint
from agentbook.durable.journal.records import timestamp
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.durable.runs.storage import every, store
from agentbook.durable.runs.wake_conditions import Wake, later, timers_of
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.streams import TIMERS

log = logging.getLogger(__name__)

_RETRY_SECONDS = 0.5

_SOON = 150.0
"""Timers due within this many seconds (two periodic repairs) also fire locally, in case the server is late."""


class Waker(Protocol):
    """A timer backend: delivers a `Wake` to the engines at its deadline.

    Arming is idempotent: a timer with the same identity replaces the previous one. Engines ignore a timer that fires
    twice or late.

    Attributes:
        clock: the clock that deadlines refer to.
        durable: whether timers outlive this process. If False, each engine re-arms all timers at startup.
    """

    clock: Clock
    durable: bool

    async def arm(self, connection: Connection, wake: Wake) -> None:
        """Schedule `wake` for its deadline.

        Raises:
            JournalError: the timer could not be scheduled. The caller retries.
        """
        ...

    async def disarm(self, connection: Connection, run: str, step: str = "*", timer: str = "*") -> None:
        """Cancel timers of a run. Best effort: a timer that still fires is ignored.

        Args:
            timer: ``{purpose}.{dispatch}``, or ``*`` for all.
        """
        ...


class JetStreamWaker:
    """Timers backed by JetStream message schedules, which outlive every agentbook process."""

    durable = True

    def __init__(self) -> None:
        self.clock: Clock = SystemClock()

    async def arm(self, connection: Connection, wake: Wake) -> None:
        names = connection.names
        await store(
            connection,
            names.timer(wake.run, wake.step, wake.purpose, wake.dispatch),
            wake.encode(),
            what=f"a timer of run {wake.run}",
            headers={
                "Nats-Schedule": f"@at {wake.until}",
                "Nats-Schedule-Target": names.wake(wake.run, wake.step),
            },
        )
        await arm_fallback(connection, wake)

    async def disarm(self, connection: Connection, run: str, step: str = "*", timer: str = "*") -> None:
        tail = ">" if step == timer == "*" else f"{step}.{timer}"
        await connection.purge(TIMERS, f"{connection.names.subject('timer', run)}.{tail}")


class MemoryWaker:
    """In-process timers with their own clock, for tests that skip time.

    The timers are lost when the process exits, but waiting runs are not: the next book that opens re-arms them with its
    own waker. Books in other processes that share these runs must not use a different waker.

    Attributes:
        clock: the clock that deadlines refer to, usually a `SettableClock`.

    Example:
        >>> clock = SettableClock(datetime(2026, 1, 1, tzinfo=UTC))
        >>> book = agentbook.open(waker=MemoryWaker(clock))
        >>> clock.advance(timedelta(days=7))
    """

    durable = False

    def __init__(self, clock: Clock | None = None) -> None:
        self.clock: Clock = clock or SystemClock()
        self._timers: dict[str, asyncio.Task[None]] = {}

    async def arm(self, connection: Connection, wake: Wake) -> None:
        """Start a task that fires at the deadline. See `Waker.arm`. Never raises."""
        name = f"{wake.run} {wake.step} {wake.purpose}.{wake.dispatch}"
        before = self._timers.get(name)
        if before is not None:
            _cancel(before)
        task = asyncio.create_task(self._fire(connection, wake), name=f"timer {name}")
        self._timers[name] = task
        task.add_done_callback(lambda done: self._fired(name, done))

    async def disarm(self, connection: Connection, run: str, step: str = "*", timer: str = "*") -> None:
        """Cancel the matching tasks. See `Waker.disarm`."""
        del connection
        for name, task in list(self._timers.items()):
            if fnmatchcase(name, f"{run} {step} {timer}"):
                _cancel(task)

    async def _fire(self, connection: Connection, wake: Wake) -> None:
        await connection.clock.wait_until(datetime.fromisoformat(wake.until))
        while True:
            with suppress(JournalError):
                target = connection.names.wake(wake.run, wake.step)
                await store(connection, target, wake.encode(), what=f"a wake of run {wake.run}")
                return
            log.warning("Failed to publish a timer of run %s, retrying", wake.run)
            await asyncio.sleep(_RETRY_SECONDS)

    def _fired(self, name: str, task: asyncio.Task[None]) -> None:
        if self._timers.get(name) is task:
            del self._timers[name]


class _FallbackWaker(MemoryWaker):
    async def _fire(self, connection: Connection, wake: Wake) -> None:
        await asyncio.sleep(_RETRY_SECONDS)  # avoid a busy loop: an overdue timer may be re-armed each time it fires
        await super()._fire(connection, wake)


_fallbacks: WeakKeyDictionary[Connection, _FallbackWaker] = WeakKeyDictionary()
_of_connection: WeakKeyDictionary[Connection, Waker] = WeakKeyDictionary()
_JETSTREAM = JetStreamWaker()


def use(connection: Connection, waker: Waker) -> None:
    _of_connection[connection] = waker
    if not isinstance(waker.clock, SystemClock):  # a waker without a custom clock uses the server's
        connection.clock = waker.clock


def waker_of(connection: Connection) -> Waker:
    return _of_connection.get(connection, _JETSTREAM)


async def arm_fallback(connection: Connection, wake: Wake) -> None:
    """Also fire an imminent timer from this process, if the server may fire it late.

    nats-server waits for its earliest schedule on a monotonic clock. After a system suspend or a forward clock jump,
    that schedule is late by the same amount, and no other schedule fires until then.
    """
    oversleeps = connection.server_clock.has_jumped and waker_of(connection) is _JETSTREAM
    if oversleeps and wake.until < later(now_of(connection), _SOON):
        await _fallbacks.setdefault(connection, _FallbackWaker()).arm(connection, wake)


def now_of(connection: Connection) -> str:
    return timestamp(connection.clock.now())


def _cancel(task: asyncio.Task[None]) -> None:
    loop = task.get_loop()
    if not loop.is_closed():
        loop.call_soon_threadsafe(task.cancel)


async def arm_timers(connection: Connection, run: RunSnapshot, *, earlier: bool = False) -> None:
    timers = list(timers_of(run, earlier=earlier))
    for wake in timers:
        await waker_of(connection).arm(connection, wake)
    if timers:
        failpoint("after_timers", run.step.iteration)


async def arm_all(connection: Connection) -> None:
    """Re-arm the timers of every run, for a waker whose timers do not survive a restart."""
    async for run in every(connection):
        for wake in timers_of(run, earlier=True):
            await waker_of(connection).arm(connection, wake)


async def cancel_timers(connection: Connection, run: RunSnapshot) -> None:
    step = run.step
    has_max_duration = step.loop is not None and step.loop.max_duration is not None
    if step.waited or step.timeout is not None or has_max_duration:
        await waker_of(connection).disarm(connection, run.run)


async def cancel_wait(connection: Connection, run: RunSnapshot) -> None:
    """Cancel the timer of a wait that ended early, so that it does not linger for days."""
    step = run.step
    if step.waits_for is not None and step.wait is not None and step.wait.until:
        await waker_of(connection).disarm(connection, run.run, run.step_name, f"{step.waits_for}.{step.dispatch}")
