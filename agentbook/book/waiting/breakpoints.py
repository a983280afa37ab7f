"""Connects `pdb` to the user when a run's code stops at a breakpoint (internals/notebook.md, Debugging).

That code runs in a thread of its own, often while no cell does. A kernel can prompt only in a running cell, so the code
stays stopped until a cell waits for the book. Every debugger that derives from `pdb.Pdb` passes through `_interact`.
"""

# pyright: basic

from __future__ import annotations

import logging
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial, partialmethod
from types import FrameType
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from agentbook.agents.worker.event_loops import within_run
from agentbook.base import system
from agentbook.base.ids import root_of
from agentbook.base.notices import PREFIX, notify
from agentbook.base.optional_libraries import ipython_shell
from agentbook.base.tracebacks import has_only_runtime_frames
from agentbook.book.runtime.front_end import END_OF_INPUT, KernelCell, Terminal, front_end_of_caller, keyboard
from agentbook.book.runtime.loop_thread import lasting_waits, on_our_loops
from agentbook.durable.calls.call_output import CallOutput
from agentbook.durable.calls.debugging import debugged_time, is_prompting, prompting_threads
from agentbook.durable.calls.scopes import RunScope, Scope
from agentbook.reuse.forks import detached_run

log = logging.getLogger(__name__)

HOW_TO_ATTACH = "Run %debug in a cell to attach to it."

_POLL_SECONDS = 0.05
_PATIENCE_SECONDS = 1.0
"""How long a stop waits for a cell before it says so, and how long a step keeps the prompt from other debuggers."""


class _DetachedError(BaseException):
    """The cell has stopped waiting. It is no `Exception`, which a debugger would print and ignore."""


class Stop:
    """A thread that is stopped at a breakpoint.

    Attributes:
        run: the id of its run; for a sub-agent, that of the root.
        function: the name of the stopped function.
        output: that of its call; None in other code, such as a workflow's or a model's.
        needs_cell: True once the user has been told to attach to it, until a cell does.
    """

    def __init__(self, debugger: Any, frame: FrameType) -> None:
        scope = RunScope.innermost()
        self.run = root_of(scope.run if scope else detached_run.get())
        self.function = frame.f_code.co_name
        self.output = CallOutput.current()
        self.needs_cell = False
        self._debugger = debugger
        self._is_in_block = within_run() is None and not detached_run.get()
        self._is_main = threading.current_thread() is threading.main_thread()

    def interact(self, interaction: Callable[[], None]) -> None:
        """Run the debugger's command loop as soon as the user can type, in as many cells as it takes."""
        while True:
            front_end = self._take_keyboard()
            if front_end is None:
                return None
            try:
                with suppress(_DetachedError):
                    return self._prompt(front_end, interaction)
            finally:
                keyboard.release()

    def _take_keyboard(self) -> KernelCell | Terminal | None:
        """Wait for this debugger's turn. Return None, having ended the debugger, if that will never come."""
        patient_until = time.monotonic() + _PATIENCE_SECONDS
        while self.output is None or self.output.is_open:
            front_end = self._front_end()
            if self._is_unattended(front_end):
                _tell(f"Skipped the breakpoint in {self.function}(), because no user can type here.")
                self._debugger.set_continue()
                return None
            if front_end is not None:
                self.needs_cell = False
                if _state.is_turn_of(self._debugger) and keyboard.acquire(blocking=False):
                    return front_end
            elif not self.needs_cell and time.monotonic() > patient_until:
                self.needs_cell = True
                _tell(f"{self.function}() waits at a breakpoint. {HOW_TO_ATTACH}")
            time.sleep(_POLL_SECONDS)
        self._debugger.set_quit()  # the call was cancelled, so the rest of its function must not have an effect
        return None

    def _front_end(self) -> KernelCell | Terminal | None:
        """Return the terminal of a script, or a cell that is waiting for the book. Return None if no cell is."""
        if ipython_shell() is None:
            return Terminal()
        callers = lasting_waits()
        if self._is_main or self._is_in_block:
            callers.append(copy_context())  # its own cell executes it
        for caller in callers:
            front_end = caller.copy().run(front_end_of_caller)
            if isinstance(front_end, Terminal) or front_end.is_running:
                return front_end
        return None

    def _is_unattended(self, front_end: KernelCell | Terminal | None) -> bool:
        if front_end is None:
            return self._is_main  # no cell can start while this thread waits
        if isinstance(front_end, KernelCell):
            return not front_end.allows_input
        return _state.needs_keyboard and not system.has_keyboard()

    def _prompt(self, front_end: KernelCell | Terminal, interaction: Callable[[], None]) -> None:
        debugger = self._debugger
        original = debugger.stdin, debugger.prompt, debugger.use_rawinput
        if isinstance(front_end, KernelCell) and not self._is_main:
            front_end.receive_output()
            debugger.stdin = _CellInput(front_end, PREFIX + debugger.prompt, self._front_end, debugger.stdout)
            debugger.prompt = ""
            debugger.use_rawinput = False
        prompting_threads.add(threading.current_thread())
        try:
            for message in _state.messages.pop(debugger, ()):
                message()
            interaction()
        finally:
            prompting_threads.discard(threading.current_thread())
            debugger.stdin, debugger.prompt, debugger.use_rawinput = original
            _state.note_command(debugger)


