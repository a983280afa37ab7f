"""The graph of a run in two forms: a node for each call, or folded to a node for each name.

Both fit the width of a notebook cell: what has no room becomes one counted node. Labels hold no times, process ids or
record numbers, so the same journal gives the same graph on every machine.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import chain
from typing import NamedTuple

from agentbook.views.graph.flow import LABEL_LENGTH, Fan, Flow, Item, flow_of, items_in
from agentbook.views.graph.formats import Cluster, Direction, Edge, Graph, Node, Shape
from agentbook.views.timeline.run_timeline import Timeline
from agentbook.views.untrusted_text import sentence
from agentbook.views.words import plural

_FOLD_ABOVE = 40
_COLUMNS = 4
_MOST_NODES = 160  # Mermaid takes seconds for more, and refuses 500 edges
_MOST_NAMES = 40
_MOST_TANGLED_NAMES = 5
_EXTRA_EDGES = 7
_LISTED_NAMES = 3
_TONES = ("bad", "again", "compensated", "replayed", "quiet", "input", "ok")
"""From the most notable to the least."""
_SHAPES: dict[str, Shape] = {"input": "note", "start": "text", "status": "text", "join": "point"}


def forms_of(timeline: Timeline, direction: Direction = "TB") -> list[Graph]:
    """Return both forms of a run's graph, with the default form first."""
    title = sentence(timeline.head.title or timeline.head.run, LABEL_LENGTH)
    start = Item("start", title, title, tone="quiet")
    flow = flow_of(timeline)
    rows = _MOST_NODES
    calls = _Calls(direction, rows).draw([start, *flow])
    while len(calls.nodes) > _MOST_NODES and rows > 1:
        rows //= 2
        calls = _Calls(direction, rows).draw([start, *flow])
    folded = _Folded(direction).draw(start, [flow])
    if len(calls.nodes) > _FOLD_ABOVE:
        return [folded, calls]
    return [calls, folded]


def of_run(timeline: Timeline, folded: bool | None = None, direction: Direction = "TB") -> Graph:
    """Return the graph of a run and its sub-agents. By default, it is folded if it is large."""
    return next(graph for graph in forms_of(timeline, direction) if folded in (None, graph.folded))


def of_batch(timelines: Iterable[Timeline], direction: Direction = "TB") -> Graph:
    """Return the folded graph of many runs. Its nodes open no call."""
    flows = [flow_of(timeline) for timeline in timelines]
    title = plural(len(flows), "run")
    graph = _Folded(direction).draw(Item("start", title, title, tone="quiet"), flows)
    return replace(graph, nodes=[replace(node, position=None) for node in graph.nodes])


def _add_node(graph: Graph, item: Item, cluster: str | None = None) -> str:
    lines = [item.title, *item.detail.split("\n")]
    if item.unsafe:
        lines.append("unsafe")
    lines += item.states
    shape = "box" if item.tone == "bad" else _SHAPES.get(item.kind, "box")
    node_id = f"n{len(graph.nodes)}"
    graph.nodes.append(Node(node_id, tuple(filter(None, lines)), shape, item.tone, item.unsafe, item.position, cluster))
    return node_id


def _notability(item: Item) -> tuple[int, bool]:
    return _TONES.index(item.tone), not item.unsafe


def _counted(items: Sequence[Item]) -> Item:
    """Return one item that stands for several, and opens the most notable of them."""
    if len(items) == 1:
        return items[0]
    names = Counter(item.name for item in items)
    if len(names) > _LISTED_NAMES:
        names = Counter(item.family for item in items)
    lines = [name if count == 1 else f"{name} ×{count:,}" for name, count in names.most_common(_LISTED_NAMES)]
    if len(names) > _LISTED_NAMES:
        lines.append(f"and {plural(len(names) - _LISTED_NAMES, 'other name')}")
    if len(names) > 1:
        lines.insert(0, plural(len(items), "call"))
    states = Counter(chain.from_iterable(item.states for item in items))
    unsafe = sum(item.unsafe for item in items)
    if 0 < unsafe < len(items):
        states["unsafe"] = unsafe
    notable = min(items, key=_notability)
    kind = notable.kind if len(names) == 1 else "calls"
    return Item(
        kind=kind,
        name=lines[0],
        title=lines[0],
        detail="\n".join(lines[1:]),
        states=[f"{state} ×{count:,}" for state, count in states.items()],
        tone=notable.tone,
        unsafe=unsafe == len(items),
        position=notable.position,
        crossings=_crossings(items),
    )


