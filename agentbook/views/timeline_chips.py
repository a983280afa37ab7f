"""Builds the chips of a timeline: the boxes that show the state of each call, step, input or wait for each holder."""

from __future__ import annotations

import shlex
from bisect import bisect_left, insort
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Literal

from pydantic import JsonValue
from pydantic_core import to_json

from agentbook.history.calls import Call, Event
from agentbook.ids import root_of
from agentbook.journal.approval_requests import key_of_approval
from agentbook.journal.error_locations import place_in_user_code
from agentbook.journal.records import (
    Answer,
    FailedRequest,
    Question,
    QuestionClosed,
    Resolution,
    SagaCompensated,
    SagaFailed,
    StepRuling,
    StepSkipped,
    Timer,
    TimerFired,
)
from agentbook.models.model import RECORDED
from agentbook.views import words
from agentbook.views.timeline_lanes import Lane
from agentbook.views.timeline_types import Chip, ChipKind, Column
from agentbook.views.untrusted_text import sentence, visible
from agentbook.views.words import State, instant

SlotKind = Literal[
    "call", "request", "earlier", "input", "step", "timer", "fired", "question", "saga", "resolution", "ruling"
]
SlotId = tuple[SlotKind, int | str]
Order = tuple[int, ...]
"""The sort key of a timeline column: the call's position, or for a named step the place of its first record."""

ORDER = attrgetter("order")

_FIRED = "fired: the code continued from here"
_QUOTED = 60
"""The number of characters of a question that the timeline shows."""


class Visit:
    """One cell of a turn's timeline grid, in which each row is a holder and each column is a call.

    Attributes:
        own: the events that this holder recorded in the column.
        before: the events that earlier holders had recorded there.
        reached: whether the holder got as far as this column.
        cursor: whether the holder's replay cursor is at this column.
        call: the name of the call that the live holder reports here.
        first: whether the cursor is here and the holder has executed nothing yet.
    """

    def __init__(
        self, lane: Lane, slot: Slot, column: int, *, reached: bool, cursor: bool, call: str | None, first: bool
    ) -> None:
        self.lane, self.slot, self.column = lane, slot, column
        self.reached, self.cursor, self.call, self.first = reached, cursor, call, first
        self.own = [event for event in slot.events if event.claim == lane.claim]
        self.before = [event for event in slot.events if event.seq < lane.seq and event.claim != lane.claim]
        self.events = [*self.before, *self.own]

    def as_replayed(self, replayed: Chip) -> Chip | None:
        """Show an earlier holder's result in this holder's row, as replayed or not reached. Return None to hide it."""
        if self.lane.in_place:
            return None
        if self.reached:
            return replayed
        if not self.lane.live:
            return None
        # Replaying a named step writes no record, so the journal cannot show whether it has happened yet.
        note = "recorded, replayed when called" if self.slot.kind == "step" else "recorded, not reached yet"
        return replace(replayed, state="next", note=note, cursor=self.cursor)


def _start(events: Sequence[Event]) -> Event | None:
    return next((event for event in reversed(events) if event.kind == "started"), None)


def _result(events: Sequence[Event]) -> Event | None:
    return next((event for event in reversed(events) if event.is_outcome and event.position is not None), None)


def _resolution(events: Sequence[Event]) -> Resolution | None:
    return next((event.resolution for event in reversed(events) if event.resolution), None)


@dataclass(slots=True)
class Slot:
    """A timeline column, with the events that belong to it. Its index is assigned when the grid is built.

    Attributes:
        chips: each claim's cached chip, with the inputs from which it was built.
        overtaken: whether a timer's task continued before the deadline, which makes the timer a timeout.
    """

    kind: SlotKind
    order: Order
    label: str
    position: int | None = None
    events: list[Event] = field(default_factory=list[Event])
    chips: dict[str, tuple[object, Chip | None]] = field(default_factory=dict[str, "tuple[object, Chip | None]"])
    overtaken: bool = False
    column: Column = field(init=False)

    def __post_init__(self) -> None:
        self.column = Column(self.label, self.position)


