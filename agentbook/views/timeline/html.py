"""The timeline's table as HTML, for live and static views alike. It is readable without its styles."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from html import escape
from itertools import dropwhile
from urllib.parse import quote

from agentbook.views.call_words import Mark
from agentbook.views.html import breakable
from agentbook.views.timeline.bars import Bar
from agentbook.views.timeline.rows import Row
from agentbook.views.timeline.table import CRASH, Column, Section
from agentbook.views.untrusted_text import visible
from agentbook.views.words import MEANINGS

_THINNEST_BAR = 1.5  # percent
_FENCE = "A new claim fences the previous process: the server refuses all its later writes."


def render(sections: Sequence[Section], *, live: bool = False) -> str:
    """Render a table, with all text escaped. If it is `live`, each position is a button that opens its call."""
    if not sections:
        return '<div class="ab-timeline"><p class="ab-quiet">No call is recorded.</p></div>'
    width = max(len(section.columns) for section in sections)
    bodies = "".join(f"<tbody>{''.join(_section(section, width, live))}</tbody>" for section in sections)
    classes = "ab-timeline"
    if width > 1 or len(sections) > 1:
        classes += " ab-several"
    focus = "" if live else ' tabindex="0"'  # the live tab has a frame that scrolls
    return f'<div class="{classes}"{focus}><table aria-label="Timeline">{bodies}</table></div>'


def _section(section: Section, width: int, live: bool) -> Iterator[str]:
    padding = "<td></td>" * (width - len(section.columns))
    is_timed = any(row.bars or row.took for row in section.rows)
    yield '<tr class="ab-columns"><th scope="col">position</th><th scope="col">call</th>'
    yield from map(_heading, section.columns)
    yield padding
    if is_timed:
        yield '<th scope="col" colspan="2">time</th>'
    yield "</tr>"
    layout = repr((section.columns, width, is_timed, live))
    turn = section.rows[0].turn
    for row in section.rows:
        if layout not in row.rendered:
            row.rendered[layout] = _cells(row, section.columns, live) + padding + (_time(row) if is_timed else "")
        attributes = ""
        if row.turn != turn:
            attributes += ' class="ab-new-turn"'
        if row.is_current:
            attributes += ' aria-current="step"'
        turn = row.turn
        yield f"<tr{attributes}>{row.rendered[layout]}</tr>"


def _cells(row: Row, columns: Sequence[Column], live: bool) -> str:
    marked = _columns_from_first_mark(row, columns)
    origins = "".join(_cell(row, column) for column in marked)
    return _position(row, live) + _call(row, len(columns) - len(marked)) + origins


def _time(row: Row) -> str:
    return f'<td class="ab-bars">{_bars(row.bars)}</td><td class="ab-duration">{row.took}</td>'


def _columns_from_first_mark(row: Row, columns: Sequence[Column]) -> Sequence[Column]:
    """Leave out the empty columns of earlier processes, whose room the call takes. A remark keeps all the fences."""
    return list(dropwhile(lambda column: not column.marks(row), columns)) or columns


def _classes(column: Column) -> str:
    if column.key == CRASH:
        return "ab-origins ab-fenced ab-prediction"
    if column.fence:
        return "ab-origins ab-fenced"
    return "ab-origins"


def _heading(column: Column) -> str:
    shown = column.title if column.key == CRASH else f'<span class="ab-process">{column.title}</span>'
    if column.fence and column.key != CRASH:
        shown = f'<b class="ab-bad" title="{_FENCE}">fence</b> {shown}'
    if column.state:
        shown += f' <span class="ab-bad">{column.state}</span>'
    return f'<th scope="col" class="{_classes(column)}" title="{escape(column.worker)}">{shown}</th>'


def _position(row: Row, live: bool) -> str:
    # The position of an input would only repeat its label.
    if not row.position or (row.is_input and not live):
        return "<td></td>"
    position = escape(visible(row.position))
    shown = "→" if row.is_input else f"<bdi>{breakable(visible(row.position))}</bdi>"
    if live:
        attributes = f'type="button" tabindex="-1" data-position="{quote(row.position)}"'
        if row.is_input:
            attributes += f' aria-label="{position}" title="{position}"'
        shown = f"<button {attributes}>{shown}</button>"
    if row.order:
        shown += f" <small>#{row.order}</small>"
    return f'<th scope="row">{shown}</th>'


def _call(row: Row, empty_columns: int) -> str:
    kind = "ab-invocation" if row.position and row.label != "step" else "ab-quiet"
    label = f'<bdi class="{kind}">{breakable(row.label)}</bdi>'
    if row.unsafe:
        label += ' <span class="ab-unsafe">unsafe</span>'
    if row.result:
        label += f' <bdi class="ab-returned">→ {escape(row.result)}</bdi>'
    call = f'<span class="ab-named-call">{label}</span>'
    if row.depth:
        indent = "│&nbsp;" * row.depth
        call = f'<span class="ab-indent" aria-hidden="true">{indent}</span>{call}'
    notes = "".join(map(_mark, row.notes))
    span = f' colspan="{1 + empty_columns}"' if empty_columns else ""
    return f'<td class="ab-subject"{span}><div>{call}</div>{notes}</td>'


def _cell(row: Row, column: Column) -> str:
    marks = "".join(map(_mark, column.marks(row)))
    return f'<td class="{_classes(column)}" data-column="{column.title}">{marks}</td>'


def _mark(mark: Mark) -> str:
    attributes = f'class="ab-{mark.tone}"'
    if mark.tone != "ok" and mark.text in MEANINGS:
        attributes += f' title="{escape(MEANINGS[mark.text])}"'
    return f"<div {attributes}>{breakable(mark.text)}</div>"


def _bars(bars: Sequence[Bar]) -> str:
    """Draw bars as SVG, because the web page's content security policy forbids inline styles."""
    if not bars:
        return ""
    shapes = ""
    for bar in bars:
        begin = min(bar.begin, 100 - _THINNEST_BAR)
        width = max(bar.end - begin, _THINNEST_BAR)
        shapes += f'<rect class="ab-bar-{bar.kind}" x="{begin:.1f}%" width="{width:.1f}%" height="8" rx="2"/>'
    return f'<svg width="120" height="8" aria-hidden="true">{shapes}</svg>'
