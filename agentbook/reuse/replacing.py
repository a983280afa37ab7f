"""End a try for good, so that the next one can read all of its calls (internals/tries.md, Tries form a line)."""

from __future__ import annotations

import asyncio
import logging

from agentbook.base.failpoints import failpoint
from agentbook.base.ids import AGENT_STEP, new_claim_id
from agentbook.base.notices import notify
from agentbook.durable.journal.fenced_writer import Place, TailMoved, Writer
from agentbook.durable.journal.fold import Fold
from agentbook.durable.journal.reader import FoldCache, read_fold
from agentbook.durable.journal.records import Commit, Replaced
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.runs import storage
from agentbook.durable.runs.dispatching import ensure
from agentbook.durable.runs.inputs import effective_snapshot
from agentbook.durable.runs.liveness import holding_of
from agentbook.durable.runs.snapshots import REPLACED, Final, RunSnapshot
from agentbook.durable.runs.timers import now_of
from agentbook.durable.runs.transitions import finish
from agentbook.jetstream.client.connection import Connection

log = logging.getLogger(__name__)

_POLL_SECONDS = 0.05
_POLLS_BEFORE_NOTICE = 40


async def replace_try(connection: Connection, run: str) -> RunSnapshot:
    """End a try, after the unsafe calls that it has in flight. It makes no call afterwards, and takes no message.

    A conversation that has answered is completed, and any other run is cancelled. Returns the last snapshot.
    """
    while True:
        current = await storage.require(connection, run)
        snapshot = current.snapshot
        if snapshot.ended:
            return snapshot
        is_running = snapshot.status == "running" and not snapshot.suspended
        # A cancellation only signals the holder, which might start a call before the signal arrives.
        if is_running and not await _fence_tree(connection, snapshot):
            continue
        final = Final(status="cancelled", reason=REPLACED, at=now_of(connection))
        if snapshot.awaits_message and (await effective_snapshot(connection, snapshot)).status != "running":
            final = final.model_copy(update={"status": "completed", "journal_seq": snapshot.step.accepted_seq})
        saved = await storage.save(connection, finish(snapshot, final), current.seq)
        if saved is not None:
            failpoint("after_save")
            await ensure(connection, saved)
            return saved.snapshot


async def _fence_tree(connection: Connection, run: RunSnapshot) -> bool:
    """Fence the journals of a run and its sub-agents. Return False if the run's snapshot must be read again."""
    polls = 0
    while True:
        folds = await _read_folds(connection, run)
        is_in_flight = any(fold.has_unsafe_in_flight() for fold in folds.values())
        if not is_in_flight or await holding_of(connection, run) != "held":
            break
        polls += 1
        if polls == _POLLS_BEFORE_NOTICE:
            notify(log, f"Waiting for an unsafe call of run {run.run} to end, before the next try starts.")
        await asyncio.sleep(_POLL_SECONDS)
    closed_by = folds[run.run].closed_by
    if closed_by is not None and not folds[run.run].replaced:
        event = await storage.unaccepted_event(connection, run)
        has_answered = isinstance(closed_by, Commit) and (closed_by.action == "complete" or closed_by.wait is not None)
        if event is not None and has_answered and closed_by.seq != run.step.accepted_seq:
            await storage.publish_event(connection, event)  # so that a try which has answered is not shown as cancelled
            await asyncio.sleep(_POLL_SECONDS)
            return False
    try:
        for name, fold in folds.items():
            await _fence(connection, name, fold)
    except TailMoved:
        return False
    return True


async def _read_folds(connection: Connection, run: RunSnapshot) -> dict[str, Fold]:
    folds: dict[str, Fold] = {}
    names = [run.run]
    for name in names:  # the list grows during the loop
        folds[name] = await read_fold(connection, name, AGENT_STEP, None, FoldCache())
        names += folds[name].children
    return folds


async def _fence(connection: Connection, run: str, fold: Fold) -> None:
    has_ended = isinstance(fold.closed_by, Commit) and fold.closed_by.action == "complete"
    if fold.replaced or has_ended:
        return
    place = Place(run, AGENT_STEP, fold.iteration, fold.holder.attempt if fold.holder else 1)
    if isinstance(fold.closed_by, Commit):  # the record belongs where the next claim would
        is_over = fold.closed_by.advancing
        place = Place(run, AGENT_STEP, place.iteration + is_over, 1 if is_over else place.attempt + 1)
    deadline = connection.settings.append_deadline
    writer = Writer(connection, place, new_claim_id(), Fold(upto=fold.upto), deadline=deadline, redactor=Redactor())
    await writer.append_claim(Replaced(), what="the replacement of a try")
