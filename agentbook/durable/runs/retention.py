"""Retention: decide when a run has expired, and purge all of its data.

An ended run is kept for a while, so that its result can be read and its id is not reused. It is then purged to free
disk space, unless `KeptRuns` has a reason to keep it. The periodic repair checks each run.
The user can `purge` any ended run, or `prune` the old ones.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Literal

from pydantic import BaseModel, ValidationError

from agentbook.base import codec
from agentbook.base.errors import JournalError, RunNotFound, UsageError
from agentbook.base.failpoints import failpoint
from agentbook.base.ids import CELL_RECEIPTS, OPERATOR, new_claim_id, root_of
from agentbook.durable.journal.effect_ledger import UNDECIDED, read_key, settle_before_purge
from agentbook.durable.journal.fenced_writer import Place, TailMoved, Writer
from agentbook.durable.journal.fold import Fold
from agentbook.durable.journal.reader import read_journal
from agentbook.durable.journal.records import Purged, StepAttempt, ToolIntent, decode
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.journal.repeated_calls import earlier_calls
from agentbook.durable.journal.unknown_outcomes import Start, is_unresolved
from agentbook.durable.runs import storage
from agentbook.durable.runs.children import children_in
from agentbook.durable.runs.control import end
from agentbook.durable.runs.inputs import effective_snapshot
from agentbook.durable.runs.run_index import unfinished_runs
from agentbook.durable.runs.snapshots import AGENT_STEP, Final, RunSnapshot, StepSnapshot
from agentbook.durable.runs.timers import now_of
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.refusals import PublishError
from agentbook.jetstream.client.shared_objects import SharedObjects
from agentbook.jetstream.client.streams import DEAD, HISTORY, INPUTS, JOURNAL, MEMO, RUNS, TASKS, TIMERS, Names

log = logging.getLogger(__name__)

TOMBSTONE_TTL = "720h"
"""How long a purged journal stays fenced: 30 days, longer than any stalled worker is expected to survive."""

_VALUE_SECONDS = 3600.0
"""Grace period for a large value, which is stored before the record or run that refers to it."""

_UNSEEN = 1 / 30
"""The most that a gap with no engine running adds to a run's age, as a fraction of the retention period."""

_MARKS = 200
"""How many times per retention period the newest snapshot sequence is noted, to tell the age of snapshots later."""

WhyKept = Literal["unresolved", "unreadable", "notebook"]
"""``unreadable``: a damaged journal may hide an unresolved call."""


class _Count(BaseModel, defer_build=codec.DEFER_BUILD):
    """The elapsed seconds that a book's engines have observed.

    Attributes:
        at: the server's time at the last update.
        marks: earlier totals, each with the sequence of the newest snapshot at that time.
    """

    at: datetime
    seconds: float = 0.0
    marks: list[tuple[float, int]] = []


class Ages:
    """Determines which snapshots are old without trusting the clock, because a purge is irreversible.

    A server whose clock was set a year ahead looks the same as one that was off for a year. The engines therefore count
    the time that they observe. The count is stored with the memos; losing it only keeps runs longer.
    """

    def __init__(self, connection: Connection, retention: float) -> None:
        self._connection = connection
        self._retention = retention
        self._subject = connection.names.memo("$book", "age")
        self._counted = self._seen()

    def _seen(self) -> float:
        clock = self._connection.server_clock
        return clock.now().timestamp() - clock.lost()

    async def old_enough(self, now: datetime) -> float:
        """Update the count, and return the highest snapshot sequence that is older than the retention."""
        connection = self._connection
        count = _Count(at=now)
        stored = await connection.last(MEMO, self._subject)
        if stored is not None:
            with suppress(ValidationError):  # treat a damaged count as lost
                count = _Count.model_validate_json(stored.data)
        before = self._counted
        self._counted = self._seen()
        most = self._counted - before + self._retention * _UNSEEN
        elapsed = (now - count.at).total_seconds()
        seconds = count.seconds + max(0.0, min(elapsed, most))
        old = [mark for mark in count.marks if seconds - mark[0] > self._retention]
        marks = old[-1:] + count.marks[len(old) :]
        if not marks or seconds - marks[-1][0] > self._retention / _MARKS:
            state = await connection.state(RUNS)
            marks.append((seconds, state["last_seq"]))
        updated = _Count(at=now, seconds=seconds, marks=marks)
        try:
            await connection.publish(self._subject, updated.model_dump_json().encode())
        except PublishError as error:
            log.info("Failed to save the book's age, retrying later: %s", error)
        return old[-1][1] if old else 0


