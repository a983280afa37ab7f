"""Plan a saga's rollback: which calls to compensate, in reverse order.

The latest call is compensated first, because it may depend on earlier ones. The plan covers every call that *started*,
not only those that returned:

| the call | status |
|---|---|
| failed, did not start, or did not happen | ``skip`` |
| has raised an error that may have followed its effect | ``doubtful``: the rollback continues, and reports it |
| has a compensation, but an interceptor supplied its result | ``undo``, which is only recorded, and then ``skip`` |
| has an unknown outcome | ``unknown``: the rollback halts until the user resolves it |
| completed, and has a compensation | ``undo``, or ``done`` once the compensation has run |
| completed without a compensation, like any `run.step` inside the block | ``uncompensated`` |
| completed, but the code no longer calls it | ``missed``: the rollback halts for the user |
| was safe when it started, and has no compensation | ``skip``, regardless of its outcome |
| started a sub-agent, or is a `run.agent` | ``child``: that run is rolled back, regardless of its outcome |

Planning is pure. `durable/calls/named/saga.py` runs the compensations.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from pydantic import JsonValue

from agentbook.base.ids import OTHER_RUN, call_position
from agentbook.durable.journal.fold import Facts, NamedStep, PastCall, tool_calls_in
from agentbook.durable.journal.records import ErrorInfo, Record, SagaCompensated, StepAttempt, StepValue, ToolIntent
from agentbook.durable.journal.unknown_outcomes import start_of

UndoStatus = Literal["skip", "unknown", "doubtful", "undo", "done", "uncompensated", "missed", "child"]

Undoable = Callable[[str], bool]
"""A predicate: whether the tool or step with the given name has a compensation."""


class CallName(NamedTuple):
    """The position of a call, and its tool. A plain step has no tool, and its name is its position."""

    position: str
    tool: str = ""


def labels_of(calls: Iterable[CallName]) -> dict[CallName, str]:
    """Name each call by its tool, ``hotel``, and add the position if another call has that name: ``2.1 hotel``."""
    distinct = set(calls)
    counts = Counter(call.tool or call.position for call in distinct)
    return {call: call.tool if counts[call.tool] == 1 else " ".join(call).strip() for call in distinct}


@dataclass(frozen=True, slots=True)
class CallToUndo:
    """A call in a rollback plan. Its `status` says whether to compensate it, skip it or halt."""

    call: PastCall | NamedStep
    status: UndoStatus

    @property
    def start(self) -> ToolIntent | StepAttempt | StepValue:
        return self.call.start_record if isinstance(self.call, NamedStep) else start_of(self.call)

    @property
    def subject(self) -> str:
        start = self.start
        return start.key if isinstance(start, ToolIntent) else start.name

    @property
    def name(self) -> CallName:
        """The call's name from its record alone. For another library's tool, the step's name is the position."""
        start = self.start
        if isinstance(start, ToolIntent):
            return CallName(call_position(start.iteration + 1, start.position, start.attempt), start.name)
        if start.role is not None and start.role.kind == "tool":
            return CallName(start.name, start.role.name)
        return CallName(start.name)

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


Namer = Callable[[CallToUndo], CallName]


@dataclass(frozen=True, slots=True)
class RollbackSummary:
    """The result of a rollback.

    Attributes:
        cause: the error that started the rollback, or None if there was no rollback.
        calls: all calls that the rollback covers, including those that it has skipped.
        undone: the compensated calls in order, each with the sequence of its `saga.compensated` record. A sub-agent's
            calls are in its own journal.
        uncompensated: the completed calls that were not compensated.
        unknown: the calls whose outcome is unknown or in doubt.
    """

    cause: ErrorInfo | None = None
    calls: tuple[CallName, ...] = ()
    undone: tuple[tuple[int, CallName], ...] = ()
    uncompensated: tuple[CallName, ...] = ()
    unknown: tuple[CallName, ...] = ()


class RollbackReport(NamedTuple):
    """The calls of a run and of its sub-agents, as `SagaAborted` lists them."""

    compensated: list[str]
    uncompensated: list[str]
    unknown: list[str]


def report_of(summaries: Sequence[RollbackSummary]) -> RollbackReport:
    labels = labels_of(call for summary in summaries for call in summary.calls)
    undone = sorted(entry for summary in summaries for entry in summary.undone)
    return RollbackReport(
        compensated=[labels[call] for _, call in undone],
        uncompensated=[labels[call] for summary in summaries for call in summary.uncompensated],
        unknown=[labels[call] for summary in summaries for call in summary.unknown],
    )


