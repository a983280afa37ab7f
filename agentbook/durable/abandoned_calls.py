"""Unsafe calls that were in flight when a timeout fired, and whose results did not reach the code.

A timeout never interrupts an unsafe step. Python delivers the late result through a direct ``await`` or a single task,
but `asyncio.gather` and `asyncio.TaskGroup` drop it and raise `TimeoutError`. The code's next unsafe call may then be a
fallback for a payment that went through, so the gate halts the run before that call (durable/README.md, Timeouts).

The timers of a cell belong to its kernel and cannot be seen. There, every cancellation counts as a timeout.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, cast

from agentbook.durable.code_tasks import CodeTask, logical_time
from agentbook.durable.unmatched_calls import may_have_effect
from agentbook.journal.fold import Facts


class TimedOutInUnsafeCall(asyncio.CancelledError):
    """Recorded as the error of an agent that was given up while one of its unsafe calls was in flight."""


@dataclass(slots=True)
class _LateCall:
    """A call that was in flight when a timeout fired.

    Attributes:
        owner: the task that set the timeout.
        fired: the `logical_time` of the timeout.
        receivers: the tasks that pass its result on, innermost first; empty until it has returned.
        cancelled: whether the timeout cancelled its caller.
    """

    owner: CodeTask
    fired: int = field(default_factory=logical_time)
    receivers: tuple[asyncio.Task[Any], ...] = ()
    cancelled: bool = False

    @property
    def delivered(self) -> bool:
        for task in self.receivers:
            # `asyncio.timeout` takes its cancellation back, and `wait_for` of Python 3.11 cancels only the inner task.
            if task is self.owner.asyncio_task or (self.cancelled and not task.cancelling()):
                return True
            if task.cancelled():
                break
        return False

    def concerns(self, task: CodeTask) -> bool:
        """Return whether a call of `task` can be a reaction to the timeout, and is not a cancelled task's cleanup."""
        if task is not self.owner and task.started < self.fired and task.asyncio_task is not None:
            return task.can_see(self.owner) and not task.asyncio_task.cancelling()
        return task.can_see(self.owner)


class AbandonedCalls:
    """Follows the unsafe steps of one execution through its timeouts. Names are those of the journal."""

    __slots__ = ("_callers", "_late")

    def __init__(self) -> None:
        self._callers: dict[tuple[str, CodeTask], None] = {}
        self._late: dict[str, _LateCall] = {}

    def calls_started(self, names: Iterable[str], caller: CodeTask) -> None:
        """Record that a task waits for some unsafe steps. If it asks for a late one again, it gets that result."""
        for name in names:
            self._callers[name, caller] = None
            self._late.pop(name, None)

    def timeout_fired(self, owner: CodeTask) -> None:
        """Record that a timeout of `owner` has fired."""
        for name, caller in self._callers:
            if owner in caller.lineage():
                self._late[name] = _LateCall(owner)

    def calls_ended(self, names: Iterable[str], caller: CodeTask, *, returned: bool, cancelled: bool) -> None:
        """Record that a task no longer waits for some unsafe steps.

        Args:
            returned: whether it received their outcomes.
            cancelled: whether it was cancelled meanwhile.
        """
        for name in names:
            self._callers.pop((name, caller), None)
            late = self._late.get(name)
            if late is None or not returned:
                continue
            if caller is late.owner:
                del self._late[name]
            else:
                late.cancelled, late.receivers = cancelled, tuple(_receivers(caller.asyncio_task, cancelled=cancelled))

    def cell_cancelled(self, names: Iterable[str], root: CodeTask) -> None:
        """Record that a task of a cell was cancelled while it waited for some unsafe steps."""
        self._late.update({name: _LateCall(root) for name in names})

    def undecided(self, task: CodeTask) -> str | None:
        """Return a step whose caller, another task of a cell, is being cancelled: its result may still be delivered.

        `asyncio.gather` raises as soon as one of its tasks is cancelled, so a fallback can come before that is known.
        """
        callers = [(name, caller.asyncio_task) for name, caller in self._callers]
        callers += [(name, late.receivers[0]) for name, late in self._late.items() if late.receivers]
        if task.asyncio_task is not None and task.asyncio_task.cancelling():
            return None  # the cleanup of a cancelled task is no fallback
        return next((name for name, caller in callers if caller and caller.cancelling() and not caller.done()), None)

    def blocking(self, facts: Facts, task: CodeTask, call: str = "") -> str | None:
        """Return an abandoned step that keeps `task` from starting an unsafe call, named `call`, if there is one."""
        if call in self._late:
            return None  # it was made before the timeout, so it is no fallback
        for name, late in list(self._late.items()):
            if late.delivered:
                if late.receivers[0].done():
                    del self._late[name]
            elif late.concerns(task) and _matters(facts, name):
                return name
        return None


def _matters(facts: Facts, name: str) -> bool:
    if not may_have_effect(facts, name):
        return False
    step = facts.steps[name]
    assert step.marker is not None, "it was started"
    if step.marker.child and step.error is not None and step.error.error.type != TimedOutInUnsafeCall.__name__:
        return False
    return step.marker.seq > facts.added_at(None)


def _receivers(task: asyncio.Task[Any] | None, *, cancelled: bool) -> Iterator[asyncio.Task[Any]]:
    """Yield a task, the task that will receive its result, and so on."""
    seen: set[asyncio.Task[Any]] = set()
    while task is not None and task not in seen:
        seen.add(task)
        yield task
        task = _receiver(task, cancelled=cancelled)


def _receiver(future: asyncio.Future[Any], *, cancelled: bool) -> asyncio.Task[Any] | None:
    """Return the task that waits for the result of a future.

    asyncio has no public way to tell, so this reads the future's callbacks. What it does not recognize counts as no
    receiver, which halts the run.
    """
    for callback, _ in cast("list[tuple[Any, object]]", getattr(future, "_callbacks", None) or ()):
        if isinstance(waiting := getattr(callback, "__self__", None), asyncio.Task):
            # Code that cancels a task itself and then awaits it only waits for its end.
            if not (cancelled and isinstance(future, asyncio.Task)) or waiting.cancelling():
                return cast("asyncio.Task[Any]", waiting)
            continue
        # `wait_for` passes its own future as an argument. `gather`, `wait` and `shield` keep theirs in a closure, and
        # drop the result of a cancelled task.
        cells = () if cancelled else getattr(callback, "__closure__", None) or ()
        for outer in (*getattr(callback, "args", ()), *(cell.cell_contents for cell in cells)):
            is_outer = asyncio.isfuture(outer) and not isinstance(outer, asyncio.Task) and outer is not future
            if is_outer and (found := _receiver(outer, cancelled=cancelled)):
                return found
    return None
