"""Write the named records: steps, timers, questions, answers, sagas and compensations.

These records are looked up by name in every turn and attempt. Each timer, question and answer is therefore written
once, and a repeated request returns the existing record. Steps are executed in `durable/calls/named/durable_step.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager
from typing import cast

from pydantic import JsonValue

from agentbook.base.codec.exceptions import error_from_stored, stand_in_advice
from agentbook.base.errors import JournalError
from agentbook.base.failpoints import failpoint
from agentbook.base.notices import redacted
from agentbook.durable.journal.approval_requests import CallToApprove
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.journal.fenced_writer import Before, Writer
from agentbook.durable.journal.fold import Facts
from agentbook.durable.journal.record_drafts import draft
from agentbook.durable.journal.records import (
    Answer,
    ErrorInfo,
    ErrorOutcome,
    Question,
    QuestionClosed,
    Resolution,
    SagaCompensated,
    SagaFailed,
    StepAttempt,
    StepError,
    StepStarted,
    StepValue,
    Timer,
    TimerFired,
)
from agentbook.durable.journal.tool_results import error_info, errors_in
from agentbook.durable.journal.wrapped_errors import redactor_for

_FEW_ERRORS = 16

Metadata = Mapping[str, object]
"""Record fields that describe a step or question: its name in the code, arguments, task and observed errors."""


class NamedRecords:
    """Writes a run's named records under one claim. Safe for concurrent tasks."""

    __slots__ = ("_lock", "writer")

    def __init__(self, writer: Writer) -> None:
        self.writer = writer
        # Held from the lookup of a name until its record is written, so that two tasks cannot both write it.
        self._lock = asyncio.Lock()

    @asynccontextmanager
    async def _exclusive(self) -> AsyncGenerator[None]:
        async with self._lock:
            if self.writer.unwritten:
                await self.writer.flush()  # a cancelled caller may have left this very record pending
            yield

    @property
    def facts(self) -> Facts:
        return self.writer.fold.facts

    async def mark_started(
        self, name: str, metadata: Metadata, saga: str | None = None, before: Before = None
    ) -> StepAttempt:
        """Write the intent of an unsafe step, before its function starts."""
        errors = cast("list[int]", metadata.get("after", []))
        if len(errors) <= _FEW_ERRORS:
            return await self._append_intent(name, metadata, saga, before)
        # Concurrent steps follow the same errors. If each listed them all, the journal would grow quadratically.
        async with self._lock:
            unpinned = sorted(set(errors) - self.facts.pinned_errors)
            return await self._append_intent(name, {**metadata, "after": unpinned}, saga, before)

    async def _append_intent(self, name: str, metadata: Metadata, saga: str | None, before: Before) -> StepAttempt:
        record = await self.writer.append(
            draft(StepAttempt, {"name": name, "replay": "unsafe", **metadata, **_present(saga=saga)}),
            what=f"the input of step {name}",
            before=before,
        )
        failpoint("after_step_attempt", record.iteration, name)
        return record

    async def mark_safe_start(self, name: str, metadata: Metadata) -> None:
        """Write the intent of a safe step that calls a tool, before its function starts."""
        await self.writer.append(draft(StepStarted, {"name": name, **metadata}), what=f"the input of step {name}")

    async def store_value(
        self, name: str, value: JsonValue, saga: str | None = None, metadata: Metadata | None = None
    ) -> StepValue:
        """Record a step's return value. Pass `metadata` if the step has no intent."""
        record = await self.writer.append(
            draft(StepValue, {"name": name, "value": value, **(metadata or {}), **_present(saga=saga)}),
            what=f"the value of step {name}",
        )
        failpoint("after_step_value", record.iteration, name)
        return record

    async def store_value_once(
        self, name: str, value: JsonValue, saga: str | None = None, metadata: Metadata | None = None
    ) -> StepValue:
        """Return the step's recorded value, or record this one."""
        async with self._exclusive():
            step = self.facts.steps.get(name)
            if step is not None and step.value is not None:
                return step.value
            fields = {**(metadata or {}), "started_after": self.writer.tail}
            return await self.store_value(name, value, saga, fields)

    async def store_error(
        self,
        name: str,
        error: BaseException,
        outcome: ErrorOutcome,
        *,
        raised: JsonValue = None,
        metadata: Metadata | None = None,
    ) -> StepError:
        """Record a step's exception and the outcome that it implies.

        Args:
            raised: the serialized exception, if the code receives it.
            metadata: further fields of the record, such as the call's description if no intent holds it.
        """
        fields = _present(name=name, error=error_info(error), outcome=outcome, raised=raised) | {**(metadata or {})}
        return await self.writer.append(StepError.model_validate(fields), what=f"the error of step {name}")

    async def store_resolution(self, of: int, *, happened: bool, value: JsonValue, by: str) -> Resolution:
        """Record a reconciler's resolution of the call whose intent has the sequence `of`."""
        if happened:
            resolution = Resolution(of=of, by=by, outcome="happened", value=value)
        else:
            resolution = Resolution(of=of, by=by, outcome="did_not_happen")
        return await self.writer.append(resolution, what=f"the resolution of record {of} by {by}")

    async def store_unknown(self, of: int, reason: str) -> Resolution:
        """Record that the code continues without knowing a step's outcome. `of` is the sequence of its intent."""
        error = ErrorInfo(type="OutcomeUnknown", message=reason)
        return await self.writer.append(Resolution(of=of, outcome="unknown", error=error, by="agentbook"))

    async def set_timer(self, name: str, wake_at: str, metadata: Metadata | None = None) -> Timer:
        """Return the recorded timer, or record this one, so that a resumed run keeps its deadline."""
        async with self._exclusive():
            existing = self.facts.timers.get(name)
            if existing is not None:
                return existing
            record = await self.writer.append(
                Timer.model_validate({"name": name, "wake_at": wake_at, **(metadata or {})})
            )
        failpoint("after_timer", record.iteration, name)
        return record

    async def store_fired(
        self,
        *,
        name: str | None = None,
        code: str | None = None,
        waited: float | None = None,
        step: tuple[str, str] | None = None,
    ) -> TimerFired:
        """Record that a durable sleep (once per `name`) or one of the code's own timers has fired.

        `step` is the name in the code and the digest of the safe step that a block's timeout has interrupted.
        """
        asked, args = step or (None, None)
        fields = _present(name=name, code=code, waited=waited, asked=asked, args=args)
        async with self._exclusive():
            if name is not None and name in self.facts.slept:
                return self.facts.slept[name]
            record = await self.writer.append(TimerFired.model_validate(fields))
        failpoint("after_timer_fired", record.iteration, name or code or "")
        return record

    async def close_question(self, id: str) -> QuestionClosed:  # noqa: A002 - the record's word
        async with self._exclusive():
            existing = self.facts.closed.get(id)
            if existing is not None:
                return existing
            return await self.writer.append(QuestionClosed(id=id))

    async def put_question(
        self,
        id: str,  # noqa: A002 - the record's word
        asked: str | CallToApprove,
        schema: JsonValue,
        *,
        metadata: Metadata | None = None,
    ) -> Question:
        """Return the recorded question, or record this one. `asked` is its prompt, or the call to approve."""
        # A question from the run's code is always written to completion, so it cannot be pending. Checking for a
        # pending record would cost the question its place in the write order.
        lock = self._exclusive() if metadata is None else self._lock
        async with lock:
            existing = self.facts.questions.get(id)
            if existing is not None:
                return existing
            content = {"prompt": asked} if isinstance(asked, str) else asked.question_fields()
            fields = {"id": id, **content, "schema": schema, **(metadata or {})}
            return await self.writer.append(Question.model_validate(fields), what=f"the question {id}")

    async def store_answer(
        self,
        id: str,  # noqa: A002 - the record's word
        value: JsonValue,
        by: str | None,
        reason: str | None = None,
        source: str | None = None,
        *,
        stopped: bool = False,
    ) -> Answer:
        """Return the recorded answer to a question, or record this one. The first answer wins."""
        async with self._exclusive():
            existing = self.facts.answers.get(id)
            if existing is not None:
                return existing
            fields = {"id": id, "value": value, **_present(by=by, reason=reason, source=source)}
            if stopped:
                fields["stopped"] = True
            return await self.writer.append(Answer.model_validate(fields), what=f"the answer to {id}")

    async def fail_saga(self, cause: ErrorInfo, saga: str | None = None) -> SagaFailed:
        """Return the recorded failure of a saga (None: an agent's whole run), or record this cause.

        No step of the saga starts after this record.
        """
        async with self._exclusive():
            existing = self.facts.failed.get(saga)
            if existing is not None:
                return existing
            record = await self.writer.append(SagaFailed.model_validate({"cause": cause, **_present(saga=saga)}))
        failpoint("after_saga_failed", record.iteration, saga or "")
        return record

    async def store_undo(
        self,
        of: int,
        error: BaseException | None = None,
        *,
        started_after: int,
        partial: bool = False,
        skipped: bool = False,
    ) -> SagaCompensated:
        """Record the success or error of a compensation. `of` is the sequence of the record that started the call."""
        failure = None if error is None else error_info(error)
        fields = _present(of=of, error=failure, partial=partial or None, skipped=skipped or None)
        record = SagaCompensated.model_validate({**fields, "started_after": started_after})
        return await self.writer.append(record, what="the result of a compensation")


