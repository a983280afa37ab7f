"""Builds the chat of a run, without I/O: its messages, its calls, and its pending inputs and requests.

`build` reads a whole journal, and `Transcript` follows a growing one. `Drafts` collects streamed text until its record
arrives. Each chunk carries its offset, so late, lost and duplicate chunks are harmless.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, takewhile
from operator import itemgetter

from pydantic import JsonValue
from pydantic_core import from_json

from agentbook.history.calls import PROMPT, Call, Event
from agentbook.history.previews import Listener, Preview
from agentbook.history.run_history import History, outcome_in
from agentbook.journal.approval_requests import key_of_approval
from agentbook.journal.payloads import is_blob
from agentbook.journal.records import (
    Answer,
    Commit,
    ErrorInfo,
    HistoryEdited,
    InputPlaced,
    Pause,
    Question,
    QuestionClosed,
    Record,
    Resolution,
    SagaCompensated,
    SagaFailed,
    StepRuling,
    Stopped,
    Timer,
)
from agentbook.models.messages import FINAL_ANSWER
from agentbook.runs.snapshots import TERMINAL
from agentbook.usage import read_usage
from agentbook.views import values, words
from agentbook.views.call_panel import Panel
from agentbook.views.card import frame_of
from agentbook.views.chat_display import Chat
from agentbook.views.chat_types import YOU, Ask, Box, Draft, Entry, EntryKind, InputStatus
from agentbook.views.run_facts import RunFacts
from agentbook.views.timeline import Timeline
from agentbook.views.timeline import build as timeline_of
from agentbook.views.timeline_types import Block, Chip, kept
from agentbook.views.untrusted_text import prose, sentence, visible
from agentbook.views.values import has_picture, written
from agentbook.views.words import State

_DETAILS = 4_000

_ChipId = tuple[int, int, int]
"""Identifies a call in the timeline: its iteration, its attempt, and the sequence of its record."""

LONGEST = 20_000
"""The maximum number of characters that are kept of a streaming response. Older text is dropped."""

GAP = "…"

SIGNS = {
    "queued": "⋯", "claimed": "⋯", "placed": "✓", "done": "✓", "withdrawn": "⊘", "unanswered": "✗", "closed": "∅",
    "refused": "✗",
}  # fmt: skip
"""The symbol for each state of an input."""


def build(
    records: Sequence[Record],
    facts: RunFacts | None = None,
    inputs: Sequence[InputStatus] = (),
    asks: Sequence[Ask] = (),
) -> Chat:
    """Build the chat of a run from all its records."""
    facts = facts or RunFacts()
    timeline = timeline_of(records, facts)
    return chat_of(Transcript(timeline.history), timeline, facts, inputs, asks)


def chat_of(
    transcript: Transcript,
    timeline: Timeline,
    facts: RunFacts,
    inputs: Sequence[InputStatus] = (),
    asks: Sequence[Ask] = (),
) -> Chat:
    """Return the chat of a transcript, given the timeline of the same history."""
    entries = transcript.entries(timeline, facts)
    history = timeline.history
    facts = replace(facts, listens=True) if history.agents else facts
    explained = bool(entries) and (entries[-1].kind, entries[-1].state) == ("note", "error")
    last = history.events[-1].at if history.events else ""
    frame = frame_of(timeline, asks=[ask.kind for ask in asks], explained=explained, last=last)
    frame = replace(frame, stop=_can_stop(facts, asks))
    if facts.fork is not None:
        answered = sum(call.is_copied for call in history.calls)
        free = f" The original run answered {words.plural(answered, 'call')}, at no cost." * bool(answered)
        label = words.fork(facts.fork.of, facts.fork.at)
        frame = replace(frame, fork=label, original=facts.fork.of, experiment=f"This is an experiment.{free}")
    entries = _asked_once(_failed_once(entries, asks), asks)
    return Chat(timeline.head, entries, tuple(inputs), tuple(asks), _box(facts, asks), frame)


def _failed_once(entries: tuple[Entry, ...], asks: Sequence[Ask]) -> tuple[Entry, ...]:
    """Show equal errors in a row as one entry with a count, and not at all if the run's halt quotes them."""
    marked, count, last = list(entries), 0, None
    for at, entry in enumerate(entries):
        if entry.kind not in ("note", "model"):
            last = None
        elif entry.kind == "note" and entry.state == "error":
            count = count + 1 if last is not None and entries[last].text == entry.text else 1
            if last is not None and count > 1:
                for earlier in (last - 1, last) if last and entries[last - 1].kind == "model" else (last,):
                    marked[earlier] = replace(entries[earlier], asked=True)  # the error, and its request
                marked[at] = replace(entry, text=f"{entry.text} ({count} times)")
            last = at
    if last is not None and any(entries[last].text.removesuffix("…") in ask.detail for ask in asks):
        marked[last] = replace(entries[last], asked=True)
    return tuple(marked)


