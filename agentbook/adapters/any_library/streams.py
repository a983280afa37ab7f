"""Read a streamed reply as it arrives, and join the pieces of a secret so that the journal can redact it. Pure."""

# pyright: basic, reportPrivateUsage=true

from __future__ import annotations

import json
import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from agentbook.adapters.any_library.formats import EVENT_STREAM, UNREADABLE, Json, ProviderTool, WireFormat

Redact = Callable[[str], str]

_EVENT_END = re.compile(rb"\r\n\r\n|\n\n|\r\r")
_LINE_END = re.compile(rb"\n")
_JSON_LINE = re.compile(r"(data: ?)?(\{.*\})(\r?)")


class Piece(NamedTuple):
    """What one event adds to the preview of a reply, as the arguments of `AgentSession.stream`."""

    text: str = ""
    reasoning: str = ""
    tool: ProviderTool | None = None


class EventReader:
    """Reads server-sent events or lines of JSON, and holds the end back until the reply can be recorded.

    The end starts with the first call of one of `tools`, because a loop may run a tool as soon as it has the arguments.
    Without a format, any event may be the last, so each one is held until the next has arrived.

    Attributes:
        received: all bytes so far.
        is_complete: True once the last event has arrived.
    """

    def __init__(self, stream_type: str, format_: WireFormat | None, tools: Collection[str] = ()) -> None:
        self.received = bytearray()
        self.is_complete = False
        self._separator = _EVENT_END if stream_type == EVENT_STREAM else _LINE_END
        self._format = format_
        self._tools = tools
        self._events: list[Json] = []
        self._parsed = 0
        self._released = 0
        self._is_ending = False
        self._has_call = False

    @property
    def held(self) -> bytes:
        """The bytes that `feed` has not returned."""
        return bytes(self.received[self._released :])

    def feed(self, chunk: bytes) -> tuple[bytes, list[Piece]]:
        """Take the next bytes. Return the bytes that may be passed on, and what they add to the preview."""
        self.received += chunk
        first = self._released
        pieces = []
        while not self.is_complete:
            start = self._parsed
            end = self._separator.search(self.received, start)
            if end is None:
                break
            pieces.append(self._parse(end.end()))
            if not (self._is_ending or self._has_call):
                self._released = self._parsed if self._format else start
        return bytes(self.received[first : self._released]), list(filter(any, pieces))

    def finished(self) -> list[Json]:
        """Return the events of a stream that has ended. Raises ValueError if they are not a whole reply."""
        if not self.is_complete:
            self._parse(len(self.received))
        for event in self._events:
            if event.get("error"):
                raise ValueError(event["error"])
        if self._format and not self._is_ending:
            raise ValueError("the stream ended before its last event")
        return self._events

    def _parse(self, end: int) -> Piece:
        """Read the event that ends at this offset, and return its part of the preview."""
        data = bytes(self.received[self._parsed : end]).strip()
        self._parsed = end
        if self._separator is _EVENT_END and not data.startswith(b"{"):  # Gemini sends an error as plain JSON
            data = b"\n".join(line[5:].strip() for line in data.splitlines() if line.startswith(b"data:"))
        if data == b"[DONE]":
            self._is_ending = True
            self.is_complete = True
        if not data.startswith(b"{"):
            return Piece()
        event = json.loads(data)
        self._events.append(event)
        if self._format is None:
            self._has_call |= any(json.dumps(name).encode() in data for name in self._tools)
            return Piece()
        self._has_call |= any(name in self._tools for name in self._format.started_calls(event))
        self._is_ending |= self._format.is_final(event)
        self.is_complete = self._format.is_last(event)
        text = self._format.text_piece(event)
        with suppress(*UNREADABLE):  # a preview must not fail a reply
            return Piece(text, self._format.reasoning_piece(event), self._format.provider_tool(self._events))
        return Piece(text)


def join_secrets(value: Any, redact: Redact) -> bool:
    """Move each secret that is split across events, or across the parts of one, into its first piece.

    Strings under the same field names count as pieces of one text, so this needs no format.

    Returns:
        True if `value` was changed.
    """
    texts = defaultdict(list)
    for path, holder in _strings_in(value, ()):
        texts[path].append(holder)
    is_changed = False
    for path, holders in texts.items():
        field = path[-1]
        pieces = [holder[field] for holder in holders]
        while _splits_secret(pieces, redact):
            _join_first_secret(pieces, redact)
            is_changed = True
        for holder, piece in zip(holders, pieces, strict=True):
            holder[field] = piece
    return is_changed


def with_joined_secrets(body: str, redact: Redact) -> str:
    """Apply `join_secrets` to the text of a reply: JSON, lines of JSON, or server-sent events."""
    with suppress(ValueError):
        value = json.loads(body)
        return json.dumps(value) if join_secrets(value, redact) else body
    lines = body.split("\n")
    events = list(_events_in(lines))
    if join_secrets([event for _, _, event in events], redact):
        for number, found, event in events:
            lines[number] = (found[1] or "") + json.dumps(event) + found[3]
    return "\n".join(lines)


def json_in(body: str) -> Any:
    """Return the JSON value of a reply's text, or else a list of its lines of JSON or its server-sent events."""
    with suppress(ValueError):
        return json.loads(body)
    return [event for _, _, event in _events_in(body.split("\n"))]


def _events_in(lines: list[str]) -> Iterator[tuple[int, re.Match[str], Json]]:
    for number, line in enumerate(lines):
        found = _JSON_LINE.fullmatch(line)
        if found:
            with suppress(ValueError):
                yield number, found, json.loads(found[2])


def _strings_in(value: Any, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], Json]]:
    """Yield the field names that lead to each string, and the object that holds it."""
    if isinstance(value, list):
        for item in value:
            if isinstance(item, dict):
                yield from _strings_in(item, path)
    elif isinstance(value, dict):
        for name, item in value.items():
            if isinstance(item, str):
                yield (*path, name), value
            else:
                yield from _strings_in(item, (*path, name))


def _splits_secret(pieces: list[str], redact: Redact) -> bool:
    if len(pieces) < 2:
        return False
    whole = "".join(pieces)
    redacted = redact(whole)
    return redacted != whole and redacted != "".join(map(redact, pieces))


def _join_first_secret(pieces: list[str], redact: Redact) -> None:
    end = bisect_left(range(len(pieces)), True, key=lambda count: _splits_secret(pieces[:count], redact))
    start = next(start for start in reversed(range(end)) if _splits_secret(pieces[start:end], redact))
    pieces[start:end] = ["".join(pieces[start:end]), *[""] * (end - start - 1)]
