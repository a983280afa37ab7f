"""The lines of a timeline: the story of a run (`history/story.py`), with headings.

The outline covers the whole run, so it holds no text. `rows.py` describes only the lines that are shown.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any, Literal, Self

from agentbook.durable.journal.records import Claim, Commit, Pause, SagaFailed
from agentbook.history.calls import Call, Event, Execution
from agentbook.history.processes import Handover
from agentbook.history.run_history import History
from agentbook.history.story import Moment, compensated_call, story_of
from agentbook.views.run_facts import RunFacts
from agentbook.views.run_head import Head, with_sub_agents
from agentbook.views.words import IN_GRACE_PERIOD

LineKind = Literal["call", "record", "fence", "refused", "attempt", "saga", "parallel"]

REMARKS = ("record", "fence", "refused")

_NOTABLE_KINDS = ("stopped", "saga.failed", "saga.compensated", "step.ruling", "key.revoked", "replaced", "timer.fired")


@dataclass(frozen=True, slots=True, repr=False, eq=False)
class RunTree:
    """The data of a `Timeline`. `children` holds the run's direct sub-agents, by run id."""

    head: Head
    history: History
    facts: RunFacts
    children: dict[str, Self] = field(default_factory=dict[str, Any])

    def adopt(self, child: Callable[[str], Self | None]) -> Self:
        """Link the sub-agents, and return this run with the status line of the whole tree."""
        self.link(child)
        return replace(self, head=self.head_of_tree())

    def head_of_tree(self) -> Head:
        """Return the run's own status line, with the warnings that need the histories of its sub-agents."""
        return with_sub_agents(self.head, self.history, self.facts)

    def link(self, child: Callable[[str], Self | None]) -> Self:
        """Look up the sub-agents at every depth, link them to the calls that started them, and return this run."""
        seen = {self.facts.run}
        for part in self.tree():
            part.children.clear()
            for call in part.history.calls:
                if call.child is None or call.child in seen:
                    continue
                seen.add(call.child)
                below = child(call.child)
                if below is None:
                    continue
                # Only the root's snapshot has the request to stop or to pause.
                if self.head.word in IN_GRACE_PERIOD and below.head.word == "running":
                    below = replace(below, head=replace(below.head, word=self.head.word))
                part.history.adopt(call, below.history)
                part.children[call.child] = below
        return self

    def story(self, since: int = 0) -> list[Moment]:
        """Return `story_of` the run, with the refused writes that its book has heard of."""
        return story_of(self.history, list(_refusals(self)), since)

    def tree(self) -> Iterator[Self]:
        """Yield this run, and then its sub-agents at every depth."""
        yield self
        for child in self.children.values():
            yield from child.tree()


@dataclass(slots=True, eq=False)
class Line:
    """An execution of a call, a notable record, or the heading of the lines `below` it.

    Attributes:
        timeline: that of the run or sub-agent to which the line belongs.
        event: the line's first event. For a refused write, the claim of the process that tried it.
        turn: the turn of the root run.
        group: what the lines below a heading have in common. For a saga, that is its name.
        handover: what a fence stands for.
        failures: as in `Moment`.
        is_top: whether it is below no other line, and does not continue a group of concurrent calls.
    """

    kind: LineKind
    timeline: RunTree
    event: Event
    below: list[Line] = field(default_factory=list["Line"])
    depth: int = 0
    turn: int = 1
    group: object = None
    handover: Handover | None = None
    failures: int = 0
    is_top: bool = False

    @property
    def execution(self) -> Execution | None:
        return self.event.execution if self.kind == "call" else None

    @property
    def call(self) -> Call | None:
        return self.event.call if self.kind == "call" else None

    @property
    def is_incident(self) -> bool:
        """True if a shortened table should keep this line."""
        if self.execution is None:
            return self.kind in ("fence", "refused", "attempt") or isinstance(self.event.record, SagaFailed)
        return self.execution.as_call().status != "completed"


def outline(timeline: RunTree, since: int = 0, turn: int = 1) -> list[Line]:
    """Return the lines of a run and of its sub-agents, from top to bottom.

    Args:
        since: as for `story_of`.
        turn: that of the line before `since`.
    """
    lines: list[Line] = []
    for top in _Tree(timeline, since).lines:
        first, *rest = _flattened([top], 0)
        first.is_top = True
        lines += [first, *rest]
    for line in lines:
        if line.timeline is timeline:
            own_turn = line.call.turn if line.call else line.event.record.iteration + 1
            turn = max(turn, own_turn)
        line.turn = turn
    return lines


def _flattened(lines: list[Line], depth: int) -> Iterator[Line]:
    for line in lines:
        if line.kind == "parallel" and len({_lane(member.event) for member in line.below if member.call}) < 2:
            yield from _flattened(line.below, depth)
            continue
        line.depth = depth
        yield line
        if line.below:
            yield from _flattened(line.below, depth + 1)


