"""The timers that a run's code sets through `asyncio.timeout`, `wait_for`, `asyncio.sleep` or `asyncio.wait`.

Four rules keep them correct across long waits and crashes:

- **While the run is paused, the engine owns them.** None fires here, because another process may have the run.
- **A firing is recorded before the code sees it.** In a replay the timer fires at the same place in the order.
- **After a crash a timer keeps its deadline.** It counts from the time at which the code first set it.
- **A timer that did not fire does not fire in a replay** until the code has caught up, even if it is overdue.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import datetime

from agentbook.base.clock import Clock
from agentbook.durable.calls.replay.code_tasks import UserLoop

_POLL = 0.02
"""Seconds between checks whether the replay has caught up with an overdue timer."""


class CodeTimer(asyncio.TimerHandle):
    """A timer that a run's code has set.

    Attributes:
        name: identifies it within its run, and is the same in every execution.
        due: its deadline on the book's clock, which holds across processes. `when()` holds only on this event loop.
        owner: the task that set it.
        sleeps: True if it ends a plain sleep, False for a timeout.
    """

    def __init__(
        self, name: str, due: datetime, when: float, work: Callable[[], object], loop: asyncio.AbstractEventLoop
    ) -> None:
        super().__init__(when, work, (), loop)
        self.name = name
        self.due = due
        self.owner: object = None
        self.sleeps = False
        self.on_cancel: Callable[[CodeTimer], object] | None = None
        self._work = work

    def fire(self) -> None:
        if not self.cancelled():
            self.cancel()
            self._work()

    def cancel(self) -> None:
        if self.on_cancel is not None:
            self.on_cancel(self)
            self.on_cancel = None
        super().cancel()


class CodeTimers:
    """The pending timers of one execution.

    Attributes:
        expired: called when a timer is due, and responsible for firing it.
        changed: called when a timer has fired or was cancelled.
    """

    __slots__ = ("_armed", "_clock", "_firings", "_held", "_loop", "changed", "expired")

    def __init__(self, clock: Clock, firings: dict[str, int]) -> None:
        """`firings` has the sequence at which each timer fired in an earlier execution, by the timer's name."""
        self.expired: Callable[[CodeTimer], object] = CodeTimer.fire
        self.changed: Callable[[], object] = lambda: None
        self._clock = clock
        self._firings = firings
        self._held = False
        # The event loop's timer for each one, or None if the replay order fires it.
        self._armed: dict[CodeTimer, asyncio.TimerHandle | None] = {}
        self._loop: UserLoop | None = None

    def __len__(self) -> int:
        return len(self._armed)

    def take_firing(self, name: str) -> int | None:
        """Return the sequence at which a new timer fired in an earlier execution, or None if it did not."""
        return self._firings.pop(name, None)

    def add(self, loop: UserLoop, timer: CodeTimer, *, recorded: bool) -> None:
        """Add a timer. If its firing is `recorded`, the replay order fires it instead of the clock."""
        self._loop = loop
        self._armed[timer] = None
        timer.on_cancel = self._forget
        if not recorded:
            self._arm(timer)

    def postpone(self, timer: CodeTimer) -> bool:
        """Make an overdue timer expire again shortly. Return False if its full delay has passed in this execution."""
        assert self._loop is not None, "the timer was added with a loop"
        if self._loop.time() >= timer.when():
            return False
        self._arm(timer, _POLL)
        return True

    @property
    def replaying(self) -> bool:
        """True while a recorded timer has yet to fire. It may cancel a blocked call, so the run must not pause."""
        return None in self._armed.values()

    def due_for(self, task: object) -> datetime | None:
        """Return the earliest deadline of a task's timers, or None. For a waiting task, all of them are timeouts."""
        return min((timer.due for timer in self._armed if timer.owner is task), default=None)

    def expire_next(self, task: object) -> None:
        """Make the earliest timeout of a waiting task due now."""
        timers = [timer for timer, armed in self._armed.items() if timer.owner is task and armed is not None]
        if timers:
            min(timers, key=lambda timer: timer.due).due = self._clock.now()
            self.rearm()

    @property
    def earliest(self) -> datetime | None:
        return min((timer.due for timer, armed in self._armed.items() if armed is not None), default=None)

    def hold(self) -> None:
        """Keep timers from firing while the run is paused and holds no claim."""
        self._held = True

    def release(self) -> None:
        self._held = False
        self.rearm()

    def rearm(self) -> None:
        for timer, armed in list(self._armed.items()):
            if armed is not None:
                armed.cancel()
                self._arm(timer)

    def _arm(self, timer: CodeTimer, least: float = 0.0) -> None:
        assert self._loop is not None, "the timer was added with a loop"
        left = max((timer.due - self._clock.now()).total_seconds(), least)
        self._armed[timer] = self._loop.call_at_untracked(self._loop.time() + left, lambda: self._expire(timer))

    def _expire(self, timer: CodeTimer) -> None:
        if not self._held and timer in self._armed:
            self.expired(timer)

    def _forget(self, timer: CodeTimer) -> None:
        armed = self._armed.pop(timer, None)
        if armed is not None:
            armed.cancel()
        self.changed()
