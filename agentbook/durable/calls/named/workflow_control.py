"""How a worker starts, drains and stops a `WorkflowContext`: that of a run, or that of one tool call."""

# pyright: reportPrivateUsage=false

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import cached_property

from agentbook.base.errors import UsageError
from agentbook.base.ids import step_key, subject_of
from agentbook.durable.calls import gate, mismatches
from agentbook.durable.calls.named.step_functions import StepOptions, effect_of_event
from agentbook.durable.calls.named.workflow_context import WorkflowContext
from agentbook.durable.calls.pausing import PauseCoordinator
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.calls.replay import escaped_errors
from agentbook.durable.calls.replay.code_execution import CodeExecution, execution_of
from agentbook.durable.calls.replay.code_tasks import active_task, code_of
from agentbook.durable.calls.replay.replay_order import yield_to_loop
from agentbook.durable.calls.run_services import RunServices
from agentbook.durable.journal.fold import NamedStep
from agentbook.durable.journal.records import Observed, Replay, Role, StepRuling
from agentbook.durable.journal.repeated_calls import UNSEEN
from agentbook.durable.journal.resolutions import StatedOutcome, named_in, resolve_as_holder


class WorkflowControl:
    """Starts, drains and stops the code that uses a `WorkflowContext`. It has no state of its own."""

    __slots__ = ("run",)

    def __init__(self, run: WorkflowContext) -> None:
        self.run = run

    def new_try(self) -> CodeExecution:
        """Start a new execution for a cell, under the same claim. Failed steps are tried again.

        The exception is a step that a block which is still running has called: that block may be about to fall back.
        """
        self.run._changes.reset()
        writer = self.run._journal.writer
        steps = self.run._named.facts.steps
        running = [block for block in self.run._blocks if not block.left or len(block.tasks) > 1]
        self.run._blocks = running
        errors: list[int] = []
        for block in running:
            for name in block.matched.requests:
                step = steps.get(name)
                if step is not None and step.error is not None:
                    errors.append(step.error.seq)
        if self.run._checks.ended:
            since = 0  # a run that has ended retries nothing, so its code receives the recorded errors
        elif errors:
            since = min(errors) - 1
        else:
            since = writer.fold.upto
        execution = CodeExecution(writer, self.run._services, since=since)
        running.append(execution)
        execution.run = self.run
        return execution

    @property
    def pausing(self) -> PauseCoordinator:
        return self.run._pausing

    def code(self) -> AbstractContextManager[None]:
        """Return a context manager that marks a block as the run's own code, whose tasks are tracked."""
        return code_of(self.run._main.root)

    def track_current_task(self) -> None:
        """Mark the rest of the current task as the run's own code, for a handler."""
        active_task.set(self.run._main.root)

    async def handle_event(
        self, key: str, fn: Callable[..., object], args: tuple[object, ...], *, replay: Replay, timeout: float | None
    ) -> tuple[object, NamedStep]:
        """Run the only step of a `book.once` run with this delivery's arguments. Return its value and its records."""
        call = self.run._identify("event", fn, args, {}, StepOptions(replay=replay, timeout=timeout), is_event=True)
        if replay == "unsafe":
            effect = call.effect or effect_of_event(key, fn, args)  # a tool keeps its own key
            call = call._replace(effect=effect._replace(any_arguments=True))
        return await self.run._perform(call), self.run._named.facts.steps[call.name]

    async def compensate_remaining(self) -> None:
        await self.run._sagas.compensate_remaining()

    def check_no_open_saga(self) -> None:
        """Raise UsageError if completing the run would leave a saga's effects neither kept nor compensated."""
        if self.run._lazy_sagas is not None or any(step.sagas for step in self.run._named.facts.steps.values()):
            self.run._sagas.check_none_open()

    @property
    def within_saga(self) -> bool:
        return self.run._sagas.open

    async def resolve(self, subject: str, outcome: StatedOutcome, *, min_age: float | None = None) -> None:
        """Resolve a step, given by its key or name, under the current claim. Raises as `Run.resolve`."""
        subject = subject_of(subject, self.run.id)
        name = next(
            (name for name, step in self.run._named.facts.steps.items() if step.marker and step.key == subject), ""
        )
        name = name or self.run._services.prefix + subject
        key = step_key(self.run.id, self.run._step_id, name)
        in_flight = name in self.run._steps.in_flight
        await resolve_as_holder(self.run._journal.writer, key, outcome, in_flight=in_flight, min_age=min_age)

    async def record_override(self, override: StepRuling) -> None:
        """Record the user's decision about a changed step, under the current claim."""
        writer = self.run._journal.writer
        await writer.append(named_in(writer.fold, override))
        self.run._matcher.read_journal()
        refused = self.run._refused
        self.run._refused = None
        refusal = None if refused is None else execution_of(refused).refusal
        if refused is not None and refusal is not None:
            execution_of(refused).refusal = None
            if refusal.abandoned and (override.ruling, override.name) == ("added", refusal.attempted):
                # so that the cell times out or fails again, and reaches the call
                await self.run._waits.pin_cancelled_calls(refused)
                errors = execution_of(refused).unpinned_errors(writer.fold.facts)
                if errors:
                    await writer.append(Observed(after=errors))

    async def idle(self, *, ends: bool = True, then: str = "") -> None:
        """Wait until no call is in flight and every function has returned.

        Args:
            ends: True if a workflow or a handler's turn ends here, which it may not while an unsafe call is unmatched.
            then: the name of the work that follows in another execution, if any. That work may be a fallback.

        Raises:
            Paused: the run has paused for a blocked call.
            StepMismatch: an unsafe call is unmatched, and the code cannot be suspended for a halt.
        """
        if len(self.run._main.tasks) > 1:
            await yield_to_loop()  # let tasks that the code has just created make their first calls
        self.run._steps.cancel_waits_for_runs()
        await self.run._pausing.ended()
        replay_state = self.run._main.replay_state(self.run._journal, "")
        while ends and not self.run._in_cell:
            state = replay_state()
            if state.unmatched is None:
                break
            async with self.run._pausing.active_call():
                mismatch = mismatches.mismatch(self.run.id, state.unmatched, "")
                if state.stalled:
                    await self.run._refuse(mismatch, self.run._main.root)
                else:
                    await asyncio.sleep(gate.POLL)
            await self.run._pausing.ended()
        root = self.run._main.root
        abandoned = self.run._main.abandoned
        if self.run._services.prefix:
            for start in self.run._main.matched.runs.values():
                abandoned.forget(start)  # a tool may start a job, and only report its status to the model
        while then:
            found = abandoned.blocking(self.run._named.facts, root)
            if not found or found.may_arrive:
                break
            async with self.run._pausing.active_call():
                step = self.run._named.facts.steps.get(found.step)
                mismatch = mismatches.mismatch(self.run.id, found.step, then, abandoned=True, step=step)
                await self.run._refuse(mismatch, root)
        self.run._main.over = True

    async def note_escaped(self, error: BaseException, block: CodeExecution | None = None) -> str:
        """Record that an error has left the code. Return advice if a new try would only raise it again."""
        if self.run._checks.ended or self.run._journal.stopped:
            return ""
        return await escaped_errors.note_escaped(self.run._journal.writer, block or self.run._main, error)

    async def note_skipped_steps(self) -> None:
        """Mark the unsafe steps that a tool's replay has not reached, because the tool's result does not show them."""
        writer = self.run._journal.writer
        for marker in list(self.run._main.unmatched.relevant_to(writer, "", None)):
            if marker.name + UNSEEN not in writer.fold.facts.steps:
                await self.run._named.store_value(marker.name + UNSEEN, None, metadata={"role": Role(kind="internal")})

    async def drain(self) -> None:
        """Reject new calls, cancel blocked ones, and wait until every running step has finished and is recorded."""
        self._close()
        self.run._steps.cancel_waits_for_runs()
        while self.run._steps.in_flight:
            await next(iter(self.run._steps.in_flight.values())).wait_ended()

    async def cancel(self) -> None:
        """Reject new calls, cancel blocked ones, and cancel every running step and record its outcome."""
        self._close()
        await self.run._steps.cancel_all()

    def _close(self) -> None:
        self.run._main.over = True
        self.run._pausing.close()


