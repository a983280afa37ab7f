"""The order of undoing: what a rollback does with each call that was made, the latest first.

The latest call is undone first, because it may build on what earlier ones did. Every call that was *started* counts,
not only those that returned:

| the call | becomes |
|---|---|
| failed, did not start, or did not happen | ``skip`` |
| may or may not have happened | ``unknown``: the rollback stops until a person says which, never undoing blindly |
| completed, and has an undo | ``undo``, or ``done`` once that has run |
| completed, and has no undo, as any `run.step` inside the block | ``uncompensated`` |
| completed, and the code does not come by it any more | ``missed``: the rollback stops until a person has seen to it |
| safe when it was started, and has no undo | ``skip``, however it ended |
| started a sub-agent, or is a `run.agent` | ``child``: that run is rolled back, however it ended |

Pure: `durable/saga.py` runs the undos.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from pydantic import JsonValue

from agentbook.journal.fold import Facts, NamedStep, PastCall
from agentbook.journal.records import (
    ErrorInfo,
    Record,
    Resolution,
    SagaCompensated,
    StepAttempt,
    StepValue,
    ToolIntent,
    ToolPartial,
    ToolResult,
)

UndoStatus = Literal["skip", "unknown", "undo", "done", "uncompensated", "missed", "child"]

Undoable = Callable[[str], bool]
"""Tells whether the tool or step of a name has an undo."""


@dataclass(frozen=True, slots=True)
class CallToUndo:
    """A call that was made, and what its rollback does with it.

    Attributes:
        status: what becomes of it: see the table above.
    """

    call: PastCall | NamedStep
    status: UndoStatus

    @property
    def start(self) -> ToolIntent | StepAttempt | StepValue:
        if isinstance(self.call, NamedStep):
            return self.call.start_record
        assert self.call.intent is not None, "a call that was made has an intent"
        return self.call.intent

    @property
    def key(self) -> str:
        start = self.start
        return start.key if isinstance(start, ToolIntent) else self._step().key

    @property
    def subject(self) -> str:
        start = self.start
        return start.key if isinstance(start, ToolIntent) else start.name

    @property
    def label(self) -> str:
        start = self.start
        return f"{start.name} ({start.key})" if isinstance(start, ToolIntent) else start.name

    @property
    def value(self) -> JsonValue:
        if self.call.resolution is not None:
            return self.call.resolution.value
        if isinstance(self.call, NamedStep):
            return self.call.value.value if self.call.value is not None else None
        return self.call.result.output if self.call.result is not None else None

    @property
    def child(self) -> str | None:
        start = self.start
        return None if isinstance(start, StepValue) else start.child

    def _step(self) -> NamedStep:
        assert isinstance(self.call, NamedStep)
        return self.call


@dataclass(frozen=True, slots=True)
class RollbackSummary:
    """What a rollback came to.

    Attributes:
        cause: why it began; None if there was none.
        undone: the undone calls, in the order of undoing: the sequence of the record that says so, and the call. What a
            sub-agent did is in its own journal.
        uncompensated: the completed calls that were not undone.
        unknown: the calls that may or may not have happened.
        error: what the undo raised that stopped it.
    """

    cause: ErrorInfo | None = None
    undone: tuple[tuple[int, str], ...] = ()
    uncompensated: tuple[str, ...] = ()
    unknown: tuple[str, ...] = ()
    error: ErrorInfo | None = None

    @property
    def compensated(self) -> tuple[str, ...]:
        return tuple(subject for _, subject in self.undone)


def plan_run(records: Sequence[Record], undoable: Undoable) -> list[CallToUndo]:
    """Decide on every call of an agent's run, the latest first."""
    facts = Facts.of(records)
    calls = _tool_calls(records)
    steps = [step for step in facts.steps.values() if step.has_effect and not _is_end(step)]
    plan: dict[int, CallToUndo] = {}
    decided: set[str] = set()
    resolved: set[str] = set()
    for seq in sorted(calls, reverse=True):
        call = calls[seq]
        assert call.intent is not None
        status = _status(
            seq, call.intent.replay == "safe", _ending(call), undoable(call.intent.name), facts.compensated
        )
        if call.intent.child is not None:
            status = "done" if status == "done" else "child"
        elif call.intent.key in decided or (status == "unknown" and call.intent.key in resolved):
            # A later start of the same call counts for both: it had the same key, so that its effect happened once.
            status = "skip"
        elif status != "skip":
            decided.add(call.intent.key)
        if call.resolution is not None:
            resolved.add(call.intent.key)
        plan[seq] = CallToUndo(call, status)
    for step in steps:
        plan[step.start_record.seq] = _of_step(step, facts, lambda _: False)
    return [plan[seq] for seq in sorted(plan, reverse=True)]


