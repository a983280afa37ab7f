"""`Graph`: nodes and edges, written as Mermaid, DOT or text, and drawn by Graphviz.

Names come from models and users. They appear only in escaped labels, never in ids, so a tool called ``end`` is inert.
"""

# pyright: basic

from __future__ import annotations

import json
import re
import shutil
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from html import escape
from importlib.util import find_spec
from subprocess import TimeoutExpired
from typing import TYPE_CHECKING, Literal, NamedTuple, get_args

from pydantic import JsonValue
from rich.cells import cell_len, chop_cells

from agentbook.base import system
from agentbook.base.errors import ConfigError, MissingExtra
from agentbook.views.html import drawing, figure
from agentbook.views.palette import following_theme
from agentbook.views.untrusted_text import clipped, visible

if TYPE_CHECKING:
    import graphviz

Direction = Literal["TB", "LR", "BT", "RL"]
Format = Literal["mermaid", "graphviz", "dot", "svg", "text"]
Shape = Literal["box", "dashed", "note", "text", "point"]

COLUMN_WIDTH = 21
"""The characters in a line of a label, with which four nodes fit side by side into a notebook cell."""

INSIDE = "quiet"
"""The tone of an edge from a call to the first calls inside it."""

_FONT_SIZE = 13
_SMALLEST_FONT_SIZE = 11
_TITLE_WIDTH = 19
_EDGE_MARGIN = "   "  # Graphviz starts the widest line of a label directly on its arrow
_LAYOUT_SECONDS = 60
_INK = "#1b1f24"
_GRAY = "#6e7781"
_DIM = "#57606a"
_FRAME = "#eff1f3"
# In a child process, a layout has a time limit, and the warnings of Fontconfig stay out of the cell.
_PYGRAPHVIZ = """import sys, pygraphviz
graph = pygraphviz.AGraph(string=sys.stdin.buffer.read().decode())
sys.stdout.buffer.write(graph.draw(format=sys.argv[1], prog="dot"))"""


class _Paint(NamedTuple):
    fill: str
    line: str
    text: str = _INK


_PAINTS = {
    "ok": _Paint("#ffffff", "#8c959f"),
    "quiet": _Paint("#ffffff", "#8c959f", _DIM),
    "replayed": _Paint("#e7effc", "#1a56b8"),
    "again": _Paint("#fff3dc", "#8a5300", "#8a5300"),
    "compensated": _Paint("#fbe9f6", "#96237a"),
    "bad": _Paint("#fdeceb", "#b3201a", "#9c1a15"),
    "fence": _Paint("#b3201a", "#b3201a", "#ffffff"),
    "input": _Paint("#f1ebfd", "#7a5cb8"),
}
_DOT_SHAPES: dict[Shape, dict[str, str]] = {
    "box": {"shape": "box", "style": "rounded,filled"},
    "dashed": {"shape": "box", "style": "rounded,dashed"},
    "note": {"shape": "note", "style": "filled"},
    "text": {"shape": "plaintext", "height": "0.2"},
    "point": {"shape": "point", "height": "0.08", "fillcolor": _GRAY},
}
_MERMAID_SHAPES: dict[Shape, str] = {
    "box": '("{}")',
    "dashed": '("{}")',
    "note": '>"{}"]',
    "text": '(["{}"])',
    "point": '((" "))',
}
# Mermaid reads Markdown, HTML, formulas and icon names in labels. The signs that are kept cannot start any of these.
_MERMAID_SYNTAX = re.compile(r"(?P<kept>(?<=[^\W_])[-_./](?=[^\W_])|: |[,'?])|[!-/:-@\[-`{-~ﬂ¶\N{FIGURE SPACE}]")
# In a label of several lines, Mermaid decodes the entities too early, and then finds formulas, line breaks, icons and
# its own placeholders for entities. This matches a point inside each of them, where a word joiner breaks it up.
_MERMAID_SEQUENCE = re.compile(r"(?<=\$)(?=\$)|(?<=\\)(?=n)|(?<=:)(?=fa-)|(?<=ﬂ)(?=°)|(?<=¶)(?=ß)")
_MERMAID_JOINER = "#8288;"  # invisible; Mermaid 13 would show an empty HTML element as text


