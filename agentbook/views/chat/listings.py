"""A call with an argument of several lines, such as code or a letter, reads like a cell: that text, then its output."""

from __future__ import annotations

from pydantic import JsonValue

from agentbook.history.calls import Call, Event
from agentbook.views.untrusted_text import prose, visible

_MOST_LISTINGS = 4
_CHARACTERS = 4_000


def multiline_arguments(call: Call) -> dict[str, str]:
    """Return the arguments of a tool call that are strings of several lines."""
    stored = _arguments(call)
    found = [(name, value) for name, value in stored.items() if isinstance(value, str) and "\n" in value.strip()]
    return dict(found[:_MOST_LISTINGS])


def _arguments(call: Call) -> dict[str, JsonValue]:
    stored = call.start.value if call.kind == "tool" and call.start else None
    if not isinstance(stored, dict) or "$type" in stored:
        return {}
    return stored


def listings_of(call: Call, limit: int = _CHARACTERS) -> tuple[tuple[str, str], ...]:
    """Return the label and the text of each of the `multiline_arguments`. A call's sole argument needs no label."""
    has_labels = len(_arguments(call)) > 1
    listings: list[tuple[str, str]] = []
    for name, text in multiline_arguments(call).items():
        label = visible(name) if has_labels else ""
        listings.append((label, _lines(text, limit)))
    return tuple(listings)


def output_of(end: Event) -> str:
    """Return what a call has printed, and the string that it has returned or its error."""
    result = end.value if isinstance(end.value, str) else ""
    if end.error is not None and end.kind != "interrupted":
        result = f"{end.error.type}: {end.error.message}"
    printed = end.printed.strip("\n")
    if printed in result:  # a model reads prints only if the tool returns them
        printed = ""
    return _lines(f"{printed}\n{result}", _CHARACTERS)


def _lines(text: str, limit: int) -> str:
    return prose(text.replace("\r\n", "\n").strip("\n"), limit)
