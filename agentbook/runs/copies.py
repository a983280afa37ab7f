"""The runs of a book that exists twice: suspended here until a person says so (runs/README.md, Copies)."""

from __future__ import annotations

from agentbook.ids import text_token
from agentbook.jetstream.connection import Connection
from agentbook.jetstream.streams import BOOK_ID, note, notes, read_book_id
from agentbook.runs import storage
from agentbook.runs.inputs import as_it_stands
from agentbook.runs.snapshots import RunSnapshot

_COPY = "agentbook.copy"
"""The note that names the copy of a folder for which the runs have been suspended."""


def warning_of(what: str) -> str:
    """Return what a person must know of a book that is such a copy."""
    return f"this book is {what}; runs that went on there may be done twice here"


async def in_a_copy(connection: Connection, run: RunSnapshot, why: str, book_id: str) -> RunSnapshot:
    """Return a run as a copy of its book has it. A sub-agent stays as it is: only its root drives it."""
    if run.parent is not None or (await as_it_stands(connection, run)).ended:
        return run
    # An earlier reason stays: it says since when the run may have gone on elsewhere.
    return run.model_copy(update={"suspended": run.suspended or why, "began_in": run.began_in or book_id})


async def suspend_in_copy(connection: Connection, copy: str, what: str) -> int | None:
    """Suspend the unfinished runs of a copied folder, once, and give its book an id of its own.

    Each book calls it before it does anything else; several may do so at once, and any may die.

    Args:
        what: what it is, for people.

    Returns:
        How many runs are suspended; None if it was done before.
    """
    if (await notes(connection)).get(_COPY) == copy:
        return None
    book_id = await read_book_id(connection)
    found = await storage.newest(connection)
    # Asked again after the read. So nothing that was read is a new run, or one that a person has resumed.
    if (await notes(connection)).get(_COPY) == copy:
        return None
    count = 0
    for stored in found:
        with storage.unless_unreadable(name := stored.subject.rpartition(".")[2]):
            run = await in_a_copy(connection, storage.decode_snapshot(stored.data, name), warning_of(what), book_id)
            if run.suspended:
                await storage.save(connection, run, stored.seq)  # if another book came first, it did the same
                count += 1
    await note(connection, {_COPY: copy, BOOK_ID: text_token(f"{book_id} {copy}")[:16]})
    return count


async def suspended(connection: Connection) -> list[str]:
    found = [(run.created, run.run) async for run in storage.every(connection) if run.suspended]
    return [run for _, run in sorted(found)]
