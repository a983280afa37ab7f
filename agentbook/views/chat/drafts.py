"""Drafts: what a chat shows of a call before it is recorded.

`Drafts` collects previews until the call's record arrives. Each chunk carries its offset, so late, lost and repeated
chunks are harmless. `render_draft` makes a call look like the entries that will replace it.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from html import escape

from agentbook.base import codec
from agentbook.base.ids import call_position, is_own_reply
from agentbook.durable.calls.call_output import without_overwritten
from agentbook.durable.calls.call_previews import PreviewKind
from agentbook.history import partial_calls
from agentbook.history.model_activity import Activity
from agentbook.history.previews import Listener, Preview
from agentbook.history.reply_formats import ProviderCall, Reasoning
from agentbook.history.run_history import History
from agentbook.models.messages import FINAL_ANSWER
from agentbook.views import markdown, model_activity, values, words
from agentbook.views.call_words import RUNNING, RUNNING_AGAIN
from agentbook.views.chat.types import Draft
from agentbook.views.untrusted_text import prose, visible

LONGEST = 20_000
"""The maximum number of characters that are kept of a stream. Older text is dropped."""

GAP = "…"

_IN_SIGHT = 2_000
"""More characters than fit into the box of a call's reasoning or prints."""

_MOST_EARLY = 200

_ORDER = ("request", "reasoning", "provider_tool", "text", "calls", "printed")

_ONGOING = {"searched": "searching", "opened": "opening", "ran": "running", "called": "calling", "used": "using"}


@dataclass(frozen=True, slots=True)
class InFlight:
    """What a call has streamed so far. Control characters are escaped.

    Attributes:
        name: ``model`` or the name of a step or tool; empty if the call has a row already.
        name_in_row: the name that this row shows.
        below: the position of that row, or else of the row of the sub-agent that makes the call.
        is_restart: whether a safe tool runs again, of which the journal has no record yet.
        doing: what a model does, such as ``thinking``, or what it did before its text started.
        calls: the tool calls that a model is writing, which are not escaped.
    """

    id: str
    position: str
    name: str = ""
    name_in_row: str = ""
    below: str = ""
    is_restart: bool = False
    since: str = ""
    doing: str = ""
    reasoning: str = ""
    text: str = ""
    calls: tuple[partial_calls.CallPreview, ...] = ()
    printed: str = ""


@dataclass(slots=True)
class _Text:
    """The text of one stream. Chunks may be lost, so it is complete only from offset `whole_from` to `reached`."""

    of: Preview
    text: str = ""
    whole_from: int = 0
    reached: int = 0

    def add(self, chunk: Preview) -> bool:
        """Add a chunk, and return whether the text has changed."""
        end = chunk.at + len(chunk.text)
        if chunk.kind == "calls" and end > self.reached:
            self.text = chunk.text
            self.reached = end
            return True
        if chunk.at < self.whole_from and end >= self.reached:  # a repetition has brought what was missed
            self.text = ""
            self.whole_from = self.reached = 0
        if end <= self.reached:
            return False
        if chunk.at > self.reached:
            self.text += GAP
            self.whole_from = self.reached = chunk.at
        self.text += chunk.text[self.reached - chunk.at :]
        if chunk.kind == "printed":
            self.text = without_overwritten(self.text)
        self.text = self.text[-LONGEST:]
        self.reached = end
        return True


@dataclass(slots=True)
class _CallStreams:
    """The streams of one call. The stream that grew most recently comes last, and shows what the call is doing."""

    streams: dict[PreviewKind, _Text] = field(default_factory=dict[PreviewKind, _Text])
    step_position: str = ""

    def add(self, chunk: Preview) -> bool:
        """Add a chunk to its stream, and return whether the call has changed."""
        stream = self.streams.get(chunk.kind)
        if stream is None or (stream.of.holder, stream.of.request) != (chunk.holder, chunk.request):
            stream = self.streams[chunk.kind] = _Text(chunk)
            stream.add(chunk)
            # A viewer that has just arrived gets the repetitions in any order.
            kinds = sorted(self.streams, key=lambda kind: (self.streams[kind].of.since, _ORDER.index(kind)))
            self.streams = {kind: self.streams[kind] for kind in kinds}
            return True
        if chunk.at + len(chunk.text) > stream.reached:
            self.streams[chunk.kind] = self.streams.pop(chunk.kind)
        return stream.add(chunk)

    def text_of(self, kind: PreviewKind) -> str:
        return self.streams[kind].text if kind in self.streams else ""


