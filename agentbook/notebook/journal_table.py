# pyright: basic
"""The compact display of the DataFrame that ``%journal`` returns."""

from __future__ import annotations

from typing import Any

from pydantic_core import to_jsonable_python

from agentbook.durable.journal.records import ErrorInfo
from agentbook.views import tables, words
from agentbook.views.untrusted_text import visible

_COLUMNS = ("record", "time (UTC)", "position", "kind", "name", "took", "by", "value")
_ROWS_PER_END = 50


def shown_in_short(frame: Any) -> Any:
    """Return a copy of `run.frame()` with a compact display. Frames derived from it are ordinary DataFrames."""

    class JournalTable(type(frame)):
        def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
            return _bundle(frame) if self.equals(frame) else {}  # pandas displays a modified frame

    return JournalTable(frame.copy())


def _bundle(frame: Any) -> dict[str, str]:
    records = list(frame.astype(object).where(frame.notna(), None).itertuples())
    first = records[:_ROWS_PER_END]
    last = records[_ROWS_PER_END:][-_ROWS_PER_END:]
    rows = [_cells(record) for record in first + last]
    left_out = len(records) - len(rows)
    if left_out:
        rows.insert(_ROWS_PER_END, [f"… {left_out:,} more …", *[""] * (len(_COLUMNS) - 1)])
    shown = tables.html(
        "journal", words.plural(len(records), "record"), _COLUMNS, rows, note="all columns: run.frame()"
    )
    return {"text/html": shown, "text/plain": tables.text(_COLUMNS, rows)}


def _cells(record: Any) -> list[str]:
    return [
        str(record.record),
        f"{record.at:%H:%M:%S}" if record.at else "",
        visible(record.position, 30) if record.position else "",
        record.kind,
        visible(record.name, 30) if record.name else "",
        "" if record.ms is None else words.duration(record.ms),
        f"process {record.process}" if record.process else "",
        _value(record.value),
    ]


def _value(value: object) -> str:
    if isinstance(value, ErrorInfo):
        return words.in_short(value)
    if value is None:
        return ""
    return words.brief(to_jsonable_python(value))
