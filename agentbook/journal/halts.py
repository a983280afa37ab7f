"""Halts: calls that may or may not have happened, and stop their run until a person says which.

A call is a tool call of a turn, or a named step. What a person says becomes a record in `resolutions.py`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from agentbook.errors import ResumeHalt
from agentbook.ids import outside_key
from agentbook.journal.fold import DIED as DIED
from agentbook.journal.fold import Fold, NamedStep, PastCall
from agentbook.journal.records import Pause, StepAttempt, ToolIntent

Call = PastCall | NamedStep

_SHOWN = 500
"""Characters of the reason that a pause holds for each call."""


@dataclass(frozen=True, slots=True)
class Halted:
    """A call that halts its run.

    Attributes:
        call: what the journal holds of it.
        why: why its outcome is unknown.
        input: what it was called with, where the journal does not hold it.
    """

    call: Call
    why: str = DIED
    input: object = None

    @property
    def subject(self) -> str:
        return key_of(self.call)


def start_of(call: Call) -> ToolIntent | StepAttempt:
    """Return the record that was written before a call started."""
    start = call.intent if isinstance(call, PastCall) else call.marker
    assert start is not None, "a call that was started has an intent or a marker"
    return start


def started_calls(fold: Fold) -> list[PastCall]:
    """Return the tool calls that a person may have to resolve, in the order in which they were started."""
    return [call for _, call in sorted((fold.unknown_calls | fold.intents).items())]


def key_of(call: Call) -> str:
    if isinstance(call, NamedStep):
        return call.key
    assert call.intent is not None, "a call that was started has an intent"
    return call.intent.key


def pause_cause(halted: Sequence[Halted]) -> str:
    """Return the text that a pause holds of its halted calls, one line for each."""
    return cause_of_halts([unpaused_halt(each, brief=True) for each in halted])


def cause_of_halts(signals: Sequence[ResumeHalt]) -> str:
    """Return the same from their signals."""
    return "\n".join(_sentence(each.name, each.subject) + _line(each.cause) for each in signals)


def halt_pause(fold: Fold) -> Pause | None:
    """Return the pause by which the newest claim halted, whatever was resolved since; None if it ended otherwise."""
    closed = fold.closed_by
    return closed if isinstance(closed, Pause) and closed.reason == "halt" else None


def open_halts(fold: Fold, pause: Pause | None = None) -> list[ResumeHalt]:
    """Return the unresolved calls that halt the step now, in order; or that halt a run above it, given its `pause`."""
    pause = pause or halt_pause(fold)
    return [] if pause is None else [halt_signal(pause, call, fold.book) for call in _open(fold, pause)]


def halt_signal(pause: Pause, call: Call, book: str) -> ResumeHalt:
    """Return the signal of a halted call whose pause is stored; `book` is its fold's."""
    beginning = _sentence(_name(call), key_of(call))
    lines = (pause.cause or "").splitlines()
    why = next((line.removeprefix(beginning) for line in lines if line.startswith(beginning)), "")
    return _signal(pause.run, Halted(call, why), pause.seq, book)


def unpaused_halt(halted: Halted, *, brief: bool = False, book: str = "") -> ResumeHalt:
    """Return the signal of a halted call that no pause stands for: in a cell, whose claim goes on, or not yet.

    Args:
        brief: say why in one line, as a pause does.
        book: its fold's, where a person gets the signal.
    """
    return _signal(start_of(halted.call).run, replace(halted, why=_line(halted.why)) if brief else halted, 0, book)


def _signal(run: str, halted: Halted, seq: int, book: str) -> ResumeHalt:
    call, start = halted.call, start_of(halted.call)
    tool = isinstance(call, PastCall)
    return ResumeHalt(
        run,
        halted.subject,
        _name(call),
        halted.why,
        input=start.input if isinstance(start, ToolIntent) or start.role is not None else halted.input,
        attempted_at=start.at,
        partial=tuple(call.partial) if tool else (),
        seq=seq,
        key=outside_key(book, halted.subject),
    )


def _name(call: Call) -> str:
    """Return what people call it: a step that is a tool has the tool's name."""
    start = start_of(call)
    role = None if isinstance(start, ToolIntent) else start.role
    return role.name if role is not None and role.kind == "tool" else start.name


def _open(fold: Fold, pause: Pause) -> Iterator[Call]:
    calls: dict[str, PastCall] = {}
    for call in started_calls(fold):
        assert call.intent is not None, "a call that was started has an intent"
        if call.outcome_unknown:
            calls[call.intent.key] = call
        elif call.resolution is not None:
            calls.pop(call.intent.key, None)  # a resolution holds for the call's earlier starts too
    yield from (call for key, call in calls.items() if key in pause.subjects)
    for step in fold.facts.steps.values():
        if step.outcome_unknown and step.key in pause.subjects:
            yield step


def _sentence(name: str, key: str) -> str:
    # A step's name may be any text; a pause says one line for each call.
    return f"{' '.join(name.split())} may or may not have happened ({' '.join(key.split())}): "


def _line(why: str) -> str:
    return " ".join(why.split())[:_SHOWN]
