"""Writes and reads pickles whose arrays are out-of-band buffers.

An ordinary pickle depends on which equal strings are one object, and on the order of a set, which differs in each
process. These pickles do not, so an equal model usually has an equal digest. They use persistent ids for that.
"""

# pyright: basic

from __future__ import annotations

import io
import pickle
from collections.abc import Callable
from typing import Any

from agentbook.base.codec.buffers import Buffers
from agentbook.base.optional_libraries import loaded_class


def dump(value: object, pickler: Callable[..., pickle.Pickler], buffers: Buffers) -> None:
    """Add a value's arrays to `buffers`, and then its pickle. Raises whatever the value's own code raises."""

    def add(buffer: pickle.PickleBuffer) -> None:
        buffers.add(buffer.raw())

    file = _LimitedFile(buffers)
    writer: Any = pickler(file, protocol=5, buffer_callback=add)
    writer.persistent_id = _StandIns().of
    writer.dump(value)
    buffers.add(file.getvalue())


def load(buffers: Buffers) -> Any:
    """Reverse `dump`. This runs the code that the pickle names."""
    *arrays, stream = map(buffers.take, range(len(buffers.views)))
    return _Unpickler(stream, arrays).load()


class _LimitedFile(io.BytesIO):
    def __init__(self, buffers: Buffers) -> None:
        super().__init__()
        self._buffers = buffers

    def write(self, data: Any, /) -> int:
        self._buffers.expect(self.tell() + memoryview(data).nbytes)
        return super().write(data)


class _StandIns:
    """Chooses what is pickled in an object's place: the first equal string or dtype, or a set's sorted items."""

    def __init__(self) -> None:
        self._texts: dict[str, str] = {}
        self._dtypes: dict[tuple[str, str], object] = {}
        self._sets: dict[int, tuple[object, list[object]]] = {}  # keeps each set, so that its id is not reused
        self._dtype = loaded_class("numpy", "dtype")

    def of(self, value: Any) -> object:
        kind = type(value)
        if kind is str:
            return self._texts.setdefault(value, value)
        if kind is set or kind is frozenset:
            return self._sorted(value)
        if issubclass(kind, self._dtype) and value.kind in "biufcO" and value.metadata is None and not value.names:
            return self._dtypes.setdefault((value.str, value.char), value)
        return None

    def _sorted(self, items: Any) -> list[object] | None:
        if id(items) not in self._sets:
            if set(map(type, items)) not in ({str}, {bytes}, {int}):
                return None
            self._sets[id(items)] = items, [type(items) is frozenset, *sorted(items)]
        return self._sets[id(items)][1]


class _Unpickler(pickle.Unpickler):
    def __init__(self, stream: bytearray, arrays: list[bytearray]) -> None:
        super().__init__(io.BytesIO(stream), buffers=arrays)
        self._sets: dict[int, tuple[object, object]] = {}

    def persistent_load(self, pid: Any) -> Any:
        if type(pid) is not list:
            return pid
        if id(pid) not in self._sets:  # two references to one set stay one set
            is_frozen, *items = pid
            self._sets[id(pid)] = pid, frozenset(items) if is_frozen else set(items)
        return self._sets[id(pid)][1]