class Drafts:
    """Collects the previews of a run and its sub-agents. Records and chunks may arrive in any order.

    Args:
        histories: the growing histories of those runs, by id.
    """

    def __init__(self, histories: Mapping[str, History]) -> None:
        self._histories = histories
        self._listeners: dict[str, Listener] = {}
        self._read: dict[str, int] = {}
        self._calls: dict[tuple[str, str, str | int], _CallStreams] = {}
        self._early: deque[Preview] = deque(maxlen=_MOST_EARLY)

    def receive(self, preview: Preview) -> bool:
        """Add a chunk. Return whether `shown` has changed."""
        self._catch_up(preview.run)
        listener = self._listeners[preview.run]
        if listener.outruns(preview):
            self._early.append(preview)
            return False
        if not listener.accepts(preview):
            return False
        return self._calls.setdefault((preview.run, preview.step, preview.source), _CallStreams()).add(preview)

    def _catch_up(self, run: str) -> None:
        """Read a run's new records, drop the streams that they replace, and accept the chunks that overtook them."""
        listener = self._listeners.setdefault(run, Listener())
        history = self._histories.get(run)
        events = history.events[self._read.get(run, 0) :] if history else []
        if not events:
            return
        self._read[run] = self._read.get(run, 0) + len(events)
        for event in events:
            listener.recorded(event.record)
        for key, call in list(self._calls.items()):
            if key[0] == run:
                call.streams = {kind: text for kind, text in call.streams.items() if listener.accepts(text.of)}
            if not call.streams:
                del self._calls[key]
        early = [preview for preview in self._early if preview.run == run]
        self._early = deque((preview for preview in self._early if preview.run != run), _MOST_EARLY)
        for preview in early:
            self.receive(preview)

    def shown(self) -> tuple[InFlight, ...]:
        for run in list(self._listeners):
            self._catch_up(run)
        return tuple(self._in_flight("/".join(map(str, key)), call) for key, call in self._calls.items())

    def _in_flight(self, id_: str, call: _CallStreams) -> InFlight:
        of = next(iter(call.streams.values())).of
        history = self._histories.get(of.run) or History()
        is_model = "printed" not in call.streams and (call.streams.keys() != {"text"} or is_own_reply(of.name))
        if of.name and not call.step_position:
            call.step_position = history.position_of_step(of.name, is_model=is_model) if history.events else of.name
        own_position = call.step_position or call_position(of.iteration + 1, of.position, of.attempt)
        below = history.parent.position if history.parent else ""
        position = f"{below}/{own_position}" if below else own_position
        name = "model" if is_model else visible(own_position)
        recorded = history.call_at(own_position)
        name_in_row = ""
        is_restart = False
        if not is_model and recorded is not None and recorded.status == "open":
            is_restart = recorded.origin == "interrupted" and recorded.child is None
            if is_restart:
                name = visible(recorded.name)
            else:
                name_in_row = visible(recorded.name)
                name = ""
                below = position
        return InFlight(
            id=id_,
            position=position,
            name=name,
            name_in_row=name_in_row,
            below=below,
            is_restart=is_restart,
            since=min(stream.of.since for stream in call.streams.values()) if name else "",
            doing=_doing(call) if is_model else "",
            reasoning=prose(call.text_of("reasoning").strip(), LONGEST),
            text=prose(call.text_of("text"), LONGEST),
            calls=tuple(partial_calls.decode(call.text_of("calls"))),
            printed=prose(call.text_of("printed").replace("\r\n", "\n").rstrip("\r"), LONGEST),
        )