def _can_stop(facts: RunFacts, asks: Sequence[Ask]) -> bool:
    answering = facts.status not in TERMINAL and not (facts.step.wait and facts.step.wait.modes)
    return facts.stoppable and answering and all(ask.kind not in ("halt", "suspended") for ask in asks)


def _asked_once(entries: tuple[Entry, ...], asks: Sequence[Ask]) -> tuple[Entry, ...]:
    """Flag the chat entries that repeat the text of a pending question or halt, so that it is shown only once."""
    if not asks:
        return entries
    marked, titles = list(entries), [prose(ask.title) if ask.kind == "approval" else ask.title for ask in asks]
    halts = any(ask.kind not in ("question", "approval") for ask in asks)
    for at in reversed(range(len(entries))):
        entry = entries[at]
        if entry.kind == "question" and entry.text in titles:
            titles.remove(entry.text)
            marked[at] = replace(entry, asked=True)
        elif halts and entry is entries[-1] and entry.kind == "note" and entry.state in ("waiting", "unknown"):
            marked[at] = replace(entry, asked=True)
    return tuple(marked)


def _box(facts: RunFacts, asks: Sequence[Ask]) -> Box:
    status = facts.status
    if status is None or not facts.listens:
        return Box()
    if status not in TERMINAL and any(ask.kind in ("question", "approval", "halt") for ask in asks):
        return Box("steer", words.BOX_HALTED, second=True, only_if_typed=True)
    if facts.finished and facts.conversation:
        return Box("follow_up", "Ask something else…")
    if status in TERMINAL:
        return Box(None, "This run has ended and accepts no more messages.")
    if words.status(status, facts.step.wait) == words.YOUR_TURN:
        return Box("follow_up", "Your message…")
    if status == "halted":
        return Box("steer", words.BOX_HALTED, second=True)
    return Box("steer", "Steer the agent while it works…")


def call_in(events: Sequence[Event]) -> list[tuple[str, str]]:
    """Return the labelled input and outcome of the call that a journal record belongs to, given the record's events."""
    if len(events) > 1:
        return [(f"Result of {visible(event.name)}", _outcome(event)) for event in events]
    event = events[0]
    if event.resolution or event.kind == "emitted" or event.of not in ("model", "tool", "step"):
        return []
    arguments = [("Arguments", details((event.start or event).value))] if event.of == "tool" else []
    return [*arguments, ("Result", _outcome(event))] if event.is_outcome else arguments


def details(value: JsonValue) -> str:
    return written(value, _DETAILS)


