"""Digests of numpy arrays, and of the series and frames of pandas and Polars. Large ones are sampled at equal steps."""

from __future__ import annotations

import math
import sys
import zlib
from collections.abc import Callable
from operator import length_hint
from typing import Any, cast

from agentbook.base.optional_libraries import loaded_class

_MOST_BYTES = 8_000_000
_MOST_TEXTS = 60_000
_MOST_CHARACTERS = 4_000_000
_MOST_COLUMNS = 64
_PROBES = 16
_PLAIN_CELLS = frozenset({"str", "float", "int", "bool", "NoneType", "NAType", "date", "Decimal"})


def summary_of(value: Any, share: float) -> list[object] | None:
    """Return plain values that stand for the content of an array or a table; None for any other value.

    Args:
        share: the part of the full effort that the value may take, between 0 and 1.
    """
    kind = type(cast("object", value))
    if issubclass(kind, loaded_class("numpy", "ndarray")):
        return [value.shape, _array(sys.modules["numpy"].asarray(value), share)]
    if issubclass(kind, (loaded_class("pandas", "Series"), loaded_class("polars", "Series"))):
        return [value.name, *_frame(value.to_frame("values"), share)]
    if issubclass(kind, loaded_class("pandas", "Index")):
        return _index(value, share)
    if issubclass(kind, (loaded_class("pandas", "DataFrame"), loaded_class("polars", "DataFrame"))):
        return _frame(value, share)
    return None


def step_for(length: int, most: float) -> int:
    """Return the distance between the items of a sample that has at most `most` items, and at least one."""
    return max(1, math.ceil(length / max(1, most)))


def _frame(frame: Any, share: float) -> list[object]:
    width = frame.shape[1]
    positions = range(0, width, step_for(width, _MOST_COLUMNS * share))
    is_pandas = issubclass(type(frame), loaded_class("pandas", "DataFrame"))
    columns = [frame.iloc[:, at] if is_pandas else frame.to_series(at) for at in positions]
    # Numbers and texts have separate limits.
    numeric = sum(map(_is_numeric, columns))
    found: list[object] = [frame.shape]
    for column in columns:
        of_its_kind = numeric if _is_numeric(column) else len(columns) - numeric
        found.append(_column(column, share / of_its_kind))
    if is_pandas:
        return [*found, _index(frame.columns, share / 4), _index(frame.index, share / 4)]
    return [*found, frame.columns]


def _is_numeric(column: Any) -> bool:
    if issubclass(type(column), loaded_class("polars", "Series")):
        return "numpy" in sys.modules and (column.dtype.is_numeric() or column.dtype.is_temporal())
    return column.dtype.kind in "biufcmM"


def _column(column: Any, share: float) -> object:
    rows = getattr(column, "iloc", column)
    if not _is_numeric(column):
        return f"{column.dtype} ", _cells(len(column), lambda step: rows[::step].to_list(), share)
    sample = rows[:: step_for(len(column), share * _MOST_BYTES / 8)]
    if column.dtype.__class__.__name__ == "DatetimeTZDtype":  # `to_numpy` would create an object for each row
        return f"{column.dtype} {_array(sample.values, share)}"
    return f"{column.dtype} ", _array(sample.to_numpy(), share)


def _index(index: Any, share: float) -> list[object]:
    if issubclass(type(index), loaded_class("pandas", "RangeIndex")):
        return [index.name, index.start, index.stop, index.step]
    sample = index[:: step_for(len(index), share * _MOST_TEXTS / index.nlevels)]
    levels = [sample.get_level_values(level).to_series() for level in range(index.nlevels)]
    return [list(index.names), len(index), *(_column(level, share) for level in levels)]


def _array(array: Any, share: float) -> object:
    if array.dtype.hasobject:  # its buffer holds addresses
        return _cells(array.size, lambda step: array.flat[::step].tolist(), share)
    step = step_for(array.nbytes, share * _MOST_BYTES)
    if step > 1:  # scattered items are slower to read
        array = array.flat[:: step_for(array.size, min(share * _MOST_TEXTS, array.size / step))]
    return f"{array.dtype.str} {zlib.crc32(array.tobytes())}"


def _cells(length: int, every: Callable[[int], list[object]], share: float) -> object:
    """Digest a column of Python objects. Return a sample of the objects themselves unless they are plain."""
    probes = every(step_for(length, _PROBES))
    most = share * _MOST_TEXTS
    if any(type(cell) is not str for cell in probes):
        most /= 4
    if not _is_plain(probes):
        return every(step_for(length, most / 16))
    characters = max(1, sum(map(length_hint, probes)))
    cells = every(step_for(length, min(most, share * _MOST_CHARACTERS * len(probes) / characters)))
    if not _is_plain(cells):
        return cells
    return zlib.crc32("\0".join(map(str, cells)).encode(errors="replace"))


def _is_plain(cells: list[object]) -> bool:
    return all(kind.__name__ in _PLAIN_CELLS for kind in set(map(type, cells)))
