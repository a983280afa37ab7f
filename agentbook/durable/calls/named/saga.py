"""Sagas: groups of steps that are compensated in reverse order after a failure (internals/calls.md, Sagas).

`durable/journal/saga_compensation.py` decides which calls are compensated, and this module runs the compensations.
Each one is recorded after it returns, so an interrupted rollback resumes where it stopped, and may run its last
compensation again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from types import TracebackType
from typing import NamedTuple, Self, overload

from agentbook.base import codec
from agentbook.base.annotations import signature_of
from agentbook.base.concurrency import discard_error
from agentbook.base.deferred_code import refuse_yielding, unfinished_work
from agentbook.base.errors import (
    ConfigError,
    HaltSignal,
    JournalError,
    Paused,
    RollingBack,
    RunEnded,
    SagaAborted,
    Signal,
    ToolError,
    UsageError,
)
from agentbook.base.failpoints import failpoint, substituted
from agentbook.base.halt_messages import handle_code
from agentbook.base.ids import step_key
from agentbook.durable.calls.call_policy import DEFAULT_REPLAY, CallPolicy, Reconcile
from agentbook.durable.calls.effect_naming import Once
from agentbook.durable.calls.named.durable_step import DurableStep
from agentbook.durable.calls.named.step_functions import (
    StepCall,
    refuse_guarded_compensation,
    tool_arguments,
    tool_input,
)
from agentbook.durable.calls.named.step_functions import call as call_function
from agentbook.durable.calls.named.steps import Steps
from agentbook.durable.calls.pausing import PauseCoordinator, UsageChecks
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.calls.replay.code_execution import execution_behind
from agentbook.durable.calls.replay.code_tasks import is_cancelled
from agentbook.durable.calls.replay.replay_catch_up import may_have_effect
from agentbook.durable.calls.replay.replay_order import START_TICKS, yield_to_loop
from agentbook.durable.calls.run_services import RunServices
from agentbook.durable.calls.scopes import Scope
from agentbook.durable.calls.tool_call_types import DeclaredTool, ToolCall, function_name, plain_binding, tool_of
from agentbook.durable.journal import saga_compensation
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.journal.error_outcomes import ErrorTypes
from agentbook.durable.journal.fold import DIED, NamedStep
from agentbook.durable.journal.records import ErrorInfo, Record, Replay
from agentbook.durable.journal.saga_compensation import CallToUndo
from agentbook.durable.journal.tool_results import error_info
from agentbook.durable.journal.unknown_outcomes import Halted, unpaused_halt
from agentbook.durable.journal.workflow_records import NamedRecords
from agentbook.durable.journal.wrapped_errors import error_text

_RESUMABLE = (JournalError, RunEnded)
"""Errors that do not fail a saga: it continues when its block is entered again."""

_NAME_SAGAS = "Sagas of one name are matched by their order: in a loop, name each by its item, as in run.saga(item_id)."

Plan = Callable[[Sequence[Record]], list[CallToUndo]]
"""A function that decides how to compensate each call, given the records that the rollback has written so far."""


@dataclass(frozen=True, slots=True)
class _SagaScope(Scope):
    """Encloses the block of a saga."""

    sagas: Sagas
    name: str


class MisplacedStep(JournalError):
    """A saga's step is recorded elsewhere. The run halts without a rollback, so that corrected code can continue it."""

    reason = "replay_mismatch"


