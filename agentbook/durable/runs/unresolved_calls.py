"""Find the unsafe calls whose outcome is still unknown, also after their run has continued or ended.

The journals say which calls these are. `RunSnapshot.unknown_steps` only says whose journals are worth reading, and
keeps an ended run in the index of unfinished ones (internals/runs.md, Unresolved calls). A needless mark costs a read,
whereas a missing one would hide a call. So a holder sets the mark before it commits, and only `review` removes it.
"""

from __future__ import annotations

from contextlib import suppress

from agentbook.base.errors import ResumeHalt, RunEnded
from agentbook.durable.journal.effect_ledger import call_name, has_holder
from agentbook.durable.journal.fold import Fold, PastCall
from agentbook.durable.journal.repeated_calls import EarlierCall, earlier_calls
from agentbook.durable.journal.unknown_outcomes import Call, is_unresolved, start_of
from agentbook.durable.runs import storage
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import Connection


async def unresolved_calls(connection: Connection, run: RunSnapshot) -> list[ResumeHalt]:
    """Return the unresolved calls of a run and its sub-agents, except those whose outcome a holder may still record."""
    if not run.unknown_steps:
        return []
    is_abandoned = run.ended and not await has_holder(connection, run.run)
    fold = await storage.fold_of(connection, run)
    calls = [item for item in await _unknown_in_tree(connection, fold) if is_unresolved(item.call)]
    return [item.as_halt(fold.book) for item in calls if is_abandoned or _has_ended(item.call)]


async def mark(connection: Connection, run: str) -> None:
    """Mark a root run, even an ended one: the holder of a cancelled run records its last calls after the end."""
    while True:
        current = await storage.load(connection, run)
        if current is None or current.snapshot.unknown_steps or current.snapshot.status == "purged":
            return
        if await storage.save(connection, current.snapshot.model_copy(update={"unknown_steps": True}), current.seq):
            return


async def review(connection: Connection, run_id: str) -> None:
    """Make the mark and the warning of a root run agree with its journals, unless the run is executing."""
    with storage.unless_unreadable(run_id), suppress(RunEnded):  # it may have been purged
        while True:
            # The snapshot is read first. If the run starts another call after that, the save fails.
            current = await storage.require(connection, run_id)
            run = current.snapshot
            if run.step.status in ("running", "purged"):
                return
            calls = [item.call for item in await _unknown_in_tree(connection, await storage.fold_of(connection, run))]
            reviewed = run.model_copy(update={"unknown_steps": any(map(is_unresolved, calls))})
            if run.finished or run.awaits_message:
                unknown = [call for call in calls if call.outcome_unknown]
                reviewed = reviewed.with_step(doubts=[call_name(start_of(call)) for call in unknown])
            if reviewed == run or await storage.save(connection, reviewed, current.seq):
                return


async def _unknown_in_tree(connection: Connection, root: Fold) -> list[EarlierCall]:
    return [item for item in await earlier_calls(connection, root, {}) if item.status in ("unknown", "doubtful")]


def _has_ended(call: Call) -> bool:
    if isinstance(call, PastCall):
        return call.result is not None
    return call.error is not None or call.interruption is not None