def is_expired(run: RunSnapshot, age: float, retention: float) -> bool:
    """Return whether a run has ended and outlived the retention. A sub-agent expires only with its root.

    Args:
        age: seconds since the server stored the snapshot. Timestamps inside it come from the writer's clock.
        retention: seconds to keep an ended run.
    """
    run = run.shown
    return run.ended and run.status != "purged" and run.parent is None and age > retention


class KeptRuns:
    """Decides which old runs stay: those of notebooks, and those with an unresolved outcome.

    It reads a stored run just before the run would be purged. So the rule also holds for the runs of earlier versions,
    and a run expires like any other once its last call is resolved. Create a new object for each pass over a book.

    Args:
        keeps_notebooks: False if the user has asked to purge the runs of notebooks too.
    """

    def __init__(self, connection: Connection, *, keeps_notebooks: bool = True) -> None:
        self._connection = connection
        self._keeps_notebooks = keeps_notebooks
        self._pending_trees: set[str] | None = None

    async def why(self, run: RunSnapshot) -> WhyKept | None:
        """Return why a run must outlive its retention period, or None if it may be purged."""
        if run.unknown_steps:
            return "unresolved"
        with storage.unless_unreadable(run.run, {}):
            # This comes before any journal is read, because every sweep asks again about all old runs of notebooks.
            if self._keeps_notebooks and await self._belongs_to_notebook(run):
                return "notebook"
            is_in_doubt = await self._is_in_pending_tree(run) or await self._has_unresolved_outcome(run)
            return "unresolved" if is_in_doubt else None
        return "unreadable"

    async def _belongs_to_notebook(self, run: RunSnapshot) -> bool:
        """Return True for a run of a cell or a batch, and for the runs that it has started or that are its forks."""
        async for ancestor in self._lineage(run, through_forks=True):
            has_cell = ancestor.origin is not None or ancestor.as_try is not None
            if has_cell or ancestor.in_batch or storage.NOTEBOOK_LABEL in ancestor.labels:
                return True
        return False

    async def _is_in_pending_tree(self, run: RunSnapshot) -> bool:
        """Return True if a parent or child run has an unresolved call, for which the user may need the whole story."""
        if run.started_by is None and run.starts_from is None:
            return False
        if self._pending_trees is None:
            unfinished = await unfinished_runs(self._connection, {})
            self._pending_trees = {await self._top_of(other) for other in unfinished if other.unknown_steps}
        return await self._top_of(run) in self._pending_trees

    async def _top_of(self, run: RunSnapshot) -> str:
        lineage = [ancestor.run async for ancestor in self._lineage(run)]
        return lineage[-1]

    async def _lineage(self, run: RunSnapshot, *, through_forks: bool = False) -> AsyncIterator[RunSnapshot]:
        """Yield a run, then the run that has started it, and so on, as far as they are stored."""
        seen: set[str] = set()  # the original of a fork from a file may have the id of any run
        while run.run not in seen:
            seen.add(run.run)
            yield run
            source = run.started_by
            if source is None and through_forks and run.fork is not None:
                source = run.fork.of
            current = None if source is None else await storage.load(self._connection, root_of(source))
            if current is None or current.snapshot.status == "purged":
                return
            run = current.snapshot

    async def _has_unresolved_outcome(self, run: RunSnapshot) -> bool:
        """Read the journals, because `RunSnapshot.unknown_steps` does not mark every error in doubt."""
        fold = await storage.fold_of(self._connection, run)
        for item in await earlier_calls(self._connection, fold, {}):
            if item.status == "doubtful" or (item.status == "unknown" and is_unresolved(item.call)):
                return True
        return await self._holds_undecided_key(run.run, run.step_name)

    async def _holds_undecided_key(self, run: str, step: str) -> bool:
        """Return True if a key waits for a resolution although its call has returned, as a deferred call does."""
        records = await read_journal(self._connection, run, step)
        for token in {record.once.token for record in records if isinstance(record, Start) and record.once}:
            state = await read_key(self._connection, token)
            if state is not None and state.entry.run == run and state.status in UNDECIDED:
                return True
        for child in children_in(records):
            if await self._holds_undecided_key(child, AGENT_STEP):
                return True
        return False


async def finish_purge(connection: Connection, run: RunSnapshot) -> bool:
    """Purge a purged run again if any of its content is stored, and return whether that was so.

    A purge may be interrupted, and a killed server may bring deleted messages back (internals/journal.md, Purge).
    """
    if not await _has_content(connection, run):
        return False
    await _purge(connection, run.run)
    return True


async def _has_content(connection: Connection, run: RunSnapshot) -> bool:
    first = await connection.next(JOURNAL, connection.names.journal(run.run, run.step_name), 1)
    if first is not None and not isinstance(decode(first.data, first.seq), Purged):
        return True
    for stream, subject in _content_subjects(connection.names, run.run).items():
        if await connection.last(stream, subject, rare=True) is not None:
            return True
    return False


