"""What is known now about a call whose outcome is unknown, and so which resolutions a user may give.

The listing of a call and the commands that resolve it both read its `Knowledge`, so that they cannot disagree
(internals/journal.md, Resolution).
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import NamedTuple

from pydantic import JsonValue

from agentbook.base.errors import ConfigError, OperationRejected
from agentbook.base.halt_messages import Known
from agentbook.base.ids import check_any_run_id, root_of, run_of, subject_of
from agentbook.durable.calls.executions import ask_about
from agentbook.durable.journal import effect_ledger
from agentbook.durable.journal.fold import Fold, PastCall
from agentbook.durable.journal.idempotency_keys import sent_key
from agentbook.durable.journal.reader import read_journal
from agentbook.durable.journal.records import Claim, Pause, StepAttempt
from agentbook.durable.journal.unknown_outcomes import (
    Call,
    Halted,
    Outcome,
    Start,
    is_resolvable,
    permitted_outcomes,
    start_of,
    started_calls,
)
from agentbook.durable.runs import storage
from agentbook.durable.runs.drivers import driver_of
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import Connection

HOW_TO_END_A_CALL = (
    "Wait until the call has ended, or end that process (restart the kernel, or kill the process with that id). "
    "Then check again whether the call has happened."
)

_CLAIM = re.compile(rb'"kind":"claim"')
_CACHED_CLAIMS = 10_000

_processes: dict[str, str] = {}


@dataclass(frozen=True, slots=True)
class Knowledge:
    """The facts about a call that limit its resolutions. The attributes are those of `Waiting`.

    `key` is set only for a copy. The executed call's journal may have another form of keys.
    """

    known: Known | None = None
    executing_in: str = ""
    is_busy: bool = False
    original: str = ""
    key: str = ""

    def refuse_contrary(self, outcome: Outcome, call: str) -> None:
        """Raise `OperationRejected` if what is known contradicts an outcome. `call` names the call for the user."""
        if outcome in permitted_outcomes(self.known, is_executing=bool(self.executing_in)):
            return
        if self.known == "key_changed":
            return  # the key's ledger refuses the outcome, unless that only repeats the key's own resolution
        refusal = f"Cannot resolve {call} as {outcome}"
        if self.known == "returned":
            raise OperationRejected(
                f"{refusal}: it has returned, so its effect has happened. Supply its result with value=… or --value.",
                "has_returned",
            )
        raise OperationRejected(
            f"{refusal}: {self.executing_in} is still executing it. {HOW_TO_END_A_CALL}",
            "halt_in_flight",
        )


class StoredCall(NamedTuple):
    """The newest start of a call, with the run that has made it and the fold of that run's journal."""

    call: Call
    run: RunSnapshot
    fold: Fold


async def find_call(connection: Connection, run: str, subject: str) -> StoredCall | None:
    """Find a call in the tree of `run` by its key, or a step of `run` by its name. None after a purge."""
    subject = subject_of(subject, run)
    caller = run_of(subject) if "." in subject and root_of(run_of(subject)) == root_of(run) else run
    try:
        current = await storage.load(connection, check_any_run_id(caller))
    except ConfigError:
        return None  # the key is untrusted, and must not become a subject
    if current is None or current.snapshot.status == "purged":
        return None
    fold = await storage.fold_of(connection, current.snapshot)
    step = fold.facts.by_key(subject) or fold.facts.steps.get(subject)
    if step is not None and step.marker is not None:
        return StoredCall(step, current.snapshot, fold)
    calls = [call for call in started_calls(fold) if call.key == subject]
    return StoredCall(calls[-1], current.snapshot, fold) if calls else None


async def find_by_key(connection: Connection, key: str) -> StoredCall | None:
    return await find_call(connection, run_of(key), key)


def result_schema_of(found: StoredCall | None) -> JsonValue:
    """Return what is recorded of a call's return type. A model reads the result of a tool, so that has none."""
    start = found and start_of(found.call)
    return start.returns if isinstance(start, StepAttempt) else None


