"""The story of a run and its sub-agents: the one order in which `Run.calls` and all views tell what happened.

All runs share one stream, so `seq` orders the records of the whole tree (internals/notebook.md, The story of a run).
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby, pairwise
from operator import attrgetter
from typing import NamedTuple

from agentbook.durable.journal.records import Commit, SagaCompensated, SagaFailed, StepRuling
from agentbook.history.calls import Call, Event, Execution
from agentbook.history.executions import is_shown
from agentbook.history.processes import Handover
from agentbook.history.run_history import History, link_sub_agents

_SEQ = attrgetter("event.record.seq")
_PLACE = attrgetter("place")
# The loops over all events compare kinds, because `isinstance` is slow for pydantic models.
_OF_ROLLBACK = ("saga.failed", "saga.compensated")

_MOST_FAILURES = 3
"""The number of equal failures in a row that are shown one by one."""


class Moment(NamedTuple):
    """An event at its place in the story.

    Attributes:
        history: that of the run or sub-agent that has recorded the event.
        under: the call under which it is nested: that of a sub-agent, or one that encloses its call.
        execution: the one whose row stands here. None for its later events, and for events without a call.
        handover: the change of holder whose line stands here. `event` is then the new claim.
        refused_after: for a refused write, the last sequence before it. `event` is then the fenced claim.
        failures: for the last of many equal failures, which stands for all of them, their number.
    """

    history: History
    event: Event
    under: Call | None
    execution: Execution | None = None
    handover: Handover | None = None
    refused_after: float | None = None
    failures: int = 0

    @property
    def call(self) -> Call | None:
        """The call of `execution`."""
        return self.execution.call if self.execution else None

    @property
    def place(self) -> float:
        """The sequence of the record. A refused write has none, and lies between two."""
        return self.event.seq if self.refused_after is None else self.refused_after + 0.5


def story_of(history: History, refusals: Sequence[Moment] = (), since: int = 0) -> list[Moment]:
    """Return the events of a run and of the sub-agents that it has adopted, from top to bottom.

    Args:
        refusals: the refused writes to include, of which the journal has no record.
        since: the sequence at which to start. No call that has started earlier may have a later record.
    """
    outline = _Outline(history, since)
    fences = [moment for moment in (*_handovers(history), *refusals) if moment.place >= since]
    fencing = deque(sorted(fences, key=_PLACE))
    remarks = deque(outline.remarks)
    story: list[Moment] = []
    # Handovers, refused writes and remarks belong to no call. Each is inserted before the first row that follows it.
    for moment in outline.flattened():
        seq = moment.event.record.seq
        is_fence_due = bool(fencing) and fencing[0].place <= seq
        is_remark_due = bool(remarks) and _SEQ(remarks[0]) <= seq
        # Within a sub-agent, they wait for real work, and do not precede the records with which a holder resumes it.
        if (is_fence_due or is_remark_due) and (moment.under is None or _is_progress(moment)):
            due = _until(fencing, seq) + _until(remarks, seq)
            story += _nested(sorted(due, key=_PLACE), moment.under)
        story.append(moment)
    story += sorted([*fencing, *remarks], key=_PLACE)
    return _with_folded_failures(story)


def call_tree(history: History, history_of: Callable[[str], History | None]) -> list[Call]:
    """Link the calls of a run with those of its sub-agents, and list them all in the order of the story.

    Args:
        history_of: returns the history of a sub-agent by its run id, or None if that run does not exist.
    """
    link_sub_agents(history, history_of)
    return list(dict.fromkeys(moment.execution.call for moment in _Outline(history).flattened() if moment.execution))


def replayed_at(history: History, handover: Handover) -> list[Call]:
    """Return the calls of a run and its sub-agents, without inputs, whose outcomes the new process replayed."""
    later = (other.claim.seq for other in history.handovers if other.claim.seq > handover.claim.seq)
    until = next(later, math.inf)
    replayed: list[Call] = []
    for part in history.tree():
        claims = (claim for claim in part.claims.by_id.values() if handover.claim.seq <= claim.seq < until)
        claim = next(claims, None)
        if claim is None:
            continue
        for call in part.calls:
            is_earlier = call.iteration == claim.iteration and call.events[0].seq < claim.seq
            if not is_earlier or call.kind == "input":
                continue
            origins = call.execution_at(claim.seq).as_call().origins
            if origins.get(handover.after.number) == "from the journal":
                replayed.append(call)
    return replayed


def compensated_call(moment: Moment) -> Call | None:
    """Return the call that the moment's record compensates, if it is a compensation."""
    record = moment.event.record
    start = moment.history.event_at(record.of) if isinstance(record, SagaCompensated) else None
    return start.call if start else None