def _content_subjects(names: Names, run: str) -> dict[str, str]:
    """Return where a run's content is, apart from its journal and its large values, in the order of deletion."""
    return {
        MEMO: names.memo(run, "*"),
        INPUTS: names.subject("input", run, ">"),
        DEAD: names.dead(run),
        HISTORY: names.history(run),  # last, because every ended run has one: it marks an interrupted purge
    }


async def purge(connection: Connection, run: str, *, sweep: bool = True) -> None:
    """Delete an ended run, or the journals of a run whose snapshot is gone. Idempotent, even after a crash.

    The emptied snapshot stays, and reserves the id. Without it, a killed server could bring an earlier snapshot back
    (internals/storage.md, Replaced entries).

    Args:
        sweep: False leaves the values of its state to one sweep after many purges, because each reads all ownerships.

    Raises:
        RunNotFound: the run does not exist.
        UsageError: the run has not ended, or is a sub-agent, which is purged with its root.
    """
    root = root_of(run)
    if root != run and await storage.load(connection, root) is not None:
        raise UsageError(f"Cannot purge {run}: it is a sub-agent of run {root}. Purge {root} instead.")
    await _purge(connection, run)
    if sweep:
        await SharedObjects(connection).sweep()


async def _mark_purged(connection: Connection, run: str) -> str:
    """Replace the run's snapshot with a tombstone, and return the ``{step}`` token of its journal."""
    deadline = time.monotonic() + connection.settings.append_deadline
    while True:
        current = await storage.load(connection, run)
        if current is None:
            step = await _step_left(connection, run)
            if step is None:
                raise RunNotFound(f"there is no run {run!r}")
            return step
        snapshot = await effective_snapshot(connection, current.snapshot)
        step = snapshot.step_name
        if not snapshot.ended and time.monotonic() < deadline and await storage.unaccepted_event(connection, snapshot):
            await asyncio.sleep(0.02)  # `complete()` returns before the engine has updated the snapshot
            continue
        if not snapshot.ended:
            raise UsageError(f"Cannot purge run {run}: it is {snapshot.status}. Cancel it first.")
        if snapshot.status == "purged":
            return step
        had_effects = snapshot.parent is None and await made_unsafe_call(connection, snapshot)
        # A `%%turn` cell finds its tries by their origin, also after an edit of its text.
        origin = None
        if snapshot.fork is None and snapshot.origin and snapshot.origin.turn:
            origin = snapshot.origin
        kept = {"had_effects": had_effects, "origin": origin}
        emptied = _tombstone(snapshot, now_of(connection)).model_copy(update=kept)
        if await storage.save(connection, emptied, current.seq) is not None:
            failpoint("after_save")
            return step


async def _purge(connection: Connection, run: str) -> None:
    step = await _mark_purged(connection, run)
    for child in children_in(await read_journal(connection, run, step)):
        # Purge sub-agents before the records that refer to them.
        with suppress(RunNotFound):
            await end(connection, child)
            await _purge(connection, child)
    await settle_before_purge(connection, run, step)
    await purge_journal(connection, run, step, deadline=connection.settings.append_deadline)
    names = connection.names
    await connection.purge(TIMERS, names.subject("timer", run, ">"))
    await connection.purge(TIMERS, names.subject("wake", run, ">"))
    await connection.purge(TASKS, names.task("*", run, "*", "*"))
    await connection.blobs.remove(f"{run}/")
    if run == root_of(run):
        await SharedObjects(connection).release(run)
    for stream, subject in _content_subjects(names, run).items():
        await connection.purge(stream, subject)


async def made_unsafe_call(connection: Connection, run: RunSnapshot) -> bool:
    if run.had_effects or run.starts_from is not None:
        return True
    try:
        records = await read_journal(connection, run.run, run.step_name)
    except JournalError as error:
        log.warning("Run %s is taken to have had effects, because its journal cannot be read: %s", run.run, error)
        return True
    if any(isinstance(record, ToolIntent | StepAttempt) and record.replay == "unsafe" for record in records):
        return True
    for child in children_in(records):
        current = await storage.load(connection, child)
        if current is not None and await made_unsafe_call(connection, current.snapshot):
            return True
    return False


async def _step_left(connection: Connection, run: str) -> str | None:
    stored = await connection.last(JOURNAL, connection.names.journal(run, "*"))
    return None if stored is None else stored.subject.rpartition(".")[2]


def _tombstone(run: RunSnapshot, at: str) -> RunSnapshot:
    """Return a tombstone snapshot that reserves the id and contains no user or model content."""
    return RunSnapshot(
        run=run.run,
        what=run.what,
        type=run.type,
        driver=run.driver,
        parent=run.parent,
        created=run.created,
        status="purged",
        final=Final(status="purged", at=at),
        step=StepSnapshot(status="purged", dispatch=run.step.dispatch),
    )