def _crossings(items: Iterable[Item]) -> dict[str, str]:
    """Return the fences and fork points before items, and within their sub-agents."""
    crossings: dict[str, str] = {}
    for item in items:
        crossings |= item.crossings | _crossings(items_in(item.inner))
    return crossings


def _narrowed(lanes: list[Flow], columns: int) -> list[Flow]:
    """Fit lanes into `columns`: merge those that make the same calls, and then count the least notable together."""
    if len(lanes) <= columns:
        return lanes
    alike: dict[object, list[Flow]] = {}
    for lane in lanes:
        calls = tuple((item.family, item.tone) for item in items_in(lane))
        alike.setdefault((len(lane), calls), []).append(lane)
    groups = sorted(alike.values(), key=lambda group: min(map(_notability, items_in(group[0]))))
    if len(groups) <= columns:
        return [_merged(group) for group in groups]
    rest = list(items_in([Fan(group) for group in groups[columns - 1 :]]))
    return [*map(_merged, groups[: columns - 1]), [_counted(rest)]]


def _merged(lanes: list[Flow]) -> Flow:
    if len(lanes) == 1:
        return lanes[0]
    return [_counted(list(items_in(stages))) for stages in zip(*lanes, strict=True)]


def _crossing(edge: Edge, crossings: dict[str, str]) -> Edge:
    """Mark an edge as the place of a fence or a fork."""
    if not crossings:
        return edge
    *earlier, last = crossings
    if len(earlier) > 1:
        earlier = [earlier[0], "…"]
    labels = [edge.label, *earlier, last]
    return replace(edge, label=", ".join(filter(None, labels)), tone=crossings[last])


