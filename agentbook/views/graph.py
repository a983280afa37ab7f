"""The graph of a run as nodes and edges, drawn as HTML, Mermaid or Graphviz.

Turns are clusters, and calls, lost holders and takeovers are nodes. Labels contain no times, process ids or record
numbers, so the same journal gives the same graph on every machine. For Mermaid, ids are generated and syntax characters
are escaped, so a tool called ``end`` is only a label.

| from the widget | reply |
|---|---|
| ``{type: "snapshot", id}`` when a view opens | ``{type: "graph", id, …}`` |
| ``{type: "select", id, seq}`` when a node is selected | none; the run's other views are notified |
| any request that fails | ``{type: "error", id, message}`` |

Every view also receives ``{type: "graph", head, nodes, boxes}`` after each change, and ``{type: "select", seq}``. A
node is ``{id, kind, state, label, seqs}``; selecting it selects the first record in `seqs`.
"""

from __future__ import annotations

import shutil
import subprocess
import sysconfig
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from html import escape
from itertools import groupby
from operator import attrgetter
from typing import Any, Literal, NamedTuple

from pydantic import JsonValue

from agentbook.errors import MissingExtra
from agentbook.views.html import figure
from agentbook.views.timeline import Message, Timeline
from agentbook.views.timeline_types import Block, Chip, ChipKind, Mark, Row, own, to_json
from agentbook.views.untrusted_text import visible
from agentbook.views.words import KINDS, MODEL_SIGN, STATES, State, counted, joined, plural, spans, status

NodeKind = ChipKind | Literal["start", "end", "lost", "holder", "pause", "fold"]
EdgeKind = Literal["next", "lost", "fence"]
Picture = Literal["auto", "mermaid", "svg"]

MERMAID_NODES = 60
"""Above this many nodes, a front end takes seconds to draw Mermaid (notebook/README.md, Graphs)."""

_MAX_NODES = 240
_KEPT_FIRST, _KEPT_LAST = 8, 16
_CALLS_IN_A_TURN = 32
_EDGE_ROWS = 3
_KINDS_IN_A_FOLD = 4
_UNSUCCESSFUL = ("failed", "aborted", "cancelled")
_ENDS = ("completed", "aborted", "failed", "cut", "cancelled")

_INCIDENTS: tuple[State, ...] = ("running", "interrupted", "error", "unknown")
"""The node states that make a turn's box start expanded and set its colour, in order of precedence."""

_GREY = "#737b85"
_FONT = "Helvetica,Arial,sans-serif"
_NODE = {"fontname": _FONT, "fontsize": "11", "margin": "0.2,0.05", "height": "0.35"}
_EDGE = {"fontname": _FONT, "fontsize": "10", "color": _GREY, "fontcolor": _GREY, "arrowsize": "0.7"}
_CLUSTER = {"labeljust": "l", "color": _GREY, "fontcolor": _GREY, "style": "rounded"}
_DOT_SHAPES: dict[NodeKind, str] = {
    "start": "oval", "end": "oval", "wait": "hexagon", "question": "hexagon", "pause": "hexagon",
    "step": "component", "agent": "tab", "input": "cds", "fold": "folder",
}  # fmt: skip
_EDGES = {
    "next": {},
    "lost": {"arrowhead": "tee", "color": "#9a1f4d"},
    "fence": {"style": "dashed", "color": "#9a1f4d", "fontcolor": "#9a1f4d"},
}
_SECONDS = 20.0

_MERMAID_SHAPES: dict[NodeKind, tuple[str, str]] = {
    "start": ("([", "])"), "end": ("([", "])"), "model": ("(", ")"), "step": ("[[", "]]"), "input": (">", "]"),
    "agent": ("[[", "]]"), "wait": ("{{", "}}"), "question": ("{{", "}}"), "pause": ("{{", "}}"), "fold": ("[/", "/]"),
}  # fmt: skip
_ARROWS = {"next": "-->", "lost": "--x", "fence": "-.->"}
_PLAIN = frozenset(" ,:·×–—…(/'’?!=◆■↺↻⚡⊘⋯◌✗✓‖†“”")


