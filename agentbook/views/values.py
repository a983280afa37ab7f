"""Renders a value with a row for each field: text keeps its lines, code has colors, and a table is a table.

Values are untrusted. All markup is written here and all text is escaped: an object's own HTML or SVG is never used. An
image is shown only if its bytes are in the journal and in a raster format, so nothing is fetched.

`render` is for reading, and `exact` for deciding: it reveals every character. `written` is the form for a terminal.
`answer` and `written_answer` show what an agent has answered, without the punctuation of JSON.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from html import escape
from itertools import groupby, islice
from typing import Any, NamedTuple, cast

from pydantic import JsonValue
from pydantic_core import from_json

from agentbook.base import codec
from agentbook.base.codec.arrow_and_images import RichPart, StoredFile, StoredTable, outline, placeholder_of
from agentbook.base.errors import JournalError, ValueNotJournalable
from agentbook.base.mixed_scripts import mixed_words
from agentbook.base.value_lines import (
    as_json,
    escape_invisible,
    has_lines,
    has_rows,
    is_visible,
    lines_of,
    needs_quotes,
    rows_of,
)
from agentbook.durable.journal.payloads import is_blob
from agentbook.models.messages import Image, with_detected_type
from agentbook.models.plain_values import as_text, readable
from agentbook.views import tables as text_tables
from agentbook.views.highlighting import colored, highlighted, language_of, listing, tokens
from agentbook.views.untrusted_text import PROSE, prose, sentence, visible

MOST_EXPANSION = 16 * 2**20
"""The limit of `codec.untrusted` for a value that is displayed, whose text takes many times its size."""

_ROWS_IN_SIGHT = 8  # in the lowest `.ab-frame` of view_chat.css
_MOST_COLUMNS = 40
_CELL_CHARACTERS = 200
_MOST_PARTS = 12
_DECODED_PER_SHOWN = 5_000  # a table is decoded whole, even for its first rows
_DECODED_CHARACTERS = 200_000
_FIELDS_PER_ROW = 5
_DEPTH = 5
_FOLDED_CHARACTERS = 2_000
_FOLDED_LINES = 30
_SERIALIZED = "All of it, as it is serialized"
_UNREADABLE = (JournalError, ValueNotJournalable, TypeError, ValueError)
_LARGE = "(a large value: see run.journal())"
_OPAQUE = re.compile(r"(numpy|pandas)\..*|bytes|bytearray|timedelta|complex|range")
"""The types whose serialized form says little to a reader."""
_ALIGNED = re.compile(r"\S(  +|\t+)\S")


class DisplayLimits(NamedTuple):
    """How much of a value is rendered: the rows of a table, and the characters of a text and of an image's URL."""

    rows: int
    text: int
    image: int


LIVE = DisplayLimits(rows=200, text=100_000, image=8_000_000)
SAVED = DisplayLimits(rows=20, text=4_000, image=1_000_000)
MESSAGE = DisplayLimits(rows=50, text=PROSE, image=0)
WHOLE = DisplayLimits(rows=sys.maxsize, text=sys.maxsize, image=0)


def written(value: JsonValue, limit: int = PROSE) -> str:
    """Format a serialized value as text: a string as it is, and anything else with a line for each field."""
    return _written(simple(value), limit)


def _written(plain: JsonValue, limit: int) -> str:
    if isinstance(plain, str):
        return prose(plain, limit)
    lines: list[str] = []
    for line in lines_of(plain):
        if limit <= 0:
            lines.append("… truncated")
            break
        lines.append(prose(line, limit))
        limit -= len(line) + 1
    return "\n".join(lines)


def written_answer(value: JsonValue) -> str:
    """Format a serialized answer as `written` does, but with a table for records and a word for an empty value."""
    return _written(_tabulated(simple(value)), PROSE)