class _Tree:
    """Nests the lines of a story. A heading covers only consecutive lines, so it never changes their order."""

    def __init__(self, timeline: RunTree, since: int) -> None:
        self.lines: list[Line] = []
        self._root = timeline
        self._parts = {part.history: part for part in timeline.tree()}
        self._below: dict[Call | None, list[Line]] = {None: self.lines}
        self._last_siblings: dict[Call | None, list[Line]] = {}
        self._retried: set[tuple[History, int]] = set()
        story = timeline.story(since)
        for history in {moment.history for moment in story}:
            claims = history.claims.by_id.values()
            self._retried.update((history, claim.iteration) for claim in claims if claim.attempt > 1)
        for moment in story:
            is_quoted = moment.call is not None and moment.history.is_quoted_by_halt(moment.call)
            if moment.history in self._parts and not is_quoted:
                self._add(moment)

    def _add(self, moment: Moment) -> None:
        event = moment.event
        part = self._parts[moment.history]
        if moment.execution is not None:
            line = Line("call", part, event, failures=moment.failures)
            self._below[moment.execution.call] = line.below
            self._siblings(moment).append(line)
        elif moment.handover is not None:
            if moment.handover.ended != "released":
                self._siblings(moment).append(Line("fence", part, event, handover=moment.handover))
        elif moment.refused_after is not None:
            self._last_siblings.pop(moment.under, None)  # it opens no heading, and later lines must follow it
            self._below[moment.under].append(Line("refused", part, event))
        elif event.call is None and _is_notable(event, moment.history):
            self._siblings(moment).append(Line("record", part, event, failures=moment.failures))

    def _siblings(self, moment: Moment) -> list[Line]:
        """Return the list that a moment's line joins, and open the headings above it."""
        under = moment.under
        event = moment.event
        call = moment.call
        siblings = self._below[under]
        is_own = moment.history is self._root.history
        if under is not None:
            is_own = under.child == event.record.run
        if call is None and not is_own:
            return self._last_siblings.get(under, siblings)  # its own headings would interrupt those around it
        if is_own and (moment.history, event.record.iteration) in self._retried:
            siblings = self._group("attempt", event.turn, moment, siblings)
        saga = _saga_of(moment)
        if saga is not None:
            siblings = self._group("saga", saga, moment, siblings)
        tasks = _concurrent_tasks(event) if call else None
        if tasks is not None:
            siblings = self._group("parallel", tasks, moment, siblings)
        self._last_siblings[under] = siblings
        return siblings

    def _group(self, kind: LineKind, group: object, moment: Moment, siblings: list[Line]) -> list[Line]:
        """Continue the last heading if only remarks have followed it, or else open a new one."""
        end = len(siblings)
        while end and siblings[end - 1].kind in REMARKS:
            end -= 1
        if end and (siblings[end - 1].kind, siblings[end - 1].group) == (kind, group):
            siblings[end - 1].below += siblings[end:]
            del siblings[end:]
        else:
            siblings.append(Line(kind, self._parts[moment.history], moment.event, group=group))
        return siblings[-1].below


def _refusals(timeline: RunTree) -> Iterator[Moment]:
    """Yield the refused writes of a run and its sub-agents. One whose place is unknown comes last."""
    for part in timeline.tree():
        for refused in part.facts.refused:
            claim = part.history.claims.by_id.get(refused.claim)
            event = part.history.event_at(claim.seq) if claim else None
            if event is not None:
                after = math.inf if refused.after is None else refused.after
                yield Moment(part.history, event, None, refused_after=after)


def _saga_of(moment: Moment) -> str | None:
    """Return the innermost saga around a call, or the one that a record rolls back."""
    record = moment.event.record
    if isinstance(record, SagaFailed):
        return record.saga
    call = moment.call or compensated_call(moment)
    if call is None:
        return None
    enclosing: list[str] = vars(call.events[0].record).get("within") or []
    if call.saga is None and call.within is None and enclosing:
        return enclosing[-1]
    return call.saga


def _concurrent_tasks(event: Event) -> object:
    """Return a value that the calls of one fan-out share; None for a call outside of any."""
    call = event.call
    fan_out = _fan_out(event)
    if fan_out is None and call and call.branch and call.kind not in ("model", "tool"):
        fan_outs: list[str] = getattr(event.record, "fan_outs", None) or []
        return fan_outs[:1]
    return fan_out


def _fan_out(event: Event) -> object:
    """Identify the `run.parallel` that has made a step, within its claim; None for other calls."""
    first_step = vars(event.record).get("parallel")
    if not first_step:
        return None
    return event.claim, first_step


def _lane(event: Event) -> object:
    """Return a value that calls share if they run one after another."""
    if _fan_out(event):
        return event.name
    return event.call.branch if event.call else None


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
