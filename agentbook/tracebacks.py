# pyright: basic
"""How IPython shows an error that comes out of agentbook: the user's own frames and the message."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from types import MethodType, TracebackType

# What carries agentbook's own calls; frames of any other package are the user's.
_FOLDED = sys.stdlib_module_names | {"agentbook", "anyio", "ipykernel", "IPython", "nats", "pydantic"}


def fold(error: BaseException) -> None:
    """Have IPython show an error that came through agentbook as it shows ours, though it is the user's own."""
    if "IPython" in sys.modules and not hasattr(error, "_render_traceback_"):
        error.__dict__["_render_traceback_"] = MethodType(rendered, error)


def rendered(error: BaseException) -> list[str]:
    """The lines of an error in a notebook. ``%tb`` shows all frames, and so does any ``%xmode`` but the usual one."""
    try:
        from IPython.core.getipython import get_ipython

        formatter = get_ipython().InteractiveTB  # pyright: ignore[reportOptionalMemberAccess] - met below
        # The shell shows an error while it handles it; `%tb` comes later.
        if formatter.mode != "Context" or sys.exc_info()[1] is not error:
            return formatter.structured_traceback(type(error), error, error.__traceback__)
        try:
            return _folded(formatter, error)
        finally:
            formatter.tb = error.__traceback__  # `%debug` begins there
    except Exception:  # noqa: BLE001 - an error that cannot be shown nicely is shown all the same
        return traceback.format_exception(error)


def _folded(formatter, error: BaseException) -> list[str]:
    lines: list[str] = []
    for each in _chain(error):
        frames, folded = _of_the_user(each.__traceback__)
        if frames is None and each is not error:
            continue  # ours, and the message of the error says what matters of it
        with _alone(each):
            shown = formatter.structured_traceback(type(each), each, frames, tb_offset=0)
        message = len(shown) - 1 - len(getattr(each, "__notes__", ()))
        note = ["… inside agentbook (%tb shows all frames)\n"] if folded else []
        lines += [*shown[:message], *note, *shown[message:]]
    return lines


def _chain(error: BaseException) -> list[BaseException]:
    chain: list[BaseException] = []
    led: BaseException | None = error
    while led is not None and not any(led is each for each in chain):
        chain.insert(0, led)
        led = led.__cause__ or (None if led.__suppress_context__ else led.__context__)
    return chain


@contextmanager
def _alone(error: BaseException) -> Iterator[None]:
    """Without what led to it, which the formatter would add with all frames."""
    cause, suppressed = error.__cause__, error.__suppress_context__
    error.__cause__ = None  # suppresses the context too
    try:
        yield
    finally:
        error.__cause__, error.__suppress_context__ = cause, suppressed


def _of_the_user(frames: TracebackType | None) -> tuple[TracebackType | None, bool]:
    own: list[TracebackType] = []
    folded = False
    while frames is not None:
        package = str(frames.tb_frame.f_globals.get("__name__")).partition(".")[0]
        folded |= package == "agentbook"
        if package not in _FOLDED:
            if own and own[-1].tb_frame is frames.tb_frame:
                own.pop()  # the `async with` around the line that raised
            own.append(frames)
        frames = frames.tb_next
    linked: TracebackType | None = None
    for each in reversed(own):
        linked = TracebackType(linked, each.tb_frame, each.tb_lasti, each.tb_lineno)
    return linked, folded
