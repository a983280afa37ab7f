"""The graph of a run in two forms: a node for each call in each process, or folded to a node for each name.

Both fit the width of a notebook cell: what has no room becomes one counted node. Labels hold no times or process ids,
so the same journal gives the same graph on every machine.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from agentbook.base import system
from agentbook.views.graph.flow import Flow, Item, TenureItems, flow_of, label_of, merged, with_inner
from agentbook.views.graph.formats import COLUMN_WIDTH, INSIDE, Cluster, Direction, Edge, Graph, Node, Shape
from agentbook.views.graph.order import (
    by_task,
    fitted,
    fitted_chains,
    side_by_side,
    stages_of,
    successions,
    widths_of,
    with_short_replay,
)
from agentbook.views.timeline.run_timeline import Timeline
from agentbook.views.words import plural

_FOLD_ABOVE = 40
_COLUMNS = 4
_WIDEST_NODE = 3  # columns
_MOST_NODES = 160  # Mermaid takes seconds for more, and refuses 500 edges
_ROWS = (150, 74, 36, 18, 8, 2)  # the limits on the calls of one frame that are tried, until the nodes are few enough
_MOST_NAMES = 40
_MOST_TANGLED_NAMES = 5
_EXTRA_EDGES = 7
_SHAPES: dict[str, Shape] = {
    "input": "note",
    "start": "text",
    "status": "text",
    "nothing": "text",
    "join": "point",
    "refusal": "dashed",
}
_OUTSIDE_OF_CALLS = ("start", "status", "fence", "refusal", "nothing")


def forms_of(timeline: Timeline) -> list[Graph]:
    """Return both forms of a run's graph, with the default form first."""
    flow = flow_of(timeline)
    default = _draw(flow, None, "TB")
    return [default, _draw(flow, not default.folded, "TB")]


def of_run(timeline: Timeline, folded: bool | None = None, direction: Direction = "TB") -> Graph:
    """Return the graph of a run and its sub-agents. By default, it is folded if it is large."""
    with system.collecting_garbage_rarely():  # a long run makes many objects, none of which is garbage
        return _draw(flow_of(timeline), folded, direction)


def of_batch(timelines: Iterable[Timeline], direction: Direction = "TB") -> Graph:
    """Return the folded graph of many runs. It has no frames and no replays, and its nodes open no call."""
    flows = [flow_of(timeline) for timeline in timelines]
    start = Item("start", plural(len(flows), "run"), tone="quiet")
    graph = _Folded(direction, is_batch=True).draw(start, flows)
    return replace(graph, nodes=[replace(node, position=None) for node in graph.nodes])


def _draw(flow: Flow, folded: bool | None, direction: Direction) -> Graph:
    if folded is not None and not folded:
        return _draw_calls(flow, direction)
    if folded is None and not _is_long(flow):
        calls = _draw_calls(flow, direction)
        if len(calls.nodes) <= _FOLD_ABOVE:
            return calls
    return _Folded(direction).draw(flow.start, [flow])


def _is_long(flow: Flow) -> bool:
    """Return True if so many calls follow each other that their nodes need not be made to be counted."""
    return any(len(stages_of(item for item in part.items if not item.is_replay)) > _FOLD_ABOVE for part in flow.parts)


def _draw_calls(flow: Flow, direction: Direction) -> Graph:
    for rows in _ROWS[:-1]:
        calls = _Calls(direction, rows).draw(flow)
        if len(calls.nodes) <= _MOST_NODES:
            return calls
    return _Calls(direction, _ROWS[-1]).draw(flow)


def _add_node(graph: Graph, item: Item, cluster: str | None, columns: int) -> str:
    """Add an item's node, and return its id. `columns` is the room that its neighbors leave it."""
    span = min(columns, _WIDEST_NODE) if graph.direction in ("TB", "BT") else 1
    node = Node(
        id=f"n{len(graph.nodes)}",
        lines=tuple(label_of(item, by_name=graph.folded)),
        shape=_SHAPES.get(item.kind, "box"),
        tone=item.tone,
        unsafe=item.unsafe,
        position=item.call.position if item.call else None,
        cluster=cluster,
        width=span * COLUMN_WIDTH,
        recency=max(map(_recency, item.members or [item])),
    )
    graph.nodes.append(node)
    return node.id


