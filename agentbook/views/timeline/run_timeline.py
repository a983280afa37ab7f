"""`Timeline`: everything that the views know of a run. It displays as a table of calls and processes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from html import escape

from pydantic import JsonValue

from agentbook.durable.journal.records import TERMINAL, Record
from agentbook.history.run_history import History
from agentbook.views import html, words
from agentbook.views.messages import to_json
from agentbook.views.run_facts import RunFacts
from agentbook.views.run_head import HeadBuilder
from agentbook.views.timeline import html as timeline_html
from agentbook.views.timeline import text as timeline_text
from agentbook.views.timeline.outline import RunTree, outline
from agentbook.views.timeline.rows import Row, row_of
from agentbook.views.timeline.table import shortened
from agentbook.views.words import joined, plural

_NOT_JOURNALED = "not journaled: a crash repeats the whole turn"


class Timeline(RunTree):
    """A run as a table, with a row for each call and a column for each process. ``print`` shows it as text."""

    def rows(self) -> list[Row]:
        """Return all rows of the table."""
        return [row_of(line) for line in outline(self)]

    def to_json(self) -> dict[str, JsonValue]:
        """Return the status line, the totals and all rows as plain data."""
        rows: JsonValue = [_plain(row) for row in self.rows()]
        return {"head": to_json(self.head), "totals": to_json(self.history.totals), "rows": rows}

    def to_text(self, *, commands: bool = False) -> str:
        """Return the table as text. With `commands`, show the shell command that answers each open question."""
        head = self.head
        status = joined(head.run, head.agent, head.headline, head.check)
        table = timeline_text.render(shortened(self), commands=commands)
        return f"{status}\n{self.totals}\n\n{table}".rstrip()

    def to_html(self) -> str:
        """Return the status line and the table as a self-contained HTML fragment."""
        return html.figure(f"Run {self.head.run}", self.head.to_html() + self.table_html(), "timeline")

    def table_html(self) -> str:
        """Return the table and its totals, for a figure that has the sheet ``timeline``."""
        bottom = f'<div class="ab-bar ab-quiet">{escape(self.totals)}</div>'
        return timeline_html.render(shortened(self)) + bottom

    @property
    def turns(self) -> int | None:
        """The number of the run's own turns, including one in progress. None for a workflow without model calls."""
        if self.facts.listens or any(call.kind == "model" for call in self.history.calls):
            return self.history.totals.turns or self.facts.step.turns
        return None

    @property
    def totals(self) -> str:
        """The turns, steps, tools, time, usage and records of the run and its sub-agents, on one line."""
        facts = self.facts
        totals = self.history.totals
        parts: list[str] = []
        if facts.fork:
            parts.append(words.fork(facts.fork.of, facts.fork.at))
        turns = self.turns
        if turns:
            parts.append(plural(turns, "turn"))
        if totals.steps and not facts.listens:
            parts.append(plural(totals.steps, "step"))
        if self.head.status == "failed" and facts.step.attempt > 1:  # an attempt that no process has claimed has no row
            parts.append(words.attempt(facts.step.attempt, facts.step.max_attempts))
        if totals.tools:
            parts.append(plural(totals.tools, "tool"))
        if totals.seconds and self.head.word != "running":
            parts.append(words.duration(totals.seconds * 1000))
        parts.append(words.spent(f"{totals.tokens:,.0f}" if totals.tokens else "", totals.cost))
        if facts.step.unjournaled and not totals.records:
            return joined(*parts, _NOT_JOURNALED)
        parts.append(plural(totals.records, "record"))
        if totals.steps and self.history.handovers:
            parts.append(facts.replay_caveat)
        return joined(*parts)

    def __str__(self) -> str:
        return self.to_text()

    def __repr__(self) -> str:
        return f"<timeline of {self.head.run}: {plural(len(self.history.calls), 'call')}>"

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        return {"text/html": self.to_html(), "text/plain": str(self)}


Child = Callable[[str], Timeline | None]
"""Returns a sub-agent's timeline by its run id; None if that run is not known."""


def build(records: Sequence[Record], facts: RunFacts | None = None) -> Timeline:
    """Return the timeline of a whole journal, without its sub-agents."""
    facts = facts or RunFacts()
    return TimelineBuilder(History(records, is_exported=facts.is_exported)).build(facts)


class TimelineBuilder:
    """Builds the timeline of a run again as its `history` grows."""

    def __init__(self, history: History) -> None:
        self.history = history
        self._head = HeadBuilder(history)

    def build(self, facts: RunFacts) -> Timeline:
        """Return the timeline of the records so far."""
        if facts.status in TERMINAL:  # a cancellation writes no record
            self.history.drop_due_retries()
        return Timeline(self._head.build(facts), self.history, facts)


def _plain(row: Row) -> JsonValue:
    return {
        "position": row.position,
        "depth": row.depth,
        "call": row.label,
        "unsafe": row.unsafe,
        "result": row.result,
        "processes": {str(number): mark.text for number, mark in row.cells.items()},
        "notes": [note.text for note in row.notes],
        "time": row.took,
    }
