"""Messages between engines and workers: events that end turns and runs, and dispatches.

An event is derived from a single journal record, and its message id contains that record's sequence. A successor can
therefore republish it after the writer crashes, and the server drops the duplicate.
"""

from __future__ import annotations

import functools
from typing import Annotated, ClassVar, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, JsonValue, TypeAdapter

from agentbook.base import codec
from agentbook.base.ids import FORMAT_VERSION, other_format
from agentbook.durable.journal.records import Commit, ErrorInfo, Pause, Resolution, Wait
from agentbook.durable.runs.snapshots import Status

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
    """Reports that a holder ended or paused a turn, or that the turn's unknown outcomes were resolved.

    An event is identified by its journal record or, for a handler without a journal, by its dispatch. Events with
    neither come from workers that predate fencing; see the `legacy_step_events` setting.

    Attributes:
        journal_seq: sequence of the source record, which identifies and orders the event.
        dispatch: the dispatch number, for a handler without a journal.
        head: sequence of the journal's first record, if the source record has it.
        retry_after: delay in seconds that the failure requests before the next attempt.
        inputs: ids of the inputs that the turn placed.
        doubts: names of unsafe calls whose outcome is unknown although the run completed.
        stopped: True if a stop has ended the answer.
        state: the state after the turn, for a handler without a journal.
        output: the result, for a handler without a journal.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", defer_build=codec.DEFER_BUILD)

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
    stopped: bool | None = None
    state: JsonValue = None
    output: JsonValue = None

    @property
    def message_id(self) -> str:
        identity = self.journal_seq if self.dispatch is None else f"d{self.dispatch}"
        return f"{self.run}.{self.step}.{identity}"

    @property
    def advancing(self) -> bool:
        return self.type in ("step.continue", "step.completed", "step.aborted")

    def encode(self) -> bytes:
        return self.model_dump_json(exclude_none=True).encode()


class RunEvent(BaseModel):
    """Reports that a run has ended. Published once, with the message id ``{run}.end``."""

    model_config = ConfigDict(frozen=True, extra="forbid", defer_build=codec.DEFER_BUILD)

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
    event = _adapter().validate_json(data)
    if event.v != FORMAT_VERSION:
        raise other_format(f"an event of run {event.run}", event.v)
    return event


def event_of(record: Commit | Pause | Resolution) -> StepEvent:
    """Build the engine's event for a commit, a pause, or the resolution that unblocks a halted run."""
    common: dict[str, object] = {
        "run": record.run,
        "step": record.step,
        "iteration": record.iteration,
        "attempt": record.attempt,
        "journal_seq": record.seq,
    }
    if isinstance(record, Resolution):
        return StepEvent.model_validate({**common, "type": "step.resolved"})
    common |= {"head": record.head, "wait": record.wait}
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
            "stopped": record.stopped or None,
        }
    )


class RunMessage(BaseModel):
    """Base class of messages about one run, stored as versioned JSON. `noun` names the message type in errors."""

    model_config = ConfigDict(frozen=True, extra="forbid", defer_build=codec.DEFER_BUILD)
    noun: ClassVar[str]

    v: int = FORMAT_VERSION
    run: str
    step: str

    def encode(self) -> bytes:
        return self.model_dump_json().encode()

    @classmethod
    def decode(cls, data: bytes) -> Self:
        message = cls.model_validate_json(data)
        if message.v != FORMAT_VERSION:
            raise other_format(f"{cls.noun} of run {message.run}", message.v)
        return message


class Dispatch(RunMessage):
    """A request for a worker to execute a run. The run's input is in the snapshot.

    Attributes:
        dispatch: the dispatch number within the run, from 1.
        journal_seq: sequence of the last journal record that the engine accepted, or None.
        head: sequence of the journal's first record, or None if the journal is empty.
        woken: the reason that a wait ended: ``timer``, ``input`` or None.
        forced: True if the user took the run from a holder that was not known to be dead.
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