def plan_saga(
    facts: Facts, saga: str, undoable: Undoable, known: Callable[[str], bool] = lambda _: True
) -> list[CallToUndo]:
    """Decide on every step that was started inside a saga, the latest first.

    Args:
        known: whether the code has come by a step, and so has said how it is undone.
    """
    steps = [step for step in facts.steps.values() if saga in step.sagas and step.has_effect and not _is_end(step)]
    plan: list[CallToUndo] = []
    for step in sorted(steps, key=lambda step: step.start_record.seq, reverse=True):
        call = _of_step(step, facts, undoable)
        needs_code = call.status == "child" or (call.status == "uncompensated" and step.saga == saga)
        plan.append(replace(call, status="missed") if needs_code and not known(call.start.name) else call)
    return plan


def open_sagas(facts: Facts) -> list[str]:
    """Return the sagas that have made a step, and have neither ended nor failed, the latest first."""
    begun = {saga: step.start_record.seq for step in facts.steps.values() for saga in step.sagas}
    names = [name for name in begun if not saga_has_ended(facts, name) and name not in facts.failed]
    return sorted(names, key=lambda name: begun[name], reverse=True)


def saga_has_ended(facts: Facts, saga: str) -> bool:
    """True once a saga was left without an error: nothing of it is undone any more."""
    step = facts.steps.get(saga)
    return step is not None and _is_end(step)


def summarize(records: Sequence[Record]) -> RollbackSummary:
    facts = Facts.of(records)
    made = plan_run(records, lambda _: False) if None in facts.failed else []
    for saga in facts.failed:
        if saga is not None and None not in facts.failed:
            made += plan_saga(facts, saga, lambda _: False)
    made = list({each.start.seq: each for each in made}.values())  # nested sagas share their calls
    undone = {each.start.seq: each.subject for each in made if each.status == "done" and each.child is None}
    stopped = [record.error for record in facts.compensated.values() if record.error is not None]
    order = sorted((record.seq, of) for of, record in facts.compensated.items() if of in undone)
    return RollbackSummary(
        cause=next((failed.cause for failed in facts.failed.values()), None),
        undone=tuple((seq, undone[of]) for seq, of in order),
        uncompensated=tuple(each.subject for each in made if each.status == "uncompensated"),
        unknown=tuple(each.subject for each in made if each.status == "unknown"),
        error=stopped[-1] if stopped else None,
    )


Ending = Literal["returned", "unknown", "nothing"]
"""Whether a call has an effect to undo: it returned, that is unknown, or there is nothing."""


def _status(
    seq: int, safe: bool, ending: Ending, undoable: bool, compensated: Mapping[int, SagaCompensated]
) -> UndoStatus:
    undo = compensated.get(seq)
    if undo is not None and undo.error is None:
        return "done"
    if ending == "nothing" or (safe and not undoable):
        return "skip"
    if ending == "unknown":
        return "unknown"
    return "undo" if undoable else "uncompensated"


def _of_step(step: NamedStep, facts: Facts, undoable: Undoable) -> CallToUndo:
    start = step.start_record
    ending: Ending = "nothing"
    if step.outcome_unknown:
        ending = "unknown"
    elif (final := step.final_record) is not None and not (isinstance(final, Resolution) and final.outcome == "failed"):
        ending = "returned"
    if any(ruling.ruling == "undone" and ruling.was == start.name for ruling in facts.rulings):
        return CallToUndo(step, "skip")
    if isinstance(start, StepAttempt) and start.child is not None:
        undo = facts.compensated.get(start.seq)
        return CallToUndo(step, "child" if undo is None or undo.error is not None else "done")
    # Only an unsafe step has a marker; and the one that records what an agent was asked, which does nothing.
    safe = isinstance(start, StepValue) or (start.role is not None and start.role.kind in ("prompt", "internal"))
    return CallToUndo(step, _status(start.seq, safe, ending, undoable(start.name), facts.compensated))


def _ending(call: PastCall) -> Ending:
    if call.resolution is not None:
        return "returned" if call.resolution.outcome == "happened" else "nothing"
    if call.outcome_unknown:
        return "unknown"
    assert call.result is not None
    return "nothing" if call.result.error is not None else "returned"


def _is_end(step: NamedStep) -> bool:
    """True for the record by which a saga was left: a step with the name of its saga."""
    return step.value is not None and step.value.saga == step.value.name


def _tool_calls(records: Sequence[Record]) -> dict[int, PastCall]:
    """Return every call that was started, by the sequence of its intent. One that reuses a result was not started."""
    calls: dict[int, PastCall] = {}
    for record in records:
        match record:
            case ToolIntent():
                calls[record.seq] = PastCall(record.position, record)
            case ToolPartial() if record.intent in calls:
                calls[record.intent].partial.append(record.output)
            case ToolResult(reused=None) if record.intent in calls:
                calls[record.intent].result = record
            case Resolution() if record.of in calls:
                calls[record.of].resolution = record
            case _:
                pass
    return calls
