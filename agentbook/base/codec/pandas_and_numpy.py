"""Serializes pandas and numpy values, without importing either library unless it is already in use.

DataFrames have too many edge cases to enumerate, so `encode` decodes each one again and rejects it unless `check_same`
finds it identical. With out-of-band buffers, which are for large tables, it checks a `sample_of` each one.
"""

from __future__ import annotations

import base64
import math
import sys
from collections.abc import Callable
from datetime import timezone
from importlib import import_module
from typing import Any

from pydantic import JsonValue

from agentbook.base.codec import buffers, columns
from agentbook.base.codec.scalars import (
    TAG,
    Fields,
    Part,
    Reader,
    Unstorable,
    binary_of,
    standard_zone,
    zone_from_stored,
    zone_to_stored,
)
from agentbook.base.codec.untrusted_files import expect_items

_KINDS = frozenset("biufcMmSU")
_WIDEST = {"f": 8, "c": 16}  # The maximum item size in bytes. Wider floats are platform-dependent.
_SAMPLED_ROWS = 8


def frame_to_stored(value: Any, part: Part) -> Fields | None:
    """Serialize a pandas object, or return None for any other value. Raises `Unstorable` for unsupported dtypes."""
    pd: Any = sys.modules.get("pandas")
    if pd is None or not hasattr(pd, "DataFrame"):
        return None
    elif value is pd.NA:
        return {TAG: "pandas.NA"}
    elif value is pd.NaT:
        return {TAG: "pandas.NaT"}
    elif type(value) is pd.Timestamp:
        zone: Fields = {}
        if value.tz is not None:
            standard = standard_zone(value.tz) or timezone(value.utcoffset())
            zone["zone"] = zone_to_stored(standard)
        return {TAG: "pandas.Timestamp", "value": part(value.to_datetime64(), ""), **zone}
    elif type(value) is pd.Timedelta:
        return {TAG: "pandas.Timedelta", "value": part(value.to_timedelta64(), "")}
    elif type(value) is pd.Period:
        return {TAG: "pandas.Period", "value": str(value), "ordinal": value.ordinal, "freq": value.freqstr}
    elif type(value) is pd.Interval:
        ends = part([value.left, value.right], "")
        return {TAG: "pandas.Interval", "value": str(value), "ends": ends, "closed": value.closed}
    elif type(value) is pd.DataFrame:
        data = [
            _array_to_stored(pd, value.iloc[:, n].array, part, f"[{name!r}]") for n, name in enumerate(value.columns)
        ]
        return {
            TAG: "pandas.DataFrame",
            "rows": len(value),
            "columns": part(value.columns, ".columns"),
            "index": part(value.index, ".index"),
            "data": [*data],
            **_attrs(value, part),
        }
    elif type(value) is pd.Series:
        return {
            TAG: "pandas.Series",
            "rows": len(value),
            "name": part(value.name, ".name"),
            "index": part(value.index, ".index"),
            "data": _array_to_stored(pd, value.array, part, ".array"),
            **_attrs(value, part),
        }
    return _index_to_stored(pd, value, part)


def _index_to_stored(pd: Any, value: Any, part: Part) -> Fields | None:
    if type(value) is pd.RangeIndex:
        name = part(value.name, ".name")
        return {TAG: "pandas.RangeIndex", "start": value.start, "stop": value.stop, "step": value.step, "name": name}
    elif type(value) is pd.MultiIndex:
        levels = [part(level, f".levels[{n}]") for n, level in enumerate(value.levels)]
        codes = [part(pd.Index(codes).to_numpy(), f".codes[{n}]") for n, codes in enumerate(value.codes)]
        names = part(list(value.names), ".names")
        return {TAG: "pandas.MultiIndex", "levels": [*levels], "codes": [*codes], "names": names}
    elif type(value) in (
        pd.Index,
        pd.DatetimeIndex,
        pd.TimedeltaIndex,
        pd.CategoricalIndex,
        pd.PeriodIndex,
        pd.IntervalIndex,
    ):
        data = _array_to_stored(pd, value.array, part, ".array")
        stored: Fields = {TAG: "pandas.Index", "data": data, "name": part(value.name, ".name")}
        if getattr(value, "freq", None) is not None:
            stored["freq"] = value.freqstr
        return stored
    return None


