"""The task in which a step runs, and the outcome that it hands to the step's callers."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import NamedTuple

from agentbook.base.errors import (
    OutcomeUnknown,
    StepMismatch,
    ToolError,
)
from agentbook.durable.calls.call_path import FunctionResult
from agentbook.durable.calls.debugging import debugged_time
from agentbook.durable.calls.holds import Hold
from agentbook.durable.calls.named.step_functions import Function, OnLate, StepCall
from agentbook.durable.calls.named.step_functions import call as call_function
from agentbook.durable.calls.replay.code_tasks import StepScope
from agentbook.durable.journal.records import (
    ErrorInfo,
    Resolution,
    StepError,
    StepValue,
)
from agentbook.durable.journal.unknown_outcomes import Halted
from agentbook.durable.journal.workflow_records import recorded_error

log = logging.getLogger(__name__)


class StepOutcome(NamedTuple):
    """The outcome of a step, as its callers receive it.

    Attributes:
        record: the final record, if there is one: the step's value or its resolution.
        halted: set if the outcome is unknown, and an operator must resolve the step.
        refused: set if the gate did not let the step start.
        hold: set if the step must wait before it starts.
        seq: the sequence of the record that holds this outcome, or 0 if none is stored. `at` is its time.
        name: the step's name in the journal, if the step is one of a group.
    """

    record: StepValue | Resolution | None = None
    error: BaseException | None = None
    halted: Halted | None = None
    refused: StepMismatch | None = None
    hold: Hold | None = None
    seq: int = 0
    at: str = ""
    name: str = ""


def recorded_outcome(record: StepValue | StepError | Resolution, call: StepCall | None = None) -> StepOutcome:
    """Convert the last record of a step to its outcome."""
    if isinstance(record, StepValue):
        return StepOutcome(record, seq=record.seq, at=record.at)
    if isinstance(record, StepError):
        return StepOutcome(error=recorded_error(record), seq=record.seq, at=record.at)
    if record.outcome in ("failed", "unknown"):
        return StepOutcome(error=_resolved_error(record, call), seq=record.seq, at=record.at)
    return StepOutcome(record, seq=record.seq, at=record.at)


def _resolved_error(resolution: Resolution, call: StepCall | None) -> Exception:
    error = resolution.error or ErrorInfo(type="Failed", message=f"resolved as failed by {resolution.by}")
    if resolution.outcome != "unknown" or call is None:
        return ToolError(error.type, error.message)
    if call.described is not None and call.policy.on_unknown != "raise":
        return ToolError(error.type, error.message)  # an adapter passes it to its model
    return OutcomeUnknown(f"Step {call.asked!r} may or may not have taken effect: {error.message}")


class InFlightStep:
    """A running step, from its intent to its outcome, in its own task.

    Cancelling a caller does not cancel that task. Only `cancel` stops the function, and the outcome is still recorded.

    Attributes:
        callers: how many tasks wait for its `outcome`.
        storing_outcome: True while the outcome of a safe step is being stored. A timeout does not wait for that write,
            because it would not wait in a replay either.
        order: as `Use.order`.
        key_name: as in `StepCall`.
        home: the package of an adapter's tool, as for `is_own_raise`.
    """

    cancelled = False
    storing_outcome = False
    callers = 0
    order = 0
    home = ""
    outcome: StepOutcome | Hold | BaseException | None = None
    _task: asyncio.Task[None] | None = None
    _cancellable: asyncio.Task[object] | None = None

    def __init__(self, journal: object, call: StepCall) -> None:
        self.step = call
        self.name = call.name
        self.waits_for_run = call.waits_for_run
        self.key_name = None if call.key_name == call.name else call.key_name
        self._scope = StepScope(journal, call.name, call.caller)
        self._waiters: list[asyncio.Future[None]] = []

    def start(self, work: Awaitable[StepOutcome | Hold], on_end: Callable[[InFlightStep], None]) -> None:
        """Start the step. `on_end` is called when the step has finished, before any waiting caller resumes."""
        # Not `create_task`: the loop's task factory is only for the tasks of the run's code.
        self._task = asyncio.Task(self._work(work, on_end), name=f"step {self.name}")

    async def _work(self, work: Awaitable[StepOutcome | Hold], on_end: Callable[[InFlightStep], None]) -> None:
        try:
            self.outcome = await work
        except BaseException as error:  # noqa: BLE001 - the step's callers raise it
            self.outcome = error
            # If no caller is waiting, this is the only trace of the error.
            log.debug("step %s: %r", self.name, error)
        on_end(self)
        # A done callback of the task would wake the callers one loop iteration later.
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    def wait_ended(self) -> asyncio.Future[None]:
        waiter: asyncio.Future[None] = asyncio.Future()
        if self.outcome is None:
            self._waiters.append(waiter)
        else:
            waiter.set_result(None)
        return waiter

    def cancel(self) -> None:
        """Cancel the function. A regular function keeps running in its thread, and may produce a late result."""
        self.cancelled = True
        if self._cancellable is not None:
            self._cancellable.cancel()

    async def unless_cancelled(self, work: Coroutine[object, object, None]) -> None:
        """Await a journal operation unless the step is cancelled, so that a timeout fires as it would in a replay."""
        self._cancellable = self._task
        try:
            await work
        except asyncio.CancelledError:
            if not self.cancelled:
                raise
        finally:
            self._cancellable = None

    def cancellation(self) -> asyncio.CancelledError:
        return asyncio.CancelledError(f"step {self.name} was cancelled")

    async def call(
        self,
        function: Function,
        args: Sequence[object],
        kwargs: Mapping[str, object],
        timeout: float | None = None,
        on_late: OnLate | None = None,
    ) -> FunctionResult:
        """Call a function, which `cancel` can interrupt. Return its exception instead of raising it."""
        if self.cancelled:
            return FunctionResult(error=self.cancellation(), started=False)
        task = asyncio.current_task()
        assert task is not None, "a coroutine runs in a task"
        cancellations = task.cancelling()
        limit = None if timeout is None else debugged_time.timeout(timeout)
        self._scope.enter()
        self._cancellable = task
        try:
            if limit is None:
                value = await call_function(function, args, kwargs, on_late)
            else:
                async with limit:
                    value = await call_function(function, args, kwargs, on_late)
            result = FunctionResult(value)
        except BaseException as error:  # noqa: BLE001 - user code: SystemExit and KeyboardInterrupt would end the loop
            result = FunctionResult(error=error)
            if limit is not None and limit.expired():
                result = self._timed_out(error, timeout)
        finally:
            self._cancellable = None
            self._scope.leave()
        if task.cancelling() > cancellations:
            if isinstance(result.error, asyncio.CancelledError) and task is not self._task:
                raise result.error  # the reconciler's caller was cancelled, not the step
            await _uncancel(task, cancellations)
        return result

    def _timed_out(self, error: BaseException, timeout: float | None) -> FunctionResult:
        if not isinstance(error, TimeoutError):
            return FunctionResult(error=error, timed_out=True)
        expired = TimeoutError(f"step {self.name} took longer than its timeout of {timeout:g} s")
        expired.__cause__ = error
        return FunctionResult(error=expired, timed_out=True)


async def _uncancel(task: asyncio.Task[object], cancellations: int) -> None:
    """Withdraw the cancellations that a function has seen, because its task still has to record the outcome.

    They come from `InFlightStep.cancel`, from the function itself, or from a library that never calls `uncancel`.
    """
    while task.cancelling() > cancellations:
        task.uncancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(0)
