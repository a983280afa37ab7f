"""Renders a serialized value as a notebook would: tables as tables, and pictures as images.

Values are untrusted. All markup is written here and all text is escaped: an object's own HTML or SVG is never used. An
image is shown only if its bytes are in the journal and in a raster format, so nothing is fetched.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from html import escape
from typing import Any, NamedTuple, cast

from pydantic import JsonValue
from pydantic_core import to_json

from agentbook.base import codec
from agentbook.base.codec.arrow_and_images import RichPart, StoredTable, outline
from agentbook.base.errors import JournalError
from agentbook.durable.journal.payloads import is_blob
from agentbook.models.messages import Image, with_detected_type
from agentbook.models.plain_values import as_text, readable
from agentbook.views.untrusted_text import PROSE, prose, sentence

_COLUMNS = 40
_CELL = 200
_PARTS = 12
_DECODED_PER_SHOWN = 5_000  # a table is decoded whole, even for its first rows


class DisplayLimits(NamedTuple):
    """How much of a value is rendered: the rows of a table, and the characters of a text and of an image's URL."""

    rows: int
    text: int
    image: int


LIVE = DisplayLimits(rows=200, text=100_000, image=8_000_000)
SAVED = DisplayLimits(rows=20, text=4_000, image=1_000_000)


def written(value: JsonValue, limit: int = PROSE) -> str:
    """Format a value as text: a string as it is, anything else as JSON."""
    if is_blob(value):
        return "(a large value: see run.journal())"
    plain = codec.plain(outline(value))
    if isinstance(plain, str):
        return prose(plain, limit)
    return prose(_json(plain), limit)


def _json(value: JsonValue) -> str:
    flat = to_json(value, inf_nan_mode="strings").decode("utf-8", "replace")
    if len(flat) <= 80:
        return flat
    return to_json(value, indent=1, inf_nan_mode="strings").decode("utf-8", "replace")


def render(value: JsonValue, limits: DisplayLimits) -> str:
    """Render a value as HTML. If it holds tables or pictures among other things, these follow its text."""
    parts: list[RichPart] = []
    rest = codec.plain(outline(value, parts))
    if not parts and isinstance(rest, list) and _are_records(rest):
        return _table(rest[: limits.rows], len(rest))
    items = rest if isinstance(rest, list) else [rest]
    only_parts = parts and len(parts) == len(items) and all(isinstance(item, str) for item in items)
    if only_parts:
        return render_parts(value, limits)
    return text(written(value, limits.text)) + render_parts(value, limits)


def has_pictures(value: JsonValue) -> bool:
    parts: list[RichPart] = []
    outline(value, parts)
    return not all(isinstance(part, StoredTable) for part in parts)


def render_parts(value: JsonValue, limits: DisplayLimits, *, tables: bool = True, pictures: bool = True) -> str:
    """Render only the tables and pictures in a value."""
    parts: list[RichPart] = []
    outline(value, parts)
    parts = [part for part in parts if (tables if isinstance(part, StoredTable) else pictures)]
    shown = "".join(_parts(parts[:_PARTS], limits))
    if len(parts) > _PARTS:
        shown += note(f"{len(parts) - _PARTS:,} more tables or images are not shown.")
    return shown


def _are_records(rows: list[Any]) -> bool:
    """Return whether a list holds several flat objects with the same keys."""
    if len(rows) < 2 or not all(isinstance(row, dict) for row in rows) or not rows[0]:
        return False
    for row in rows:
        if row.keys() != rows[0].keys():
            return False
        if any(isinstance(cell, dict | list) for cell in row.values()):
            return False
    return True


def _parts(parts: Sequence[RichPart], limits: DisplayLimits) -> Iterator[str]:
    room = limits.image
    for part in parts:
        if isinstance(part, StoredTable):
            yield _stored_table(part, limits)
        elif not part.startswith("data:"):
            yield note(f"This image is on the web, and is not loaded: {sentence(part, _CELL)}")
        elif len(part) > room:
            yield note(f"An image of {len(part) * 3 // 4_000:,} kB is too large to show here.")
        else:
            url = with_detected_type(part)
            if url is None:
                yield note("This image is not shown, because of its format.")
                continue
            room -= len(part)
            yield f'<img class="ab-picture" alt="An image from the run" src="{url}">'


def _stored_table(table: StoredTable, limits: DisplayLimits) -> str:
    if table.rows > limits.rows * _DECODED_PER_SHOWN:
        return note(f"A table of {table.rows:,} rows is too large to show here.")
    try:
        with codec.untrusted():
            decoded: Any = codec.decode(table.stored)
    except JournalError as error:
        return note(sentence(str(error), 400))
    rows: Any = readable(getattr(decoded, "iloc", decoded)[: limits.rows])
    name = "value"
    if decoded.__class__.__name__ == "Series":
        name = str(getattr(decoded, "name", None) or "value")
    if isinstance(rows, str):
        return text(prose(rows, limits.text))
    if isinstance(rows, dict):  # a Series with labels
        index = str(decoded.index.name or "index")
        rows = [{index: label, name: cell} for label, cell in cast("dict[str, object]", rows).items()]
    elif len(getattr(decoded, "shape", ())) < 2:
        rows = [row if isinstance(row, dict) else {name: row} for row in rows]
    return _table([row for row in rows if isinstance(row, dict)], table.rows)


def _table(rows: Any, total: int) -> str:
    if not rows:
        return note("The table is empty.")
    names = list(rows[0])[:_COLUMNS]
    numeric = [all(isinstance(row.get(name), int | float | None) for row in rows) for name in names]
    kinds = [' class="ab-number"' if is_number else "" for is_number in numeric]

    def line(tag: str, cells: Sequence[object]) -> str:
        shown = (f"<{tag}{kind}>{_cell(cell)}</{tag}>" for kind, cell in zip(kinds, cells, strict=True))
        return f"<tr>{''.join(shown)}</tr>"

    head = line("th", [name or "(unnamed)" for name in names])
    body = "".join(line("td", [row.get(name) for name in names]) for row in rows)
    sizes = ((len(rows), total, "rows"), (len(names), len(rows[0]), "columns"))
    cut = " and ".join(f"{shown:,} of {whole:,} {what}" for shown, whole, what in sizes if shown < whole)
    table = f'<div class="ab-frame" tabindex="0"><table><thead>{head}</thead><tbody>{body}</tbody></table></div>'
    if cut:
        table += note(f"The first {cut}.")
    return table


def _cell(value: object) -> str:
    if value is None:
        return "–"
    if isinstance(value, Image):
        return "(image)"
    if isinstance(value, float):
        value = round(value, 6) if abs(value) >= 1e-3 else float(f"{value:.6g}")
    shown = as_text(value)
    if not shown:
        return ""
    return escape(sentence(shown, _CELL))


def text(shown: str) -> str:
    return f'<pre tabindex="0">{escape(shown)}</pre>'


def note(shown: str) -> str:
    return f'<div class="ab-label">{escape(shown)}</div>'