def _tabulated(value: JsonValue) -> JsonValue:
    if word_for_empty(value):
        return f"({word_for_empty(value)})"
    if isinstance(value, dict):
        return {name: _tabulated(item) for name, item in value.items()}
    if isinstance(value, list) and _are_records(value):
        records = cast("list[dict[str, JsonValue]]", value)
        rows = [[as_text(_tabulated(record[name])) for name in records[0]] for record in records]
        return text_tables.text([visible(name) for name in records[0]], rows)
    if isinstance(value, list):
        return [_tabulated(item) if isinstance(item, dict) else item for item in value]
    return value


def word_for_empty(value: object) -> str:
    """Return the word that stands for None or for an empty value in an answer. Any other value has no word."""
    if value is None:
        return "none"
    return "empty" if isinstance(value, str | list | tuple | set | dict) and not value else ""


def render(value: JsonValue, limits: DisplayLimits) -> str:
    """Render a serialized value as HTML. Its pictures follow its fields."""
    parts: list[RichPart] = []
    rest = outline(value, parts)
    items = rest if isinstance(rest, list) else [rest]
    has_only_parts = len(parts) == len(items) and all(isinstance(item, str) for item in items)
    if parts and has_only_parts:
        return render_parts(value, limits)
    if isinstance(value, str):
        return text(prose(value, limits.text))
    return fields(value, limits) + render_parts(value, limits, tables=False)


def fields(value: JsonValue, limits: DisplayLimits, *, name: str = "", runs_code: bool = False) -> str:
    """Render a serialized value without its pictures. `name` and `runs_code` help to recognize code."""
    return _Rows(limits, runs_code=runs_code).render(simple(value), name)


def exact(arguments: JsonValue, limits: DisplayLimits = WHOLE, *, runs_code: bool = False) -> str:
    """Render plain JSON so that two different values never look the same."""
    return _ExactRows(limits, runs_code=runs_code).render(arguments, "")


def answer(value: JsonValue, limits: DisplayLimits, formatted: Callable[[str], str | None]) -> str:
    """Render a serialized answer without its pictures. If a string was formatted, the literal fields follow, folded.

    Args:
        formatted: returns the HTML of a string, or None if the string is to be shown as it is.
    """
    rows = _AnswerRows(limits, formatted)
    shown = rows.render(simple(value), "")
    if rows.has_formatted:
        shown += f'<details class="ab-as-written"><summary>As written</summary>{fields(value, limits)}</details>'
    return shown


def structure_in(answer: str) -> JsonValue:
    """Return the object or the list that a text consists of, serialized. Return None for any other text."""
    if answer.lstrip().startswith(("{", "[")):
        with suppress(ValueError, ValueNotJournalable):
            return codec.encode(from_json(answer))
    return None


def is_structure(value: JsonValue) -> bool:
    """Return whether a serialized value has fields or items to show in rows."""
    return has_rows(simple(value))


class _Placeholder(str):
    """The words for a table. As a `str`, it passes through plain JSON to `_Rows`, which renders its `table`."""

    __slots__ = ("table",)
    table: StoredTable


def simple(stored: JsonValue) -> JsonValue:
    """Return a serialized value as plain JSON, with a few words for each table and picture."""
    if is_blob(stored):
        return _LARGE
    return codec.plain(_simplified(stored))


def _simplified(stored: JsonValue) -> JsonValue:
    """Replace the parts of a serialized value that `codec.plain` would leave unreadable."""
    if isinstance(stored, list):
        return [_simplified(item) for item in stored]
    if not isinstance(stored, dict):
        return stored
    parts: list[RichPart] = []
    words = placeholder_of(stored, parts)
    if parts and isinstance(parts[0], StoredTable):
        placeholder = _Placeholder(words)
        placeholder.table = parts[0]
        return placeholder
    if words is not None:
        return words
    tag = stored.get("$type")
    if isinstance(tag, str) and _OPAQUE.fullmatch(tag):
        return _decoded(stored, tag)
    simplified = {name: _simplified(item) for name, item in stored.items()}
    return _pairs_as_dict(simplified) if tag == "dict" else simplified


