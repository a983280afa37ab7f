"""Reads the calls of a stored run, and converts between their positions and the keys that its journal stores."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import replace
from typing import cast

from agentbook.base.errors import AgentbookError, ResumeHalt, RunHalted
from agentbook.base.ids import AGENT_STEP, root_of, run_of, subject_of
from agentbook.durable.journal.approval_requests import (
    APPROVAL_PREFIX,
    is_restart,
    key_of_approval,
    subject_of_approval,
)
from agentbook.durable.journal.payloads import filled
from agentbook.durable.journal.reader import RecentReads, look_at_journal, read_journal
from agentbook.durable.journal.records import Record
from agentbook.durable.journal.saga_compensation import CallName, CallToUndo, RollbackSummary, report_of, summarize
from agentbook.durable.runs import storage
from agentbook.durable.runs.pending import by_position
from agentbook.durable.runs.pending_items import Waiting
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.history.calls import Call
from agentbook.history.positions import without_approval
from agentbook.history.run_history import History, recorded_calls
from agentbook.jetstream.client.connection import Connection

# The layers that write this advice know only the current turn, and a position depends on the whole journal.
_RESOLVE_ADVICE = re.compile(r"book\.get\('(?P<run>[\w~-]{1,500})'\)\.resolve\('(?P<key>[^'\\]+)'")

_histories = RecentReads[str, tuple[Record | None, History]]()


async def key_at(connection: Connection, run: str, typed: str) -> str:
    """Return the key of the call at a position. Any other reference, such as a key, is returned unchanged."""
    if _is_key(typed, run):
        return typed
    keys = await _keys_by_position(connection, run)
    return keys.get(typed, typed)


async def positions_in(connection: Connection, run: str) -> dict[str, str]:
    """Return, by key, the latest position that leads back to that key when it is pasted into a command."""
    try:
        keys = await _keys_by_position(connection, run)
    except AgentbookError:
        return {}  # the key works too, and a damaged or purged journal must not hide the message
    return {key: position for position, key in keys.items() if _can_be_pasted(position, run)}


async def with_positions(connection: Connection, items: Iterable[Waiting]) -> list[Waiting]:
    """Return pending items whose commands name calls by position. This reads the journals of their runs."""
    positions: dict[str, dict[str, str]] = {}
    shown: list[Waiting] = []
    for item in items:
        names_calls = item.kind in ("halt", "unknown", "approval") or item.unknown
        if names_calls and item.run not in positions:
            positions[item.run] = await positions_in(connection, item.run)
        cause = await advice_with_positions(connection, item.cause)
        shown.append(by_position(replace(item, cause=cause), positions.get(item.run, {})))
    return shown


async def advice_with_positions(connection: Connection, text: str) -> str:
    """Replace the key by the position in a message's advice to resolve a call."""
    advice = _RESOLVE_ADVICE.search(text)
    if advice is None:
        return text
    run, key = advice.groups()
    positions = await positions_in(connection, run)
    return text.replace(advice[0], f"book.get({run!r}).resolve({positions.get(key, key)!r}")


async def show_positions(connection: Connection, error: BaseException) -> None:
    """Apply `advice_with_positions` to the message of a halt, or of each halt in a group."""
    if isinstance(error, ResumeHalt | RunHalted):
        error.args = (await advice_with_positions(connection, error.args[0]),)
    elif isinstance(error, BaseExceptionGroup):
        for inner in cast("BaseExceptionGroup[BaseException]", error).exceptions:  # pyright: ignore[reportUnnecessaryCast]
            await show_positions(connection, inner)


async def rollback_summaries(
    connection: Connection, run: str, step: str = AGENT_STEP, *, position: str = ""
) -> list[RollbackSummary]:
    """Summarize the rollbacks of a run and of its sub-agents, with the positions that the views show.

    Args:
        position: that of the call that has started the run, if the run is itself a sub-agent.
    """
    history = History(await read_journal(connection, run, step))
    prefix = f"{position}/" if position else ""
    summaries = [_rollback_summary(history, prefix)]
    callers = {call.child: call for call in history.calls if call.child}
    for child, call in callers.items():
        summaries += await rollback_summaries(connection, child, position=prefix + call.own_position)
    return summaries


def uncompensated_in(root: History) -> list[str]:
    """Name the calls that the rollbacks of a run and its adopted sub-agents have left, as `SagaAborted` does."""
    summaries: list[RollbackSummary] = []
    for history in root.tree():
        if history.rollbacks:
            summaries.append(_rollback_summary(history, f"{history.parent.position}/" if history.parent else ""))
    return report_of(summaries).uncompensated


def _rollback_summary(history: History, prefix: str) -> RollbackSummary:
    def name_of(planned: CallToUndo) -> CallName:
        own, tool = planned.name
        start = history.event_at(planned.start.seq)
        call = start.call if start else None
        if call and call.kind == "step" and call.within and call.within.kind == "tool":
            tool = f"{call.within.name}/{own.rpartition('/')[2]}"
        if call and tool:
            own = call.own_position
        return CallName(prefix + own, tool)

    return summarize(list(history.records.values()), name_of)


def _is_key(typed: str, run: str) -> bool:
    subject = subject_of(typed, run).removeprefix(APPROVAL_PREFIX)
    return subject.count(".") >= 2 and root_of(run_of(subject)) == root_of(run)


def _can_be_pasted(position: str, run: str) -> bool:
    """Return False for a step whose name would be read as an option or as a key."""
    return not position.startswith("-") and not _is_key(position, run)


async def _keys_by_position(connection: Connection, run: str) -> dict[str, str]:
    keys: dict[str, str] = {}
    snapshot = (await storage.require(connection, run)).snapshot
    _, calls = await read_histories(connection, snapshot)
    for call in calls:
        # While a restart waits for its approval, the call's position leads to that approval.
        approved = subject_of_approval(call.key) if call.status == "open" else key_of_approval(call.key)
        keys[call.position] = approved or call.key
        if approved is not None:
            # A call that waits for its approval has no record of its own yet. Its position is the one to show.
            position = without_approval(call.position)
            known = keys.pop(position, approved)
            keys[position] = approved if is_restart(call.key) else known
    return keys


async def read_histories(
    connection: Connection, snapshot: RunSnapshot, *, large_values: bool = False, shared: bool = False
) -> tuple[list[History], list[Call]]:
    """Read the journals of a run and of its sub-agents. Return their histories, the run's first, and all calls.

    Args:
        shared: extend the histories that the previous such call has returned, which have their large values. Do not
            change them, and expect them to grow at any await.
    """
    run = snapshot.run
    histories: dict[str, History] = {}
    runs = [run]
    for member in runs:  # the list grows during the loop
        if member not in histories:
            step = snapshot.step_name if member == run else AGENT_STEP
            if shared:
                histories[member] = await _shared_history(connection, member, step)
            else:
                records = await read_journal(connection, member, step)
                if large_values:
                    records = [await filled(connection, record) for record in records]
                histories[member] = History(records)
            runs += [call.child for call in histories[member].calls if call.child]
    return list(histories.values()), recorded_calls(histories[run], histories.get)


async def _shared_history(connection: Connection, run: str, step: str) -> History:
    records = await look_at_journal(connection, run, step)
    first = records[0] if records else None
    cache = _histories.of(connection, run)
    if run not in cache or cache[run][0] is not first:
        cache[run] = first, History()
    _, history = cache[run]
    for stored in records[len(history.events) :]:
        record = await filled(connection, stored)
        if record.seq not in history.records:  # otherwise another task has added it
            history.add(record)
    return history
