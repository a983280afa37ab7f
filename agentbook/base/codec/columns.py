"""The canonical binary form of an array or a column, for buffers.py.

A library leaves arbitrary bytes in a NaN, under a null and around a slice. These functions remove them.
"""

# pyright: basic

from __future__ import annotations

import sys
from collections.abc import Callable
from datetime import date
from importlib import import_module
from itertools import repeat
from typing import Any

from pydantic_core import from_json, to_json

from agentbook.base.codec.buffers import Buffers, take
from agentbook.base.codec.scalars import Fields, Part, Reader

_TEXT, _NONE, _NA, _FLOAT, _DATE, _OTHER = range(6)
"""The kinds of cells in an array of objects. Only the last needs a Python call for each cell."""

_SEPARATOR = "\0"
_SAMPLED_TEXTS = 1000


def add_array(array: Any, buffers: Buffers) -> int:
    """Add the items of a numpy array that holds no objects, and return the number of their buffer."""
    np = sys.modules["numpy"]
    buffers.expect(array.nbytes)
    flat = np.ascontiguousarray(array).reshape(-1)
    if flat.dtype.kind in "fc":
        flat = flat.view(flat.real.dtype)
        is_nan = np.isnan(flat)
        nans = flat[is_nan]
        if nans.tobytes() != np.full_like(nans, np.nan).tobytes():
            flat = flat.copy()
            flat[is_nan] = np.nan
    return buffers.add(flat.view("u1"))


def objects_to_stored(array: Any, part: Part, buffers: Buffers) -> Fields:
    """Serialize a numpy array of objects: the kind of each cell, and then the cells of each kind."""
    np = sys.modules["numpy"]
    buffers.expect(array.size)
    cells = array.ravel()
    known = {str: _TEXT, type(None): _NONE, float: _FLOAT, date: _DATE}
    known.setdefault(type(getattr(sys.modules.get("pandas"), "NA", None)), _NA)
    items = cells.tolist()
    if list(map(type, items)).count(str) == len(items):
        kinds = np.full(len(items), _TEXT, "u1")
        texts = items
    else:
        kinds = np.frombuffer(bytearray(map(known.get, map(type, items), repeat(_OTHER))), "u1")
        texts = cells[kinds == _TEXT].tolist()
    joined = _joined(texts, buffers)
    if joined is None:
        kinds[kinds == _TEXT] = _OTHER
    days = np.fromiter(map(date.toordinal, cells[kinds == _DATE]), "<i4")
    others = [part(items[index], f"[{index}]") for index in np.flatnonzero(kinds == _OTHER).tolist()]
    return {
        "kinds": buffers.add(kinds),
        "texts": buffers.add(joined or b""),
        "floats": add_array(cells[kinds == _FLOAT].astype("<f8"), buffers),
        "days": add_array(days, buffers),
        "others": buffers.add(to_json(others)),
    }


def _joined(texts: list[str], buffers: Buffers) -> bytes | None:
    """Return strings as one, or None if one contains the separator."""
    # Many cells may hold one long string. Measuring every string is slow, so a sample decides whether to.
    step = len(texts) // _SAMPLED_TEXTS + 1
    if sum(map(len, texts[::step])) * step > buffers.limit // 2:
        buffers.expect(sum(map(len, texts)))
    joined = _SEPARATOR.join(texts).encode("utf-8", "surrogatepass")
    separators = sys.modules["numpy"].frombuffer(joined, "u1") == ord(_SEPARATOR)
    return joined if sys.modules["numpy"].count_nonzero(separators) == len(texts) - 1 else None


def objects_from_stored(stored: Any, read: Reader) -> Any:
    np = import_module("numpy")
    kinds = np.frombuffer(take(stored["kinds"]), "u1")
    cells = np.full(len(kinds), None, dtype=object)

    def fill(kind: int, items: Callable[[], Any]) -> None:
        is_of_kind = kinds == kind
        if is_of_kind.any():
            cells[is_of_kind] = np.fromiter(items(), object, np.count_nonzero(is_of_kind))

    fill(_TEXT, lambda: take(stored["texts"]).decode("utf-8", "surrogatepass").split(_SEPARATOR))
    fill(_NA, lambda: repeat(import_module("pandas").NA))
    fill(_FLOAT, lambda: np.frombuffer(take(stored["floats"]), "<f8").tolist())
    fill(_DATE, lambda: map(date.fromordinal, np.frombuffer(take(stored["days"]), "<i4").tolist()))
    fill(_OTHER, lambda: map(read, from_json(take(stored["others"]))))
    return cells


