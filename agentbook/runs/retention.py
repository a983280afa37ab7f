"""Removing old runs: when one is old enough, and all that goes with it.

An ended run is kept for a while, so that its result can be read and its id is not taken anew; then it is purged, or the
server's disk would fill up. The reconciler asks `is_expired` of each run that it looks at; a person purges one at once
(`purge`), or all that ended long ago (`prune`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timedelta
from typing import cast

from pydantic import BaseModel, ValidationError

from agentbook.errors import JournalError, RunNotFound, UsageError
from agentbook.failpoints import failpoint
from agentbook.ids import new_claim_id, root_of
from agentbook.jetstream.connection import Connection
from agentbook.jetstream.refusals import PublishError
from agentbook.jetstream.streams import DEAD, HISTORY, INPUTS, JOURNAL, MEMO, RUNS, TASKS, TIMERS
from agentbook.journal.fold import Fold
from agentbook.journal.reader import read_journal
from agentbook.journal.records import Purged, StepAttempt, ToolIntent, decode
from agentbook.journal.redaction import Redactor
from agentbook.journal.writer import Place, TailMoved, Writer
from agentbook.runs import storage
from agentbook.runs.children import children_in
from agentbook.runs.control import end
from agentbook.runs.inputs import as_it_stands
from agentbook.runs.snapshots import PURGED_HOURS, Final, RunSnapshot, StepSnapshot
from agentbook.runs.timers import now_of

log = logging.getLogger(__name__)

TOMBSTONE_TTL = f"{PURGED_HOURS}h"
"""30 days: longer than any holder stands still and then wakes."""

_VALUE_SECONDS = 3600.0
"""A large value is stored before the record that names it, and before its run if it is an input."""

_UNSEEN = 1 / 30
"""The share of the retention for which a time that no engine has seen pass counts at the most: a day of thirty."""

_MARKS = 200
"""Marks within one retention."""


class _Count(BaseModel, defer_build=True):
    """The seconds that the engines of a book have counted.

    Attributes:
        at: the server's time when they last did.
        marks: earlier counts, each with the sequence of the newest snapshot then.
    """

    at: datetime
    seconds: float = 0.0
    marks: list[tuple[float, int]] = []


class Ages:
    """Tells which snapshots are old, without believing a clock: a purge cannot be undone.

    A server whose clock was set a year ahead looks like one that was switched off for a year. So the engines count
    the time that they see pass. The count lies among the memos; if it is lost, runs are only kept longer.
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
        """Count on, and return the sequence up to which snapshots have been there for longer than the retention."""
        connection = self._connection
        count = _Count(at=now)
        if (stored := await connection.last(MEMO, self._subject)) is not None:
            with suppress(ValidationError):  # as good as lost
                count = _Count.model_validate_json(stored.data)
        before, self._counted = self._counted, self._seen()
        most = self._counted - before + self._retention * _UNSEEN
        seconds = count.seconds + max(0.0, min((now - count.at).total_seconds(), most))
        old = [mark for mark in count.marks if seconds - mark[0] > self._retention]
        marks = old[-1:] + count.marks[len(old) :]
        if not marks or seconds - marks[-1][0] > self._retention / _MARKS:
            marks.append((seconds, cast("dict[str, int]", (await connection.info(RUNS))["state"])["last_seq"]))
        try:
            await connection.publish(
                self._subject, _Count(at=now, seconds=seconds, marks=marks).model_dump_json().encode()
            )
        except PublishError as error:
            log.info("the age of the book is counted later: %s", error)
        return old[-1][1] if old else 0


def is_expired(run: RunSnapshot, age: float, retention: float) -> bool:
    """Return whether a run has ended, and has been kept for long enough. A sub-agent's run goes only with its root.

    Args:
        age: seconds since the server stored the snapshot. The times inside it come from the writer's clock.
        retention: seconds for which an ended run is kept.
    """
    run = run.shown
    return run.ended and run.status != "purged" and run.parent is None and age > retention


async def is_half_purged(connection: Connection, run: RunSnapshot) -> bool:
    """Return whether the process that purged a run died before it was done: the run's history goes last."""
    return run.status == "purged" and await connection.last(HISTORY, connection.names.history(run.run)) is not None


async def purge(connection: Connection, run: str) -> None:
    """Remove an ended run, or the journals of one whose snapshot is gone.

    Its id stays refused for 30 days. If the run made an unsafe call, it stays refused permanently: a script or cell
    that is run again would repeat that call.

    Harmless to repeat, also after a crash within.

    Raises:
        RunNotFound: there is no such run.
        UsageError: it has not ended, or is a sub-agent's, which goes with its root.
    """
    if (root := root_of(run)) != run and await storage.load(connection, root) is not None:
        raise UsageError(f"run {run} is a sub-agent of run {root}, and goes with it: purge {root}")
    await _purge(connection, run)


