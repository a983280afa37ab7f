"""`Graph`: nodes and edges, written as Mermaid, DOT or text, and drawn by Graphviz.

Names come from models and users. They appear only in escaped labels, never in ids, so a tool called ``end`` is inert.
"""

from __future__ import annotations

import json
import re
import shutil
import sysconfig
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from html import escape
from subprocess import SubprocessError
from typing import Literal, NamedTuple, get_args

from pydantic import JsonValue
from rich.cells import cell_len, chop_cells

from agentbook.base import system
from agentbook.base.errors import ConfigError, MissingExtra
from agentbook.views.html import drawing, figure
from agentbook.views.palette import following_theme

Direction = Literal["TB", "LR", "BT", "RL"]
Format = Literal["mermaid", "graphviz", "dot", "svg", "text"]
Shape = Literal["box", "note", "text", "point"]

_FONT_SIZE = 13
_SMALLEST_FONT_SIZE = 11
_LINE_WIDTH = 22
_EDGE_MARGIN = "   "  # Graphviz starts the widest line of a label directly on its arrow
_LAYOUT_SECONDS = 60
_INK = "#1b1f24"
_GRAY = "#6e7781"


class _Paint(NamedTuple):
    fill: str
    line: str


_PAINTS = {
    "ok": _Paint("#f6f8fa", "#8c959f"),
    "quiet": _Paint("#ffffff", "#afb8c1"),
    "replayed": _Paint("#e7effc", "#1a56b8"),
    "again": _Paint("#fff3dc", "#8a5300"),
    "compensated": _Paint("#fbe9f6", "#96237a"),
    "bad": _Paint("#fdeceb", "#b3201a"),
    "input": _Paint("#f1ebfd", "#7a5cb8"),
}
_DOT_SHAPES: dict[Shape, str] = {
    "box": 'shape=box style="rounded,filled"',
    "note": "shape=note style=filled",
    "text": "shape=plaintext",
    "point": "shape=point height=0.08",
}
_MERMAID_SHAPES: dict[Shape, str] = {"box": '("{}")', "note": '>"{}"]', "text": '(["{}"])', "point": '((" "))'}
# Mermaid reads Markdown, HTML, formulas and icon names in labels. The signs that are kept cannot start any of these.
_MERMAID_SYNTAX = re.compile(r"(?P<kept>(?<=[^\W_])[-_./](?=[^\W_])|: |[,'?])|[!-/:-@\[-`{-~ﬂ¶]")


@dataclass(frozen=True, slots=True)
class Node:
    """A call, several calls, or the start or end of a run.

    Attributes:
        lines: the label, free of control characters but not escaped.
        position: the call that the node opens.
        cluster: the id of the sub-agent's frame around the node.
    """

    id: str
    lines: tuple[str, ...]
    shape: Shape = "box"
    tone: str = "ok"
    unsafe: bool = False
    position: str | None = None
    cluster: str | None = None

    @property
    def label(self) -> str:
        return " · ".join(self.lines)


@dataclass(frozen=True, slots=True)
class Edge:
    """An arrow between two nodes. With a `tone`, it is colored and dashed."""

    source: str
    target: str
    label: str = ""
    tone: str | None = None
    width: float = 1.0

    @property
    def color(self) -> str:
        return _PAINTS[self.tone].line if self.tone else _GRAY


@dataclass(frozen=True, slots=True)
class Cluster:
    """The frame around the calls of a sub-agent."""

    id: str
    label: str
    parent: str | None