@dataclass(slots=True)
class Slots:
    """The columns of a turn's timeline grid, one per call, input or wait, updated as events arrive.

    `written` maps each claim to the columns in which that claim has a record, and `reached` to the rightmost of them.
    """

    reached: dict[str, Order] = field(default_factory=dict[str, Order])
    written: dict[str, set[Order]] = field(default_factory=dict[str, set[Order]])
    _places: list[Slot] = field(default_factory=list[Slot])
    _same: int = 0  # the number of leading columns that have not changed since the last build
    _cursor: int = 0  # the index of the cursor in the last build
    _table: dict[SlotId, Slot] = field(default_factory=dict[SlotId, Slot])
    _of_record: dict[int, Slot] = field(default_factory=dict[int, Slot])
    _timers: dict[str, Timer] = field(default_factory=dict[str, Timer])  # those that may be overtaken, by name
    _edge: int = 0

    def add(self, event: Event) -> None:
        is_request = event.kind == "started" or (event.of == "step" and event.kind == "returned")
        if is_request and event.call and event.of in ("step", "question", "sleep") and not event.resolution:
            self._overtake(event, event.call)
        # An emitted piece, a resolution or an unknown outcome goes into the column of the call's start.
        is_unplaced = event.position is None and event.of in ("model", "tool")
        follows = event.resolution or event.kind == "emitted" or is_unplaced
        slot = self._of_record.get(event.start.seq) if follows and event.start else None
        if slot is None:
            if (follows and not event.resolution) or (slot_id := _slot_id(event)) is None:
                return
            if (slot := self._table.get(slot_id)) is None:
                slot = self._table[slot_id] = _new(slot_id, event, self._edge, len(self._table))
                insort(self._places, slot, key=ORDER)
        slot.events.append(event)
        self._same = min(self._same, self._place(slot.order))
        self._of_record[event.seq] = slot
        self.written.setdefault(event.claim, set()).add(slot.order)
        self.reached[event.claim] = max(slot.order, self.reached.get(event.claim, slot.order))
        if slot.position is not None:
            self._edge = max(self._edge, slot.position + 1)

    def _overtake(self, event: Event, call: Call) -> None:
        """Label a timer as a timeout, not a sleep, if its task makes another call before the deadline."""
        for name, timer in list(self._timers.items()):
            if event.at >= timer.wake_at:
                del self._timers[name]
            elif (call.branch, event.name.rpartition("/")[0]) == (tuple(timer.branch), name.rpartition("/")[0]):
                del self._timers[name]
                slot = self._table["timer", name]
                slot.overtaken, slot.column = True, Column("timer", None)
                self._same = min(self._same, self._place(slot.order))
        if isinstance(event.record, Timer):
            self._timers[event.name] = event.record

    def shown(self, cursor: int | None) -> tuple[list[Slot], int]:
        """Return the columns in order, and the number of leading ones that have not changed since the last call.

        The position `cursor` gets a column even if nothing is recorded there.
        """
        places = self._places.copy()
        at = len(places) if cursor is None else self._place((cursor, 1, 0))
        same = min(self._same, self._cursor, at)
        self._same, self._cursor = len(places), at
        if cursor is not None and ("call", cursor) not in self._table:
            places.insert(at, Slot("call", (cursor, 1, 0), f"position {cursor}", cursor))
        return places, same

    def _place(self, order: Order) -> int:
        return bisect_left(self._places, order, key=ORDER)


