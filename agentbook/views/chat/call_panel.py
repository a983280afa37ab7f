"""The panel that opens on a call in the chat: its tabs, each as HTML. `widgets/chat_panel.js` displays them."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from functools import cached_property
from html import escape
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from pydantic_core import from_json, to_json

from agentbook.base import codec
from agentbook.models.messages import UNKNOWN_CALL, AssistantMessage, Message, ToolMessage, UserMessage
from agentbook.models.plain_values import as_text
from agentbook.views import values, words
from agentbook.views.history.calls import Call, Event
from agentbook.views.history.model_requests import Request
from agentbook.views.untrusted_text import prose, sentence, visible
from agentbook.views.values import LIVE, SAVED, DisplayLimits, note, text
from agentbook.views.words import plural

_READ = "As the model read it"
_OWN_FRAME = re.compile(rf'(?m)^  File "{re.escape(str(Path(__file__).parents[2]))}[/\\].*\n(?:    .*\n)*')
_MESSAGES = 200
_CHARACTERS = 10_000_000


class Tab(NamedTuple):
    """One tab of a panel. Its `name` is stable, and its `label` is for the reader."""

    name: str
    label: str
    html: str


class Panel:
    """The details of a call. They are rendered on demand, because they can be large.

    Args:
        calls: the calls of the same run, in order.
    """

    def __init__(self, call: Call, calls: Sequence[Call]) -> None:
        self.call = call
        self._calls = calls
        self.start = call.start or call.events[-1]
        self.end = call.end
        self._saved: tuple[Call | None, list[Tab]] | None = None

    @cached_property
    def inline(self) -> str:
        """The tables and charts that the call returned or displayed, which the chat shows below its row."""
        if self.end is None or self.call.kind == "model":
            return ""
        displayed = "".join(values.render(value, SAVED) for value in self.end.shown)
        return values.render_parts(self.end.value, SAVED) + displayed

    def saved(self) -> list[Tab]:
        """Return the shorter tabs of a static copy. They are cached, because a copy is rendered at every wait."""
        reader = self._reader()
        if self._saved is None or self._saved[0] is not reader:
            self._saved = reader, [tab for tab in self._tabs(SAVED) if tab.name != "unread"]
        return self._saved[1]

    def live(self) -> list[Tab]:
        """Return the tabs of a live card."""
        events = dict.fromkeys(filter(None, (self.start, self.end)))
        records = (values.outline(from_json(event.record.encode())) for event in events)
        shown = (text(prose(to_json(record, indent=1).decode(), LIVE.text)) for record in records)
        return [*self._tabs(LIVE), Tab("record", "Record", "".join(shown))]

    def _tabs(self, limits: DisplayLimits) -> Iterator[Tab]:
        start, end = self.start, self.end
        if start.of == "model":
            request = start.call and start.call.request
            shown = _request(request, limits) if request else note("This call's request is not in the journal.")
            yield Tab("request", "Request", shown)
            yield Tab("response", "Response", _outcome(end or start, limits))
            return
        if end is not None:
            if limits is LIVE or end.error or not self.inline:  # a saved notebook stores each picture once
                yield Tab("result", "Result", _outcome(end, limits))
            yield from self._as_read(limits)
        if end is not None and end.printed:
            lines = plural(len(end.printed.splitlines()), "line")
            yield Tab("printed", f"Printed ({lines})", text(prose(end.printed, LIVE.text)))
        if start.of in ("tool", "question", "sleep"):
            yield Tab("arguments", "Arguments", text(values.written(start.value, limits.text)))

    def _reader(self) -> Call | None:
        """Return the first model call after this tool call has ended."""
        if (call := self.start.call) is None or self.end is None or call.kind != "tool":
            return None
        later = islice(self._calls, call.order, None)
        return next((each for each in later if each.kind == "model" and each.events[-1].seq > self.end.seq), None)

    def _as_read(self, limits: DisplayLimits) -> Iterator[Tab]:
        """Yield the result as it is in the next request, which a limit or a hook may have changed."""
        if (call := self.start.call) is None or call.call_id is None:
            return
        request = (reader := self._reader()) and reader.request
        for message in reversed(request.messages if request else ()):
            if isinstance(message, ToolMessage) and message.call_id == call.call_id:
                yield Tab("read", _READ, _content(message, limits))
                return
        why = "The next request does not have this result." if request else "No request with this result is recorded."
        yield Tab("read" if reader else "unread", _READ, note(why))


def _outcome(end: Event, limits: DisplayLimits) -> str:
    if (error := end.error) is not None:
        # A saved notebook gets no traceback, which would reveal the paths of this machine.
        trace = _OWN_FRAME.sub("", error.traceback or "") if limits is LIVE else ""
        shown = text(prose(trace or f"{error.type}: {error.message}", limits.text))
    elif end.of == "model" and isinstance(end.value, dict) and isinstance(end.value.get("tool_calls"), list):
        reply: Any = codec.plain(end.value)
        shown = _row("assistant", _reply(reply.get("text"), reply["tool_calls"], limits))
    else:
        shown = values.render(end.value, limits)
    if source := words.source(end.call):
        shown = note(f"Not run: {source}") + shown
    displayed = "".join(values.render(value, limits) for value in end.shown)
    return shown + (displayed and note("Displayed, and not sent to a model") + displayed)


def _request(request: Request, limits: DisplayLimits) -> str:
    settings = (f"{name} {as_text(value)}" for name, value in request.settings.items())
    heading = sentence(" · ".join([request.model, *settings, plural(len(request.tools), "tool")]), 2_000)
    tools = "".join(
        _row(tool.name, _prose(tool.description, limits) + text(prose(as_text(tool.schema), limits.text)))
        for tool in request.tools
    )
    messages = request.messages
    new = max((at + 1 for at, message in enumerate(messages) if message.role == "assistant"), default=0)
    earlier = _messages(messages[:new], "", limits) if limits is LIVE else note("They are shown in a live notebook.")
    return (
        (_folded(heading, tools) if tools else note(heading))
        + (request.system and _row("instructions", _prose(request.system, limits)))
        + (_row("", _folded(plural(new, "earlier message"), earlier)) if new else "")
        + _messages(messages[new:], " · new" if new else "", limits)
    )


def _messages(messages: Sequence[Message], suffix: str, limits: DisplayLimits) -> str:
    """Render the newest messages, within the limits on their number and size."""
    rows: list[str] = []
    room = _CHARACTERS
    for message in islice(reversed(messages), _MESSAGES):
        if (room := room - len(row := _row(message.role + suffix, _content(message, limits)))) < 0:
            break
        rows.append(row)
    omitted = len(messages) - len(rows)
    return note(f"{plural(omitted, 'message')} omitted: see call.request.") * bool(omitted) + "".join(reversed(rows))


def _content(message: Message, limits: DisplayLimits) -> str:
    if isinstance(message, AssistantMessage):
        return _reply(message.text, [call.model_dump() for call in message.tool_calls], limits)
    if isinstance(message, UserMessage):
        content = message.content
    elif message.error is not None:
        content = f"{message.error.type}: {message.error.message}"
    else:
        content = UNKNOWN_CALL.format(cause=message.interrupted.cause) if message.interrupted else message.output
    stored = codec.encode(content)
    shown = as_text(codec.plain(values.outline(stored)))
    written = (
        _prose(shown, limits)
        if isinstance(content, str) and message.role == "user"
        else text(prose(shown, limits.text))
    )
    return written + values.render_parts(stored, limits)


def _reply(spoken: object, calls: Sequence[Any], limits: DisplayLimits) -> str:
    lines = (f"{call.get('name')}({as_text(call.get('input'))})" for call in calls if hasattr(call, "get"))
    said = _prose(as_text(spoken), limits) if spoken else ""
    return said + "".join(text(prose(line, limits.text)) for line in lines) or note("(empty)")


def _prose(shown: str, limits: DisplayLimits) -> str:
    return f'<div class="ab-text">{escape(prose(shown, limits.text))}</div>'


def _row(role: str, html: str) -> str:
    return f'<div class="ab-message"><div class="ab-role">{escape(role and visible(role))}</div><div>{html}</div></div>'


def _folded(summary: str, html: str) -> str:
    return f'<details class="ab-nested"><summary>{escape(summary)}</summary>{html}</details>'
