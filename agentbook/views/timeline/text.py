"""The timeline's table as plain text, for a terminal and for ``text/plain``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rich.cells import cell_len, set_cell_size

from agentbook.views.timeline.rows import Row
from agentbook.views.timeline.table import Column, Section
from agentbook.views.untrusted_text import is_whole, visible
from agentbook.views.words import MEANINGS

_WIDTH = 100
_NARROWEST_CALL = 28
_SHORTEST_CALL = 20
"""The width below which a call leaves no room to its result."""
_TIME_WIDTH = len("under 1 ms")


def render(sections: Sequence[Section], *, commands: bool = False) -> str:
    """Render a table. With `commands`, show the shell command that answers each open question."""
    return "\n\n".join("\n".join(_section(section, commands)) for section in sections)


def legend(table: str) -> str:
    """Explain the origins that appear in a rendered table."""
    return "\n".join(f"{origin}: {meaning}" for origin, meaning in MEANINGS.items() if origin in table)


def _section(section: Section, commands: bool) -> Iterator[str]:
    heading = ["position", "call", *map(_heading, section.columns), "time"]
    cells = [_cells(row, section.columns) for row in section.rows]
    widths = [max(map(cell_len, column)) for column in zip(heading, *cells, strict=True)]
    # Otherwise the speed of a run would decide where its calls are clipped.
    widths[-1] = max(widths[-1], _TIME_WIDTH)
    others = sum(widths) - widths[1] + 2 * (len(widths) - 1)
    widths[1] = min(widths[1], max(_WIDTH - others, _NARROWEST_CALL))
    yield _line(heading, widths)
    for row, texts in zip(section.rows, cells, strict=True):
        margin = " " * (widths[0] + 2 + 2 * row.depth)
        notes = [note.text for note in row.notes]
        if not row.position and not row.cells:
            yield margin + row.label
        else:
            if cell_len(texts[1]) > widths[1] or "\n" in texts[1]:
                # Nobody should answer a question of which they have seen only a part.
                if is_whole() or row.command or not row.position:
                    notes.insert(0, texts[1].strip())
                texts[1] = _shortened_call(row, widths[1])
            yield _line(texts, widths)
        if commands and row.command:
            notes.append(f"To answer: {row.command}")
        for note in notes:
            for line in note.split("\n"):
                yield f"{margin}  {line}"


def _heading(column: Column) -> str:
    title = column.title
    if column.state:
        title += f" ({column.state})"
    return _behind_fence(title, column)


def _behind_fence(text: str, column: Column) -> str:
    return f"┃ {text}" if column.fence else text


def _cells(row: Row, columns: Sequence[Column]) -> list[str]:
    position = visible(row.position) if row.position else ""
    if row.order:
        position += f" #{row.order}"
    call = "  " * row.depth + row.label + _unsafe(row)
    if row.result:
        call += f" → {row.result}"
    cells = [position, call]
    for column in columns:
        marks = ", ".join(mark.text for mark in column.marks(row))
        cells.append(_behind_fence(marks, column))
    return [*cells, row.took]


def _unsafe(row: Row) -> str:
    return " [unsafe]" if row.unsafe else ""


def _shortened_call(row: Row, width: int) -> str:
    """Shorten the result and the arguments, but never the mark of an unsafe call."""
    label = "  " * row.depth + row.label
    if is_whole():  # the next line has the rest
        label = label.partition("(")[0].partition(' "')[0]
    room = width - len(_unsafe(row))
    result = f" → {row.result}" if row.result and not is_whole() else ""
    for_result = min(cell_len(result), room // 2)
    call = _clipped(label, max(room - for_result, min(room, _SHORTEST_CALL))) + _unsafe(row)
    if cell_len(call) + min(cell_len(result), 9) <= width:
        return _clipped(call + result, width)
    return call


def _clipped(text: str, width: int) -> str:
    if cell_len(text) <= width:
        return text
    return set_cell_size(text, width - 1) + "…"


def _line(cells: Sequence[str], widths: Sequence[int]) -> str:
    return "  ".join(map(set_cell_size, cells, widths)).rstrip()
