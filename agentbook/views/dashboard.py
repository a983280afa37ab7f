"""The runs of a book at a glance: which there are, how each stands, what waits for a person.

Ages are not in it: a saved notebook would go on saying them. What is live computes them from when a run began.

The messages between a dashboard and the widget that shows it.

| from the widget | answer |
|---|---|
| ``{type: "snapshot", id}`` when a view opens | ``{type: "snapshot", id, dashboard}`` |
| ``{type: "more", id}`` to see more runs | none of its own: a change follows |
| ``{type: "open", id, run}`` when a run is chosen | ``{type: "opened", id, model}``: the model of its timeline |
| any of them, in vain | ``{type: "error", id, message}`` |

Without being asked, to every view: ``{type: "runs", lines, order, more, headline, alarm}``: `lines` replace
or add those runs, and `order` says which are shown. It says what *is*, so that one message too many does no harm.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from pydantic import JsonValue
from pydantic_core import to_jsonable_python

from agentbook.runs.snapshots import TERMINAL, RunSnapshot
from agentbook.views import tables
from agentbook.views.timeline import Message, left_to_check
from agentbook.views.untrusted_text import sentence, visible
from agentbook.views.words import instant, plural, waiting

GONE = "the server is gone, trying again"
"""What every view says while there is no connection."""

NO_RUNS = "no runs yet · %%turn AGENT in a cell begins one"

SIGNS: dict[str, str] = {
    "running": "●", "waiting": "◌", "halted": "!", "rolling_back": "↩",
    "completed": "✓", "failed": "✗", "cancelled": "⊘", "aborted": "✗", "purged": "·",
}  # fmt: skip
"""A sign for each status, so that none is told by its colour alone."""

_COLUMNS = ("RUN", "AGENT", "STATUS", "STARTED", "ROUNDS", "TOKENS", "WAITS FOR, OR WHY")
_WORDS = {"rolling_back": "rolling back"}
_LONGEST = 160


@dataclass(frozen=True, slots=True)
class RunLine:
    """One run.

    Attributes:
        created: when it was started (RFC 3339).
        ended: when it ended, or None.
        turns: iterations that ended.
        tokens: what its models and those of its sub-agents reported so far; None if nothing, or not counted yet.
        told: what it waits for, why it stands or failed, or what to check; empty if there is nothing to say.
        person: it waits for a person: an answer, an approval, the outcome of a call.
    """

    run: str
    agent: str
    status: str
    created: str
    turns: int
    ended: str | None = None
    title: str | None = None
    tokens: int | None = None
    told: str = ""
    person: bool = False

    @property
    def standing(self) -> str:
        """Its sign and status, for people."""
        return f"{SIGNS.get(self.status, '·')} {_WORDS.get(self.status, self.status)}"


@dataclass(frozen=True, slots=True)
class Dashboard:
    """What a book's runs look like now.

    Attributes:
        lines: the newest runs, the newest first.
        more: runs that are not among them.
        counts: how many runs have each status.
        people: how many of them wait for a person.
        gone: there is no connection to the server.
    """

    lines: tuple[RunLine, ...] = ()
    more: int = 0
    counts: dict[str, int] = field(default_factory=dict[str, int])
    people: int = 0
    gone: bool = False

    @property
    def headline(self) -> str:
        """How many runs stand how."""
        parts = [f"{count:,} {_WORDS.get(status, status)}" for status in SIGNS if (count := self.counts.get(status))]
        return " · ".join(parts) if parts else NO_RUNS

    @property
    def alarm(self) -> str:
        """What is to be done, or is wrong; empty if nothing is."""
        if self.gone:
            return GONE
        waits = "waits" if self.people == 1 else "wait"
        return f"{self.people:,} {waits} for a person: %pending" if self.people else ""

    def to_json(self) -> dict[str, JsonValue]:
        """Everything a front end needs to show it."""
        return {
            "lines": [line_to_json(each) for each in self.lines], "more": self.more, "headline": self.headline,
            "alarm": self.alarm,
        }  # fmt: skip

    def __str__(self) -> str:
        more = [f"… {plural(self.more, 'run')} more: book.runs(limit=…)"] if self.more else []
        table = [tables.text(_COLUMNS, [_cells(each) for each in self.lines])] if self.lines else []
        head = " · ".join(filter(None, ("runs", self.headline, self.alarm)))
        return "\n".join([head, *table, *more])

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        more = f"… {plural(self.more, 'run')} more: book.runs(limit=…)" if self.more else ""
        rows = [_cells(each) for each in self.lines]
        columns = [column.lower() for column in _COLUMNS]
        shown = tables.html("runs", self.headline, columns, rows, alarm=self.alarm, note=more)
        return {"text/html": shown, "text/plain": str(self)}


def line_of(run: RunSnapshot, tokens: int | None = None) -> RunLine:
    """One run of a dashboard, from its snapshot."""
    run = run.shown
    steps = run.steps
    waits = {name: waiting(step) for name, step in steps.items() if step.status == "waiting"}
    halts = [step.halt.partition("\n")[0] for step in steps.values() if step.status == "halted" and step.halt]
    final = run.final
    why = f"{final.error.type}: {final.error.message}" if final and final.error else (final and final.reason) or ""
    told = "; ".join(halts or [until if len(steps) == 1 else f"{name} {until}" for name, until in waits.items()])
    told = told or why or left_to_check(run)
    asks = any(step.status == "waiting" and step.wait is not None and step.wait.questions for step in steps.values())
    return RunLine(
        run=run.run,
        agent=visible(run.type, 80),
        status=run.status,
        created=run.created,
        turns=sum(step.turns for step in steps.values()),
        ended=final.at if final is not None and run.ended else None,
        title=visible(run.title, 80) if run.title else None,
        tokens=tokens,
        told=sentence(told, _LONGEST) if told else "",
        person=not run.ended and (run.status == "halted" or asks),
    )


def dashboard(runs: Sequence[RunLine], limit: int, *, gone: bool = False) -> Dashboard:
    """What is shown of these runs.

    Args:
        runs: all of them, in any order.
        limit: how many are shown: those that wait for a person first, then those under way, then the newest.
        gone: there is no connection.
    """
    shown = sorted(runs, key=lambda line: line.created, reverse=True)
    if len(shown) > limit:
        # The newest come first, but what needs somebody is never hidden behind them.
        first = sorted(shown, key=_urgency)[:limit]
        shown = sorted(first, key=lambda line: line.created, reverse=True)
    counts = Counter(line.status for line in runs)
    people = sum(line.person for line in runs)
    return Dashboard(tuple(shown), max(len(runs) - limit, 0), dict(counts), people, gone)


def line_to_json(line: RunLine) -> dict[str, JsonValue]:
    """A run, for the front end."""
    fields: dict[str, JsonValue] = to_jsonable_python(line)
    return {"standing": line.standing, **{name: value for name, value in fields.items() if value is not None}}


def changed(old: Dashboard, new: Dashboard) -> list[RunLine]:
    """The runs that stand otherwise than they did, or were not shown."""
    before = {line.run: line for line in old.lines}
    return [line for line in new.lines if before.get(line.run) != line]


def order(shown: Dashboard) -> list[str]:
    """The ids of the runs that are shown, in their order."""
    return [line.run for line in shown.lines]


def _urgency(line: RunLine) -> int:
    return 0 if line.person else 2 if line.status in TERMINAL else 1


def _cells(line: RunLine) -> tuple[str, ...]:
    name = f"{line.run} ({line.title})" if line.title else line.run
    tokens = "" if line.tokens is None else f"{line.tokens:,}"
    return name, line.agent, line.standing, instant(line.created), str(line.turns), tokens, line.told


def snapshot(shown: Dashboard, request: str) -> Message:
    """The answer to a view that opens."""
    return {"type": "snapshot", "id": request, "dashboard": shown.to_json()}


def change(old: Dashboard, new: Dashboard) -> Message | None:
    """What every view needs to show a newer dashboard; None if it shows the same."""
    if old == new:
        return None
    lines = [line_to_json(each) for each in changed(old, new)]
    return {
        "type": "runs", "lines": [*lines], "order": [*order(new)], "more": new.more, "headline": new.headline,
        "alarm": new.alarm,
    }  # fmt: skip


def opened(request: str, model: str) -> Message:
    """The answer to a view in which a run was chosen."""
    return {"type": "opened", "id": request, "model": model}