class ToolContext:
    """The durable operations of one execution of a tool. `slot` is its concurrency slot, released while it waits."""

    def __init__(self, journal: TurnJournal, services: RunServices, key: str, name: str, declared: Replay) -> None:
        self.slot: asyncio.Semaphore | None = None
        self._journal = journal
        self._services = services
        self._key = key
        self._name = name
        self._declared = declared
        self._calling: list[asyncio.Task[object] | None] = []
        self._over = False

    @cached_property
    def _control(self) -> WorkflowControl:
        # Created lazily: most tools make no durable call.
        unsafe_tool = "" if self._declared == "safe" else self._name
        services = replace(self._services, prefix=f"{self._key}/", unsafe_tool=unsafe_tool)
        control = WorkflowControl(WorkflowContext(self._journal, services))
        control.pausing.slot = self.slot
        return control

    @property
    def only_waits(self) -> bool:
        return "_control" in self.__dict__ and self._control.pausing.only_waits

    def code(self) -> AbstractContextManager[None]:
        return self._control.code() if self._declared == "safe" else nullcontext()

    async def finish(self, *, cancel: bool) -> None:
        """Wait for the tool's durable calls, cancelling them first if `cancel` is set. Reject all later calls."""
        if "_control" in self.__dict__:
            if cancel:
                for task in self._calling:
                    if task is not None and task is not asyncio.current_task():
                        task.cancel()
                await self._control.cancel()
            else:
                await self._control.note_skipped_steps()
            then = "" if cancel else "next reply"
            await self._control.idle(ends=False, then=then)
            self._control.pausing.close()
        self._over = True

    async def invoke(self, method: str, /, *args: object, **kwargs: object) -> object:
        if self._over:
            raise UsageError(f"Tool {self._name} has already returned, so it cannot make further durable calls.")
        task = asyncio.current_task()
        self._calling.append(task)
        try:
            return await getattr(self._control.run, method)(*args, **kwargs)
        finally:
            self._calling.remove(task)