def _array_to_stored(pd: Any, array: Any, part: Part, suffix: str) -> JsonValue:
    dtype = array.dtype
    if isinstance(dtype, pd.CategoricalDtype):
        categories = part(dtype.categories, f"{suffix}.categories")
        return {
            "kind": "category",
            "ordered": dtype.ordered,
            "categories": categories,
            "codes": part(array.codes, suffix),
        }
    elif isinstance(dtype, pd.DatetimeTZDtype):
        instants = part(array.tz_convert("UTC").tz_localize(None).to_numpy(), suffix)
        return {"kind": "zoned", "zone": zone_to_stored(dtype.tz), "instants": instants}
    elif isinstance(dtype, pd.PeriodDtype):
        return {"kind": "period", "dtype": dtype.name, "ordinals": part(array.view("i8"), suffix)}
    elif isinstance(dtype, pd.IntervalDtype):
        ends = {end: _array_to_stored(pd, getattr(array, end).array, part, suffix) for end in ("left", "right")}
        return {"kind": "interval", "closed": array.closed, **ends}
    elif isinstance(dtype, pd.StringDtype):
        missing = "NA" if dtype.na_value is pd.NA else "nan"
        return {"kind": "text", "storage": dtype.storage, "na": missing, **_texts_to_stored(array, part, suffix)}
    elif isinstance(dtype, pd.ArrowDtype):
        return {"kind": "arrow", "values": part(array.__arrow_array__(), suffix)}
    elif type(array).__name__ in _MASKED:
        values = array.to_numpy(dtype=dtype.numpy_dtype, na_value=dtype.numpy_dtype.type(0))
        return {"kind": type(array).__name__, "values": part(values, suffix), "mask": part(array.isna(), suffix)}
    elif isinstance(array, pd.arrays.NumpyExtensionArray) or type(dtype).__module__.startswith("numpy"):
        return {"kind": "numpy", "values": part(sys.modules["numpy"].asarray(array), suffix)}
    raise Unstorable(f"{suffix} has dtype {dtype}, which is not serializable; convert it with .astype(…)")


def _texts_to_stored(array: Any, part: Part, suffix: str) -> Fields:
    binary = buffers.current()
    if binary is not None and array.dtype.storage != "python":
        return columns.arrow_texts_to_stored(array.__arrow_array__(), binary)
    cells = array.to_numpy(dtype=object, na_value=None)
    if binary is not None:
        return {"cells": part(cells, suffix)}
    return {"texts": [part(text, f"{suffix}[{n}]") for n, text in enumerate(cells)]}


def _texts_from_stored(pd: Any, stored: Any, dtype: Any, read: Reader) -> Any:
    if "utf8" in stored:
        return dtype.__from_arrow__(columns.arrow_texts_from_stored(stored))
    if "cells" in stored:
        return pd.array(read(stored["cells"]), dtype=dtype)
    return pd.array([dtype.na_value if text is None else read(text) for text in stored["texts"]], dtype=dtype)