class Saga:
    """A group of steps that are compensated together. Use it as ``async with run.saga() as saga:``.

    Attributes:
        name: The name of the saga within its run.
    """

    def __init__(self, sagas: Sagas, name: str) -> None:
        self.name = name
        self._sagas = sagas
        self._full_name = sagas.services.prefix + name
        self._code = sagas.declared.setdefault(self._full_name, SagaCode())
        self._inside = False

    async def __aenter__(self) -> Self:
        await self._sagas.enter(self._full_name)
        self._inside = True
        self._sagas.enter_scope(self._full_name)
        return self

    @overload
    async def do[T](
        self,
        name: str,
        fn: Callable[..., Awaitable[T]],
        *args: object,
        undo: Callable[[T], object] | Callable[[], object] | None = None,
        replay: Replay = DEFAULT_REPLAY,
        timeout: float | None = None,
        reconcile: Reconcile | None = None,
        unknown_on: ErrorTypes | None = None,
        failed_on: ErrorTypes | None = None,
        once: Once | None = None,
        repeat: bool = False,
        **kwargs: object,
    ) -> T: ...
    @overload
    async def do[T](
        self,
        name: str,
        fn: Callable[..., T],
        *args: object,
        undo: Callable[[T], object] | Callable[[], object] | None = None,
        replay: Replay = DEFAULT_REPLAY,
        timeout: float | None = None,
        reconcile: Reconcile | None = None,
        unknown_on: ErrorTypes | None = None,
        failed_on: ErrorTypes | None = None,
        once: Once | None = None,
        repeat: bool = False,
        **kwargs: object,
    ) -> T: ...
    async def do(
        self,
        name: str,
        fn: Callable[..., object],
        *args: object,
        undo: Callable[..., object] | None = None,
        replay: Replay = DEFAULT_REPLAY,
        timeout: float | None = None,
        reconcile: Reconcile | None = None,
        unknown_on: ErrorTypes | None = None,
        failed_on: ErrorTypes | None = None,
        once: Once | None = None,
        repeat: bool = False,
        **kwargs: object,
    ) -> object:
        """Execute a step of the saga, and register its compensation. The other arguments are those of `run.step`.

        Args:
            fn: The step's function. It must be atomic, because a step that raises is not compensated.
            undo: The compensation. It receives the step's recorded result, if it takes an argument. It may run more
                than once, so it must be idempotent. It defaults to the ``compensate`` of a `Tool`. A step without
                either is reported as uncompensated.

        Raises:
            ConfigError: An argument is invalid. Nothing was written.
            Exception: Whatever `fn` raised. The saga is rolled back if the exception leaves its block.
        """
        policy = CallPolicy(
            replay=replay,
            timeout=timeout,
            reconcile=reconcile,
            unknown_on=unknown_on,
            failed_on=failed_on,
            once=once,
            repeat=repeat,
        )
        call = self._sagas.identify(name, fn, args, kwargs, policy, saga=self._full_name)
        call = call.with_options(on_unknown="halt")  # whatever its tool says, a rollback needs the outcome
        tool = tool_of(fn)
        if undo is None and tool is not None and tool.policy.compensate is not None:
            undo = partial(self._sagas.compensate_tool, tool, call)
        if call.effect is not None:
            call = call._replace(effect=call.effect._replace(in_saga=undo is not None))
        takes_value = undo is not None and _takes_value(undo, name)
        if call.name not in self._sagas.named.facts.steps:  # a step that has started must reach its rollback
            refuse_yielding(f"Step {name!r} was not started: its undo=", undo)
        self._sagas.check_step(call, inside=self._inside)
        self._code.steps[call.name] = call
        if undo is not None:
            self._code.compensations[call.name] = StepUndo(undo, takes_value)
        return await self._sagas.perform(call)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._inside = False
        self._sagas.leave_scope(self._full_name)
        await self._sagas.leave(self._full_name, error)


def _takes_value(undo: Callable[..., object], step: str) -> bool:
    """Return whether a compensation takes its step's result. Raise ConfigError if it cannot be called that way."""
    if not callable(undo):
        raise ConfigError(
            f"Step {step!r}: undo={undo!r} is not callable. Pass the function itself: a rollback calls it later."
        )
    refuse_guarded_compensation(undo)
    try:
        signature = signature_of(undo)
    except (ValueError, TypeError):  # some built-in functions have no signature
        return True
    with suppress(TypeError):
        signature.bind("result")
        return True
    with suppress(TypeError):
        signature.bind()
        return False
    named = (p for p in signature.parameters.values() if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD))
    required = ", ".join(p.name for p in named if p.default is p.empty)
    raise ConfigError(
        f"Step {step!r}: undo={function_name(undo)} requires {required}, but receives only the step's result, "
        "or no argument. Use a lambda to pass the other arguments."
    )


class StepUndo(NamedTuple):
    """The compensation of a step, and whether it takes the step's result."""

    function: Callable[..., object]
    takes_value: bool


@dataclass(slots=True)
class SagaCode:
    """The steps and compensations that the code has declared for one saga.

    Attributes:
        is_settled: True once nothing is left to compensate.
        succeeded: True once the block has exited without an error, even if that is not recorded yet.
    """

    steps: dict[str, StepCall] = field(default_factory=dict[str, StepCall])
    compensations: dict[str, StepUndo] = field(default_factory=dict[str, StepUndo])
    is_settled: bool = False
    succeeded: bool = False


