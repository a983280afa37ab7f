"""The rule that a second equal unsafe step halts the run (internals/calls.md, Equal steps).

A retry loop and a door that is locked twice leave the same journal. Executing the second call might pay twice, and
skipping it might leave the door open, so the user decides.

| the equal step that has started last | the call |
|---|---|
| is in flight | waits for its outcome |
| is known to have had no effect, or was compensated | runs |
| has returned | halts, until an override lets it run or gives it that result |
| is unknown or in doubt | halts, until that step is resolved |
| has happened although the code received an error | gets the resolved value |
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agentbook.base import codec
from agentbook.base.errors import StepMismatch, ToolError
from agentbook.base.halt_messages import DETAIL, handle_code, how_to_declare
from agentbook.durable.calls.gate import Use
from agentbook.durable.calls.named.step_functions import StepCall, shown_arguments
from agentbook.durable.calls.named.step_tasks import StepOutcome
from agentbook.durable.calls.replay.replay_catch_up import may_have_effect
from agentbook.durable.journal.fold import Facts, NamedStep
from agentbook.durable.journal.records import Observed, Resolution, StepValue
from agentbook.durable.journal.unknown_outcomes import Halted, start_of

if TYPE_CHECKING:
    from agentbook.durable.calls.named.steps import Steps


async def decide(steps: Steps, call: StepCall) -> Use | StepOutcome | None:
    """Return the outcome that a call shares, or its halt. After None, start the call before any ``await``."""
    others = [name for name in call.equals if name != call.name]
    while True:
        running = next((steps.in_flight[name] for name in others if name in steps.in_flight), None)
        if running is None:
            break
        await running.wait_ended()
        others = [name for name in call.equals if name != call.name]

    facts = steps.facts
    started = [facts.steps[name] for name in others if name in facts.steps and facts.steps[name].marker]
    first = max(started, key=lambda step: start_of(step).seq, default=None)
    if first is None or (call.effect and first.effect_key):  # the key's ledger decides
        return None
    name = start_of(first).name
    answer = facts.answer_about_repeat(name)
    if answer is not None and answer.ruling == "repeated":
        return None
    if first.has_happened_unseen:
        return _shared(first.resolution)
    if first.outcome_unknown and first.interruption is None:
        return StepOutcome(halted=Halted(first, first.why_unknown))
    if not (first.in_doubt or _has_done_its_work(facts, first)):
        return None
    if answer is not None and first.final_record is not None:
        return _shared(first.final_record)
    await _note_refusal(steps, first)
    return _in_doubt(first) if first.in_doubt else _refused(steps, call, first)


def _has_done_its_work(facts: Facts, step: NamedStep) -> bool:
    marker = start_of(step)
    if marker.child is not None and marker.seq in facts.compensated:
        return False  # its answer no longer holds. The gate guards what the agent's rollback has left
    return bool(step.final_record or step.open_child) and may_have_effect(facts, marker.name)


def _shared(result: StepValue | Resolution | None) -> Use:
    assert result is not None, "the first call has a result"
    if isinstance(result, StepValue):
        return Use(codec.Encoded(result.value), source="equal")
    if result.error is not None:
        return Use(error=ToolError(result.error.type, result.error.message), source="equal")
    return Use(codec.Encoded(result.value), source="equal", is_resolved=True)


async def _note_refusal(steps: Steps, first: NamedStep) -> None:
    """Record what the user's answer will refer to. A doubtful error is pinned, because the call follows from it."""
    name = start_of(first).name
    if not steps.writer.before_call:  # a dry run writes nothing
        pinned = [first.error.seq] if first.error and first.in_doubt else []
        await steps.writer.append(Observed(repeated=name, after=pinned))


def _in_doubt(first: NamedStep) -> StepOutcome:
    assert first.error is not None, "it has raised an error"
    why = f"{first.why_unknown}{DETAIL}the code calls it again; {how_to_declare(first.error.error.type)}"
    return StepOutcome(halted=Halted(first, why))


def _refused(steps: Steps, call: StepCall, first: NamedStep) -> StepOutcome:
    handle = handle_code(steps.writer.place.run)
    recorded = start_of(first).name
    name = call.name_for_user(steps.services.prefix)
    attempted = name if call.is_adapter_call else call.asked
    repeat = f"repeat=[{name!r}]" if call.is_adapter_call else "repeat=True"
    once = "keep its result in a variable" if call.agent else "give it a key with once="
    lines = [
        f"{name!r} is called a second time with equal arguments, and was not started.",
        f"If each call is new work, pass {repeat}. If it must take effect only once, {once}.",
        f"To execute it this time: {handle}.override('added', {attempted!r})",
        f"To give it the first result: {handle}.override('renamed', {recorded!r}, {attempted!r})",
    ]
    arguments = shown_arguments(call, steps.writer.redactor)
    return StepOutcome(refused=StepMismatch("\n".join(lines), recorded, attempted, equal=True, arguments=arguments))
