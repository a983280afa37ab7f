"""The errors for calls that the gate refuses: what has changed, and how the user can continue."""

from __future__ import annotations

from agentbook.base import codec
from agentbook.base.errors import StepMismatch
from agentbook.base.halt_messages import AGENT_OF_FIRST_RELEASE, NEW_ID_REPEATS, handle_code
from agentbook.base.ids import OTHER_RUN
from agentbook.durable.journal.fold import NamedStep

SET_ORDER = "A set's order differs in each process: loop over sorted(…)."
"""The cause of a mismatch without any edit. It precedes ``renamed``, which would skip the call for another item."""


def mismatch_of_tool(run: str, step: str, recorded: str, instead: str) -> StepMismatch:
    """Build the error for a tool call that a replay has not made. `instead` says what the code does."""
    lines = [
        f"{recorded:.200} is recorded, and this code {instead}.",
        "Nothing was started, because that might do the same work twice.",
        *_how_to_remove(run, step),
    ]
    return StepMismatch("\n".join(lines), step, "")


def mismatch_of_model(run: str, step: NamedStep, model: str) -> StepMismatch:
    """Build the error for a call of `run.agent` that equals the recorded `step` in all but its model."""
    assert step.marker is not None, "an agent has an intent"
    name = step.marker.name
    lines = [
        f"Step {name!r} has given this input to the model {step.marker.model}, and this code asks {model}.",
        "The agent was not started again. Restore the model, and resume the run or run the cell again.",
        f"To keep what is recorded: {handle_code(run)}.override('renamed', {name!r}, {step.asked!r})",
        f"To ask the new model without repeating an effect: {handle_code(run)}.fork(at={name!r}, code=…)",
        "Code that compares models needs a name for each model's call.",
    ]
    return StepMismatch("\n".join(lines), name, step.asked)


def mismatch_of_edit(run: str, recorded: str, asked: str, later: str) -> StepMismatch:
    """Build the error for a block's edited safe step, on whose recorded value the call `later` may depend."""
    lines = [
        f"Step {asked!r} has a result of other code, and {later} followed it.",
        f"To execute the new code: {handle_code(run)}.override('added', {asked!r})",
        f"To keep the recorded result: {handle_code(run)}.override('renamed', {recorded!r}, {asked!r})",
        "Then run the cell again. A recorded unsafe step is not repeated, and asks if its arguments have changed.",
    ]
    return StepMismatch("\n".join(lines), recorded, asked)


def mismatch_of_fixed_edit(run: str, recorded: str, asked: str, *, has_ended: bool) -> StepMismatch:
    """Build the error for a block's edited safe step, whose recorded value belongs to a saga or to an ended run."""
    lines = [f"Step {asked!r} has a result of other code."]
    if not has_ended:
        lines.append("A saga may need that result for a rollback. To execute the new code, give the step another name.")
    return _keep_only(run, recorded, asked, lines, "To keep the recorded result", has_ended=has_ended)


def mismatch_of_edited_task(recorded: str, asked: str) -> StepMismatch:
    """Build the error for a block's edited safe task, on whose recorded value a winner or an order depends."""
    lines = [
        f"Task {asked!r} has a result of other code, on which the recorded winner or order depends.",
        "To execute the new code, give both the task and its group another name. To keep the result, undo the edit.",
    ]
    return StepMismatch("\n".join(lines), recorded, asked)


def mismatch_of_objects(run: str, recorded: str, asked: str, *, has_ended: bool) -> StepMismatch:
    """Build the error for a block's step that only objects identify, whose attributes are not the recorded ones."""
    lines = [
        f"Step {asked!r} is recorded for an object with other attributes, so its result may be another call's.",
        "If this is other work, also pass an argument that can be serialized, such as an id.",
    ]
    return _keep_only(run, recorded, asked, lines, "If it is the same call", has_ended=has_ended)


def mismatch_of_mutation(run: str, recorded: str, asked: str, *, has_ended: bool) -> StepMismatch:
    """Build the error for a recorded step whose change of its arguments or its `self` cannot be repeated."""
    lines = [
        f"Step {asked!r} has changed an argument or its `self`, and a replay cannot repeat that change.",
        "Let its function return the data instead. To execute a safe step again, give it another name.",
    ]
    return _keep_only(run, recorded, asked, lines, "To continue without the change", has_ended=has_ended)


def _keep_only(run: str, recorded: str, asked: str, lines: list[str], keep: str, *, has_ended: bool) -> StepMismatch:
    """Build the error for a recorded result that no override can replace. `keep` introduces the one that keeps it."""
    advice = f"{keep}: {handle_code(run)}.override('renamed', {recorded!r}, {asked!r})"
    if has_ended:
        call = f"{handle_code(run)}.fork(at={recorded!r})"
        advice = f"The run has ended. Call {call} once, and use the fork's id. {NEW_ID_REPEATS}"
    error = StepMismatch("\n".join([*lines, advice]), recorded, asked)
    vars(error)["keep_only"] = True  # for `Mismatch.of`
    return error