class _Calls:
    """Draws a node for each call. A tail is an edge that still lacks its target."""

    def __init__(self, direction: Direction, rows: int) -> None:
        self._graph = Graph(direction)
        self._half = max(rows // 2, 1)

    def draw(self, flow: Flow) -> Graph:
        self._flow(flow, [], _COLUMNS, None)
        return self._graph

    def _flow(self, flow: Flow, tails: list[Edge], columns: int, cluster: str | None) -> list[Edge]:
        middle = flow[self._half : -self._half]
        if middle:
            flow = [*flow[: self._half], _counted(list(items_in(middle))), *flow[-self._half :]]
        for stage in flow:
            if isinstance(stage, Item):
                tails = self._item(stage, tails, columns, cluster)
                continue
            lanes = _narrowed(stage.lanes, columns)
            if len(tails) > 1 and len(lanes) > 1:
                tails = self._item(Item("join", "join", "join"), tails, columns, cluster)
            lane_tails: list[Edge] = []
            for lane in lanes:
                lane_tails += self._flow(lane, tails, columns // len(lanes), cluster)
            tails = lane_tails
        return tails

    def _item(self, item: Item, tails: list[Edge], columns: int, cluster: str | None) -> list[Edge]:
        node = _add_node(self._graph, item, cluster)
        if (item.kind, item.name) == ("input", "steer"):
            # A steer comes from outside. Several in a row form a chain, which keeps the graph narrow.
            self._graph.edges += [replace(tail, target=node) for tail in tails if tail.tone == "input"]
            return [*(tail for tail in tails if tail.tone != "input"), Edge(node, "", tone="input")]
        edges = [replace(tail, target=node) for tail in tails]
        if edges:
            edges[0] = _crossing(edges[0], item.crossings)
        self._graph.edges += edges
        if not item.inner:
            return [Edge(node, "")]
        frame = Cluster(f"c{len(self._graph.clusters)}", item.agent, cluster)
        self._graph.clusters.append(frame)
        last = self._flow(item.inner, [Edge(node, "")], columns, frame.id)
        if not item.returned:
            return last
        return [replace(tail, label="returns") for tail in last]


class _Name(NamedTuple):
    """Identifies a node of the folded graph. `agent` is empty outside of sub-agents."""

    agent: str
    kind: str
    family: str


class _Folded:
    """Draws a node for each name, and counts how often one followed another.

    A model call precedes almost every tool, so its node would hide which tool follows which. Only failed ones have one.
    """

    def __init__(self, direction: Direction) -> None:
        self._graph = Graph(direction, folded=True)
        self._items: dict[_Name, list[Item]] = {}
        self._depths: dict[_Name, int] = {}
        self._transitions: list[tuple[list[_Name], _Name]] = []
        self._totals = Counter[str]()

    def draw(self, start: Item, flows: Sequence[Flow]) -> Graph:
        first = self._item(start, [], "")
        for flow in flows:
            self._flow(flow, first, "")
        totals = [plural(count, noun) for noun, count in self._totals.items()]
        self._items[first[0]] = [replace(start, states=totals)]
        ids: dict[_Name, str] = {}
        for names in self._groups():
            item = _counted(list(chain.from_iterable(self._items[name] for name in names)))
            states = item.states
            if len(names) == 1 and names[0].agent:
                states = [f"in {names[0].agent}", *states]
            node = _add_node(self._graph, replace(item, title=item.name, states=states))
            ids |= dict.fromkeys(names, node)
        counts = Counter[tuple[str, str]]()
        for sources, target in self._transitions:
            counts.update(sorted({(ids[source], ids[target]) for source in sources}))
        self._add_edges(counts)
        return self._graph

    def _flow(self, flow: Flow, tails: list[_Name], agent: str) -> list[_Name]:
        for stage in flow:
            if isinstance(stage, Item):
                tails = self._item(stage, tails, agent)
                continue
            lane_tails: list[_Name] = []
            for lane in stage.lanes:
                lane_tails += self._flow(lane, tails, agent)
            tails = list(dict.fromkeys(lane_tails))
        return tails

    def _item(self, item: Item, tails: list[_Name], agent: str) -> list[_Name]:
        for tone in item.crossings.values():
            if tone == "bad":
                self._totals["takeover"] += 1
        if item.kind == "model":
            self._totals["model call"] += 1
            if item.tone != "bad":
                return tails
        name = _Name(agent, item.kind, item.family)
        if name not in self._items:
            self._depths[name] = max((self._depths[tail] for tail in tails), default=0) + 1
        self._items.setdefault(name, []).append(item)
        self._transitions.append((tails, name))
        return self._flow(item.inner, [name], item.agent)

    def _groups(self) -> list[list[_Name]]:
        """Return the names of each node. Rare names share one, if their row or the whole graph is full."""

        def importance(name: _Name) -> tuple[bool, int]:
            items = self._items[name]
            return any(item.tone == "bad" or item.unsafe for item in items), len(items)

        calls = [name for name in self._items if name.kind not in ("start", "status")]
        # A chain may be long, but each edge that skips a row or leads back takes width.
        pairs: set[tuple[_Name, _Name]] = set()
        for sources, target in self._transitions:
            pairs.update((source, target) for source in sources)
        detours = sum(self._depths[target] - self._depths[source] != 1 for source, target in pairs)
        is_tangled = detours > 2 * _EXTRA_EDGES and len(calls) > 2 * _COLUMNS
        most = _MOST_TANGLED_NAMES if is_tangled else _MOST_NAMES
        rows = Counter[int]()
        shared: dict[_Name, int] = {}
        for name in sorted(calls, key=importance, reverse=True):
            depth = self._depths[name]
            if rows[depth] == _COLUMNS - 1 and not is_tangled:
                shared[name] = depth
            elif rows[depth] == _COLUMNS - 1 or rows.total() == most:
                shared[name] = 0
            else:
                rows[depth] += 1
        groups: dict[object, list[_Name]] = {}
        for name in self._items:
            groups.setdefault(shared.get(name, name), []).append(name)
        return list(groups.values())

    def _add_edges(self, counts: Counter[tuple[str, str]]) -> None:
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
                self._graph.edges.append(Edge(source, target, label, width=width))
        if omitted:
            start = self._graph.nodes[0]
            self._graph.nodes[0] = replace(start, lines=(*start.lines, f"{plural(len(omitted), 'rare edge')} omitted"))
