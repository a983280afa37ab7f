"""What engine and workers send each other: the events in which turns and runs end, and the dispatches of steps.

An event of a run is built from one journal record alone, under a message id made of that record's number. So a
successor can publish it again after its writer died, and the server drops the repeat.
"""

from __future__ import annotations

import functools
from typing import Annotated, ClassVar, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, JsonValue, TypeAdapter

from agentbook.ids import FORMAT_VERSION, other_format
from agentbook.journal.records import (
    Commit,
    ErrorInfo,
    Pause,
    Resolution,
    Wait,
)
from agentbook.runs.snapshots import Status

StepEventType = Literal[
    "step.continue", "step.completed", "step.aborted", "step.failed", "step.paused", "step.resolved"
]

_OF_ACTION: dict[str, StepEventType] = {
    "continue": "step.continue",
    "complete": "step.completed",
    "abort": "step.aborted",
    "fail": "step.failed",
}


class StepEvent(BaseModel):
    """A step's holder ended or paused its iteration, or somebody said how its halted calls ended.

    It has one of two identities: the journal record it was built from, or, from a handler
    without a journal, the dispatch it answers. (One without any is of a worker from before the
    fence; see the setting `legacy_step_events`.)

    Attributes:
        journal_seq: the record it was built from: its identity and its order.
        dispatch: the dispatch it answers, of a handler without a journal.
        head: the sequence of the journal's first record, where the record names it.
        retry_after: seconds that the failure asks to wait before another attempt.
        inputs: ids of the inputs that the turn placed.
        doubts: names of the unsafe calls that may have happened, though the step is completed.
        state: of a handler without a journal, what the turn left.
        output: of a handler without a journal, what it completed with.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", defer_build=True)

    v: int = FORMAT_VERSION
    type: StepEventType
    run: str
    step: str
    iteration: int
    attempt: int
    journal_seq: int | None = None
    dispatch: int | None = None
    head: int | None = None
    error: ErrorInfo | None = None
    retriable: bool | None = None
    retry_after: float | None = None
    reason: str | None = None
    cause: str | None = None
    wait: Wait | None = None
    inputs: list[str] | None = None
    doubts: list[str] | None = None
    state: JsonValue = None
    output: JsonValue = None

    @property
    def message_id(self) -> str:
        return f"{self.run}.{self.step}.{self.journal_seq if self.dispatch is None else f'd{self.dispatch}'}"

    @property
    def advancing(self) -> bool:
        return self.type in ("step.continue", "step.completed", "step.aborted")

    def encode(self) -> bytes:
        return self.model_dump_json(exclude_none=True).encode()


class RunEvent(BaseModel):
    """A run ended; published once under the id ``{run}.end``."""

    model_config = ConfigDict(frozen=True, extra="forbid", defer_build=True)

    v: int = FORMAT_VERSION
    type: Literal["run.completed", "run.failed", "run.cancelled", "run.aborted"]
    run: str
    status: Status

    @property
    def message_id(self) -> str:
        return end_id(self.run)

    def encode(self) -> bytes:
        return self.model_dump_json(exclude_none=True).encode()


def end_id(run: str) -> str:
    return f"{run}.end"


Event = Annotated[StepEvent | RunEvent, Field(discriminator="type")]


@functools.cache
def _adapter() -> TypeAdapter[StepEvent | RunEvent]:
    return TypeAdapter(Event)


def decode(data: bytes) -> StepEvent | RunEvent:
    """Read one event of a run's history.

    Raises:
        FormatVersion: it was written by another version.
    """
    event = _adapter().validate_json(data)
    if event.v != FORMAT_VERSION:
        raise other_format(f"an event of run {event.run}", event.v)
    return event


def event_of(record: Commit | Pause | Resolution) -> StepEvent:
    """The event of a stored commit or pause, or of the resolution that left no call halted."""
    if isinstance(record, Resolution):
        return StepEvent(
            type="step.resolved", run=record.run, step=record.step, iteration=record.iteration,
            attempt=record.attempt, journal_seq=record.seq,
        )  # fmt: skip
    common = {
        "run": record.run, "step": record.step, "iteration": record.iteration, "attempt": record.attempt,
        "journal_seq": record.seq, "head": record.head, "wait": record.wait,
    }  # fmt: skip
    if isinstance(record, Pause):
        return StepEvent.model_validate(
            {**common, "type": "step.paused", "reason": record.reason, "cause": record.cause}
        )
    return StepEvent.model_validate(
        {
            **common,
            "type": _OF_ACTION[record.action],
            "error": record.error,
            "retriable": record.retriable,
            "retry_after": record.retry_after,
            "reason": record.reason,
            "inputs": record.inputs or None,
            "doubts": record.doubts or None,
        }
    )


class RunMessage(BaseModel):
    """A message about one run, stored as JSON with a format version.

    Attributes:
        noun: what errors call this kind of message.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", defer_build=True)
    noun: ClassVar[str]

    v: int = FORMAT_VERSION
    run: str
    step: str

    def encode(self) -> bytes:
        return self.model_dump_json().encode()

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Read a stored message. Raises `FormatVersion` if another version wrote it."""
        message = cls.model_validate_json(data)
        if message.v != FORMAT_VERSION:
            raise other_format(f"{cls.noun} of run {message.run}", message.v)
        return message


class Dispatch(RunMessage):
    """One numbered dispatch of a run. The run's input is in the snapshot, not here.

    Attributes:
        dispatch: its number `d` within the step: 1, 2, 3 …
        journal_seq: the last journal record the engine has accepted, or None.
        head: the sequence of the journal's first record, or None before there is one.
        woken: why the step goes on after a wait: ``timer``, ``input`` or None.
        forced: True if a person took the step from a holder that was not known to be dead.
        trace: a W3C traceparent, or None.
    """

    noun = "a task"

    dispatch: int
    iteration: int
    attempt: int
    journal_seq: int | None = None
    head: int | None = None
    woken: Literal["timer", "input"] | None = None
    forced: bool = False
    trace: str | None = None
