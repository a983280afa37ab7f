"""Reads the steers and stops of the runs before a try or a fork, for `views/chat/left_out.py`."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING

from agentbook import views
from agentbook.base import codec
from agentbook.base.errors import AgentbookError
from agentbook.base.ids import try_id, try_number
from agentbook.book.reading.earlier_versions import with_earlier_versions
from agentbook.durable.journal.reader import read_journal
from agentbook.durable.runs import storage
from agentbook.durable.runs.pending_items import Waiting
from agentbook.durable.runs.snapshots import Fork, RunSnapshot
from agentbook.history.exchanges import by_message
from agentbook.history.run_history import History
from agentbook.history.stored_calls import with_positions
from agentbook.jetstream.client.connection import Connection
from agentbook.reuse.earlier_runs import load_calls
from agentbook.reuse.try_ledger import Ledger

if TYPE_CHECKING:
    from agentbook.views.chat.left_out import EarlierRun


async def earlier_runs(connection: Connection, run: RunSnapshot) -> list[EarlierRun]:
    """Return the runs before a try or a fork in which the user has intervened, the newest first.

    A steer counts in all of them. A stop counts only in the nearest, and a follow-up only in the previous try.
    """
    is_fork = run.fork is not None and run.fork.of is not None
    kinds = {"steer", "stop"} if is_fork else {"steer", "stop", "follow-up"}
    found: list[EarlierRun] = []
    later = run
    while True:
        earlier = await _run_before(connection, later)
        if earlier is None:
            return found
        history = await _history(connection, earlier)
        items = [item for item in views.left_out.interventions_in(history) if item.kind in kinds]
        if not earlier.ended:  # a message can be withdrawn until a model has replied to it
            replied = max((event.seq for event in history.events if event.is_reply), default=0)
            items = [item for item in items if item.kind == "stop" or item.seq < replied]
        items = [replace(item, is_recent=later is run) for item in items]
        name = "A run before the original" if is_fork else f"Try {try_number(earlier.run)}"
        copied_to = 0
        if later is run and run.fork is not None and is_fork:
            name = "The original"
            copied_to = _copied_to(run.fork, history)
        if items:
            found.append(views.left_out.EarlierRun(name, by_message(history.calls), items, copied_to))
        kinds = {"steer"}
        later = earlier


def _copied_to(fork: Fork, original: History) -> int:
    """Return `EarlierRun.copied_to`. The point may be inside a sub-agent, or be a message that the fork drops."""
    for call in original.calls:
        if fork.at is not None and f"{fork.at}/".startswith(f"{call.position}/"):
            has_value = fork.change != codec.digest([])
            return call.seqs[0] if has_value else call.seqs[0] - 1
    return 0


async def _run_before(connection: Connection, run: RunSnapshot) -> RunSnapshot | None:
    """Return a fork's original, or the nearest try that is not purged, unless no earlier try has a veto."""
    ids: list[str] = []
    if run.fork is not None and run.fork.of is not None:
        ids = [] if run.fork.from_file else [run.fork.of]
    elif run.as_try is not None:
        ledger = await load_calls(connection, run.run, run.as_try.ledger, Ledger)
        if ledger.veto is not None:
            ids = [try_id(run.run, number) for number in reversed(range(1, try_number(run.run)))]
    for id_ in ids:
        current = await storage.load(connection, id_)
        if current is not None and current.snapshot.status != "purged":
            return current.snapshot
    return None


async def _history(connection: Connection, run: RunSnapshot) -> History:
    return History(await read_journal(connection, run.run, run.step_name))


async def with_warnings(connection: Connection, items: Iterable[Waiting]) -> list[Waiting]:
    """Return pending items whose approvals say which steers and stops their run has left out."""
    warnings: dict[str, str] = {}
    shown: list[Waiting] = []
    for item in items:
        if item.kind != "approval":
            shown.append(item)
            continue
        if item.run not in warnings:
            warnings[item.run] = await _warning(connection, item.run)
        shown.append(replace(item, warning=warnings[item.run]))
    return shown


async def _warning(connection: Connection, run_id: str) -> str:
    try:
        run = (await storage.require(connection, run_id)).snapshot
        earlier = await earlier_runs(connection, run)
        if not earlier:
            return ""
        history = await _history(connection, run)
    except AgentbookError:  # a damaged journal must not hide the approval
        return "The earlier runs could not be read. This run may lack a steer or a stop that they had."
    return views.left_out.for_approval(views.left_out.left_out(run, history, earlier))


async def for_user(connection: Connection, items: Iterable[Waiting]) -> list[Waiting]:
    """Return pending items with their positions and warnings. This reads whole journals."""
    items = await with_earlier_versions(connection, items)
    return await with_warnings(connection, await with_positions(connection, items))