@dataclass(frozen=True, slots=True)
class Node:
    """A call, several calls, a fence, a refused write, or the start or end of a run.

    Attributes:
        lines: the label, free of control characters but not escaped.
        position: the call that the node opens.
        cluster: the id of the innermost frame around the node.
        width: the number of characters after which a line is wrapped.
        recency: greater for a node whose latest record is newer.
    """

    id: str
    lines: tuple[str, ...]
    shape: Shape = "box"
    tone: str = "ok"
    unsafe: bool = False
    position: str | None = None
    cluster: str | None = None
    width: int = COLUMN_WIDTH
    recency: float = 0

    @property
    def label(self) -> str:
        """The label on one line. It also says what a drawing shows as a thick border."""
        label = " · ".join(self.lines)
        return f"{label} · unsafe" if self.unsafe and " · unsafe" not in label else label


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
    """The frame around the calls of a process or of a sub-agent."""

    id: str
    label: str
    parent: str | None
    is_process: bool = False

    @property
    def title(self) -> str:
        """The label, with spaces that move it aside from the arrow into the middle of the frame."""
        return clipped(self.label, COLUMN_WIDTH).ljust(_TITLE_WIDTH, "\N{FIGURE SPACE}")


@dataclass(slots=True, repr=False)
class Graph:
    """The graph of a run, a batch or an agent. A notebook draws it, and it exports to Mermaid and Graphviz.

    Attributes:
        direction: ``TB`` (top to bottom), ``LR``, ``BT`` or ``RL``.
        folded: True if a node stands for all calls of one name.
        shown_as: the format that a notebook displays. None is a drawing that follows the notebook's theme.
        legend: one line that explains the drawing.

    Example:
        >>> print(run.graph().to_mermaid())
        ---
        title: ...
    """

    direction: Direction = "TB"
    folded: bool = False
    shown_as: Format | None = None
    legend: str = ""
    nodes: list[Node] = field(default_factory=list[Node])
    edges: list[Edge] = field(default_factory=list[Edge])
    clusters: list[Cluster] = field(default_factory=list[Cluster])

    def __post_init__(self) -> None:
        if self.direction not in get_args(Direction):
            raise ConfigError(f"Invalid direction={self.direction!r}: expected 'TB', 'LR', 'BT' or 'RL'.")

    def to_mermaid(self) -> str:
        """Return a Mermaid flowchart. The same journal always gives the same text."""
        flowchart = "\n  ".join([f"flowchart {self.direction}", *_mermaid_statements(self)]) + "\n"
        if not self.legend:
            return flowchart
        return f"---\ntitle: {json.dumps(self.legend)}\n---\n{flowchart}"

    def to_graphviz(self) -> graphviz.Digraph:
        """Return a new `graphviz.Digraph`, which you can restyle. Its own `render` needs the program ``dot``."""
        import graphviz

        font = {"fontname": "Helvetica", "fontsize": str(_FONT_SIZE), "fontcolor": _DIM}
        digraph = graphviz.Digraph(
            graph_attr={"rankdir": self.direction, "ranksep": "0.16", "nodesep": "0.2", "pad": "0.06", **font},
            node_attr={"margin": "0.14,0.03", "height": "0.28", **font},
            edge_attr={"arrowsize": "0.55", **font},
        )
        _add_dot_members(digraph, self, None)
        arrivals = Counter(edge.target for edge in self.edges)
        for edge in self.edges:
            # Heavy edges stay short and straight. So parallel calls start in one row, and a refused write stands aside.
            may_bend = arrivals[edge.target] > 1 or edge.tone == "bad"
            digraph.edge(
                edge.source,
                edge.target,
                label=_dot_label([_EDGE_MARGIN + edge.label + _EDGE_MARGIN]) if edge.label else None,
                color=edge.color,
                penwidth=str(edge.width),
                style="dashed" if edge.tone else None,
                weight="1" if may_bend else "2",
            )
        if self.legend:
            digraph.attr(label=_dot_label([self.legend]))
        return digraph

    def to_dot(self) -> str:
        """Return Graphviz source."""
        return self.to_graphviz().source

    def to_svg(self) -> str:
        """Return the drawing as SVG. It is drawn by ``dot`` if that is on the ``PATH``, and otherwise by pygraphviz.

        Raises:
            MissingExtra: neither is installed. The extras ``notebook`` and ``serve`` include pygraphviz.
            ConfigError: Graphviz has failed, or has taken more than a minute.
        """
        svg = _draw(_command("svg"), self.to_dot()).decode()
        svg = svg[svg.index("<svg") :]
        # Titles would show generated ids as tooltips, and the ids of two graphs on one page would collide.
        svg = re.sub(r'(?s)<!--.*?-->\s*|<title>.*?</title>\s*|(?<=<g) id="\w+"', "", svg)
        return svg.replace('pt"', '"', 2)  # the width and height, so that a font size is in pixels

    def to_png(self) -> bytes:
        """Return the drawing as a PNG file's content, at twice the size of the SVG. Raises as `to_svg` does."""
        digraph = self.to_graphviz()
        digraph.attr(dpi="144")
        return _draw(_command("png"), digraph.source)

    def to_format(self, name: Format) -> str:
        """Return the graph in a format given by name. ``graphviz`` is the drawing by Graphviz, like ``svg``."""
        writers = {"mermaid": self.to_mermaid, "dot": self.to_dot, "text": self.__str__}
        return writers.get(name, self.to_svg)()

    def to_html(self) -> str:
        """Return the drawing as an HTML image. Without Graphviz, return text."""
        try:
            svg = self.to_svg()
        except ConfigError as error:
            return f"<pre>{escape(str(self))}\n\n{escape(str(error))}</pre>"
        return drawing(svg, "Graph", str(self), min_width=_readable_width(svg))

    def to_message(self, *others: Graph) -> dict[str, JsonValue]:
        """Return the message for `graph.js`, which shows this graph and lets the user switch to `others`."""
        return {"type": "graph", "forms": [_form(graph) for graph in (self, *others)]}

    def __str__(self) -> str:
        names = {node.id: node.lines[0] for node in self.nodes}
        processes = {cluster.id: cluster.label for cluster in self.clusters if cluster.is_process}
        lines: list[str] = []
        for node in self.nodes:
            if node.cluster in processes:
                lines.append(f"{processes.pop(node.cluster)}:")
            edges = [edge for edge in self.edges if edge.source == node.id]
            line = node.label
            if edges:
                line += " → " + ", ".join(_target_text(edge, names[edge.target]) for edge in edges)
            lines.append(line)
        return "\n".join(lines)

    def __repr__(self) -> str:
        return f"<Graph: {len(self.nodes)} nodes, {len(self.edges)} edges>"

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        if self.shown_as in ("dot", "text"):
            return {"text/plain": self.to_format(self.shown_as)}
        if self.shown_as == "mermaid":
            bundle = dict.fromkeys(["text/plain", "text/vnd.mermaid"], self.to_mermaid())
        else:
            bundle = {"text/plain": str(self), "text/html": figure("Graph", self.to_html(), "graph")}
        if self.shown_as is not None:
            # For front ends without Mermaid or HTML. JupyterLab prefers either to SVG, which it shows without a theme.
            with suppress(ConfigError):
                bundle["image/svg+xml"] = following_theme(self.to_svg())
        return bundle


