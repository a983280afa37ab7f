"""Extends IPython's ``%debug``: it attaches to a call that waits at a breakpoint, or opens the last failed call."""

# pyright: basic

from __future__ import annotations

import sys
import time
from bdb import BdbQuit
from collections.abc import Callable, Iterable
from functools import partial
from traceback import walk_tb
from types import TracebackType
from typing import Any, NamedTuple

from IPython.core.debugger import Pdb
from IPython.core.error import UsageError

from agentbook.base.ids import root_of
from agentbook.base.notices import echo
from agentbook.base.tracebacks import is_runtime_frame
from agentbook.base.user_files import is_user_file
from agentbook.book.runtime.loop_thread import interrupted, waiting_for_book
from agentbook.durable.calls.call_output import CallOutput
from agentbook.durable.calls.debugging import failure_listeners, post_mortems
from agentbook.views.untrusted_text import sentence

_POLL_SECONDS = 0.05
_STEP_SECONDS = 0.5
_HEADLINE = 300  # characters


class _Failure(NamedTuple):
    run: str
    name: str
    kind: str
    message: str
    traceback: TracebackType

    def has_caused(self, error: BaseException) -> bool:
        """Return whether a cell's exception only reports this failure, as that of ``run.wait()`` does."""
        run = getattr(error, "run", None)
        if isinstance(run, str) and root_of(run) == root_of(self.run):
            return True
        innermost = [*walk_tb(self.traceback)][-1][0]
        if any(frame is innermost for frame, _ in walk_tb(error.__traceback__)):
            return True
        return f"{self.kind}: {self.message}" in str(error)


class _LastFailure:
    """Holds the last failed call, until a cell fails for another reason. Its traceback keeps its variables alive."""

    def __init__(self) -> None:
        self.failure: _Failure | None = None

    def note_call(self, run: str, name: str, error: BaseException) -> None:
        traceback = error.__traceback__
        if traceback is None or isinstance(error, BdbQuit) or not isinstance(error, Exception):
            return
        if not all(is_runtime_frame(frame) for frame, _ in walk_tb(traceback)):
            self.failure = _Failure(run, name, type(error).__name__, _message_of(error), traceback)

    def holds(self, run: str, name: str) -> bool:
        failure = self.failure
        return failure is not None and (failure.run, failure.name) == (run, name)

    def note_cell(self, error: BaseException | None) -> None:
        failure = self.failure
        if failure is None or not isinstance(error, Exception) or isinstance(error, UsageError):
            return
        if not failure.has_caused(error):
            self.failure = None

    def after_cell(self, result: Any) -> None:
        if result is not None:
            self.note_cell(result.error_in_exec)


def _message_of(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:  # noqa: BLE001 - the user's `__str__` must not replace the call's outcome
        return ""


_last = _LastFailure()


class _PostMortem(Pdb):
    """Starts in the user's innermost frame, not in the library that has raised. ``down`` leads there."""

    def get_stack(self, *args: Any, **kwargs: Any) -> Any:
        stack, innermost = super().get_stack(*args, **kwargs)
        own = [at for at, (frame, _) in enumerate(stack) if _has_user_source(frame.f_code.co_filename)]
        return stack, own[-1] if own else innermost


def _has_user_source(file: str) -> bool:
    # The frames of compiled libraries have relative paths, such as `pandas/_libs/index.pyx`.
    return is_user_file(file) and (file.endswith(".py") or file.startswith("<ipython-input"))


def _open(failure: _Failure) -> None:
    echo(sentence(f"{failure.name} failed in run {failure.run}: {failure.kind}: {failure.message}", _HEADLINE))
    traceback = failure.traceback
    while traceback.tb_next is not None and is_runtime_frame(traceback.tb_frame):
        traceback = traceback.tb_next
    debugger = _PostMortem(nosigint=True)
    debugger.reset()
    debugger.interaction(None, traceback)


def _attach(stops: Callable[[], Iterable[Any]]) -> None:
    """Keep the cell running, so that debuggers can prompt in it, until the stopped calls have ended."""
    calls: set[CallOutput] = set()
    last_stop = time.monotonic()
    try:
        with waiting_for_book():
            while time.monotonic() < last_stop + _STEP_SECONDS or any(call.is_open for call in calls):
                for stop in stops():
                    last_stop = time.monotonic()
                    if stop.output is not None:
                        calls.add(stop.output)
                time.sleep(_POLL_SECONDS)
    except KeyboardInterrupt:
        raise interrupted("Detached. A call that is at a breakpoint stays there.") from None


def _debug(shell: Any, original: Callable[..., None], force: bool = False) -> None:
    if not (force or shell.call_pdb):
        return
    from agentbook.book.waiting.breakpoints import stops

    raised = sys.exception()  # with `%pdb on`, the shell calls this while it handles a cell's exception
    _last.note_cell(raised)
    failure = _last.failure
    if raised is None and stops():
        _attach(stops)
    elif failure is not None:
        _open(failure)
    else:
        original(force=force)


def extend(shell: Any) -> None:
    shell.debugger = partial(_debug, shell, shell.debugger)
    shell.events.register("post_run_cell", _last.after_cell)
    failure_listeners.append(_last.note_call)
    post_mortems.append(_last.holds)


def restore(shell: Any) -> None:
    if vars(shell).pop("debugger", None) is not None:
        shell.events.unregister("post_run_cell", _last.after_cell)
        failure_listeners.remove(_last.note_call)
        post_mortems.remove(_last.holds)
    _last.failure = None
