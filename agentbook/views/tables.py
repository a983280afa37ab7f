"""Simple tables as text and as static HTML. All cell contents are escaped."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape

from agentbook.base.notices import printable
from agentbook.views.html import breakable, figure

Rows = Sequence[Sequence[str]]


def text(columns: Sequence[str], rows: Rows, *, numbers: bool = False) -> str:
    lines = [list(columns)]
    for row in rows:
        lines.append([_one_line(cell) for cell in row])
    widths = [max(len(line[at]) for line in lines) for at in range(len(columns))]
    pad = str.rjust if numbers else str.ljust
    padded = ([first.ljust(widths[0]), *map(pad, rest, widths[1:])] for first, *rest in lines)
    return "\n".join("  ".join(cells).rstrip() for cells in padded)


def html(label: str, headline: str, columns: Sequence[str], rows: Rows, *, alarm: str = "", note: str = "") -> str:
    """Render a table with a `label`, a `headline` and an `alarm` above it, and a `note` below it."""
    shown = table(columns, rows)
    if note:
        shown += f'<div class="ab-dim">{escape(note)}</div>'
    return framed(label, headline, shown, alarm)


def table(columns: Sequence[str], rows: Rows, *, numbers: bool = False) -> str:
    """Render a bare table; empty without rows. If `numbers` is true, all columns but the first are right-aligned."""
    if not rows:
        return ""
    kind = "" if numbers else ' class="ab-left"'

    def cell(column: str, text: str) -> str:
        if not text:
            return "<td></td>"
        title = "" if text.startswith(f"{column} ") else f' title="{escape(column)}"'  # not "turn turn 1"
        return f"<td{kind}{title}><bdi>{breakable(text)}</bdi></td>"

    head = "".join(f'<th scope="col"{kind}>{escape(column)}</th>' for column in columns)
    body = "".join(f"<tr>{''.join(map(cell, columns, row))}</tr>" for row in rows)
    return f'<table class="ab-list"><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>'


def framed(label: str, headline: str, tables: str, alarm: str = "") -> str:
    head = f"<b><bdi>{escape(label)}</bdi></b> <span>{escape(headline)}</span> "
    if alarm:
        head += f'<span class="ab-state ab-tone-you">● {escape(alarm)}</span>'
    shown = f'<div class="ab-head">{head}</div>'
    if tables:
        shown += f'<div class="ab-turn ab-table" tabindex="0">{tables}</div>'
    return figure(label, shown, "lists")


def _one_line(text: str) -> str:
    return printable(" ".join(text.partition("\n")[0].split()))