def _pairs_as_dict(stored: dict[str, JsonValue]) -> JsonValue:
    """Convert a dict whose keys are not strings, and which is therefore stored as pairs."""
    pairs: Any = stored.get("items")
    with suppress(TypeError, ValueError):
        by_name: dict[str, JsonValue] = {as_text(codec.plain(key)): item for key, item in pairs}
        if len(by_name) == len(pairs) and not any(name.startswith("$") for name in by_name):
            return by_name
    return stored


def _decoded(stored: JsonValue, tag: str) -> JsonValue:
    if len(as_json(stored)) <= _DECODED_CHARACTERS:
        with suppress(*_UNREADABLE), codec.untrusted(MOST_EXPANSION):
            return outline(codec.encode(readable(codec.decode(stored))))
    return f"({tag})"


class _Rows:
    """Renders one value. Its parts share the limits, so that neither a wide nor a deep value exceeds them."""

    def __init__(self, limits: DisplayLimits, *, runs_code: bool) -> None:
        self._limits = limits
        self._runs_code = runs_code
        self._characters_left = limits.text
        self._fields_left = limits.rows * _FIELDS_PER_ROW

    def render(self, value: JsonValue, name: str) -> str:
        return f'<div class="ab-data">{self._value(value, name, 0)}</div>'

    def _value(self, value: JsonValue, name: str, depth: int) -> str:
        if isinstance(value, str):
            return self._string(value, language_of(name, value, runs_code=self._runs_code and depth <= 1))
        if not has_rows(value) or depth > _DEPTH:
            return f'<span class="ab-literal">{self._escaped(self._within_limit(as_json(value)))}</span>'
        return self._rows(cast("list[JsonValue] | dict[str, JsonValue]", value), name, depth)

    def _rows(self, value: list[JsonValue] | dict[str, JsonValue], name: str, depth: int) -> str:
        if isinstance(value, list) and _are_records(value) and self._characters_left > 0:
            return self._deducted(_table(value[: self._limits.rows], len(value)))
        return self._field_list(value, name, depth, exact=False)

    def _field_list(self, value: list[JsonValue] | dict[str, JsonValue], name: str, depth: int, *, exact: bool) -> str:
        is_list = isinstance(value, list)
        count = self._reserve_rows(value)
        rows = ""
        for label, item in islice(rows_of(value, exact=exact), count):
            shown = self._value(item, name if is_list else label, depth + 1)
            rows += f"<dt>{self._label(label)}</dt><dd>{shown}</dd>"
        listed = f'<dl class="ab-fields">{rows}</dl>' if rows else ""
        return listed + _omitted(count, len(value))

    def _reserve_rows(self, value: list[JsonValue] | dict[str, JsonValue]) -> int:
        """Return how many rows to show. Outer rows are counted first, so that a large field hides none after it."""
        count = min(len(value), max(self._fields_left, 0), self._limits.rows if isinstance(value, list) else len(value))
        self._fields_left -= count
        return count

    def _label(self, label: str) -> str:
        return escape(visible(label))

    def _string(self, value: str, language: str | None) -> str:
        if isinstance(value, _Placeholder) and self._characters_left > 0:
            return self._deducted(_stored_table(value.table, self._limits))
        shown = prose(self._within_limit(value.replace("\r\n", "\n").strip("\n")), sys.maxsize)
        if language:
            return highlighted(shown, language)
        if "\n" in shown:
            return _text_block(escape(shown), shown)
        return f'<span class="ab-words">{escape(shown)}</span>' if shown else '<span class="ab-dim">""</span>'

    def _escaped(self, shown: str) -> str:
        return escape(prose(shown, len(shown)))

    def _within_limit(self, shown: str) -> str:
        limit = max(self._characters_left, _CELL_CHARACTERS)
        self._characters_left -= len(shown)
        if len(shown) <= limit:
            return shown
        return f"{shown[:limit]}… truncated: {len(shown):,} characters in total"

    def _deducted(self, html: str) -> str:
        self._characters_left -= len(html) // 10  # most of a table is markup
        return html


