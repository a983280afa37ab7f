"""A step in flight: its task, the callers that wait for it, and the cancellation of its function."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from agentbook.durable.functions import Function, OnLate, call

if TYPE_CHECKING:
    from agentbook.durable.steps import StepOutcome

log = logging.getLogger(__name__)


class FunctionResult(NamedTuple):
    """What a call of a function came to.

    Attributes:
        began: False if it was cut before the function was called.
        late: True if the function took longer than its timeout.
    """

    value: object = None
    error: BaseException | None = None
    began: bool = True
    late: bool = False


_running: ContextVar[tuple[tuple[object, str], ...]] = ContextVar("running", default=())
"""The steps whose functions the present code runs in, each with its journal, the outermost first."""


def running_steps(journal: object) -> tuple[str, ...]:
    """Return the steps of one journal whose functions the present code runs in, the outermost first."""
    running = _running.get()
    return tuple([name for of, name in running if of is journal]) if running else ()


class InFlightStep:
    """A step that is running, from its marker to its outcome, in a task of its own.

    A caller that is cancelled does not end that task: only `cut` stops the function, and its outcome is recorded then.

    Attributes:
        name: the step's name.
        is_cut: True once its function was told to stop.
        ends_alone: True while the outcome of a safe one is being stored. No time-out waits for that: none would in a
            replay.
        behind: True if its value may be stored behind the run (journal/README.md, Groups).
    """

    def __init__(self, journal: object, name: str) -> None:
        self.name = name
        self.is_cut = self.ends_alone = self.behind = False
        self._journal = journal
        self._callers = 0
        self._waiters: list[asyncio.Future[None]] = []
        self._outcome: StepOutcome | BaseException | None = None
        self._task: asyncio.Task[None] | None = None
        self._calling: asyncio.Task[object] | None = None

    def start(self, work: Coroutine[object, object, StepOutcome], on_end: Callable[[InFlightStep], None]) -> None:
        """Start the step. `on_end` is called when it has ended, before any caller that waits goes on."""
        self._task = asyncio.create_task(self._work(work, on_end), name=f"step {self.name}")

    async def _work(self, work: Coroutine[object, object, StepOutcome], on_end: Callable[[InFlightStep], None]) -> None:
        try:
            self._outcome = await work
        except BaseException as error:  # noqa: BLE001 - `join` raises it
            self._outcome = error
            # If no caller waits any more, this is the only trace of the error.
            log.debug("step %s: %r", self.name, error)
        on_end(self)
        # Here, and not by a callback of the task: the callers go on a turn of the loop earlier.
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def join(self, *, detach: bool, unsafe: Callable[[], bool]) -> StepOutcome:
        """Wait for the outcome.

        If the last caller that waits is cancelled, the function is cut, and what is known of the step is recorded
        before the cancellation goes on. But neither a time-out nor a sibling that fails cuts an unsafe step: its effect
        would be unknown, and the code might have it done elsewhere. Its caller is given the outcome, late.

        Args:
            detach: leave the function running instead.
            unsafe: tells whether the step is an unsafe one of a run that goes on.
        """
        self._callers += 1
        try:
            while True:
                try:
                    await self.wait_ended()
                    break
                except asyncio.CancelledError:
                    if not unsafe():
                        raise
        except asyncio.CancelledError:
            if self._callers == 1 and not (detach or self.ends_alone):
                self.cut()
                # Cancelled once more meanwhile, for example because the code does not stop: it is left alone.
                await self.wait_ended()
            raise
        finally:
            self._callers -= 1
        assert self._outcome is not None, "it has ended"
        if isinstance(self._outcome, BaseException):
            raise self._outcome
        return self._outcome

    @property
    def shared(self) -> bool:
        """True if several callers wait for it."""
        return self._callers > 1

    async def wait_ended(self) -> None:
        """Wait until the step has ended, whatever its outcome."""
        if self._outcome is None:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiters.append(waiter)
            await waiter

    def cut(self) -> None:
        """Tell the function to stop. A plain one goes on in its thread, but its result is not waited for."""
        self.is_cut = True
        if self._calling is not None:
            self._calling.cancel()

    async def unless_cut(self, work: Coroutine[object, object, None]) -> None:
        """Wait for the journal, but not once the step is cut: its time-out would come later than in another pass."""
        self._calling = self._task
        try:
            await work
        except asyncio.CancelledError:
            if not self.is_cut:
                raise
        finally:
            self._calling = None

    async def call(
        self, function: Function, args: Sequence[object], kwargs: Mapping[str, object], timeout: float | None = None,
        on_late: OnLate | None = None,
    ) -> FunctionResult:  # fmt: skip
        """Call a function, which `cut` can stop. Whatever it raises is returned."""
        if self.is_cut:
            return FunctionResult(error=asyncio.CancelledError(f"step {self.name} was cancelled"), began=False)
        task = asyncio.current_task()
        assert task is not None, "it is awaited in a task"
        cancelled = task.cancelling()
        running = _running.set((*_running.get(), (self._journal, self.name)))
        self._calling = task
        try:
            result = await self._called(partial(call, function, args, kwargs, on_late), timeout)
        finally:
            self._calling = None
            _running.reset(running)
        if task.cancelling() > cancelled:
            if isinstance(result.error, asyncio.CancelledError) and task is not self._task:
                raise result.error  # the caller that asks a reconciler here was cancelled, not the step
            # Cancelled by `cut`, by the function itself, or by a library that never takes a cancellation back. The
            # function has seen it, and the outcome is still to be recorded in this task.
            while task.cancelling() > cancelled:
                task.uncancel()
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(0)
        return result

    async def _called(self, work: Callable[[], Awaitable[object]], timeout: float | None) -> FunctionResult:
        if timeout is None:
            try:
                return FunctionResult(await work())
            except BaseException as error:  # noqa: BLE001 - user code: SystemExit and KeyboardInterrupt would end the loop
                return FunctionResult(error=error)
        limit = asyncio.timeout(timeout)
        try:
            async with limit:
                return FunctionResult(await work())
        except TimeoutError as error:
            if not limit.expired():
                return FunctionResult(error=error)
            late = TimeoutError(f"step {self.name} took longer than its timeout of {timeout:g} s")
            late.__cause__ = error
            return FunctionResult(error=late, late=True)
        except BaseException as error:  # noqa: BLE001 - as above
            return FunctionResult(error=error, late=limit.expired())
