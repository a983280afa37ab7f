"""Read a streamed reply as it arrives, and store it so that a replay has the same events, but no secret. Pure."""

# pyright: basic, reportPrivateUsage=true

from __future__ import annotations

import copy
import json
import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Any, NamedTuple

from agentbook.adapters.any_library.formats import EVENT_STREAM, UNREADABLE, Json, ProviderTool, WireFormat
from agentbook.adapters.api import StreamedCalls, failure_in, hide_servers

Redact = Callable[[str], str]

_EVENT_END = re.compile(rb"\r\n\r\n|\n\n|\r\r")
_LINE_END = re.compile(rb"\n")
_JSON_LINE = re.compile(r"(data: ?)?(\{.*\})(\r?)")
_ERROR_EVENT = re.compile(rb"^event: ?error\r?$", re.MULTILINE)

_TEXT_FIELDS = frozenset(
    {
        "arguments",
        "content",
        "delta",
        "input",
        "partial_json",
        "reasoning",
        "reasoning_content",
        "refusal",
        "response",
        "summary",
        "text",
        "thinking",
    }
)
"""The fields in which any format sends a piece of an answer, of reasoning or of arguments."""

_RUNNING_FIELDS = frozenset(
    {"created", "created_at", "obfuscation", "p", "sequence_number", "timings", "usage", "usageMetadata"}
)
"""An event's time, number, padding and running totals. Joined events keep only those of the last."""

_INDEXES = ("index", "output_index", "content_index", "summary_index", "thought")
"""The fields that say which of a reply's texts a piece belongs to."""

_LENGTHS = "agentbook_lengths"
"""In a joined event, the lengths of the pieces of each text."""


class Piece(NamedTuple):
    """What one event adds to the preview of a reply, as the arguments of `AgentSession.stream`."""

    text: str = ""
    reasoning: str = ""
    tool: ProviderTool | None = None
    calls: Sequence[tuple[str, str]] = ()


class EventReader:
    """Reads server-sent events or lines of JSON, and holds the end back until the reply can be recorded.

    The end starts with the first call of one of `tools`, because a loop may run a tool as soon as it has the arguments.
    It also starts with a reported failure, at which a client raises and stops reading.
    Without a format, any event may be the last, so each one is held until the next has arrived.

    Attributes:
        received: all bytes so far.
        events: the events among them.
        is_complete: True once the last event has arrived.
        failure: the first failure that an event has reported.
    """

    def __init__(self, stream_type: str, format_: WireFormat | None, tools: Collection[str] = ()) -> None:
        self.received = bytearray()
        self.is_complete = False
        self.failure: str | None = None
        self._separator = _EVENT_END if stream_type == EVENT_STREAM else _LINE_END
        self._format = format_
        self._tools = tools
        self.events: list[Json] = []
        self._parsed = 0
        self._released = 0
        self._is_ending = False
        self._has_call = False
        self._calls = StreamedCalls()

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
            if not (self._is_ending or self._has_call or self.failure):
                self._released = self._parsed if self._format else start
        return bytes(self.received[first : self._released]), list(filter(any, pieces))

    def finished(self) -> list[Json]:
        """Return the events of a stream that has ended. Raises ValueError if they are not a reply, nor a failure."""
        try:
            if not self.is_complete:
                self._parse(len(self.received))
        except ValueError:
            if not self.failure:
                raise
        if self._format and not (self._is_ending or self.failure):
            raise ValueError("the stream ended before its last event")
        return self.events

    def _parse(self, end: int) -> Piece:
        """Read the event that ends at this offset, and return its part of the preview."""
        data = bytes(self.received[self._parsed : end]).strip()
        self._parsed = end
        is_error = _ERROR_EVENT.search(data)
        if self._separator is _EVENT_END and not data.startswith(b"{"):  # Gemini sends an error as plain JSON
            data = b"\n".join(line[5:].strip() for line in data.splitlines() if line.startswith(b"data:"))
        if data == b"[DONE]":
            self._is_ending = True
            self.is_complete = True
        if is_error:
            self.failure = self.failure or data.decode(errors="replace") or "no reason was given"
        if not data.startswith(b"{"):
            return Piece()
        event = json.loads(data)
        self.events.append(event)
        self.failure = self.failure or failure_in(event)
        if self._format is None:
            self._has_call |= any(json.dumps(name).encode() in data for name in self._tools)
            return Piece()
        self._has_call |= any(name in self._tools for name in self._format.started_calls(event))
        self._is_ending |= self._format.is_final(event)
        self.is_complete = self._format.is_last(event)
        text = self._format.text_piece(event)
        with suppress(*UNREADABLE):  # a preview must not fail a reply
            deltas = self._format.call_pieces(event)
            for delta in deltas:
                self._calls.add(delta)
            calls = [(call.name, call.arguments) for call in self._calls.calls] if deltas else []
            return Piece(text, self._format.reasoning_piece(event), self._format.provider_tool(self.events), calls)
        return Piece(text)