def _array_of(pd: Any, stored: Any, read: Reader) -> Any:
    kind = stored["kind"]
    if kind == "category":
        dtype = pd.CategoricalDtype(read(stored["categories"]), ordered=stored["ordered"])
        return pd.Categorical.from_codes(read(stored["codes"]), dtype=dtype)
    elif kind == "zoned":
        instants = pd.DatetimeIndex(read(stored["instants"]))
        return instants.tz_localize("UTC").tz_convert(zone_from_stored(stored["zone"])).array
    elif kind == "period":
        return pd.arrays.PeriodArray(read(stored["ordinals"]), dtype=stored["dtype"])
    elif kind == "interval":
        left, right = (_array_of(pd, stored[end], read) for end in ("left", "right"))
        return pd.arrays.IntervalArray.from_arrays(left, right, closed=stored["closed"])
    elif kind == "text":
        missing = pd.NA if stored["na"] == "NA" else float("nan")
        dtype = pd.StringDtype(stored["storage"])
        if (dtype.na_value is pd.NA) != (missing is pd.NA):
            try:
                dtype = pd.StringDtype(stored["storage"], na_value=missing)
            except TypeError:  # pandas 2.2 lacks the default text dtype of pandas 3, and uses objects instead
                return _texts_from_stored(pd, stored, dtype, read).to_numpy(dtype=object, na_value=missing)
        return _texts_from_stored(pd, stored, dtype, read)
    elif kind == "arrow":
        return pd.arrays.ArrowExtensionArray(read(stored["values"]))
    elif kind in _MASKED:
        return getattr(pd.arrays, kind)(read(stored["values"]), read(stored["mask"]))
    return read(stored["values"])


_MASKED = ("IntegerArray", "FloatingArray", "BooleanArray")


def _attrs(value: Any, part: Part) -> Fields:
    if not value.flags.allows_duplicate_labels:
        raise Unstorable("the flag allows_duplicate_labels=False is not serializable")
    return {"attrs": part(value.attrs, ".attrs")} if value.attrs else {}


def sample_of(value: Any) -> Any:
    """Return the first rows of a pandas object, with one column of each dtype, or None for a scalar."""
    pd: Any = sys.modules["pandas"]
    if isinstance(value, pd.DataFrame):
        positions = {repr(dtype): n for n, dtype in enumerate(value.dtypes)}
        return value.iloc[:_SAMPLED_ROWS].iloc[:, sorted(positions.values())]
    if isinstance(value, pd.Series):
        return value.iloc[:_SAMPLED_ROWS]
    return value[:_SAMPLED_ROWS] if isinstance(value, pd.Index) else None


def check_same(restored: Any, value: Any) -> None:
    """Raise `Unstorable` unless a restored DataFrame, Series or Index is identical to the original."""
    pd: Any = import_module("pandas")
    if not isinstance(value, pd.DataFrame | pd.Series | pd.Index):
        return
    try:
        expected = _in_standard_zones(pd, value)
        if type(value) is pd.DataFrame:
            pd.testing.assert_frame_equal(restored, expected, check_exact=True, check_freq=True, check_flags=True)
        elif type(value) is pd.Series:
            pd.testing.assert_series_equal(restored, expected, check_exact=True, check_freq=True, check_flags=True)
        else:
            pd.testing.assert_index_equal(restored, expected, check_exact=True)
    except Exception as error:
        raise Unstorable(f"it would not be restored unchanged: {error}") from error


def _in_standard_zones(pd: Any, value: Any) -> Any:
    if isinstance(value, pd.MultiIndex):
        return value.set_levels([_in_standard_zones(pd, level) for level in value.levels])
    if isinstance(value, pd.Index):
        if getattr(value, "tz", None) is None:
            return value
        return pd.DatetimeIndex(value.tz_convert(standard_zone(value.tz)), freq=value.freq)
    value = value.copy(deep=False)
    value.index = _in_standard_zones(pd, value.index)
    if isinstance(value, pd.Series):
        if isinstance(value.dtype, pd.DatetimeTZDtype):
            return value.dt.tz_convert(standard_zone(value.dt.tz))
        return value
    value.columns = _in_standard_zones(pd, value.columns)
    for n, dtype in enumerate(value.dtypes):
        if isinstance(dtype, pd.DatetimeTZDtype):
            value.isetitem(n, value.iloc[:, n].array.tz_convert(standard_zone(dtype.tz)))
    return value


