"""The one rule for a graph's arrows: an item follows another if that one ended before it started.

The rule applies within a task. Sibling tasks that overlap, directly or through others, form a group, which its parent
sees as one item. Each task of a group is a chain, and no arrow joins two chains:

    list → [ get-1 → parse-1 → save-1 | get-2 → parse-2 → save-2 ] → report

Items that have no room are merged. A merged item covers the intervals of its members, so merging may lose an arrow, but
never adds a false one. Chains that have no room are merged call by call, and their arrows are true of each task:

    list → get ×8 → parse ×8 → save ×8 → report
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, groupby, zip_longest
from operator import attrgetter
from typing import NamedTuple

from agentbook.views.graph.flow import Item, merged, notability

_START = attrgetter("start")
_END = attrgetter("end")
_LONGEST_REPLAY = 3
_BETWEEN = 0.5  # as in `history/intervals.py`, an end is a whole number, and a start lies between two


class _Chain(NamedTuple):
    """The items of one task, from the first start to the last end."""

    start: float
    end: float
    items: Sequence[Item]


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


def stages_of[Timed: (Item, _Chain)](items: Iterable[Timed]) -> list[list[Timed]]:
    """Divide items at each point at which none is in flight."""
    stages: list[list[Timed]] = []
    end = -math.inf
    for item in sorted(items, key=_START):
        if item.start > end:
            stages.append([])
        stages[-1].append(item)
        if item.end > end:
            end = item.end
    return stages


def widths_of(items: Sequence[Item]) -> dict[Item, int]:
    """Return, for each item, the most items that are in flight at one time during its interval."""
    counts = list(_counts_in_flight(items))
    return {item: max(count for start, count in counts if item.start <= start < item.end) for item in items}


def with_short_replay(items: Sequence[Item]) -> Sequence[Item]:
    """Merge the replayed items if they are many."""
    replayed = [item for item in items if item.is_replay]
    if len(replayed) <= _LONGEST_REPLAY:
        return items
    return [merged(replayed), *(item for item in items if not item.is_replay)]


def by_task(items: Sequence[Item]) -> Sequence[Item]:
    """Return the items of the main task, and items with `chains` for those of all other tasks."""
    if not any(item.task or item.parallel for item in items):
        return items
    # The fence of a sub-agent is among its calls, and no chain may lead around it.
    fences = sorted(item.start for item in items if item.kind == "fence")
    between_fences: dict[int, list[Item]] = defaultdict(list)
    for item in items:
        between_fences[bisect_left(fences, item.start)].append(item)
    return [item for part in between_fences.values() for item in _of_task(part, 0)]


def _of_task(items: list[Item], depth: int) -> list[Item]:
    """Arrange the items of a task that has `depth` ancestors, and those of its descendants."""
    if len(items) == 1:
        return items
    own: list[Item] = []
    parallels: dict[str, dict[object, list[Item]]] = defaultdict(lambda: defaultdict(list))
    children: dict[object, list[Item]] = defaultdict(list)
    for item in items:
        if len(item.task) > depth:
            children[item.task[depth]].append(item)
        elif item.parallel:
            parallels[item.parallel][item.call].append(item)
        else:
            own.append(item)
    if parallels:
        own += _grouped([group for steps in parallels.values() for group in _groups(steps.values())], own)
    if children:
        own += _grouped(_groups(_of_task(child, depth + 1) for child in children.values()), own)
    return own


def _groups(tasks: Iterable[list[Item]]) -> list[list[_Chain]]:
    return stages_of(map(_chain_of, tasks))


def _chain_of(items: list[Item]) -> _Chain:
    if len(items) == 1:
        return _Chain(items[0].start, items[0].end, items)
    return _Chain(min(map(_START, items)), max(map(_END, items)), items)


def _grouped(groups: list[list[_Chain]], own: list[Item]) -> list[Item]:
    """Return the items that stand for groups of tasks among their parent's `own` items.

    Each task is taken to last as long as its group, so that it follows no other task of the group. But it keeps its
    order with the parent's items, so a group has several items if the parent has made calls in the meantime.
    """
    starts = [*sorted(map(_START, own)), math.inf]
    ends = [-math.inf, *sorted(map(_END, own))]
    items: list[Item] = []
    for group in groups:
        if len(group) == 1 and len(group[0].items) == 1:
            items += group[0].items
            continue
        by_neighbors: dict[tuple[float, float], list[Sequence[Item]]] = defaultdict(list)
        for chain in group:
            previous_end = ends[bisect_left(ends, chain.start) - 1]
            next_start = starts[bisect_left(starts, chain.end)]
            by_neighbors[previous_end, next_start].append(chain.items)
        group_end = max(map(_END, group))
        for (previous_end, next_start), chains in by_neighbors.items():
            start = max(group[0].start, previous_end + _BETWEEN)
            end = min(group_end, next_start - _BETWEEN)
            items.append(side_by_side(chains, start, end))
    return items


def side_by_side(chains: Sequence[Sequence[Item]], start: float, end: float) -> Item:
    """Return the item that stands for the chains of parallel tasks."""
    members = [member for chain in chains for item in chain for member in item.members or [item]]
    return Item("tasks", "tasks", start, end, members=members, chains=chains)


def fitted_chains(chains: Sequence[Sequence[Item]], columns: int) -> Sequence[Sequence[Item]]:
    """If there are more chains than `columns`, merge the equal ones, and then the least notable."""
    if len(chains) <= columns:
        return chains
    by_shape: dict[object, list[Sequence[Item]]] = defaultdict(list)
    for chain in chains:
        by_shape[_shape(chain)].append(chain)
    kinds = list(by_shape.values())
    if len(kinds) > columns:
        usual = max(kinds, key=len)  # it shows what the others deviate from

        def rank(kind: list[Sequence[Item]]) -> tuple[bool, tuple[int, bool]]:
            is_usual = kind is usual and len(kind) > 1
            return not is_usual, min(notability(member) for item in kind[0] for member in item.members or [item])

        kinds.sort(key=rank)
        kinds[columns - 1 :] = [[chain for kind in kinds[columns - 1 :] for chain in kind]]
    return [_zipped(kind) for kind in kinds]


def _shape(chain: Sequence[Item]) -> object:
    """Return a value that equal chains share."""
    items = sorted(chain, key=_START) if len(chain) > 1 else chain
    return tuple([frozenset(map(_shape, item.chains)) if item.chains else _likeness(item) for item in items])


def _likeness(item: Item) -> object:
    return item.kind, item.family, item.tone


def _zipped(chains: list[Sequence[Item]]) -> Sequence[Item]:
    """Merge the first stages of some chains, their second stages, and so on."""
    if len(chains) == 1:
        return chains[0]
    if all(len(chain) == 1 for chain in chains):
        return [_joined([item for (item,) in chains])]
    zipped: list[Item] = []
    for number, stages in enumerate(zip_longest(*map(stages_of, chains), fillvalue=())):
        item = _joined([item for stage in stages for item in stage])
        # The stages of different tasks overlap, so their numbers take the place of times.
        zipped.append(side_by_side(item.chains or [[item]], number + _BETWEEN, number + 1))
    return zipped


def _joined(items: list[Item]) -> Item:
    """Return one item for several. If all of them have chains, it keeps those."""
    if len(items) == 1 or not all(item.chains for item in items):
        return merged(items)
    chains = [chain for item in items for chain in item.chains]
    return side_by_side(chains, min(map(_START, items)), max(map(_END, items)))


def fitted(items: Sequence[Item], columns: int, rows: int) -> list[Item]:
    """Merge what does not fit into `columns` side by side, and the middle of more than `rows` items."""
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
        alike[_likeness(item)].append(item)
    kept: list[Item] = []
    for group in alike.values():
        for overlapping in stages_of(group):
            kept += overlapping if roomy.issuperset(overlapping) else [_joined(overlapping)]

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
