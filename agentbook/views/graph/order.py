"""The one rule for a graph's arrows: an item follows another if that one ended before it started.

Items that have no room are merged first. A merged item covers the intervals of its members, so merging may lose an
arrow, but never adds a false one.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, groupby
from operator import attrgetter

from agentbook.views.graph.flow import Item, merged, notability

_START = attrgetter("start")
_END = attrgetter("end")
_LONGEST_REPLAY = 3


def successions(items: Iterable[Item]) -> Iterator[tuple[list[Item], list[Item]]]:
    """Yield pairs of groups, in which each item of the second directly follows each item of the first.

    Every item is in one second group. The first group is empty for the items that follow none, and the last pair has
    only the items that none follows. This is the transitive reduction of the intervals' order.
    """
    by_end = sorted(items, key=_END)
    ends = [item.end for item in by_end]
    latest_starts = [-math.inf, *accumulate(map(_START, by_end), max)]

    def last_of(count: int) -> list[Item]:
        # Of the items that have ended, one needs no arrow if another one has started after its end.
        return by_end[bisect_left(ends, latest_starts[count]) : count]

    for ended, group in groupby(sorted(by_end, key=_START), key=lambda item: bisect_left(ends, item.start)):
        yield last_of(ended), list(group)
    yield last_of(len(by_end)), []


def stages_of(items: Iterable[Item]) -> list[list[Item]]:
    """Divide items at each point at which none is in flight."""
    stages: list[list[Item]] = []
    end = -math.inf
    for item in sorted(items, key=_START):
        if item.start > end:
            stages.append([])
        stages[-1].append(item)
        end = max(end, item.end)
    return stages


def widths_of(items: Sequence[Item]) -> dict[Item, int]:
    """Return, for each item, the most items that are in flight at one time during its interval."""
    counts = list(_counts_in_flight(items))
    return {item: max(count for start, count in counts if item.start <= start < item.end) for item in items}


def fitted(items: Sequence[Item], columns: int, rows: int) -> list[Item]:
    """Merge a long replay, what does not fit into `columns` side by side, and the middle of more than `rows` items."""
    replayed = [item for item in items if item.is_replay]
    if len(replayed) > _LONGEST_REPLAY:
        items = [merged(replayed), *(item for item in items if not item.is_replay)]
    narrow: list[Item] = []
    for stage in stages_of(items):
        narrow += stage if len(stage) <= columns else _narrowed(stage, columns)
    narrow.sort(key=_START)
    if len(narrow) <= rows + 1:
        return narrow
    half = rows // 2
    return [*narrow[:half], merged(narrow[half:-half]), *narrow[-half:]]


def _narrowed(items: list[Item], columns: int) -> list[Item]:
    """Where too many items are in flight, merge those with the same name and state, and then the least notable."""
    roomy = set(_split_crowded(items, columns)[0])
    alike: dict[object, list[Item]] = defaultdict(list)
    for item in items:
        alike[item.kind, item.family, item.tone].append(item)
    kept: list[Item] = []
    for group in alike.values():
        for overlapping in stages_of(group):
            kept += overlapping if roomy.issuperset(overlapping) else [merged(overlapping)]

    kept, crowded = _split_crowded(kept, columns)
    in_flight: list[Item] = []
    last_column: list[Item] = []
    for item in sorted(crowded, key=_START):
        kept += [other for other in in_flight if other.end < item.start]
        in_flight = [*(other for other in in_flight if other.end > item.start), item]
        if len(in_flight) == columns:
            in_flight.sort(key=notability)
            last_column.append(in_flight.pop())
    return [*kept, *in_flight, *map(merged, stages_of(last_column))]


def _split_crowded(items: list[Item], columns: int) -> tuple[list[Item], list[Item]]:
    """Return the items that always have a column, and those that are in flight while there are too many."""
    crowded_at = [start for start, count in _counts_in_flight(items) if count > columns]
    roomy: list[Item] = []
    crowded: list[Item] = []
    for item in items:
        if bisect_left(crowded_at, item.start) < bisect_left(crowded_at, item.end):
            crowded.append(item)
        else:
            roomy.append(item)
    return roomy, crowded


def _counts_in_flight(items: Sequence[Item]) -> Iterator[tuple[float, int]]:
    """Yield each start in order, with the number of items that are then in flight."""
    ends = sorted(map(_END, items))
    for started, start in enumerate(sorted(map(_START, items)), 1):
        yield start, started - bisect_left(ends, start)
