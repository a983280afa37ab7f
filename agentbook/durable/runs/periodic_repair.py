"""The periodic repair finishes what a crash left incomplete (internals/runs.md, Dead letters and the periodic repair).

About once a minute, each engine checks all unfinished runs for the effects of crashed processes and lost messages. It
then sweeps a limited number of finished runs, and purges the expired ones (`retention.py`). Every repair is idempotent.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from datetime import datetime

from agentbook.base.errors import JournalError
from agentbook.base.ids import first_try, root_of, run_of
from agentbook.durable.journal.reader import FoldCache, read_fold
from agentbook.durable.journal.records import Pause, Resolution
from agentbook.durable.journal.unknown_outcomes import halt_pause, open_halts
from agentbook.durable.runs import storage
from agentbook.durable.runs.consumer import SERVER_ERRORS
from agentbook.durable.runs.control import end, resume
from agentbook.durable.runs.copied_calls import resolve_copies
from agentbook.durable.runs.dispatching import ensure, halts_of
from agentbook.durable.runs.events import StepEvent, end_id, event_of
from agentbook.durable.runs.halted_duplicates import resume_duplicate
from agentbook.durable.runs.liveness import Holder, ask_holder
from agentbook.durable.runs.retention import KeptRuns, finish_purge, is_expired, purge, remove_values_without_run
from agentbook.durable.runs.run_index import IndexEntry, RunIndex
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.durable.runs.storage import Versioned
from agentbook.durable.runs.timers import arm_fallback
from agentbook.durable.runs.unresolved_calls import review
from agentbook.durable.runs.wake_conditions import Wake, timers_of
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.streams import HISTORY, MEMO, RUNS, TASKS

log = logging.getLogger(__name__)

AT_ONCE = 1000
"""Maximum number of snapshots per sweep. The next sweep of any engine continues from there."""

_SETTLED_SECONDS = 60.0
_LATE_SECONDS = 30.0
_OVERSLEPT_SECONDS = 5.0

Happened = Callable[[StepEvent | Wake], Awaitable[None]]


@dataclass(slots=True)
class PeriodicRepair:
    """Repairs the runs of a book.

    Attributes:
        happened: the engine's handler for an event or timer.
        retention: seconds to keep an ended run.
        counts: repairs by kind: ``wedged``, ``late``, ``resolved``, ``orphaned``, ``ended``, ``purged`` and ``swept``.
        settled: seconds after which a snapshot's missing effects count as abandoned.
        late: seconds after which an overdue timer counts as lost.
    """

    connection: Connection
    happened: Happened
    retention: float
    counts: Counter[str]
    settled: float = _SETTLED_SECONDS
    late: float = _LATE_SECONDS
    _strays: set[str] = field(default_factory=set[str])
    _kept: KeptRuns = field(init=False)

    def __post_init__(self) -> None:
        self._kept = KeptRuns(self.connection)

    async def look(self, now: datetime, old_enough: float = math.inf) -> None:
        """Repair all unfinished runs, and then the next batch of finished ones.

        `now` is the server's time, and `old_enough` the highest snapshot sequence that may be purged (see `Ages`).
        """
        self._kept = KeptRuns(self.connection)
        index = await RunIndex.read(self.connection)
        for entry in await index.unfinished():
            await self._try_to_reconcile(entry, now, old_enough)
        await self._sweep(now, old_enough)

    async def _sweep(self, now: datetime, old_enough: float) -> None:
        """Check the next finished runs. The position is stored, or short-lived engines would never reach the last."""
        connection = self.connection
        subject = connection.names.memo("$book", "sweep")
        saved = await connection.last(MEMO, subject)
        after = 0
        if saved is not None and saved.data.isdigit():
            after = int(saved.data)
        reached = await self._sweep_after(after, now, old_enough)
        if reached != after:
            await storage.store(connection, subject, str(reached).encode(), what="the position of the sweep")
        if reached:
            return
        removed = await remove_values_without_run(connection, now, self._strays)
        if removed:
            self.counts["swept"] += removed

    async def _sweep_after(self, after: int, now: datetime, old_enough: float) -> int:
        """Return the sequence of the last snapshot that was checked, or 0 at the end of the stream."""
        seen = 0
        async for stored in self.connection.read(RUNS, self.connection.names.run("*"), start=after + 1, batch=AT_ONCE):
            entry = IndexEntry.of(stored)
            if not entry.unfinished:
                await self._try_to_reconcile(entry, now, old_enough)
            seen += 1
            if seen >= AT_ONCE:
                return stored.seq
        return 0

    async def _try_to_reconcile(self, stored: IndexEntry, now: datetime, old_enough: float) -> None:
        try:
            await self._reconcile(stored, now, old_enough)
        except SERVER_ERRORS:
            raise
        except Exception as error:  # noqa: BLE001 - one run that cannot be helped must not keep the others waiting
            log.warning("Cannot repair run %s: %s", stored.run, error)

    async def _reconcile(self, stored: IndexEntry, now: datetime, old_enough: float = math.inf) -> None:
        run = stored.snapshot
        if run is None:
            log.warning("Cannot repair run %s: %s", stored.run, stored.error)
            return
        age = _seconds_since(stored.time, now)
        if run.status == "purged":
            if age > self.settled and await finish_purge(self.connection, run):
                self.counts["purged"] += 1
            return
        may_have_copies = run.parent is None and run.run != first_try(run.run)
        if may_have_copies and (run.unknown_steps or run.status == "halted"):
            await resolve_copies(self.connection, run)  # the run may have been busy when an original was resolved
        if run.unknown_steps and run.shown.ended:
            await review(self.connection, run.run)  # a late result may have resolved the call
        is_old = stored.seq <= old_enough and is_expired(run, age, self.retention)
        expired = is_old and await self._kept.why(run) is None
        if run.ended or expired:
            if expired:
                await purge(self.connection, run.run, sweep=False)  # `remove_values_without_run` follows
                self.counts["purged"] += 1
            elif age > self.settled and not await self._is_end_published(run):
                await ensure(self.connection, Versioned(run, stored.seq))
                self.counts["ended"] += 1
            return
        if run.parent is not None:
            await self._reconcile_child(run)
        if not run.dispatchable:
            return
        await self._reconcile_step(Versioned(run, stored.seq), age, now)

    async def _is_end_published(self, run: RunSnapshot) -> bool:
        """Return whether the run's last event is its end event, which is published after all other effects."""
        last = await self.connection.last(HISTORY, self.connection.names.history(run.run))
        return last is not None and last.headers.get("Nats-Msg-Id") == end_id(run.run)

    async def _reconcile_step(self, run: Versioned, age: float, now: datetime) -> None:
        snapshot = run.snapshot
        step = snapshot.step
        if step.status == "running" and age > self.settled:
            task = self.connection.names.task(snapshot.type, snapshot.run, snapshot.step_name, step.dispatch)
            if await self._is_lost(snapshot, task) and await self._is_current(run):
                await ensure(self.connection, run)
                self.counts["wedged"] += 1
        elif step.status == "halted" and age > self.settled:
            await self._reconcile_halt(snapshot)
            if await resume_duplicate(self.connection, snapshot):
                self.counts["resolved"] += 1
        for wake in timers_of(snapshot, earlier=True):
            overdue = _seconds_since(wake.until, self._run_time(now))
            if overdue > _OVERSLEPT_SECONDS:
                # The clock may have jumped before this process started, and nothing else would reveal that.
                self.connection.server_clock.has_jumped = True
            if overdue > self.late:
                await self.happened(wake)
                self.counts["late"] += 1
            else:
                await arm_fallback(self.connection, wake)

    async def _is_lost(self, run: RunSnapshot, subject: str) -> bool:
        """Return whether the run's task will never be delivered. A stuck task is removed to free its subject.

        A killed server can forget that a message is unacknowledged. It then keeps the message but never redelivers it.
        """
        connection = self.connection
        task = await connection.last(TASKS, subject)
        if task is None:
            return True
        if task.seq > await connection.ack_floor(TASKS, f"w-{run.type}"):
            return False
        if isinstance(await ask_holder(connection, run.run, run.step_name), Holder):
            return False  # a new task would fence the live holder
        await connection.purge(TASKS, subject)
        return True

    def _run_time(self, now: datetime) -> datetime:
        """Return the time to compare run deadlines with: the server's, unless the book has its own clock."""
        clock = self.connection.clock
        return now if clock is self.connection.server_clock else clock.now()

    async def _reconcile_child(self, run: RunSnapshot) -> None:
        """End a sub-agent that was started while its root was ending."""
        root = await storage.load(self.connection, root_of(run.run))
        if root is None or root.snapshot.ended:
            await end(self.connection, run.run, f"run {root_of(run.run)} has ended")
            self.counts["orphaned"] += 1

    async def _is_current(self, run: Versioned) -> bool:
        """Return whether the snapshot is still current. It may have been read from a lagging replica."""
        current = await storage.load(self.connection, run.snapshot.run)
        return current is not None and current.seq == run.seq

    async def _reconcile_halt(self, run: RunSnapshot) -> None:
        """Publish the event that resumes a halted run, if a process recorded the resolution and then crashed."""
        record = await storage.last_record(self.connection, run.run, run.step_name)
        if isinstance(record, Pause) and any(run_of(subject) != run.run for subject in record.subjects):
            if await halts_of(self.connection, run) is None:
                await resume(self.connection, run.run)
                self.counts["resolved"] += 1
            return
        if not isinstance(record, Resolution):
            return  # the run is waiting for the user or for new code
        try:
            fold = await read_fold(self.connection, run.run, run.step_name, run.step.head, FoldCache())
        except JournalError:
            return  # an unreadable journal is the reason for the halt
        if halt_pause(fold) is not None and not open_halts(fold):
            await self.happened(event_of(record))
            self.counts["resolved"] += 1


def _seconds_since(at: str, now: datetime) -> float:
    return (now - datetime.fromisoformat(at)).total_seconds()
