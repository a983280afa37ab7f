"""The data of a run's graph, which `graph.py` builds and the renderers read."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from agentbook.views.timeline_types import ChipKind
from agentbook.views.words import State

NodeKind = ChipKind | Literal["start", "end", "lost", "holder", "pause", "fold"]


EdgeKind = Literal["next", "lost", "fence"]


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
class GraphData:
    """The fields of a `RunGraph`, without its display and export methods."""

    nodes: tuple[Node, ...]
    edges: tuple[Edge, ...]
    clusters: tuple[Cluster, ...]