async def _purge(connection: Connection, run: str) -> None:
    while True:
        current = await storage.load(connection, run)
        if current is None:
            if (step := await _step_left(connection, run)) is None:
                raise RunNotFound(f"there is no run {run!r}")
            break
        snapshot = await as_it_stands(connection, current.snapshot)
        step = snapshot.step_name
        if not snapshot.ended:
            raise UsageError(f"run {run} is {snapshot.status}, only an ended run can be purged: cancel it first")
        if snapshot.status == "purged":
            break
        reserved = snapshot.parent is None and await made_unsafe_call(connection, snapshot)
        emptied = _emptied(snapshot, now_of(connection)).model_copy(update={"reserved": reserved})
        if await storage.save(connection, emptied, current.seq, ttl=None if reserved else TOMBSTONE_TTL) is not None:
            failpoint("after_save")
            break
    for child in children_in(await read_journal(connection, run, step)):
        # Before the records that tell of them.
        with suppress(RunNotFound):
            await end(connection, child)
            await _purge(connection, child)
    await purge_journal(connection, run, step, deadline=connection.settings.append_deadline)
    names = connection.names
    for stream, subject in (
        (MEMO, names.memo(run, "*")),
        (INPUTS, names.subject("input", run, ">")),
        (TIMERS, names.subject("timer", run, ">")),
        (TIMERS, names.subject("wake", run, ">")),
        (TASKS, names.task("*", run, "*", "*")),
        (DEAD, names.dead(run)),
    ):
        await connection.purge(stream, subject)
    await connection.blobs.remove(f"{run}/")
    # The last to go: while it is there, the reconciler knows a purge that was not finished (`is_half_purged`).
    await connection.purge(HISTORY, names.history(run))


async def made_unsafe_call(connection: Connection, run: RunSnapshot) -> bool:
    """Return whether a run or one of its sub-agents started an unsafe call, or may have: by starting another run."""
    if run.starts_from is not None:
        return True
    try:
        records = await read_journal(connection, run.run, run.step_name)
    except JournalError as error:
        log.warning("the id of run %s stays taken, because its journal cannot be read: %s", run.run, error)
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


def _emptied(run: RunSnapshot, at: str) -> RunSnapshot:
    """What is left to say that the id is taken: nothing of what a person or a model said."""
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


async def _older_than(connection: Connection, age: timedelta) -> list[str]:
    now = await connection.read_clock()
    found: list[tuple[int, str]] = []
    for stored in await storage.newest(connection):
        with storage.unless_unreadable(name := stored.subject.rpartition(".")[2]):
            run = await as_it_stands(connection, storage.decode_snapshot(stored.data, name))
            if is_expired(run, (now - datetime.fromisoformat(stored.time)).total_seconds(), age.total_seconds()):
                found.append((stored.seq, name))
    return [name for _, name in sorted(found)]


async def prune(
    connection: Connection, older_than: timedelta, *, dry_run: bool = False, purged: Callable[[str], None] | None = None
) -> list[str]:
    """Purge every run that ended longer ago than a time.

    Args:
        dry_run: only say which.
        purged: called with each run once it is gone.

    Returns:
        The ids of those runs.
    """
    old = await _older_than(connection, older_than)
    if dry_run:
        return old
    gone: list[str] = []
    for run in old:
        with storage.unless_unreadable(run):
            await purge(connection, run)
            gone.append(run)
            if purged is not None:
                purged(run)
    return gone


async def remove_values_without_run(connection: Connection, now: datetime, strays: set[str]) -> int:
    """Remove large values of which no run is left, and return how many.

    They remain if a process dies after it stored one, and before the record that names it.

    Args:
        strays: those that the last call has found, and then those that this one has. Only a value that is found
            twice is removed: a clock that jumps makes a new one look old.
    """
    found_before = strays.copy()
    strays.clear()
    known: dict[str, bool] = {}
    removed = 0
    async for name, at in connection.blobs.stored():
        run = name.partition("/")[0]
        if run not in known:
            known[run] = await _is_known(connection, run)
        if known[run]:
            continue
        strays.add(name)
        if name in found_before and (now - datetime.fromisoformat(at)).total_seconds() > _VALUE_SECONDS:
            await connection.blobs.remove(name)
            removed += 1
    return removed


async def _is_known(connection: Connection, run: str) -> bool:
    with storage.unless_unreadable(run):
        current = await storage.load(connection, run)
        return current is not None and current.snapshot.status != "purged"
    return True  # it is a run all the same


async def purge_journal(connection: Connection, run: str, step: str, *, deadline: float) -> None:
    """Leave nothing of a step's journal but a tombstone that fences everyone; harmless to repeat.

    Raises:
        JournalUnavailable: the server did not decide before the deadline.
        JournalFull: there is no room even for the tombstone.
    """
    subject = connection.names.journal(run, step)
    while True:
        # First, because on a full stream the tombstone alone would be refused.
        await connection.purge(JOURNAL, subject, keep=1)
        stored = await connection.last(JOURNAL, subject)
        tail = None if stored is None else decode(stored.data, stored.seq)
        if isinstance(tail, Purged):
            return
        # A journal that nobody has begun needs one as well: its first holder may stand still before its claim.
        iteration, attempt, upto = (0, 1, 0) if tail is None else (tail.iteration, tail.attempt, tail.seq)
        place = Place(run, step, iteration, attempt)
        writer = Writer(connection, place, new_claim_id(), Fold(upto=upto), deadline=deadline, redactor=Redactor())
        try:
            await writer.append_claim(Purged(), what="the tombstone", ttl=TOMBSTONE_TTL)
        except TailMoved:
            continue
