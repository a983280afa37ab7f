"""The table of a timeline: which rows are shown, and under the columns of which processes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import chain, groupby

from agentbook.history.calls import Call
from agentbook.history.processes import Process
from agentbook.views import words
from agentbook.views.call_words import Mark
from agentbook.views.timeline.bars import bars
from agentbook.views.timeline.outline import Line, RunTree, outline
from agentbook.views.timeline.rows import Row, call_row, row_of
from agentbook.views.untrusted_text import is_whole, visible

CRASH = 0
"""The key of a crash prediction in `Row.cells`. Processes are numbered from 1."""

_MOST_COLUMNS = 3
_EDGE = 40
"""The number of rows at each end of a long run that a static table keeps."""
_INCIDENTS = 12
_AROUND_INCIDENT = 3


@dataclass(frozen=True, slots=True)
class Column:
    """The column of a process.

    Attributes:
        key: its key in `Row.cells`. None for a column that lists all processes, because the turn had too many.
        state: ``lost``, ``paused`` or ``not responding``; empty if nothing has happened to the process.
        fence: whether a takeover separates it from the columns before it.
    """

    key: int | None
    title: str
    state: str = ""
    worker: str = ""
    fence: bool = False

    def marks(self, row: Row) -> list[Mark]:
        """Return the lines of this column's cell in a row."""
        if self.key is not None:
            return [row.cells[self.key]] if self.key in row.cells else []
        numbers: dict[Mark, list[int]] = {}
        for number, mark in row.cells.items():
            if number != CRASH:
                numbers.setdefault(mark, []).append(number)
        return [Mark(f"{mark.text} in {words.spans(found)}", mark.tone) for mark, found in numbers.items()]


@dataclass(frozen=True, slots=True)
class Section:
    """Consecutive rows that have the same columns."""

    columns: list[Column]
    rows: list[Row]


def shortened(timeline: RunTree) -> list[Section]:
    """Return the table for a static view, which keeps the ends and the newest incidents of a long run."""
    lines = outline(timeline)
    incidents = [index for index, line in enumerate(lines) if line.is_incident]
    kept = _kept(len(lines), incidents[-_INCIDENTS:])
    rows = rows_of([lines[index] for index in kept])
    return sections(_with_gaps(rows, kept), timeline)


def of_calls(calls: Sequence[Call]) -> list[Section]:
    """Return the table of a selection of calls."""
    kept = _kept(len(calls), [])
    return sections(_with_gaps([call_row(calls[index]) for index in kept], kept), None)


def rows_of(lines: Sequence[Line]) -> list[Row]:
    """Describe lines, and give them bars on one scale."""
    rows = [row_of(line) for line in lines]
    for row, found in zip(rows, bars(lines), strict=True):
        row.bars = found
    return rows


def sections(rows: list[Row], timeline: RunTree | None) -> list[Section]:
    """Put rows under their processes. With too many processes, each turn has only its own."""
    numbers = _processes(rows)
    if rows and len(numbers) <= _MOST_COLUMNS:
        return [Section(_columns(numbers, timeline), rows)]
    turns = [list(group) for _, group in groupby(rows, key=lambda row: row.turn)]
    found: list[Section] = []
    for numbers, alike in groupby(turns, key=_processes):
        found.append(Section(_columns(numbers, timeline), list(chain.from_iterable(alike))))
    return found


def _kept(count: int, incidents: Sequence[int]) -> list[int]:
    if is_whole() or count <= 3 * _EDGE:
        return list(range(count))
    kept = {*range(_EDGE), *range(count - _EDGE, count)}
    for index in incidents:
        kept.update(range(index - _AROUND_INCIDENT, index + _AROUND_INCIDENT + 1))
    return sorted(kept.intersection(range(count)))


def _with_gaps(rows: Sequence[Row], indexes: Sequence[int]) -> list[Row]:
    shown: list[Row] = []
    expected = 0
    for row, index in zip(rows, indexes, strict=True):
        if index > expected:
            shown.append(Row(f"… {words.plural(index - expected, 'more row')} …", turn=row.turn))
        shown.append(row)
        expected = index + 1
    return shown


def _processes(rows: Sequence[Row]) -> list[int]:
    numbers = set(chain.from_iterable(row.cells for row in rows))
    return sorted(numbers - {CRASH})


def _columns(numbers: Sequence[int], timeline: RunTree | None) -> list[Column]:
    if len(numbers) > _MOST_COLUMNS:
        return [Column(None, f"processes {words.spans(numbers)}")]
    columns = {number: Column(number, f"process {number}") for number in numbers}
    if timeline is None:
        return list(columns.values())
    for part in timeline.tree():
        for process in part.history.processes:
            column = columns.get(process.number)
            if column is not None:
                state = column.state or _state(process, part)
                columns[process.number] = replace(column, state=state, worker=visible(process.worker, 40))
        for handover in part.history.handovers:
            left, right = sorted((handover.before.number, handover.after.number))
            if handover.ended != "released" and left in columns and right in columns:
                columns[right] = replace(columns[right], fence=True)
    return list(columns.values())


def _state(process: Process, timeline: RunTree) -> str:
    facts = timeline.facts
    if process.ended == "lost" or (process.ended is None and facts.no_holder):
        return words.LOST
    if process.ended is None and facts.silent:
        return words.PAUSED if facts.is_paused else words.NOT_RESPONDING
    return ""
