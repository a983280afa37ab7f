"""A call with code or an argument of several lines, such as a letter, reads like a cell: that text, then its output."""

from __future__ import annotations

import re

from pydantic import JsonValue

from agentbook.base.codec.arrow_and_images import RichPart, StoredTable, outline
from agentbook.base.notices import RESTARTED, UNCHANGED, split_remarks
from agentbook.history.calls import Call
from agentbook.views import values
from agentbook.views.highlighting import language_of
from agentbook.views.untrusted_text import prose, sentence, visible
from agentbook.views.words import plural

_MOST_LISTINGS = 4
_CHARACTERS = 10_000
_IN_ROW = 60
_REMARK_CHARACTERS = 1_000
_FOR_THE_MODEL = re.compile(rf"\n(\[(Created|Changed|Deleted): |{re.escape(RESTARTED)}).*\.\]$", re.MULTILINE)
_IMPORT = re.compile(r"import |from \S+ import ")
_LIMITS = values.DisplayLimits(rows=20, text=_CHARACTERS, image=0)


def listed_arguments(call: Call) -> dict[str, str]:
    """Return the arguments of a tool call that are strings of several lines, or code that does not fit in its row."""
    found: list[tuple[str, str]] = []
    for name, value in _arguments(call).items():
        if not isinstance(value, str):
            continue
        is_long_code = len(value) > _IN_ROW and language_of(name, value) is not None
        if call.runs_code or is_long_code or "\n" in value.strip():
            found.append((name, value))
    return dict(found[:_MOST_LISTINGS])


def arguments_html(call: Call, limits: values.DisplayLimits = _LIMITS) -> str:
    """Render a call's arguments as fields. A sole argument that is listed needs no label."""
    stored = call.start.value if call.start else None
    listed = listed_arguments(call)
    if listed and len(_arguments(call)) == 1:
        ((name, text),) = listed.items()
        return values.fields(text, limits, name=name, runs_code=call.runs_code)
    pictures = values.render_parts(stored, limits, tables=False) if limits.image else ""
    return values.fields(stored, limits, runs_code=call.runs_code) + pictures


def _arguments(call: Call) -> dict[str, JsonValue]:
    stored = call.start.value if call.kind == "tool" and call.start else None
    if not isinstance(stored, dict) or "$type" in stored:
        return {}
    return stored


def listings_of(call: Call) -> tuple[tuple[str, str], ...]:
    """Return the label and the text of each of the `listed_arguments`. A call's sole argument needs no label."""
    has_labels = len(_arguments(call)) > 1
    listings: list[tuple[str, str]] = []
    for name, text in listed_arguments(call).items():
        label = visible(name) if has_labels else ""
        listings.append((label, _lines(text)))
    return tuple(listings)


def excerpts_of(call: Call) -> dict[str, str]:
    """Return the start of each of the `listed_arguments`. Imports are skipped, because they tell little."""
    excerpts: dict[str, str] = {}
    for name, text in listed_arguments(call).items():
        lines = [line.strip() for line in text.split("\n") if line.strip()]
        first = next((line for line in lines if not _IMPORT.match(line)), lines[0] if lines else "")
        excerpts[name] = sentence(first if len(lines) == 1 else f"{first} …", _IN_ROW)
    return excerpts


def excerpt_of_output(call: Call) -> str:
    """Return the `output_of` a call if that is one line, and otherwise its length."""
    lines = output_of(call).splitlines()
    if len(lines) > 1:
        return plural(len(lines), "line")
    return sentence(lines[0], _IN_ROW) if lines else ""


def displayed_tables(call: Call) -> str:
    """Describe the tables that a call has displayed, which its folded row hides: ``(table, 8 rows)``."""
    if call.end is None:
        return ""
    parts: list[RichPart] = []
    outline(list(call.end.shown), parts)
    tables = [part for part in parts if isinstance(part, StoredTable)]
    if len(tables) > 1:
        return f"({len(tables):,} tables)"
    return values.written(tables[0].stored) if tables else ""


def output_of(call: Call) -> str:
    """Return what a call has printed, and the string that it has returned."""
    end = call.end
    if end is None:
        return ""
    printed = _printed(call).strip("\n")
    result = end.value if isinstance(end.value, str) else ""
    was_executed = (call.source is None or call.is_copied) and not end.resolution
    if call.runs_code and was_executed:
        return _lines(printed)  # its result words the same output, and the changes, for the model
    if printed in result:
        return _lines(result)
    return _lines(f"{printed}\n{result}")


def error_of(call: Call) -> str | None:
    """Return the error of a failed call, without what its output, its remark and the line of its changes say."""
    end = call.end
    if end is None or end.error is None or end.kind == "interrupted":
        return None
    message = end.error.message.removeprefix(_printed(call)).replace(UNCHANGED, "").strip()
    if call.runs_code:
        message = _FOR_THE_MODEL.sub("", message)
    if f"{end.error.type}:" not in message:  # a traceback ends with it
        message = f"{end.error.type}: {message}"
    return _lines(message)


def remark_of(call: Call) -> str | None:
    """Return what the Python tool tells the user about a call, such as a restart of its kernel."""
    if call.end is None or not call.runs_code:
        return None
    _, remarks = split_remarks(call.end.printed)
    return sentence(" ".join(remarks), _REMARK_CHARACTERS) if remarks else None


def _printed(call: Call) -> str:
    printed = call.end.printed if call.end else ""
    return split_remarks(printed)[0] if call.runs_code else printed


def _lines(text: str) -> str:
    return prose(text.replace("\r\n", "\n").strip("\n"), _CHARACTERS)
