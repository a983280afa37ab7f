"""Find a run's sub-agents and child runs, and propagate cancellation to them."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterable
from functools import partial

from agentbook.base.errors import JournalError, RunCancelledError, RunEnded
from agentbook.base.usage import NO_USAGE, Usage
from agentbook.durable.journal.reader import FoldCache, look_at_fold, read_fold
from agentbook.durable.journal.records import Record, StepAttempt, ToolIntent
from agentbook.durable.runs import storage
from agentbook.durable.runs.snapshots import AGENT_STEP, Final, RunSnapshot
from agentbook.durable.runs.storage import Versioned
from agentbook.durable.runs.timers import now_of
from agentbook.durable.runs.transitions import finish
from agentbook.jetstream.client.connection import Connection

log = logging.getLogger(__name__)


async def cancel_children(connection: Connection, run: RunSnapshot) -> AsyncIterator[Versioned]:
    """Cancel the sub-agents of a run that ended without completing, and yield each one after it has ended.

    Only sub-agents of the current turn can be open, so that turn's journal lists them all. The caller ensures each
    child's effects, which cancels the child's own sub-agents. Cancellation thus reaches the whole tree, top down.
    """
    for child in await open_children(connection, run):
        final = Final(status="cancelled", reason=f"run {run.run} is {run.status}", at=now_of(connection))
        saved = await storage.change(connection, child, partial(finish, final=final, undone=True))
        current = saved or await storage.load(connection, child)
        if current is not None:
            yield current


async def note_start(connection: Connection, run: str) -> bool:
    """Record that `run` is starting a child run. Return False during a rollback, when the new run is not a child.

    Raises:
        RunCancelledError: the run is cancelled.
    """
    while current := await storage.load(connection, run):
        snapshot = current.snapshot
        if snapshot.status == "cancelled":
            raise RunCancelledError(run, "it cannot start another run. Pass detached=True for a run that outlives it")
        if snapshot.final is not None:
            break
        noted = snapshot.model_copy(update={"starts_from": current.seq})
        if snapshot.starts_from is not None or await storage.save(connection, noted, current.seq):
            return True
    return False


async def cancel_started(connection: Connection, run: RunSnapshot) -> AsyncIterator[Versioned]:
    """Cancel the runs that a cancelled run has started, and yield each one after it has ended."""
    if run.starts_from is None:
        return
    children = [other async for other in storage.every(connection, run.starts_from) if other.started_by == run.run]
    for child in children:
        final = Final(status="cancelled", reason=f"together with run {run.run}", at=now_of(connection))
        current = await storage.load(connection, child.run)
        while current is not None and current.snapshot.final is None:
            saved = await storage.save(connection, finish(current.snapshot, final), current.seq)
            current = saved or await storage.load(connection, child.run)
        if current is None:
            continue
        if current.snapshot.cancelled:
            yield current
        else:
            # Its own children may still be running.
            async for descendant in cancel_started(connection, current.snapshot):
                yield descendant


async def open_descendants(connection: Connection, run: RunSnapshot) -> list[RunSnapshot]:
    if run.starts_from is None:
        return []
    started_by: dict[str | None, list[RunSnapshot]] = {}
    async for other in storage.every(connection, run.starts_from):
        started_by.setdefault(other.started_by, []).append(other)
    tree = [run]
    for parent in tree:  # the list grows during the loop
        tree += started_by.pop(parent.run, [])
    return [other for other in tree[1:] if not other.ended]


async def open_children(connection: Connection, run: RunSnapshot) -> list[str]:
    try:
        fold = await look_at_fold(connection, run.run, run.step_name, run.step.head)
    except (JournalError, RunEnded) as error:
        log.warning("Cannot list the sub-agents of run %s: %s", run.run, error)
        return []
    called = (call.intent.child for call in fold.intents.values() if call.intent and call.intent.child)
    return list(dict.fromkeys([*called, *fold.facts.open_children()]))


async def usage_below(connection: Connection, children: Iterable[str]) -> Usage:
    """Sum the usage of some sub-agents and of their own sub-agents, at every depth."""
    usage = NO_USAGE
    for child in sorted(children):  # in a fixed order, because a sum of floats depends on it
        fold = await read_fold(connection, child, AGENT_STEP, None, FoldCache())
        usage += fold.spent + await usage_below(connection, fold.children)
    return usage


def children_in(records: Iterable[Record]) -> list[str]:
    named = (record.child for record in records if isinstance(record, ToolIntent | StepAttempt) and record.child)
    return list(dict.fromkeys(named))