class Transcript:
    """Builds the chat entries of a run as its journal grows, rebuilding only the entries that changed."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._read = 0
        self._entries_at: dict[int, tuple[Entry, ...]] = {}
        self._dirty: set[int] = set()
        self._input: tuple[JsonValue, Entry] | None = None
        self._agent, self._status = "agent", ""
        self._blocks: dict[str, Block] = {}
        self._chips: dict[_ChipId, Chip] = {}
        self._takeovers: dict[int, Entry] = {}
        self._failed: dict[tuple[int, int], int] = {}
        self._model_calls: dict[Call, int] = {}
        self._agent_texts: list[tuple[int, str]] = []

    def fill(self, record: Record) -> None:
        """Update the entries of an earlier record, now that its large values have been loaded."""
        self._history.fill(record)
        for event in self._history.events_at(record.seq):
            self._changed(event)

    def _changed(self, event: Event) -> None:
        self._dirty.add(event.seq)
        if event.call and event.of in ("tool", "step") and event.kind != "emitted":
            self._dirty.update(event.call.seqs)
        elif isinstance(event.record, Commit) and event.record.action == "fail":
            self._failed[event.turn] = event.seq
            earlier = takewhile(lambda other: other.turn[0] >= event.turn[0], reversed(self._history.events))
            self._dirty.update(other.seq for other in earlier if other.turn == event.turn)

    def entries(self, timeline: Timeline, facts: RunFacts) -> tuple[Entry, ...]:
        for event in self._history.events[self._read :]:
            self._changed(event)
        self._read = len(self._history.events)
        if (agent := visible(facts.agent or "agent")) != self._agent:
            self._agent = agent
            self._blocks.clear()
            self._chips.clear()
            self._takeovers.clear()
            self._dirty.update(self._history.records)
        if self._status != timeline.head.status:
            self._status = timeline.head.status
            self._dirty.update(self._failed.values())
        for block in timeline.blocks:
            if (before := self._blocks.get(block.id)) is not block:
                self._blocks[block.id] = block
                self._update_chips(block, before)
        first = self._first(facts.input)
        for seq in sorted(self._dirty):
            self._entries_at[seq] = tuple(self._entries(seq))
        self._dirty.clear()
        return (*first, *chain.from_iterable(self._entries_at.values()))

    def _first(self, value: JsonValue) -> tuple[Entry, ...]:
        if value is None:
            return ()
        if self._input is None or self._input[0] != value:
            self._input = value, Entry("0", 0, "person", YOU, "", written(value), attachments=_attachments(value))
        return (self._input[1],)

    def _update_chips(self, block: Block, before: Block | None) -> None:
        """Cache the call states and takeovers of a turn's timeline, and mark the affected chat entries as stale."""
        same = 0
        if before is not None and len(before.rows) == len(block.rows) == 1:
            # Skip the unchanged chips, of which a long turn has thousands.
            same = kept(before.rows[0].chips, block.rows[0].chips)
        chips = _chips(block, same)
        for at, chip in chips.items():
            if self._chips.get(at) != chip:
                self._chips[at] = chip
                self._dirty.add(at[2])
        for at in (_chips(before, same).keys() if before is not None else set[_ChipId]()) - chips.keys():
            del self._chips[at]
            self._dirty.add(at[2])
        for row in block.rows:
            if fence := row.takeover:
                seq, took = fence.seq, words.taken_over([row.holder])
                entry = Entry(f"{seq}.fence", seq, "note", row.holder, block.title, took, None, fence.text)
                if self._takeovers.get(seq) != entry:
                    self._takeovers[seq] = entry
                    self._dirty.add(seq)

    def _entries(self, seq: int) -> Iterator[Entry]:
        if (taken := self._takeovers.get(seq)) is not None:
            yield taken
        for number, event in enumerate(self._history.events_at(seq)):
            if event.of == "model" and event.is_outcome and not (event.hidden or event.resolution):
                yield replace(self._request(event), id=f"{seq}.{number}.model", past=event.turn in self._failed)
            if event.of == "model" and event.kind == "failed" and (cut := _spoken(event.value)):
                yield replace(self._entry(event, "agent", self._agent, cut, how="truncated"), id=f"{seq}.cut")
            if isinstance(event.record, Stopped) and event.record.text:
                stopped = self._entry(event, "agent", self._speaker(event), prose(event.record.text), how="stopped")
                yield replace(stopped, id=f"{seq}.cut")
            if not event.hidden and (entry := self._of(event)) is not None:
                entry = replace(entry, id=f"{entry.id}.{number}") if number else entry
                past = event.turn in self._failed and event.record.kind != "commit"
                yield replace(entry, past=True) if past else entry

    def _of(self, event: Event) -> Entry | None:
        match None if event.resolution else event.call:
            case Call(kind="input"):
                return self._message(event)
            case Call(kind="model") if event.error:
                return self._note(event, "error", sentence(event.error.message, 400))
            case Call(kind="model") if spoken := _spoken(event.value):
                self._swap_text(event, spoken)
                return self._entry(event, "agent", self._speaker(event), spoken)
            case Call(kind="tool") as call if event.kind == "started" or event.reuses:
                return self._tool(event, call)
            case Call(kind="step") as call if event.kind == "started" or call.start is None:
                return self._step(event, call)
            case _:
                return self._other(event)

    def _other(self, event: Event) -> Entry | None:
        match record := event.record:
            case Question():
                asks = "asks for approval" if key_of_approval(record.id) is not None else "asks"
                return self._entry(event, "question", self._speaker(event), prose(record.prompt), how=asks)
            case Answer() if key_of_approval(record.id) is None:
                return self._entry(event, "person", _sender(record.by), written(record.value), how="answer")
            case Answer():
                text = words.decision(record)
                text += f": {prose(record.reason)}" if record.reason else ""
                return self._entry(event, "person", _sender(record.by), text, how="approval")
            case Timer() if (chip := self._chip(event)) is not None and chip.kind == "timer":
                name = words.KINDS[chip.kind] + chip.name
                return self._note(event, "recorded", f"{name} · {words.overtaken(record.wake_at)}")
            case Timer():
                return self._note(event, "waiting", words.sleeps_until(record.wake_at))
            case QuestionClosed():
                asked = f"{chip.name} · " if (chip := self._chip(event)) else ""
                return self._note(event, "unanswered", asked + words.unanswered(record.at))
            case Resolution() if event.resolution:
                text = f"{visible(self._history.name_at(record.of))}: {words.resolved(record, 'says')}"
                evidence = f" · {sentence(record.evidence, 200)}" if record.evidence else ""
                return self._note(event, "recorded", text + evidence)
            case StepRuling():
                return self._note(event, "recorded", f"{visible(record.name)}: {words.override(record)}")
            case Stopped():
                return self._note(event, "recorded", words.stopped(record.by))
            case HistoryEdited():
                return self._note(event, "recorded", "the conversation was edited for the model by its history hook")
            case SagaFailed():
                text = f"{words.rollback(record.saga)} started after {words.in_short(record.cause)}"
                return self._note(event, "error", text)
            case SagaCompensated(error=error, skipped=None):
                text = f"compensation of {visible(self._history.name_at(record.of))}"
                text += f" failed: {words.in_short(error)}" if error else ""
                return self._note(event, "error" if error else "ran", text)
            case Pause(reason="halt"):
                return self._note(event, "unknown", "halted: resolve the unknown outcome of a call")
            case Pause(reason="parked"):
                return self._note(event, "waiting", words.halted(record.cause, 200))
            case Commit(action="fail"):
                over = record.retriable is False or self._status in ("failed", "cancelled", "aborted")
                return self._note(event, "error", words.failure(record, 200) + ("" if over else " · may be retried"))
            case Commit() if record.output is not None:
                return self._answered(event, record.output)
            case _:
                return None

    def _request(self, event: Event) -> Entry:
        usage = read_usage(event.usage)
        counts = [usage.tokens] if None in (usage.input, usage.output) else [usage.input, usage.output]
        tokens = " → ".join(f"{count:,.0f}" for count in counts if count is not None)
        note = words.joined(words.spent(tokens, usage.cost), words.duration(event.ms) if event.ms else "")
        note = words.source(event.call) or note
        entry = self._entry(event, "model", visible(event.name), note=note)
        where = entry.where
        if event.call and event.call.step is not None:  # one turn holds all the requests that are steps
            where = f"call {self._model_calls.setdefault(event.call, len(self._model_calls) + 1)}"
        return replace(entry, call=f"model, {where}", panel=Panel(self._history, event, event))

    def _message(self, event: Event) -> Entry | None:
        placed = event.record
        if event.name == PROMPT or not isinstance(placed, InputPlaced):
            is_run_input = self._input is not None and self._input[0] == event.value
            return None if is_run_input else self._entry(event, "person", YOU, written(event.value))
        if placed.mode == "follow_up":
            self._swap_text(event, "")  # the next answer is shown even if it equals the last one
        read = "read" if placed.before else words.input_note(placed.mode, "placed", placed.iteration, event.position)
        how = placed.mode.replace("_", "-")
        entry = self._entry(event, "person", _sender(placed.by), written(event.value), how=how, note=read)
        return replace(entry, attachments=_attachments(event.value))

    def _tool(self, event: Event, call: Call) -> Entry | None:
        start = event.start or event
        ends = (other for other in reversed(call.events) if other.start is start and other.is_outcome)
        end = event.reuses or next((other for other in ends if other.kind != "unknown" and not other.reuses), None)
        returned = end is not None and end.kind == "returned"
        if end and returned and event.name == FINAL_ANSWER and not event.reuses:
            return self._answered(event, end.value)
        error = end.error if end and end.kind != "interrupted" else None
        entry = self._call_entry(event, visible(event.name), "unknown", error)
        if entry.note == words.REPLAYED_NOT_RUN_AGAIN:  # a replay does not make the outcome known
            entry = replace(entry, state="interrupted", note=words.NOT_RUN_AGAIN)
        line = words.call(event.name, start.value)
        line += f" → {words.brief(end.value)}" if end and returned else ""
        ms = (end.ms or None) if end and entry.state == "replayed" else entry.ms
        return self._with_panel(replace(entry, arguments=details(start.value), call=line, ms=ms), start, end)

    def _step(self, event: Event, call: Call) -> Entry:
        end = next((other for other in reversed(call.events) if other.is_outcome and not other.resolution), None)
        name = visible(event.name)
        entry = self._call_entry(event, f"step {name}", "recorded", end and end.error)
        line = f"{name} → {words.brief(end.value)}" if end and not end.error else name
        return self._with_panel(replace(entry, call=line), event, end)

    def _call_entry(self, event: Event, who: str, state: State, error: ErrorInfo | None) -> Entry:
        """Build the chat entry of a tool call or step. Its state comes from the timeline, or else from `state`."""
        chip = self._chip(event)
        lines = (error and sentence(f"{error.type}: {error.message}", 300), error and chip and chip.where)
        entry = replace(self._entry(event, "call", who), state=state, error="\n".join(filter(None, lines)) or None)
        if chip is None:
            return entry
        return replace(entry, state=chip.state, note=chip.note, declared=chip.declared, child=chip.child, ms=chip.ms)

    def _with_panel(self, entry: Entry, start: Event, end: Event | None) -> Entry:
        """Add a call's outcome and panel. The panel starts open if the call made something for the user to look at."""
        entry = replace(entry, panel=Panel(self._history, start, end))
        if end is None:
            return entry
        opens = bool(end.shown or has_picture(end.value))
        return replace(entry, result=_outcome(end), printed=len(end.printed.splitlines()) or None, opens=opens)

    def _answered(self, event: Event, output: JsonValue) -> Entry | None:
        previous = self._swap_text(event, answer := written(output))
        if previous is not None and _same(previous, answer):
            return None
        return replace(self._entry(event, "agent", self._speaker(event), answer), attachments=_attachments(output))

    def _speaker(self, event: Event) -> str:
        """Return the name of the agent that is active at `event`. Defaults to the run's own agent."""
        agents = self._history.agents
        at = bisect_left(agents, event.seq + 1, key=itemgetter(0))
        return visible(agents[at - 1][1]) if at else self._agent

    def _swap_text(self, event: Event, text: str) -> str | None:
        """Store `text` as the agent's message at `event`, and return the agent's previous message, if any."""
        texts = self._agent_texts
        at = bisect_left(texts, event.seq, key=itemgetter(0))
        if at < len(texts) and texts[at][0] == event.seq:
            texts[at] = (event.seq, text)
        else:
            texts.insert(at, (event.seq, text))
        return texts[at - 1][1] if at else None

    def _chip(self, event: Event) -> Chip | None:
        return self._chips.get((*event.turn, event.seq))

    def _note(self, event: Event, state: State, text: str) -> Entry:
        return replace(self._entry(event, "note", "", text), state=state)

    def _entry(
        self, event: Event, kind: EntryKind, who: str, text: str = "", *, how: str = "", note: str = ""
    ) -> Entry:
        where = words.joined(_turn_title(*event.turn), how)
        return Entry(str(event.seq), event.seq, kind, who, where, text, note=note)