def _slot_id(event: Event) -> SlotId | None:
    match event.record, event.call:
        case StepSkipped(), _:
            return "ruling", event.seq
        case Resolution(of=seq), _ if event.resolution:
            return "resolution", seq
        case _, Call(kind="model") if event.error and not event.start:
            return "request", event.seq
        case _, Call(kind="model" | "tool"):
            if event.start and not event.reuses and event.start.record.attempt != event.record.attempt:
                return "earlier", event.start.seq
            return "call", event.position or 0
        case _, Call(kind="input", key=key):
            return "input", key
        case _, Call(kind="step" | "question" as kind):
            return kind, event.name
        case _, Call(kind="sleep"):
            return "timer", event.name
        case TimerFired(), _:
            return "fired", event.seq
        case SagaFailed(saga=name), _:
            return "saga", -1 if name is None else name
        case SagaCompensated(of=seq), _:
            return "saga", seq
        case StepRuling(), _:
            return "ruling", event.seq
        case _:
            return None


def _new(slot_id: SlotId, event: Event, edge: int, number: int) -> Slot:
    kind, name = slot_id
    position = event.position or 0
    match kind:
        case "call":
            return Slot(kind, (position, 1, 0), f"position {position}", position)
        case "request" | "input":
            return Slot(kind, (position, 0, event.seq), "failed request" if kind == "request" else "input")
        case "earlier":
            return Slot(kind, (-1, 0, event.seq), "earlier attempt")
        case "timer" | "fired" | "saga":
            return Slot(kind, (edge, 0, event.seq), {"timer": "sleep", "fired": "timer", "saga": "rollback"}[kind])
        case "step" | "question" | "resolution" | "ruling":
            label = {"step": f"step {visible(str(name), 24)}", "ruling": "override"}.get(kind, kind)
            return Slot(kind, (edge, 0, event.seq, number), label)  # the steps of a group share their sequence


def chip_of(visit: Visit) -> Chip | None:
    """Return the chip (the box for one call) in a holder's row, or None if the holder did not reach the column."""
    if visit.slot.kind in ("call", "earlier"):
        if visit.own:
            return _with_source(visit, _own_call(visit))
        return _foreign_call(visit) if visit.before else _unrecorded(visit) if visit.cursor else None
    if visit.slot.kind == "step":
        if visit.own:
            return _with_source(visit, _own_step(visit))
        return _foreign_step(visit) if visit.before else None
    return _failed_request(visit) if visit.slot.kind == "request" else _fact_chip(visit)


def _with_source(visit: Visit, chip: Chip) -> Chip:
    """Keep a chip from saying that a call ran if a fork supplied its outcome."""
    if not (source := words.source(visit.own[-1].call)):
        return chip
    if chip.state in ("ran", "reran"):
        return replace(chip, state="recorded", note=f"{source} · not run", ms=None)
    return replace(chip, note=f"{source} · {chip.note}", ms=None)


def _failed_request(visit: Visit) -> Chip | None:
    if not visit.own or (error := (event := visit.own[-1]).error) is None:
        return None
    again = event.record.again if isinstance(event.record, FailedRequest) else None
    note = sentence(error.message, 200)
    note += f" · next request at {instant(visible(again, 40))}" if again else ""
    return Chip(visit.column, "model", visible(event.name), None, "error", note, event.seq, ms=event.ms)


def _unrecorded(visit: Visit) -> Chip:
    name = words.NEXT_CALL if visit.call is None else visible(visit.call)
    note = "running, first live call" if visit.first else "running"
    kind = "model" if visit.call == "model" else "tool"
    return Chip(visit.column, kind, name, None, "running", note, None, cursor=True)


def _call(visit: Visit, state: State, note: str, seq: int, ms: float | None = None) -> Chip:
    events = visit.events
    last, result = events[-1], _result(events)
    start = _start(events) or last.start
    if last.of == "model":
        name = f"model{RECORDED}" if last.name.endswith(RECORDED) else "model"
        return Chip(visit.column, "model", name, None, state, note, seq, ms=ms, cursor=visit.cursor)
    if start is None or (call := start.call) is None:
        return Chip(visit.column, "tool", "tool", None, state, note, seq, ms=ms, cursor=visit.cursor)
    declared = None if call.child or _no_such_tool(result) else start.replay
    result = last if last.resolution and last.kind == "returned" else result and (result.reuses or result)
    return Chip(
        visit.column, "agent" if call.child else "tool", visible(start.name), declared, state, note, seq, ms=ms,
        cursor=visit.cursor, began=None if start.seq == seq else start.seq, key=visible(call.key, 700),
        child=call.child and visible(call.child, 700), call=words.call(start.name, start.value),
        result=_brief(result), where=_where(result) if state == "error" else None,
        since=max(start.at, visit.lane.claimed_at) if state == "running" else None,
    )  # fmt: skip