@dataclass(slots=True, eq=False)
class Sagas:
    """The sagas of one run.

    Attributes:
        identify: builds the `StepCall` for a call of `Saga.do`.
        perform: executes or replays a step.
        halt: pauses the run until an operator has resolved the calls with unknown outcomes.
        declared: what the code has declared for each saga that it has reached, by the saga's full name.
    """

    journal: TurnJournal
    named: NamedRecords
    steps: Steps
    pausing: PauseCoordinator
    services: RunServices
    checks: UsageChecks
    identify: Callable[..., StepCall]
    perform: Callable[[StepCall], Awaitable[object]]
    halt: Callable[[tuple[Halted, ...], BaseException | None], Awaitable[None]]
    declared: dict[str, SagaCode] = field(default_factory=dict[str, SagaCode])

    @property
    def run_id(self) -> str:
        return self.journal.writer.place.run

    @property
    def open(self) -> bool:
        """True while a saga would need a rollback if the run failed or were cancelled."""
        facts = self.named.facts
        started = set(self.declared)
        for step in facts.steps.values():
            started.update(step.sagas)
        settled = {name for name, code in self.declared.items() if code.is_settled}
        return not all(saga_compensation.saga_has_ended(facts, name) for name in started - settled)

    def enter_scope(self, saga: str) -> None:
        """Mark the current task as inside a saga's block. `BlockSaga` must call it: `enter` runs in another task."""
        self.leave_scope(saga)
        _SagaScope(self, saga).enter()

    def leave_scope(self, saga: str) -> None:
        _SagaScope(self, saga).leave()

    def _enclosing(self) -> list[str]:
        facts = self.named.facts
        own = [scope.name for scope in _SagaScope.enclosing() if scope.sagas is self]
        return [name for name in own if not saga_compensation.saga_has_ended(facts, name)]

    def enlist(self, call: StepCall) -> StepCall:
        """Add an unsafe step to the sagas that enclose it, for their rollbacks. Return the updated call."""
        if call.policy.compensate is not None and call.saga is None:
            self._refuse_lost_compensation(call)
        sagas = self._enclosing() if call.replay == "unsafe" else []
        if call.saga in sagas:
            sagas = sagas[: sagas.index(call.saga)]  # `outer.do` in an inner block belongs to the outer saga only
        if not sagas:
            return call
        call = call._replace(within=tuple(sagas), metadata={**call.metadata, "within": sagas})
        facts = self.named.facts
        for saga in sagas:
            self.declared[saga].steps[call.name] = call
            if saga in facts.failed and may_have_effect(facts, call.name) and saga not in facts.steps[call.name].sagas:
                warn(
                    f"Step {call.asked!r} is recorded outside of saga {saga!r}, which has failed. The step's effect "
                    f"remains, although the saga fails as before. {_NAME_SAGAS}"
                )
        return call

    def _refuse_lost_compensation(self, call: StepCall) -> None:
        """Raise ConfigError if a saga encloses a new `run.step` of a tool with a compensation."""
        if self._enclosing() and call.name not in self.named.facts.steps:
            raise ConfigError(
                f"Step {call.asked!r} was not started: run.step cannot apply compensate=, so a rollback would skip "
                "it. Use saga.do(…)."
            )

    async def compensate_tool(self, tool: DeclaredTool, call: StepCall, result: object) -> None:
        """Run the compensation that a step's tool declares, with the arguments that it has in an `Agent`."""
        writer = self.journal.writer
        key = step_key(self.run_id, writer.place.step, call.name)
        binding = plain_binding(writer, f"{key}.undo", self.named.facts.steps[call.name].first_record)
        own_call = ToolCall(tool.name, tool_input(call, tool), binding=binding)
        await tool.run_compensation(tool_arguments(call, tool), codec.encode(result), own_call)

    def check_outside(self, tool: str) -> None:
        """Raise ConfigError if a saga's block encloses an unsafe tool call: a rollback knows only steps."""
        if any(scope.sagas is self for scope in _SagaScope.enclosing()):
            raise ConfigError(
                f"Unsafe tool {tool!r} is called inside a saga, which cannot compensate it: use saga.do()."
            )

    def check_none_open(self) -> None:
        """Raise UsageError if a saga that does not enclose the caller has effects and no outcome."""
        facts = self.named.facts
        enclosing = self._enclosing()
        for saga in (*saga_compensation.open_sagas(facts), *filter(None, facts.failed)):
            code = self.declared.get(saga, SagaCode())
            plan = saga_compensation.plan_saga(facts, saga, code.compensations.__contains__)
            # A failed saga has reported its uncompensated steps in `SagaAborted`.
            settled = ("skip", "done", "uncompensated", "doubtful") if saga in facts.failed else ("skip", "done")
            steps = [call.subject for call in reversed(plan) if call.status not in settled]
            if steps and not (code.succeeded or saga in enclosing):
                raise UsageError(
                    f"Cannot complete run {self.run_id}: saga {saga!r} is still open, and these steps are not "
                    f"compensated: {', '.join(steps)}. Run the saga's block again to finish it, or call run.cancel() "
                    "first to roll it back. In a cell, put a timeout inside the saga's block, so that it fails the saga"
                )

    async def enter(self, saga: str) -> None:
        """Start or resume a saga. Raise ConfigError if it is not allowed here, or if a step has its name."""
        facts = self.named.facts
        self.checks.not_inside("saga", saga)
        self.journal.check()
        step = facts.steps.get(saga)
        if step is not None and not saga_compensation.saga_has_ended(facts, saga):
            raise ConfigError(f"{saga!r} is the name of a recorded step. Give the saga another name.")
        code = self.declared.setdefault(saga, SagaCode())
        code.is_settled = saga_compensation.saga_has_ended(facts, saga)
        if self.services.sagas and not code.is_settled and self.services.undoing is None and not self.checks.ended:
            await self.services.sagas.entered()

    def check_step(self, call: StepCall, *, inside: bool) -> None:
        """Reject a step that could not be compensated with its saga. `inside` is whether the block is still open."""
        saga = call.saga or ""
        facts = self.named.facts
        if call.name == saga:
            raise ConfigError(f"Step {call.name!r} has the same name as its saga. Give the step another name.")

        step = facts.steps.get(call.name)
        may_have_run = step is not None and (step.final_record is not None or step.outcome_unknown)
        if step is not None and may_have_run and step.saga != saga:
            if self.services.undoing is not None:
                raise RollingBack(f"Step {call.name!r} is recorded outside of saga {saga!r}.")
            where = f"in saga {step.saga!r}" if step.saga is not None else "outside of a saga"
            error = MisplacedStep(
                f"Step {call.name!r} is already recorded {where}, and its effect may remain. If it is the same work, "
                "call it only there: a saga can be retried only if its unsafe steps have compensations. If it is new "
                f"work, give it another name: it is then executed in this saga. {_NAME_SAGAS}"
            )
            execution_behind(call).refusals.withhold(facts, call, error)
            raise error

        if step is None and saga in facts.failed and self._replaces_step(call):
            warn(
                f"Step {call.asked!r} is recorded with other arguments in saga {saga!r}, which has failed. It is not "
                f"executed, and the saga fails as before. {_NAME_SAGAS}"
            )
        is_replayed = step is not None and step.final_record is not None
        if not (inside or is_replayed):
            raise UsageError(
                f"The block of saga {saga!r} has exited. Call {call.name!r} inside its `async with` block."
            )

    def _replaces_step(self, call: StepCall) -> bool:
        """Return whether a step of the same name and saga is recorded, and this execution has not called it."""
        called = execution_behind(call).matched.requests
        unmatched = (step for name, step in self.named.facts.steps.items() if name not in called)
        return any((step.saga, step.asked) == (call.saga, call.asked) for step in unmatched)

    async def leave(self, saga: str, error: BaseException | None) -> None:
        """Exit a saga's block: complete the saga, leave it open to be resumed, or roll it back.

        Raises:
            SagaAborted: the saga failed. `RollingBack` if the whole run is being rolled back.
            Paused: a step's outcome is unknown, or a compensation raised.
        """
        facts = self.named.facts
        if self.declared[saga].is_settled:
            return
        undoing = self.services.undoing
        rolls_back = undoing is not None or saga in facts.failed
        # The code's own timeout or `task.cancel()` fails the saga, unlike a cancellation by the worker.
        cancelled_by_code = isinstance(error, asyncio.CancelledError) and is_cancelled() and self.pausing.is_active
        if not cancelled_by_code and not _ends_saga(error, rolls_back=rolls_back):
            return
        if self.checks.ended and not rolls_back:  # an ended run is only replayed, and records nothing
            return
        if error is None and not rolls_back:
            self.declared[saga].succeeded = True
            await self.named.writer.wait_while_closing()  # if the last step outlasted a time limit, roll back
            self.journal.check()
            await self.named.store_value_once(saga, None, saga)
            await self._mark_settled(saga)
            return
        await self._fail(saga, error, undoing, cancelled_by_code=cancelled_by_code)

    async def _fail(
        self, saga: str, error: BaseException | None, undoing: ErrorInfo | None, *, cancelled_by_code: bool
    ) -> None:
        """Roll a saga back, and raise what its code must see. `undoing` is the cause if the whole run rolls back."""
        facts = self.named.facts
        cause = undoing
        if cause is None and error is not None:
            cause = error_info(error)
        async with self.pausing.active_call():
            result = await shielded(self._roll_back(saga, cause), self.journal.check)
            while await self._pause_if_blocked(result):
                result = await shielded(self._roll_back(saga, cause), self.journal.check)
            aborted = await self._abort_error(saga, result)
            if result.halted or result.error is not None:
                for call in self.declared[saga].steps.values():
                    # The rollback is incomplete, so a second try or a fallback could repeat an effect that remains.
                    execution_behind(call).refusals.withhold(facts, call, aborted)
                raise aborted from self._cause(saga, error)
            for call in self.declared[saga].steps.values():
                if call.agent is not None:  # even if its caller was cancelled, an equal call is now another try
                    execution_behind(call).matched.finished.add(call.name)
            await self._mark_settled(saga)  # inside the block, or a sibling's question would pause the run first
        if cancelled_by_code:
            if aborted.uncompensated:
                warn(str(aborted))
            return  # the code sees the timeout instead
        if undoing is None or self._has_later_steps(saga):
            raise aborted from self._cause(saga, error)
        if error is None or isinstance(error, Exception):
            raise RollingBack(f"Saga {saga!r} of run {self.run_id} was rolled back.") from error

    def _has_later_steps(self, saga: str) -> bool:
        """Return whether the code has caught this saga's failure before, and then made further steps in a saga.

        The run's rollback must reach those steps too, so the code must get `SagaAborted` again.
        """
        facts = self.named.facts
        return any(step.sagas and step.first_record.seq > facts.failed[saga].seq for step in facts.steps.values())

    async def compensate_remaining(self) -> None:
        """Wait for rollbacks in progress, and fail the sagas that this execution did not enter.

        Their compensations are unknown, so their steps are reported as uncompensated. Raises `Paused` as `leave` does.
        """
        await yield_to_loop()  # let other tasks reach the exits of their sagas
        await self.pausing.idle()
        self.journal.check()
        facts = self.named.facts
        names = [*saga_compensation.open_sagas(facts), *(saga for saga in facts.failed if saga is not None)]
        for saga in names:
            if saga not in self.declared and not saga_compensation.saga_has_ended(facts, saga):
                self.declared[saga] = SagaCode()
                await self.leave(saga, RollingBack("the code no longer enters this saga"))

    async def _roll_back(self, saga: str, cause: ErrorInfo | None) -> RollbackResult:
        code = self.declared[saga]
        if saga not in self.named.facts.failed:
            assert cause is not None, "a saga fails through an error, or because its run ends"
            await self.named.fail_saga(cause, saga)
        # In a replay, this task may arrive here before another task of the block has registered its compensations.
        await yield_to_loop(START_TICKS + len(self.named.facts.steps))
        for call in list(code.steps.values()):
            if call.agent is not None and not self.checks.ended:
                await self.steps.cancel_agent(call)  # it could wait for an answer, or start further calls
                self.pausing.recheck()
        while in_flight := [running for name, running in self.steps.in_flight.items() if name in code.steps]:
            for running in in_flight:
                await running.wait_ended()

        def plan(_: Sequence[Record]) -> list[CallToUndo]:
            facts = self.named.facts
            return saga_compensation.plan_saga(facts, saga, code.compensations.__contains__, code.steps.__contains__)

        if self.checks.ended:
            # A run that has ended only reports the earlier rollback.
            return RollbackResult(saga_compensation.plan_saga(self.named.facts, saga, lambda _: False))

        async def undo(planned: CallToUndo) -> bool:
            if planned.child is not None:
                agent = code.steps[planned.start.name].agent
                agents = self.services.agents
                assert agent is not None, "the step is a `run.agent`"
                assert agents is not None, "the run has not ended"
                await agents().roll_back(planned.child, agent, self.named.facts.failed[saga].cause)
                summaries = await agents().summaries(planned.child, planned.subject)
                return any(summary.uncompensated or summary.unknown for summary in summaries)
            function, takes_value = code.compensations[planned.start.name]
            step = code.steps[planned.start.name]
            function = substituted(function, step, self.services.prefix, "undo")
            value = codec.decode(planned.value, step.returns)
            arguments = (value,) if takes_value else ()
            unfinished = unfinished_work(await call_function(function, arguments, {}))
            if unfinished is not None:
                raise unfinished
            return False

        def halted(planned: CallToUndo) -> Halted:
            call = code.steps.get(planned.start.name)
            assert isinstance(planned.call, NamedStep), "a saga has steps only"
            return Halted(planned.call, DIED) if call is None else self.steps.halted(call)

        async def reconcile(planned: CallToUndo) -> Record | None:
            call = code.steps.get(planned.start.name)
            if call is None or call.policy.reconcile is None:
                return None
            await DurableStep(self.steps, call).reconcile(live=False)
            return self.steps.facts.steps[call.name].resolution

        try:
            return await compensate_all(self.journal, self.named, plan, undo, halted=halted, reconcile=reconcile)
        except Paused as paused:  # the rollback of an agent needs an operator
            return RollbackResult(plan(()), error=paused)

    async def _pause_if_blocked(self, result: RollbackResult) -> bool:
        """Pause the run if a rollback is blocked. Return True after the pause, to try the rollback again."""
        if result.halted:
            await self.halt(result.halted, None)
            return True
        if isinstance(result.error, Paused):
            await self.pausing.wait(*(result.error.together or (result.error,)))
            return True
        if result.error is None or result.failed is None:
            return False
        await self.pausing.wait(compensation_halt(self.run_id, result.failed, result.error, result.calls))
        return True

    async def _mark_settled(self, saga: str) -> None:
        self.declared[saga].is_settled = True
        if self.services.sagas and self.services.undoing is None and not self.open:
            await self.services.sagas.left()

    async def _abort_error(self, saga: str, result: RollbackResult) -> SagaAborted:
        facts = self.named.facts
        agents = self.services.agents
        failed = facts.failed[saga].cause
        own = [planned for planned in result.calls if not (planned.child and agents)]
        summaries = [saga_compensation.summary_of(own, facts)]
        for planned in result.calls:
            if planned.child and agents:
                summaries += await agents().summaries(planned.child, planned.subject)
        report = saga_compensation.report_of(summaries)
        book = self.named.writer.book
        stopped = unpaused_halt(result.halted[0], book=book) if result.halted else result.error
        return SagaAborted(
            self.run_id,
            saga,
            f"{failed.type}: {failed.message}",
            compensated=report.compensated,
            uncompensated=report.uncompensated,
            unknown=report.unknown,
            rollback_error=stopped,
        )

    def _cause(self, saga: str, error: BaseException | None) -> BaseException:
        if error is not None and _fails_saga(error):
            return error
        recorded = self.named.facts.failed[saga].cause
        return ToolError(recorded.type, recorded.message)