def _with_folded_failures(story: list[Moment]) -> list[Moment]:
    """Where only failures and retries follow each other, keep the last of many equal failures, with their number."""
    if sum(map(_is_error, story)) <= _MOST_FAILURES:
        return story
    folded: list[Moment] = []
    for (is_retrying, _), group in groupby(story, key=lambda moment: (_is_retrying(moment), moment.under)):
        moments = list(group)
        folded += _last_failures(moments) if is_retrying else moments
    return folded


def _is_error(moment: Moment) -> bool:
    event = moment.event
    return event.error is not None or (event.record.kind == "commit" and _failure_of(moment) is not None)


def _is_retrying(moment: Moment) -> bool:
    if moment.handover or moment.refused_after is not None:
        return False
    return moment.event.record.kind == "claim" or _failure_of(moment) is not None


def _failure_of(moment: Moment) -> tuple[str, str] | None:
    """Return what has failed, and the type of its error, for a failed attempt and the events of a failed execution."""
    event = moment.event
    if event.execution is None:
        record = event.record
        if not isinstance(record, Commit) or record.action != "fail":
            return None
        return "attempt", record.error.type if record.error else ""
    end = event.execution.events[-1]
    if end.kind != "failed" or end.error is None or end.resolution or end.reuses:
        return None
    call = event.execution.call
    return (call.first_try or call).key, end.error.type


def _last_failures(moments: list[Moment]) -> Iterator[Moment]:
    equal: dict[object, list[Execution | Event]] = defaultdict(list)
    for moment in moments:
        failure = _failure_of(moment)
        if failure is not None and (moment.execution or not moment.event.call):
            equal[failure].append(moment.execution or moment.event)
    many = [failures for failures in equal.values() if len(failures) > _MOST_FAILURES]
    counts = {failures[-1]: len(failures) for failures in many}
    dropped = {failure for failures in many for failure in failures[:-1]}
    dropped_attempts = {failure.turn for failure in dropped if isinstance(failure, Event)}
    for moment in moments:
        event = moment.event
        failure = event.execution or event
        if failure in counts:
            yield moment._replace(failures=counts[failure])
        elif failure not in dropped and not (event.record.kind == "claim" and event.turn in dropped_attempts):
            yield moment


def _handovers(history: History) -> Iterator[Moment]:
    """Yield the root run's handovers. Those of a sub-agent would repeat them, as its claims follow its parent's."""
    for handover in [*history.handovers, *history.reclaims]:
        yield from _handover_moment(history, handover, None)


def _handover_moment(history: History, handover: Handover, under: Call | None) -> Iterator[Moment]:
    event = history.event_at(handover.claim.seq)
    if event is not None:  # another thread may still be adding it
        yield Moment(history, event, under, handover=handover)


def _is_progress(moment: Moment) -> bool:
    """Return False for the bookkeeping with which a new holder takes up a sub-agent or closes a call."""
    event = moment.event
    return bool(moment.execution or event.resolution) or event.record.kind in ("answer", "pause", *_OF_ROLLBACK)


def _until(waiting: deque[Moment], seq: int) -> list[Moment]:
    due: list[Moment] = []
    while waiting and waiting[0].place <= seq:
        due.append(waiting.popleft())
    return due


def _nested(moments: list[Moment], under: Call | None) -> list[Moment]:
    if under is None:
        return moments
    return [moment._replace(under=under) for moment in moments]


def _has_between(seqs: Sequence[int], after: int, before: float) -> bool:
    return bisect_right(seqs, after) < bisect_left(seqs, before)


class _SubAgentCalls:
    """Finds the call under which a sub-agent's record is nested. A later attempt may call the same run again."""

    def __init__(self, history: History, calls: list[Call], parent: _SubAgentCalls | None, above: History) -> None:
        self.history = history
        self.parent = parent
        self._calls = calls
        self._starts = [call.events[0].seq for call in calls]
        self._ends = [call.events[-1].seq if call.end else math.inf for call in calls]
        self._above = above
        repeated = (event.seq for event in history.rollbacks if self._repeats_rollback(event))
        self.rolled_back_at = next(repeated, math.inf)

    def _repeats_rollback(self, event: Event) -> bool:
        """Return whether an event starts the sub-agent's part in a rollback that its parent has announced."""
        failure = event.record
        if not isinstance(failure, SagaFailed):
            return False
        for earlier in self._above.rollbacks:
            is_announced = isinstance(earlier.record, SagaFailed) and self._starts[0] < earlier.seq < event.seq
            if is_announced and (self._open_call(event.seq) is None or _cause(earlier) == _cause(event)):
                return True
        return False

    def _open_call(self, seq: int) -> Call | None:
        index = max(bisect_left(self._starts, seq) - 1, 0)
        return self._calls[index] if seq < self._ends[index] else None

    def call_at(self, seq: int) -> Call | None:
        """Return the call that was waiting for the sub-agent at `seq`, if any."""
        return self._open_call(seq) if seq < self.rolled_back_at else None

    def under(self, seq: int) -> Call | None:
        call = self.call_at(seq)
        if call is None and self.parent is not None:
            return self.parent.under(seq)
        return call


