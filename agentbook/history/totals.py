"""The totals of a run and its sub-agents, which every view shows (internals/notebook.md, Totals)."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime

from agentbook.base.usage import NO_USAGE, total_usage
from agentbook.history.calls import Event
from agentbook.models.messages import FINAL_ANSWER

_Period = tuple[float, float]


@dataclass(frozen=True, slots=True)
class Totals:
    """What a run and its sub-agents have done. A call that ran again counts once.

    Attributes:
        turns: the run's own turns, which its positions and its limit count. A sub-agent works within one of them.
        requests: the model calls.
        tokens: those of the replies that were billed. None if no model reported any, and likewise `cost`.
        seconds: the time during which any process worked. Waits and the gap after a crash are left out.
    """

    turns: int = 0
    requests: int = 0
    tools: int = 0
    steps: int = 0
    tokens: float | None = None
    cost: float | None = None
    seconds: float = 0.0
    records: int = 0


class EventTally:
    """Adds up the events of one run as they are read.

    Attributes:
        below: the tallies of the run's direct sub-agents, by run id.
    """

    def __init__(self) -> None:
        self.below: dict[str, EventTally] = {}
        self._turns = 0
        self._records = 0
        self._keys: dict[str, set[str]] = {"model": set(), "tool": set(), "step": set()}
        self._usage = NO_USAGE
        self._periods: list[_Period] = []
        self._last_write: dict[str, float] = {}
        self._stops: dict[str, Event] = {}

    def add(self, event: Event) -> None:
        self._records += 1
        self._add_time(event)
        if event.usage is not None:
            self._usage += event.usage
        if event.record.kind == "claim":
            self._turns = max(self._turns, event.record.iteration + 1)
        elif event.record.kind in ("stopped", "pause"):
            self._stops.setdefault(event.claim, event)
        call = event.call
        if call is None or event.hidden:
            return
        self._turns = max(self._turns, call.turn)
        is_answer = call.kind == "tool" and event.name == FINAL_ANSWER
        if call.kind in self._keys and event.kind != "skipped" and not is_answer:
            self._keys[call.kind].add(call.key)

    def totals(self) -> Totals:
        """Return the totals of the run and its sub-agents."""
        tree = list(self._tree())
        keys = Counter[str]()
        for tally in tree:
            keys.update({kind: len(found) for kind, found in tally._keys.items()})
        usage = total_usage(tally._usage for tally in tree)
        return Totals(
            turns=self._turns,
            requests=keys["model"],
            tools=keys["tool"],
            steps=keys["step"],
            tokens=usage.tokens,
            cost=usage.cost,
            seconds=self._worked(-math.inf, math.inf),
            records=sum(tally._records for tally in tree),
        )

    def worked_ms(self, start: Event, end: Event) -> float:
        """Return for how long the run and its sub-agents were at work between two events."""
        return 1000 * self._worked(_seconds(start.at), _seconds(end.at))

    def stopped_ms(self, events: Sequence[Event]) -> float | None:
        """Return how long a call had run when its holder stopped it. None if it had not started, or after a crash."""
        for start in reversed(events):
            stop = self._stops.get(start.claim)
            if start.kind == "started" and stop is not None and start.seq < stop.seq:
                return stop.ms_since(start)
        return None

    def _tree(self) -> Iterator[EventTally]:
        yield self
        for child in list(self.below.values()):  # a long run's views are built in another thread
            yield from child._tree()

    def _worked(self, since: float, until: float) -> float:
        """Return the length of the union of all periods, so that parallel work counts once."""
        worked = 0.0
        reached = since
        for begin, end in sorted(period for tally in self._tree() for period in tally._periods):
            begin = max(begin, reached)
            end = min(end, until)
            if end > begin:
                worked += end - begin
                reached = end
        return worked

    def _add_time(self, event: Event) -> None:
        record = event.record
        if not record.at or event.resolution or record.kind == "step.ruling":
            return
        end = _seconds(record.at)
        begin = self._last_write.get(event.claim, end)
        self._last_write[event.claim] = end
        if record.kind == "answer":
            return  # a block keeps its claim while it waits
        if event.ms and event.call and not event.call.source and not event.reuses:
            begin = min(begin, end - event.ms / 1000)  # timestamps are coarser than a call's own measurement
        if self._periods and self._periods[-1][0] <= begin <= self._periods[-1][1]:
            begin, last_end = self._periods.pop()
            end = max(end, last_end)
        self._periods.append((begin, end))


def _seconds(at: str) -> float:
    return datetime.fromisoformat(at).timestamp()
