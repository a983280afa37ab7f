"""The safe steps that count as effects, because a replay must not pass over them (internals/calls.md, Safe effects).

- **A step that has read its idempotency key** is safe only under that key. With other arguments it would get another
  key, and the service would pay again.
- **A step that cleans up after an error**, in ``finally`` or at the exit of ``async with``, may undo an earlier step.
  A retry would replay that step's result, and continue without the seat that it had reserved.

Their outcomes have ``is_effect``, so that changed code must match them as it matches an unsafe step.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable

from agentbook.base.errors import Signal
from agentbook.durable.calls.named.step_functions import StepCall
from agentbook.durable.calls.replay.cleanup import is_cleaning_up
from agentbook.durable.calls.replay.code_execution import CodeExecution, execution_behind
from agentbook.durable.calls.tool_call_types import tool_of
from agentbook.durable.journal.error_outcomes import classify
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.fold import Facts


class KeyNotAdmitted(Signal):
    """Ends a safe function that asks for its key while the replay is behind. It runs again once the gate admits it."""


class SafeEffects:
    """Observes which safe steps of one claim read their idempotency keys.

    Only the call of `WorkflowContext.key` shows that a new step is an effect. If the gate might hold such a step, that
    call raises `KeyNotAdmitted`, before the function can have sent the key.

    Attributes:
        read_outside: the names whose keys the code has read outside of their steps.
    """

    __slots__ = ("_readers", "_unadmitted", "read_outside")

    def __init__(self) -> None:
        self.read_outside: set[str] = set()
        self._readers: set[str] = set()
        self._unadmitted: set[str] = set()

    def note_read(self, step: str) -> None:
        """Note that the function of a step reads a key. Call it in any thread."""
        self._readers.add(step)
        if step in self._unadmitted:
            raise KeyNotAdmitted(f"Step {step!r} waits until the replay has caught up.")

    def deny_key(self, step: str) -> None:
        """Stop a running step when it reads its key, because a step that may replace it is about to start."""
        self._unadmitted.add(step)

    def was_stopped(self, call: StepCall) -> bool:
        """Return whether `note_read` has raised in the function of a step, which may have caught that."""
        return call.name in self._unadmitted and call.name in self._readers

    def counts(self, call: StepCall) -> bool:
        """Return whether a safe step is known to be an effect."""
        if not call.may_be_safe_effect:
            return False
        tool = tool_of(call.function)
        has_key = call.name in self._readers or call.asked in self.read_outside or bool(tool and tool.wants_call)
        return has_key or call.cleans_up

    def needs_gate(self, writer: Writer, call: StepCall) -> bool:
        """Return whether a safe step that is about to start must pass the gate as an unsafe one does."""
        self._unadmitted.discard(call.name)
        execution = execution_behind(call)
        refusal = execution.refusals.mismatch
        if call.cleans_up and refusal is not None and refusal.equal:
            return True  # a block's halt unwinds its code, which must still have its reservation after the answer
        unmatched = execution.unmatched
        facts = writer.fold.facts
        if not unmatched or call.name in facts.steps:
            return False
        if unmatched.was_unsafe(facts, call):
            return True
        if not call.may_be_safe_effect or call.cleans_up:
            return False
        related = list(unmatched.relevant_to(writer, call.asked, call, execution.order.first_released))
        if not related:
            return False
        has_namesake = any(start.replay == "safe" and facts.steps[start.name].asked == call.asked for start in related)
        follows_cleanup = any(start.cleans_up_after for start in related)  # it may need what that step has released
        return has_namesake or follows_cleanup or self.hold_key(call)

    def hold_key(self, call: StepCall) -> bool:
        """Return True if a safe step is known to be an effect. Otherwise let it start, but not read its key."""
        if self.counts(call):
            return True
        self._unadmitted.add(call.name)
        return False


def matched(call: StepCall, arguments: Hashable, execution: CodeExecution) -> StepCall:
    """Note whether a safe step cleans up, and whether it retries one that may have sent its idempotency key."""
    last_write = execution.matched.last_write
    if last_write and call.may_be_safe_effect and is_cleaning_up():
        call = call._replace(cleans_up=True).with_metadata(cleans_up_after=last_write)
    open_keys = execution.matched.open_keys.get(arguments)
    if not open_keys or call.policy.repeat:
        return call
    # Parallel tasks may each retry an equal step, and one task may also start another for each try.
    own = (key_name for key_name, caller in open_keys.items() if caller is call.caller)
    key_name = next(own, next(iter(open_keys)))
    del open_keys[key_name]
    if not open_keys:
        del execution.matched.open_keys[arguments]
    return call._replace(key_name=key_name)


def keep_keys(calls: Iterable[StepCall], execution: CodeExecution) -> None:
    """Keep the idempotency keys of safe steps for their equal calls, because the code has not learned their results."""
    for call in calls:
        request = execution.matched.requests.get(call.name)
        if request and call.caller and call.policy.stores_key and call.described is None:
            execution.matched.open_keys.setdefault(request.arguments, {})[call.key_name or call.name] = call.caller


def leaves_key_open(facts: Facts, call: StepCall, error: BaseException) -> bool:
    """Return whether a service may have acted on the idempotency key of a step that has raised `error`."""
    if call.key_name is not None:
        return True  # a refusal of the second try says nothing about the first
    if call.is_nested:  # only the step around it is stored as an effect
        return classify(error) == "unknown"
    return call.name in facts.steps and facts.steps[call.name].is_safe_effect
