"""The panel that opens on a call in the chat: its tabs, each as HTML. `widgets/chat_panel.js` displays them."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from functools import cached_property
from html import escape
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from pydantic import JsonValue
from pydantic_core import from_json, to_json

from agentbook.base import codec
from agentbook.durable.journal.call_sources import read_source
from agentbook.durable.journal.error_locations import without_library_frames
from agentbook.history.calls import Call, Event, Origin
from agentbook.history.model_requests import Request
from agentbook.models.messages import UNKNOWN_CALL, AssistantMessage, Message, ToolMessage, UserMessage
from agentbook.models.plain_values import as_text
from agentbook.views import model_activity, state, values, words
from agentbook.views.call_words import describe
from agentbook.views.chat.direct_call import DirectCall, direct_call
from agentbook.views.highlighting import highlighted
from agentbook.views.listings import arguments_html, error_text, listed_arguments
from agentbook.views.untrusted_text import prose, sentence, visible
from agentbook.views.values import LIVE, SAVED, DisplayLimits, note, text
from agentbook.views.words import plural

_EMPTY = "(empty)"
_READ = "As the model read it"
_OWN_FRAME = re.compile(rf'(?m)^  File "{re.escape(str(Path(__file__).parents[2]))}[/\\].*\n(?:    .*\n)*')
_BRIEF = DisplayLimits(rows=10, text=4_000, image=0)
_EXECUTIONS = 20
_MESSAGES = 200
_CHARACTERS = 10_000_000


class Tab(NamedTuple):
    """One tab of a panel. Its `name` is stable, and its `label` is for the reader."""

    name: str
    label: str
    html: str


class MessageCache:
    """Renders a message once for the panels of consecutive requests, which share most of their messages."""

    def __init__(self) -> None:
        # Each entry keeps its message alive, so that no other object gets its id.
        self._rendered: dict[tuple[int, str, DisplayLimits], tuple[Message, str]] = {}

    def render(self, message: Message, suffix: str, limits: DisplayLimits) -> str:
        if len(self._rendered) > 5 * _MESSAGES:
            self._rendered.clear()
        key = id(message), suffix, limits
        if key not in self._rendered:
            self._rendered[key] = message, _row(message.role + suffix, _content(message, limits))
        return self._rendered[key][1]


class Panel:
    """The details of a call. They are rendered on demand, because they can be large.

    Args:
        calls: the calls of the same run, in order.
        cache: for a caller that opens many panels.
    """

    def __init__(self, call: Call, calls: Sequence[Call], cache: MessageCache | None = None) -> None:
        self._cache = cache
        self.call = call
        self._calls = calls
        self.start = call.start or call.events[-1]
        self.end = call.end
        self._saved: tuple[Call | None, list[Tab]] | None = None

    @property
    def is_repeated(self) -> bool:
        """True if this is an execution that another one has followed. Its row shows only its `brief`."""
        return not self.call.executions[-1].is_latest

    @cached_property
    def _shown(self) -> list[JsonValue]:
        """The call's result, followed by the values that it displayed."""
        if self.end is None or self.call.kind == "model":
            return []
        return [self.end.value, *self.end.shown]

    @cached_property
    def has_figures(self) -> bool:
        return any(map(values.has_pictures, self._shown))

    @cached_property
    def figures(self) -> str:
        """The pictures that the call returned or displayed, which stay in sight when its row folds."""
        return "".join(values.render_parts(value, SAVED, tables=False) for value in self._shown)

    @cached_property
    def tables(self) -> str:
        """The tables that the call returned, and whatever else it displayed. They fold with its row."""
        if not self._shown:
            return ""
        returned, *displayed = self._shown
        shown = values.render_parts(returned, SAVED, pictures=False)
        for value in displayed:
            if values.has_pictures(value):
                shown += values.render_parts(value, SAVED, pictures=False)
            else:
                shown += values.render(value, SAVED)
        return shown

    @cached_property
    def lead(self) -> str:
        """The arguments of a call that has code or a text of several lines, which the chat shows with its row."""
        return arguments_html(self.call) if listed_arguments(self.call) else ""

    @cached_property
    def direct_call(self) -> DirectCall | None:
        """How to debug the call, if it has failed."""
        return direct_call(self.call)

    @cached_property
    def brief(self) -> str:
        """The arguments and the result, for a row that opens without its tabs."""
        shown = ""
        if self.call.kind == "tool" and self.call.start and not self.lead:
            shown += note("Arguments") + arguments_html(self.call, _BRIEF)
        if self.is_repeated:
            return shown + _labeled(self.call, _BRIEF) + note("The call's last row has all its executions in full.")
        end = self.end
        if end is None or self.call.kind == "model":
            return shown
        if end.error is not None:
            return shown + note("Result") + text(prose(error_text(end.error.type, end.error.message), _BRIEF.text))
        return shown + note("Result") + values.fields(values.outline(end.value), _BRIEF)

    @cached_property
    def activity(self) -> str:
        """A model's reasoning and its provider's calls, which its row opens to."""
        return model_activity.render(self.call.events[-1].activity)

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
        shown = (highlighted(prose(to_json(record, indent=1).decode(), LIVE.text), "json") for record in records)
        return [*self._tabs(LIVE), Tab("record", "Record", "".join(shown))]

    def _tabs(self, limits: DisplayLimits) -> Iterator[Tab]:
        start = self.start
        end = self.end
        if start.of == "model":
            request = start.call.request if start.call else None
            yield Tab("request", "Request", _request(request, limits, self._cache or MessageCache()))
            response = self._outcomes(end or start, limits)
            if limits is LIVE:  # a saved notebook has it in the row
                response = model_activity.render((end or start).activity, limits.text) + response
            yield Tab("response", "Response", response)
            return
        if end is not None:
            if limits is LIVE or end.error or not (self.figures or self.tables):
                yield Tab("result", "Result", self._outcomes(end, limits))
            elif values.is_structure(end.value):  # a saved notebook stores each picture and table once
                yield Tab("result", "Result", values.fields(values.outline(end.value), limits))
            yield from self._as_read(limits)
        if end is not None and end.printed:
            lines = plural(len(end.printed.splitlines()), "line")
            yield Tab("printed", f"Printed ({lines})", text(prose(end.printed, LIVE.text)))
        changes = self.call.events[-1].state_changes
        if changes:
            yield Tab("changed", f"Changed ({len(changes):,})", state.table_html(changes, {}, limits.rows))
        if start.of == "tool":
            yield Tab("arguments", "Arguments", arguments_html(self.call, limits))
        elif start.of in ("question", "sleep"):
            yield Tab("arguments", "Arguments", values.render(start.value, limits))

    def _outcomes(self, end: Event, limits: DisplayLimits) -> str:
        """Render the call's outcome, or those of its latest executions in order."""
        executions = self.call.executions[-_EXECUTIONS:]
        if len(executions) == 1:
            return _outcome(end, limits)
        return "".join(_labeled(execution.as_call(), limits) for execution in executions)

    def _reader(self) -> Call | None:
        """Return the first model call after this tool call has ended."""
        call = self.start.call
        if call is None or self.end is None or call.kind != "tool":
            return None
        for later in islice(self._calls, call.order, None):
            if later.kind == "model" and later.events[-1].seq > self.end.seq:
                return later
        return None

    def _as_read(self, limits: DisplayLimits) -> Iterator[Tab]:
        """Yield the result as it is in the next request, which a limit or a hook may have changed."""
        call = self.start.call
        if call is None or call.call_id is None:
            return
        reader = self._reader()
        request = reader.request if reader else None
        if request is None:
            name = "read" if reader else "unread"
            yield Tab(name, _READ, note("No request with this result is recorded."))
            return
        for message in reversed(request.messages):
            if isinstance(message, ToolMessage) and message.call_id == call.call_id:
                yield Tab("read", _READ, _verbatim(_stored_content(message), limits))
                return
        yield Tab("read", _READ, note("The next request does not have this result."))


