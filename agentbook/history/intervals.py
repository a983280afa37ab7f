"""When each call of a story was in flight, and in which process. The graph derives its arrows from these intervals.

Time is measured in the journal's sequences. A call starts at its intent, or else just after the record that
its outcome names in `started_after`. It ends at its outcome:

    1 claim by process 1
    2 tool.intent    refund                       process 1: refund from 1.5, without an end
    3 step.value     rates, started_after=1       process 1: rates from 1.5 to 3
    4 claim by process 2                          process 2: rates from the journal, again from 1.5 to 3
    5 tool.result    refund, interrupted          process 2: refund from 3.5 to 5, outcome unknown

An interval includes all the time in which its function ran. So if one interval ends before another starts, the same is
true of their functions. Code receives a result only once it is stored, so a call that needed the result starts later.

There are two exceptions. An interrupted call ends at its interruption, although its thread may continue. A sleep that
records no end lasts until the last record whose timestamp precedes its deadline.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from operator import attrgetter

from agentbook.durable.journal.approval_requests import is_restart
from agentbook.durable.journal.records import Claim, Resolution, StepError, StepValue
from agentbook.durable.journal.unknown_outcomes import LATE_RESULT
from agentbook.history.calls import Call, Origin
from agentbook.history.processes import Handover
from agentbook.history.run_history import History
from agentbook.history.story import Moment, compensated_call

_BETWEEN = 0.5
"""A start lies between two records, so it never equals an end."""

_MOST_HANDOVERS = 12


@dataclass(slots=True, eq=False)
class Interval:
    """One execution or replay of a call, a compensation, the start of a rollback, or the fence of a sub-agent.

    Attributes:
        moment: its latest event. That is an earlier process's event until this process records one.
        end: infinite if the call was in flight until the end of its tenure.
        is_replay: True if the call had ended before this tenure. It keeps its `start` and `end`.
        resolution: what an operator or a reconciler has stated about the outcome.
        inner: the calls of its sub-agent, or the steps inside its tool.
    """

    moment: Moment
    tenure: Tenure
    origin: Origin
    start: float
    end: float = math.inf
    resolution: Resolution | None = None
    is_replay: bool = False
    inner: list[Interval] = field(default_factory=list["Interval"])

    @property
    def has_own_record(self) -> bool:
        """False for a call that the new holder has only met, as a wait, a sub-agent or an unknown outcome."""
        return self.moment.event.seq > self.start


@dataclass(slots=True, eq=False)
class Tenure:
    """The part of a run between two fences.

    Attributes:
        handover: the fence before it; None for the first part.
        processes: the numbers of its holders. There are several if they have released the run to each other.
        intervals: the outermost ones.
        refusals: the writes that its holders tried after they were fenced.
        lacks_starts: True if it has a step of version 0.1.0, whose interval may start much earlier than the step did.
    """

    handover: Handover | None
    processes: set[int]
    intervals: list[Interval] = field(default_factory=list[Interval])
    refusals: list[Moment] = field(default_factory=list[Moment])
    lacks_starts: bool = False

    @property
    def since(self) -> int:
        return self.handover.claim.seq if self.handover else 0


def tenures_of(root: History, story: Sequence[Moment]) -> list[Tenure]:
    """Divide the story of a run at its fences, and return each part with the intervals of its calls."""
    handovers = [moment.handover for moment in story if moment.handover and moment.history is root]
    handovers.sort(key=attrgetter("claim.seq"))
    # Workers pass a run on after any wait. That matters only near a takeover, and would cut a long chat into pieces.
    has_takeover = any(handover.ended != "released" for handover in root.handovers)
    divides_at_release = has_takeover and len(handovers) <= _MOST_HANDOVERS
    tenures = [Tenure(None, {process.number for process in root.processes[:1]})]
    for handover in handovers:
        if handover.ended != "released" or divides_at_release:
            tenures.append(Tenure(handover, set()))
        tenures[-1].processes.add(handover.after.number)
    _IntervalReader(root, tenures).read(story)
    return tenures


class _IntervalReader:
    def __init__(self, root: History, tenures: list[Tenure]) -> None:
        self._root = root
        self._tenures = tenures
        self._of_call: dict[Call | None, list[Interval]] = defaultdict(list)
        self._calls_of_turn: dict[tuple[History, int], list[Call]] = defaultdict(list)
        self._since_commit: dict[tuple[History, Tenure], list[Interval]] = defaultdict(list)
        self._claimed_at: dict[History, int] = defaultdict(int)
        self._approved_at: dict[Call, int] = defaultdict(int)
        self._last_of_task: dict[object, int] = defaultdict(int)
        self._before_parallel: dict[object, int] = {}

    def read(self, story: Sequence[Moment]) -> None:
        # The story leaves out those claims and commits of a sub-agent that only repeat its parent's.
        moments: list[Moment] = []
        for history in self._root.tree():
            limits = (event for event in history.events[:] if event.record.kind in ("claim", "commit", "stopped"))
            moments += [Moment(history, event, None) for event in limits if not event.hidden]
        for moment in story:
            if moment.refused_after is not None:
                self._tenure_of(moment).refusals.append(moment)
            elif (
                moment.event.call
                or moment.event.record.kind in ("saga.failed", "saga.compensated")
                or (moment.handover and moment.history is not self._root)
            ):
                moments.append(moment)
        for moment in sorted(moments, key=attrgetter("event.record.seq")):
            self._read_moment(moment)
        for intervals in self._of_call.values():
            for interval in intervals:
                self._siblings(interval).append(interval)

    def _read_moment(self, moment: Moment) -> None:
        event = moment.event
        record = event.record
        if event.call is not None:
            self._read_call(moment, event.call)
        elif moment.handover is not None:
            self._interrupt(moment, record.seq - 1)
            self._add(Interval(moment, self._tenure_of(moment), "ran", record.seq - _BETWEEN, record.seq))
        elif record.kind == "claim":
            self._claimed_at[moment.history] = record.seq
            self._replay(moment, record)
        elif record.kind in ("commit", "stopped"):
            self._interrupt(moment, record.seq)
        else:
            self._add(Interval(moment, self._tenure_of(moment), "ran", self._start_before(moment), record.seq))
            self._last_of_task[_task_of(moment)] = record.seq

    def _tenure_of(self, moment: Moment) -> Tenure:
        if len(self._tenures) == 1:
            return self._tenures[0]
        seq = moment.event.seq
        started = [tenure for tenure in self._tenures if tenure.since <= seq]
        # A fenced process can still write to a sub-agent's journal, until its successor has claimed that too.
        process = moment.history.process_of(moment.event.claim)
        own = [tenure for tenure in started if process and process.number in tenure.processes]
        return (own or started)[-1]

    def _add(self, interval: Interval) -> Interval:
        call = interval.moment.event.call
        history = interval.moment.history
        if call is not None and call.kind != "input" and call not in self._of_call:
            self._calls_of_turn[history, call.iteration].append(call)
        self._of_call[call].append(interval)
        self._since_commit[history, interval.tenure].append(interval)
        return interval

    def _interrupt(self, moment: Moment, seq: int) -> None:
        """End the calls that are in flight when an attempt ends."""
        for interval in self._since_commit.pop((moment.history, self._tenure_of(moment)), []):
            if interval.start < seq and interval.end == math.inf:
                interval.end = seq

    def _replay(self, moment: Moment, claim: Claim) -> None:
        """Add the calls of earlier tenures that a claim meets again."""
        tenure = self._tenure_of(moment)
        if tenure.handover is None:
            return
        history = moment.history
        of_turn = self._calls_of_turn[history, claim.iteration]
        earlier = [call for call in of_turn if self._of_call[call][-1].tenure is not tenure]
        for call, origin in history.origins_in_replay(claim, earlier):
            before = self._of_call[call][-1]
            event = before.moment.event
            slept_until = history.slept_until.get(call, math.inf)
            is_settled = before.resolution is not None or (event.is_outcome and event.kind != "unknown")
            if is_settled or slept_until < claim.seq:
                self._add(
                    Interval(before.moment, tenure, origin, before.start, before.end, before.resolution, is_replay=True)
                )
            else:
                self._add(Interval(before.moment, tenure, origin, claim.seq - _BETWEEN, slept_until))

    def _read_call(self, moment: Moment, call: Call) -> None:
        event = moment.event
        if event.kind == "emitted":
            return
        if call.kind == "question" and is_restart(call.key) and call.within:
            self._approved_at[call.within] = event.seq
            moment = moment._replace(under=call.within.within or call.within.parent)  # it precedes the call's restart
        earlier = self._of_call.get(call)
        latest = earlier[-1] if earlier else None
        tenure = self._tenure_of(moment)
        if latest and event.resolution and event.kind != "interrupted":
            if latest.tenure is not tenure:  # as when a new holder has done nothing but ask the reconciler
                latest = self._add(Interval(moment, tenure, "resolved", event.seq - _BETWEEN))
            latest.resolution = event.resolution
            if event.resolution.by == LATE_RESULT and latest.origin == "outcome unknown":
                latest.origin = "resolved"  # as in the timeline
            latest.end = min(latest.end, event.seq)
            return
        origin = moment.history.origin_at(event)
        if latest is not None and latest.tenure is not tenure:
            latest = None
        if event.kind == "started":
            is_implied = moment.history.event_at(event.seq) is not event
            start = self._restarted_after(moment, call) if is_implied else event.seq - _BETWEEN
            self._start_call(call, Interval(moment, tenure, origin, start), latest)
        elif latest is not None and latest.moment.event.execution is event.execution:
            latest.moment = moment._replace(under=latest.moment.under)
            latest.origin = origin
            latest.end = min(latest.end, event.seq) if event.kind == "interrupted" else event.seq
        else:
            start = self._start_before(moment)
            if latest is not None and latest.start < start and latest.end == math.inf:
                latest.end = start - _BETWEEN  # a wait has ended that execution
            self._add(Interval(moment, tenure, origin, start, event.seq))
        self._last_of_task[_task_of(moment)] = event.seq

    def _start_call(self, call: Call, interval: Interval, previous: Interval | None) -> None:
        moment = interval.moment
        if previous is not None and previous.moment.event.execution is moment.event.execution:
            self._of_call[call].pop()  # so far, the call has only waited for its key, or has been met in a replay
        elif previous is not None:
            previous.end = min(previous.end, interval.start - _BETWEEN)
        if call.kind == "sleep":  # most sleeps record no end
            interval.end = max(moment.history.slept_until.get(call, math.inf), moment.event.seq)
        self._add(interval)

    def _start_before(self, outcome: Moment) -> float:
        """Return the latest point at which some work is known not to have started, from the record of its outcome."""
        event = outcome.event
        record = event.record
        if _takes_no_time(outcome):
            return record.seq - _BETWEEN
        started_after: int | None = getattr(record, "started_after", None)
        if started_after is not None:
            return min(started_after, record.seq - 1) + _BETWEEN  # an imported file may say anything
        claimed_at = self._claimed_at[outcome.history]
        if event.start is not None and event.call is not None:
            return max(event.start.seq + _BETWEEN, self._restarted_after(outcome, event.call))

        # All that remains is that a task makes one call, or one `run.parallel`, after another.
        previous = self._last_of_task[_task_of(outcome)]
        if isinstance(record, StepValue | StepError):
            self._tenure_of(outcome).lacks_starts = True
            if record.parallel is not None:
                previous = self._before_parallel.setdefault((event.claim, record.parallel), previous)
        return max(previous, claimed_at) + _BETWEEN

    def _restarted_after(self, moment: Moment, call: Call) -> float:
        """Return the earliest point at which a safe tool, which writes no second intent, can have started again."""
        return max(self._claimed_at[moment.history], self._approved_at[call]) + _BETWEEN

    def _siblings(self, interval: Interval) -> list[Interval]:
        """Return the list that an interval joins. A call that outlives the call around it is not nested."""
        event = interval.moment.event
        # A call that was interrupted with the call around it may be closed much later, as by a rollback.
        last_active = interval.start if event.kind == "interrupted" else event.seq
        under = interval.moment.under
        while under is not None:
            execution = under.execution_at(last_active)
            for outer in self._of_call.get(under, []):
                outer_event = outer.moment.event
                # The answer to a tool's question is recorded after the wait has ended the execution that asked.
                has_ended = outer.end < last_active and outer.origin != "waited"
                is_within = outer.start <= last_active and not has_ended and outer_event.execution is execution
                is_inherited = interval.is_replay or not interval.has_own_record
                if outer.tenure is interval.tenure and (is_within or is_inherited):
                    return outer.inner
            under = under.within or under.parent
        return interval.tenure.intervals


def _takes_no_time(moment: Moment) -> bool:
    event = moment.event
    if event.call is not None:
        return event.call.kind == "input" or event.kind == "skipped" or event.reuses is not None
    compensated = compensated_call(moment)
    return compensated is None or compensated.child is not None  # a sub-agent's compensations have their own records


def _task_of(moment: Moment) -> object:
    """Return a value that records share if one asyncio task has written them, or if they belong to a rollback."""
    call = moment.event.call
    if call is None:
        return moment.history
    return moment.history, call.within, call.branch
