"""The time as a run's code sees it, which a replay reconstructs from the timestamps in the journal.

Suppose that the code enters ``asyncio.timeout(3600)`` at noon, and is replayed at 12:50. The timeout must still expire
at 13:00. No record says when the timer was set, but the records before and after that line enclose the instant.
"""

from __future__ import annotations

import bisect
import time
from collections.abc import Iterable
from datetime import datetime
from typing import NamedTuple

from agentbook.base.clock import Clock
from agentbook.durable.journal.fold import Fold


class TimeMark(NamedTuple):
    """An instant at which an earlier execution started a call, or received a result."""

    at: datetime
    starts_call: bool


class CodeClock:
    """The clock of one execution.

    Attributes:
        now: the time of the last result that the code has received. `run.now()` returns it, so that
            ``while run.now() < end: await run.step(…)`` has the same number of rounds in a replay.
    """

    __slots__ = ("_clock", "_marks", "_started", "_started_monotonic", "_tried", "now")

    def __init__(self, clock: Clock, fold: Fold, marks: Iterable[TimeMark]) -> None:
        self.now = datetime.fromisoformat(fold.began)
        self._clock = clock
        self._started = clock.now()
        self._started_monotonic = time.monotonic()
        self._marks = tuple(sorted(marks))
        # Timers count from no earlier than this. Otherwise the time in the queue, or the time before a retry,
        # would count against the code's first timeout.
        tried = datetime.fromisoformat(fold.facts.tried_at) if fold.facts.tried_at else self.now
        first_mark = self._marks[0].at if self._marks else self.now
        self._tried = max(tried, first_mark)

    @property
    def age(self) -> float:
        """The real seconds since the execution started. A block's timeouts use its kernel's clock, not the book's."""
        return time.monotonic() - self._started_monotonic

    def advance(self, instant: datetime) -> None:
        self.now = max(self.now, instant)

    @property
    def caught_up(self) -> bool:
        """True once this execution's deterministic time has reached the point at which earlier executions stopped."""
        reached = max(self.now, self._tried)
        return not self._marks or reached >= min(self._started, self._marks[-1].at)

    def timer_start(self, *, around_calls: bool = True) -> datetime:
        """Return the start time of a new timer: now, or in a replay the time when the code first got this far.

        `around_calls` is True for a timeout, which was set right before the next call started.
        """
        if self.caught_up:
            return self._clock.now()
        reached = max(self.now, self._tried)
        following = self._marks[bisect.bisect_right(self._marks, TimeMark(reached, True))]
        return following.at if following.starts_call and around_calls else reached
