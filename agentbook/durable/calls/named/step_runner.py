"""`StepRunner`: what happens between the code's `await` of an identified step and its result.

The step itself takes the path in `call_path.py`. If it is blocked, its caller waits in place or the run pauses, and the
step takes the path again (internals/calls.md, Waiting).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import cast

from agentbook.base.errors import (
    AlreadyDone,
    HaltSignal,
    Paused,
    ResumeHalt,
    RunCancelledError,
    RunFailed,
    SagaAborted,
    StepMismatch,
)
from agentbook.base.ids import root_of, step_key
from agentbook.base.notices import notify
from agentbook.durable.calls import mismatches
from agentbook.durable.calls.gate import Diverged
from agentbook.durable.calls.holds import Hold, halt_for_other_run
from agentbook.durable.calls.named import agent_calls, equal_steps, parallel, reruns, safe_effects
from agentbook.durable.calls.named.changed_arguments import Restored
from agentbook.durable.calls.named.durable_step import DurableStep
from agentbook.durable.calls.named.parallel import Completed
from agentbook.durable.calls.named.questions_and_sleeps import (
    QuestionsAndSleeps,
)
from agentbook.durable.calls.named.step_functions import (
    StepCall,
)
from agentbook.durable.calls.named.step_matching import take_back
from agentbook.durable.calls.named.step_tasks import StepOutcome
from agentbook.durable.calls.named.steps import Steps
from agentbook.durable.calls.pausing import PauseCoordinator, UsageChecks
from agentbook.durable.calls.replay.code_execution import (
    CodeExecution,
    execution_behind,
    execution_of,
)
from agentbook.durable.calls.replay.code_tasks import CodeTask, running_steps
from agentbook.durable.journal.approval_requests import CallToApprove, approval_to_ask
from agentbook.durable.journal.records import Answer, Mismatch, StepAbandoned
from agentbook.durable.journal.unknown_outcomes import Halted, unpaused_halt
from agentbook.durable.journal.workflow_records import Metadata

log = logging.getLogger(__name__)

_NO_NOTICES = frozenset[str]()

RUN_ENDINGS = (RunFailed, SagaAborted, RunCancelledError)
"""The errors of a wait for a run that has ended."""


class StepRunner:
    """Runs steps for the code that awaits them: waits while they are blocked, and delivers outcomes in replay order."""

    __slots__ = (
        "_announced",
        "_checks",
        "_journal",
        "_main",
        "_pausing",
        "_place",
        "_restored",
        "_services",
        "_steps",
        "_waits",
    )

    def __init__(
        self,
        steps: Steps,
        pausing: PauseCoordinator,
        waits: QuestionsAndSleeps,
        checks: UsageChecks,
        main: CodeExecution,
    ) -> None:
        self._steps = steps
        self._pausing = pausing
        self._waits = waits
        self._checks = checks
        self._main = main
        self._journal = steps.journal
        self._services = steps.services
        self._place = steps.writer.place
        self._announced = _NO_NOTICES
        self._restored: dict[int, Restored] = {}

    async def perform(self, call: StepCall) -> object:
        """Run an identified step, wait through any halt, and return its value or raise its error."""
        caller = call.caller
        assert caller is not None, "the call has been matched"
        execution = execution_of(caller)

        async def run() -> list[StepOutcome]:
            if call.agent is not None:
                self._services.on_agent(call.name, call.agent)
                wait = partial(self._wait_for_agent, call, caller)
                return [await agent_calls.outcome(self._steps, self._pausing, call, caller, wait)]
            return [await DurableStep(self._steps, call).run()]

        entered = False
        received = False
        execution.matched.awaited[call.name] = None
        try:
            async with self._pausing.active_call():
                entered = True
                (ended,) = await self.outcomes(caller, [call], run)
                received = True
                if ended.error is not None:
                    raise ended.error
                return self._steps.value(call)
        except asyncio.CancelledError:
            if not entered:
                safe_effects.keep_keys([call], execution)
            if not received and self._may_be_unrecorded(call, entered=entered):
                # A repetition must reuse the step's name, or a replay would confuse the two.
                take_back([call], caller)
            raise
        finally:
            execution.matched.awaited.pop(call.name, None)

    def _may_be_unrecorded(self, call: StepCall, *, entered: bool) -> bool:
        return call.policy.replay == "safe" or (call.policy.repeat and not (entered and call.agent))

    async def outcomes(
        self,
        caller: CodeTask,
        calls: Sequence[StepCall],
        run: Callable[[], Awaitable[list[StepOutcome]]],
        group: tuple[str, Metadata] | None = None,
    ) -> list[StepOutcome]:
        """Run steps and return their outcomes in replay order. After a halt, try again once the run resumes."""
        execution = execution_of(caller)
        task = asyncio.current_task()
        assert task is not None, "a coroutine runs in a task"
        unsafe = [call.name for call in calls if call.policy.replay == "unsafe"]
        shielded = len(unsafe) == len(calls) and group is None and not (calls and calls[0].agent)
        cancellations = task.cancelling()
        returned = False
        effects = [call.name for call in calls if call.has_effects]
        execution.abandoned.started(effects, caller)
        try:
            follows_timeout = execution.cancelled_calls and unsafe
            is_keyed = any(call.effect for call in calls)
            if follows_timeout and not execution.abandoned.blocking(self._steps.facts, caller, is_keyed=is_keyed):
                await self._waits.pin_cancelled_calls(caller)
            if calls and self._steps.facts.fired:
                was_shielded = shielded and all(map(self._steps.has_started, calls))  # a held step can be cancelled
                await self._waits.replay_timeout(calls[0].name, caller=caller, shielded=was_shielded)
            ends = await run()
            while await self._wait_if_blocked(caller, calls, ends, group):
                ends = await run()
            await self._deliver(caller, calls, ends, shielded=shielded)
            returned = True
            execution.abandoned.returned(effects)
            if is_keyed:
                execution.abandoned.abandon(self._already_done(calls))
            return ends
        except BaseException as error:
            execution.abandoned.abandon(effects, is_halt=not isinstance(error, asyncio.CancelledError))
            safe_effects.keep_keys(calls, execution)
            raise
        finally:
            cancelled = task.cancelling() > cancellations
            if cancelled and calls:
                safe_step = calls[0].what if calls[0].replay == "safe" else None
                self._waits.note_cancelled(caller, calls[0].name, safe_step)
            caller.overdue = returned and cancelled  # the timeout ends the code's next call instead

    async def in_order(
        self, name: str, calls: list[StepCall], metadata: Metadata, caller: CodeTask
    ) -> AsyncIterator[Completed]:
        """Run steps, and yield their results in the order that is recorded under `name`."""
        ends: list[StepOutcome] = []
        yielded: set[str] = set()
        order = parallel.in_order(self._steps, self._steps.named, name, calls, ends, metadata)
        try:
            while True:
                # The call is not active between items, because the caller may stop iterating.
                async with self._pausing.active_call():
                    done = await anext(order, None)
                    if done is None and await self._wait_if_blocked(caller, calls, ends, (name, metadata)):
                        ends.clear()
                        order = parallel.in_order(self._steps, self._steps.named, name, calls, ends, metadata)
                        continue
                    if done is None:
                        await self._deliver(caller, calls, ends)
                        execution_of(caller).abandoned.abandon(self._already_done(calls))
                        parallel.raise_failures(self._steps, calls, ends, self._services.prefix)
                        return
                    if done.name in yielded:
                        continue
                    yielded.add(done.name)
                    record = self._steps.facts.steps[done.name].final_record
                    assert record is not None, "it has a value"
                    await execution_of(caller).receive(record.seq, record.at)
                    if done.given and not done.given.is_settled:
                        await self._restore_arguments(caller, calls, done.name)
                yield Completed(done.asked.removeprefix(self._services.prefix), self._steps.value(done))
        except asyncio.CancelledError:
            missed = [call for call in calls if call.name not in yielded]
            execution_of(caller).abandoned.abandon(call.name for call in missed)
            safe_effects.keep_keys(missed, execution_of(caller))
            raise

    def _already_done(self, calls: Sequence[StepCall]) -> list[str]:
        """Return the steps that have raised ``AlreadyDone`` in the code. An adapter's error goes to its model."""
        steps = self._steps.facts.steps
        names = [call.name for call in calls if not call.is_adapter_call]
        return [name for name in names if name in steps and steps[name].is_unserved_duplicate]

    async def _wait_if_blocked(
        self,
        caller: CodeTask,
        calls: Sequence[StepCall],
        ends: Sequence[StepOutcome],
        group: tuple[str, Metadata] | None,
    ) -> bool:
        """Halt the run if a step has no outcome. Return True when the run resumes, or False if nothing was blocked.

        If the code cannot be suspended, as in a block, raise `ResumeHalt` or `StepMismatch` instead.
        """
        if len(ends) == 1 and ends[0].record is not None:
            return False  # fast path
        over_budget = [end.error for end in ends if isinstance(end.error, HaltSignal) and end.error.over is not None]
        if over_budget and self._waits.can_pause:
            await self._pausing.wait(over_budget[0])
            return True
        if calls and calls[0].waits_for_run and await self._halt_with_other_run(ends[0].error):
            return True
        parallel.failures(ends)
        halted = tuple(end.halted for end in ends if end.halted is not None)
        refused = [end.refused for end in ends if end.refused is not None]
        held = [(end.name, end.hold) for end in ends if end.hold is not None]
        try:
            if halted:
                cause = next(end.error for end in ends if end.halted is halted[0])
                await self.halt(halted, cause)
            elif refused:
                await self.refuse(refused[0], caller)
            elif held:
                name, hold = held[0]
                call = next((call for call in calls if call.name == name), calls[0])  # only a group's ends have names
                await self._wait_out(call, hold)
            else:
                return False
        except (ResumeHalt, StepMismatch, Diverged):
            safe_effects.keep_keys(calls, execution_of(caller))
            take_back(calls, caller, group)
            raise
        return True

    async def halt(self, halted: tuple[Halted, ...], why: BaseException | None) -> None:
        """Wait until an operator has resolved some calls. Raise `ResumeHalt` if the code cannot be suspended."""
        nested = bool(running_steps(self._journal))
        if self._waits.can_pause and not nested:
            await self._pausing.wait(*(unpaused_halt(call, brief=True) for call in halted))
            return
        if self._waits.can_pause:
            for call in halted:
                self._pausing.add_nested_halt(call)
        raise unpaused_halt(halted[0], book=self._journal.writer.book) from why

    async def _halt_with_other_run(self, error: BaseException | None) -> bool:
        """Halt this run if the run that it awaits has an unknown outcome. Return True when this run resumes.

        The code is suspended if possible, because an exception would cancel sibling tasks and run ``finally`` blocks.
        """
        if error is None or not self._waits.can_pause or self._journal.services.host is None:
            return False
        halt = halt_for_other_run(error, self._place.run)
        if halt is None:
            return False
        await self._pausing.wait(halt)
        return True

    async def _wait_out(self, call: StepCall, hold: Hold) -> None:
        """Wait until a held step should be tried again. Raise if the code can neither pause nor wait in place."""
        if hold.approval is not None:
            await self._ask_approval(call, hold.approval)
            return
        if hold.is_over:
            return
        timers = execution_behind(call).timers
        has_timeout = call.caller is not None and any(map(timers.due_for, call.caller.lineage()))
        if has_timeout and hold.until is not None:
            hold = replace(hold, signals=())  # the code's own timeout would not fire in a halted run
        await self._wait_for_hold(call, hold)

    async def _wait_for_hold(self, call: StepCall, hold: Hold) -> None:
        """Pause the run for a hold, or wait in place where it cannot be replayed. A block overrides this."""
        signals = hold.as_signals(self._place.run)
        if hold.until is not None and not hold.signals and self._checks.unreplayed_call():
            await self._wait_in_place(call, hold.until, hold.reason)
        elif self._waits.can_pause:
            await self._pausing.wait(*signals)
        else:
            raise hold.error or signals[0]

    async def _wait_for_agent(self, call: StepCall, caller: CodeTask, signal: Paused) -> None:
        if not self._waits.can_pause:
            take_back([call], caller)
            raise agent_calls.halt_in(signal) or signal
        await self._pausing.wait(*(signal.together or (signal,)))

    async def _wait_in_place(self, call: StepCall, until: datetime, reason: str) -> None:
        """Wait under the run's claim, and tell the user once why, because no pause records the reason."""
        notice = (
            f"{call.name_for_user(self._services.prefix)} in run {root_of(self._place.run)} is waiting for {reason}."
        )
        if notice not in self._announced:
            self._announced |= {notice}
            notify(log, notice)
        await self._services.clock.wait_until(until)

    async def _ask_approval(self, call: StepCall, request: CallToApprove) -> None:
        """Wait until the user has approved or denied a step. The answer holds only for the step's present digest."""
        self._checks.not_inside("a step that needs an approval, such as", request.tool)
        id_ = approval_to_ask(self._steps.facts, step_key(self._place.run, self._place.step, call.name), call.name)
        answer = await self._waits.ask(id_, request, bool, raw=True, step=call)
        self._steps.decisions[call.name, call.digest] = cast("Answer", answer)

    async def refuse(self, mismatch: StepMismatch, caller: CodeTask) -> None:
        """Halt the run for a call that the gate has refused. Raise `mismatch` if the code cannot be suspended."""
        if not self._waits.can_pause or self._journal.services.host is None:
            execution_of(caller).refusals.mismatch = mismatch
            if mismatch.abandoned and self._steps.facts.refused_fallbacks.get(mismatch.attempted) != mismatch.recorded:
                await self._journal.writer.append(StepAbandoned(name=mismatch.recorded, fallback=mismatch.attempted))
            if mismatch.equal:
                await equal_steps.keep_refusal_newest(self._journal.writer, mismatch.recorded)
            if mismatch.equal and execution_of(caller).order.block_loop is not None:
                # A loop would catch an exception, and skip its remaining items. The block raises `mismatch`.
                raise HaltSignal(self._place.run, str(mismatch), mismatch=Mismatch.of(mismatch))
            raise mismatch
        after = execution_of(caller).errors.observed() if mismatch.abandoned else []
        details = Mismatch.of(mismatch).model_copy(update={"after": after})
        await self._pausing.wait(
            HaltSignal(self._place.run, f"{type(mismatch).__name__}: {mismatch}", mismatch=details)
        )

    def _delivers_results(self) -> bool:
        return not (self._journal.stopped or self._main.over)

    async def _deliver(
        self, caller: CodeTask, calls: Sequence[StepCall], ends: Sequence[StepOutcome], *, shielded: bool = False
    ) -> None:
        """Wait until the steps' outcomes are released to their caller, and record which errors it has observed.

        If `shielded`, keep waiting even if a timeout or a sibling cancels the caller.
        """
        execution = execution_of(caller)
        last = ends[0] if len(ends) == 1 else max(ends, key=lambda end: end.seq, default=StepOutcome())
        if last.seq:
            keeps_waiting = self._delivers_results if shielded else None
            await execution.receive(last.seq, last.at, keeps_waiting)
        if any(call.given and not call.given.is_settled for call in calls):
            await self._restore_arguments(caller, calls)
        self._note_received(execution, calls, ends)

    async def _restore_arguments(self, caller: CodeTask, calls: Sequence[StepCall], only: str | None = None) -> None:
        """Repeat what the recorded steps of a group, or `only` one, have changed in their arguments, or else ask."""
        facts = self._steps.facts
        running = [each.step.given for each in self._steps.in_flight.values() if each.step.given]
        executed = [call.given for call in calls if call.given and call.given.is_passed]
        steps = ((call, facts.steps.get(call.name)) for call in calls if only in (None, call.name))
        recorded = [(call, step.value) for call, step in steps if step and step.value and step.value.mutated]
        # Newest first: of the steps that share a list, only the last one stores its changes.
        for call, value in sorted(recorded, key=lambda each: -each[1].seq):
            if call.given is None or call.given.is_settled:
                continue
            if not call.given.restore(value, self._restored, executed, running):
                await self._ask_about_mutation(caller, calls, call, value.seq)

    async def _ask_about_mutation(self, caller: CodeTask, calls: Sequence[StepCall], call: StepCall, seq: int) -> None:
        """Halt until the user lets the code continue without a step's change. A rollback never waits."""
        while self._services.undoing is None and not self._steps.facts.is_kept(call.asked, seq):
            has_ended = self._checks.ended
            mismatch = mismatches.mismatch_of_mutation(self._place.run, call.name, call.asked, has_ended=has_ended)
            if has_ended:
                raise mismatch  # the run can take no override, so no card offers one
            try:
                await self.refuse(mismatch, caller)
            except StepMismatch:
                take_back(calls, caller)
                raise

    def _note_received(self, execution: CodeExecution, calls: Sequence[StepCall], ends: Sequence[StepOutcome]) -> None:
        for call in calls:
            if call.policy.replay == "unsafe":
                self._note_finished(execution, call)
        if any(end.record for end in ends):
            writes = (call.name for call in calls if not call.policy.read_only and call.role != "model")
            execution.matched.last_write = next(writes, execution.matched.last_write)
        failed = [end for end in ends if end.error is not None and end.seq]
        if failed:
            self._note_errors(execution, calls, failed)

    def _note_finished(self, execution: CodeExecution, call: StepCall) -> None:
        """Note that the code receives the outcome of an unsafe step, and report a call that only shares a result."""
        finished = execution.matched.finished
        is_first = call.name not in finished
        finished.add(call.name)
        step = self._steps.facts.steps.get(call.name)
        if step is not None and call.effect:
            execution.abandoned.received_by_key(self._steps.facts, step)
            return
        if (is_first and self._place.iteration == 0) or call.role not in (None, "tool"):
            return
        if step is None or step.final_record is None or step.interruption:
            return
        if is_first and step.final_record.iteration == self._place.iteration:
            return  # otherwise an earlier turn of a handler has made the call
        name = call.asked.removeprefix(self._services.prefix)
        try:
            reruns.note_equal_call(self._journal, call, name, has_ended=self._checks.ended)
        except Warning as error:  # a filter may raise warnings
            execution.refusals.withhold(self._steps.facts, call, error)
            raise

    def _note_errors(self, execution: CodeExecution, calls: Sequence[StepCall], failed: Sequence[StepOutcome]) -> None:
        by_name = {call.name: call for call in calls}
        for end in failed:
            assert end.error is not None, "the step has failed"
            call = by_name.get(end.name, calls[0])  # only the outcomes of a group have names
            execution.errors.mark_raised(end.error, end.seq, call, execution.root)
            if safe_effects.leaves_key_open(self._steps.facts, call, end.error):
                safe_effects.keep_keys([call], execution)
            is_final = isinstance(end.error, AlreadyDone) or (call.waits_for_run and isinstance(end.error, RUN_ENDINGS))
            is_users = call.described is None or call.waits_for_run
            if is_users and not is_final and self._services.undoing is None:
                reruns.warn_of_old_error(self._journal, call, end.seq, has_ended=self._checks.ended)
