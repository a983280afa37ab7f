"""`WorkflowRuntime`: the engine's side of a `WorkflowContext`, which the worker and the adapters use."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractContextManager
from typing import cast

from agentbook.base.errors import (
    ConfigError,
    JournalError,
    Signal,
)
from agentbook.base.ids import step_key
from agentbook.durable.calls import gate, mismatches
from agentbook.durable.calls.call_policy import CallPolicy, refuse_stray_options
from agentbook.durable.calls.named import reruns
from agentbook.durable.calls.named.questions_and_sleeps import (
    QuestionsAndSleeps,
)
from agentbook.durable.calls.named.saga import Sagas
from agentbook.durable.calls.named.step_functions import StepCall, Task, check_unique, step_call, with_given
from agentbook.durable.calls.named.step_matching import StepMatcher
from agentbook.durable.calls.named.step_runner import StepRunner
from agentbook.durable.calls.named.steps import Steps
from agentbook.durable.calls.pausing import PauseCoordinator, UsageChecks
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.calls.provenance import ChangeWarnings
from agentbook.durable.calls.replay import escaped_errors
from agentbook.durable.calls.replay.code_execution import (
    CodeExecution,
    execution_of,
)
from agentbook.durable.calls.replay.code_tasks import CodeTask, active_task, code_of, running_loop, running_steps
from agentbook.durable.calls.replay.code_timers import CodeTimer
from agentbook.durable.calls.replay.replay_catch_up import UnmatchedCalls
from agentbook.durable.calls.replay.replay_check import ReplayCheck
from agentbook.durable.calls.replay.replay_order import yield_to_loop
from agentbook.durable.calls.run_services import RunServices
from agentbook.durable.journal.error_locations import remember_user_line
from agentbook.durable.journal.fold import Facts, NamedStep
from agentbook.durable.journal.records import Role
from agentbook.durable.journal.repeated_calls import UNSEEN
from agentbook.durable.journal.workflow_records import NamedRecords


class WorkflowRuntime:
    """The named calls of one claim, or of one tool call. User code reaches it only through a `WorkflowContext`.

    - To make a step: `identify` it, or `match` a call that is already built, and pass it to ``runner.perform``.
    - To execute the code: enter `code`.
    - To end it: `idle` waits for its calls, `drain` only for the running steps, and `cancel` interrupts them.

    This class and its parts behave as on a worker. `agentbook.blocks` overrides what differs in a block.

    Attributes:
        id: the run id. `place` also has the turn and the attempt.
        loop: the event loop on which its methods must be called.
        main: the execution of the code. Blocks have their own: see `execution`.
        runner: runs identified steps, and `waits` runs questions and sleeps.
        steps: the steps in flight, and the keys and values of recorded ones.
        named: writes the records of named calls.
        matcher: finds the name of a call in the journal.
        pausing: counts the active calls. Enter its `active_call` before writing a record.
        checks: whether the run has ended, and whether a call is allowed here.
    """

    __slots__ = (
        "_changes",
        "_firing",
        "_lazy_sagas",
        "checks",
        "id",
        "journal",
        "loop",
        "main",
        "matcher",
        "named",
        "pausing",
        "place",
        "runner",
        "services",
        "steps",
        "waits",
    )

    steps_class = Steps
    matcher_class = StepMatcher
    unmatched_class = UnmatchedCalls
    waits_class = QuestionsAndSleeps
    runner_class = StepRunner
    sagas_class = Sagas

    def __init__(self, journal: TurnJournal, services: RunServices) -> None:
        self.place = journal.writer.place
        self.id = self.place.run
        self.journal = journal
        self.services = services
        self.loop = asyncio.get_running_loop()
        self.checks = UsageChecks(journal, services)
        self.named = NamedRecords(journal.writer)
        self.steps = self.steps_class(journal, self.named, services)
        self.matcher = self.matcher_class(self.named, services.prefix, self.steps.safe_effects.read_outside)
        self.main = CodeExecution(journal.writer, services, self.unmatched_class)
        self.main.run = self
        self.main.timers.expired = self._expired
        outer = journal.pauses if services.prefix else None
        self.pausing = PauseCoordinator(journal, self.steps.in_flight, self.main.timers, outer)
        self.steps.on_end = self.main.timers.changed = self.pausing.changed
        self._join_turn()
        self.waits = self.waits_class(journal, self.named, services, self.pausing, self.checks, self.caller)
        self.runner = self.runner_class(self.steps, self.pausing, self.waits, self.checks, self.main)
        self._changes = ChangeWarnings()
        self._firing: dict[str, asyncio.Task[None]] = {}
        self._lazy_sagas: Sagas | None = None

    def _join_turn(self) -> None:
        if not self.services.prefix:
            self.journal.join_workflow(self.pausing, self.main, self._check_unsafe_tool)

    @property
    def facts(self) -> Facts:
        return self.journal.writer.fold.facts

    def step_key(self, name: str) -> str:
        """Return the key under which the journal knows a step."""
        return step_key(self.id, self.place.step, name)

    @property
    def sagas(self) -> Sagas:
        # Created lazily: most runs have no saga.
        if self._lazy_sagas is None:
            self._lazy_sagas = self.sagas_class(
                self.journal,
                self.named,
                self.steps,
                self.pausing,
                self.services,
                self.checks,
                self.identify,
                self.runner.perform,
                self.runner.halt,
            )
        return self._lazy_sagas

    def _check_unsafe_tool(self, tool: str) -> None:
        if self._lazy_sagas is not None:
            self._lazy_sagas.check_outside(tool)

    @property
    def execution(self) -> CodeExecution:
        """The execution that is making a call. Each `book.run` block has its own."""
        caller = active_task.get()
        return self.main if caller is None else execution_of(caller)

    def _check_loop(self) -> None:
        if running_loop() is not self.loop:
            raise ConfigError(
                f"Cannot make a call of run {self.id} on another event loop, such as that of asyncio.run or run_sync "
                "in a thread. Await it in the run's own code."
            )

    async def try_call(self, execution: CodeExecution, call: Callable[[], Coroutine[object, object, None]]) -> bool:
        """Make a call on behalf of the calling code. Return False if that code cannot make calls, as in a thread."""
        is_own_code = self.journal.execution is execution or self.services.prefix
        if not is_own_code or running_loop() is not self.loop:
            return False
        await call()
        return True

    def caller(self) -> CodeTask:
        """Return the task that is making a call. Call it before entering `active_call`."""
        self._check_loop()
        inside = running_steps(self.journal)
        if inside:
            return self.execution.task_within(inside[-1])
        return active_task.get() or self.main.root

    def identify(
        self,
        name: str,
        fn: Callable[..., object],
        args: tuple[object, ...],
        kwargs: dict[str, object],
        policy: CallPolicy,
        *,
        saga: str | None = None,
        is_event: bool = False,
        may_rerun: bool = True,
    ) -> StepCall:
        """Validate a step, and find its name in the journal."""
        with_globals = self.services.with_globals
        prefix = self.services.prefix
        call = step_call(
            name, fn, args, kwargs, policy, prefix=prefix, with_globals=with_globals, recorded=self.facts.steps
        )
        if kwargs:
            refuse_stray_options(f"Step {name!r}", fn, kwargs)
        if saga is not None or is_event:
            call = call._replace(saga=saga, is_event=is_event)
        if call.policy.replay == "unsafe":
            self.checks.not_inside("unsafe step", name)
        call = self.match(call, may_rerun=may_rerun)
        step = self.facts.steps.get(call.name)
        is_plain_replay = step and step.value and not (step.value.mutated or "replaces" in call.metadata)
        return call if is_plain_replay or is_event else with_given(call)

    def identify_tasks(self, tasks: Sequence[Task], *others: str) -> list[StepCall]:
        """Identify the steps of a group. `others` is the name under which its winner or order is recorded, if any."""
        if others and not tasks:
            raise ConfigError(f"{others[0]!r} needs at least one task.")
        check_unique([*(task.name for task in tasks), *others])
        may_rerun = not others  # a recorded winner or order depends on the recorded values
        calls = [
            self.identify(task.name, task.function, task.args, task.kwargs, task.policy, may_rerun=may_rerun)
            for task in tasks
        ]
        return [call.with_metadata(parallel=calls[0].name) for call in calls]

    def match(self, call: StepCall, *, may_rerun: bool = True) -> StepCall:
        """Return a call under its name in the journal. Raise ConfigError or RunEnded if it cannot be made."""
        remember_user_line()
        caller = self.caller()
        facts = self.facts
        name = call.asked.removeprefix(self.services.prefix)
        try:
            call = self.matcher.match(call, caller)
            step = facts.steps.get(call.name)
            is_refused = step and call.agent and step.has_other_model(call.agent.model_name)
            if step is not None and not (is_refused or call.is_event):  # `Book.once` warns itself
                call = self._check_for_edits(call, step, name, may_rerun=may_rerun)
        except (ConfigError, Warning) as error:  # a filter may raise warnings
            execution_of(caller).refusals.withhold(facts, call, error)
            raise
        if self._lazy_sagas is not None:
            call = self._lazy_sagas.enlist(call)
        if call.name in running_steps(self.journal):
            raise ConfigError(
                f"Step {name!r} is called inside its own function, and would wait for itself. Give the inner step "
                "another name."
            )
        if step is not None and (step.final_record or facts.seen_error(call.name, call.since, call.pinned_before)):
            return call
        if facts.fired and call.policy.replay == "safe" and self.waits.has_timed_out(call.name):
            return call  # it times out again, and never starts
        if not facts.failed or facts.failed.keys().isdisjoint(call.sagas):
            self.checks.not_ended()
        if step is None and self._is_prevented(call):
            reruns.note_prevented(self.journal, call)
        return call

    def _is_prevented(self, call: StepCall) -> bool:
        """Return whether a step without records is skipped. In a rollback, a safe one may have started before."""
        if call.described is not None:
            return False
        if self.services.undoing is not None:
            return call.policy.replay == "unsafe" and not call.sagas
        return self.journal.cancelled

    def _check_for_edits(self, call: StepCall, step: NamedStep, name: str, *, may_rerun: bool) -> StepCall:
        self._changes.check_step(name, call.made_by, step.value)
        return call

    def code(self) -> AbstractContextManager[None]:
        """Return a context manager that marks a block as the run's own code, whose tasks are tracked."""
        return code_of(self.main.root)

    def track_current_task(self) -> None:
        """Mark the rest of the current task as the run's own code, for a handler."""
        active_task.set(self.main.root)

    async def compensate_remaining(self) -> None:
        await self.sagas.compensate_remaining()

    def check_no_open_saga(self) -> None:
        """Raise UsageError if completing the run would leave a saga's effects neither kept nor compensated."""
        if self._lazy_sagas is not None or any(step.sagas for step in self.facts.steps.values()):
            self.sagas.check_none_open()

    @property
    def within_saga(self) -> bool:
        return self.sagas.open

    async def idle(self, *, ends: bool = True, then: str = "") -> None:
        """Wait until no call is in flight and every function has returned.

        Args:
            ends: True if a workflow or a handler's turn ends here, which it may not while an unsafe call is unmatched.
            then: the name of the work that follows in another execution, if any. That work may be a fallback.

        Raises:
            Paused: the run has paused for a blocked call.
            StepMismatch: an unsafe call is unmatched, and the code cannot be suspended for a halt.
        """
        if len(self.main.tasks) > 1:
            await yield_to_loop()  # let tasks that the code has just created make their first calls
        self.steps.cancel_waits_for_runs()
        await self.pausing.ended()
        replay_state = ReplayCheck(self.main, self.journal, "").state
        while ends:
            state = replay_state()
            if state.unmatched is None:
                break
            async with self.pausing.active_call():
                mismatch = mismatches.mismatch(self.id, state.unmatched, "")
                if state.stalled:
                    await self.runner.refuse(mismatch, self.main.root)
                else:
                    await asyncio.sleep(gate.POLL)
            await self.pausing.ended()
        root = self.main.root
        abandoned = self.main.abandoned
        if self.services.prefix:
            for start in self.main.matched.runs.values():
                abandoned.forget(start)  # a tool may start a job, and only report its status to the model
        while then:
            found = abandoned.blocking(self.facts, root)
            if not found or found.may_arrive:
                break
            async with self.pausing.active_call():
                step = self.facts.steps.get(found.step)
                mismatch = mismatches.mismatch(self.id, found.step, then, abandoned=True, step=step)
                await self.runner.refuse(mismatch, root)
        self.main.over = True

    async def note_escaped(self, error: BaseException, block: CodeExecution | None = None) -> escaped_errors.Escape:
        """Record that an error has left the code."""
        if self.checks.ended or self.journal.stopped:
            return escaped_errors.Escape()
        return await escaped_errors.note_escaped(self.journal.writer, block or self.main, error)

    def doubtful_steps(self, error: BaseException) -> list[NamedStep]:
        """Return the steps in doubt whose errors leave the code with `error`."""
        return escaped_errors.doubtful_steps(self.facts, self.main, error)

    async def note_skipped_steps(self) -> None:
        """Mark the unsafe steps that a tool's replay has not reached, because the tool's result does not show them."""
        writer = self.journal.writer
        for marker in list(self.main.unmatched.relevant_to(writer, "", None)):
            if marker.name + UNSEEN not in writer.fold.facts.steps:
                await self.named.store_value(marker.name + UNSEEN, None, metadata={"role": Role(kind="internal")})

    async def drain(self) -> None:
        """Reject new calls, cancel blocked ones, and wait until every running step has finished and is recorded."""
        self._close()
        self.steps.cancel_waits_for_runs()
        while self.steps.in_flight:
            await next(iter(self.steps.in_flight.values())).wait_ended()

    async def cancel(self) -> None:
        """Reject new calls, cancel blocked ones, and cancel every running step and record its outcome."""
        self._close()
        await self.steps.cancel_all()

    def _close(self) -> None:
        self.main.over = True
        self.pausing.close()

    def _expired(self, timer: CodeTimer) -> None:
        """Fire a timer of the code that is due. Record the firing first if other work could race with it."""
        if timer.name in self._firing:
            return  # it expired while the run was pausing, and again after the run resumed
        execution = self.main
        alone = len(execution.tasks) == len(execution.timers) == 1 and self.pausing.quiet
        is_due = execution.clock.caught_up or self.pausing.live or (alone and timer.sleeps)
        if not is_due and execution.timers.postpone(timer):
            return
        if alone:
            timer.fire()
            return
        firing = asyncio.create_task(self._fire(timer))
        self._firing[timer.name] = firing
        firing.add_done_callback(lambda _: self._firing.pop(timer.name))

    async def _fire(self, timer: CodeTimer) -> None:
        if not (self.journal.stopped or self.main.over):  # else the code only cleans up
            try:
                async with self.pausing.active_call():
                    fired = await self.named.store_fired(code=self.services.prefix + timer.name)
                    await self.main.fire(timer, fired.seq, fired.at)
            except (Signal, JournalError):
                pass  # the run has ended here, and the code's next call raises the reason
            return
        timer.fire()
        self.pausing.changed()


def runtime_of(execution: CodeExecution) -> WorkflowRuntime:
    return cast("WorkflowRuntime", execution.run)