def _recency(item: Item) -> float:
    return item.end if item.start < item.end < math.inf else item.start


def _add_cluster(graph: Graph, label: str, parent: str | None = None, *, is_process: bool = False) -> str:
    cluster = Cluster(f"c{len(graph.clusters)}", label, parent, is_process)
    graph.clusters.append(cluster)
    return cluster.id


def _placeholder(part: TenureItems) -> list[Item]:
    """Return what the frame of a process shows instead of calls. A frame cannot be empty."""
    text = "only model calls" if part.items else "no recorded call"
    return [Item("nothing", text, 0, 1, tone="quiet")] if part.frame else []


def _is_ordinary_request(item: Item) -> bool:
    return item.kind == "model" and item.tone != "bad" and not item.details


def _without_ordinary_requests(items: Sequence[Item]) -> list[Item]:
    kept: list[Item] = []
    for item in items:
        if item.chains and any(map(_is_ordinary_request, item.members)):
            chains = [chain for chain in map(_without_ordinary_requests, item.chains) if chain]
            if chains:
                kept.append(side_by_side(chains, item.start, item.end))
        elif not _is_ordinary_request(item):
            kept.append(item)
    return kept


def _has_parallel_chains(tasks: Item) -> bool:
    """Return True if there are several tasks, and at least one has made more than one call."""
    return 1 < len(tasks.chains) < len(tasks.members)


def _legend(graph: Graph, flows: Sequence[Flow], *, has_chains: bool) -> str:
    scope = " (in each task)" if has_chains else ""
    sentences = {
        f"Arrow: ended before the next began{scope}.": not graph.folded,
        f"Arrow: began next{scope}, this many times.": graph.folded,
        "Dashed: inside the call.": any(edge.tone == INSIDE for edge in graph.edges),
        "Thick border: unsafe.": any(node.unsafe for node in graph.nodes),
        "Blue: replayed or reused.": any(node.tone == "replayed" for node in graph.nodes),
        "Old records lack some arrows.": any(flow.lacks_starts for flow in flows),
    }
    return " ".join(sentence for sentence, applies in sentences.items() if applies)