def _omitted(shown: int, total: int) -> str:
    return note(f"… {total - shown:,} of {total:,} are not shown.") if shown < total else ""


class _AnswerRows(_Rows):
    """Renders a value that is read as an answer."""

    def __init__(self, limits: DisplayLimits, formatted: Callable[[str], str | None]) -> None:
        super().__init__(limits, runs_code=False)
        self._formatted = formatted
        self.has_formatted = False

    def render(self, value: JsonValue, name: str) -> str:
        return f'<div class="ab-data ab-typed">{self._value(value, name, 0)}</div>'

    def _value(self, value: JsonValue, name: str, depth: int) -> str:
        if word_for_empty(value):
            return f'<span class="ab-dim">{word_for_empty(value)}</span>'
        if isinstance(value, str) or depth > _DEPTH:
            return super()._value(value, name, depth)
        if isinstance(value, dict):
            return self._field_list(value, name, depth, exact=False)
        items: list[JsonValue] = value if isinstance(value, list) else [value]
        if all(isinstance(item, int | float) for item in items):
            return super()._string(", ".join(map(as_json, items)), None)
        if _are_records(items, _fits_answer_cell):
            return self._records(items)
        if all(isinstance(item, dict) for item in items):
            return self._field_list(items, name, depth, exact=False)
        count = self._reserve_rows(items)
        bullets = "".join(f"<li>{self._value(item, name, depth + 1)}</li>" for item in items[:count])
        return f'<ul class="ab-items">{bullets}</ul>{_omitted(count, len(items))}'

    def _records(self, records: list[JsonValue]) -> str:
        if self._characters_left <= 0 or self._fields_left <= 0:
            return _omitted(0, len(records))
        count = self._reserve_rows(records)
        # At this depth, a cell can still hold a list.
        return _table(records[:count], len(records), lambda cell: self._value(cell, "", _DEPTH - 1))

    def _string(self, value: str, language: str | None) -> str:
        is_prose = not language and not isinstance(value, _Placeholder)
        fits = len(value) <= self._characters_left
        html = self._formatted(prose(value.replace("\r\n", "\n"), len(value))) if is_prose and fits else None
        if html is None:
            return super()._string(value, language)
        self._characters_left -= len(value)
        self.has_formatted = True
        return f'<div class="ab-md">{html}</div>'


def _fits_answer_cell(cell: JsonValue) -> bool:
    """Return whether a value is a line of text, a number, or a list of these. The cells of an answer wrap."""
    items = cell if isinstance(cell, list) else [cell]
    return not has_lines(cell) and not any(isinstance(item, dict | list | _Placeholder) for item in items)


class _ExactRows(_Rows):
    """Renders a value on which the user decides. Only long text and serialized tables are folded."""

    def _rows(self, value: list[JsonValue] | dict[str, JsonValue], name: str, depth: int) -> str:
        rows = self._field_list(value, name, depth, exact=True)
        if isinstance(value, dict) and _is_serialized(value):
            return (
                f'{fields(value, SAVED)}<details class="ab-disclosure"><summary>{_SERIALIZED}</summary>{rows}</details>'
            )
        return rows

    def _label(self, label: str) -> str:
        return marked(label)

    def _escaped(self, shown: str) -> str:
        return marked(shown)

    def _string(self, value: str, language: str | None) -> str:
        shown = self._within_limit(value)
        is_trimmed_code = self._runs_code and language and shown and shown == shown.strip()
        if "\n" not in shown and needs_quotes(shown) and not is_trimmed_code:
            html = f'<span class="ab-words ab-literal">"{_marked_with_spaces(shown)}"</span>'
        elif language:
            return _numbered(shown, language)
        elif "\n" in shown:
            html = _text_block(_marked_with_spaces(shown), shown)
        else:
            # In an address or an id, a fixed width tells "rn" from "m", and "I" from "l".
            kind = "ab-words" if " " in shown else "ab-words ab-literal"
            html = f'<span class="{kind}">{_marked_with_spaces(shown)}</span>'
        if len(shown) <= _FOLDED_CHARACTERS and shown.count("\n") < _FOLDED_LINES:
            return html
        start, end = (escape(escape_invisible(part.replace("\n", " "))) for part in (shown[:160], shown[-120:]))
        ends = f"{start} <i>… show all {len(shown):,} characters …</i> {end}"
        return f'<details class="ab-disclosure ab-long"><summary><span>{ends}</span></summary>{html}</details>'


