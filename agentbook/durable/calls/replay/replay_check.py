"""Whether an execution may start an unsafe call, or end: the replay's part of the gate's decision.

The call is held back by the first of these that applies:

1. An earlier call was refused (`received_errors.py`).
2. The code lacks the result of an unsafe step, so the call may be a fallback for it (`abandoned_calls.py`).
3. The journal has an unsafe call that the code has not made again, which may be the same work (`replay_catch_up.py`).
"""

from __future__ import annotations

import asyncio

from agentbook.durable.calls.gate import CAUGHT_UP, ReplayState
from agentbook.durable.calls.journal_port import JournalPort
from agentbook.durable.calls.replay.abandoned_calls import LostResult, needs_override
from agentbook.durable.calls.replay.code_execution import CodeExecution
from agentbook.durable.calls.replay.replay_catch_up import StepLike


class ReplayCheck:
    """Computes the `ReplayState` for one call. The gate polls `state` until the call may start or the run halts."""

    __slots__ = ("_call", "_deadlines", "_execution", "_journal", "_name", "_time")

    def __init__(self, execution: CodeExecution, journal: JournalPort, name: str, call: StepLike | None = None) -> None:
        """`name` is the call's name in the code, or empty for the end of the code. `call` is None except for a step."""
        self._execution = execution
        self._journal = journal
        self._name = name
        self._call = call
        self._time = asyncio.get_running_loop().time
        self._deadlines: dict[int | None, float] = {}

    def state(self) -> ReplayState:
        execution = self._execution
        journal = self._journal
        name = self._name
        refusal = execution.refusals.error if name else execution.refusals.mismatch
        if refusal:
            return ReplayState(refusal=refusal)

        lost = self._lost_result() if name else None
        if lost is not None:
            if lost.may_arrive and self._has_time(None):
                return ReplayState(name, unmatched=lost.step)
            return ReplayState(name, abandoned=lost.step)

        step = self._unmatched_step()
        # A changed handler may make a step of what it has recorded as a tool call.
        tool = journal.positions.unmatched_tool(name) if self._call and journal.execution is execution else None
        if step is None and tool is None:
            return CAUGHT_UP
        remaining = len(execution.unmatched) + execution.order.remaining - journal.position
        # The tasks in which a handler makes its tool calls are not tracked.
        is_tool_call = self._call is None and bool(name)
        can_catch_up = execution.can_catch_up or is_tool_call or tool is not None
        return ReplayState(name, unmatched=step or tool, stalled=not (self._has_time(remaining) and can_catch_up))

    def _has_time(self, progress: int | None) -> bool:
        """Return False once `progress` has stayed the same for the timeout. A long replay may take any time in all."""
        if self._execution.order.held_calls:
            self._deadlines.clear()
        now = self._time()
        return now < self._deadlines.setdefault(progress, now + self._execution.catch_up_timeout)

    def _lost_result(self) -> LostResult | None:
        """Return an unsafe step whose result the code lacks, so that this call may be a fallback for it."""
        execution = self._execution
        call = self._call
        fold = self._journal.writer.fold
        facts = fold.facts
        is_keyed = bool(call and call.effect)
        # A fallback that was refused stays refused, even if the replay does not lose the result in the same way.
        refused_for = facts.refused_fallbacks.get(self._name)
        follows_error = bool(execution.errors or facts.failed)
        if refused_for and follows_error and not is_keyed and needs_override(facts, refused_for):
            return LostResult(refused_for, may_arrive=False)

        own = facts.steps.get(call.name) if call else None
        if own and own.outcome_unknown:
            return None  # it has started, and its reconciler must be asked
        caller = call.caller if call and call.caller else execution.root
        lost = execution.abandoned.blocking(facts, caller, is_keyed=is_keyed)
        if lost is not None or not execution.since:
            return lost

        # A halt stops only one block of a run, and the user may run another block next.
        unresolved = execution.unmatched.unresolved(fold)
        return None if unresolved is None else LostResult(unresolved, may_arrive=execution.can_catch_up)

    def _unmatched_step(self) -> str | None:
        """Return a recorded step that the code must call before this call."""
        execution = self._execution
        if not execution.unmatched:
            return None
        writer = self._journal.writer
        excused_before = writer.fold.facts.excused_before(self._name, execution.earlier.upto)
        markers = execution.unmatched.relevant_to(writer, self._name, self._call, execution.order.first_released)
        return next((marker.name for marker in markers if marker.seq > excused_before), None)