def _fails_saga(error: BaseException) -> bool:
    """Return whether an exception fails its saga. A shutdown, a cancellation or a lost claim does not."""
    return isinstance(error, Exception) and not isinstance(error, _RESUMABLE)


def _ends_saga(error: BaseException | None, *, rolls_back: bool) -> bool:
    """Return whether a saga ends when its block exits with `error`. Otherwise it stays open, to be resumed."""
    if rolls_back:
        return _continues_rollback(error)
    return error is None or _fails_saga(error)


def _continues_rollback(error: BaseException | None) -> bool:
    """Return whether a rollback in progress may continue after the saga's block exits with `error`."""
    if error is None or isinstance(error, RollingBack) or _fails_saga(error):
        return True
    return isinstance(error, BaseExceptionGroup) and error.subgroup(RollingBack) is not None  # pyright: ignore[reportUnknownMemberType] - the group's type is unknown


@dataclass(frozen=True, slots=True)
class RollbackResult:
    """The state in which a rollback has finished or stopped.

    Attributes:
        calls: every call with its status, the latest first.
        halted: the calls that an operator must resolve before the rollback continues.
        error: the exception of the compensation of `failed`. That compensation runs again when the rollback resumes.
    """

    calls: Sequence[CallToUndo]
    halted: tuple[Halted, ...] = ()
    error: BaseException | None = None
    failed: CallToUndo | None = None