def _brief(end: Event | None) -> str | None:
    return words.brief(end.value) if end and end.kind == "returned" and end.value is not None else None


def _where(end: Event | None) -> str | None:
    place = place_in_user_code(end.error) if end and end.error else None
    return place and sentence(place, 200)


def _no_such_tool(result: Event | None) -> bool:
    error = result.error if result and not result.reuses else None
    return error is not None and error.type == "LookupError" and error.message.startswith("Unknown tool ")


def _stated(resolution: Resolution, verb: str) -> tuple[State, str]:
    return "error" if resolution.outcome == "failed" else "recorded", words.resolved(resolution, verb)


def _own_call(visit: Visit) -> Chip:
    newest = next((event for event in reversed(visit.own) if event.kind != "emitted"), visit.own[-1])
    if newest.resolution:
        return _call(visit, *_stated(newest.resolution, "says"), newest.seq)
    if newest.kind == "unknown" and newest.error:
        return _call(visit, "unknown", words.failed(newest.error, newest.kind), newest.seq)
    if newest.is_outcome:
        state, note = _ended(visit, newest)
        return _call(visit, state, note, newest.seq, ms=newest.ms if state in ("ran", "reran", "error") else None)
    if visit.lane.live:
        note = _running_again(visit, begun) if (begun := _start(visit.before)) else "running"
        return _call(visit, "running", note + _emitted(visit), newest.seq)
    if visit.lane.asleep and newest.replay == "safe":  # the tool waits for an answer or sleeps
        return _call(visit, "waiting", "waiting" + _emitted(visit), newest.seq)
    return _call(visit, "unknown", _no_result(visit), newest.seq)


def _ended(visit: Visit, result: Event) -> tuple[State, str]:
    start, resolution, took = result.start, _resolution(visit.events), words.duration(result.ms or 0.0)
    unsafe, by_another = start is not None and start.replay == "unsafe", start and start.claim != result.claim
    if result.reuses:
        return "replayed", f"reused from attempt {result.reuses.record.attempt}"
    if result.kind == "interrupted":
        if visit.slot.kind == "earlier" and not unsafe:
            return "recorded", "closed: its attempt has ended"
        cancelled = result.error and result.error.message == "cancelled"
        note = "may have happened: interrupted by cancellation" if cancelled else words.NOT_RUN_AGAIN
        partial = words.emitted(len(result.value) if isinstance(result.value, list) else 0)
        return "interrupted", note + (partial and f"{partial} kept")
    if resolution is not None and resolution.outcome != "did_not_happen":
        return _stated(resolution, "said")
    if unsafe and by_another:  # only a reconciler can know the outcome of another holder's unsafe call
        return ("error", "reconciled: it failed") if result.error else ("recorded", "reconciled: it happened")
    if result.error is not None:
        return "error", words.failed(result.error)
    if resolution is not None:
        return "reran", f"ran again: it had not happened · {took}"
    if by_another and (_child(result) or visit.lane.in_place):
        return "ran", f"continued · {took}"
    if _start(visit.before):
        return "reran", f"ran again after an error · {took}" if unsafe else f"ran again (safe) · {took}"
    return "ran", f"ran · {took}"


