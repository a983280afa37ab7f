"""Draws a schedule of "Build a fence" as a sequence diagram, in text, as a table and in SVG."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from itertools import groupby
from typing import NamedTuple

from agentbook.base.notices import printable
from agentbook.crashlab.tutorial.fence_rules import ScheduledMove
from agentbook.crashlab.tutorial.fence_workers import REJECTED

_ENDS = {"crash": "CRASHES", "step down": "steps down", "error": "FAILS"}
_RED = "#b3261e"
# In pixels.
_MARGIN = 70
_CHARACTER = 7.3
_ROW = 28
_SERVICE = 64
_STYLE = "svg { font: 12px monospace; color: #1f2328; background: #fff }"


class _Arrow(NamedTuple):
    """A row of the diagram. Without a `service`, it is a note on the worker's lifeline."""

    worker: int
    label: str
    service: str = ""
    line: int = 0
    alarming: bool = False


def _arrows(schedule: Sequence[ScheduledMove]) -> list[_Arrow]:
    arrows: list[_Arrow] = []
    for (worker, move, reply, note), repeats in groupby(schedule):
        if note:
            arrows.append(_Arrow(worker, note))
        if move.service:
            shown = repr(reply)
            if move.name == "read":
                records = [f"{name}" if value is None else f"{name}={value!r}" for name, value in reply]
                shown = f"[{', '.join(records)}]"
            count = len(list(repeats))
            if count > 1:
                shown += f", {count} times"
            label = printable(f"{move} = {shown}")
            arrows.append(_Arrow(worker, label, move.service, move.line, reply is REJECTED))
        elif move.name == "answer":
            arrows.append(_Arrow(worker, f"answers {move.arguments[0]!r}"))
        else:
            arrows.append(_Arrow(worker, _ENDS[move.name], alarming=True))
    return arrows


def as_text(schedule: Sequence[ScheduledMove]) -> str:
    """Draw worker A on the left, worker B on the right, and the service that is called between them."""
    arrows = _arrows(schedule)
    width = max([12, *(len(arrow.label) + 5 for arrow in arrows if arrow.worker == 0)])
    rows = [f"{'worker A':{width}} {'':5}   worker B"]
    for worker, label, service, line, _ in arrows:
        left = right = ""
        if worker and service:
            right = f"<-- {label}"
        elif worker:
            right = f"  * {label}"
        elif service:
            left = f"{label} ".ljust(width - 1, "-") + ">"
        else:
            left = f"* {label}"
        row = f"{left:{width}} {service or ':':^5} {right}".rstrip()
        if line:
            row += f"   (line {line})"
        rows.append(row)
    return "\n".join(rows)


def as_table(schedule: Sequence[ScheduledMove]) -> str:
    """Return an HTML table with a column for each worker. Its text wraps, so both workers fit on a phone."""
    rows = ["<tr><th>worker A</th><th>worker B</th></tr>"]
    for worker, label, service, line, alarming in _arrows(schedule):
        text = escape(label)
        if service:
            text = f"{service}.{text} <small>line&nbsp;{line}</small>"
        cells = ["<td></td>", "<td></td>"]
        cells[worker] = f'<td class="fence-alarming">{text}</td>' if alarming else f"<td>{text}</td>"
        rows.append(f"<tr>{''.join(cells)}</tr>")
    return f'<table class="fence-schedule">{"".join(rows)}</table>'


def _label_width(arrows: Sequence[_Arrow], worker: int) -> int:
    widths = [round(_CHARACTER * len(arrow.label)) + 24 for arrow in arrows if arrow.worker == worker]
    return max([150, *widths])


def as_svg(schedule: Sequence[ScheduledMove]) -> str:
    """Draw the diagram on an opaque background, so that it is legible in any theme."""
    arrows = _arrows(schedule)
    services = [name for name in ("log", "model", "bank") if any(arrow.service == name for arrow in arrows)]
    left = _label_width(arrows, 0)
    right = _label_width(arrows, 1)
    lifelines = {name: _MARGIN + left + _SERVICE * index for index, name in enumerate(services)}
    lifelines |= {"worker A": _MARGIN, "worker B": max(lifelines.values(), default=_MARGIN + left) + right}
    width = lifelines["worker B"] + _MARGIN
    height = 40 + _ROW * len(arrows)
    parts = [f"<style>{_STYLE}</style>"]

    def write(x: int, y: int, text: str, anchor: str, color: str = "currentColor") -> None:
        parts.append(f'<text x="{x}" y="{y}" text-anchor="{anchor}" fill="{color}">{escape(text)}</text>')

    for name, x in lifelines.items():
        write(x, 16, name, "middle")
        parts.append(f'<path d="M{x} 24V{height}" stroke="currentColor" opacity=".3"/>')
    for index, (worker, label, service, line, alarming) in enumerate(arrows):
        y = 52 + _ROW * index
        if worker:
            x = lifelines["worker B"]
            direction = -1
            inward, outward = "end", "start"
        else:
            x = lifelines["worker A"]
            direction = 1
            inward, outward = "start", "end"
        color = _RED if alarming or index == len(arrows) - 1 else "currentColor"
        baseline = y - 6 if service else y + 4
        write(x + 10 * direction, baseline, label, inward, color)
        if service:
            path = f"M{x} {y}H{lifelines[service]}m{-7 * direction} -4l{7 * direction} 4l{-7 * direction} 4"
            parts.append(f'<path d="{path}" fill="none" stroke="{color}"/>')
            write(x - 8 * direction, y + 4, f"line {line}", outward)
        else:
            parts.append(f'<circle cx="{x}" cy="{y}" r="4" fill="{color}"/>')
    size = f'width="{width}" height="{height}" viewBox="0 0 {width} {height}"'
    return f'<svg xmlns="http://www.w3.org/2000/svg" {size}>{"".join(parts)}</svg>'