async def old_runs(connection: Connection, age: timedelta, *, notebooks: bool) -> dict[str, WhyKept | None]:
    """Return the runs that ended more than `age` ago, oldest first, each with the reason why `prune` keeps it."""
    now = await connection.read_clock()
    kept = KeptRuns(connection, keeps_notebooks=not notebooks)
    found: dict[str, WhyKept | None] = {}
    for stored in sorted(await storage.newest(connection), key=lambda stored: stored.seq):
        name = stored.subject.rpartition(".")[2]
        with storage.unless_unreadable(name):
            run = await effective_snapshot(connection, storage.decode_snapshot(stored.data, name))
            elapsed = now - datetime.fromisoformat(stored.time)
            if is_expired(run, elapsed.total_seconds(), age.total_seconds()):
                found[name] = await kept.why(run)
    return found


async def prune(
    connection: Connection, older_than: timedelta, *, notebooks: bool = False, dry_run: bool = False
) -> list[str]:
    """Purge the runs that a retention period of `older_than` would, and return their ids.

    Args:
        notebooks: also purge the runs of notebooks, cells and batches.
    """
    reasons = await old_runs(connection, older_than, notebooks=notebooks)
    old = [run for run, why_kept in reasons.items() if why_kept is None]
    if dry_run:
        return old
    purged_ids: list[str] = []
    for run in old:
        with storage.unless_unreadable(run):
            await purge(connection, run, sweep=False)
            purged_ids.append(run)
    await SharedObjects(connection).sweep()
    return purged_ids


async def remove_values_without_run(connection: Connection, now: datetime, strays: set[str]) -> int:
    """Delete large values that belong to no run, and return their number.

    A value is orphaned if a process crashes between storing it and writing the record that refers to it.

    Args:
        strays: the orphans found by the previous call; updated in place. A value is deleted only when it is found
            twice, because a clock jump can make a new value look old.
    """
    found_before = strays.copy()
    strays.clear()
    known = {CELL_RECEIPTS: True, OPERATOR: True}

    async def is_orphan(name: str, run: str | None, at: str) -> bool:
        if run is not None and run not in known:
            known[run] = await _is_known(connection, run)
        if run is not None and known[run]:
            return False
        strays.add(name)
        return name in found_before and (now - datetime.fromisoformat(at)).total_seconds() > _VALUE_SECONDS

    removed = 0
    async for name, at in connection.blobs.stored():
        if await is_orphan(name, name.partition("/")[0], at):
            await connection.blobs.remove(name)
            removed += 1
    shared = SharedObjects(connection)
    for run, latest in (await shared.owners()).items():
        if await is_orphan(f"state of {run}", run, latest.time):
            await shared.release(run, upto=latest.seq)  # a start with this id may just be repeated
            removed += 1
    for sweep, announcement in (await shared.sweeps()).items():
        if await is_orphan(f"sweep {sweep}", None, announcement.time):
            await shared.finish_sweep(sweep)
    if await shared.has_unowned():  # also if a purge has crashed, or a stalled worker has stored a value after it
        await shared.sweep()
    return removed


async def _is_known(connection: Connection, run: str) -> bool:
    with storage.unless_unreadable(run):
        current = await storage.load(connection, run)
        return current is not None and current.snapshot.status != "purged"
    return True  # an unreadable run still exists


async def purge_journal(connection: Connection, run: str, step: str, *, deadline: float) -> None:
    """Replace a journal with a tombstone that fences every holder. Idempotent.

    Raises:
        JournalUnavailable: the server did not confirm the write before the deadline.
        JournalFull: the stream has no room even for the tombstone.
    """
    subject = connection.names.journal(run, step)
    while True:
        # Purge first, because a full stream would reject the tombstone.
        kept = await connection.last(JOURNAL, subject)
        if kept is not None:
            await connection.purge(JOURNAL, subject, before=kept.seq)
        tail = await storage.last_record(connection, run, step)  # again, or a busy holder would always be ahead
        if isinstance(tail, Purged):
            return
        # An empty journal needs a tombstone too: its first holder may be paused just before its claim.
        if tail is None:
            place = Place(run, step, iteration=0, attempt=1)
            upto = 0
        else:
            place = Place(run, step, tail.iteration, tail.attempt)
            upto = tail.seq
        writer = Writer(connection, place, new_claim_id(), Fold(upto=upto), deadline=deadline, redactor=Redactor())
        try:
            await writer.append_claim(Purged(), what="the tombstone", ttl=TOMBSTONE_TTL)
        except TailMoved:
            continue