async def knowledge_of(connection: Connection, found: StoredCall | None) -> Knowledge:
    """Return what the journals and the call's process know. A copy or a duplicate shares that of the executed call."""
    if found is None or not is_resolvable(found.call):
        return Knowledge()
    start = start_of(found.call)
    is_busy = await _is_busy(connection, found)
    if start.original is not None:
        executed = await find_by_key(connection, start.original)
        original = await _of_executed(connection, executed)
        key = "" if executed is None else sent_key(executed.fold.book, start_of(executed.call))
        return replace(original, is_busy=is_busy, original=start.original, key=key)
    if start.once is None or start.once.entry is None:
        return replace(await _of_executed(connection, found), is_busy=is_busy)

    state = await effect_ledger.read_key(connection, start.once.token)
    if state is None or state.seq != start.once.entry or state.status not in effect_ledger.UNDECIDED:
        return Knowledge("key_changed", is_busy=is_busy)
    owner = state.intent and await find_by_key(connection, effect_ledger.call_key(state.intent))
    of_owner = await knowledge_of(connection, owner)
    return replace(of_owner, known=of_owner.known or "not_executed")


async def _of_executed(connection: Connection, found: StoredCall | None) -> Knowledge:
    if found is None:
        return Knowledge()
    call = found.call
    if call.resolution is not None:
        return Knowledge("returned" if call.resolution.outcome == "happened" else None)
    if Halted(call).known == "returned" or await _has_halted_as_returned(connection, found):
        return Knowledge("returned")
    start = start_of(call)
    report = await ask_about(connection, await _process_of(connection, start, found.fold), start)
    if report.has_returned:
        return Knowledge("returned")
    return Knowledge(executing_in=report.executing_in)


async def _has_halted_as_returned(connection: Connection, found: StoredCall) -> bool:
    """Return True if a pause says that a tool has returned. Only the holder that executed the tool knew that."""
    call = found.call
    if not isinstance(call, PastCall):
        return False
    start = start_of(call)
    records = [found.fold.closed_by]
    if call.open and found.fold.fence != start.claim:
        records = await read_journal(connection, start.run, start.step, start=start.seq)
    return any(isinstance(record, Pause) and record.known.get(call.key) == "returned" for record in records)


async def _process_of(connection: Connection, start: Start, fold: Fold) -> str:
    """Return the `Claim.process` of the claim under which a call has started. Listings poll, so it is cached."""
    if fold.holder is not None and fold.holder.claim == start.claim:
        return fold.holder.process
    if start.claim not in _processes:
        records = await read_journal(connection, start.run, start.step, matching=_CLAIM)
        processes = {record.claim: record.process for record in records if isinstance(record, Claim)}
        if len(_processes) >= _CACHED_CLAIMS:
            _processes.clear()
        _processes[start.claim] = processes.get(start.claim, "")
    return _processes.get(start.claim, "")


async def _is_busy(connection: Connection, found: StoredCall) -> bool:
    """Return True if a resolution cannot be written now, because it would fence a process that holds the run."""
    if await driver_of(found.run).is_held_elsewhere(connection, found.run):
        return True
    if found.fold.closed_by is not None or not driver_of(found.run).resolves_at_rest(found.run):
        return False
    return not await is_idle(connection, found.run, has_key=start_of(found.call).once is not None)


async def is_idle(connection: Connection, run: RunSnapshot, *, has_key: bool) -> bool:
    """Return whether no worker is executing a run whose journal does not end in a pause or a commit."""
    root = root_of(run.run)
    latest = await storage.load(connection, root)
    if latest is None or latest.snapshot.ended:
        # The holder of a cancelled run may still be waiting for the call.
        return not await effect_ledger.has_holder(connection, root)
    if run.ended or latest.snapshot.status in ("halted", "waiting"):
        return True
    # A call with an effect key blocks other runs, which cannot wait for a dead script to be started again.
    return has_key and not await effect_ledger.has_holder(connection, root)