def _tell(notice: str) -> None:
    Context().run(notify, log, notice)  # in the worker's context, a kernel prints to the cell that opened the book


class _CellInput:
    """A debugger's standard input. `input()` in a thread would keep waiting after its cell has ended."""

    def __init__(self, cell: KernelCell, prompt: str, waiting_cell: Callable[[], object], stdout: Any) -> None:
        self._cell = cell
        self._prompt = prompt
        self._waiting_cell = waiting_cell
        self._stdout = stdout

    def readline(self) -> str:
        self._stdout.flush()
        request = self._cell.request_line(self._prompt)
        while self._cell.is_running and self._waiting_cell() is not None:
            line = self._cell.poll_line(request, is_decision=False)
            if line is not None:
                return "" if line == END_OF_INPUT else f"{line}\n"
            time.sleep(_POLL_SECONDS)
        self._cell.withdraw(request)
        raise _DetachedError


class _Debuggers:
    """The state that the debuggers of this process share.

    Attributes:
        messages: what each debugger has said before its prompt, such as ``--Return--``.
        in_threads: the debuggers that have stopped in a run's code, outside the main thread.
        needs_keyboard: True if a standard input that is no terminal will never bring a command.
    """

    def __init__(self) -> None:
        self.stops: list[Stop] = []
        self.messages: WeakKeyDictionary[Any, list[Callable[[], None]]] = WeakKeyDictionary()
        self.in_threads: WeakSet[Any] = WeakSet()
        self.needs_keyboard = False
        self.is_installed = False
        self._stepping = 0
        self._stepping_until = 0.0

    def note_command(self, debugger: Any) -> None:
        is_stepping = not debugger.quitting and debugger.stoplineno != -1
        self._stepping = id(debugger)
        self._stepping_until = time.monotonic() + _PATIENCE_SECONDS if is_stepping else 0.0

    def is_turn_of(self, debugger: Any) -> bool:
        return self._stepping == id(debugger) or time.monotonic() > self._stepping_until


_state = _Debuggers()


def stops() -> list[Stop]:
    """Return the threads that are stopped at a breakpoint."""
    return _state.stops.copy()


def skip_without_keyboard() -> None:
    """Make this process continue past breakpoints unless it has a terminal, as a service must."""
    _state.needs_keyboard = True


def install() -> None:
    """Route the debuggers that stop in a run's code through this module. Other code is debugged as before."""
    import pdb

    if _state.is_installed:
        return
    _state.is_installed = True
    # A kernel has replaced `pdb.Pdb` with a subclass.
    base: Any = next(kind for kind in pdb.Pdb.__mro__ if kind.__module__ == "pdb")
    base.interaction = partialmethod(_interact, base.interaction)
    base.message = partialmethod(_say, base.message)
    if "debugpy" in sys.modules:
        sys.breakpointhook = _BreakpointHook(sys.breakpointhook)


class _BreakpointHook:
    """Restores `breakpoint()` in a run's code. A kernel's debugpy ignores it unless an editor is attached."""

    def __init__(self, original: Callable[..., object]) -> None:
        self._original = original

    @property
    def __call__(self) -> Callable[..., object]:  # a property adds no frame, in which the debugger would stop
        if _is_in_run() and not sys.modules["debugpy"].is_client_connected():
            return sys.__breakpointhook__
        return self._original


def _is_in_run(debugger: object = None) -> bool:
    if is_prompting():
        return False
    if Scope.innermost() is not None or on_our_loops():
        return True
    return debugger in _state.in_threads  # it has stepped out of its call


def _say(debugger: Any, original: Callable[..., None], *args: object, **options: object) -> None:
    message = partial(original, debugger, *args, **options)
    if _is_in_run(debugger) and ipython_shell() is not None:
        _state.messages.setdefault(debugger, []).append(message)
    else:
        message()


def _interact(debugger: Any, original: Callable[..., None], frame: FrameType | None, traceback: object) -> None:
    if frame is None or not _is_in_run(debugger):
        original(debugger, frame, traceback)
        return
    if has_only_runtime_frames(frame):
        # A step has left the user's function. To quit here would raise in the worker, or in its event loop.
        debugger.set_continue()
        return
    if threading.current_thread() is not threading.main_thread():
        _state.in_threads.add(debugger)
    stop = Stop(debugger, frame)
    if stop.output is not None:
        stop.output.on_end.append(partial(_stop_tracing, debugger))
    _state.stops.append(stop)
    try:
        with debugged_time.stopped():
            stop.interact(partial(original, debugger, frame, traceback))
    finally:
        _state.stops.remove(stop)


def _stop_tracing(debugger: Any) -> None:
    """End a debugger that has stepped over the end of a coroutine. It would trace the event loop forever."""
    if sys.gettrace() == debugger.trace_dispatch:
        sys.settrace(None)
