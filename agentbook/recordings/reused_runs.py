"""Add the replies that existing runs have received to the recording that is being written.

Such a run sends no request again. It is replayed in a dry run instead, which reports each reply to the recording
together with the request that the current code makes for it.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from agentbook.agents.authoring import Handler, Runnable
from agentbook.base.errors import JournalError, RunNotFound
from agentbook.base.ids import OPENING, root_of
from agentbook.book import LoadedRun
from agentbook.book.reading.export import loaded, read_tree
from agentbook.book.runtime.loop_thread import call_on_user_loop
from agentbook.durable.calls.named.other_runs import leave_calling_code
from agentbook.durable.calls.provenance import provenance_of
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.journal.records import InputPlaced
from agentbook.durable.journal.redaction import Redactor
from agentbook.jetstream.client.connection import Connection
from agentbook.recordings.replayer import early_end
from agentbook.reuse import unwrapped

_RunInBook = tuple[str, str]


class ReusedRuns:
    """The `ReusedRunsPort` of a recording. It replays a run once, so that later code cannot replace its requests."""

    def __init__(self) -> None:
        self._new: set[_RunInBook] = set()
        self._replayed: dict[_RunInBook, Runnable] = {}

    async def note_new(self, connection: Connection, run: str) -> None:
        self._new.add((await connection.book_id(), run))

    async def add(self, connection: Connection, redactor: Redactor, run: str, code: Runnable, message: str) -> None:
        if isinstance(code, Handler):
            return  # its replay could repeat an effect that bypasses the journal
        book = await connection.book_id()
        root = book, root_of(run)
        if root in self._new or (run != root_of(run) and root in self._replayed):
            return
        before = self._replayed.get((book, run))
        if before is None:
            message = OPENING
        elif message == OPENING or provenance_of(before).stored == provenance_of(code).stored:
            return
        self._replayed[book, run] = code
        try:
            with suppress(RunNotFound):  # a crash has come between an agent's step and its run
                await _replay(connection, redactor, run, code, message)
        except JournalError as error:
            _warn_of_gap(f"run {run}: {error}")
        except BaseException:
            self._replayed.pop((book, run), None)  # after an interrupt, the cell's next execution adds the rest
            raise


async def _replay(connection: Connection, redactor: Redactor, run: str, code: Runnable, message: str) -> None:
    recorded = loaded(await read_tree(connection, run))
    if recorded.snapshot.type != code.name or recorded.snapshot.status == "purged":
        return
    hosts = await unwrapped.allowed_hosts(connection)

    async def replay() -> str:
        leave_calling_code()  # a workflow that has started the run would record the timers of this replay
        return await early_end(recorded, code, redactor, hosts, since=_seq_of(recorded, message))

    reason = await asyncio.to_thread(call_on_user_loop, replay)
    if reason:
        _warn_of_gap(reason)


def _seq_of(run: LoadedRun, message: str) -> int:
    """Return the sequence at which a run has read a message, or 0 for its input."""
    read = (record for record in run.journal() if isinstance(record, InputPlaced))
    return next((record.seq for record in read if record.request_id == message), 0)


def _warn_of_gap(reason: str) -> None:
    warn(f"The recording may lack replies, because the current code does not replay {reason}")