def _attachments(value: JsonValue) -> str | None:
    return values.render_parts(value, values.SAVED) or None


def _turn_title(iteration: int, attempt: int) -> str:
    return f"turn {iteration + 1}" + (f" · attempt {attempt}" if attempt > 1 else "")


def _sender(by: str | None) -> str:
    return YOU if by is None else visible(by, 60)


def _chips(block: Block, start: int) -> dict[_ChipId, Chip]:
    """Index the chips (call boxes) of a turn by record, skipping the first `start` of each row. The newest row wins."""
    return {
        (block.iteration, block.attempt, seq): chip
        for row in block.rows
        for chip in row.chips[start:]
        for seq in (chip.began, chip.seq)
        if seq is not None
    }


def _spoken(response: JsonValue) -> str:
    text = response.get("text") if isinstance(response, dict) and not is_blob(response) else response
    return "" if text is None else written(text)


def _same(text: str, answer: str) -> bool:
    if text == answer:
        return True
    try:
        return bool(from_json(text) == from_json(answer))
    except ValueError:
        return False


def _outcome(end: Event) -> str:
    if end.error is None:
        return details(end.value)
    return prose(end.error.message, _DETAILS) if end.kind == "interrupted" else _raised(end.error)


def outcome_line(record: Record | None) -> str:
    """Summarize a step's outcome on one line."""
    if record is None:
        return "no result is recorded"
    _, value, error = outcome_in(record)
    if error:
        return f"raised {sentence(_raised(error), _DETAILS)}"
    return f"returned {words.brief(value, _DETAILS)}"


