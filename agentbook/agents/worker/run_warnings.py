"""Report a run's skipped steps (`reruns.py`), redacted values (`redaction_notices.py`) and unresolved calls.

The journal has their records. The snapshot has their names for the run's warning, because a list of runs reads no
journals.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress

from agentbook.base.errors import RunEnded
from agentbook.base.ids import new_claim_id, root_of
from agentbook.base.notices import notify
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.journal.fenced_writer import TailMoved, Writer
from agentbook.durable.journal.reader import FoldCache, read_fold
from agentbook.durable.journal.records import Commit, StepSkipped
from agentbook.durable.journal.unknown_outcomes import has_unresolved
from agentbook.durable.runs import storage, unresolved_calls
from agentbook.jetstream.client.connection import Connection

log = logging.getLogger(__name__)

_MOST_NAMES = 10


async def report_warnings(journal: TurnJournal) -> None:
    """Store what was skipped or redacted since the last report. Call it while the code is idle, or has ended."""
    await _report_skipped(journal)
    await report_unresolved(journal)
    writer = journal.writer
    if writer.fold.redacted:
        await storage.note_redactions(writer.connection, root_of(writer.place.run), writer.fold.redacted)


async def report_unresolved(journal: TurnJournal) -> None:
    """Mark a run that has an unresolved call. Call it before a commit, after which no successor executes the turn."""
    writer = journal.writer
    if has_unresolved(writer.fold):
        await unresolved_calls.mark(writer.connection, root_of(writer.place.run))


async def _report_skipped(journal: TurnJournal) -> None:
    skipped = journal.counts.take_skipped()
    if not skipped:
        return
    writer = journal.writer
    run = writer.place.run
    prevented = [record for record in skipped if record.reason == "prevented"]
    for record in prevented:
        notify(log, f"Step {record.name!r} was not started, because run {run} has stopped. To clean up, use a saga.")
    if journal.cancelled:
        with suppress(RunEnded):  # purged meanwhile
            for record in prevented:
                await _append_after_cancellation(writer, record)
    elif writer.ended_by is None:
        await writer.flush()
    await _add_to_snapshot(writer.connection, root_of(run), skipped)


async def _append_after_cancellation(old: Writer, record: StepSkipped) -> None:
    """Append a record under a new claim, unless another process has executed the run since `old` did."""
    connection = old.connection
    deadline = connection.settings.append_deadline
    while True:
        fold = await read_fold(connection, old.place.run, old.place.step, None, FoldCache())
        is_last_holder = fold.holder is not None and fold.holder.claim == old.claim
        if fold.purged or not is_last_holder or isinstance(fold.closed_by, Commit):
            return
        writer = Writer(connection, old.place, new_claim_id(), fold, deadline=deadline, redactor=old.redactor)
        with suppress(TailMoved):
            await writer.append_claim(record, what=f"the skipped step {record.name}")
            return


async def _add_to_snapshot(connection: Connection, run: str, skipped: Sequence[StepSkipped]) -> None:
    """Update the snapshot even if the run has ended: cancelled code cleans up after that."""
    new = {record.name: record.reason for record in skipped}
    while True:
        current = await storage.load(connection, run)
        if current is None or current.snapshot.status == "purged":
            return
        known = current.snapshot.skipped
        newest = dict(list((known | new).items())[-_MOST_NAMES:])
        if newest == known:
            return
        updated = current.snapshot.model_copy(update={"skipped": newest})
        if await storage.save(connection, updated, current.seq) is not None:
            return