@dataclass(frozen=True, slots=True)
class Node:
    """A call or another event of a run.

    Attributes:
        id: a generated id. Names that a model chose never become ids.
        lines: the label, free of control characters but not escaped.
        seq: the node's record; None if it represents several records or none.
    """

    id: str
    kind: NodeKind
    lines: tuple[str, ...]
    state: State | None = None
    seq: int | None = None

    @property
    def shown_state(self) -> State:
        """The state that determines the node's colour."""
        return "error" if self.kind == "lost" else self.state or "next"


@dataclass(frozen=True, slots=True)
class Edge:
    """An arrow from one node to the node that follows it. `kind` distinguishes the loss of a holder and a takeover."""

    source: str
    target: str
    kind: EdgeKind = "next"
    label: str = ""


@dataclass(frozen=True, slots=True)
class Cluster:
    """A turn, or several turns that made the same calls."""

    id: str
    label: str
    nodes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RunGraph:
    """The graph of a run. Displays as a box for each turn in a notebook, and exports to Mermaid, DOT and SVG.

    Example:
        >>> print(run.graph().to_mermaid())  # doctest: +SKIP
    """

    nodes: tuple[Node, ...]
    edges: tuple[Edge, ...]
    clusters: tuple[Cluster, ...]
    picture: Picture = "auto"

    def to_mermaid(self) -> str:
        """Return a Mermaid flowchart. The same journal always gives the same text."""
        return _mermaid(self)

    def to_dot(self) -> str:
        """Return Graphviz source.

        Raises:
            MissingExtra: the ``graphviz`` package is not installed.
        """
        return _dot(self)

    def to_svg(self) -> str | None:
        """Return SVG drawn by ``dot``, or else by graphviz-pure; None if neither is installed.

        Raises:
            MissingExtra: the ``graphviz`` package is not installed.
        """
        program = renderer()
        if program is None:
            return None
        done = subprocess.run(  # noqa: S603 - the program comes from PATH or our environment, and its arguments are fixed
            [program, "-Tsvg"], input=self.to_dot().encode(), capture_output=True, timeout=_SECONDS, check=True
        )
        svg = done.stdout.decode()
        return svg[svg.index("<svg") :]

    def shown_as(self, picture: Picture) -> RunGraph:
        """Return a copy that displays in a notebook as ``mermaid`` or ``svg``."""
        return replace(self, picture=picture)

    def __str__(self) -> str:
        outside, turns = _members(self)
        lines = [" ".join(node.lines) for node in outside if node.kind == "start"]
        lines += [f"  {turn.label}: {' → '.join(' '.join(node.lines) for node in nodes)}" for turn, nodes in turns]
        return "\n".join([*lines, *(" ".join(node.lines) for node in outside if node.kind != "start")])

    def __repr__(self) -> str:
        return f"<RunGraph: {len(self.nodes)} nodes, {len(self.edges)} edges>"

    def _repr_mimebundle_(self, include: object = None, exclude: object = None) -> dict[str, str]:
        """Offer only one picture format: JupyterLab would prefer Mermaid, which freezes on large graphs."""
        bundle = {"text/plain": str(self)}
        if self.picture == "auto":
            return bundle | {"text/html": _html(self)}
        if self.picture == "mermaid":
            return bundle | {"text/vnd.mermaid": self.to_mermaid()}
        with suppress(MissingExtra):
            if (svg := self.to_svg()) is not None:
                bundle["image/svg+xml"] = svg
        return bundle


def _members(graph: RunGraph) -> tuple[list[Node], list[tuple[Cluster, list[Node]]]]:
    """Return the nodes outside all turns, and each turn with its nodes."""
    by_id = {node.id: node for node in graph.nodes}
    turns = [(cluster, [by_id.pop(name) for name in cluster.nodes]) for cluster in graph.clusters]
    return list(by_id.values()), turns


@dataclass(frozen=True, slots=True)
class Segment:
    """Consecutive turns collapsed in the graph: drawn as the first turn if `alike`, and otherwise as one node."""

    blocks: Sequence[Block]
    alike: bool = True

    @property
    def title(self) -> str:
        return f"turns {self.blocks[0].iteration + 1}–{self.blocks[-1].iteration + 1} · ×{len(self.blocks)}"