def _labeled(call: Call, limits: DisplayLimits) -> str:
    """Render one execution of a repeated call: a label such as ``Execution 1 of 2``, and then its outcome."""
    execution = call.executions[0]
    unreplayed: list[Origin] = [origin for origin in call.origins.values() if origin != "from the journal"]
    status = describe(call, unreplayed[-1] if unreplayed else None).status
    label = note(f"Execution {execution.number} of {len(execution.call.executions)}: {status.text}")
    if call.end is None:
        return label + note("It has recorded no result.")
    return label + _outcome(call.end, limits)


def _outcome(end: Event, limits: DisplayLimits) -> str:
    error = end.error
    if error is not None:
        trace = ""
        if limits is LIVE:  # in a saved notebook, a traceback would reveal the paths of this machine
            trace = _OWN_FRAME.sub("", error.traceback or "")
        short = without_library_frames(trace)
        shown = text(prose(short or error_text(error.type, error.message), limits.text))
        if short != trace:
            shown += _folded("The whole traceback", text(prose(trace, limits.text)))
    elif end.of == "model" and isinstance(end.value, dict) and isinstance(end.value.get("tool_calls"), list):
        reply: Any = codec.plain(end.value)
        said = _reply(reply.get("text"), reply["tool_calls"], limits)
        if end.activity.files:
            files = model_activity.files(end.activity)
            # A saved notebook stores each picture once, in the chat.
            drawn = values.render_parts(files, limits) if limits is LIVE else note(values.written(files))
            said = drawn if said == note(_EMPTY) else said + drawn
        shown = _row("assistant", said)
    else:
        shown = values.render(end.value, limits)
    source = words.source(end.call)
    if end.call and end.call.is_exported and end.call.is_copied and end.call.origin == "from an earlier try":
        original = read_source(end.call.source)
        source = f"reused from call {visible(original.position, 300)} of the earlier run {visible(original.run, 300)}"
    if source:
        shown = note(f"Not run: {source}") + shown
    displayed = "".join(values.render(value, limits) for value in end.shown)
    if displayed:
        shown += note("Displayed by the call") + displayed
    return shown