def _is_serialized(value: dict[str, JsonValue]) -> bool:
    """Return whether an object is a table or an array, and nothing more. A model can write any ``$type``."""
    if not _OPAQUE.fullmatch(str(value.get("$type"))) or len(as_json(value)) > LIVE.image:
        return False
    with suppress(*_UNREADABLE), codec.untrusted(MOST_EXPANSION):
        return codec.equal(codec.encode(codec.decode(value)), value)
    return False


def _text_block(html: str, shown: str) -> str:
    kind = "ab-lines ab-literal" if _ALIGNED.search(shown) else "ab-lines"
    first = "\n" if html.startswith("\n") else ""  # an HTML parser drops the first line break of a <pre>
    return f'<pre class="{kind}">{first}{html}</pre>'


def _numbered(code: str, language: str) -> str:
    """Render code with line numbers, so that the rest of a wrapped line cannot pose as a new one."""
    lines = [""]
    for kind, token in tokens(code, language):
        first, *further = (colored(marked(part), kind) if part else "" for part in token.split("\n"))
        lines[-1] += first
        lines += further
    *ended, last = lines
    shown = "".join(f'<span class="ab-code-line">{line}\n</span>' for line in ended)
    return listing(f'{shown}<span class="ab-code-line">{last}</span>')


def _marked_with_spaces(shown: str) -> str:
    """Apply `marked` to each line, and also reveal trailing spaces and a final line break."""
    lines: list[str] = []
    for line in shown.split("\n"):
        words = line.rstrip(" ")
        lines.append(marked(words) + colored(line[len(words) :], "ab-spaces" if words != line else ""))
    if not lines[-1] and len(lines) > 1:
        lines[-2] += '<span class="ab-break"></span>'
    return "\n".join(lines)


def marked(line: str) -> str:
    """Escape a line. Highlight words that mix scripts, and invisible characters, whose bare escapes text could fake."""
    if is_visible(line):
        return _with_mixed_words(line)
    shown = ""
    for can_be_seen, characters in groupby(line, is_visible):
        part = "".join(characters)
        if can_be_seen:
            shown += _with_mixed_words(part)
        elif not part.strip("\t"):
            shown += '<span class="ab-tabulator">\t</span>' * len(part)
        else:
            shown += f'<mark class="ab-mixed" title="An invisible character">{escape_invisible(part)}</mark>'
    return shown


def _with_mixed_words(line: str) -> str:
    shown = ""
    end = 0
    for word in mixed_words(line):
        shown += escape(line[end : word.start])
        shown += f'<mark class="ab-mixed" title="Mixed scripts: {escape(str(word))}">{escape(word.text)}</mark>'
        end = word.start + len(word.text)
    return shown + escape(line[end:])


def has_pictures(value: JsonValue) -> bool:
    parts: list[RichPart] = []
    outline(value, parts)
    return not all(isinstance(part, StoredTable) for part in parts)