def arrow_texts_to_stored(column: Any, buffers: Buffers) -> Fields:
    """Serialize pandas' strings in Arrow storage. Unlike `tidy_arrow`, this rarely copies them."""
    np = sys.modules["numpy"]
    pa = sys.modules["pyarrow"]
    buffers.expect(column.nbytes // 2)  # the stored lengths are smaller than Arrow's offsets
    array = one_chunk(column.cast(pa.large_string()))
    is_null = array.is_null().to_numpy(zero_copy_only=False)
    lengths = np.diff(_offsets(array))
    if lengths[is_null].any():
        array = array.fill_null("")
        lengths[is_null] = 0
    lengths[is_null] = -1
    offsets = _offsets(array)
    data = memoryview(array.buffers()[2] or b"")[offsets[0] : offsets[-1]]
    return {"lengths": add_array(lengths.astype("<i4"), buffers), "utf8": buffers.add(data)}


def _offsets(array: Any) -> Any:
    return sys.modules["numpy"].frombuffer(array.buffers()[1], "i8", len(array) + 1, array.offset * 8)


def arrow_texts_from_stored(stored: Any) -> Any:
    np = import_module("numpy")
    pa = import_module("pyarrow")
    lengths = np.frombuffer(take(stored["lengths"]), "<i4")
    offsets = np.zeros(len(lengths) + 1, "i8")
    np.cumsum(lengths.clip(0), dtype="i8", out=offsets[1:])
    validity = np.packbits(lengths >= 0, bitorder="little")
    memory = [pa.py_buffer(data) for data in (validity, offsets, take(stored["utf8"]))]
    array = pa.Array.from_buffers(pa.large_string(), len(lengths), memory)
    array.validate(full=True)
    return array


def one_chunk(column: Any) -> Any:
    """Return a pyarrow ChunkedArray as one array, which is a copy only if there are several chunks."""
    pa = sys.modules["pyarrow"]
    chunks = [chunk for chunk in column.chunks if len(chunk)]
    if not chunks:
        return pa.nulls(0, column.type)
    if len(chunks) == 1:
        return chunks[0]
    try:
        joined = pa.concat_arrays(chunks)
        joined.validate()
    except (pa.ArrowIndexError, pa.ArrowInvalid):  # the C interface damages a list whose items are an empty slice
        return pa.concat_arrays([tidy_arrow(chunk) for chunk in chunks])
    return joined


def tidy_arrow(array: Any) -> Any:
    """Return a copy of a pyarrow array whose memory depends only on its content."""
    pa = sys.modules["pyarrow"]
    compute = import_module("pyarrow.compute")
    kind = array.type
    if isinstance(array, pa.ExtensionArray):
        return pa.ExtensionArray.from_storage(kind, tidy_arrow(array.storage))
    if pa.types.is_dictionary(kind):
        indices = tidy_arrow(array.indices)
        return pa.DictionaryArray.from_arrays(indices, tidy_arrow(array.dictionary), ordered=kind.ordered)
    if pa.types.is_struct(kind):
        return _nested(array, [_masked(array.field(n), field, array) for n, field in enumerate(kind)])
    if isinstance(array, pa.FixedSizeListArray):
        items = array.values.slice(array.offset * kind.list_size, len(array) * kind.list_size)
        return _nested(array, [_masked(items, kind.value_field, array)])
    if isinstance(array, pa.ListArray | pa.LargeListArray):
        lists = _as_lists(array) if pa.types.is_map(kind) else array
        lengths = lists.value_lengths().fill_null(0)
        offsets = compute.cumulative_sum(pa.concat_arrays([pa.array([0], lengths.type), lengths]))
        return _nested(array, [lists.flatten()], offsets.buffers()[1])
    if kind in (pa.string_view(), pa.binary_view()):
        return pa.array(array.to_pylist(), kind)
    if kind == pa.float16():
        return tidy_arrow(array.cast(pa.float32())).cast(kind)
    if kind in (pa.float32(), pa.float64()):
        array = compute.if_else(compute.is_nan(array), pa.scalar(float("nan"), kind), array)
    try:
        return array.take(_positions(array))  # this writes zeros under nulls
    except pa.ArrowNotImplementedError:
        return pa.concat_arrays([array])


def _nested(array: Any, children: list[Any], *offsets: Any) -> Any:
    """Build an array with the type and the nulls of `array`, from tidy copies of `children`."""
    validity = tidy_arrow(array.is_valid()).buffers()[1] if array.null_count else None
    children = [tidy_arrow(child) for child in children]
    return sys.modules["pyarrow"].Array.from_buffers(array.type, len(array), [validity, *offsets], children=children)


def _as_lists(maps: Any) -> Any:
    """Return maps as lists of entries. `Array.view` would do that too, but corrupts a slice."""
    pa = sys.modules["pyarrow"]
    kind = pa.list_(maps.type.field(0))
    return pa.Array.from_buffers(kind, len(maps), maps.buffers()[:2], offset=maps.offset, children=[maps.values])


def _positions(array: Any) -> Any:
    return import_module("pyarrow.compute").indices_nonzero(sys.modules["pyarrow"].repeat(True, len(array)))


def _masked(items: Any, field: Any, parent: Any) -> Any:
    """Return the items of structs or of lists of a fixed size, with nulls in the slots that a null parent occupies."""
    pa = sys.modules["pyarrow"]
    storage = getattr(field.type, "storage_type", field.type)
    lacks_bitmap = pa.types.is_union(storage) or pa.types.is_run_end_encoded(storage)  # pyarrow aborts if it gets one
    if not parent.null_count or not field.nullable or lacks_bitmap:
        return items
    parents = import_module("pyarrow.compute").divide(_positions(items), len(items) // len(parent))
    # Flattening a struct adds its nulls to a field, also of the types that `take` and `if_else` lack.
    return pa.StructArray.from_arrays([items], ["item"], mask=parent.is_null().take(parents)).flatten()[0]


def tidy_polars(series: Any) -> Any:
    """Return a copy of a Polars series whose memory depends only on its content, except for the items of lists.

    Equal lists may thus be stored twice. Polars has no way to replace their items that works for every dtype.
    """
    pl = sys.modules["polars"]
    present = series.drop_nulls()
    if series.dtype.is_float():
        present = present.fill_nan(float("nan"))
    elif series.dtype == pl.Struct and series.dtype.fields:
        present = pl.DataFrame([tidy_polars(field) for field in present.struct.unnest()]).to_struct(series.name)
    # Every null becomes a copy of one new null, which is the first item.
    is_present = series.is_not_null()
    positions = is_present.cum_sum() * is_present
    items = pl.concat([series.clear(1), present], rechunk=True) if series.has_nulls() else present.rechunk()
    return items.gather(positions if series.has_nulls() else positions - 1)
