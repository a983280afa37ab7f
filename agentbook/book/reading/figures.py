"""The figures that a list of runs reads from their journals. A run's card derives them in the same way.

A snapshot counts commits, of which another library's agent writes one for a whole answer. It does not say what a
rollback has left either. So a list reads the journals of the rows that it shows, and of no others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from pydantic import JsonValue

from agentbook import views
from agentbook.base.errors import RunEnded, RunNotFound
from agentbook.base.ids import AGENT_STEP
from agentbook.durable.journal.reader import read_journal
from agentbook.durable.journal.records import Commit, InputPlaced, Record
from agentbook.durable.runs import storage
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.history.run_history import History, link_sub_agents
from agentbook.jetstream.client.connection import Connection

if TYPE_CHECKING:
    from agentbook.views.run_facts import RunFigures


class FigureReader:
    """Reads the figures of one run. Each read after the first fetches only the new records."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._histories: dict[str, History] = {}

    async def read(self, run: RunSnapshot) -> RunFigures | None:
        """Return the current figures, or None if the run is purged or unreadable."""
        if run.status == "purged":
            return None
        with storage.unless_unreadable(run.run), suppress(RunEnded):
            await self._catch_up(run.run, run.step_name)
            return await asyncio.to_thread(self._figures, run)
        return None

    async def _catch_up(self, run: str, step: str) -> None:
        history = self._histories.setdefault(run, History())
        start = next(reversed(history.records), 0) + 1
        records = await read_journal(self._connection, run, step, start=start)
        await asyncio.to_thread(_add_all, history, records)  # a long journal would delay this loop's heartbeats
        for child in {call.child for call in history.calls if call.child}:
            await self._catch_up(child, AGENT_STEP)

    def _figures(self, run: RunSnapshot) -> RunFigures:
        history = self._histories[run.run]
        link_sub_agents(history, self._histories.get)
        timeline = views.run_timeline.TimelineBuilder(history).build(views.run_facts.facts_of(run))
        totals = history.totals
        return views.run_facts.RunFigures(
            turns=timeline.turns,
            tokens=None if totals.tokens is None else int(totals.tokens),
            cost=totals.cost,
            warning=timeline.head_of_tree().check,
            follow_up=_latest_follow_up(history),
        )


async def figures_of(connection: Connection, runs: Sequence[str]) -> dict[str, RunFigures]:
    """Read the figures of runs, by id. A run that is gone or unreadable has none."""
    found: dict[str, RunFigures] = {}
    for name in runs:
        with storage.unless_unreadable(name), suppress(RunNotFound):
            run = (await storage.require(connection, name)).snapshot
            figures = await FigureReader(connection).read(run)
            if figures is not None:
                found[name] = figures
    return found


def _add_all(history: History, records: Sequence[Record]) -> None:
    for record in records:
        history.add(record)


def _latest_follow_up(history: History) -> JsonValue:
    """Return the last message that has started an answer. A steer does so if it arrives between two answers."""
    latest = None
    is_between_answers = False
    for event in history.events:
        record = event.record
        if isinstance(record, Commit) and record.reason == "answered":
            is_between_answers = True
        elif isinstance(record, InputPlaced) and not (event.call and event.call.is_withdrawn):
            if is_between_answers or record.mode == "follow_up":
                latest = record.content
            is_between_answers = False
    return latest
