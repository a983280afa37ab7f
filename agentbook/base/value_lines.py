r"""Formats a JSON value as text, with a line for each field. `views/values.py` renders the same rows as HTML.

    to: team@example.org
    order: "42"
    body:
      │ Hi all,
      ┆ "see below \u202e"

A string has quotes only if it could be read as something else. In the *exact* form, which approvals use, two values
never look the same: a line with invisible characters is written as JSON, behind a dotted bar.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

from pydantic import JsonValue

_SHORT = 80
_OTHER_JSON = re.compile(r'["\[{]|(-?\d+(\.\d+)?([eE][-+]?\d+)?|true|false|null)\Z')
_BLANK = re.compile(
    r"[\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u2800\u3164\ufe00-\ufe0f\uffa0\U000e0100-\U000e01ef]"
)
"""Fillers and variation selectors. Python counts them as printable, but they have no glyph."""


def is_visible(text: str) -> bool:
    """Return whether a reader can see every character: no controls, direction marks or unusual spaces."""
    return text.isprintable() and _BLANK.search(text) is None


def escape_invisible(text: str) -> str:
    """Replace the characters that a reader cannot see with their JSON escapes."""
    if is_visible(text):
        return text
    return "".join(char if is_visible(char) else json.dumps(char)[1:-1] for char in text)


def needs_quotes(text: str) -> bool:
    """Return whether a string without quotes would hide its ends, or read as a value of another type."""
    return not text or text != text.strip() or _OTHER_JSON.match(text) is not None


def as_json(value: JsonValue) -> str:
    return json.dumps(value, ensure_ascii=False)


def has_lines(value: JsonValue) -> bool:
    """Return whether a value holds a string of several lines."""
    if isinstance(value, dict):
        return any(map(has_lines, value.values()))
    if isinstance(value, list):
        return any(map(has_lines, value))
    return isinstance(value, str) and "\n" in value


def has_rows(value: JsonValue) -> bool:
    """Return whether a value is shown in rows. A list of numbers, or of a few short words, takes one line."""
    if not isinstance(value, list):
        return isinstance(value, dict) and bool(value)
    if not any(isinstance(item, str | list | dict) for item in value):
        return False
    if len(value) > _SHORT or any(isinstance(item, list | dict) for item in value):
        return True
    return has_lines(value) or len(as_json(value)) > _SHORT


def rows_of(value: JsonValue, *, exact: bool) -> Iterator[tuple[str, JsonValue]]:
    """Yield the label and the value of each row. An unusual name is quoted, so that it cannot imitate another."""
    if isinstance(value, list):
        yield from ((f"{number}.", item) for number, item in enumerate(value, 1))
    elif isinstance(value, dict):
        for name, item in value.items():
            is_plain = is_visible(name) and (name.isidentifier() if exact else bool(name.strip()))
            yield name if is_plain else escape_invisible(as_json(name)), item


def lines_of(value: JsonValue, *, exact: bool = False) -> Iterator[str]:
    if isinstance(value, str) and "\n" in value:
        yield from (_text_line(line, exact) for line in value.split("\n"))
        return
    if not has_rows(value):
        yield _inline(value, exact)
        return
    for name, item in rows_of(value, exact=exact):
        label = f"{name}:" if isinstance(value, dict) else name
        if has_rows(item) or has_lines(item):
            yield label
            yield from (f"  {line}" for line in lines_of(item, exact=exact))
        else:
            yield f"{label} {_inline(item, exact)}"


def code_lines(arguments: JsonValue) -> Iterator[str]:
    """Yield the exact lines of arguments whose strings are code, which stands behind a bar even if it is one line."""
    for name, item in rows_of(arguments, exact=True):
        yield f"{name}:"
        if isinstance(item, str):
            yield from (f"  {_text_line(line, exact=True)}" for line in item.split("\n"))
        else:
            yield from (f"  {line}" for line in lines_of(item, exact=True))


def _text_line(line: str, exact: bool) -> str:
    if exact and (not is_visible(line) or line.endswith(" ")):
        return f"┆ {escape_invisible(as_json(line))}"
    return f"│ {line}".rstrip()


def _inline(value: JsonValue, exact: bool) -> str:
    if not isinstance(value, str) or needs_quotes(value):
        return escape_invisible(as_json(value)) if exact else as_json(value)
    # Where a terminal wraps a long line, its rest could pose as the next field.
    if exact and (not is_visible(value) or len(value) > _SHORT // 2):
        return escape_invisible(as_json(value))
    return value
