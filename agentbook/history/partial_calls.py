"""The preview of the tool calls that a model is writing: their names, and the ends of their arguments.

The end of a JSON text cannot be decoded without its start, which a viewer may have missed. So the holder decodes the
arguments, once for each message that it sends, and each message is complete.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress

from pydantic import JsonValue, TypeAdapter, ValidationError
from pydantic_core import from_json

from agentbook.base import codec
from agentbook.durable.calls.call_previews import PartialCalls
from agentbook.durable.journal.redaction import Redactor

CallPreview = tuple[str, dict[str, str]]
"""The name of a tool, and the text of each argument."""

_PREVIEWS = TypeAdapter(list[CallPreview], config={"defer_build": codec.DEFER_BUILD})

_MOST = 8
"""The number of calls, and of the arguments of each, that a preview has. The newest are kept."""

_CHARACTERS = 1_500
"""How much a preview has of the end of one argument."""


def encode(calls: PartialCalls, redactor: Redactor) -> str:
    """Return the text of a preview, which has neither a secret nor the start of one."""
    previews = [(redactor.text(name), _arguments(written, redactor)) for name, written in calls[-_MOST:]]
    return json.dumps(previews)


def decode(text: str) -> list[CallPreview]:
    """Return the calls in the text of a preview; none if the text is invalid."""
    try:
        return _PREVIEWS.validate_json(text)
    except ValidationError:
        return []


def _arguments(written: str, redactor: Redactor) -> dict[str, str]:
    fields, is_complete = _parsed(written.encode(errors="replace"))
    names = list(fields)[-_MOST:]
    shown: dict[str, str] = {}
    for name in names:
        # Redact before truncating, because a partial secret would not be recognized.
        text = redactor.text("\n".join(_lines(fields[name])))
        if name == names[-1] and not is_complete:
            text = text[: len(text) - redactor.partial_match_length(text)]
        shown[_end(redactor.text(name))] = _end(text)
    return shown


def _parsed(written: bytes) -> tuple[dict[str, JsonValue], bool]:
    """Return the arguments, and whether they are complete. Any text but a JSON object counts as one argument."""
    for is_complete in (True, False):
        with suppress(ValueError):
            value: JsonValue = from_json(written, allow_partial=False if is_complete else "trailing-strings")
            if isinstance(value, dict):
                return value, is_complete
    return {"input": written.decode()} if written.strip() else {}, False


def _lines(value: JsonValue, label: str = "") -> Iterator[str]:
    """Yield a line for each value inside `value`. Nothing follows the last one, which may be the start of a secret."""
    if isinstance(value, dict):
        for name, item in value.items():
            yield from _lines(item, f"{name}: ")
    elif isinstance(value, list):
        for item in value:
            yield from _lines(item, label)
    else:
        yield label + (value if isinstance(value, str) else json.dumps(value))


def _end(text: str) -> str:
    return text if len(text) <= _CHARACTERS else f"…{text[-_CHARACTERS:]}"
