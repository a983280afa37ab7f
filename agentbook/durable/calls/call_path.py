"""The life of a step or a tool call. Start reading at `DurableCall.perform`.

A step is identified by its name and arguments (`StepMatcher.match`), and a tool call by its position in the turn
(`ToolRunner.identify`). `Steps.run` and `ToolRunner.run` then ask two questions, in this order:

1. Does the journal have the call's outcome? A finished call has happened, whatever a rule would say about it today.
2. Does the gate admit the call? A call that it holds back has no intent yet, so a crash during that wait cannot make
   its outcome unknown.

An admitted call of either kind takes the path in this module, which decides what happens in which order. `DurableStep`
and `DurableToolCall` supply the records of their kind.

A call writes an *intent* before its function runs, and an *outcome* afterwards. The effect lies in another system, so
it cannot be written in one step with either record. A successor therefore finds one of three states:

| the journal has | the function | the successor |
|---|---|---|
| nothing | has not started, and the old holder can no longer start it | starts it |
| an intent | may or may not have had its effect | starts it again only if it is safe |
| an intent and an outcome | has finished | returns the outcome |

A safe step needs no intent, because the first two states lead to the same action. So a stalled holder can still run
one, which does no harm.

**An unsafe call with an intent and no outcome is never started again**, because its effect may have happened. Only a
resolution, by its reconciler or by an operator, can say otherwise.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from agentbook.base.errors import HaltSignal, Signal, ValueNotJournalable
from agentbook.durable.calls import effect_keys
from agentbook.durable.calls.call_policy import CallPolicy
from agentbook.durable.calls.debugging import failure_listeners
from agentbook.durable.calls.effect_naming import Effect
from agentbook.durable.calls.executions import ExecutionScope
from agentbook.durable.calls.gate import Reread, Use
from agentbook.durable.calls.holds import Hold
from agentbook.durable.calls.watched_data import Watch, watch_of_call
from agentbook.durable.journal import trust
from agentbook.durable.journal.fenced_writer import Before, Writer
from agentbook.durable.journal.unknown_outcomes import Start


class FunctionResult(NamedTuple):
    """The value or exception of a call's function. `started` is False if the call was cancelled before that."""

    value: object = None
    error: BaseException | None = None
    started: bool = True
    timed_out: bool = False


