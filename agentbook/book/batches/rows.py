"""The rows that a batch already has: their results, which of them run again, and whether the code still fits them."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextvars import Context
from datetime import datetime
from typing import TYPE_CHECKING, TypeVar

from agentbook.agents.authoring import BaseAgent
from agentbook.agents.authoring.agents import WrappedAgent
from agentbook.base import codec
from agentbook.base.errors import JournalError, OperationRejected
from agentbook.base.ids import first_run_of_row, next_run_of_row
from agentbook.base.usage import Usage, read_usage
from agentbook.book.batches.batch import Batch, BatchRow, fields_of
from agentbook.book.cells.run_blocks import replaying_ended
from agentbook.book.reading.outcome import info_of, summary
from agentbook.book.runtime.loop_thread import process_kind
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.journal.reader import read_journal
from agentbook.durable.journal.records import Record, usage_in
from agentbook.durable.runs import storage
from agentbook.durable.runs.children import children_in
from agentbook.durable.runs.liveness import living_holder
from agentbook.durable.runs.pending import waiting_in
from agentbook.durable.runs.retention import made_unsafe_call
from agentbook.durable.runs.snapshots import AGENT_STEP, RunSnapshot
from agentbook.history.run_history import History
from agentbook.jetstream.client.connection import Connection

if TYPE_CHECKING:
    from agentbook import Book

T = TypeVar("T")

_USAGE_OR_CHILD = re.compile(rb'"(usage|child)":')

_READERS = 32
"""How many existing rows are read at once."""

_OTHER_CALLS = "the requests or tool calls that it makes"


async def for_each(items: Collection[T], limit: int, action: Callable[[T], Awaitable[None]]) -> None:
    """Apply `action` to each item in order, in at most `limit` tasks. The first error cancels the others."""
    queue = iter(items)

    async def work() -> None:
        for item in queue:
            await action(item)

    tasks = [asyncio.create_task(work()) for _ in range(min(limit, len(items)))]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()


async def read_existing(book: Book, batch: Batch) -> list[BatchRow]:
    """Check the existing rows against the agent, read those that have ended, and return the rows that are left."""
    connection = book.core.connection
    # In this order, a row's later runs replace its earlier ones.
    owned = sorted(filter(batch.owns, await storage.ids(connection)), key=lambda run: (len(run), run))
    latest = {first_run_of_row(run): run for run in owned}
    for row in batch.rows:
        row.is_new = row.run not in latest
        row.run = latest.pop(row.run, row.run)
    found = [row for row in batch.rows if not row.is_new]
    omitted = list(latest.values())

    runs = await _runs_to_keep(connection, [row.run for row in found])
    if omitted and not any(run.ended for run in runs.values()):  # only the omitted rows can show the earlier code
        runs |= await _runs_to_keep(connection, omitted)
    await _check_inputs(connection, batch, omitted, found)
    changes = await _check_code(book, batch, runs.values())

    async def read(row: BatchRow) -> None:
        row.changed = changes.get(row.run)
        if row.status is not None:  # the calling run has recorded it
            return
        if row.run not in runs:
            row.run = next_run_of_row(row.run)
        elif runs[row.run].ended:
            await read_result(connection, row, runs[row.run])
            batch.tally.count(row, earlier=True)

    await for_each(found, _READERS, read)
    # Interrupted rows come first: the worker declines their queued tasks until they are started here.
    interrupted = {run.run for run in runs.values() if run.status == "running"}
    remaining = [row for row in batch.rows if row.status is None]
    return sorted(remaining, key=lambda row: row.run not in interrupted)


async def _runs_to_keep(connection: Connection, ids: Collection[str]) -> dict[str, RunSnapshot]:
    """Load runs, except the failed ones that can safely start again."""
    runs: dict[str, RunSnapshot] = {}

    async def load(id_: str) -> None:
        run = (await storage.require(connection, id_)).snapshot
        if run.status != "failed" or await _may_have_effects(connection, run):
            runs[id_] = run

    await for_each(ids, _READERS, load)
    return runs


async def _may_have_effects(connection: Connection, run: RunSnapshot) -> bool:
    if run.fork is not None and not run.fork.live:
        return False  # its unsafe calls were pretended
    if run.what == "handler":
        return True  # it may act without its journal
    return await made_unsafe_call(connection, run)


async def _check_code(book: Book, batch: Batch, runs: Collection[RunSnapshot]) -> dict[str, str | None]:
    """Return what has changed since each run started. Raises as `Batch.accept_change`."""
    changes = {run.run: batch.changes_since(run) for run in runs}
    outdated = [run for run in runs if changes[run.run]]
    if outdated and not await _has_results(book.core.connection, runs):
        for run in outdated:
            await storage.change(book.core.connection, run.run, batch.relabeled)
        return {}
    for run in outdated:
        batch.accept_change(run.run, changes[run.run] or "")
    if isinstance(batch.what, WrappedAgent) and batch.what.is_opaque:
        finished = [run for run in runs if run.status == "completed" and not changes[run.run]]
        for id_ in await _with_other_calls(book, batch, batch.what, finished):
            changes[id_] = _OTHER_CALLS
    return changes


async def _has_results(connection: Connection, runs: Iterable[RunSnapshot]) -> bool:
    """Return whether any run has a result or an effect of the earlier code, or is about to have one."""
    for run in runs:
        if run.ended or await _may_have_effects(connection, run):
            return True
        if run.status == "running" and await living_holder(connection, run, wait=False):
            return True
    return False


async def _with_other_calls(
    book: Book, batch: Batch, agent: WrappedAgent, finished: Sequence[RunSnapshot]
) -> list[str]:
    """Return the finished runs whose replay makes a new call. If a sample has none, the others are not replayed."""
    sample = sorted(finished, key=lambda run: run.created)
    if len(sample) > 2:
        # After `keep_old`, the oldest and the newest row come from different code.
        sample = [sample[0], sample[-1]]
    for run in sample:
        new_call = await _new_call(book, agent, run)
        if new_call is None:
            continue
        if new_call != await _new_call(book, agent, run):
            _warn_unchecked(agent, "its requests differ in each execution, for example by a timestamp")
            return []
        batch.accept_change(run.run, _OTHER_CALLS)
        return [other.run for other in finished if await _new_call(book, agent, other) is not None]
    return []


async def _new_call(book: Book, agent: WrappedAgent, run: RunSnapshot) -> str | None:
    async def replay() -> str | None:
        agent.prepare(book.core.redactor)
        run_input = await storage.input_of(book.core.connection, run)
        async with replaying_ended(book, run):
            return await agent.first_new_call(run_input)

    try:
        # In an empty context, because the replay is no part of a run that calls `map`.
        return await asyncio.create_task(replay(), context=Context())
    except Exception as error:  # noqa: BLE001 - user code; finished rows stay readable, for example without an API key
        _warn_unchecked(agent, f"the replay of run {run.run} raised {type(error).__name__}: {error}")
        return None


def _warn_unchecked(agent: WrappedAgent, reason: str) -> None:
    warn(
        f"The finished rows are reused. If `{agent.name}` has changed since, use another name. "
        f"That could not be checked, because {reason}"
    )


async def _check_inputs(
    connection: Connection, batch: Batch, omitted: Sequence[str], found: Sequence[BatchRow]
) -> None:
    new = [row for row in batch.rows if row.is_new]
    if omitted and new and (batch.fork is None or batch.fork.live):
        await _refuse_changed_fields(connection, batch, omitted, found, new)
        if not batch.append:
            await _refuse_edited_rows(connection, batch, omitted)


async def _refuse_changed_fields(
    connection: Connection, batch: Batch, omitted: Sequence[str], found: Sequence[BatchRow], rows: Sequence[BatchRow]
) -> None:
    """Refuse new rows of a new structure if earlier rows are missing: they may be those rows, with another field.

    That happens if the outputs are stored in a new column, or the class of the inputs is edited.
    """
    new = {fields_of(codec.encode(row.input)) for row in rows}
    new -= {fields_of(codec.encode(row.input)) for row in found}
    before = ""
    for run in omitted:
        versioned = await storage.require(connection, run)
        stored = await storage.with_input(connection, versioned.snapshot)
        if stored.status != "purged":  # else its input is gone
            before = fields_of(stored.input)
            new.discard(before)
        if not new:
            return
    if new and before:
        raise OperationRejected(
            f"The inputs of batch {batch.name!r} have other columns, keys or classes than its earlier rows, which "
            f"might run again. Nothing was started.\n  before: {before:.300}\n  now: {min(new):.300}\n"
            "Pass the inputs in their earlier form. To run every row again, use another name.",
            "run_conflict",
        )


async def _refuse_edited_rows(connection: Connection, batch: Batch, omitted: Sequence[str]) -> None:
    """Refuse new rows if an omitted row has made an unsafe call, or still may: one of them may be that row, edited."""
    for name in omitted:
        run = (await storage.require(connection, name)).snapshot
        if run.reserved or await made_unsafe_call(connection, run):
            what = "made unsafe calls"
            advice = ""
        elif run.ended or (isinstance(batch.what, BaseAgent) and batch.what.read_only):
            continue
        else:
            what = "is unfinished"
            advice = ", or cancel that run"
        raise OperationRejected(
            f"The inputs of batch {batch.name!r} omit the row of run {name}, which {what}, and have new "
            "rows. If one of them is that row with another value or type, its work would be done twice. Nothing "
            f"was started.\nPass the earlier rows too, unchanged{advice}. Or, if all new rows are new work, pass "
            "append=True.",
            "run_conflict",
        )


async def read_result(connection: Connection, row: BatchRow, run: RunSnapshot) -> None:
    info = info_of(run)
    row.status = info.status
    row.error = info.cause or info.waiting_for or info.warning
    if info.status == "purged":
        row.error = "The run was purged. To run this input again, use another name."
        return
    if info.ended is not None:
        row.seconds = (datetime.fromisoformat(info.ended) - datetime.fromisoformat(info.created)).total_seconds()
    if info.status == "waiting":
        asked = [summary(item, 200) async for item in waiting_in(connection, run) if item.prompt]
        row.error = "; ".join(asked) or row.error
    unreadable: dict[str, JournalError] = {}
    with storage.unless_unreadable(run.run, unreadable):
        # Only a card lists the tools, for which every record must be decoded.
        matching = None if process_kind() == "kernel" else _USAGE_OR_CHILD
        head = run.step.head or 1  # spares the server a search among the earlier rows
        records = await read_journal(connection, run.run, run.step_name, start=head, matching=matching)
        if matching is None:
            row.tools = Counter(call.name for call in History(records).calls if call.kind in ("tool", "step"))
        usages = await _usages(connection, records)
        tokens = [usage.tokens for usage in usages if usage.tokens is not None]
        costs = [usage.cost for usage in usages if usage.cost is not None]
        row.tokens = int(sum(tokens)) if tokens else None
        row.cost = sum(costs) if costs else None
        if info.status == "completed":
            row.output = await storage.output_of(connection, run)
    if unreadable:
        row.status = "unreadable"
        row.error = str(unreadable[run.run])


async def _usages(connection: Connection, records: Sequence[Record]) -> list[Usage]:
    usages = [read_usage(usage) for usage in map(usage_in, records) if usage]
    for child in children_in(records):
        below = await read_journal(connection, child, AGENT_STEP, matching=_USAGE_OR_CHILD)
        usages += await _usages(connection, below)
    return usages
