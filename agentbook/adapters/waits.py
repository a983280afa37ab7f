"""`UserWaits`: the approvals and questions for which a session keeps its caller waiting."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any, cast

from agentbook.book.run import Run
from agentbook.book.runtime.front_end import front_end_of_caller
from agentbook.book.runtime.loop_thread import interrupted
from agentbook.book.waiting.prompts import ask_user
from agentbook.book.waiting.waiting_cells import keep_card_while


class UserWaits:
    """Prompts the user during each wait, and ends the waits of all threads at an interrupt.

    It uses the cell or terminal of the thread that creates it, or that calls `follow_caller`.
    """

    def __init__(self) -> None:
        self._front_end = front_end_of_caller()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._is_interrupted = False
        self._was_waiting = False

    def follow_caller(self) -> None:
        """Prompt in the cell or terminal of the current thread from now on."""
        self._front_end = front_end_of_caller()

    async def wait[T](self, run: Run, question: str, answer: Callable[[], Awaitable[T]]) -> T:
        """Return the result of `answer`, and ask the user meanwhile."""
        task = cast("asyncio.Task[Any]", asyncio.current_task())
        asking = ask_user(run.book.core, run.id, question, self._front_end)
        prompt = self._front_end.context.copy().run(run.book.core.service.submit, asking)
        keep_card_while(prompt, run, self._front_end)
        self._tasks.add(task)
        try:
            if self._is_interrupted:
                self._was_waiting = True
                raise asyncio.CancelledError
            return await answer()
        finally:
            self._tasks.discard(task)
            prompt.cancel()

    @contextmanager
    def interruptible(self) -> Generator[None]:
        """End the waits if the process is interrupted during a synchronous block of the main thread.

        Python interrupts only that thread. A library that runs its tools in a pool then joins the threads that wait.
        """
        previous = signal.getsignal(signal.SIGINT)
        if threading.current_thread() is not threading.main_thread() or not callable(previous):
            yield
            return

        def on_interrupt(number: int, frame: FrameType | None) -> None:
            self._interrupt()
            previous(number, frame)

        signal.signal(signal.SIGINT, on_interrupt)
        try:
            yield
        finally:
            if signal.getsignal(signal.SIGINT) is on_interrupt:
                with suppress(ValueError):  # a generator has left the block in another thread
                    signal.signal(signal.SIGINT, previous)

    def forget_interrupt(self) -> None:
        """Allow waits again, because the code has caught the interrupt and continues."""
        self._is_interrupted = False
        self._was_waiting = False

    def raise_if_interrupted(self, run: str) -> None:
        """Raise `KeyboardInterrupt` if an interrupt has ended a wait."""
        if self._was_waiting:
            message = f"Stopped waiting. The call has not started. To continue run {run}, run this code again."
            raise interrupted(message) from None

    def _interrupt(self) -> None:
        if self._is_interrupted:
            return
        self._is_interrupted = True
        for task in list(self._tasks):
            self._was_waiting = True
            task.get_loop().call_soon_threadsafe(task.cancel)
