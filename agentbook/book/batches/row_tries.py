"""The tries of an agent's rows: which rows are outdated, and the start of their next runs (internals/tries.md)."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextvars import Context
from typing import TYPE_CHECKING

from agentbook.agents.authoring.agents import WrappedAgent
from agentbook.agents.worker.interceptors import store_ledger
from agentbook.base import codec
from agentbook.base.ids import next_run_of_row
from agentbook.book.batches.batch import Batch, BatchRow
from agentbook.book.cells.run_blocks import replaying_ended
from agentbook.book.runtime.core import Core
from agentbook.book.tries import CurrentCode, Message, change_try, next_try, why_outdated
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.journal.payloads import fetch_value
from agentbook.durable.runs import storage
from agentbook.durable.runs.snapshots import Fork, RunSnapshot, Try
from agentbook.jetstream.client.connection import Connection

if TYPE_CHECKING:
    from agentbook import Book

OTHER_CALLS = "requests"
"""The edit of an opaque agent that only its replay shows."""


async def why_row_is_outdated(core: Core, batch: Batch, row: BatchRow, run: RunSnapshot) -> list[str]:
    """Return why a row's run is not what the current code does. An unchanged row that has ended costs no request."""
    code = batch.code
    if code is None or run.status == "purged" or batch.replayed is not None:
        return []
    edits = code.edits_since(run)
    options = _changed_options(run.fork, batch.fork)
    if options:  # it cannot resume with others
        return [*edits, *options]
    is_fixed = run.as_try is not None and bool(run.as_try.fixed)
    if run.ended and not (edits or is_fixed or run.replaced or run.initial_state != code.initial.digest):
        return []
    return await why_outdated(core, run, code, Message(row.input))


def _changed_options(recorded: Fork | None, current: Fork | None) -> list[str]:
    changed: list[str] = []
    if recorded is not None and current is not None:
        if recorded.live != current.live:
            changed.append("live tools")
        if not codec.same(recorded.pretend, current.pretend):
            changed.append("pretended values")
    return changed


def number_of(run: RunSnapshot) -> int:
    """Return the number of the batch's try in which a row's run started."""
    return run.as_try.of_batch if run.as_try else 1


async def prepare_run(core: Core, batch: Batch, code: CurrentCode, row: BatchRow, *, has_failed: bool) -> Try:
    """Give a row the id of the run to start or resume, and return that run's `RunSnapshot.as_try`."""
    as_try = code.first_try()
    previous = row.run
    if row.outdated:
        row.run, as_try = await next_try(core, previous, code, row.outdated)
        row.outdated = ()
    elif has_failed:
        row.run = next_run_of_row(previous)
        as_try = await _restarted(core.connection, previous, row.run, as_try)
    if row.run != previous:
        row.earlier = [*row.earlier, previous]
    return as_try.model_copy(update={"of_batch": batch.number})


async def _restarted(connection: Connection, failed: str, restart: str, fresh: Try) -> Try:
    """Carry a failed try's ledger over. Its own calls stay out: they had no effect, and may be why it has failed."""
    noted = (await storage.require(connection, failed)).snapshot.as_try
    if noted is None or noted.ledger is None:
        return fresh
    await store_ledger(connection, restart, await fetch_value(connection, failed, noted.ledger))
    reset = {"code": fresh.code, "initial_state": None, "fixed": {}, "scores": {}, "superseded": False}
    return noted.model_copy(update=reset)


async def note_scores(core: Core, row: BatchRow) -> None:
    """Store a case's scores with its try. Judging an earlier try again to compare it could cost money."""
    redact = core.redactor.text
    scores = {redact(name): redact(value) if isinstance(value, str) else value for name, value, _ in row.scores}
    if row.as_try is not None and row.as_try.scores != scores:
        await change_try(core.connection, row.run, lambda noted: noted.model_copy(update={"scores": scores}))


async def with_other_calls(book: Book, agent: WrappedAgent, finished: Sequence[RunSnapshot]) -> list[str]:
    """Return the finished runs whose replay makes a new call. If a sample has none, the others are not replayed."""
    sample = sorted(finished, key=lambda run: run.created)
    if len(sample) > 2:
        # After `keep_old` or an interrupt, the oldest and the newest row come from different code.
        sample = [sample[0], sample[-1]]
    for run in sample:
        new_call = await _new_call(book, agent, run)
        if new_call is None:
            continue
        if new_call != await _new_call(book, agent, run):
            _warn_unchecked(agent, "its requests differ in each execution, for example by a timestamp")
            return []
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
