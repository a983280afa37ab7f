"""Trust does not travel with a folder or a backup (internals/runs.md, Copies).

In a copy of a book, an approval of code, a pickle or a module counts only if it has a *mark*, or if the whole book has
one. Whatever the user makes in the copy is marked as it is written. Marks are stored under `Connection.copy_id`, so the
sender's own marks do not count, and a missing one means no. An original book needs no marks, and writes none.
"""

from __future__ import annotations

from collections.abc import Mapping

from agentbook.base.concurrency import for_each
from agentbook.base.errors import JournalUnavailable
from agentbook.base.halt_messages import handle_code
from agentbook.base.ids import root_of, text_token
from agentbook.base.state import folders
from agentbook.base.state.values import StoredValue
from agentbook.durable.journal.approval_requests import approval_id, restart_approvals
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.refusals import StreamFull, Undecided
from agentbook.jetstream.client.shared_objects import AT_ONCE
from agentbook.jetstream.client.streams import ACCESS, ensure

BOOK = "book"
"""The item whose mark stands for all others."""

_MODULE_SUFFIXES = (".py", ".pyw", ".pyc", ".so", ".pyd", "/entry_points.txt", "/matplotlibrc")
"""In the working directory, such a file takes the place of a library, or tells a library what to import."""


def is_code(name: str, value: StoredValue) -> bool:
    """Return whether the Python tool may run a value without showing it."""
    is_module = name.startswith(folders.FILE) and name.lower().endswith(_MODULE_SUFFIXES)
    return value.form == "pickle" or is_module


async def mark(connection: Connection, *items: str) -> None:
    """Mark `BOOK` or the ids of approvals as trusted. Raises `JournalUnavailable` if the server does not store that."""
    if not items or not await connection.copy_id():
        return

    async def store(item: str) -> None:
        await connection.publish_decided(await _subject(connection, item), b"")

    await ensure(connection, ACCESS)
    try:
        await for_each(items, AT_ONCE, store)
    except (StreamFull, Undecided) as error:
        raise JournalUnavailable(f"The server did not record what you trust in this copy of a book: {error}") from None


async def mark_values(connection: Connection, values: Mapping[str, StoredValue | None]) -> None:
    """Mark the pickles and modules among values that the user has made or trusts. Raises as `mark`."""
    await mark(connection, *(_item_of(value) for name, value in values.items() if value and is_code(name, value)))


async def is_trusted(connection: Connection, item: str) -> bool:
    if not await connection.copy_id():
        return True
    await ensure(connection, ACCESS)
    for marked in (BOOK, item):
        # The leader answers this request. A replica may not have a new mark yet.
        if await connection.subjects(ACCESS, await _subject(connection, marked)):
            return True
    return False


async def why_not_load(connection: Connection, values: Mapping[str, StoredValue]) -> str | None:
    """Return a sentence about the first untrusted pickle or module among some values, if there is one."""
    for name, value in values.items():
        if is_code(name, value) and not await is_trusted(connection, _item_of(value)):
            return f"{name!r:.80} came with this copy of the book, and loading it can run any code."
    return None


async def why_not_start(writer: Writer, key: str, tool: str, *, uses_state: bool) -> str | None:
    """Return the cause of a halt if the call `key` of a tool that runs code relies on anything untrusted."""
    facts = writer.fold.facts
    approval = [approval_id(key), *restart_approvals(facts, key)][-1]
    reason = None
    if approval in facts.answers and not await is_trusted(writer.connection, approval):
        reason = "its approval came with this copy of the book."
    elif uses_state:
        reason = await why_not_load(writer.connection, writer.fold.run_state.values)
    if reason is None:
        return None
    run = root_of(writer.place.run)
    return (
        f"{tool} was not started: {reason}\nIf you trust the book's author, call book.trust() and then "
        f"{handle_code(run)}.resume(), or run `agentbook resume {run} --trusted`. A new run repeats its effects."
    )


def _item_of(value: StoredValue) -> str:
    return f"{value.form} {value.sha256}"


async def _subject(connection: Connection, item: str) -> str:
    return connection.names.subject("access", await connection.copy_id(), "trusted", text_token(item))
