# pyright: basic
"""Shortens IPython tracebacks of agentbook errors to the user's own frames and the message."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType, MethodType, TracebackType

# The packages that run the user's code. Their frames are hidden, whereas those of other libraries explain an error.
_RUNTIME = sys.stdlib_module_names | {"agentbook", "anyio", "ipykernel", "IPython", "nats", "pydantic"}


def is_runtime_frame(frame: FrameType) -> bool:
    return _package_of(frame) in _RUNTIME


def has_only_runtime_frames(innermost: FrameType) -> bool:
    """Return whether a frame and all its callers belong to the runtime."""
    return all(is_runtime_frame(frame) for frame, _ in traceback.walk_stack(innermost))


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def fold(error: BaseException) -> None:
    """Make IPython hide agentbook's frames for a user's exception that passed through agentbook."""
    if "IPython" in sys.modules and not hasattr(error, "_render_traceback_"):
        error.__dict__["_render_traceback_"] = MethodType(rendered, error)


def rendered(error: BaseException) -> list[str]:
    """Format an error for a notebook. ``%tb``, and any ``%xmode`` other than the default, show all frames."""
    try:
        from IPython.core.getipython import get_ipython

        formatter = get_ipython().InteractiveTB  # pyright: ignore[reportOptionalMemberAccess] - caught below
        # The shell renders an error while handling it, whereas `%tb` runs later.
        if formatter.mode != "Context" or sys.exc_info()[1] is not error:
            return formatter.structured_traceback(type(error), error, error.__traceback__)
        try:
            return _folded(formatter, error)
        finally:
            formatter.tb = error.__traceback__  # for `%debug`
    except Exception:  # noqa: BLE001 - fall back to the standard format
        return traceback.format_exception(error)


def _folded(formatter, error: BaseException) -> list[str]:
    lines: list[str] = []
    for link in _chain(error):
        frames, folded = _user_frames(link.__traceback__)
        if frames is None and link is not error:
            continue  # an internal cause, which the final message already summarizes
        with _without_cause(link):
            shown = formatter.structured_traceback(type(link), link, frames, tb_offset=0)
        message = len(shown) - 1 - len(getattr(link, "__notes__", ()))
        lines += shown[:message]
        if folded:
            lines.append("… inside agentbook (%tb shows all frames)\n")
        lines += shown[message:]
    return lines


def _chain(error: BaseException) -> list[BaseException]:
    chain: list[BaseException] = []
    current: BaseException | None = error
    while current is not None and not any(current is seen for seen in chain):
        chain.insert(0, current)
        context = None if current.__suppress_context__ else current.__context__
        current = current.__cause__ or context
    return chain


@contextmanager
def _without_cause(error: BaseException) -> Iterator[None]:
    """Temporarily detach the error's cause, which the formatter would print with all frames."""
    cause = error.__cause__
    suppressed = error.__suppress_context__
    error.__cause__ = None  # suppresses the context too
    try:
        yield
    finally:
        error.__cause__ = cause
        error.__suppress_context__ = suppressed


def _user_frames(frames: TracebackType | None) -> tuple[TracebackType | None, bool]:
    user_frames: list[TracebackType] = []
    folded = False
    while frames is not None:
        package = _package_of(frames.tb_frame)
        folded |= package == "agentbook"
        if package not in _RUNTIME:
            if user_frames and user_frames[-1].tb_frame is frames.tb_frame:
                user_frames.pop()  # the `async with` around the line that raised
            user_frames.append(frames)
        frames = frames.tb_next
    linked: TracebackType | None = None
    for entry in reversed(user_frames):
        linked = TracebackType(linked, entry.tb_frame, entry.tb_lasti, entry.tb_lineno)
    return linked, folded
