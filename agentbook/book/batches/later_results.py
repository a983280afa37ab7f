"""What becomes of a batch's unfinished rows after its call has returned, and the effects that its card names."""

from __future__ import annotations

import asyncio
import copy
import time
from collections.abc import AsyncGenerator
from contextlib import suppress
from dataclasses import replace

from agentbook.base.concurrency import for_each, nap
from agentbook.base.effect_markers import Shown
from agentbook.base.errors import JournalUnavailable
from agentbook.book.batches.batch import Batch
from agentbook.book.batches.rows import read_row
from agentbook.durable.runs import storage
from agentbook.jetstream.client.connection import Connection
from agentbook.reuse.made_effects import as_work
from agentbook.views.batch.results import BatchRow, Results

_TABLE_IS_OLDER = "Some rows have finished after the call returned. To get their results, run it again."
_READERS = 32
_SOON_SECONDS = 0.3  # a notice may precede the save that it announces
_POLL_SECONDS = 10.0
_SHARE = 10  # reading takes at most a tenth of the time


def effects_of_batch(book: str, batch: Results) -> Shown:
    return as_work(book, batch.name, (row.effects for row in batch.rows))


async def later_results(connection: Connection, batch: Batch) -> AsyncGenerator[Batch]:
    """Yield a copy of a batch whenever its unfinished rows have changed, until none is left.

    The batch itself stays as it is, because the table that its call returns is made from it.
    """
    read_at: dict[int, int] = {}
    if not any(map(_may_change, batch.rows)):
        return
    async with connection.notices(connection.names.run("*")) as noticed:
        while any(map(_may_change, batch.rows)):
            started = time.monotonic()
            noticed.clear()
            with suppress(JournalUnavailable):  # the next round reads them
                changed = await _changed_rows(connection, batch, read_at)
                if changed:
                    batch = _with_rows(batch, changed)
                    yield batch
            await asyncio.sleep(_SHARE * (time.monotonic() - started))
            await nap(noticed, _POLL_SECONDS)
            await asyncio.sleep(_SOON_SECONDS)


def _may_change(row: BatchRow) -> bool:
    return row.status in ("running", "waiting", "halted") or (row.status is None and row.is_started)


async def _changed_rows(connection: Connection, batch: Batch, read_at: dict[int, int]) -> dict[int, BatchRow]:
    """Read the unfinished rows whose snapshots are newer than `read_at` says. Both are by the row's index."""
    changed: dict[int, BatchRow] = {}
    sequences: dict[int, int] = {}

    async def read(index: int) -> None:
        row = replace(batch.rows[index])
        current = await storage.load(connection, row.run)
        # An answer about other books changes no snapshot of a row that has a second question.
        if current is not None and (current.seq != read_at.get(index) or (row.other_book and index == first_asking)):
            await read_row(connection, batch, row, current.snapshot)
            sequences[index] = current.seq
            changed[index] = row

    first_asking = next((index for index, row in enumerate(batch.rows) if row.other_book), None)
    await for_each([index for index, row in enumerate(batch.rows) if _may_change(row)], _READERS, read)
    if first_asking in changed and changed[first_asking].other_book is None:
        read_at.clear()
    else:
        read_at.update(sequences)
    return changed


def _with_rows(batch: Batch, changed: dict[int, BatchRow]) -> Batch:
    later = copy.copy(batch)
    later.rows = [changed.get(index, row) for index, row in enumerate(batch.rows)]
    later.tally = batch.tally.uncounted()
    if _TABLE_IS_OLDER not in later.tally.reuse and any(row.status == "completed" for row in changed.values()):
        later.tally.reuse = [*later.tally.reuse, _TABLE_IS_OLDER]
    for row in later.rows:
        if row.status is not None:
            later.tally.count(row, earlier=not row.is_started)
    return later
