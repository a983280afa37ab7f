"""A thread with its own event loop, and the ways in which other threads and loops wait for work on it.

A synchronous call is rejected on the book's own loops, because it would block the loop that it waits for. A notebook's
stop button ends the wait, not the run.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import logging
import os
import signal
import sys
import threading
import time
import traceback
import weakref
from collections.abc import Callable, Collection, Coroutine, Generator
from contextlib import contextmanager
from contextvars import Context, copy_context
from types import FrameType
from typing import Any

from agentbook.base import system
from agentbook.base.concurrency import refuse_patched_asyncio
from agentbook.base.errors import JournalUnavailable, UsageError
from agentbook.base.notices import notify
from agentbook.base.optional_libraries import ipython_shell
from agentbook.base.tracebacks import fold
from agentbook.cell_identity.marimo_cells import in_marimo_page
from agentbook.durable.calls.replay.code_tasks import UserLoop
from agentbook.durable.journal.error_locations import remember_user_line
from agentbook.jetstream.client.refusals import NotConnected

log = logging.getLogger(__name__)


_here = threading.local()
system.after_fork(lambda: vars(_here).clear())  # a child that a tool forks has no loop thread

_TICK_SECONDS = 0.1

_LASTING_SECONDS = 0.3
_LASTING_REQUEST_SECONDS = 10.0
"""A request normally ends by itself, and would leave a prompt behind. But a breakpoint may block its loop."""

_waits: dict[object, tuple[float, Context]] = {}

_MAX_CANCEL_DELAY = 10
"""Loop iterations within which a kernel cancels an interrupted cell. ipykernel needs two."""


class LoopThread:
    """An event loop on a daemon thread. Its owner sets `closing` before disconnecting, and then calls `close`."""

    def __init__(
        self,
        name: str,
        loop: asyncio.AbstractEventLoop | None = None,
        spared: Callable[[], Collection[asyncio.Task[Any]]] = lambda: (),
    ) -> None:
        """Start the thread. `spared` returns the tasks that must not be cancelled when the loop closes."""
        self.name = name
        self.loop = system.loop_for_a_thread(asyncio.new_event_loop) if loop is None else loop
        self._spared = spared
        self._pid = os.getpid()
        self.closing = False
        self._last: Callable[[], Coroutine[Any, Any, None]] | None = None
        started = threading.Event()
        self._thread = threading.Thread(target=self._run, args=(started,), name=name, daemon=True)
        self._thread.start()
        started.wait()

    @property
    def inherited(self) -> bool:
        """True in a forked child, which inherits this object but not its thread."""
        return self._pid != os.getpid()

    def submit[T](self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Schedule a coroutine on the loop. Raises `UsageError` if the loop is closed, or inherited from a parent."""
        if self.inherited:
            work.close()
            raise UsageError(
                f"This book was opened by process {self._pid}, and a forked child cannot use it. Call `book = "
                "agentbook.open()` in the child with the same arguments, and find runs with book.get(ID)."
            )

        async def start() -> T:
            close_unstarted.detach()
            return await self._while_open(work)

        remember_user_line()
        guarded = start()
        # A task that is cancelled before its first step runs no code, and Python would warn that `work` never ran.
        close_unstarted = weakref.finalize(guarded, work.close)
        try:
            return asyncio.run_coroutine_threadsafe(guarded, self.loop)
        except RuntimeError:
            guarded.close()
            work.close()
            if not self.loop.is_closed():
                raise
            raise closed() from None

    async def _while_open[T](self, work: Coroutine[Any, Any, T]) -> T:
        try:
            with contextlib.closing(work):  # it may never start
                refuse_patched_asyncio()
                return await work
        except (JournalUnavailable, NotConnected):
            if self.closing:
                raise closed() from None
            raise

    def call[**P, T](self, function: Callable[P, Coroutine[Any, Any, T]], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a coroutine function on the loop and block until it returns. Not allowed on the book's own loops."""
        refuse_on_our_loops("This method of Book or Run")
        future = self.submit(function(*args, **kwargs))
        try:
            return waited(future, lasting_after=_LASTING_REQUEST_SECONDS)
        except BaseException:
            # After an interrupt, the work must not continue without its caller.
            future.cancel()
            raise

    def call_polling[T](self, function: Callable[[], Coroutine[Any, Any, T]], poll: Callable[[], None]) -> T:
        """Block like `call`, and call `poll` on the caller's thread several times a second, and at the end."""
        refuse_on_our_loops("This method of Book or Run")
        future = self.submit(function())
        try:
            with waiting_for_book(_LASTING_REQUEST_SECONDS):
                while True:
                    concurrent.futures.wait([future], _TICK_SECONDS)
                    is_done = future.done()
                    poll()
                    if is_done:
                        return waited(future)
        finally:
            future.cancel()

    async def acall[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop and await it from another loop. Cancelling the caller cancels the work."""
        if self.closing:  # a stopping loop would accept the work and never run it
            work.close()
            raise closed()
        try:
            return await asyncio.wrap_future(self.submit(work))
        except asyncio.CancelledError:
            caller = asyncio.current_task()
            if self.closing and caller is not None and not caller.cancelling():
                raise closed() from None
            raise

    def stack(self) -> list[FrameType]:
        innermost = sys._current_frames().get(self._thread.ident or 0)  # pyright: ignore[reportPrivateUsage] - documented
        if innermost is None:
            return []
        frames = [frame for frame, _ in traceback.walk_stack(innermost)]
        return frames[::-1]

    def close(self, last: Callable[[], Coroutine[Any, Any, None]] | None = None, *, timeout: float = 5.0) -> None:
        if self.loop.is_closed():
            return
        self._last = last
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(timeout)

    def _run(self, started: threading.Event) -> None:
        _here.loop_thread = self
        asyncio.set_event_loop(self.loop)
        self.loop.call_soon(started.set)
        try:
            self.loop.run_forever()
            if self._last is not None:
                with contextlib.suppress(TimeoutError):
                    self.loop.run_until_complete(asyncio.wait_for(self._last(), 2.0))
            spared = self._spared()
            left = asyncio.all_tasks(self.loop).difference(spared)
            for task in left:
                task.cancel()
            if left:
                # Use a timeout: a task that ignores cancellation must not keep the process alive.
                self.loop.run_until_complete(asyncio.wait(left, timeout=2.0))
            if not spared:  # the generators of spared tasks must not be closed either
                self.loop.run_until_complete(self.loop.shutdown_asyncgens())
        finally:
            self.loop.close()


def waited[T](future: concurrent.futures.Future[T], *, lasting_after: float = _LASTING_SECONDS) -> T:
    """Like `future.result()`, but interruptible by Ctrl-C and the stop button on every platform."""
    try:
        with waiting_for_book(lasting_after):
            while system.INTERRUPT_SECONDS is not None and not future.done():
                concurrent.futures.wait([future], system.INTERRUPT_SECONDS)
            return future.result()
    except concurrent.futures.CancelledError:
        raise closed() from None


@contextmanager
def waiting_for_book(lasting_after: float = _LASTING_SECONDS) -> Generator[None]:
    """Enclose a wait during which the caller reads no input, so that a debugger may prompt in its cell."""
    wait = object()
    if threading.current_thread() is threading.main_thread():
        _waits[wait] = time.monotonic() + lasting_after, copy_context()
    try:
        yield
    finally:
        _waits.pop(wait, None)


def lasting_waits() -> list[Context]:
    """Return the context of each wait of the main thread, once it has lasted for its `lasting_after`. Thread-safe."""
    now = time.monotonic()
    return [context for since, context in _waits.copy().values() if since < now]


def on_our_loops() -> bool:
    return getattr(_here, "loop_thread", None) is not None


def call_on_user_loop[T](function: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Run a coroutine function on a user loop of its own, without a book, and block until it returns."""
    loop = system.loop_for_a_thread(UserLoop)
    thread = LoopThread("agentbook-user", loop, loop.suspended_tasks)
    try:
        return thread.call(function)
    finally:
        thread.close()


def refuse_on_our_loops(name: str) -> None:
    if on_our_loops():
        raise UsageError(
            f"{name} blocks, so calling it in an async tool, handler or model would deadlock the event loop. Use "
            "`await asyncio.to_thread(book.…)` there, or make the tool a plain function."
        )


def closed() -> UsageError:
    return UsageError(
        "This book is closed. Open it again with agentbook.open(), and its runs resume where they stopped."
    )


class _StopButton:
    """A SIGINT handler that records a press and forwards it to the kernel. Active from a cell's first wait to its end.

    A kernel turns SIGINT into one cancellation of the cell's task. That is indistinguishable from a timeout, arrives at
    whichever `await` comes next, and propagates to the tasks that the cell awaits.

    Attributes:
        delivered: The cancellation was issued, so it does not apply to work that starts later.
        raised: The cell's task has raised `KeyboardInterrupt` for this press.
    """

    def __init__(self, cell: asyncio.Task[Any]) -> None:
        self.cell = cell
        self.pressed = self.delivered = self.raised = False
        self._before = signal.getsignal(signal.SIGINT)
        signal.signal(signal.SIGINT, self)
        cell.add_done_callback(self._withdraw)

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self.pressed = True
        if callable(self._before):
            self._before(number, frame)
        # This also wakes the loop, which the kernel does not.
        self.cell.get_loop().call_soon_threadsafe(self._await_cancellation, self.cell.cancelling(), _MAX_CANCEL_DELAY)

    def _await_cancellation(self, cancelled: int, turns: int) -> None:
        if self.cell.cancelling() > cancelled or not turns:
            self.delivered = True
        else:
            self.cell.get_loop().call_soon(self._await_cancellation, cancelled, turns - 1)

    def _withdraw(self, _: object) -> None:
        self.pressed = False  # for the tasks that outlive the cell
        if signal.getsignal(signal.SIGINT) is self:
            signal.signal(signal.SIGINT, self._before)


def _is_kernels_thread() -> bool:
    return "ipykernel" in sys.modules and threading.current_thread() is threading.main_thread()


def _button_of_the_cell() -> _StopButton | None:
    """Install and return the SIGINT handler for the awaiting notebook cell, or None if there is none to interrupt."""
    if not _is_kernels_thread():
        return None
    handler = signal.getsignal(signal.SIGINT)
    if isinstance(handler, _StopButton):
        return None if handler.delivered else handler
    # IPython runs an async cell as this coroutine, and displays any exception raised in it.
    cells = (task for task in asyncio.all_tasks() if getattr(task.get_coro(), "__name__", "") == "run_cell_async")
    return next(map(_StopButton, cells), None)


@contextmanager
def stop_button(message: str) -> Generator[Callable[[], bool]]:
    """Watch a notebook's stop button during an await, and yield a function that returns whether it was pressed.

    In the cell's own task, the resulting cancellation becomes a `KeyboardInterrupt` with `message`. Other tasks keep
    the `CancelledError`, because a `KeyboardInterrupt` there would end the kernel's event loop.
    """
    button = _button_of_the_cell()
    try:
        yield lambda: button is not None and button.pressed
    except asyncio.CancelledError:
        if button is None or button.raised or not button.pressed or button.cell is not asyncio.current_task():
            raise
        button.raised = True
        button.cell.uncancel()  # the cell may catch this and continue
        raise interrupted(message) from None


async def awaited[T](
    future: concurrent.futures.Future[T],
    detached: str,
    *,
    cancel: Callable[[], object] | None = None,
    can_detach: bool = True,
) -> T:
    """Await work on a book's loop. Raises `KeyboardInterrupt` with the message `detached` if the stop button is
    pressed.

    Args:
        cancel: Forwards any other cancellation to the work, which is then still awaited. An unsafe step, for example,
            may return a result anyway.
        can_detach: False if the work cannot continue without its caller. The stop button is then forwarded too.
    """
    here = asyncio.wrap_future(future)
    cancelled = None
    notified = False
    # A signal that another thread received is handled only when the kernel's loop wakes. On a run's loop, a tick would
    # count as a timer of its code.
    tick = _TICK_SECONDS if _is_kernels_thread() else None
    with stop_button(detached) as pressed, waiting_for_book():
        try:
            while not here.done():
                try:
                    await asyncio.wait([here], timeout=tick)
                except asyncio.CancelledError as error:
                    if cancel is None or (can_detach and pressed()):
                        raise
                    cancelled = error
                    cancel()
                    continue
                if cancelled and pressed() and not (here.done() or notified):
                    if can_detach:
                        raise cancelled  # a TaskGroup cancels its tasks only once
                    notified = True
                    notify(log, "The cell will stop once the call in flight returns. Unsafe calls are not interrupted.")
            if here.cancelled():
                raise cancelled or closed()
            return here.result()
        except Exception as error:
            fold(error)
            raise
        finally:
            here.cancel()


def interrupted(message: str) -> KeyboardInterrupt:
    """Return a `KeyboardInterrupt` that a notebook displays as a one-line message, without a traceback."""
    interrupt = KeyboardInterrupt(message)
    vars(interrupt)["_render_traceback_"] = [message].copy
    return interrupt


@contextmanager
def interruptible(message: str) -> Generator[None]:
    """Let the stop button end a blocking wait. In a cell with ``await``, a kernel would act only after that wait."""
    is_main = threading.current_thread() is threading.main_thread()
    before = signal.signal(signal.SIGINT, signal.default_int_handler) if is_main else None
    try:
        yield
    except KeyboardInterrupt:
        raise interrupted(message) from None
    finally:
        if before is not None:
            signal.signal(signal.SIGINT, before)


def detached(run: str) -> str:
    if in_marimo_page():
        return f"Run {run} continues without this cell."
    if ipython_shell() is None:
        # The process is about to exit, and it may be this run's worker.
        return f"Stopped waiting for run {run}. If this process was executing it, run the script again to resume it."
    return f"Only the wait for run {run} has ended. To end the run: %cancel {run}"