def _foreign_call(visit: Visit) -> Chip | None:
    if result := _result(visit.before):
        note = "replayed · 0 requests" if result.of == "model" else "replayed"
        if result.error and not result.reuses:
            error = f"replayed error · {words.in_short(result.error)}"
            note = words.REPLAYED_NOT_RUN_AGAIN if result.kind == "interrupted" else error
        return visit.as_replayed(_call(visit, "replayed", note, result.seq))
    if (start := _start(visit.before)) is None:
        return None
    resolution = _resolution([event for event in visit.before if event.seq > start.seq])
    if resolution and resolution.outcome != "did_not_happen":
        return visit.as_replayed(_call(visit, "replayed", f"replayed: {words.resolved(resolution)}", resolution.seq))
    if visit.lane.halted:
        return _call(visit, "unknown", _no_result(visit), start.seq)
    if not visit.lane.live:
        return None
    if not visit.cursor:
        return _call(visit, "next", "started earlier, no result", start.seq)
    if start.replay == "unsafe" and not _child(start) and not resolution:
        # The holder is about to close the call or to halt: only a safe call runs again merely because it is open.
        return _call(visit, "unknown", words.NOT_RUN_AGAIN, start.seq)
    return _call(visit, "running", _running_again(visit, start), start.seq)


def _child(event: Event | None) -> str | None:
    return event.call.child if event and event.call else None


def _running_again(visit: Visit, start: Event) -> str:
    return "continuing" if _child(start) or visit.lane.in_place else "running again"


def _no_result(visit: Visit) -> str:
    return "started, no result" + (": resolve its outcome" if visit.lane.halted else "") + _emitted(visit)


def _emitted(visit: Visit) -> str:
    return words.emitted(sum(event.kind == "emitted" for event in visit.own))


def _own_step(visit: Visit) -> Chip:
    event = visit.own[-1]
    if event.resolution:
        return _step(visit, *_stated(event.resolution, "says"))
    if event.error:
        return _step(visit, "unknown" if event.kind == "unknown" else "error", words.failed(event.error, event.kind))
    if event.kind == "returned":
        tried = any(
            not earlier.resolution and (earlier.error or (earlier.replay and not _child(earlier)))
            for earlier in visit.before
        )
        return _step(visit, "reran" if tried else "ran", f"{'ran again' if tried else 'ran'} · result recorded")
    if visit.lane.live:
        return _step(visit, "running", "running again" if visit.before else "running")
    if _child(event):
        return _step(visit, "waiting" if visit.lane.asleep else "recorded", "started · see the sub-agent's run")
    return _step(visit, "unknown", _no_result(visit))


def _foreign_step(visit: Visit) -> Chip | None:
    event = visit.before[-1]
    if event.resolution:
        note = f"replayed: {words.resolved(event.resolution)}"
        return visit.as_replayed(_step(visit, "replayed", note)) if event.is_outcome else None
    if event.kind == "returned":
        if (removed := visit.lane.history.removed.get(event.name)) is not None and removed <= visit.lane.claimed_at:
            return None  # the code no longer calls the step, so it is not replayed
        return visit.as_replayed(_step(visit, "replayed", "replayed"))
    if event.kind == "started" and _child(event):
        return _step(visit, "running", "continuing") if visit.lane.live else None
    return _step(visit, "unknown", _no_result(visit)) if visit.lane.halted else None


def _step(visit: Visit, state: State, note: str) -> Chip:
    event, start = (visit.own or visit.before)[-1], _start(visit.events)
    if event.call and event.call.saga == event.name and event.kind == "returned":
        state = "recorded" if visit.own else state
        note = "completed, can no longer be rolled back"
        return Chip(visit.column, "saga", f"saga {visible(event.name, 60)}", None, state, note, event.seq)
    child, end = _child(start), None if event.resolution else event
    return Chip(
        visit.column, "agent" if child else "step", visible(event.name),
        None if child else start.replay if start else "safe", state, note, event.seq,
        began=start.seq if start and start is not event else None, child=child and visible(child, 700),
        result=_brief(end), where=_where(end), since=event.at if state == "running" else None,
    )  # fmt: skip