def _request(request: Request | None, limits: DisplayLimits, cache: MessageCache) -> str:
    if request is None:
        return note("This call's request is not in the journal.")
    shown = _model_and_tools(request, limits)
    if request.system:
        shown += _row("instructions", _prose(request.system, limits))

    messages = request.messages
    replies = [at for at, message in enumerate(messages) if message.role == "assistant"]
    if not replies:
        return shown + _messages(messages, "", limits, cache)
    first_new = replies[-1] + 1
    if limits is LIVE:
        earlier = _messages(messages[:first_new], "", limits, cache)
    else:
        earlier = note("They are shown in a live notebook.")
    shown += _row("", _folded(plural(first_new, "earlier message"), earlier))
    return shown + _messages(messages[first_new:], " · new", limits, cache)


def _model_and_tools(request: Request, limits: DisplayLimits) -> str:
    settings = (f"{name} {as_text(value)}" for name, value in request.settings.items())
    heading = sentence(" · ".join([request.model, *settings, plural(len(request.tools), "tool")]), 2_000)
    if not request.tools:
        return note(heading)
    rows = ""
    for tool in request.tools:
        schema = values.fields(codec.encode(tool.schema), limits)
        rows += _row(tool.name, _prose(tool.description, limits) + schema)
    return _folded(heading, rows)


def _messages(messages: Sequence[Message], suffix: str, limits: DisplayLimits, cache: MessageCache) -> str:
    """Render the newest messages, within the limits on their number and size."""
    rows: list[str] = []
    room = _CHARACTERS
    for message in islice(reversed(messages), _MESSAGES):
        row = cache.render(message, suffix, limits)
        room -= len(row)
        if room < 0:
            break
        rows.append(row)
    omitted = len(messages) - len(rows)
    if omitted:
        rows.append(note(f"{plural(omitted, 'message')} omitted: see call.request."))
    return "".join(reversed(rows))


def _content(message: Message, limits: DisplayLimits) -> str:
    if isinstance(message, AssistantMessage):
        return _reply(message.text, [call.model_dump() for call in message.tool_calls], limits)
    stored = _stored_content(message)
    if isinstance(stored, str) and message.role == "user":
        return _prose(stored, limits)
    return values.render(stored, limits)


def _stored_content(message: UserMessage | ToolMessage) -> JsonValue:
    if isinstance(message, UserMessage):
        return codec.encode(message.content)
    if message.error is not None:
        return f"{message.error.type}: {message.error.message}"
    if message.interrupted:
        return UNKNOWN_CALL.format(cause=message.interrupted.cause)
    return codec.encode(message.output)


def _verbatim(stored: JsonValue, limits: DisplayLimits) -> str:
    """Render a result as the text that a model gets."""
    shown = as_text(codec.plain(values.outline(stored)))
    return text(prose(shown, limits.text)) + values.render_parts(stored, limits)


def _reply(spoken: object, calls: Sequence[Any], limits: DisplayLimits) -> str:
    shown = ""
    if spoken:
        shown += _prose(as_text(spoken), limits)
    for call in calls:
        if hasattr(call, "get"):
            shown += f'<div class="ab-called">{escape(visible(str(call.get("name"))))}</div>'
            shown += values.fields(codec.encode(call.get("input")), limits)
    return shown or note(_EMPTY)


def _prose(shown: str, limits: DisplayLimits) -> str:
    return f'<div class="ab-text">{escape(prose(shown, limits.text))}</div>'


def _row(role: str, html: str) -> str:
    if role:
        role = escape(visible(role))
    return f'<div class="ab-message"><div class="ab-role">{role}</div><div>{html}</div></div>'


def _folded(summary: str, html: str) -> str:
    return f'<details class="ab-nested"><summary>{escape(summary)}</summary>{html}</details>'