def _target_text(edge: Edge, name: str) -> str:
    if edge.tone == INSIDE:
        name = f"inside: {name}"
    return f"{name} ({edge.label})" if edge.label else name


def _form(graph: Graph) -> JsonValue:
    form: dict[str, JsonValue] = {
        "name": "Folded" if graph.folded else "Calls",
        "mermaid": graph.to_mermaid(),
        "dot": graph.to_dot(),
        "nodes": [{"id": node.id, "label": node.label, "position": node.position} for node in graph.nodes],
        "newest": max(reversed(graph.nodes), key=lambda node: node.recency).id,
    }
    try:
        svg = graph.to_svg()
    except ConfigError as error:
        return {**form, "text": str(graph), "problem": str(error)}
    return {**form, "svg": svg, "min_width": _readable_width(svg)}


def _command(image_format: str) -> tuple[str, ...]:
    """Return the command that draws: the user's own Graphviz, or else the one in pygraphviz's wheel."""
    program = shutil.which("dot")
    if program is not None:
        return program, f"-T{image_format}"
    if find_spec("pygraphviz") is not None:
        return sys.executable, "-P", "-c", _PYGRAPHVIZ, image_format
    missing = MissingExtra("Drawing a graph", "notebook")
    missing.args = (
        "Drawing a graph needs Graphviz. Install it from https://graphviz.org/download/, so that `dot` is on the PATH, "
        "or try `pip install pygraphviz`. Mermaid needs neither: use `%graph --format mermaid` or `to_mermaid()`.",
    )
    raise missing


@lru_cache(maxsize=16)
def _draw(command: tuple[str, ...], source: str) -> bytes:
    try:
        done = system.run_apart(command, stdin=source.encode(), timeout=_LAYOUT_SECONDS)
    except (OSError, TimeoutExpired) as error:
        reason = type(error).__name__
    else:
        if done.returncode == 0 and done.stdout:
            return done.stdout
        reason = done.stderr.decode(errors="replace").strip().rpartition("\n")[2] or f"exit code {done.returncode}"
    raise ConfigError(
        f"Graphviz could not draw the graph: {visible(reason, 300)}. Check its installation with `dot -V`, or use "
        "`%graph --format mermaid` or `to_mermaid()`."
    )


