"""What a debugger needs from the calls of this process: time at a breakpoint, and the last failure.

`book/waiting/breakpoints.py` connects a debugger to the user, and `notebook/debug_magic.py` extends ``%debug``.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from contextvars import Context
from weakref import WeakKeyDictionary

failure_listeners: list[Callable[[str, str, BaseException], None]] = []
"""Each receives the run, the name and the exception of a call whose function has raised."""

post_mortems: list[Callable[[str, str], bool]] = []
"""Each tells whether ``%debug`` would open a failed call, given its run and its name."""

prompting_threads: set[threading.Thread] = set()


def is_prompting() -> bool:
    """Return whether this thread is at a debugger's prompt. What it prints then is no output of its call."""
    return threading.current_thread() in prompting_threads


class DebuggedTime:
    """Keeps the time at breakpoints from counting against timeouts. Thread-safe.

    It applies to the whole process, because a stopped call also delays its callers, and an async one all other calls.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._limits: WeakKeyDictionary[asyncio.Timeout, asyncio.AbstractEventLoop] = WeakKeyDictionary()
        self._remaining: WeakKeyDictionary[asyncio.Timeout, float] = WeakKeyDictionary()
        self._stops = 0
        self._since = 0.0
        self._seconds = 0.0

    @property
    def seconds(self) -> float:
        """The total time in which any call has been stopped."""
        with self._lock:
            if self._stops:
                return self._seconds + time.monotonic() - self._since
            return self._seconds

    def timeout(self, seconds: float | None) -> asyncio.Timeout:
        """Return the timeout of a call. Its clock is paused while the process is stopped at a breakpoint."""
        limit = asyncio.timeout(seconds)
        if seconds is not None:
            with self._lock:
                self._limits[limit] = asyncio.get_running_loop()
        return limit

    @contextmanager
    def stopped(self) -> Generator[None]:
        """Enclose the time in which a thread is stopped at a breakpoint."""
        with self._lock:
            if not self._stops:
                self._since = time.monotonic()
            self._stops += 1
            self._for_each_limit(self._pause)
        try:
            yield
        finally:
            with self._lock:
                self._stops -= 1
                if not self._stops:
                    self._seconds += time.monotonic() - self._since
                    self._for_each_limit(self._resume)

    def _for_each_limit(self, change: Callable[[asyncio.Timeout, float], None]) -> None:
        for limit, loop in list(self._limits.items()):
            with suppress(RuntimeError):  # the loop is closed
                # A loop that the breakpoint blocks will run this before its overdue timers.
                loop.call_soon_threadsafe(change, limit, loop.time(), context=Context())

    def _pause(self, limit: asyncio.Timeout, now: float) -> None:
        deadline = limit.when()
        if deadline is not None:
            with suppress(RuntimeError):  # its block has ended
                limit.reschedule(None)
                self._remaining[limit] = deadline - now

    def _resume(self, limit: asyncio.Timeout, now: float) -> None:
        remaining = self._remaining.pop(limit, None)
        if remaining is not None:
            with suppress(RuntimeError):  # its block has ended
                limit.reschedule(now + remaining)


debugged_time = DebuggedTime()
