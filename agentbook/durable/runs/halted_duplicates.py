"""Resume the runs that have halted because of another run's effect key, once the state of that key has changed.

Such a call was never started, so resuming it is always safe: it only asks the ledger again.
"""

from __future__ import annotations

from contextlib import suppress

from agentbook.base.errors import OperationRejected, RunEnded
from agentbook.base.ids import run_of
from agentbook.durable.journal import effect_ledger
from agentbook.durable.journal.records import BusyKey, Pause
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.journal.resolutions import StatedOutcome
from agentbook.durable.journal.unknown_outcomes import Start, start_of, started_calls
from agentbook.durable.runs import answers, control, storage
from agentbook.durable.runs.dispatching import halts_of
from agentbook.durable.runs.run_index import unfinished_runs
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import Connection


async def resume_duplicates_of(connection: Connection, owner: str) -> None:
    """Resume the duplicates of a run's calls now, instead of in the next periodic repair."""
    for run in await unfinished_runs(connection):
        # A duplicate's halt names the owner, which saves reading the journals of all other halted runs.
        if run.status == "halted" and owner in (run.step.halt or ""):
            with storage.unless_unreadable(run.run):
                await resume_duplicate(connection, run)


async def resume_duplicate(connection: Connection, run: RunSnapshot) -> bool:
    """Let the duplicates that halt a run ask for their keys again, if those have changed. Return whether any has."""
    if not run.dispatchable:
        return False
    has_changed = False
    with suppress(OperationRejected, RunEnded):  # the user or another engine was faster
        last = await storage.last_record(connection, run.run, run.step_name)
        if isinstance(last, Pause) and last.reason != "halt":
            if last.busy_key is None or await _is_still_busy(connection, last.busy_key):
                return False
            await control.resume(connection, run.run, seen=run)
            return True
        for halt in await halts_of(connection, run) or ():
            intent = await _unresolved_intent(connection, halt.subject)
            if intent is not None and await _has_key_changed(connection, intent):
                outcome = StatedOutcome("did_not_happen", by="its effect key", intent=intent.seq)
                await answers.resolve(connection, run.run, halt.subject, outcome, redactor=Redactor())
                has_changed = True
    return has_changed


async def _is_still_busy(connection: Connection, key: BusyKey) -> bool:
    state = await effect_ledger.read_key(connection, key.token)
    if state is None or state.root != key.owner:
        return False
    if state.status in ("reserved", "running"):
        return await effect_ledger.has_holder(connection, state.root)
    return state.status == "provisional"


async def _unresolved_intent(connection: Connection, subject: str) -> Start | None:
    caller = await storage.require(connection, run_of(subject))
    fold = await storage.fold_of(connection, caller.snapshot)
    for call in (fold.facts.by_key(subject), *reversed(started_calls(fold))):
        if call is not None and call.outcome_unknown and call.key == subject:
            return start_of(call)
    return None


async def _has_key_changed(connection: Connection, intent: Start) -> bool:
    if intent.once is None or intent.once.entry is None:
        return False  # the call is no duplicate, so it may have run
    state = await effect_ledger.read_key(connection, intent.once.token)
    return state is None or state.seq != intent.once.entry or state.status not in effect_ledger.UNDECIDED