def _readable_width(svg: str) -> int:
    """Return the width in pixels to which a drawing may shrink."""
    width = float(svg.partition('width="')[2].partition('"')[0])
    return int(width * _SMALLEST_FONT_SIZE / _FONT_SIZE) + 1


def _wrapped(lines: Sequence[str], width: int = COLUMN_WIDTH) -> Iterator[str]:
    """Break long lines, preferably between the words of a sentence or of a name."""
    for line in lines:
        row = ""
        for piece in _pieces(line, width):
            if cell_len(row + piece.rstrip()) > width:
                yield row.strip()
                row = ""
            row += piece
        yield row.strip()


def _pieces(line: str, width: int) -> Iterator[str]:
    valid_xml = re.sub("[\ufffe\uffff]", "\ufffd", line)
    for word in re.split(r"(?<= )", valid_xml):
        parts = re.split(r"(?<=[_/(-])", word) if cell_len(word) > width else [word]
        for part in parts:
            yield from chop_cells(part, width)


def _compact(node: Node) -> Sequence[str]:
    """Return a node's lines, with its state beside its name if it has the room: a screen lacks height, not width."""
    name, *rest = node.lines
    if not rest or rest[0][:1].isalnum():  # without the sign of a state, nothing would separate the two
        return node.lines
    line = f"{name} {rest[0]}"
    return [line, *rest[1:]] if cell_len(line) <= node.width else node.lines


def _add_dot_members(digraph: graphviz.Digraph, graph: Graph, parent: str | None) -> None:
    for node in graph.nodes:
        if node.cluster == parent:
            paint = _PAINTS[node.tone]
            attributes = {"class": node.id, "fillcolor": paint.fill, "color": paint.line, "fontcolor": paint.text}
            attributes |= _DOT_SHAPES[node.shape]
            label = _dot_label(_wrapped(_compact(node), node.width))
            digraph.node(node.id, label, penwidth="2.5" if node.unsafe else "1", **attributes)
    for cluster in graph.clusters:
        if cluster.parent == parent:
            frame = type(digraph)(f"cluster_{cluster.id}")
            style, color = ("rounded,filled", _FRAME) if cluster.is_process else ("rounded,dashed", _GRAY)
            frame.attr(label=_dot_label([cluster.title]), labeljust="l", style=style, color=color, margin="6")
            _add_dot_members(frame, graph, cluster.id)
            digraph.subgraph(frame)


def _dot_label(lines: Iterable[str]) -> str:
    escapes = str.maketrans({"&": "&amp;", "\\": "\\\\", '"': "&quot;", "<": "&lt;"})  # <…> would be an HTML label
    return "\\n".join(line.translate(escapes) for line in lines)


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
            yield f"linkStyle {number} stroke:{edge.color},stroke-width:{edge.width + 1}px"
    for tone in sorted({node.tone for node in graph.nodes}):
        fill, line, text = _PAINTS[tone]
        yield f"classDef {tone} fill:{fill},stroke:{line},color:{text}"
    yield from (f"style {node.id} stroke-dasharray:4 3" for node in graph.nodes if node.shape == "dashed")
    yield from (f"style {node.id} stroke-width:3.5px" for node in graph.nodes if node.unsafe)


def _mermaid_members(graph: Graph, parent: str | None) -> Iterator[str]:
    for node in graph.nodes:
        if node.cluster == parent:
            shape = _MERMAID_SHAPES[node.shape].format(_mermaid_label(*node.lines, width=node.width))
            yield f"{node.id}{shape}:::{node.tone}"
    for cluster in graph.clusters:
        if cluster.parent == parent:
            yield f'subgraph {cluster.id}["{_mermaid_text(cluster.title)}"]'
            yield from (f"  {statement}" for statement in _mermaid_members(graph, cluster.id))
            yield "end"
            if cluster.is_process:
                yield f"style {cluster.id} fill:{_GRAY},fill-opacity:0.14,stroke:none"  # for a light or a dark page
            else:
                yield f"style {cluster.id} fill:none,stroke:{_GRAY},stroke-dasharray:4 3"


def _mermaid_label(*lines: str, width: int = COLUMN_WIDTH) -> str:
    return "<br/>".join(map(_mermaid_text, _wrapped(lines, width)))


def _mermaid_text(line: str) -> str:
    def entity(match: re.Match[str]) -> str:
        return match["kept"] or f"#{ord(match[0])};"

    label = _MERMAID_JOINER.join(_MERMAID_SYNTAX.sub(entity, piece) for piece in _MERMAID_SEQUENCE.split(line))
    return re.sub(r"(?<=direction)\s", "#32;", label)  # Mermaid finds this keyword even between quotes