def _fact_chip(visit: Visit) -> Chip | None:
    if visit.lane.facts.in_cell and visit.lane.live and isinstance(asks := visit.slot.events[-1].record, Question):
        name, command = _quoted(asks.prompt), _how_to_answer(asks)
        return Chip(visit.column, "question", name, None, "waiting", words.NEEDS_ANSWER, asks.seq, command=command)
    met = visit.own or (visit.before if visit.slot.kind != "ruling" else ())
    if not met:
        return None
    event = met[-1]
    kind, name, state, note = _fact(visit, event)
    if not visit.own:
        note = "replayed: timed out without an answer" if state == "unanswered" else "replayed"
        return visit.as_replayed(Chip(visit.column, kind, name, None, "replayed", note, event.seq))
    asks = event.record if note == words.NEEDS_ANSWER and isinstance(event.record, Question) else None
    return Chip(visit.column, kind, name, None, state, note, event.seq, command=asks and _how_to_answer(asks))


def _fact(visit: Visit, event: Event) -> tuple[ChipKind, str, State, str]:
    waiting: State = "waiting" if visit.lane.asleep else "recorded"
    start = _start(visit.events)
    prompt = _quoted(start.value) if start else visible(event.name)
    match record := event.record:
        case Timer() if visit.slot.overtaken or record.limit:
            return "timer", visible(record.name, 60), "recorded", words.overtaken(record.wake_at)
        case Timer():
            return "wait", f"sleep {visible(record.name, 60)}", waiting, f"until {instant(visible(record.wake_at, 40))}"
        case TimerFired(name=str() as name):
            note = f"ended at {instant(visible(str(start.value), 40))}" if start else _FIRED
            return "wait", f"sleep {visible(name, 60)}", "recorded", note
        case TimerFired():
            return "timer", "in user code", "recorded", _FIRED
        case StepSkipped():
            return "step", visible(record.name), "recorded", f"skipped: {words.source(event.call)}"
        case StepRuling():
            return "step", visible(record.name), "recorded", words.override(record)
        case Question():
            is_open = visit.lane.asleep and not visit.lane.over and visit.slot.events[-1] is event
            return "question", prompt, waiting, words.NEEDS_ANSWER if is_open else "asked"
        case Answer():
            by = f" by {visible(record.by, 30)}" if record.by else ""
            by = f" ({words.source(event.call)})" if record.source else by
            decision = words.decision(record)
            note = decision + by if key_of_approval(record.id) else f"answered{by}: {_quoted(record.value)}"
            return "question", prompt, "recorded", note
        case QuestionClosed():
            return "question", prompt, "unanswered", words.unanswered(record.at)
        case SagaFailed():
            return "saga", words.rollback(record.saga), "recorded", f"started after {words.in_short(record.cause)}"
        case SagaCompensated(error=error):
            name = f"compensate {visible(visit.lane.history.name_at(record.of))}"
            if record.skipped:
                return "saga", name, "recorded", "skipped: the call was not executed"
            return ("saga", name, "error", words.failed(error)) if error else ("saga", name, "ran", "compensated")
        case Resolution():
            return "saga", visible(visit.lane.history.name_at(record.of)), "recorded", words.resolved(record, "says")
        case _:
            return "input", f"{visible(event.name, 20)} {_quoted(event.value)}", "recorded", "read"


def _quoted(value: JsonValue) -> str:
    text = value if isinstance(value, str) else to_json(value).decode("utf-8", "replace")
    return f"“{sentence(text, _QUOTED)}”"


def _how_to_answer(question: Question) -> str:
    key = key_of_approval(question.id)
    if key is not None and len(question.prompt) > _QUOTED:
        return "agentbook pending"  # which shows the arguments that the chip leaves out, and then the command
    words = ["answer", root_of(question.run), question.id] if key is None else ["approve", root_of(question.run), key]
    return visible(shlex.join(["agentbook", *words]) + (" VALUE" if key is None else ""), 400)