class _Calls:
    """Draws a node for each call. A tail is an edge that still lacks its target."""

    def __init__(self, direction: Direction, rows: int) -> None:
        self._graph = Graph(direction)
        self._rows = rows
        self._in_flight: set[str] = set()
        self._has_chains = False

    def draw(self, flow: Flow) -> Graph:
        graph = self._graph
        tails = self._item(flow.start, [], _COLUMNS, None)
        for part in flow.parts:
            if part.fence is not None:
                tails = self._item(part.fence, tails, _COLUMNS, None)
            frame = _add_cluster(graph, part.frame, is_process=True) if part.frame else None
            tails = self._siblings(part.items or _placeholder(part), tails, _COLUMNS, frame)
            in_flight = [tail for tail in tails if tail.source in self._in_flight]
            for refusal in part.refusals:
                self._item(refusal, [replace(tail, tone="bad") for tail in in_flight or tails], _WIDEST_NODE, None)
        self._item(flow.status, tails, _COLUMNS, None)
        graph.legend = _legend(graph, [flow], has_chains=self._has_chains)
        return graph

    def _siblings(self, items: Sequence[Item], entry: list[Edge], columns: int, cluster: str | None) -> list[Edge]:
        return self._items(by_task(with_short_replay(items)), entry, columns, cluster)

    def _items(self, items: Sequence[Item], entry: list[Edge], columns: int, cluster: str | None) -> list[Edge]:
        shown = fitted(items, columns, self._rows)
        widths = widths_of(shown)
        exits: dict[Item, list[Edge]] = {}
        tails = entry
        for earlier, later in successions(shown):
            tails = [tail for item in earlier for tail in exits[item]] or entry
            if len(tails) > 1 and len(later) > 1:
                tails = self._item(Item("join", "join"), tails, columns, cluster)
            for item in later:
                exits[item] = self._item(item, tails, max(columns // widths[item], 1), cluster)
        return tails

    def _item(self, item: Item, tails: list[Edge], columns: int, cluster: str | None) -> list[Edge]:
        if item.chains:
            return self._chains(item, tails, columns, cluster)
        node = _add_node(self._graph, item, cluster, columns)
        self._graph.edges += [replace(tail, target=node) for tail in tails]
        if any(call.end == math.inf for call in item.members or [item]):
            self._in_flight.add(node)
        if not item.inner:
            return [Edge(node, "")]
        if item.agent:
            cluster = _add_cluster(self._graph, item.agent, cluster)
        # What follows a call also follows all that is inside it.
        return self._siblings(item.inner, [Edge(node, "", tone=INSIDE)], columns, cluster)

    def _chains(self, tasks: Item, entry: list[Edge], columns: int, cluster: str | None) -> list[Edge]:
        self._has_chains |= _has_parallel_chains(tasks)
        chains = fitted_chains(tasks.chains, columns)
        if len(entry) > 1 and len(chains) > 1:
            entry = self._item(Item("join", "join"), entry, columns, cluster)
        return [tail for chain in chains for tail in self._items(chain, entry, columns // len(chains), cluster)]


class _Name(NamedTuple):
    """Identifies a node of the folded graph.

    Attributes:
        part: counts the fences before it, so that no node has calls from both sides of one.
        agent: empty outside of sub-agents.
    """

    part: int
    frame: str | None
    agent: str
    kind: str = ""
    family: str = ""


_Tails = tuple[_Name, ...]
"""The names that the next item follows."""


class _Folded:
    """Draws a node for each name in each process, and counts how often one directly followed another.

    A model call precedes almost every tool, so its node would hide which tool follows which. Only unusual ones stay.
    """

    def __init__(self, direction: Direction, *, is_batch: bool = False) -> None:
        self._graph = Graph(direction, folded=True)
        self._is_batch = is_batch
        self._items: dict[_Name, list[Item]] = {}
        self._depths: dict[_Name, int] = {}
        self._tones: dict[tuple[_Name, _Name], str] = {}
        self._transitions = Counter[tuple[_Tails, _Name]]()
        self._has_chains = False

    def draw(self, start: Item, flows: Sequence[Flow]) -> Graph:
        graph = self._graph
        items = with_inner(item for flow in flows for part in flow.parts for item in part.items)
        requests = sum(item.kind == "model" and not item.is_replay for item in items)
        start = replace(start, details=[plural(requests, "model call")] if requests else [])
        first = self._add_item(start, (), _Name(0, None, ""))
        for flow in flows:
            self._add_flow(flow, first)
        ids: dict[_Name, str] = {}
        for names in self._groups():
            ids |= dict.fromkeys(names, self._add_group(names))
        counts = Counter[tuple[str, str]]()
        for (sources, target), count in self._transitions.items():
            counts.update({(ids[source], ids[target]): count for source in sources})
        self._add_edges(counts, {(ids[source], ids[target]): tone for (source, target), tone in self._tones.items()})
        graph.legend = _legend(graph, flows, has_chains=self._has_chains)
        return graph

    def _add_flow(self, flow: Flow, tails: _Tails) -> None:
        outside = inside = _Name(0, None, "")
        for number, part in enumerate(flow.parts):
            items = self._shown(part.items)
            if not self._is_batch:
                frame = _add_cluster(self._graph, part.frame, is_process=True) if part.frame else None
                outside = _Name(number, None, "")
                inside = _Name(number, frame, "")
                items = items or _placeholder(part)
            if part.fence is not None:
                fence = replace(part.fence, name="fence") if self._is_batch else part.fence
                tails = self._add_item(fence, tails, outside)
            tails = self._add_items(items, tails, inside)
            for refusal in part.refusals:
                self._add_item(refusal, tails, outside, "bad")
        self._add_item(flow.status, tails, outside)

    def _shown(self, items: Sequence[Item]) -> list[Item]:
        shown = _without_ordinary_requests(by_task([item for item in items if not item.is_replay]))
        replayed = [item for item in items if item.is_replay]
        if replayed and not self._is_batch:
            shown.append(replace(merged(replayed), kind="replay", inner=()))
        return shown

    def _add_items(self, items: Sequence[Item], entry: _Tails, scope: _Name, entry_tone: str | None = None) -> _Tails:
        if len(items) == 1:  # as in each of thousands of parallel steps
            return self._add_item(items[0], entry, scope, entry_tone)
        exits: dict[Item, _Tails] = {}
        tails = entry
        for earlier, later in successions(items):
            if len(earlier) == 1:
                tails = exits[earlier[0]]
            else:
                tails = tuple(dict.fromkeys(tail for item in earlier for tail in exits[item])) or entry
            for item in later:
                exits[item] = self._add_item(item, tails, scope, None if earlier else entry_tone)
        return tails

    def _add_item(self, item: Item, tails: _Tails, scope: _Name, tone: str | None = None) -> _Tails:
        if item.chains:
            self._has_chains |= _has_parallel_chains(item)
            exits = [tail for chain in item.chains for tail in self._add_items(chain, tails, scope, tone)]
            return tuple(dict.fromkeys(exits))
        name = _Name(scope.part, scope.frame, scope.agent, item.kind, item.family)
        if name not in self._items:
            self._items[name] = []
            self._depths[name] = max((self._depths[tail] for tail in tails), default=0) + 1
        self._transitions[tails, name] += 1
        if tone is not None:
            self._tones |= {(tail, name): tone for tail in tails}
        if not item.inner:
            self._items[name].append(item)
            return (name,)
        self._items[name].append(replace(item, inner=()))  # those get their own nodes
        inside = scope._replace(agent=item.agent or scope.agent)
        return self._add_items(self._shown(item.inner), (name,), inside, INSIDE)

    def _add_group(self, names: list[_Name]) -> str:
        item = merged([item for name in names for item in self._items[name]])
        if len(names) == 1 and names[0].agent:
            item = replace(item, details=[*item.details, f"in {names[0].agent}"])
        is_alone = item.kind in ("fence", "refusal") and not self._is_batch
        return _add_node(self._graph, item, names[0].frame, columns=_WIDEST_NODE if is_alone else 1)

    def _groups(self) -> list[list[_Name]]:
        """Return the names of each node. Rare names share one, if their row or the whole graph is full."""

        def importance(name: _Name) -> tuple[bool, int]:
            items = self._items[name]
            return any(item.tone == "bad" or item.unsafe for item in items), len(items)

        calls = [name for name in self._items if name.kind not in _OUTSIDE_OF_CALLS]
        # A chain may be long, but each edge that skips a row or leads back takes width.
        pairs: set[tuple[_Name, _Name]] = set()
        for sources, target in self._transitions:
            pairs.update((source, target) for source in sources)
        detours = sum(self._depths[target] - self._depths[source] != 1 for source, target in pairs)
        is_tangled = detours > 2 * _EXTRA_EDGES and len(calls) > 2 * _COLUMNS
        most = _MOST_TANGLED_NAMES if is_tangled else _MOST_NAMES
        rows = Counter[int]()
        shared: dict[_Name, tuple[int, int]] = {}
        for name in sorted(calls, key=importance, reverse=True):
            depth = self._depths[name]
            if rows[depth] == _COLUMNS - 1 and not is_tangled:
                shared[name] = name.part, depth
            elif rows[depth] == _COLUMNS - 1 or rows.total() == most:
                shared[name] = name.part, 0
            else:
                rows[depth] += 1
        groups: dict[object, list[_Name]] = {}
        for name in self._items:
            groups.setdefault(shared.get(name, name), []).append(name)
        return list(groups.values())

    def _add_edges(self, counts: Counter[tuple[str, str]], tones: dict[tuple[str, str], str]) -> None:
        """Draw the first way into each node, the most common way out, and the most common of the other edges."""
        by_count = [pair for pair, _ in counts.most_common()]
        ways_in = {target: (source, target) for source, target in reversed(counts)}
        ways_out = {source: (source, target) for source, target in reversed(by_count) if source != target}
        needed = {*ways_in.values(), *ways_out.values()}
        optional = [pair for pair in by_count if pair not in needed]
        omitted = set(optional[_EXTRA_EDGES:])
        for (source, target), count in counts.items():
            if (source, target) not in omitted:
                width = round(1 + 1.5 * (count - 1) / counts[by_count[0]], 1)
                label = f"{count:,}" if count > 1 else ""
                self._graph.edges.append(Edge(source, target, label, tones.get((source, target)), width))
        if omitted:
            start = self._graph.nodes[0]
            self._graph.nodes[0] = replace(start, lines=(*start.lines, f"{plural(len(omitted), 'rare edge')} omitted"))
