"""A call with code or an argument of several lines, such as a letter, reads like a cell: that text, then its output."""

from __future__ import annotations

import re
from itertools import pairwise

from pydantic import JsonValue

from agentbook.base.codec.arrow_and_images import RichPart, StoredTable, outline
from agentbook.base.notices import RESTARTED, UNCHANGED
from agentbook.history.calls import Call
from agentbook.views import values, words
from agentbook.views.highlighting import language_of
from agentbook.views.untrusted_text import prose, sentence, visible

_MOST_LISTINGS = 4
_CHARACTERS = 10_000
_IN_ROW = 60
_EXCERPT = 100
_REMARK_CHARACTERS = 1_000
_FOR_THE_MODEL = re.compile(rf"\n(\[(Created|Changed|Deleted): |{re.escape(RESTARTED)}).*\.\]$", re.MULTILINE)
_COMMENTS = {"python": "#", "bash": "#", "sql": "--"}
_IMPORTS = re.compile(r"\A(?:(?:import|from \S+ import) [^;↵\n]*\n)+")
_BREAK_AT_BRACKET = re.compile(r"(?<=[(\[{])\n|\n(?=[)\]}]|\.\w)")
_BREAK_IN_STATEMENT = re.compile(r"(?<=[,:;|&+])\n|\\\n|\n(?=[-+*|&])")
_TABLE_RULE = re.compile(r"[-=+|: ]{3,}")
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


def invocation_of(call: Call) -> str:
    """Return the name and the arguments of a tool call, as its row shows them."""
    limit = _EXCERPT if len(_arguments(call)) == 1 else _IN_ROW
    return words.call(call.name, call.start.value if call.start else None, excerpts_of(call, limit))


def excerpts_of(call: Call, limit: int) -> dict[str, str]:
    """Return the start of each of the `listed_arguments` on one line of `limit` characters, by its name."""
    excerpts: dict[str, str] = {}
    for name, text in listed_arguments(call).items():
        language = language_of(name, text, runs_code=call.runs_code)
        excerpts[name] = sentence(_on_one_line(text, language), limit)
    return excerpts


def _on_one_line(text: str, language: str | None) -> str:
    """Join the lines of an argument. Code loses its comment lines and its leading imports, which tell little."""
    lines = [line for line in text.split("\n") if line.strip()]
    whole = " ".join(map(str.strip, lines))
    if language not in _COMMENTS:
        return whole
    code = _BREAK_AT_BRACKET.sub("", _without_comment_lines(lines, language))
    code = _BREAK_IN_STATEMENT.sub(" ", code)
    code = _IMPORTS.sub("", code)
    return code.replace("\n", " " if language == "sql" else "; ") or whole


def _without_comment_lines(lines: list[str], language: str) -> str:
    """Join stripped lines. The end of a comment or of a block is marked, or the next line would seem to be in it."""
    comment = _COMMENTS[language]
    kept = [line for line in lines if not line.lstrip().startswith(comment)]
    parts = [line.strip() for line in kept[:1]]
    for previous, line in pairwise(kept):
        is_dedented = len(line) - len(line.lstrip()) < len(previous) - len(previous.lstrip())
        ends_block = language == "python" and is_dedented and line.lstrip()[0] not in ")]}"
        parts += [" ↵ " if ends_block or comment in previous else "\n", line.strip()]
    return "".join(parts)


def returned_by(call: Call) -> str:
    """Return the result of a call, as its row shows it; empty if the call has none."""
    end = call.end
    if end is None or end.kind != "returned":
        return ""
    if listed_arguments(call) and isinstance(end.value, str | None):
        shown = _excerpt(_output(call))
    elif isinstance(end.value, str) and "\n" in end.value.strip():
        shown = _excerpt(end.value)
    elif end.value is None:
        shown = ""
    else:
        plain = values.simple(end.value)
        shown = words.brief(end.value if isinstance(plain, str) else plain)
    return f"{shown} {_displayed_tables(call)}".strip()


def _excerpt(output: str) -> str:
    """Return a short output whole, and a longer one as its number of lines and its start."""
    lines = [" ".join(line.split()) for line in output.splitlines() if line.strip()]
    shown = " ↵ ".join(line for line in lines if len(lines) == 1 or not _TABLE_RULE.fullmatch(line))
    if len(shown) > _IN_ROW and len(lines) > 1:
        shown = f"{words.plural(len(lines), 'line')}: {shown}"
    return sentence(shown, _EXCERPT) if shown else ""


def _displayed_tables(call: Call) -> str:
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
    return _lines(_output(call))


def _output(call: Call) -> str:
    end = call.end
    if end is None:
        return ""
    printed = end.printed.strip("\n")
    result = end.value if isinstance(end.value, str) else ""
    was_executed = (call.source is None or call.is_copied) and not end.resolution
    if call.runs_code and was_executed:
        return printed  # its result words the same output, and the changes, for the model
    if printed in result:
        return result
    return f"{printed}\n{result}"


def error_of(call: Call) -> str | None:
    """Return a failed call's error. Omit the parts that are shown elsewhere: its output, remark and changes."""
    end = call.end
    if end is None or end.error is None or end.kind == "interrupted" or call.is_denied:
        return None
    message = end.error.message.removeprefix(end.printed).replace(UNCHANGED, "").strip()
    if call.runs_code:
        message = _FOR_THE_MODEL.sub("", message)
    return _lines(error_text(end.error.type, message))


def error_text(kind: str, message: str) -> str:
    """Return an error's message after its type, unless the message names the type, as a traceback does."""
    return message if f"{kind}:" in message else f"{kind}: {message}"


def remark_of(call: Call) -> str | None:
    """Return what the Python tool tells the user about a call, such as a restart of its kernel."""
    if call.end is None or not call.end.report.remark:
        return None
    return sentence(call.end.report.remark, _REMARK_CHARACTERS)


def _lines(text: str) -> str:
    return prose(text.replace("\r\n", "\n").strip("\n"), _CHARACTERS)
