"""Suspend the runs of a copied book until the user resumes them (internals/runs.md, Copies)."""

from __future__ import annotations

from agentbook.base.ids import text_token
from agentbook.durable.runs import storage
from agentbook.durable.runs.inputs import effective_snapshot
from agentbook.durable.runs.run_index import unfinished_runs
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.streams import BOOK_ID, note, notes, read_book_id

_COPY = "agentbook.copy"
"""Stream metadata key that records for which copy of the book's folder the runs were already suspended."""


def warning_of(description: str) -> str:
    return f"this book is {description}. Resuming a run here may repeat work done in the original"


async def in_a_copy(connection: Connection, run: RunSnapshot, reason: str, book_id: str) -> RunSnapshot:
    """Return a run's snapshot marked as suspended, for a copied book. Ended runs and sub-agents are unchanged."""
    if run.parent is not None or (await effective_snapshot(connection, run)).ended:
        return run
    # Keep an earlier reason, which says since when the run may have been executing elsewhere.
    return run.model_copy(update={"suspended": run.suspended or reason, "began_in": run.began_in or book_id})


async def suspend_in_copy(connection: Connection, copy: str, description: str) -> int | None:
    """Suspend the unfinished runs of a copied folder, once, and give the book a new id.

    Every book calls this first when it opens. Concurrent calls and crashes are safe.

    Returns:
        The number of suspended runs, or None if this copy was already handled.
    """
    if (await notes(connection)).get(_COPY) == copy:
        return None
    book_id = await read_book_id(connection)
    found = await storage.newest(connection)
    # Check again after the read, to be sure that `found` has no new run and none that the user has resumed.
    if (await notes(connection)).get(_COPY) == copy:
        return None
    count = 0
    for stored in found:
        name = stored.subject.rpartition(".")[2]
        with storage.unless_unreadable(name):
            original = storage.decode_snapshot(stored.data, name)
            run = await in_a_copy(connection, original, warning_of(description), book_id)
            if run.suspended:
                await storage.save(connection, run, stored.seq)  # a conflict means that another book did the same
                count += 1
    await note(connection, {_COPY: copy, BOOK_ID: text_token(f"{book_id} {copy}")[:16]})
    return count


async def suspended(connection: Connection) -> list[str]:
    found = [(run.created, run.run) for run in await unfinished_runs(connection) if run.suspended]
    return [run for _, run in sorted(found)]
