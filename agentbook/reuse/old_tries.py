"""Drop the variables and files of a cell's old tries (internals/state.md, Old tries). Their records stay."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import partial

from agentbook.base.errors import AgentbookError, JournalTruncated
from agentbook.base.ids import root_of, try_id, try_number
from agentbook.durable.journal import state_store
from agentbook.durable.journal.reader import read_journal
from agentbook.durable.journal.state_fold import stored_values_in
from agentbook.durable.runs import storage
from agentbook.durable.runs.consumer import SERVER_ERRORS
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.history.stored_calls import read_histories
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.shared_objects import SharedObjects
from agentbook.reuse.earlier_runs import load_calls
from agentbook.reuse.try_ledger import KEPT_TRIES, Ledger, LedgerBuilder

log = logging.getLogger(__name__)


async def drop_old_values(connection: Connection, newest: RunSnapshot) -> None:
    """Free what the tries before a new one no longer need. If this is interrupted, the next try's call completes it."""
    shared = SharedObjects(connection)
    number = try_number(newest.run)
    try:
        old: list[str] = []
        for earlier in range(number - KEPT_TRIES, 0, -1):
            run = try_id(newest.run, earlier)
            marks = await shared.marks(run)
            if "owner" not in marks or "minimal" in marks:
                break
            old.append(run)
        for run in reversed(old):  # the oldest first, because the search above ends at a finished one
            await _reduce(connection, run, keeps_state=False)
        previous = try_id(newest.run, number - 1)
        if number > 1 and "owner" in await shared.marks(previous):
            await _reduce(connection, previous, keeps_state=True)
        # A sweep reads all ownerships, so the rows of a batch leave it to the periodic repair.
        if old and not newest.in_batch and await shared.has_unowned():
            await shared.sweep()
    except (AgentbookError, *SERVER_ERRORS) as error:
        log.warning("Cannot drop the variables of the tries before run %s: %s", newest.run, error)


async def _reduce(connection: Connection, name: str, *, keeps_state: bool) -> None:
    """Let an ended try own only the values that no ledger drops, and perhaps those of its own states."""
    run = (await storage.require(connection, name)).snapshot
    if run.as_try is None or not run.ended or run.status == "purged":
        return
    ledger = await load_calls(connection, name, run.as_try.ledger, Ledger)
    if keeps_state and all(call.unused_for is None for call in ledger.earlier):
        return
    histories, calls = await read_histories(connection, run, large_values=True)
    builder = LedgerBuilder(ledger)
    builder.add_try(histories, calls, pretended=())
    builder.age(KEPT_TRIES)
    values = builder.stored_values()
    listings = {run.initial_state}
    if keeps_state:
        for member in {name, *(call.child for call in calls if call.child)}:
            current = await storage.load(connection, member)
            if current is not None:
                listings.add(current.snapshot.initial_state)
                values += (await state_store.initial_values(connection, current.snapshot.initial_state)).values()
                values += stored_values_in(await read_journal(connection, member, current.snapshot.step_name))
    read = partial(state_store.fetch, connection)
    digests = await state_store.digests_of(values, read)
    shared = SharedObjects(connection)
    await shared.keep_only(name, digests.union(filter(None, listings)), read)
    if not keeps_state:
        await shared.mark(name, "minimal")


@asynccontextmanager
async def explaining_drop(connection: Connection, run: str) -> AsyncGenerator[None]:
    """Enclose a read of a run's values, so that the error for a dropped one says why it is missing."""
    try:
        yield
    except JournalTruncated as error:
        if "minimal" not in await SharedObjects(connection).marks(root_of(run)):
            raise
        raise JournalTruncated(
            f"The variables and files of run {run} were dropped, because only the last {KEPT_TRIES} tries of a cell "
            "keep theirs. To compute them again, undo your edits and run the cell. The run's card and journal are "
            "complete, and you can export it as .html."
        ) from error
