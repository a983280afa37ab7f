"""What the follower of a run knows besides its records: its snapshot, its holder, and whether it is idle.

Everything here runs on the service loop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sized
from dataclasses import replace
from typing import NamedTuple

from agentbook.base.errors import RunNotFound
from agentbook.book.reading.live_facts import at_work
from agentbook.book.runtime.core import Core
from agentbook.durable.runs import storage
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import Connection
from agentbook.views.run_facts import RunFacts
from agentbook.views.run_head import AT_WORK

POLL_SECONDS = 1.0
_SAVED_SECONDS = 0.1  # poll this long after a save is announced: it is stored a moment later
_ANSWER_SECONDS = 0.01


class SnapshotCache:
    """A run's snapshot. It is reloaded only if it may have changed, because most records do not change it.

    Attributes:
        latest: the snapshot as last loaded; None if the next `load` must read it.
    """

    def __init__(self, connection: Connection, run: str) -> None:
        self._connection = connection
        self._run = run
        self.latest: RunSnapshot | None = None
        self._loaded = 0.0
        self._announced = 0.0

    async def load(self) -> RunSnapshot:
        now = time.monotonic()
        if self.latest is None or self.is_being_saved() or now > self._loaded + POLL_SECONDS:
            versioned = await storage.load(self._connection, self._run)
            if versioned is None:
                raise RunNotFound(f"Run {self._run!r} does not exist in this book.")
            self.latest = versioned.snapshot
            self._loaded = now
        return self.latest

    def forget(self) -> None:
        self.latest = None

    def note_save(self) -> None:
        self._announced = time.monotonic()

    def is_being_saved(self) -> bool:
        return time.monotonic() < self._announced + _SAVED_SECONDS


class HolderProbe:
    """Asks which process is executing a run, without letting a slow reply delay the views."""

    def __init__(self, core: Core, records: Sized, on_reply: Callable[[], None]) -> None:
        """`records` is the run's growing journal. `on_reply` is called when a slow reply arrives."""
        self._core = core
        self._records = records
        self._on_reply = on_reply
        self._last = RunFacts()
        self._asking: asyncio.Task[RunFacts] | None = None
        self._records_when_asked = 0

    @property
    def is_outdated(self) -> bool:
        """True if a process has written since the last probe was sent."""
        return len(self._records) > self._records_when_asked

    async def ask(self, run: RunSnapshot) -> RunFacts:
        """Return the facts about the holder. If the reply is slow, return the last one."""
        if not self._records:
            return RunFacts()  # before the first record, no process can hold it
        if self._asking is None:
            self._records_when_asked = len(self._records)
            probe = at_work(self._core.connection, run, self._core.pauses)
            self._asking = asyncio.create_task(probe, name=f"who works on {run.run}")
        await asyncio.wait([self._asking], timeout=_ANSWER_SECONDS)
        if self._asking.done():
            self._last = self._asking.result()
            self._asking = None
        else:
            self._asking.add_done_callback(lambda _: self._on_reply())
            self._last = replace(self._last, no_holder=False)  # without a holder, the reply is immediate
        return self._last

    def discard_silence(self) -> RunFacts:
        """Forget that the holder did not reply, and return the remaining facts."""
        self._last = replace(self._last, silent=False)
        return self._last

    def cancel(self) -> None:
        if self._asking is not None:
            self._asking.cancel()
            self._asking = None


class _IdleState(NamedTuple):
    status: str
    last_seq: int


class Idleness:
    """Calls its `callbacks` once each time a run becomes idle: it waits, halts, ends or loses its holder.

    Attributes:
        reached: set after the callbacks have run, until the run works again.
    """

    def __init__(self) -> None:
        self.callbacks: list[Callable[[], None]] = []
        self.reached = asyncio.Event()
        self._reported: _IdleState | None = None

    def update(self, status: str, last_seq: int, *, lost: bool) -> None:
        state = _IdleState(status, last_seq)
        if status in AT_WORK and not lost:
            self.reached.clear()
        elif state != self._reported:
            self._reported = state
            for callback in self.callbacks:
                callback()
            self.reached.set()

    def report_again(self) -> None:
        """Let the next `update` of an idle run call the callbacks, even if nothing has changed."""
        self._reported = None

    def has_stopped_since(self, seq: int) -> bool:
        """Return whether the run was reported as waiting, halted or ended, with its records up to `seq`."""
        reported = self._reported
        return reported is not None and reported.status not in AT_WORK and reported.last_seq >= seq