def render_parts(
    value: JsonValue, limits: DisplayLimits, *, tables: bool = True, pictures: bool = True, files: bool = True
) -> str:
    """Render only the tables and pictures in a value. A file's chip counts as a picture."""
    parts: list[RichPart] = []
    outline(value, parts)
    parts = [part for part in parts if (tables if isinstance(part, StoredTable) else pictures)]
    parts = [part for part in parts if files or not isinstance(part, StoredFile)]
    shown = "".join(_html_parts(parts[:_MOST_PARTS], limits))
    if len(parts) > _MOST_PARTS:
        shown += note(f"{len(parts) - _MOST_PARTS:,} more tables, images or files are not shown.")
    return shown


def _fits_cell(cell: JsonValue) -> bool:
    is_long = isinstance(cell, str) and (len(cell) > _CELL_CHARACTERS or "\n" in cell)
    return not is_long and not isinstance(cell, dict | list | _Placeholder)


def _are_records(rows: list[Any], fits: Callable[[JsonValue], bool] = _fits_cell) -> bool:
    """Return whether a list holds several objects with the same keys, whose values fit in the cells of a table."""
    if len(rows) < 2 or not all(isinstance(row, dict) for row in rows) or not rows[0]:
        return False
    return all(row.keys() == rows[0].keys() and all(map(fits, row.values())) for row in rows)


def _html_parts(parts: Sequence[RichPart], limits: DisplayLimits) -> Iterator[str]:
    room = limits.image
    for part in parts:
        if isinstance(part, StoredTable):
            yield _stored_table(part, limits)
        elif isinstance(part, StoredFile):
            yield f"<div>{chip(part)}</div>"
        elif not part.startswith("data:"):
            yield note(f"This image is on the web, and is not loaded: {sentence(part, _CELL_CHARACTERS)}")
        elif len(part) > room:
            kilobytes = len(part) * 3 // 4_000  # Base64 has four characters for three bytes
            yield note(f"An image of {kilobytes:,} kB is too large to show here.")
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
        with codec.untrusted(MOST_EXPANSION):
            decoded: Any = codec.decode(table.stored)
    except JournalError as error:
        return note(sentence(str(error), 400))
    # pandas is optional, so its types are recognized without an import.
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


def _table(rows: Any, total: int, render_cell: Callable[[Any], str] | None = None) -> str:
    if not rows:
        return note("The table is empty.")
    names = list(rows[0])[:_MOST_COLUMNS]
    numeric = [all(isinstance(row.get(name), int | float | None) for row in rows) for name in names]
    kinds = [' class="ab-number"' if is_number else "" for is_number in numeric]

    def line(tag: str, cells: Sequence[str]) -> str:
        shown = (f"<{tag}{kind}>{cell}</{tag}>" for kind, cell in zip(kinds, cells, strict=True))
        return f"<tr>{''.join(shown)}</tr>"

    head = line("th", [_cell(name or "(unnamed)") for name in names])
    render_cell = render_cell or _cell
    body = "".join(line("td", [render_cell(row.get(name)) for name in names]) for row in rows)
    sizes = ((len(rows), total, "rows"), (len(names), len(rows[0]), "columns"))
    cut = " and ".join(f"{shown:,} of {whole:,} {what}" for shown, whole, what in sizes if shown < whole)
    table = f'<div class="ab-frame" tabindex="0"><table><thead>{head}</thead><tbody>{body}</tbody></table></div>'
    if cut:
        table += note(f"The first {cut}.")
    if _ROWS_IN_SIGHT < total == len(rows):
        table += note(f"{total:,} rows.")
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
    return escape(sentence(shown, _CELL_CHARACTERS))


def text(shown: str) -> str:
    return f'<pre tabindex="0">{escape(shown)}</pre>'


def chip(file: StoredFile) -> str:
    return f'<bdi class="ab-file">{escape(sentence(file.description, _CELL_CHARACTERS))}</bdi>'


def lines(shown: str) -> str:
    """Render text with explicit line breaks, which survive where styles are stripped."""
    return f'<div class="ab-text">{"<br>".join(escape(shown).splitlines())}</div>'


def note(shown: str) -> str:
    return f'<div class="ab-label">{escape(shown)}</div>'
