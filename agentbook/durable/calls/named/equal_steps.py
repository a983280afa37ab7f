"""The rule that a second equal unsafe step halts the run (internals/calls.md, Equal steps).

A retry loop and a door that is locked twice leave the same journal. Executing the second call might pay twice, and
skipping it might leave the door open, so the user decides.

| the equal step that has started last | the call |
|---|---|
| is in flight | waits for its outcome |
| is known to have had no effect, or was compensated | runs |
| has returned | halts, until an override lets it run or gives it that result |
| is unknown or in doubt | halts, until that step is resolved |
| has happened although the code received an error | gets the resolved value, or halts if its name differs |
"""

from __future__ import annotations

from collections.abc import Mapping

from agentbook.base import codec
from agentbook.base.errors import StepMismatch, ToolError
from agentbook.base.halt_messages import DETAIL, handle_code, how_to_declare
from agentbook.durable.calls.gate import Use
from agentbook.durable.calls.named.step_functions import StepCall, shown_arguments
from agentbook.durable.calls.named.step_tasks import InFlightStep, StepOutcome
from agentbook.durable.calls.replay.replay_catch_up import may_have_effect
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.fold import Facts, NamedStep
from agentbook.durable.journal.records import Observed, Resolution, StepValue
from agentbook.durable.journal.unknown_outcomes import Halted, start_of


async def decide(
    writer: Writer, in_flight: Mapping[str, InFlightStep], call: StepCall, name: str
) -> Use | StepOutcome | None:
    """Return the outcome that a call shares, or its halt. After None, start the call before any ``await``.

    Args:
        name: the call's name for the user.
    """
    while True:
        others = [other for other in call.equals if other != call.name]
        running = next((in_flight[other] for other in others if other in in_flight), None)
        if running is None:
            break
        await running.wait_ended()

    facts = writer.fold.facts
    started = [facts.steps[other] for other in others if other in facts.steps and facts.steps[other].marker]
    first = max(started, key=lambda step: start_of(step).seq, default=None)
    if first is None or (call.effect and first.effect_key):  # the key's ledger decides
        return None
    answer = facts.answer_about_repeat(start_of(first).name)
    if answer is not None and answer.ruling == "repeated":
        return None
    is_namesake = first.asked == call.asked or call.described is not None
    if first.has_happened_unseen and (is_namesake or answer is not None):
        return _shared(first.resolution)
    if first.outcome_unknown and first.interruption is None:
        return StepOutcome(halted=Halted(first, first.why_unknown))
    if not (first.in_doubt or first.has_happened_unseen or _has_done_its_work(facts, first)):
        return None
    has_gained_key = call.effect is not None  # as the halt advises. The key's ledger lacks the first call
    if (answer is not None or has_gained_key) and first.final_record is not None:
        return _shared(first.final_record)
    await _note_refusal(writer, first)
    return _in_doubt(first) if first.in_doubt else _refused(writer, call, name, first)


def _has_done_its_work(facts: Facts, step: NamedStep) -> bool:
    marker = start_of(step)
    if marker.child is not None and marker.seq in facts.compensated:
        return False  # its answer no longer holds. The gate guards what the agent's rollback has left
    return bool(step.final_record or step.open_child) and may_have_effect(facts, marker.name)


def _shared(result: StepValue | Resolution | None) -> Use:
    assert result is not None, "the first call has a result"
    if isinstance(result, StepValue):
        return Use(codec.Encoded(result.value), source="equal", report={"mutated": result.mutated})
    if result.error is not None:
        return Use(error=ToolError(result.error.type, result.error.message), source="equal")
    return Use(codec.Encoded(result.value), source="equal", is_resolved=True)


async def _note_refusal(writer: Writer, first: NamedStep) -> None:
    """Record what the user's answer will refer to. A doubtful error is pinned, because the call follows from it."""
    name = start_of(first).name
    if not writer.before_call:  # a dry run writes nothing
        pinned = [first.error.seq] if first.error and first.in_doubt else []
        await writer.append(Observed(repeated=name, after=pinned))


async def keep_refusal_newest(writer: Writer, first: str) -> None:
    """Record a block's refusal again if a parallel step has started since, because an answer would take it as stale."""
    await writer.flush()
    facts = writer.fold.facts
    refusal = facts.repeated.get(first)
    if refusal and any(step.marker and step.marker.seq > refusal.seq for step in facts.steps.values()):
        await _note_refusal(writer, facts.steps[first])


def _in_doubt(first: NamedStep) -> StepOutcome:
    assert first.error is not None, "it has raised an error"
    why = f"{first.why_unknown}{DETAIL}the code calls it again; {how_to_declare(first.error.error.type)}"
    return StepOutcome(halted=Halted(first, why))


def _refused(writer: Writer, call: StepCall, name: str, first: NamedStep) -> StepOutcome:
    handle = handle_code(writer.place.run)
    recorded = start_of(first).name
    attempted = name if call.is_adapter_call else first.asked
    repeat = f"repeat=[{name!r}]" if call.is_adapter_call else "repeat=True"
    once = "keep its result in a variable" if call.agent else "give it a key with once="
    again = "is called a second time" if attempted in (name, call.asked) else f"calls the function of {attempted!r}"
    lines = [
        f"{name!r} {again} with equal arguments, and was not started.",
        f"Within one workflow or block, {repeat} executes each call. If it must take effect only once, {once}.",
        f"To give it the first result: {handle}.override('renamed', {recorded!r}, {attempted!r})",
        f"To execute it, with a second effect: {handle}.override('added', {attempted!r})",
    ]
    arguments = shown_arguments(call, writer.redactor)
    return StepOutcome(refused=StepMismatch("\n".join(lines), recorded, attempted, equal=True, arguments=arguments))
