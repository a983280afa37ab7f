"""The order and the nesting of a timeline's rows.

The outline covers the whole run, so it holds no text. `rows.py` describes only the lines that are shown.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, Literal, Self

from agentbook.durable.journal.records import Claim, Commit, Pause, SagaCompensated, SagaFailed
from agentbook.history.calls import Call, Event
from agentbook.history.run_history import History
from agentbook.views.run_facts import RunFacts
from agentbook.views.run_head import Head

LineKind = Literal["call", "record", "fence", "refused", "attempt", "saga", "parallel"]

_NOTABLE_KINDS = ("stopped", "saga.failed", "saga.compensated", "step.ruling", "key.revoked", "replaced", "timer.fired")


@dataclass(frozen=True, slots=True, repr=False, eq=False)
class RunTree:
    """The data of a `Timeline`. `children` holds the run's direct sub-agents, by run id."""

    head: Head
    history: History
    facts: RunFacts
    children: dict[str, Self] = field(default_factory=dict[str, Any])

    def adopt(self, child: Callable[[str], Self | None]) -> Self:
        """Look up the sub-agents at every depth, link them to the calls that started them, and return this run."""
        seen = {self.facts.run}
        for part in self.tree():
            part.children.clear()
            for call in part.history.calls:
                if call.child is None or call.child in seen:
                    continue
                seen.add(call.child)
                below = child(call.child)
                if below is not None:
                    part.history.adopt(call, below.history)
                    part.children[call.child] = below
        return self

    def tree(self) -> Iterator[Self]:
        """Yield this run, and then its sub-agents at every depth."""
        yield self
        for child in self.children.values():
            yield from child.tree()


@dataclass(slots=True, eq=False)
class Line:
    """A call, a notable record, or the heading of the lines `below` it.

    Attributes:
        timeline: that of the run or sub-agent to which the line belongs.
        event: the line's first event. For a refused write, the claim of the process that tried it.
        previous: the latest event before it in the same task. A safe step records no start, and began after this.
        turn: the turn of the root run.
    """

    kind: LineKind
    timeline: RunTree
    event: Event
    previous: Event | None = None
    below: list[Line] = field(default_factory=list["Line"])
    depth: int = 0
    turn: int = 1

    @property
    def call(self) -> Call | None:
        return self.event.call if self.kind == "call" else None

    @property
    def is_incident(self) -> bool:
        """True if a shortened table should keep this line."""
        if self.call is None:
            return self.kind in ("fence", "refused", "attempt") or isinstance(self.event.record, SagaFailed)
        return self.call.status != "completed"


def outline(timeline: RunTree) -> list[Line]:
    """Return the lines of a run and of its sub-agents, from top to bottom."""
    lines = list(_flattened(_Tree(timeline).lines, 0, set()))
    turn = 1
    for line in lines:
        if line.timeline is timeline:
            own_turn = line.call.turn if line.call else line.event.record.iteration + 1
            turn = max(turn, own_turn)
        line.turn = turn
    return lines


def _flattened(lines: list[Line], depth: int, listed_runs: set[str]) -> Iterator[Line]:
    for line in lines:
        if line.kind == "parallel" and len({_lane(member.event) for member in line.below}) < 2:
            yield from _flattened(line.below, depth, listed_runs)
            continue
        line.depth = depth
        yield line
        child = line.call.child if line.call else None
        if child is not None and child in line.timeline.children and child not in listed_runs:
            listed_runs.add(child)
            line.below += _Tree(line.timeline.children[child]).lines
        if line.below:
            yield from _flattened(line.below, depth + 1, listed_runs)


