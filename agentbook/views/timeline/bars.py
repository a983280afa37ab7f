"""The duration bars of a timeline. Timestamps come from several machines, so they place bars but never order rows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import datetime
from itertools import chain, pairwise
from typing import Literal, NamedTuple

from agentbook.history.calls import Call, Event
from agentbook.views.timeline.outline import Line

_LONGEST_WAIT = 0.03
"""The width of a compressed wait, as a share of the time in which calls were working."""


class Bar(NamedTuple):
    """One execution of a call, in seconds or, once scaled, in percent of the column's width."""

    begin: float
    end: float
    kind: Literal["work", "wait", "lost"]


def bars(lines: Sequence[Line]) -> list[list[Bar]]:
    """Return the bars of each line on a common scale, on which long waits are compressed."""
    by_line = [list(_executions(line)) for line in lines]
    percent = _scale(list(chain.from_iterable(by_line)))
    scaled: list[list[Bar]] = []
    for line_bars in by_line:
        scaled.append([Bar(percent[bar.begin], percent[bar.end], bar.kind) for bar in line_bars])
    return scaled


def _scale(found: Sequence[Bar]) -> dict[float, float]:
    changes = Counter[float]()
    for bar in found:
        changes[bar.begin] += bar.kind == "work"
        changes[bar.end] -= bar.kind == "work"
    periods: list[tuple[float, float, bool]] = []
    in_flight = 0
    for begin, end in pairwise(sorted(changes)):
        in_flight += changes[begin]
        periods.append((end, end - begin, in_flight > 0))
    worked = sum(seconds for _, seconds, is_busy in periods if is_busy) or 1.0
    offsets = dict.fromkeys(changes, 0.0)
    width = 0.0
    for end, seconds, is_busy in periods:
        width += seconds if is_busy else min(seconds, worked * _LONGEST_WAIT)
        offsets[end] = width
    return {instant: 100 * offset / (width or 1.0) for instant, offset in offsets.items()}


def _executions(line: Line) -> Iterator[Bar]:
    call = line.execution and line.execution.as_call()
    if call is None or call.kind == "input" or call.source is not None:
        return
    if call.kind in ("question", "sleep") or call.child is not None or line.below:
        yield _wait(call, line)
        return
    finished = {event.claim for event in call.events if event.is_outcome}
    for event in call.events:
        if event.kind == "started" and event.claim not in finished:
            yield _unfinished(event, line)
        elif event.kind in ("returned", "failed", "unknown") and event.ms is not None and not event.reuses:
            end = _seconds(event.at)
            yield Bar(end - event.ms / 1000, end, "work")


def _wait(call: Call, line: Line) -> Bar:
    begin = _seconds(call.events[0].at)
    history = line.timeline.history
    last = call.end or history.events[-1]
    if call.end is None and not call.executions[-1].is_latest:
        last = history.claims.fence_after(line.event.seq) or last
    end = _seconds(last.at)
    if call.kind == "sleep" and isinstance(call.input, str):
        end = min(end, _seconds(call.input))
    return Bar(begin, max(begin, end), "wait")


def _unfinished(start: Event, line: Line) -> Bar:
    history = line.timeline.history
    fence = history.claims.fence_after(start.seq)
    begin = _seconds(start.at)
    end = _seconds((fence or history.events[-1]).at)
    kind = "lost" if fence else "work"
    return Bar(begin, max(begin, end), kind)


def _seconds(at: str) -> float:
    return datetime.fromisoformat(at).timestamp()
