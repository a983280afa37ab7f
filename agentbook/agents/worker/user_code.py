"""Run a turn's user code in its own task, which stays suspended while the run waits.

**A `finally` block runs only when the code really ends**, not when the run waits or moves to another process. So the
run's signals are never raised through this code. If the run never resumes here, the task is never woken or
garbage-collected, because Python would then run its `finally` blocks, even at exit (`_pin`).
"""

from __future__ import annotations

import asyncio
import ctypes
from collections.abc import Awaitable, Callable

from agentbook.durable.calls.replay.code_tasks import UserLoop


class UserCode:
    """The user code of one turn. `gone` is True once it is abandoned, `over` once it has returned or raised."""

    __slots__ = (
        "__weakref__",
        "_awaited",
        "_early",
        "_error",
        "_left",
        "_pinned",
        "_task",
        "_waiters",
        "gone",
        "on_early",
        "over",
    )

    def __init__(self, on_early: Callable[[], object]) -> None:
        self.gone = self.over = self._awaited = False
        self.on_early = on_early
        self._early: object = None
        self._error: BaseException | None = None
        self._waiters: list[asyncio.Future[None]] = []
        self._left: asyncio.Future[BaseException | None] | None = None
        self._task: asyncio.Task[None] | None = None
        self._pinned = False

    def start(self, work: Awaitable[None]) -> None:
        self._left = asyncio.get_running_loop().create_future()
        self._task = asyncio.create_task(self._run(work))

    @property
    def started(self) -> bool:
        return self._task is not None

    @property
    def unfinished(self) -> bool:
        return self.started and not self.over

    @property
    def suspended(self) -> bool:
        return bool(self._waiters) and not self.gone

    async def until_left(self, cancelled: Callable[[], Awaitable[bool]]) -> None:
        """Wait until the code ends or is suspended, then raise its exception or the signal that ended the turn.

        If this wait is cancelled, `cancelled` decides whether the code is cancelled too, or abandoned.
        """
        assert self._left is not None, "the code is running"
        self._awaited = True
        try:
            await asyncio.wait({self._left})
            self._awaited = False
        except asyncio.CancelledError:
            self.leave()
            if await cancelled():
                self.gone = False
                await self.cancel()
            raise
        signal = self._left.result()
        self._left = None  # thousands of tasks may stay suspended for days
        if signal is not None:
            raise signal
        if self._error is not None:
            raise self._error

    async def suspend(self, signal: BaseException, *, early: bool = False) -> None:
        if self._left is not None and not self._left.done() and not self.gone:
            self._left.set_result(signal)
        del signal
        if early:
            self._early = self.on_early()
        self._pin(True)
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        await waiter

    def resume(self) -> None:
        self._left = asyncio.get_running_loop().create_future()
        self._pin(False)
        waiters = self._waiters
        self._waiters = []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    def leave(self) -> None:
        """Abandon the code permanently, because another process may hold the run."""
        self.gone = True
        self._awaited = False
        self._pin(True)

    def hold(self) -> None:
        """Keep the user's code suspended while a pending cancellation of `until_left` takes effect."""
        if self._awaited and self._left is not None and not self._left.done():
            self.leave()

    async def cancel(self) -> None:
        """Cancel the code of a cancelled run, so that its `finally` blocks execute."""
        assert self._task is not None, "the code has started"
        self._pin(True)  # it may refuse to end, and still be there when its loop closes
        self._task.add_done_callback(lambda _: self._pin(False))
        self._task.cancel()
        await asyncio.wait({self._task})

    async def _run(self, work: Awaitable[None]) -> None:
        loop = asyncio.get_running_loop()
        task = asyncio.current_task()
        if isinstance(loop, UserLoop) and task is not None:
            loop.keep(task, self)
        try:
            await work
        except BaseException as error:  # noqa: BLE001 - SystemExit and KeyboardInterrupt would end the loop
            self._error = error
        self.over = True
        if self._left is not None and not self._left.done():
            self._left.set_result(None)

    def _pin(self, pinned: bool) -> None:
        """Keep the suspended code from being garbage-collected, even at interpreter exit."""
        if pinned != self._pinned:
            self._pinned = pinned
            change = ctypes.pythonapi.Py_IncRef if pinned else ctypes.pythonapi.Py_DecRef
            change(ctypes.py_object(self))