def _frame_from_stored(pd: Any, stored: Any, read: Reader) -> object:
    index = _row_labels(pd, stored, read)
    series = {n: _series(pd, data, index, read) for n, data in enumerate(stored["data"])}
    frame = pd.DataFrame(series, index=index)
    frame.columns = read(stored["columns"])
    frame.attrs = read(stored.get("attrs", {}))
    return frame


def _row_labels(pd: Any, table: Any, read: Reader) -> Any:
    """Read a table's index. A range may have any length here, because `_series` compares it with the columns."""
    index = table["index"]
    if table["data"] and index[TAG] == "pandas.RangeIndex":
        return _range_of(pd, index, read)
    return read(index)


def _series(pd: Any, stored: Any, index: Any, read: Reader) -> Any:
    array = _array_of(pd, stored, read)
    if array.shape != (len(index),):  # pandas would repeat a single value, however long a hostile index is
        raise ValueError("a column does not match its index")
    return pd.Series(array, index=index, dtype=array.dtype, copy=False)


def _series_from_stored(pd: Any, stored: Any, read: Reader) -> object:
    series = _series(pd, stored["data"], _row_labels(pd, stored, read), read)
    series.name = read(stored["name"])
    series.attrs = read(stored.get("attrs", {}))
    return series


def _index_from_stored(pd: Any, stored: Any, read: Reader) -> object:
    array = _array_of(pd, stored["data"], read)
    index: Any = pd.Index(array, dtype=array.dtype, name=read(stored["name"]))
    if "freq" in stored and index.freq is None:
        index.freq = stored["freq"]
    return index


def _range_from_stored(pd: Any, stored: Any, read: Reader) -> object:
    index = _range_of(pd, stored, read)
    expect_items(len(index))
    return index


def _range_of(pd: Any, stored: Any, read: Reader) -> Any:
    return pd.RangeIndex(stored["start"], stored["stop"], stored["step"], name=read(stored["name"]))


def _multi_from_stored(pd: Any, stored: Any, read: Reader) -> object:
    levels = [read(level) for level in stored["levels"]]
    codes = [read(codes) for codes in stored["codes"]]
    return pd.MultiIndex(levels, codes, names=read(stored["names"]))


def _timestamp_from_stored(pd: Any, stored: Any, read: Reader) -> object:
    instant: Any = pd.Timestamp(read(stored["value"]))
    if "zone" not in stored:
        return instant
    return instant.tz_localize("UTC").tz_convert(zone_from_stored(stored["zone"]))


_PANDAS_READERS: dict[str, Callable[[Any, Any, Reader], object]] = {
    "pandas.DataFrame": _frame_from_stored,
    "pandas.Series": _series_from_stored,
    "pandas.Index": _index_from_stored,
    "pandas.RangeIndex": _range_from_stored,
    "pandas.MultiIndex": _multi_from_stored,
    "pandas.Timestamp": _timestamp_from_stored,
    "pandas.Timedelta": lambda pd, stored, read: pd.Timedelta(read(stored["value"])),
    "pandas.Period": lambda pd, stored, _: pd.Period(ordinal=stored["ordinal"], freq=stored["freq"]),
    "pandas.Interval": lambda pd, stored, read: pd.Interval(*read(stored["ends"]), closed=stored["closed"]),
    "pandas.NA": lambda pd, stored, _: pd.NA,
    "pandas.NaT": lambda pd, stored, _: pd.NaT,
}

FRAMES_FROM_STORED: dict[str, Callable[[Any, Reader], object]] = dict.fromkeys(
    _PANDAS_READERS, lambda stored, read: _PANDAS_READERS[stored[TAG]](import_module("pandas"), stored, read)
)


def array_to_stored(value: Any, part: Part) -> Fields | None:
    """Serialize a numpy scalar or array, or return None for other values. Unsupported dtypes are `Unstorable`."""
    np: Any = sys.modules.get("numpy")
    if np is None or not hasattr(np, "ndarray"):
        return None
    elif type(value) is np.ndarray:
        return _numpy_to_stored(value, part)
    elif isinstance(value, np.generic):
        return _scalar_to_stored(value, part)
    return None