def _cause(event: Event) -> tuple[str, str] | None:
    record = event.record
    return (record.cause.type, record.cause.message) if isinstance(record, SagaFailed) else None


class _Outline:
    """Nests the events of a run and its sub-agents.

    Attributes:
        remarks: the root's records that concern the whole tree, such as a pause. They have no place yet.
    """

    def __init__(self, root: History, since: int = 0) -> None:
        self.remarks: list[Moment] = []
        self._moments: dict[Execution | None, list[Moment]] = defaultdict(list)
        self._listed: set[Execution] = set()
        self._claims: list[int] = []
        self._pauses: list[int] = []
        events = root.events_since(since)
        self._add_root(root, events)
        self._add_sub_agents(root, None, events)
        if root.sub_agents:
            for moments in self._moments.values():
                moments.sort(key=_SEQ)

    def flattened(self, under: Execution | None = None) -> list[Moment]:
        """Return the moments from top to bottom, each execution before those that are nested under it."""
        flat: list[Moment] = []
        for moment in self._moments[under]:
            flat.append(moment)
            if moment.execution is not None and moment.execution in self._moments:
                flat += self.flattened(moment.execution)
        return flat

    def _add_root(self, history: History, events: list[Event]) -> None:
        for event in events:
            record = event.record
            if event.hidden and not is_shown(event):
                continue
            if event.call or record.kind in _OF_ROLLBACK:
                self._add(history, event, None)
                continue
            self.remarks.append(Moment(history, event, None))
            if record.kind == "claim":
                self._claims.append(record.seq)
            elif record.kind == "pause":
                self._pauses.append(record.seq)

    def _add_sub_agents(self, above: History, parent: _SubAgentCalls | None, events: list[Event]) -> None:
        if not above.sub_agents:
            return
        callers: dict[str, list[Call]] = defaultdict(list)
        for call in dict.fromkeys(event.call for event in events if not event.hidden):
            if call and call.child in above.sub_agents:
                callers[call.child].append(call)
        for run, calls in callers.items():
            agent = _SubAgentCalls(above.sub_agents[run], calls, parent, above)
            self._add_sub_agent(agent)
            self._add_sub_agents(agent.history, agent, agent.history.events[:])

    def _add_sub_agent(self, agent: _SubAgentCalls) -> None:
        history = agent.history
        repeated = set(self._repeated_pauses(history))
        for handover in history.reclaims:
            seq = handover.claim.seq
            call = agent.call_at(seq)
            if call and not _has_between(self._claims, handover.fenced.seq, seq):  # as after its own timeout
                self._moments[call.execution_at(seq)] += _handover_moment(history, handover, call)
        for event in history.events[:]:
            seq = event.record.seq
            if seq in repeated or not is_shown(event):
                continue
            call = agent.call_at(seq)
            if call is None and _tells_something_later(event, agent):
                self._add(history, event, agent.under(seq))
            elif call is not None:
                self._add(history, event, call)

    def _repeated_pauses(self, history: History) -> Iterator[int]:
        """Yield the sequences of a sub-agent's pauses with which the root has paused too, and of their next claims."""
        if not self._pauses:
            return
        for claim, following in pairwise([*history.claims.by_id.values(), None]):
            pause = history.claims.endings.get(claim.claim) if claim else None
            if pause is None or pause.kind != "pause":
                continue
            if _has_between(self._pauses, pause.seq, following.seq if following else math.inf):
                yield pause.seq
                if following:
                    yield following.seq

    def _add(self, history: History, event: Event, under: Call | None) -> None:
        for start in event.implied:
            self._add(history, start, under)
        execution = event.execution
        row = None
        if execution is not None:
            under = execution.call.within or under
            row = None if execution in self._listed else execution
            self._listed.add(execution)
        moment = Moment(history, event, under, row)
        if event.record.kind != "saga.compensated" or not _only_sums_up(moment):
            self._moments[under and under.execution_at(event.seq)].append(moment)


def _tells_something_later(event: Event, agent: _SubAgentCalls) -> bool:
    """Return whether a record that a sub-agent writes after its call has ended is more than bookkeeping."""
    if isinstance(event.record, SagaFailed):
        return event.seq < agent.rolled_back_at
    return event.call is not None or isinstance(event.record, SagaCompensated | StepRuling)


def _only_sums_up(moment: Moment) -> bool:
    """Return True for the record that a sub-agent was rolled back in full, which its own compensations show."""
    record = moment.event.record
    if not isinstance(record, SagaCompensated) or record.error or record.partial:
        return False
    call = compensated_call(moment)
    return call is not None and call.child in moment.history.sub_agents
