"""Simple tables as text and as static HTML. All cell contents are escaped."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from html import escape
from itertools import groupby

from agentbook.base.mixed_scripts import mixed_words
from agentbook.base.notices import printable
from agentbook.durable.journal.approval_requests import MIXED_SCRIPTS, code_in, escape_invisible, is_visible
from agentbook.views.html import breakable, figure

_FOLDED = 400
"""A row of an approval request is collapsed if it has more characters than this."""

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


@lru_cache(maxsize=32)  # live views poll the pending approvals
def approval(prompt: str) -> str:
    """Render the text of an approval: its first line, then a row for each further line. Long rows are folded."""
    title, *lines = prompt.split("\n")
    rows = "".join(_row(line.strip()) for line in lines)
    return f'<b class="ab-text">{_marked(title)}</b>{rows}'


def _row(line: str) -> str:
    code = code_in(line)
    if code is not None:
        lines = "".join(f"<div>{_code_line(text)}\n</div>" for text in code.removesuffix("\n").split("\n"))
        return f'<div class="ab-approval-code">{lines}</div>'
    kind = "ab-argument ab-warning" if line.startswith(MIXED_SCRIPTS) else "ab-argument"
    if len(line) <= _FOLDED:
        return f'<div class="{kind}">{_marked(line)}</div>'
    ends = f"{escape(line[:160])} <i>… show all {len(line):,} characters …</i> {escape(line[-120:])}"
    return f'<details class="{kind}"><summary><span>{ends}</span></summary>{_marked(line)}</details>'


def _code_line(line: str) -> str:
    """Escape a line of code. Mark the escapes of invisible characters, because the code may hold the same text."""
    shown = ""
    for can_be_seen, characters in groupby(line, is_visible):
        text = "".join(characters)
        shown += (
            _marked(text)
            if can_be_seen
            else f'<mark class="ab-mixed" title="An invisible character">{escape_invisible(text)}</mark>'
        )
    return shown


def _marked(line: str) -> str:
    """Escape a line, and underline the words that mix scripts."""
    shown = ""
    end = 0
    for word in mixed_words(line):
        shown += escape(line[end : word.start])
        shown += f'<mark class="ab-mixed" title="Mixed scripts: {escape(str(word))}">{escape(word.text)}</mark>'
        end = word.start + len(word.text)
    return shown + escape(line[end:])


def _one_line(text: str) -> str:
    return printable(" ".join(text.partition("\n")[0].split()))
