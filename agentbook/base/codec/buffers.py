"""Keeps binary data out of a serialized value, as pickle's out-of-band buffers do.

Inside `out_of_band`, `encode` writes the number of a buffer in place of base64, and stores tables by column. That form
is also canonical: it does not depend on a value's memory layout, or on bytes that no reader of the value can see.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any


class BuffersTooLarge(Exception):
    """A value's buffers exceed their limit."""


class Buffers:
    """The binary data of one value.

    Attributes:
        views: the buffers, by their numbers. They may share memory with the value.
        size: the bytes that the value has needed so far, also if they exceed the limit.
        checks: functions that raise if a table would not be restored unchanged. They are slow, so the caller runs
            them only for a value that it has not stored before.
    """

    def __init__(self, limit: int, views: Iterable[memoryview] = ()) -> None:
        self.limit = limit
        self.views = list(views)
        self.size = 0
        self.checks: list[Callable[[], None]] = []
        self._taken: set[int] = set()

    def expect(self, size: int) -> None:
        """Raise `BuffersTooLarge` unless this many more bytes fit. Call it before making a copy."""
        if self.size + size > self.limit:
            self.size += size
            raise BuffersTooLarge

    def add(self, data: Any) -> int:
        """Add contiguous bytes without copying them, and return their number. Raises `BuffersTooLarge`."""
        view = memoryview(data).cast("B")
        self.expect(len(view))
        self.size += len(view)
        self.views.append(view)
        return len(self.views) - 1

    def take(self, number: int) -> bytearray:
        """Return a copy of a buffer. Each can be taken once, so a small hostile value cannot fill the memory."""
        if number < 0 or number in self._taken:
            raise ValueError(f"buffer {number} is not available")
        self._taken.add(number)
        return bytearray(self.views[number])


_current: ContextVar[Buffers | None] = ContextVar("buffers", default=None)

current = _current.get
"""Returns the buffers of the value that is being encoded or decoded, or None if its data is in the JSON."""


@contextmanager
def out_of_band(buffers: Buffers | None) -> Generator[None]:
    """Within this block, `encode` adds binary data to `buffers`, and `decode` takes it from there."""
    before = _current.set(buffers)
    try:
        yield
    finally:
        _current.reset(before)


def take(number: int) -> bytearray:
    """Return a copy of one of the current buffers."""
    buffers = current()
    if buffers is None:
        raise ValueError("its data is stored elsewhere")
    return buffers.take(number)