def mismatch(
    run: str,
    recorded: str,
    attempted: str,
    *,
    abandoned: bool = False,
    arguments: str = "",
    step: NamedStep | None = None,
) -> StepMismatch:
    """Build the `StepMismatch` for a call that the gate has refused. `step` is the recorded one."""
    if abandoned and step is not None and step.is_unserved_duplicate:
        lines = _explain_duplicate(run, step, attempted)
    elif abandoned:
        lines = _explain_fallback(run, recorded, attempted, step)
    elif attempted and step is not None and step.invokes_adapter:
        added = f"{handle_code(run)}.override('added', {attempted!r})"
        lines = [f"{attempted!r} was not started.", AGENT_OF_FIRST_RELEASE, f"If it is other work, call {added}."]
    elif attempted and step is not None and step.first_record.cleans_up_after and step.asked != attempted:
        lines = _explain_cleanup(run, recorded, step.first_record.cleans_up_after, attempted)
    elif attempted:
        lines = [_describe_change(recorded, attempted), *_recorded_result(step)]
        if arguments:
            lines.append(f"The refused call: {attempted}({brief(arguments)})")
        lines += _how_to_confirm(run, recorded, attempted, step)
    else:
        lines = [
            f"step {recorded!r} is recorded, and this code ends without calling it.",
            *_how_to_remove(run, recorded),
        ]
    return StepMismatch("\n".join(lines), recorded, attempted, abandoned=abandoned, arguments=arguments)


def why_abandoned(step: NamedStep | None) -> str:
    """Say why the code has not received the result of a step."""
    if step is None or OTHER_RUN in step.asked:
        return "its caller has stopped waiting, or has received an error"
    if step.resolution is not None:
        return "its outcome was unknown at the time"
    return "a timeout, a cancellation, a race or a halt has abandoned it"


def _explain_cleanup(run: str, cleanup: str, earlier: str, attempted: str) -> list[str]:
    return [
        f"{attempted!r} was not started: {cleanup!r} has cleaned up after an error, and may have undone {earlier!r}.",
        f"If it has, this run cannot continue, because it would replay {earlier!r}. {NEW_ID_REPEATS}",
        f"If it has not: {handle_code(run)}.override('added', {attempted!r})",
    ]


def _explain_duplicate(run: str, step: NamedStep, attempted: str) -> list[str]:
    once = step.effect_key
    assert once is not None, "a duplicate has a key"
    state = "may still do" if step.waits_for_key else "has already done"
    return [
        f"{attempted!r} was not started: it may be a fallback for step {step.asked!r}.",
        f"Another call {state} {once.key!r}.",
        f"Give {attempted!r} a once= key: the same one if it is a fallback, and its own if it is other work.",
        f"Then call {handle_code(run)}.resume(), or run the cell again.",
        f"To execute it as it is, call .override('added', {attempted!r}) instead.",
    ]


def brief(text: str) -> str:
    """Shorten a text to one line."""
    line = text.replace("\n", ", ")
    if len(line) > 120:
        return line[:120] + "…"
    return line


def _recorded_result(step: NamedStep | None) -> list[str]:
    """Identify a recorded call by its result, because the journal has only a digest of its arguments."""
    if step is None or step.value is None or step.value.value is None:
        return []
    label = "The recorded run" if OTHER_RUN in step.asked else "The recorded call returned"
    return [f"{label}: {brief(repr(codec.plain(step.value.value)))}"]


def _explain_fallback(run: str, recorded: str, attempted: str, step: NamedStep | None) -> list[str]:
    resume = f"call {handle_code(run)}.resume(), or run the cell again."
    otherwise = (
        f"If {attempted!r} must run anyway, or is refused again, call .override('added', {attempted!r}) instead."
    )
    if OTHER_RUN in recorded:
        return [
            f"{attempted!r} was not started: it may be a fallback for another run.",
            "The code has not received the result of a run or batch that it started.",
            *_recorded_result(step),
            f"Once that run can give its result, {resume}",
            otherwise,
        ]
    return [
        f"{attempted!r} was not started: it may be a fallback for step {recorded!r}.",
        f"The code has not received the result of step {recorded!r}: {why_abandoned(step)}.",
        f"To continue with that result, {resume}",
        otherwise,
        "To let a step such as an alert run after a timeout, give it a once= key.",
    ]


def _describe_change(recorded: str, attempted: str) -> str:
    if recorded.partition("·")[0] != attempted:
        return f"step {recorded!r} is recorded, and this code asks for {attempted!r} instead."
    if OTHER_RUN in recorded:
        return "a run is recorded, and this code starts a run with another id instead."
    return f"step {recorded!r} is recorded with other arguments, so this call was refused."


def _how_to_confirm(run: str, recorded: str, attempted: str, step: NamedStep | None) -> list[str]:
    has_same_name = recorded.partition("·")[0] == attempted
    added = f".override('added', {attempted!r}) for a new call"
    resume = f"call {handle_code(run)}.resume(), or run the cell again."
    if has_same_name and OTHER_RUN in recorded:
        return [f"Pass the recorded id as run_id=. Then {resume}", f"{SET_ORDER} Or use {added}."]
    if step is None or OTHER_RUN in recorded or OTHER_RUN in attempted:  # no recorded result can replace the call
        others = f"Otherwise use {added}, or .override('removed', {recorded!r}) for a deleted one."
        return [f"Restore the old code. Then {resume}", others]
    causes = f"{SET_ORDER} The call for another item is not the same call."
    if has_same_name:
        causes = f"{SET_ORDER} Reads, random values and the time belong in replay='safe' steps."
    renamed = f"{handle_code(run)}.override('renamed', {recorded!r}, {attempted!r})"
    choices = f"If it is the same, skip it: {renamed}. If not: .override('added', {attempted!r})"
    if has_same_name:
        return [causes, choices]
    removed = f"If the code no longer makes the recorded call: .override('removed', {recorded!r}). Its effect remains."
    return [choices, removed] if step.first_record.block else [causes, choices, removed]


def _how_to_remove(run: str, recorded: str) -> list[str]:
    return [
        f"If you have removed the call on purpose: {handle_code(run)}.override('removed', {recorded!r})",
        "That does not undo its effect. Otherwise restore the old code and resume.",
    ]