@dataclass(slots=True, repr=False)
class Graph:
    """The graph of a run, a batch or an agent. A notebook draws it, and it exports to Mermaid, DOT and SVG.

    Attributes:
        direction: ``TB`` (top to bottom), ``LR``, ``BT`` or ``RL``.
        folded: True if a node stands for all calls of one name.
        shown_as: the format that a notebook displays. None is a drawing that follows the notebook's theme.

    Example:
        >>> print(run.graph().to_mermaid())
        flowchart ...
    """

    direction: Direction = "TB"
    folded: bool = False
    shown_as: Format | None = None
    nodes: list[Node] = field(default_factory=list[Node])
    edges: list[Edge] = field(default_factory=list[Edge])
    clusters: list[Cluster] = field(default_factory=list[Cluster])

    def __post_init__(self) -> None:
        if self.direction not in get_args(Direction):
            raise ConfigError(f"Invalid direction={self.direction!r}: expected 'TB', 'LR', 'BT' or 'RL'.")

    def to_mermaid(self) -> str:
        """Return a Mermaid flowchart. The same journal always gives the same text."""
        return "\n  ".join([f"flowchart {self.direction}", *_mermaid_statements(self)]) + "\n"

    def to_dot(self) -> str:
        """Return Graphviz source."""
        return "\n  ".join(["digraph {", *_dot_statements(self)]) + "\n}\n"

    def to_svg(self) -> str:
        """Return the drawing as SVG.

        Raises:
            MissingExtra: Graphviz is not installed. The extras ``notebook`` and ``serve`` include it.
        """
        return _draw(_graphviz(), self.to_dot())

    def to_format(self, name: Format) -> str:
        """Return the graph in a format given by name. ``graphviz`` is the drawing by Graphviz, like ``svg``."""
        writers = {"mermaid": self.to_mermaid, "dot": self.to_dot, "text": self.__str__}
        return writers.get(name, self.to_svg)()

    def to_html(self) -> str:
        """Return the drawing as an HTML image. Without Graphviz, return text."""
        try:
            svg = self.to_svg()
        except MissingExtra as error:
            return f"<pre>{escape(str(self))}\n\n{escape(str(error))}</pre>"
        return drawing(svg, "Graph", str(self), min_width=_readable_width(svg))

    def to_message(self, *others: Graph) -> dict[str, JsonValue]:
        """Return the message for `graph.js`, which shows this graph and lets the user switch to `others`."""
        return {"type": "graph", "forms": [_form(graph) for graph in (self, *others)]}

    def __str__(self) -> str:
        names = {node.id: node.lines[0] for node in self.nodes}
        lines: list[str] = []
        for node in self.nodes:
            edges = [edge for edge in self.edges if edge.source == node.id]
            line = node.label
            if edges:
                line += " → " + ", ".join(_target_text(edge, names[edge.target]) for edge in edges)
            lines.append(line)
        return "\n".join(lines)

    def __repr__(self) -> str:
        return f"<Graph: {len(self.nodes)} nodes, {len(self.edges)} edges>"

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        match self.shown_as:
            case None:
                return {"text/plain": str(self), "text/html": figure("Graph", self.to_html(), "graph")}
            case "mermaid":
                bundle = dict.fromkeys(["text/plain", "text/vnd.mermaid"], self.to_mermaid())
                # For front ends that cannot draw Mermaid. JupyterLab ranks SVG below Mermaid, but HTML above it.
                with suppress(MissingExtra, SubprocessError):
                    bundle["image/svg+xml"] = following_theme(self.to_svg())
                return bundle
            case "graphviz" | "svg":
                return {"text/plain": str(self), "image/svg+xml": following_theme(self.to_svg())}
            case "dot" | "text":
                return {"text/plain": self.to_format(self.shown_as)}


def _target_text(edge: Edge, name: str) -> str:
    return f"{name} ({edge.label})" if edge.label else name


def _form(graph: Graph) -> JsonValue:
    svg = graph.to_svg()
    return {
        "name": "Folded" if graph.folded else "Calls",
        "svg": svg,
        "min_width": _readable_width(svg),
        "mermaid": graph.to_mermaid(),
        "dot": graph.to_dot(),
        "nodes": [{"id": node.id, "label": node.label, "position": node.position} for node in graph.nodes],
    }


def _graphviz() -> str:
    """Return the layout program. The packaged one comes first, because it draws the same picture on every machine."""
    scripts = sysconfig.get_path("scripts")
    program = shutil.which("graphviz-pure", path=scripts) or shutil.which("graphviz-pure") or shutil.which("dot")
    if program is None:
        raise MissingExtra("Drawing a graph", "notebook")
    return program


@lru_cache(maxsize=16)
def _draw(program: str, source: str) -> str:
    done = system.run_apart([program, "-Tsvg"], stdin=source.encode(), timeout=_LAYOUT_SECONDS)
    done.check_returncode()
    svg = done.stdout.decode()
    svg = svg[svg.index("<svg") :]
    # Titles would show generated ids as tooltips, and the ids of two graphs on one page would collide.
    svg = re.sub(r'<!--.*?-->\s*|<title>.*?</title>\s*|(?<=<g) id="\w+"', "", svg)
    return svg.replace('pt"', '"', 2)  # the width and height, so that a font size is in pixels


def _readable_width(svg: str) -> int:
    """Return the width in pixels to which a drawing may shrink."""
    width = float(svg.partition('width="')[2].partition('"')[0])
    return int(width * _SMALLEST_FONT_SIZE / _FONT_SIZE) + 1


def _wrapped(lines: Sequence[str]) -> Iterator[str]:
    """Break long lines, preferably between the words of a sentence or of a name."""
    for line in lines:
        row = ""
        for piece in _pieces(line):
            if cell_len(row + piece.rstrip()) > _LINE_WIDTH:
                yield row.strip()
                row = ""
            row += piece
        yield row.strip()