def draw(timeline: Timeline) -> RunGraph:
    """Build the graph of a run, collapsing turns until it is small enough.

    First, turns with the same calls are drawn once with ×N. Then uneventful turns become one node, and finally all
    turns but the first and the newest.
    """
    segments: list[Segment] = []
    for key, limit in ((attrgetter("id"), MERMAID_NODES), (_shape, _MAX_NODES), (attrgetter("quiet"), _MAX_NODES)):
        segments = _merged(timeline.blocks, key)
        if len(segments) <= limit and len((graph := _Drawing(timeline).finish(segments)).nodes) <= limit:
            return graph
    return _Drawing(timeline).finish(_ends(segments))


def _merged(blocks: Sequence[Block], key: Callable[[Block], object]) -> list[Segment]:
    """Merge consecutive uneventful turns for which `key` returns the same value."""
    groups = [list(group) for _, group in groupby(blocks, lambda block: key(block) if block.quiet else block.id)]
    return [Segment(group, alike=len(group) == 1 or len(set(map(_shape, group))) == 1) for group in groups]


def _ends(segments: Sequence[Segment]) -> list[Segment]:
    middle = [block for segment in segments[_KEPT_FIRST:-_KEPT_LAST] for block in segment.blocks]
    if not middle:
        return list(segments)
    return [*segments[:_KEPT_FIRST], Segment(middle, alike=False), *segments[-_KEPT_LAST:]]


def _shape(block: Block) -> tuple[object, ...]:
    return tuple((chip.kind, chip.name, chip.declared, chip.state) for chip in block.rows[-1].chips)


