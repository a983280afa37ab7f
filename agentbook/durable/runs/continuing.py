"""The writes with which a holder moves its run to the next turn (internals/runs.md, The holder continues).

They follow the commit in a fixed order: the inputs, the snapshot, the event. An event that came first would make an
engine dispatch the turn that the holder is about to claim.
"""

from __future__ import annotations

from agentbook.base import tracing
from agentbook.base.failpoints import failpoint
from agentbook.durable.journal.records import Commit, decode
from agentbook.durable.runs import storage
from agentbook.durable.runs.dispatching import in_history
from agentbook.durable.runs.events import StepEvent, event_of
from agentbook.durable.runs.inputs import settle_committed
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.durable.runs.storage import Versioned
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.streams import JOURNAL

APPLIED = "Agentbook-Applied"
"""Header of an event that the run's snapshot already reflects, so that an engine has nothing to do."""


async def save_next_turn(connection: Connection, current: Versioned, following: RunSnapshot) -> Versioned | None:
    """Store the result of `continued_in_place`. Return None if another process has changed the run."""
    # First, because a successor that finds the next turn in the snapshot no longer looks at this turn's inputs.
    await settle_committed(connection, following)
    has_answered = following.step.answered > current.snapshot.step.answered
    saved = await storage.save(connection, following, current.seq, quiet=not has_answered)
    if saved is not None:
        failpoint("after_save", current.snapshot.step.iteration)
    return saved


async def publish_applied(connection: Connection, event: StepEvent, trace: str | None) -> None:
    """Add the event of a turn to the run's history, after `save_next_turn`."""
    headers = {APPLIED: "1", **(tracing.headers(trace) or {})}
    subject = connection.names.history(event.run)
    what = f"the event {event.type} of run {event.run}"
    await storage.store(connection, subject, event.encode(), what=what, msg_id=event.message_id, headers=headers)


async def publish_missing_event(connection: Connection, run: RunSnapshot) -> None:
    """Publish the previous turn's event, if its holder stopped between the snapshot and the event."""
    if run.step.iteration == 0 or run.step.accepted_seq is None:
        return
    stored = await connection.at(JOURNAL, run.step.accepted_seq)
    if stored is None:
        return  # the claim reports the damage
    record = decode(stored.data, stored.seq)
    if not isinstance(record, Commit) or record.action != "continue" or record.wait is not None:
        return
    event = event_of(record)
    if not await in_history(connection, run.run, event.message_id):
        await publish_applied(connection, event, run.trace)
