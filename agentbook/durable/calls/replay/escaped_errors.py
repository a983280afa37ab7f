"""An error that leaves the code is retried, even if the code made unsafe calls on its way out.

Those calls may be alerts, but they may also have undone earlier steps, which a retry would replay as done. So if the
run has any other effect, the error stays pinned until the user calls `Run.retry`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import cast

from agentbook.durable.calls.replay.code_execution import CodeExecution
from agentbook.durable.calls.replay.received_errors import RaisedError
from agentbook.durable.calls.replay.replay_catch_up import StepLike, may_have_effect
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.fold import Facts, NamedStep
from agentbook.durable.journal.records import Observed


async def note_escaped(writer: Writer, execution: CodeExecution, error: BaseException) -> str:
    """Record the step errors that have left the code. Return advice if a new try would only raise them again."""
    facts = writer.fold.facts
    advice = ""
    calls = {raised.seq: raised.call for raised in _step_errors(execution, error)}
    for seq, call in calls.items():
        step = facts.steps[call.name]
        is_pinned = seq in facts.pinned_errors
        if call.sagas or not step.has_failed or not (is_pinned or step.interruption):
            continue
        handlers = _handlers(facts, execution, call, seq)
        stays_pinned = is_pinned and not _only_alerted(facts, execution, handlers)
        pinned = [seq] if stays_pinned else []
        await writer.append(Observed(escaped=seq, handled_by=handlers or [], after=pinned))
        advice = advice or _advice(writer.place.run, call, step, stays_pinned=stays_pinned)
    return advice


def _handlers(facts: Facts, execution: CodeExecution, call: StepLike, error: int) -> list[int] | None:
    """Return the intents of the steps that an error has passed on its way out. None if no step has pinned the error."""
    markers = [step.marker for step in facts.steps.values() if step.marker]
    pinned_at = min((marker.seq for marker in markers if error in marker.after), default=None)
    if pinned_at is None:
        return None
    paths = {task.path for task in (call.caller or execution.root).lineage()}
    called = [marker for marker in markers if marker.name in execution.matched.requests]
    return [marker.seq for marker in called if marker.seq >= pinned_at and tuple(marker.branch) in paths]


def _only_alerted(facts: Facts, execution: CodeExecution, handlers: list[int] | None) -> bool:
    """Return whether the `handlers` of an error cannot have undone anything, because the run has no other effect."""
    if handlers is None or execution.errors.has_key:
        return False
    if not handlers:
        return True
    for name, step in facts.steps.items():
        if step.marker is None or step.marker.seq in handlers or not may_have_effect(facts, name):
            continue
        is_earlier_alert = name not in execution.matched.requests and facts.is_superseded(step.marker)
        if not is_earlier_alert:
            return False
    return True


def _advice(run: str, call: StepLike, step: NamedStep, *, stays_pinned: bool) -> str:
    retry = f"book.get({run!r}).retry({call.asked!r})"
    if step.outcome_unknown:
        resolve = f"Check whether it happened. If so: book.get({run!r}).resolve({step.key!r}, value=…)"
        if stays_pinned:
            return f"{resolve}\nThen, unless the code has undone earlier steps: {retry}"
        return f"{resolve}\nThen resume the run."
    if not stays_pinned:
        return ""
    return (
        f"Step {call.asked!r} is not retried: the code has acted on its error, and may have undone earlier steps.\n"
        f"If their effects still hold: {retry}"
    )


def _step_errors(execution: CodeExecution, error: BaseException | None, depth: int = 8) -> Iterator[RaisedError]:
    """Follow groups and ``raise … from``, but no `__context__`: a fallback may have paid, and then hit a bug."""
    if error is None or depth == 0:
        return
    if id(error) in execution.errors.raised:
        yield execution.errors.raised[id(error)]
    elif isinstance(error, BaseExceptionGroup):
        for inner in cast("BaseExceptionGroup[BaseException]", error).exceptions:  # pyright: ignore[reportUnnecessaryCast]
            yield from _step_errors(execution, inner, depth - 1)
    else:
        yield from _step_errors(execution, error.__cause__, depth - 1)