def _pieces(line: str) -> Iterator[str]:
    valid_xml = re.sub("[\ufffe\uffff]", "\ufffd", line)
    for word in re.split(r"(?<= )", valid_xml):
        parts = re.split(r"(?<=[_/-])", word) if cell_len(word) > _LINE_WIDTH else [word]
        for part in parts:
            yield from chop_cells(part, _LINE_WIDTH)


def _dot_statements(graph: Graph) -> Iterator[str]:
    font = f'fontname=Helvetica fontsize={_FONT_SIZE} fontcolor="{_INK}"'
    yield f"graph [rankdir={graph.direction} ranksep=0.3 nodesep=0.2 pad=0.15 {font}]"
    yield f'node [margin="0.18,0.07" height=0.38 {font}]'
    yield f"edge [arrowsize=0.7 {font}]"
    yield from _dot_members(graph, None)
    for edge in graph.edges:
        attributes = f'color="{edge.color}" penwidth={edge.width}'
        if edge.tone:
            attributes += f' style=dashed fontcolor="{edge.color}"'
        if edge.label:
            attributes += f' label="{_dot_label(edge.label, margin=_EDGE_MARGIN)}"'
        yield f"{edge.source} -> {edge.target} [{attributes}]"


def _dot_members(graph: Graph, parent: str | None) -> Iterator[str]:
    for node in graph.nodes:
        if node.cluster == parent:
            fill, line = _PAINTS[node.tone]
            width = 2.5 if node.unsafe else 1
            paint = f'fillcolor="{fill}" color="{line}" penwidth={width}'
            yield f'{node.id} [label="{_dot_label(*node.lines)}" class={node.id} {_DOT_SHAPES[node.shape]} {paint}]'
    for cluster in graph.clusters:
        if cluster.parent == parent:
            yield f"subgraph cluster_{cluster.id} {{"
            yield f'  graph [label="{_dot_label(cluster.label)}" labeljust=l style="rounded,dashed" color="{_GRAY}"]'
            yield from (f"  {statement}" for statement in _dot_members(graph, cluster.id))
            yield "}"


def _dot_label(*lines: str, margin: str = "") -> str:
    escapes = str.maketrans({"&": "&amp;", "\\": "\\\\", '"': "&quot;"})
    return "\\n".join(margin + line.translate(escapes) + margin for line in _wrapped(lines))


def _mermaid_statements(graph: Graph) -> Iterator[str]:
    rank_spacing = 56 if graph.clusters else 28  # a frame's title is drawn into this space
    layout = {"nodeSpacing": 20, "rankSpacing": rank_spacing, "padding": 8, "wrappingWidth": 400}
    yield "%%{init: " + json.dumps({"flowchart": layout}) + "}%%"
    yield from _mermaid_members(graph, None)
    for number, edge in enumerate(graph.edges):
        arrow = "-.->" if edge.tone else "-->"
        if edge.label:
            arrow += f'|"{_mermaid_label(edge.label)}"|'
        yield f"{edge.source} {arrow} {edge.target}"
        if edge.tone or edge.width > 1:
            yield f"linkStyle {number} stroke:{edge.color},stroke-width:{edge.width}px"
    for tone in sorted({node.tone for node in graph.nodes}):
        fill, line = _PAINTS[tone]
        yield f"classDef {tone} fill:{fill},stroke:{line},color:{_INK}"
    yield from (f"style {node.id} stroke-width:2.5px" for node in graph.nodes if node.unsafe)


def _mermaid_members(graph: Graph, parent: str | None) -> Iterator[str]:
    for node in graph.nodes:
        if node.cluster == parent:
            shape = _MERMAID_SHAPES[node.shape].format(_mermaid_label(*node.lines))
            yield f"{node.id}{shape}:::{node.tone}"
    for cluster in graph.clusters:
        if cluster.parent == parent:
            yield f'subgraph {cluster.id}["{_mermaid_label(cluster.label)}"]'
            yield from (f"  {statement}" for statement in _mermaid_members(graph, cluster.id))
            yield "end"
            yield f"style {cluster.id} fill:none,stroke:{_GRAY},stroke-dasharray:4 3"


def _mermaid_label(*lines: str) -> str:
    def entity(match: re.Match[str]) -> str:
        return match["kept"] or f"#{ord(match[0])};"

    label = "<br/>".join(_MERMAID_SYNTAX.sub(entity, line) for line in _wrapped(lines))
    return re.sub(r"(?<=direction)\s", "#32;", label)  # Mermaid finds this keyword even between quotes