def _raised(error: ErrorInfo) -> str:
    return prose(f"{error.type}: {error.message}", _DETAILS)


@dataclass(slots=True)
class _PartialText:
    of: Preview
    text: str
    reached: int


@dataclass(slots=True)
class Drafts:
    """Collects a run's model responses while they stream. Records and text chunks may arrive in any order."""

    _listener: Listener = field(default_factory=Listener)
    _texts: dict[str, _PartialText] = field(default_factory=dict[str, _PartialText])
    _early: list[Preview] = field(default_factory=list[Preview])

    def recorded(self, record: Record) -> bool:
        """Track a journal record. Return whether the streaming responses changed."""
        self._listener.recorded(record)
        kept = {id_: draft for id_, draft in self._texts.items() if self._listener.accepts(draft.of)}
        gone, self._texts = len(kept) < len(self._texts), kept
        early, self._early = self._early, []
        return sum([self.receive(preview) for preview in early]) > 0 or gone

    def receive(self, preview: Preview) -> bool:
        """Add a chunk of streamed text. Return whether the streaming responses changed."""
        if self._listener.outruns(preview):
            self._early = [*self._early[-200:], preview]  # its claim has not arrived yet
            return False
        if not self._listener.accepts(preview):
            return False
        draft = self._texts.get(id_ := f"{preview.step}/{preview.name}" if preview.name else preview.step)
        if draft is None or (draft.of.holder, draft.of.request) != (preview.holder, preview.request):
            draft = self._texts[id_] = _PartialText(preview, "", 0)
        if preview.at < draft.reached:
            return False
        gap = GAP if preview.at > draft.reached else ""
        draft.text = (draft.text + gap + preview.text)[-LONGEST:]
        draft.reached = preview.at + len(preview.text)
        return True

    def shown(self) -> tuple[Draft, ...]:
        return tuple(
            Draft(step, _where(held.of), prose(held.text, LONGEST)) for step, held in sorted(self._texts.items())
        )


def _where(piece: Preview) -> str:
    return f"{visible(piece.name) if piece.name else _turn_title(piece.iteration, piece.attempt)} · live"