def plan_run(records: Sequence[Record], undoable: Undoable) -> list[CallToUndo]:
    """Plan the rollback of an agent's whole run, latest call first."""
    facts = Facts.of(records)
    calls = tool_calls_in(records)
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
            # A later start of the same call covers this one. Both had the same key, so the effect happened once.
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
    """Plan the rollback of a saga, latest step first.

    Args:
        known: returns whether the code has reached a step, and so has declared its compensation.
    """
    plan: list[CallToUndo] = []
    for step in _latest_first(step for step in facts.steps.values() if saga in step.sagas):
        call = _of_step(step, facts, undoable)
        needs_code = call.status == "child" or (call.status == "uncompensated" and step.saga == saga)
        if needs_code and not known(call.start.name):
            call = replace(call, status="missed")
        plan.append(call)
    return plan


def _latest_first(steps: Iterable[NamedStep]) -> list[NamedStep]:
    """Return the steps that a rollback has to consider, in its order."""
    effects = (step for step in steps if step.has_effect and not _is_end(step))
    return sorted(effects, key=lambda step: step.start_record.seq, reverse=True)


def open_sagas(facts: Facts) -> list[str]:
    started: dict[str, int] = {}
    for step in facts.steps.values():
        for saga in step.sagas:
            started[saga] = step.start_record.seq
    names = [name for name in started if not saga_has_ended(facts, name) and name not in facts.failed]
    return sorted(names, key=lambda name: started[name], reverse=True)


def saga_has_ended(facts: Facts, saga: str) -> bool:
    step = facts.steps.get(saga)
    return step is not None and _is_end(step)


def summarize(records: Sequence[Record], name_of: Namer = lambda call: call.name) -> RollbackSummary:
    facts = Facts.of(records)
    made: list[CallToUndo] = []
    if None in facts.failed:  # the whole run was rolled back
        made = plan_run(records, lambda _: False)
    else:
        # One pass serves all sagas, because a live view summarizes a run after each change.
        plans: dict[str | None, list[CallToUndo]] = {saga: [] for saga in facts.failed}
        for step in _latest_first(facts.steps.values()):
            for saga in plans.keys() & step.sagas:
                plans[saga].append(_of_step(step, facts, lambda _: False))
        made = [call for plan in plans.values() for call in plan]
    made = list({call.start.seq: call for call in made}.values())  # nested sagas share their calls
    return summary_of([call for call in made if call.child is None], facts, name_of)


def summary_of(plan: Sequence[CallToUndo], facts: Facts, name_of: Namer = lambda call: call.name) -> RollbackSummary:
    undone = ((facts.compensated[call.start.seq].seq, name_of(call)) for call in plan if call.status == "done")
    return RollbackSummary(
        cause=next((failed.cause for failed in facts.failed.values()), None),
        calls=tuple(map(name_of, plan)),
        undone=tuple(sorted(undone)),
        uncompensated=tuple(name_of(call) for call in plan if call.status == "uncompensated"),
        unknown=tuple(name_of(call) for call in plan if call.status in ("unknown", "doubtful")),
    )


Ending = Literal["returned", "unknown", "doubtful", "nothing"]
"""Whether a call has an effect to compensate: yes (``returned``), no (``nothing``), or possibly."""


def _status(
    seq: int, safe: bool, ending: Ending, undoable: bool, compensated: Mapping[int, SagaCompensated]
) -> UndoStatus:
    undo = compensated.get(seq)
    if undo is not None and undo.error is None:
        return "skip" if undo.skipped else "done"
    if ending == "nothing" or (safe and not undoable):
        return "skip"
    if ending in ("unknown", "doubtful"):
        return ending
    return "undo" if undoable else "uncompensated"


def _of_step(step: NamedStep, facts: Facts, undoable: Undoable) -> CallToUndo:
    start = step.start_record
    has_happened = step.value or not step.resolution or step.resolution.outcome == "happened"
    ending: Ending = "nothing"
    if step.outcome_unknown and step.interruption is None:
        ending = "unknown"
    elif step.final_record is not None and has_happened:
        ending = "returned"
    elif step.in_doubt:
        ending = "doubtful"
    elif step.has_happened_unseen:  # the code has no value with which to compensate it
        return CallToUndo(step, "uncompensated")

    if any(ruling.ruling == "undone" and ruling.was == start.name for ruling in facts.rulings):
        return CallToUndo(step, "skip")
    if isinstance(start, StepAttempt) and start.child is not None:
        undo = facts.compensated.get(start.seq)
        if undo is None or undo.error is not None:
            return CallToUndo(step, "child")
        return CallToUndo(step, "done")

    # Prompt and internal steps have an intent and no effect, unless they stand for another run.
    is_marker = start.role is not None and start.role.kind in ("prompt", "internal") and OTHER_RUN not in step.asked
    safe = isinstance(start, StepValue) or is_marker
    return CallToUndo(step, _status(start.seq, safe, ending, undoable(start.name), facts.compensated))


def _ending(call: PastCall) -> Ending:
    if call.outcome_unknown:
        return "unknown"
    if call.happened:
        return "returned"
    return "doubtful" if call.in_doubt else "nothing"


def _is_end(step: NamedStep) -> bool:
    """Return whether this is the record of a saga's exit, which is a step named after the saga."""
    return step.value is not None and step.value.saga == step.value.name