def _numpy_to_stored(value: Any, part: Part) -> Fields:
    shape: list[JsonValue] = [*value.shape]
    binary = buffers.current()
    if value.dtype.kind == "O":
        if binary is not None:
            cells = columns.objects_to_stored(value, part, binary)
            return {TAG: "numpy.array", "dtype": "object", "shape": shape, **cells}
        # Flatten by position, so that an element that is itself a list stays one element.
        items = [part(item, f"[{index}]") for index, item in enumerate(value.ravel().tolist())]
        return {TAG: "numpy.array", "dtype": "object", "shape": shape, "items": items}
    _check_dtype(value.dtype)
    if binary is not None:
        number = columns.add_array(value, binary)
        return {TAG: "numpy.array", "dtype": value.dtype.str, "shape": shape, "buffer": number}
    data = base64.b64encode(value.tobytes()).decode("ascii")
    return {TAG: "numpy.array", "dtype": value.dtype.str, "shape": shape, "base64": data}


def _array_from_stored(stored: Any, read: Reader) -> object:
    np: Any = import_module("numpy")

    array: Any
    if "items" in stored:
        array = np.empty(len(stored["items"]), dtype=object)
        for index, item in enumerate(stored["items"]):
            array[index] = read(item)
    elif "kinds" in stored:
        array = columns.objects_from_stored(stored, read)
    else:
        dtype = np.dtype(stored["dtype"])
        _check_dtype(dtype)
        # A bytearray, because an array backed by bytes is read-only.
        array = np.frombuffer(binary_of(stored), dtype=dtype)
        if dtype.kind == "U" and array.view(f"{dtype.str[0]}u4").max(initial=0) > sys.maxunicode:
            raise ValueError("a string has an invalid character")
    array = array.reshape(stored["shape"])
    if not array.size:
        expect_items(math.prod(filter(None, array.shape)))
    return array


def _scalar_to_stored(value: Any, part: Part) -> Fields:
    dtype = value.dtype
    _check_dtype(dtype)
    if type(value) is not dtype.type:
        raise Unstorable(f"a {type(value).__qualname__} would be restored as a {dtype.type.__name__}")
    if dtype.kind in "Mm":
        item = int(value.view("i8"))
    # numpy's own `str` and `item` strip trailing NULs.
    elif dtype.kind == "S":
        item = bytes(value)
    elif dtype.kind == "U":
        item = str.__str__(value)
    # On Windows and Apple silicon a longdouble is 8 bytes wide, but `item` still does not return a float.
    elif dtype.char in "gG":
        raise Unstorable("numpy longdouble is not serializable; convert it with .astype(…)")
    else:
        item = value.item()
    return {TAG: "numpy.scalar", "dtype": dtype.str, "value": part(item, "")}


def _scalar_from_stored(stored: Any, read: Reader) -> object:
    np: Any = import_module("numpy")

    dtype = np.dtype(stored["dtype"])
    _check_dtype(dtype)
    item: Any = read(stored["value"])
    if dtype.kind in "Mm":
        return np.array(item, dtype="i8").view(dtype)[()]
    if dtype.kind == "S":
        item = memoryview(item).tobytes()  # for a number, numpy would allocate that many bytes
    return dtype.type(item)


def _check_dtype(dtype: Any) -> None:
    if dtype.kind not in _KINDS or dtype.itemsize > _WIDEST.get(dtype.kind, dtype.itemsize) or dtype.metadata:
        raise Unstorable(f"numpy dtype {dtype} is not serializable; convert it with .astype(…)")


ARRAYS_FROM_STORED: dict[str, Callable[[Any, Reader], object]] = {
    "numpy.array": _array_from_stored,
    "numpy.scalar": _scalar_from_stored,
}
