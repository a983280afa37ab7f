"""The order in which a run's code receives its results: one at a time, in the order of the journal.

The first execution and every replay follow the same rule, so the task that won a race wins it again. The next result
is released when both conditions hold:

- **The code is idle**: no callback of this run is queued.
- **Every unsafe call that started before that result has been matched.** This covers a task that waits for a thread
  or a socket, and so has no callback queued.

The second condition is dropped for the rest of an execution once it has failed for some seconds, because after a new
try the recorded order may be impossible. The gate still keeps a new unsafe call from starting (`replay_catch_up.py`).
"""

from __future__ import annotations

import asyncio
import contextvars
import heapq
from collections.abc import Callable, Iterable
from contextlib import suppress

START_TICKS = 5
"""The number of event loop iterations within which a new task starts, even in nested task groups."""

_IDLE_TICKS = 12
"""The number of event loop iterations that the library needs to deliver a result and accept the next call."""

_POLL = 0.005
"""Seconds between two checks whether an unsafe call has been matched."""


class _ShieldedWait(asyncio.Future[None]):
    """A wait that keeps its place in the order if its task is cancelled. anyio cancels in each loop iteration."""

    def __init__(self, is_shielded: Callable[[], bool]) -> None:
        super().__init__()
        self._is_shielded = is_shielded

    def cancel(self, msg: object = None) -> bool:
        return not self._is_shielded() and super().cancel(msg)


class ReplayOrder:
    """The results that the tasks of one execution wait for.

    Attributes:
        callbacks: how many callbacks the code has scheduled; `UserLoop` counts them. While the number grows, the
            code is still reacting to the last result, such as by passing it through a queue to another task.
        block_loop: the kernel's loop, if the code is a block. Its tasks run there, in another thread than this object.
        held_calls: how many calls are in `hold`. Meanwhile the replay is not stalled, although it makes no progress.
        first_released: the sequence of the earliest record that was released; None before the first. A block replays
            only a part of its run, and does not wait for the steps that other blocks made before that record.
    """

    __slots__ = (
        "_calls",
        "_patience",
        "_recorded",
        "_releasing",
        "_unmatched_before",
        "_unreleased",
        "_waiting",
        "block_loop",
        "callbacks",
        "first_released",
        "held_calls",
    )

    def __init__(self, recorded: Iterable[int], unmatched_before: Callable[[int], bool], patience: float) -> None:
        """Set up the replay order for the results at the `recorded` journal sequences.

        A result waits up to `patience` seconds while `unmatched_before` finds an earlier unsafe call unmatched.
        """
        self.callbacks = 0
        self.held_calls = 0
        self.block_loop: asyncio.AbstractEventLoop | None = None
        self.first_released: int | None = None
        self._recorded = sorted(recorded)  # a heap, from which `has_earlier` drops the released results
        self._unmatched_before = unmatched_before
        self._patience = patience
        self._unreleased = set(self._recorded)
        # A heap by sequence. The number of the call orders tasks that wait for one result, such as equal steps.
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        self._calls = 0
        self._releasing: asyncio.Task[None] | None = None  # exists only while a task waits

    @property
    def remaining(self) -> int:
        """The number of recorded results that the code has not received yet. It falls as a replay progresses."""
        return len(self._unreleased)

    @property
    def empty(self) -> bool:
        return self._releasing is None

    def note_call(self) -> None:
        """Record that the code has made a call or ended a task, and so may be about to request another result."""
        self._calls += 1

    def has_earlier(self, seq: int) -> bool:
        while self._recorded and self._recorded[0] not in self._unreleased:
            heapq.heappop(self._recorded)
        return bool(self._recorded) and self._recorded[0] < seq

    def release(self, seq: int) -> None:
        self.first_released = min(self.first_released or seq, seq)
        self._unreleased.discard(seq)

    def wait_for(self, seq: int, is_shielded: Callable[[], bool] | None = None) -> asyncio.Future[None]:
        """Return a future for the release of a result. It cannot be cancelled while `is_shielded` returns True."""
        future = asyncio.Future[None]() if is_shielded is None else _ShieldedWait(is_shielded)
        self.note_call()
        heapq.heappush(self._waiting, (seq, self._calls, future))
        if self._releasing is None:
            # In an empty context, so that the task does not count as one of the code's.
            self._releasing = contextvars.Context().run(asyncio.create_task, self._release_all())
        return future

    async def replayed(self) -> None:
        """Wait until the code has received, and reacted to, the recorded results that it is waiting for."""
        while self.remaining:
            await self._let_code_run()
            if self.empty:
                break
            await asyncio.sleep(_POLL)
        await self._let_code_run()

    async def hold(self, seconds: float) -> None:
        """Hold a block's call that timed out in the recorded run, so that the block's timeout can cancel it again."""
        self.held_calls += 1
        try:
            await asyncio.sleep(seconds)
        finally:
            self.held_calls -= 1

    async def _release_all(self) -> None:
        try:
            while self._waiting:
                if await self._may_release():
                    seq, _, future = heapq.heappop(self._waiting)
                    self.release(seq)
                    if not future.done():
                        future.set_result(None)
        finally:
            self._releasing = None

    async def _may_release(self) -> bool:
        """Let the code run, then return whether the earliest result that a task waits for may be released."""
        calls = self._calls
        callbacks = self.callbacks
        await self._let_code_run()
        seq, _, future = self._waiting[0]
        if self.callbacks != callbacks:
            return False
        # An earlier result delays this one only while the code makes calls: it may never ask for that result.
        if self._calls != calls and self.has_earlier(seq):
            return False
        if self._patience and not future.done() and self._unmatched_before(seq):
            await self._wait_for_match(seq, future)
            return False
        return True

    async def _wait_for_match(self, seq: int, future: asyncio.Future[None]) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._patience
        while self._waiting[0][2] is future and not future.done() and self._unmatched_before(seq):
            if self.held_calls:
                deadline = loop.time() + self._patience
            elif loop.time() >= deadline:
                self._patience = 0
                return
            await asyncio.sleep(_POLL)

    async def _let_code_run(self) -> None:
        await yield_to_loop(_IDLE_TICKS)
        if self.block_loop is not None:
            # The kernel's loop does not report its callbacks, so a block gets a fixed number of iterations.
            await _ticks_of(self.block_loop)
            await yield_to_loop(_IDLE_TICKS)


async def yield_to_loop(iterations: int = START_TICKS) -> None:
    for _ in range(iterations):
        await asyncio.sleep(0)


async def _ticks_of(loop: asyncio.AbstractEventLoop) -> None:
    """Wait for `_IDLE_TICKS` iterations of another thread's loop, or until that loop stops."""
    here = asyncio.get_running_loop()
    done = asyncio.Event()

    def tick(remaining: int) -> None:
        with suppress(RuntimeError):  # one of the loops is closed
            if remaining:
                loop.call_soon(tick, remaining - 1)
            else:
                here.call_soon_threadsafe(done.set)

    with suppress(RuntimeError):
        loop.call_soon_threadsafe(tick, _IDLE_TICKS)
    while not done.is_set() and loop.is_running():
        with suppress(TimeoutError):
            async with asyncio.timeout(0.1):
                await done.wait()