async def compensate_all(
    journal: TurnJournal,
    named: NamedRecords,
    plan: Plan,
    undo: Callable[[CallToUndo], Awaitable[bool | None]],
    *,
    halted: Callable[[CallToUndo], Halted],
    reconcile: Callable[[CallToUndo], Awaitable[Record | None]] | None = None,
) -> RollbackResult:
    """Compensate calls in the order of the plan, until none is left or the rollback is blocked.

    A compensation runs at least once: it runs again if the process dies before recording it.

    Args:
        undo: compensates a call. It returns True if a part of the call's effect remains.
        halted: describes a call with an unknown outcome for the operator.
        reconcile: looks up an unknown outcome first, and returns its resolution if it finds one.
    """
    written: list[Record] = []
    while True:
        planned = plan(written)
        pending = next((call for call in planned if call.status in ("unknown", "undo", "missed", "child")), None)
        if pending is None:
            return RollbackResult(planned)
        journal.check()
        await named.writer.confirm_tail()
        if named.writer.before_call and pending.status != "missed":
            await named.writer.before_call("undo", "")
        if pending.status == "unknown":
            resolution = await reconcile(pending) if reconcile is not None else None
            if resolution is None:
                return RollbackResult(
                    planned, halted=tuple(halted(call) for call in planned if call.status == "unknown")
                )
            written.append(resolution)
            continue
        if pending.status == "missed":
            name = pending.start.name
            missed = UsageError(
                f"Cannot compensate step {name!r}: the code no longer calls it, so its `undo` is unknown. Restore the "
                f"step and resume the run, or compensate it by hand and call run.override('compensated', {name!r})"
            )
            return RollbackResult(planned, error=missed, failed=pending)
        iteration = named.writer.place.iteration
        name = pending.start.name
        # A call whose result an interceptor has supplied never ran, so there is nothing to compensate. The record is
        # still written, because it lets an equal call count as another try.
        skipped = pending.child is None and pending.start.source is not None
        started_after = named.writer.tail
        try:
            is_partial = not skipped and bool(await undo(pending))
        except (Signal, JournalError):
            raise
        except BaseException as error:  # noqa: BLE001 - user code: whatever it raises stops the rollback
            await named.store_undo(pending.start.seq, error, started_after=started_after)
            return RollbackResult(plan(written), error=error, failed=pending)
        failpoint("inside_undo", iteration, name)
        record = await named.store_undo(
            pending.start.seq, started_after=started_after, partial=is_partial, skipped=skipped
        )
        written.append(record)
        failpoint("after_compensated", iteration, name)


def compensation_halt(run: str, call: CallToUndo, error: BaseException, plan: Sequence[CallToUndo]) -> HaltSignal:
    label = saga_compensation.labels_of(planned.name for planned in plan)[call.name]
    cause = (
        f"compensating {' '.join(label.split())} raised {type(error).__name__}: {error_text(error)}\n"
        f"Fix the error, then continue the rollback: {handle_code(run)}.resume()"
    )
    return HaltSignal(run, cause)


async def shielded[T](work: Coroutine[object, object, T], stopped: Callable[[], None]) -> T:
    """Finish `work` even if the caller is cancelled, and then propagate the cancellation.

    `stopped` is called after each cancellation, and raises if this holder may not continue.
    """
    task = asyncio.create_task(work)
    task.add_done_callback(discard_error)  # the caller may have left by then, and the journal holds the outcome
    cancelled: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait({task})
        except asyncio.CancelledError as error:
            cancelled = error
            stopped()
    if cancelled is not None:
        raise cancelled
    return task.result()