class _Drawing:
    """A graph under construction. `tails` holds the nodes that get an edge to the next node added."""

    def __init__(self, timeline: Timeline) -> None:
        head = timeline.head
        self.status, self.headline = head.status, head.headline
        self.nodes: list[Node] = []
        self.edges: list[Edge] = []
        self.clusters: list[Cluster] = []
        self.tails: list[str] = []
        self.numbers = timeline.holder_numbers()
        self.add("start", joined(head.title or head.run, head.agent) or "run")

    def finish(self, segments: Sequence[Segment]) -> RunGraph:
        for segment in segments:
            if not segment.blocks[0].rows:
                self._heading(segment.blocks[0])
            elif segment.alike:
                self._turn(segment)
            else:
                self._fold(segment.title, [row for block in segment.blocks for row in block.rows])
        if self.status in _ENDS or (segments and segments[-1].blocks[-1].outcome in _ENDS):
            cause = self.headline.partition(" · ")[2] if self.status in _UNSUCCESSFUL else ""
            error: State | None = "error" if self.status in ("failed", "aborted") else None
            self.add("end", status(self.status), visible(cause, 60) if cause else "", state=error)
        return RunGraph(tuple(self.nodes), tuple(self.edges), tuple(self.clusters))

    def add(
        self, kind: NodeKind, *lines: str, state: State | None = None, seq: int | None = None, edge: EdgeKind = "next"
    ) -> None:
        self.fan([Node("", kind, tuple(line for line in lines if line), state, seq)], edge)

    def fan(self, nodes: Sequence[Node], edge: EdgeKind = "next") -> None:
        label = "fence" if edge == "fence" else ""
        made = [replace(node, id=f"n{number}") for number, node in enumerate(nodes, len(self.nodes))]
        self.nodes += made
        self.edges += [Edge(tail, node.id, edge, label) for node in made for tail in self.tails]
        self.tails = [node.id for node in made]

    def _heading(self, block: Block) -> None:
        failed: State | None = "error" if block.outcome == "failed" else None
        word = block.outcome if failed else "not journaled"
        self.add("fold", block.title, word, state=failed)

    def _turn(self, segment: Segment) -> None:
        block, before = segment.blocks[0], len(self.nodes)
        middle = block.rows[_EDGE_ROWS:-_EDGE_ROWS] if len(block.rows) > 4 * _EDGE_ROWS else ()
        for number, row in enumerate(block.rows):
            if not _EDGE_ROWS <= number < _EDGE_ROWS + len(middle):
                self._row(row, block, number)
            elif number == _EDGE_ROWS:
                self._fold(f"resumed {len(middle):,} more times", middle)
        title = block.title if len(segment.blocks) == 1 else segment.title
        if before == len(self.nodes):
            self.add("fold", "no call yet" if block.outcome == "running" else "no call")
        inside = tuple(node.id for node in self.nodes[before:])
        self.clusters.append(Cluster(f"c{len(self.clusters)}", title, inside))

    def _row(self, row: Row, block: Block, number: int) -> None:
        if row.state == "operator":
            self.add("holder", *(chip.note for chip in row.chips), seq=row.seq)
            return
        replayed = [chip for chip in row.chips if not own(chip, row)]
        if number or row.takeover:
            self._takeover(row, block, number, replayed)
        for group in _concurrent(row):
            self.fan([self._call(chip, count) for chip, count in group])
        self._mark(row)

    def _takeover(self, row: Row, block: Block, number: int, replayed: Sequence[Chip]) -> None:
        positions = [block.columns[chip.column].position for chip in replayed if chip.state == "replayed"]
        numbers = spans(position for position in positions if position is not None)
        where = f"position {numbers}" if numbers.isdecimal() else numbers
        holder = f"{self._holder(row)} {'took over' if row.takeover else 'continued'}"
        holder = holder if number else "this attempt took over"
        replay = f"{STATES['replayed'].sign} replayed {where}" if numbers else ""
        self.add("holder", holder, replay, seq=row.seq, edge="fence" if row.takeover else "next")

    def _call(self, chip: Chip, count: int) -> Node:
        name = f"{MODEL_SIGN} model" if chip.kind == "model" else chip.name
        if chip.kind in ("step", "question", "agent"):
            name = f"{KINDS[chip.kind].rstrip()}: {name}"
        elif chip.kind == "timer":
            name = KINDS[chip.kind] + name
        declared = f" ({chip.declared})" if chip.declared == "unsafe" else ""
        times = f" ×{count}" if count > 1 else ""
        word = STATES[chip.state]
        became = "" if chip.state in ("ran", "recorded") else f"{word.sign} {word.word}"
        if chip.state == "replayed":
            became = f"{word.sign} {chip.note}"
        lines = tuple(line for line in (name + declared + times, became) if line)
        return Node("", chip.kind, lines, chip.state, chip.seq)

    def _holder(self, row: Row) -> str:
        return f"holder {self.numbers[row.claim]}"

    def _mark(self, row: Row) -> None:
        if row.mark is None:
            return
        match row.mark.kind:
            case "died":
                self.add("lost", f"† {self._holder(row)} died here", edge="lost")
            case "gone":
                self.add("lost", f"† {self._holder(row)} left or died here", edge="lost")
            case "cut":
                self.add("lost", "✗ this attempt was abandoned", edge="lost")
            case "fenced":
                self.add("lost", f"⊘ {self._holder(row)} stalled", edge="lost")
            case "paused":
                why = row.mark.text.partition(" · record ")[0].partition(" · waiting ")[0].partition(" until ")[0]
                why = why.removesuffix(" for an answer")  # the following lines say what the run waits for
                self.add("pause", why, *_waits(row.mark), state="waiting", seq=row.mark.seq)
            case "failed":
                self.add("pause", "✗ this attempt failed", state="error", seq=row.mark.seq)
            case "commit" if row.mark.waits is not None:
                self.add("pause", "‖ waiting", *_waits(row.mark), state="waiting", seq=row.mark.seq)
            case "commit" | "ended":
                pass

    def _fold(self, title: str, rows: Sequence[Row]) -> None:
        calls = Counter(chip.name for row in rows for chip in row.executed).most_common(_KINDS_IN_A_FOLD)
        takeovers = sum(bool(row.takeover) for row in rows)
        named = ", ".join(f"{name} ×{count}" for name, count in calls)
        self.add("fold", title, named, plural(takeovers, "takeover") if takeovers else "")


