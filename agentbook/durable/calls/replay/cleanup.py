"""Whether the run's code cleans up after an error: in a ``finally`` block, or at the exit of ``async with``.

An ``except`` block does not count. It runs only after an error, so it reports or replaces the work, whereas a
``finally`` block closes something that the work needs.
"""

from __future__ import annotations

import dis
import functools
import inspect
import sys
from collections import defaultdict
from collections.abc import Sequence
from contextvars import ContextVar
from itertools import pairwise
from types import CodeType
from typing import Protocol, cast

_cleans_up: ContextVar[bool] = ContextVar("cleans_up", default=False)
"""True in a task that such code has started, and in the call that a block has sent to the run's loop."""


class _TableEntry(Protocol):
    """A row of the exception table, which `dis` parses without declaring its type."""

    start: int
    end: int
    target: int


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
            if _is_in_cleanup(frame.f_code, frame.f_lasti):
                return True
            if frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR:
                return False  # a context manager's own ``except`` block
            if frame.f_code.co_name == "<module>":
                return False  # the outer frames execute the cell
        frame = frame.f_back
    return False


@functools.lru_cache(maxsize=256)
def _is_in_cleanup(code: CodeType, offset: int) -> bool:
    """Return whether an instruction belongs to a ``finally`` block or a ``with`` exit that runs for an exception.

    Each handler starts with ``PUSH_EXC_INFO``. The exception table sends errors inside it to an epilogue of its own,
    which identifies the handler.
    """
    bytecode = dis.Bytecode(code)
    table = cast("Sequence[_TableEntry]", vars(bytecode)["exception_entries"])

    def target_of(offset: int) -> int | None:
        return next((entry.target for entry in table if entry.start <= offset < entry.end), None)

    bodies: defaultdict[int | None, list[str]] = defaultdict(list)
    handlers: set[int] = set()
    for instruction in bytecode:
        if instruction.opname != "NOP":
            bodies[target_of(instruction.offset)].append(instruction.opname)
        if instruction.opname == "PUSH_EXC_INFO":
            handlers.add(instruction.offset)

    target = target_of(offset)
    while target is not None:
        if target in handlers:  # the instruction is only protected by this handler, so skip its epilogue
            target = target_of(target)
        elif "PUSH_EXC_INFO" in bodies[target] and not _is_except(bodies[target]):
            return True
        target = None if target is None else target_of(target)
    return False


def _is_except(handler: list[str]) -> bool:
    """Return whether the instructions of a handler test the exception's class, or discard it like ``except:``."""
    discards = ("PUSH_EXC_INFO", "POP_TOP") in pairwise(handler)
    return discards or "CHECK_EXC_MATCH" in handler or "CHECK_EG_MATCH" in handler
