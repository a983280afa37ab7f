"""The sub-agents of a run, and the runs that its code has started: how a cancellation reaches them."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterable
from functools import partial

from agentbook.errors import JournalError, RunCancelledError, RunEnded
from agentbook.jetstream.connection import Connection
from agentbook.journal.reader import look_at_fold, read_journal
from agentbook.journal.records import Record, StepAttempt, ToolIntent
from agentbook.journal.rollback import RollbackSummary, summarize
from agentbook.runs import storage
from agentbook.runs.snapshots import AGENT_STEP, Final, RunSnapshot
from agentbook.runs.storage import Versioned
from agentbook.runs.timers import now_of
from agentbook.runs.transitions import finish

log = logging.getLogger(__name__)


async def cancel_children(connection: Connection, run: RunSnapshot) -> AsyncIterator[Versioned]:
    """Cancel the sub-agents of a run that ended otherwise than completed.

    Only those of the turn under way can still be open, so its journal names them all. Yields each child once
    it has ended. Its effects are then ensured as those of any run that has ended, which cancels its own sub-agents: so
    a cancellation reaches the whole tree, the top first.
    """
    for child in await open_children(connection, run):
        final = Final(status="cancelled", reason=f"run {run.run} is {run.status}", at=now_of(connection))
        saved = await storage.change(connection, child, partial(finish, final=final, undone=True))
        if (current := saved or await storage.load(connection, child)) is not None:
            yield current


async def note_start(connection: Connection, run: str) -> bool:
    """Note that the code of a run starts another one. Return False if that is no child: it is started by an undo.

    Raises:
        RunCancelledError: the run is cancelled, and begins nothing more.
    """
    while (current := await storage.load(connection, run)) is not None:
        now = current.snapshot
        if now.status == "cancelled":
            raise RunCancelledError(run, "it starts no further run; for one that outlives it, add detached=True")
        if now.final is not None:
            break
        noted = now.model_copy(update={"starts_from": current.seq})
        if now.starts_from is not None or await storage.save(connection, noted, current.seq):
            return True
    return False


async def cancel_started(connection: Connection, run: RunSnapshot) -> AsyncIterator[Versioned]:
    """Cancel the runs that a cancelled run has started, and yield each, as `cancel_children` does."""
    if run.starts_from is None:
        return
    for child in [each async for each in storage.every(connection, run.starts_from) if each.started_by == run.run]:
        final = Final(status="cancelled", reason=f"together with run {run.run}", at=now_of(connection))
        current = await storage.load(connection, child.run)
        while current is not None and current.snapshot.final is None:
            saved = await storage.save(connection, finish(current.snapshot, final), current.seq)
            current = saved or await storage.load(connection, child.run)
        if current is not None and current.snapshot.cancelled:
            yield current
        elif current is not None:
            async for below in cancel_started(connection, current.snapshot):  # it has ended, and left some behind
                yield below


async def open_descendants(connection: Connection, run: RunSnapshot) -> list[RunSnapshot]:
    """Return the unfinished runs that a run's code has started, directly or through other runs."""
    if run.starts_from is None:
        return []
    started_by: dict[str | None, list[RunSnapshot]] = {}
    async for each in storage.every(connection, run.starts_from):
        started_by.setdefault(each.started_by, []).append(each)
    tree = [run]
    for parent in tree:  # the list grows during the loop
        tree += started_by.pop(parent.run, [])
    return [each for each in tree[1:] if not each.ended]


async def open_children(connection: Connection, run: RunSnapshot) -> list[str]:
    """Return the ids of the sub-agents of the turn under way."""
    try:
        fold = await look_at_fold(connection, run.run, run.step_name, run.step.head)
    except (JournalError, RunEnded) as error:
        log.warning("the sub-agents of run %s are not known: %s", run.run, error)
        return []
    called = (call.intent.child for call in fold.intents.values() if call.intent and call.intent.child)
    return list(dict.fromkeys([*called, *fold.facts.open_children()]))


async def rollback_summaries(connection: Connection, run: str, step: str = AGENT_STEP) -> list[RollbackSummary]:
    """Return the summaries of the rollbacks of a run and of every sub-agent below it."""
    records = await read_journal(connection, run, step)
    below = [each for child in children_in(records) for each in await rollback_summaries(connection, child)]
    return [summarize(records), *below]


def children_in(records: Iterable[Record]) -> list[str]:
    """Return the ids of every sub-agent that a journal names, in order."""
    named = (record.child for record in records if isinstance(record, ToolIntent | StepAttempt) and record.child)
    return list(dict.fromkeys(named))