def _waits(mark: Mark) -> list[str]:
    """Return the conditions of a wait, one per line, to keep the node narrow."""
    return (mark.waits or "").replace(", or ", ",\nor ").split("\n")


def _concurrent(row: Row) -> Iterator[list[tuple[Chip, int]]]:
    """Group the calls that ran concurrently. In a long turn, collapse consecutive identical calls to ×N instead."""
    if len(chips := row.executed) > _CALLS_IN_A_TURN:
        yield from ([pair] for pair in _shortened(chips))
        return
    group: list[Chip] = []
    end = 0
    for chip in chips:
        started, done = _lasted(chip, row)
        if group and (chip.kind not in ("tool", "agent", "step") or started >= end):
            yield [(one, 1) for one in group]
            group, end = [], 0
        group.append(chip)
        end = max(end, done if chip.kind in ("tool", "agent", "step") else started)
    if group:
        yield [(one, 1) for one in group]


def _lasted(chip: Chip, row: Row) -> tuple[int, int]:
    seq = chip.seq or 0
    if chip.state in ("unknown", "running"):
        return seq, 1 << 62
    return (chip.began if chip.began is not None and chip.began > row.seq else seq), seq


def _shortened(chips: Sequence[Chip]) -> list[tuple[Chip, int]]:
    alike = (list(same) for _, same in groupby(chips, lambda chip: (chip.name, chip.state)))
    merged = [(same[0], len(same)) for same in alike]
    if len(merged) <= _CALLS_IN_A_TURN:
        return merged
    half = _CALLS_IN_A_TURN // 2
    left_out = sum(count for _, count in merged[half:-half])
    first = merged[half][0]
    gap = Chip(first.column, first.kind, f"… {left_out} more calls …", None, "ran", "", None)
    return [*merged[:half], (gap, 1), *merged[-half:]]


@dataclass(frozen=True, slots=True)
class GraphBox:
    """A turn, or a single node outside any turn.

    Attributes:
        title: the turn's title; empty for a single node.
        after: the names of the box's predecessors; empty if that is just the previous box.
        incident: the most notable state of its nodes; None if nothing went wrong.
        stages: the ids of its nodes in order, with concurrent nodes grouped.
    """

    title: str
    calls: str
    after: str
    incident: State | None
    stages: tuple[tuple[str, ...], ...]


def _boxes(graph: RunGraph) -> tuple[GraphBox, ...]:
    turns = {node: cluster for cluster in graph.clusters for node in cluster.nodes}
    names = {node.id: turns[node.id].label if node.id in turns else node.lines[0] for node in graph.nodes}
    sources = defaultdict[str, list[str]](list)
    for edge in graph.edges:
        sources[edge.target].append(edge.source)
    found: list[GraphBox] = []
    before = set[str]()
    for _, group in groupby(graph.nodes, lambda node: turns.get(node.id, node).id):
        nodes = list(group)
        first, states = nodes[0].id, {node.shown_state for node in nodes}
        after = ", ".join(dict.fromkeys(names[source] for source in sources[first]))
        found.append(
            GraphBox(
                title=names[first] if first in turns else "",
                calls=counted({node.lines[0]: 1 for node in nodes if node.state and node.kind != "pause"}.keys()),
                after="" if before.issuperset(sources[first]) else f"from {after}:",
                incident=next((state for state in _INCIDENTS if state in states), None),
                stages=tuple(tuple(ids) for _, ids in groupby((node.id for node in nodes), sources.get)),
            )
        )
        before = {node.id for node in nodes}
    return tuple(found)


def _html(graph: RunGraph) -> str:
    """Draw a box for each turn, which expands to its calls. Unlike an image, HTML wraps and follows the theme."""
    nodes = {
        node.id: f'<div class="ab-chip ab-{node.shown_state}"><bdi>{escape(" · ".join(node.lines))}</bdi></div>'
        for node in graph.nodes
    }
    parts: list[str] = []
    for box in _boxes(graph):
        inside = "".join(_stage("".join(nodes[node] for node in ids), at) for at, ids in enumerate(box.stages))
        if box.title:
            inside = (
                f'<details class="ab-chip ab-{box.incident or "ran"}"{" open" if box.incident else ""}><summary>'
                f'<b>{escape(box.title)}</b> {escape(box.calls)}</summary><div class="ab-flow">{inside}</div></details>'
            )
        branch = f'<div class="ab-branch">{escape(box.after)}</div>' if box.after else ""
        parts.append(branch + _stage(inside, len(parts)))
    return figure(
        "Graph of the run", f'<div class="ab-turn"><div class="ab-flow">{"".join(parts)}</div></div>', "graph"
    )


