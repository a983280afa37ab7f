"""Whether the run's code cleans up after an error: in a ``finally`` block, or at the exit of ``async with``.

An ``except`` block does not count. It runs only after an error, so it reports or replaces the work, whereas a
``finally`` block closes something that the work needs.
"""

from __future__ import annotations

import dis
import functools
import inspect
import sys
from collections import Counter
from contextvars import ContextVar
from itertools import pairwise
from types import CodeType

_cleans_up: ContextVar[bool] = ContextVar("cleans_up", default=False)
"""True in a task that such code has started, and in the call that a block has sent to the run's loop."""


def is_cleaning_up() -> bool:
    return _cleans_up.get() or _is_on_stack()


def hand_over(*, keeps: bool = False) -> None:
    """Pass `is_cleaning_up` on to work that has this context, but not this stack. A new task `keeps` its parent's."""
    cleans_up = _is_on_stack() or (keeps and _cleans_up.get())
    if cleans_up != _cleans_up.get():
        _cleans_up.set(cleans_up)


def _is_on_stack() -> bool:
    if sys.exception() is None:
        return False
    frame = inspect.currentframe()
    while frame is not None:
        package = str(frame.f_globals.get("__name__", "")).partition(".")[0]
        if frame.f_globals.get("__name__") == "asyncio.events":
            return False  # the outer frames only run the event loop
        if package not in ("agentbook", "asyncio", "contextlib"):
            if frame.f_lasti in _repeated_calls(frame.f_code):
                return True
            if frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR:
                return False  # a context manager's own ``except`` block
            if frame.f_code.co_name == "<module>":
                return False  # the outer frames execute the cell
        frame = frame.f_back
    return False


@functools.lru_cache(maxsize=64)
def _repeated_calls(code: CodeType) -> frozenset[int]:
    """Return the offsets of the calls and awaits that the compiler has emitted more than once.

    It emits a ``finally`` block, and the exit of ``async with``, once for an exception and once for each other way out.
    """
    instructions = list(dis.get_instructions(code))
    counts = Counter((instruction.opname, instruction.positions) for instruction in instructions)
    offsets: set[int] = set()
    for instruction, following in pairwise(instructions):
        if instruction.opname.startswith(("CALL", "SEND")) and counts[instruction.opname, instruction.positions] > 1:
            offsets.update(range(instruction.offset, following.offset))
    return frozenset(offsets)
