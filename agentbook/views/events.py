"""Translates a run's records into the events of `run.stream()`, without I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Literal

from agentbook.base.notices import one_message, printable
from agentbook.durable.journal.approval_requests import prompt_of
from agentbook.durable.journal.records import (
    Answer,
    Claim,
    Commit,
    ErrorInfo,
    FailedRequest,
    InputPlaced,
    Pause,
    Question,
    QuestionClosed,
    Record,
    Resolution,
    SagaCompensated,
    SagaFailed,
    Stopped,
    TimerFired,
)
from agentbook.history.calls import Call, Event
from agentbook.history.run_history import History

Kind = Literal[
    "turn_started",
    "token",
    "model_failed",
    "model_ended",
    "tool_started",
    "tool_emitted",
    "tool_ended",
    "step_started",
    "step_ended",
    "input_placed",
    "question",
    "answer",
    "unanswered",
    "timer_fired",
    "resolved",
    "rolling_back",
    "undone",
    "fenced",
    "stopped",
    "paused",
    "turn_ended",
    "finished",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamEvent:
    """An event in the stream of a run. The meaning of `name`, `text` and `value` depends on `kind`.

    ======================================= ==================== ========================= =====================
    kind                                    name                 text                      value
    ======================================= ==================== ========================= =====================
    turn_started                            the holder
    token                                   the named step       a chunk of streamed text  the same, unescaped
    model_failed                            the model            time of the next request  a truncated response
    model_ended                             the model            the complete text         the response
    tool_started, tool_emitted, tool_ended  the tool             why it was interrupted    input, chunk, output
    step_started, step_ended                the step                                       the return value
    input_placed                            the mode                                       the message
    question, answer                        the question's id    the prompt                the answer
    unanswered                              the question's id    when it timed out
    timer_fired                             the sleep, if any
    resolved                                the call or step     the recorded outcome      the return value
    rolling_back, undone                    the call
    fenced                                  the new holder       the previous holder
    stopped                                                      the interrupted reply     the same, unescaped
    paused                                  the reason           what must be decided
    turn_ended                              the commit's action
    finished                                the run's status                               the run's output
    ======================================= ==================== ========================= =====================

    Attributes:
        text: safe to print, because control characters and direction marks are escaped.
        seq: the sequence of the event's record; None for ``token`` and ``finished``.
        position: the `Call.position` of the event's call in its own run. None for the ``token`` of a step.
        key: the `Call.key` of the event's call, if it has one.
        value: serialized JSON, for an event that has a record.
        error: the error as ``TypeName: message``, if the call failed.
        by: the user who sent the input, answer or resolution, if known.
        request_id: the id with which an ``input_placed`` message was sent.
        child: the run id of the sub-agent that the call starts, which has its own stream. For ``question``, ``answer``,
            ``unanswered`` and ``resolved``: the sub-agent that the event comes from, if any.
        replayed: whether the event was recorded before this stream started.
    """

    kind: Kind
    run: str
    step: str = ""
    iteration: int = 0
    attempt: int = 1
    position: str | None = None
    key: str = ""
    seq: int | None = None
    name: str = ""
    text: str = ""
    value: object = None
    error: str | None = None
    by: str | None = None
    request_id: str | None = None
    child: str | None = None
    replayed: bool = False

    def __post_init__(self) -> None:
        # A question's id is needed to answer it, so it is not escaped.
        if self.name and self.kind not in ("question", "answer", "unanswered"):
            object.__setattr__(self, "name", one_message(self.name))
        if self.text:
            object.__setattr__(self, "text", printable(self.text))
        if self.error:
            object.__setattr__(self, "error", one_message(self.error))
        if self.by:
            object.__setattr__(self, "by", one_message(self.by))


@dataclass(slots=True)
class EventTranslator:
    """Converts the records of a run, in order, into events. Those up to sequence `recorded` count as replayed."""

    recorded: int = 0
    _history: History = field(default_factory=History)
    _holder: str | None = None
    _names: dict[int, str] = field(default_factory=dict[int, str])

    def events(self, record: Record) -> Iterator[StreamEvent]:
        """Return the events of the next record; some records have none."""
        source = self._history.add(record)
        if source.kind == "started":
            self._names[source.seq] = source.name
        if not source.hidden:
            yield from self._of_source(source)
        if isinstance(record, Commit) and record.advancing:
            self._history = self._history.for_later_turns()  # bounds the memory of a long stream

    def _of_source(self, source: Event) -> Iterator[StreamEvent]:
        record = source.record
        position = source.call.position if source.call else None
        key = source.call.key if source.call else ""
        event = partial(
            StreamEvent,
            run=record.run,
            step=record.step,
            iteration=record.iteration,
            attempt=record.attempt,
            position=position,
            seq=record.seq,
            replayed=record.seq <= self.recorded,
            name=source.name,
            error=_error_text(source.error),
            key=key,
        )
        if source.call is None or source.resolution or source.of in ("question", "sleep"):
            yield from self._of_run(record, event)
            return
        if source.call.is_rejected and source.start:
            yield event(kind="tool_started", value=source.start.value, error=None)
        found = _of_call(source, source.call, event)
        if found is not None:
            yield found

    def _of_run(self, record: Record, event: Callable[..., StreamEvent]) -> Iterator[StreamEvent]:
        match record:
            case Claim():
                if self._holder:
                    yield event(kind="fenced", name=record.worker, text=self._holder)
                self._holder = record.worker
                yield event(kind="turn_started", name=record.worker)
            case Question():
                yield event(kind="question", text=prompt_of(record))
            case Answer():
                yield event(kind="answer", value=record.value, by=record.by)
            case QuestionClosed():
                yield event(kind="unanswered", text=record.at)
            case TimerFired():
                yield event(kind="timer_fired")
            case Resolution():
                name = self._names.get(record.of, "")
                error = _error_text(record.error)
                yield event(
                    kind="resolved", name=name, text=record.outcome, value=record.value, error=error, by=record.by
                )
            case SagaFailed():
                yield event(kind="rolling_back", error=_error_text(record.cause))
            case SagaCompensated(skipped=None):
                yield event(kind="undone", name=self._names.get(record.of, ""), error=_error_text(record.error))
            case Stopped():
                self._holder = None
                yield event(kind="stopped", text=record.text, value=record.text, by=record.by)
            case Pause():
                self._holder = None
                yield event(kind="paused", name=record.reason, text=record.cause or "; ".join(record.subjects))
            case Commit():
                self._holder = None
                yield event(kind="turn_ended", name=record.action, error=_error_text(record.error))
            case _:
                pass


def _of_call(source: Event, call: Call, event: Callable[..., StreamEvent]) -> StreamEvent | None:
    record = source.record
    value = source.value
    match call.kind, source.kind:
        case "input", _:
            by = record.by if isinstance(record, InputPlaced) else None
            return event(kind="input_placed", value=value, by=by, request_id=call.step or call.key)
        case "model", "returned":
            text = value.get("text") if isinstance(value, dict) else value
            if not isinstance(text, str):
                text = ""
            return event(kind="model_ended", text=text, value=value)
        case "model", "stopped":
            return None  # the stop has an event of its own
        case "model", _ if source.error:
            again = record.again if isinstance(record, FailedRequest) else None
            return event(kind="model_failed", text=again or "", value=value)
        case "tool", "started":
            return event(kind="tool_started", value=value, child=call.child)
        case "tool", "emitted":
            return event(kind="tool_emitted", value=value)
        case "tool", "unknown":
            return None  # the call stays open until it is resolved
        case "tool", "interrupted" if source.error:
            return event(kind="tool_ended", text=source.error.message, error=None)
        case "tool", _:
            return event(kind="tool_ended", value=value)
        case _, "started":
            return event(kind="step_started", name=call.step, child=call.child)
        case _:
            return event(kind="step_ended", value=value)


def _error_text(error: ErrorInfo | None) -> str | None:
    if error is None:
        return None
    if not error.message:
        return error.type
    return f"{error.type}: {error.message}"