def join_deltas(events: list[Json], redact: Redact) -> list[Json]:
    """Join adjacent events that differ only in their pieces of text, and would take 50 times the space of that text.

    `split_deltas` reverses this. A client that keeps each delta, or that concatenates the fields which a server
    repeats in each, would otherwise send another request in a replay.
    """
    joined = []
    for _, group in groupby(events, _without_texts):
        adjacent = list(group)
        if len(adjacent) == 1 or not _texts_in(adjacent[0]):
            joined += adjacent
        else:
            joined.append(_join(adjacent, redact))
    return joined


def _join(events: list[Json], redact: Redact) -> Json:
    joined = copy.deepcopy(events[-1])
    lengths = []
    for (holder, field), *places in zip(_texts_in(joined), *map(_texts_in, events), strict=True):
        pieces = [source[name] for source, name in places]
        holder[field] = "".join(pieces)
        if redact(holder[field]) != holder[field]:  # a replay splits the redacted text
            pieces = map(redact, pieces)
        lengths.append([len(piece) for piece in pieces])
    return {**joined, _LENGTHS: lengths}


def split_deltas(stored: list[Json]) -> list[Json]:
    """Return the events that `join_deltas` was given."""
    events = []
    for event in stored:
        events += _split(event) if _LENGTHS in event else [event]
    return events


def _split(joined: Json) -> list[Json]:
    template = json.dumps({name: value for name, value in joined.items() if name != _LENGTHS})
    pieces = []
    for (holder, field), lengths in zip(_texts_in(joined), joined[_LENGTHS], strict=True):
        pieces.append(_cut(holder[field], lengths))
    events = []
    for texts in zip(*pieces, strict=True):
        event = json.loads(template)
        for (holder, field), text in zip(_texts_in(event), texts, strict=True):
            holder[field] = text
        events.append(event)
    return events


def _cut(text: str, lengths: list[int]) -> list[str]:
    """Cut a text into pieces. The last takes the rest, in case a secret was redacted after they were measured."""
    pieces = []
    start = 0
    for length in lengths[:-1]:
        pieces.append(text[start : start + length])
        start += length
    return [*pieces, text[start:]]


def _texts_in(value: Any) -> list[tuple[Json, str]]:
    """Return the object and the field of each text in an event, in an order that sorting its keys does not change."""
    texts = []
    if isinstance(value, list):
        for item in value:
            texts += _texts_in(item)
    elif isinstance(value, dict):
        for name in sorted(value.keys() - _RUNNING_FIELDS):
            texts += [(value, name)] if _is_text(name, value[name]) else _texts_in(value[name])
    return texts


def _is_text(field: str, value: Any) -> bool:
    return field in _TEXT_FIELDS and isinstance(value, str) and value != ""


def _without_texts(event: Json) -> str:
    """Return what two events must share to be joined."""
    shape = json.loads(json.dumps(event))
    for holder, field in _texts_in(shape):
        holder[field] = "text"
    for name in _RUNNING_FIELDS & shape.keys():
        shape[name] = type(shape[name]).__name__
    return json.dumps(shape)


def join_secrets(value: Any, redact: Redact) -> bool:
    """Move each secret that is split across events, or across the parts of one, into its first piece.

    Strings under the same field names count as pieces of one text, so this needs no format. Texts may be interleaved,
    so those with the same ids or indexes are examined first.

    Returns:
        True if `value` was changed.
    """
    is_changed = False
    examined = set()
    for labels in (("id", *_INDEXES), _INDEXES, ()):
        texts = defaultdict(list)
        for path, holder in _strings_in(value, (), labels):
            texts[path].append(holder)
        for path, holders in texts.items():
            text = (path[-1], *map(id, holders))
            if text not in examined:
                is_changed |= _join_secrets_of(holders, path[-1], redact)
            examined.add(text)
    return is_changed


def _join_secrets_of(holders: list[Json], field: str, redact: Redact) -> bool:
    pieces = [holder[field] for holder in holders]
    is_changed = False
    while _splits_secret(pieces, redact):
        _join_first_secret(pieces, redact)
        is_changed = True
    for holder, piece in zip(holders, pieces, strict=True):
        holder[field] = piece
    return is_changed


def prepare_to_store(reply: Any, redact: Redact) -> bool:
    """Hide the MCP servers that a reply echoes, and join its secrets for redaction. Return True if it was changed."""
    has_servers = hide_servers(reply)
    return join_secrets(reply, redact) or has_servers


def text_to_store(body: str, redact: Redact) -> str:
    """Apply `prepare_to_store` to the text of a reply: JSON, lines of JSON, or server-sent events."""
    with suppress(ValueError):
        value = json.loads(body)
        return json.dumps(value) if prepare_to_store(value, redact) else body
    lines = body.split("\n")
    events = list(_events_in(lines))
    if prepare_to_store([event for _, _, event in events], redact):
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


def _strings_in(value: Any, path: tuple[str, ...], labels: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], Json]]:
    """Yield the field names and the values of `labels` that lead to each string, and the object that holds it."""
    if isinstance(value, list):
        for item in value:
            if isinstance(item, dict):
                yield from _strings_in(item, path, labels)
    elif isinstance(value, dict):
        path = (*path, *(f"{name}={value[name]}" for name in labels if value.get(name)))
        for name, item in value.items():
            if isinstance(item, str):
                yield (*path, name), value
            else:
                yield from _strings_in(item, (*path, name), labels)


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