def _doing(call: _CallStreams) -> str:
    kinds = [kind for kind in call.streams if kind != "request"]
    if kinds[-1:] == ["reasoning"]:
        return "thinking"
    tool = _provider_tool(call.text_of("provider_tool"))
    if kinds[-1:] == ["provider_tool"]:
        verb, _, rest = tool.partition(" ")
        return f"{_ONGOING.get(verb, verb)} {rest}".strip()
    if "reasoning" not in kinds:
        return tool
    return words.joined(model_activity.thought(None if tool else _ms_until_reply(call)), tool)


def _provider_tool(lines: str) -> str:
    """Say what the provider's newest tool has done. A line may have lost a chunk."""
    for line in reversed(lines.split("\n")):
        with suppress(ValueError, LookupError, TypeError):
            fields = json.loads(line)
            return model_activity.phrase(ProviderCall(str(fields["name"]), fields["input"]))
    return ""


def _ms_until_reply(call: _CallStreams) -> float | None:
    try:
        starts = {kind: datetime.fromisoformat(stream.of.since) for kind, stream in call.streams.items()}
    except ValueError:
        return None
    reply = min(start for kind, start in starts.items() if kind in ("text", "calls"))
    return (reply - min(starts.values())).total_seconds() * 1000


def render_draft(call: InFlight) -> Draft:
    """Render a call in flight as its recorded entries will look. The card puts a caret into the last `ab-growing`."""
    shown = _html_row(call) if call.name else ""
    if call.printed:
        printed = f'<pre class="ab-output">{escape(call.printed[-_IN_SIGHT:])}</pre>'
        shown += f'<div class="ab-inline ab-newest">{printed}</div>'
    if call.text:
        text = f'<div class="ab-md ab-growing">{markdown.render(call.text)}</div>'
        shown += f'<div class="ab-entry ab-agent ab-draft">{text}</div>'
    shown += "".join(_html_partial_call(name, arguments) for name, arguments in call.calls)
    # A draft has no `Call` yet. So only its position shows that a model is called inside a tool of the same run.
    is_nested = "/" in call.position if call.name == "model" else bool(call.name and call.below)
    kind = ' class="ab-inside"' if is_nested else ""
    return Draft(call.id, f"<div{kind}>{shown}</div>", call.since, call.below)


def _html_partial_call(name: str, arguments: dict[str, str]) -> str:
    """Render a call that the model is writing. It has no position yet, and a typed answer has no row."""
    if len(arguments) == 1:
        ((label, text),) = arguments.items()
        fields = values.fields(text, values.MESSAGE, name=label) if text else ""
    else:
        fields = values.fields(codec.encode(arguments), values.MESSAGE) if arguments else ""
    if name == FINAL_ANSWER:
        return f'<div class="ab-entry ab-agent ab-draft ab-growing">{fields}</div>'
    row = (
        f'<bdi class="ab-position"></bdi> <span class="ab-called"><bdi class="ab-gist">{escape(visible(name))}</bdi>'
        '</span> <span class="ab-how ab-quiet">being written</span>'
    )
    return f'<div class="ab-called-row">{row}</div><div class="ab-inline ab-newest ab-growing">{fields}</div>'


def _html_row(call: InFlight) -> str:
    is_model = call.name == "model"
    called = f'<bdi class="ab-gist">{escape(call.name)}</bdi>'
    if call.doing:
        called += f' <bdi class="ab-gist ab-did">{escape(call.doing)}</bdi>'
    position = visible(call.position) if is_model or call.is_restart else ""
    status = RUNNING_AGAIN if call.is_restart else RUNNING
    row = (
        f'<bdi class="ab-position">{escape(position)}</bdi> '
        f'<span class="ab-called">{called}</span> <span class="ab-how ab-running">{status.text}</span>'
    )
    if not call.reasoning:
        return f'<div class="ab-called-row">{row}</div>'
    if call.text or call.calls:
        lead = model_activity.render(Activity((Reasoning(call.reasoning),)))
        return f'<details><summary class="ab-called-row">{row}</summary><div class="ab-lead">{lead}</div></details>'
    thought = f'<div class="ab-thought ab-growing">{escape(call.reasoning[-_IN_SIGHT:])}</div>'
    return (
        f'<details class="ab-thinking" open><summary class="ab-called-row">{row}</summary>'
        f'<div class="ab-lead ab-newest">{thought}</div></details>'
    )