def _present(**fields: object) -> dict[str, object]:
    """Drop the fields that are None, because a record stores every field that is set."""
    return {name: value for name, value in fields.items() if value is not None}


def recorded_error(record: StepError) -> BaseException:
    """Rebuild a step's recorded exception. Raises `JournalError` if its class is not available in this process."""
    error = error_from_stored(record.raised, warn)
    for advice in filter(None, map(stand_in_advice, errors_in(error))):
        warn(f"Step {record.name!r} has raised an error. {advice}")
    return error


def as_recorded(error: BaseException, record: StepError) -> BaseException:
    """Return the exception as a replay would raise it, with the live traceback, so both executions see the same."""
    try:
        replayed = recorded_error(record)
    except JournalError as problem:
        warn(
            f"Step {record.name!r} raised {type(error).__name__}, which cannot be replayed: the run will halt if it "
            f"has to recover. {problem} Or catch it inside the step."
        )
        return _with_redacted_message(error)
    if any(map(stand_in_advice, errors_in(replayed))):
        return _with_redacted_message(error)  # this execution can still catch it by its own class
    for copy, original in zip(errors_in(replayed), errors_in(error), strict=False):
        copy.__traceback__ = original.__traceback__
    return replayed.with_traceback(error.__traceback__)


def _with_redacted_message(error: BaseException) -> BaseException:
    """Redact the arguments of a live error in place, because a library may send its message to a model."""
    redactor = redactor_for(error)
    args = tuple(redacted(redactor.text(arg)) if type(arg) is str else arg for arg in error.args)
    object.__setattr__(error, "args", args)  # its class may be a frozen dataclass
    return error