class DurableCall[Outcome](ABC):
    """One pass of an admitted call through its phases. A call that had to wait makes another pass, as a new object.

    A phase returns an outcome or a `Hold` to end the pass, or None to continue with the next phase.

    Attributes:
        is_draining: returns whether the worker is shutting down.
        name: the name of the tool, on every route. For a step that calls no tool, its name in the code.
        policy: the call's options.
        code_key: the call's key if its tool runs code, as `Tool.runs_code` says.
        is_resumed: True if this holder has started the call before, as when a remote worker repeats its request.
        is_answered: True if a given outcome replaces the function (`gate.Use`). The call then has no effect.
        on_late: receives a value that this turn can no longer record (internals/calls.md, Late results). `execute`
            sets it if the call must not be repeated.
        reread: set at the admission, if the call is a read that has an equal recorded one.
    """

    writer: Writer
    is_draining: Callable[[], bool]
    name: str
    policy: CallPolicy
    code_key: str | None = None
    is_resumed = False
    is_answered = False
    on_late: Callable[[object], None] | None = None
    reread: Reread | None = None

    async def perform(self) -> Outcome | Hold:
        """Execute an admitted call, and return its recorded outcome. Return a `Hold` if the call must wait.

        An exception of the function is part of the outcome. Only signals, cancellation and journal errors are raised.
        """
        if self.was_interrupted():
            recovered = await self.recover()
            if recovered is not None:
                return recovered

        # The function starts only once the server has confirmed the intent. In the other order, a crash would leave an
        # effect without a trace, and the successor would repeat it. That append also stops a fenced holder.
        not_started = await self.record_intent()
        if not_started is not None:
            return not_started

        with ExecutionScope(None if self.is_answered else self.recorded_intent()), self.watch():
            result = await (self.execute() if self.reread is None else self.read_again(self.reread))
        # The caller gets the outcome only once it is stored, so nothing can depend on a value that a replay lacks.
        return await self.record_outcome(result)

    def watch(self) -> Watch:
        """Return the scope in which the changes of the user's containers are those of this call."""
        return watch_of_call()

    async def record_intent(self) -> Outcome | Hold | None:
        """Take the call's effect key, if it has one, and record that the call starts.

        Every route comes here just before a call starts.
        """
        if self.is_answered or self.is_resumed:
            return await self.start()
        # This is a new start of the function. To delay it, return a `Hold` here.
        if self.policy.replay == "unsafe" and self.is_draining():
            # The end of the drain might interrupt the call. The pause is due at once, and wakes the run elsewhere.
            return Hold(until=self.writer.clock.now(), reason=f"another worker to start {self.name}")
        if self.code_key is not None:
            distrust = await trust.why_not_start(self.writer, self.code_key, self.name, uses_state=self.policy.state)
            if distrust:
                return Hold(signals=(HaltSignal(self.writer.place.run, distrust),))
        effect = self.effect_to_take()
        if effect is None:
            return await self.start()
        # The fence orders the writers of one journal. An effect key orders calls in different runs, so it is reserved
        # first, and the intent then confirms it (internals/journal.md, Effect keys).
        taken = await effect_keys.begin(self.writer, effect, self.write_intent)
        if isinstance(taken, effect_keys.Busy):
            await self.record_key_wait(taken.duplicate)
            return taken.hold
        if isinstance(taken, effect_keys.Duplicate):
            return await self.start_as_duplicate(taken)
        return await self.start()

    async def read_again(self, reread: Reread) -> FunctionResult:
        """Execute a read, unless a check has just done so. Then let `reread` choose the outcome to record."""
        use = reread.outcome
        if use is None:
            result = await self.execute()
            if result.started and isinstance(result.error, Exception | None):  # no signal and no cancellation
                with suppress(ValueNotJournalable):  # `record_value` reports that
                    use = reread.instead(self.as_use(result))
            if use is None:
                return result
        self.answer_with(replace(use, source="", order=0))  # the call has started as one that runs
        return await self.execute()

    async def record_outcome(self, result: FunctionResult) -> Outcome | Hold:
        """Record the function's value or error."""
        if result.error is None:
            try:
                return await self.record_value(result.value)
            except Signal:
                if self.on_late is not None:
                    self.on_late(result.value)  # the turn has ended, but the effect has happened
                raise
        for listener in failure_listeners:
            listener(self.writer.place.run, self.name, result.error)
        return await self.record_error(result.error, result)

    async def record_key_wait(self, duplicate: effect_keys.Duplicate) -> None:  # noqa: B027 - optional
        """Record that the call waits for its effect key. By default, a waiting call has no record."""

    @abstractmethod
    def was_interrupted(self) -> bool:
        """Return whether the call has started before, and may have had its effect."""

    @abstractmethod
    async def recover(self) -> Outcome | Hold | None:
        """Ask the reconciler how an interrupted call has ended. The call may start again only if it did not happen."""

    @abstractmethod
    def effect_to_take(self) -> Effect | None:
        """Return the effect whose key the call must own before it starts."""

    @abstractmethod
    async def write_intent(self, once: object = None, before: Before = None) -> int:
        """Append the intent, and return its sequence. The arguments are those of `effect_keys.WriteIntent`."""

    @abstractmethod
    async def start_as_duplicate(self, duplicate: effect_keys.Duplicate) -> Outcome | None:
        """Start the call with the outcome of its key's owner in place of its function."""

    @abstractmethod
    async def start(self) -> Outcome | None:
        """Write the intent, unless the call has one or needs none."""

    @abstractmethod
    def recorded_intent(self) -> Start | None:
        """Return the intent of a call that has started, or None if it needs none."""

    @abstractmethod
    async def execute(self) -> FunctionResult:
        """Call the function."""

    @abstractmethod
    def as_use(self, result: FunctionResult) -> Use:
        """Return the outcome of the latest `execute`, with what it has displayed and changed."""

    @abstractmethod
    def answer_with(self, use: Use) -> None:
        """Replace the function with one that only delivers a given outcome."""

    @abstractmethod
    async def record_value(self, value: object) -> Outcome:
        """Record the value that `execute` has returned."""

    @abstractmethod
    async def record_error(self, error: BaseException, result: FunctionResult) -> Outcome | Hold:
        """Record the function's error.

        An error such as a timeout does not prove that the effect is missing. Recorded as a failure, it would invite a
        retry, so it is treated like a crash during the call.
        """


def ms_since(started: float) -> float:
    return round((time.perf_counter() - started) * 1000, 3)