def _stage(inside: str, at: int) -> str:
    return f'<div class="ab-stage">{"→" if at else ""}<div class="ab-beside">{inside}</div></div>'


def _dot(graph: RunGraph) -> str:
    try:
        import graphviz
    except ImportError:
        raise MissingExtra("A graph as Graphviz source", "notebook") from None

    def label(*lines: str) -> str:
        # Graphviz interprets entities and backslashes in labels, and treats <…> as HTML by default.
        return graphviz.nohtml("\\n".join(str(graphviz.escape(line.replace("&", "&amp;"))) for line in lines))

    def canvas(name: str, nodes: Sequence[Node], **attributes: str) -> Any:  # the library's types are incomplete
        drawn: Any = graphviz.Digraph(name, graph_attr=attributes, node_attr=_NODE, edge_attr=_EDGE)
        for node in nodes:
            paint, shape = _STATES.get(node.shown_state, _OTHER), _DOT_SHAPES.get(node.kind, "box")
            style = "filled" + (",rounded" if shape == "box" else "") + (",dashed" if paint.dashed else "")
            colours = {"fillcolor": paint.fill, "color": paint.line, "fontcolor": paint.text}
            drawn.node(node.id, label(*node.lines), shape=shape, style=style, **colours)
        return drawn

    outside, turns = _members(graph)
    whole = canvas("run", outside, rankdir="LR", ranksep="0.35", bgcolor="transparent", fontname=_FONT, fontsize="11")
    for cluster, nodes in turns:
        whole.subgraph(canvas(f"cluster_{cluster.id}", nodes, label=label(cluster.label), **_CLUSTER))
    for edge in graph.edges:
        whole.edge(edge.source, edge.target, label(f"  {edge.label}") if edge.label else None, **_EDGES[edge.kind])
    return whole.source


def renderer() -> str | None:
    scripts = sysconfig.get_path("scripts")
    return shutil.which("dot") or shutil.which("graphviz-pure", path=scripts) or shutil.which("graphviz-pure")


def _mermaid(graph: RunGraph) -> str:
    outside, turns = _members(graph)
    lines = ["flowchart LR", *(f"  {_node(node)}" for node in outside)]
    for cluster, nodes in turns:
        lines.append(f'  subgraph {cluster.id}["{escaped(cluster.label)}"]')
        lines += [f"    {_node(node)}" for node in nodes]
        lines += ["  end", f"  class {cluster.id} turn"]
    for edge in graph.edges:
        label = f'|"{escaped(edge.label)}"|' if edge.label else ""
        lines.append(f"  {edge.source} {_ARROWS[edge.kind]}{label} {edge.target}")
    lines.append(f"  classDef turn fill:none,stroke:{_GREY}")
    painted: dict[Paint, list[str]] = {}
    for node in graph.nodes:
        painted.setdefault(_STATES.get(node.shown_state, _OTHER), []).append(node.id)
    for (name, fill, line, text, dashed), ids in sorted(painted.items()):
        dash = ",stroke-dasharray:4 3" if dashed else ""
        lines.append(f"  classDef {name} fill:{fill},stroke:{line},color:{text}{dash}")
        lines.append(f"  class {','.join(ids)} {name}")
    return "\n".join(lines) + "\n"


def _node(node: Node) -> str:
    left, right = _MERMAID_SHAPES.get(node.kind, ("[", "]"))
    return f'{node.id}{left}"{"<br/>".join(map(escaped, node.lines))}"{right}'


def escaped(text: str) -> str:
    """Escape a Mermaid label: keep letters and digits of any script, and encode other characters as entities."""
    return "".join(
        character if _harmless(character, text, at) else f"#{ord(character)};" for at, character in enumerate(text)
    )