class _Tree:
    """Nests the lines of one run."""

    def __init__(self, timeline: RunTree) -> None:
        self.lines: list[Line] = []
        self._timeline = timeline
        self._history = history = timeline.history
        self._retried = {claim.iteration for claim in history.claims.by_id.values() if claim.attempt > 1}
        self._of_call: dict[Call, Line] = {}
        self._groups: dict[object, Line] = {}
        self._newest_of_task: dict[tuple[int, ...], Event] = {}
        self._before_fan_out: dict[object, Event | None] = {}
        self._newest: Event | None = None
        self._refused = {refused.claim for refused in timeline.facts.refused}
        for event in history.events:
            self._add(event)
        for claim in history.claims.by_id.values():  # those that no other claim has fenced, as after a cancellation
            self._add_refusal(claim, self.lines)

    def _add(self, event: Event) -> None:
        call = event.call
        if event.hidden:
            return
        if call is None:
            self._add_record(event)
        elif call not in self._of_call:
            self._add_call(call, event)
        self._newest = event
        branch = call.branch if call else ()
        self._newest_of_task[branch] = event

    def _add_call(self, call: Call, event: Event) -> None:
        line = Line("call", self._timeline, event, self._previous(call.branch))
        fan_out = _fan_out(event)
        if fan_out is not None:
            line.previous = self._before_fan_out.setdefault(fan_out, line.previous)
        self._of_call[call] = line
        siblings = self._siblings(call, event)
        if call.saga is not None:
            siblings = self._group("saga", (event.turn, call.saga), event, siblings)
        if fan_out is not None:
            siblings = self._group("parallel", fan_out, event, siblings)
        elif call.branch and call.kind not in ("model", "tool"):
            if not siblings or not _runs_beside(event, siblings[-1]):
                siblings.append(Line("parallel", self._timeline, event))
            siblings = siblings[-1].below
        siblings.append(line)

    def _add_record(self, event: Event) -> None:
        record = event.record
        siblings = self._top(event)
        if isinstance(record, Claim):
            before = self._history.claims.claim_before(record)
            if before is not None and _was_fenced(before, record, self._history):
                siblings.append(Line("fence", self._timeline, event))
                self._add_refusal(before, siblings)
        if _is_notable(event, self._history):
            saga = self._groups.get((event.turn, self._saga_of(event)))
            if saga:
                siblings = saga.below
            siblings.append(Line("record", self._timeline, event, self._newest))

    def _add_refusal(self, claim: Claim, siblings: list[Line]) -> None:
        if claim.claim in self._refused:
            self._refused.remove(claim.claim)
            event = self._history.event_at(claim.seq)
            assert event is not None, "the claim has been read"
            siblings.append(Line("refused", self._timeline, event))

    def _saga_of(self, event: Event) -> str | None:
        if isinstance(event.record, SagaFailed):
            return event.record.saga
        if isinstance(event.record, SagaCompensated):
            start = self._history.event_at(event.record.of)
            if start and start.call:
                return start.call.saga
        return None

    def _siblings(self, call: Call, event: Event) -> list[Line]:
        if call.within in self._of_call:
            return self._of_call[call.within].below
        return self._top(event)

    def _top(self, event: Event) -> list[Line]:
        if event.record.iteration in self._retried:
            return self._group("attempt", event.turn, event, self.lines)
        return self.lines

    def _group(self, kind: LineKind, key: object, event: Event, siblings: list[Line]) -> list[Line]:
        if key not in self._groups:
            self._groups[key] = Line(kind, self._timeline, event)
            siblings.append(self._groups[key])
        return self._groups[key].below

    def _previous(self, branch: tuple[int, ...]) -> Event | None:
        if not branch:
            return self._newest
        of_ancestors = (self._newest_of_task.get(branch[:length]) for length in range(len(branch) + 1))
        return max(filter(None, of_ancestors), key=lambda event: event.at, default=None)


def _fan_out(event: Event) -> object:
    """Identify the `run.parallel` that has made a step, within its claim; None for other calls."""
    first_step = getattr(event.record, "parallel", None)
    if not first_step:
        return None
    return event.claim, first_step


def _lane(event: Event) -> object:
    """Return a value that calls share if they run one after another."""
    if _fan_out(event):
        return event.name
    return event.call.branch if event.call else None


def _runs_beside(event: Event, group: Line) -> bool:
    if group.kind != "parallel" or _fan_out(group.event):
        return False
    return getattr(event.record, "fan_outs", [])[:1] == getattr(group.event.record, "fan_outs", [])[:1]


def _was_fenced(before: Claim, claim: Claim, history: History) -> bool:
    last = history.records[history.seq_of(history.number_of(claim.seq) - 1)]
    return before.claim not in history.claims.endings and last.kind != "stopped"


def _is_notable(event: Event, history: History) -> bool:
    """Return whether a record that belongs to no call says something that the rows of the calls do not."""
    record = event.record
    match record:
        case Claim():
            before = history.claims.claim_before(record)
            ending = history.claims.endings.get(before.claim) if before else None
            return record.claim in history.claims.changed_code or (ending is not None and _is_notable_ending(ending))
        case Commit() | Pause():
            return _is_notable_ending(record)
        case _:
            return record.kind in _NOTABLE_KINDS


def _is_notable_ending(ending: Commit | Pause) -> bool:
    if isinstance(ending, Pause):
        return ending.over is not None or ending.reason not in ("sleep", "question")
    return ending.action in ("fail", "abort") or (ending.wait is not None and ending.wait.until is not None)
