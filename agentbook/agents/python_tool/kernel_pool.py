"""`KernelPool`: which kernel serves a call, and when a kernel ends."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import time
from collections.abc import AsyncGenerator
from contextvars import Context
from weakref import WeakKeyDictionary

from agentbook.agents.python_tool.processes import Inheritance, KernelProcess, Launcher, in_thread
from agentbook.base import system
from agentbook.base.errors import AgentbookError, JournalUnavailable
from agentbook.base.ids import root_of
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.runs import storage
from agentbook.durable.runs.drivers import asked_by
from agentbook.jetstream.client.connection import Connection

MOST_KERNELS = 64
"""The limit of a book's kernels in one process. At the limit, the longest idle one ends, or further calls wait."""

IDLE_BYTES = system.memory_size() // 4
"""The memory that idle kernels may use together. Only the one that was used last may exceed it."""

IDLE_SECONDS = 1800.0

_REVIEW_SECONDS = 2.0


class KernelPool:
    """The kernels of one book in this process. Use it on the loop of its connection.

    A kernel serves one root run. The exception is a *spare* one, which has not executed any code and has no run yet.
    """

    def __init__(self) -> None:
        self._launcher = Launcher()
        self._slots = asyncio.Semaphore(MOST_KERNELS)
        self._busy: set[KernelProcess] = set()
        self._idle: dict[KernelProcess, float] = {}  # since when, and in the order of their last use
        self._ending: set[KernelProcess] = set()
        self._reviews: asyncio.Task[None] | None = None
        self._is_closed = False
        self._pid = os.getpid()

    @classmethod
    def of(cls, connection: Connection) -> KernelPool:
        if connection not in _of_connection:
            kernels = _of_connection[connection] = cls()
            kernels._reviews = asyncio.create_task(kernels._review(connection), name="kernels", context=Context())
            connection.on_close.append(kernels._aclose)
        return _of_connection[connection]

    def warm_up(self, run: str, redactor: Redactor) -> None:
        """Start a spare kernel in the background, unless there is one, the run has its own, or there is no room."""
        kernels = [*self._busy, *self._idle]
        has_one = any(not kernel.run or root_of(kernel.run) == root_of(run) for kernel in kernels)
        if has_one or self._is_closed or len(kernels) >= MOST_KERNELS:
            return
        spare = self._launcher.new_kernel(redactor)
        self._idle = {spare: time.monotonic(), **self._idle}
        # If it fails, the call that takes it starts another, and reports that one's error.
        in_thread(spare.start).add_done_callback(lambda started: started.exception())

    @contextlib.asynccontextmanager
    async def lend(self, run: str, history: str, redactor: Redactor) -> AsyncGenerator[KernelProcess]:
        """Yield the kernel that has executed a run's code so far, or else an unused one.

        Afterwards it ends, unless the block has set its new `KernelProcess.history`.
        """
        async with self._slots:
            self.check_open()
            kernel = self._take(run, history, redactor)
            kernel.run = run
            kernel.history = ""
            self._busy.add(kernel)
            self._make_room()
            try:
                yield kernel
            finally:
                self._busy.remove(kernel)
                if kernel.history and not self._is_closed:
                    self._idle[kernel] = time.monotonic()
                    self._make_room()
                else:
                    await self._end(kernel)

    def _take(self, run: str, history: str, redactor: Redactor) -> KernelProcess:
        # A sub-agent continues with its parent's kernel, and the parent with that of the sub-agent.
        equal = [kernel for kernel in self._idle if kernel.history == history and root_of(kernel.run) == root_of(run)]
        spare = [kernel for kernel in self._idle if not kernel.run and kernel.inherited == Inheritance.now(redactor)]
        equal.sort(key=lambda kernel: kernel.run != run)
        taken = next(iter(equal + spare), None) or self._launcher.new_kernel(redactor)
        self._idle.pop(taken, None)
        for kernel in list(self._idle):
            is_outdated_spare = not kernel.run and kernel not in spare
            if kernel.run == run or is_outdated_spare:  # the run's own is ahead of its journal, or behind it
                self._end(kernel)
        return taken

    def _make_room(self) -> None:
        while self._idle and len(self._idle) + len(self._busy) > MOST_KERNELS:
            self._end(next(iter(self._idle)))
        used = sum(kernel.last_memory for kernel in self._idle)
        for kernel in list(self._idle)[:-1]:
            if used > IDLE_BYTES:
                used -= kernel.last_memory
                self._end(kernel)

    def _end(self, kernel: KernelProcess) -> asyncio.Future[None]:
        """End a kernel, whether or not the result is awaited."""

        def end() -> None:
            kernel.end()
            self._ending.discard(kernel)

        self._idle.pop(kernel, None)
        self._ending.add(kernel)
        return in_thread(end)

    async def _review(self, connection: Connection) -> None:
        """End the idle kernels that are not needed. Their runs are read, because any process may end a run."""
        while True:
            await asyncio.sleep(_REVIEW_SECONDS)
            for kernel in list(self._idle):
                with contextlib.suppress(AgentbookError):  # the server is away, so the next review decides
                    await self._review_one(kernel, connection)
            self._make_room()

    async def _review_one(self, kernel: KernelProcess, connection: Connection) -> None:
        run = kernel.run
        current = await storage.load(connection, root_of(run)) if run else None
        if kernel not in self._idle or kernel.run != run:
            return
        has_ended = bool(run) and (current is None or current.snapshot.ended)
        if current is not None and (current.snapshot.status == "running" or asked_by(current.snapshot)):
            self._idle[kernel] = time.monotonic()  # its answer is not finished, however long an approval takes
        # The code may have left a thread running, which prints or allocates.
        if has_ended or time.monotonic() - self._idle[kernel] > IDLE_SECONDS or kernel.exceeded_limit():
            self._end(kernel)

    def check_open(self) -> None:
        """Raise an error that is not recorded as the call's result, so that the next worker runs the call again."""
        if self._is_closed:
            raise JournalUnavailable("The book was closed during a call of the Python tool. Open it again to resume.")

    async def _aclose(self) -> None:
        if self._reviews is not None:
            self._reviews.cancel()
        self._reviews = None  # it refers to the connection, which could otherwise never be collected
        self._is_closed = True
        await in_thread(self.close)

    def close(self) -> None:
        """End all kernels and the fork server. Any thread may call this."""
        if self._pid != os.getpid():
            return  # in a fork of the worker, whose kernels these are
        self._is_closed = True
        for kernel in [*self._busy, *self._idle, *self._ending]:
            kernel.end()
        self._launcher.close()


_of_connection: WeakKeyDictionary[Connection, KernelPool] = WeakKeyDictionary()


@atexit.register
def _close_all() -> None:
    for kernels in list(_of_connection.values()):
        kernels.close()