def _harmless(character: str, text: str, at: int) -> bool:
    if character in "_-":
        # Between two letters these are not Markdown.
        return 0 < at < len(text) - 1 and text[at - 1].isalnum() and text[at + 1].isalnum()
    if character in ".)":
        # "1. " and "1) " start a list, which Mermaid refuses to draw.
        return not (at and text[at - 1].isdigit())
    return character.isalnum() or character in _PLAIN


class Paint(NamedTuple):
    name: str
    fill: str
    line: str
    text: str
    dashed: bool = False


_RAN = Paint("ran", "#e3f4ec", "#0b6e4f", "#07402e")
_REPLAYED = Paint("replayed", "#ffffff", "#2557a7", "#1d4480", dashed=True)
_INTERRUPTED = Paint("interrupted", "#fff1dc", "#a15c00", "#6b3d00")
_UNKNOWN = Paint("unknown", "#fde8f0", "#9a1f4d", "#7a173c", dashed=True)
_ERROR = Paint("error", "#fde8f0", "#9a1f4d", "#7a173c")
_RUNNING = Paint("running", "#e7eefb", "#2557a7", "#1b1f24")
_OTHER = Paint("other", "#f3f5f7", "#68707a", "#1b1f24")

_STATES = {
    "ran": _RAN, "reran": _RAN, "recorded": _RAN, "replayed": _REPLAYED, "interrupted": _INTERRUPTED,
    "unknown": _UNKNOWN, "error": _ERROR, "running": _RUNNING,
}  # fmt: skip


def children_of(timeline: Timeline) -> Iterator[tuple[int, str]]:
    """Yield the sequence of each call to a sub-agent, with the sub-agent's run id."""
    return ((chip.seq, chip.child) for chip in timeline.chips() if chip.child is not None and chip.seq is not None)


def with_children(graph: RunGraph, timeline: Timeline, graph_of: Callable[[str], RunGraph | None]) -> RunGraph:
    """Attach the graph of each sub-agent to the call that started it, until the size limit is reached.

    `graph_of` returns a graph by run id, or None if that run does not exist.
    """
    called, drawn = dict(children_of(timeline)), set[str]()
    nodes, edges, clusters = list(graph.nodes), list(graph.edges), list(graph.clusters)
    for node in graph.nodes:
        child = called.get(node.seq) if node.kind == "agent" and node.seq is not None else None
        if child is None or child in drawn or (below := graph_of(child)) is None:
            continue
        if len(nodes) + len(below.nodes) > _MAX_NODES:
            break
        drawn.add(child)
        # The call's node replaces the sub-agent's start and end nodes.
        inside = {part.id: f"{node.id}_{part.id}" for part in below.nodes if part.kind not in ("start", "end")}
        nodes += [replace(part, id=inside[part.id]) for part in below.nodes if part.id in inside]
        edges += [
            replace(part, source=inside.get(part.source, node.id), target=inside[part.target])
            for part in below.edges
            if part.target in inside
        ]
        name = node.lines[0].removeprefix("sub-agent: ")
        clusters += [
            Cluster(f"{node.id}_{part.id}", f"{name} · {part.label}", tuple(inside[member] for member in part.nodes))
            for part in below.clusters
        ]
    return replace(graph, nodes=tuple(nodes), edges=tuple(edges), clusters=tuple(clusters))


def graph(drawn: RunGraph, timeline: Timeline) -> Message:
    began = {chip.seq: chip.began for chip in timeline.chips()}
    nodes: list[JsonValue] = []
    for node in drawn.nodes:
        found = () if node.seq is None else (node.seq, began.get(node.seq))
        seqs: list[JsonValue] = [seq for seq in found if seq is not None]
        label, state = " · ".join(node.lines), node.shown_state
        nodes.append({"id": node.id, "kind": node.kind, "state": state, "label": label, "seqs": seqs})
    return {"type": "graph", "head": to_json(timeline.head), "nodes": nodes, "boxes": to_json(_boxes(drawn))}


def select(seq: int) -> Message:
    return {"type": "select", "seq": seq}
