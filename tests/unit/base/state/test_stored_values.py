"""The serialized form of a run's variables: exact, canonical, by column, and safe to read."""

import datetime
import json
import os
import pickle
import subprocess
import sys
import tracemalloc
from decimal import Decimal
from types import SimpleNamespace

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from matplotlib.figure import Figure
from support.codec_types import Point

from agentbook.base.errors import JournalError, ValueNotJournalable
from agentbook.base.state.values import StoredValue, digest_of, pack, unpack, unpickle
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.journal.state_store import check_storable

NUMBERS = st.integers(-100, 100)
TEXTS = st.text(max_size=20)
DATES = st.dates(datetime.date(1900, 1, 1), datetime.date(2100, 1, 1))
OBJECTS = NUMBERS | TEXTS | DATES | st.floats() | st.sampled_from([pd.NA, "\ud800", b"x", (1, {"a"}), Decimal(2)])
PANDAS = [
    ("float32", st.floats(width=32)),
    ("Int64", NUMBERS),
    ("boolean", st.booleans()),
    ("string[python]", TEXTS),
    ("string[pyarrow]", TEXTS),
    ("str", TEXTS),
    ("int64[pyarrow]", NUMBERS),
    ("datetime64[ns]", DATES),
    ("datetime64[ns, UTC]", DATES),
    (pd.CategoricalDtype(["b", "a"]), st.sampled_from("ab")),
    (object, TEXTS),
    (object, OBJECTS),
]
RECORDS = st.fixed_dictionaries({"n": st.none() | NUMBERS, "t": st.none() | TEXTS})
ARROW = [
    (pa.int64(), NUMBERS),
    (pa.bool_(), st.booleans()),
    (pa.float64(), st.floats()),
    (pa.string(), TEXTS),
    (pa.date32(), DATES),
    (pa.list_(pa.int8()), st.lists(st.none() | NUMBERS, max_size=3)),
    (pa.list_(pa.int8(), 2), st.lists(st.none() | NUMBERS, min_size=2, max_size=2)),
    (pa.struct({"n": pa.int8(), "t": pa.string()}), RECORDS),
]


def restored(value):
    return unpack("x", *pack("x", value))


def digest(value):
    return pack("x", value).stored.sha256


@st.composite
def columns(draw, kinds):
    """Draw a dtype, some cells, other cells of that dtype, and a position."""
    dtype, cell = draw(st.sampled_from(kinds))
    cells = draw(st.lists(st.none() | cell, max_size=12))
    others = draw(st.lists(cell, min_size=len(cells), max_size=len(cells)))
    return dtype, cells, others, draw(st.integers(0, len(cells)))


@settings(max_examples=150)
@given(columns(PANDAS))
def test_a_pandas_table_is_restored_and_its_history_does_not_matter(column):
    dtype, cells, others, cut = column
    plain = pd.Series(cells, dtype=dtype)
    padded = pd.Series([*others, *cells, *others], dtype=dtype).iloc[len(cells) : 2 * len(cells)]
    joined = pd.concat([padded.iloc[:cut], padded.iloc[cut:]])
    back = restored(Point(plain.to_frame("a"))).x["a"]
    pd.testing.assert_series_equal(back, plain.rename("a"), check_exact=True)
    assert list(map(type, back)) == list(map(type, plain))
    assert {digest(each.rename(None).reset_index(drop=True)) for each in (back, padded, joined)} == {digest(plain)}


@pytest.mark.parametrize("convert", [lambda table: table, pl.from_arrow], ids=["pyarrow", "polars"])
@settings(max_examples=150)
@given(columns(ARROW))
@example((pa.list_(pa.int8(), 2), [None, [1, 2]], [[3, 4], [5, 6]], 0))
@example((pa.list_(pa.int8(), 2), [None], [[0, 0]], 0))
def test_an_arrow_table_is_restored_and_its_history_does_not_matter(convert, column):
    dtype, cells, others, cut = column
    plain = pa.array(cells, dtype)
    padded = pa.array([*others, *cells, *others], dtype)[len(cells) : 2 * len(cells)]
    chunked = pa.chunked_array([padded[:cut], padded[cut:]])
    filled = pa.array([other if cell is None else cell for cell, other in zip(cells, others, strict=True)], dtype)
    memory = [plain.buffers()[0], *filled.buffers()[1 : dtype.num_buffers]]
    children = filled.flatten() if pa.types.is_struct(dtype) else [filled.values] if dtype.num_fields else None
    under_nulls = pa.Array.from_buffers(dtype, len(cells), memory, children=children)
    first, *equal = (convert(pa.table({"a": each, "b": plain})) for each in (plain, padded, chunked, under_nulls))
    back = restored(first)
    assert (type(back), back.schema) == (type(first), first.schema)
    assert repr(pa.table(back).to_pylist()) == repr(pa.table(first).to_pylist())
    assert [digest(each) for each in (back, *equal)] == [digest(first)] * 4


HIDING = pa.array([False, True, False])
"""A mask for three rows. An array that is built with it keeps the second row's data under a null."""

VIEWS = pa.array(["a", "hidden", "c"], pa.string_view())
NUMBERS_WITH_NULL = pa.array([1, None, 3])


def imported(column):
    """Pass a column through Arrow's C interface, as from another library."""
    return pa.table(pa.table({"a": column}))["a"]


def maps_of(items):
    return pa.MapArray.from_arrays([0, 1, 2, 3], ["a", "b", "c"], items)


@pytest.mark.parametrize(
    "array",
    [
        pa.ListArray.from_arrays([0, 1, 2, 3], VIEWS, mask=HIDING),
        pa.FixedSizeListArray.from_arrays(VIEWS, 1, mask=HIDING),
        pa.StructArray.from_arrays([VIEWS], ["t"], mask=HIDING),
        maps_of(pa.StructArray.from_arrays([VIEWS], ["t"], mask=HIDING))[1:],
        pa.MapArray.from_arrays([0, 0], pa.array([], pa.string()), VIEWS[3:]),
        imported(pa.chunked_array([pa.ListArray.from_arrays([0, 0], NUMBERS_WITH_NULL[3:]), [[1, None]]])),
    ],
    ids=["list", "fixed-list", "struct", "map", "empty-map", "empty-slice"],
)
def test_a_nested_arrow_column_has_the_digest_of_a_new_one(array):
    pytest.importorskip("pyarrow", "27", reason="old versions cannot measure string views")
    new = pa.array(array.to_pylist(), array.type)
    assert digest(pa.table({"a": array})) == digest(pa.table({"a": new}))


@pytest.mark.parametrize("dtype", ["f2", "f4", "f8"])
def test_all_arrow_nans_have_one_digest(dtype):
    nans = np.array([np.nan], dtype)
    assert digest(pa.array(-nans)) == digest(pa.array(nans))


def test_a_null_struct_may_hold_a_union():
    union = pa.UnionArray.from_sparse(pa.array([0, 1, 0], pa.int8()), [NUMBERS_WITH_NULL, pa.array("abc")])
    structs = pa.StructArray.from_arrays([union], ["u"], mask=HIDING)
    assert restored(structs).equals(structs)


def test_an_array_has_one_digest_and_is_a_private_copy():
    array = np.array([[1, np.nan, 3], [4, 5, 6]])
    packed = pack("x", array)
    negative_nan = np.where(np.isnan(array), -array, array)
    assert digest(np.asfortranarray(array)) == digest(negative_nan) == packed.stored.sha256
    array[0, 0] = unpack("x", *packed)[0, 0] = 9
    assert unpack("x", *packed)[0, 0] == 1


def test_sets_and_pickles_have_one_digest_in_every_process():
    script = (
        "import pickle, types; from agentbook.base.state.values import pack, pack_as_pickle; "
        "value = [{b'a', b'b', b'c', b'd'}, set('abcdef')]; "
        "print(pack('x', value).stored, pack_as_pickle('x', value, pickle.Pickler).stored)"
    )
    environments = [os.environ | {"PYTHONHASHSEED": seed} for seed in "12"]
    assert len({subprocess.check_output([sys.executable, "-c", script], env=env) for env in environments}) == 1


@pytest.mark.parametrize("convert", [lambda frame: {"in": [frame]}, pa.table, pl.from_pandas])
def test_a_new_column_stores_only_that_column(convert):
    frame = pd.DataFrame({"a": np.arange(20_000), "t": [f"text {n}" for n in range(20_000)]})
    before = pack("x", convert(frame))
    after = pack("x", convert(frame.assign(b=frame.a / 2)), known=before.objects)
    assert 160_000 < sum(map(len, after.objects.values())) < 165_000
    assert digest(unpack("x", after.stored, {**before.objects, **after.objects})) == after.stored.sha256
    assert pack("x", convert(frame), known=before.objects) == (before.stored, {})
    assert len(pack("x", convert(frame.head())).objects) == 1


def test_a_wide_table_has_few_objects_and_keeps_most_of_them():
    frame = pd.DataFrame(np.random.default_rng(0).random((250, 1000)))
    before = pack("x", frame)
    after = pack("x", frame.drop(columns=3), known=before.objects)
    assert 10 < len(before.objects) < 60
    assert len(after.objects) <= 4


def test_a_pickle_shares_its_arrays_and_keeps_its_digest():
    names = {"a", "b"}
    model = SimpleNamespace(weights=np.arange(20_000.0), step=slice(1), names=names, same=names)
    before = pack("x", model, pickle.Pickler)
    back = unpickle("x", *before)
    assert pack("x", back, pickle.Pickler).stored == before.stored
    assert back.same is back.names == names
    assert back.weights.flags.writeable
    back.step = slice(2)
    assert sum(map(len, pack("x", back, pickle.Pickler, before.objects).objects.values())) < 1000


class MyFrame(pl.DataFrame):
    pass


@pytest.mark.parametrize(
    "value",
    [
        [Figure()],
        MyFrame({"a": [1]}),
        pd.Series(1, pd.bdate_range("2024-01-01", periods=3, freq="C", holidays=["2024-06-03"])),
    ],
    ids=["figure", "subclass", "holidays"],
)
def test_a_value_that_would_come_back_changed_is_not_data(value):
    with pytest.raises(ValueNotJournalable, match="restored"):
        pack("x", value)


@pytest.mark.parametrize(
    "value", [np.broadcast_to(0.0, 2**26), np.full(3000, "x" * 100_000, dtype=object)], ids=["numbers", "texts"]
)
def test_a_value_over_the_limit_is_refused_before_it_is_copied(value):
    tracemalloc.start()
    try:
        with pytest.raises(ValueNotJournalable, match="the limit is 256 MB"):
            pack("x", value, pickle.Pickler)
        assert tracemalloc.get_traced_memory()[1] < 2**20
    finally:
        tracemalloc.stop()


def test_the_text_of_a_value_is_readable():
    values = ["Müller's 東京\n", np.float64(1.5), np.float32(0.1), np.int8(3), np.True_, np.str_("é\u202e")]
    texts = [pack("x", value).stored.text for value in values]
    assert texts == ['"Müller\'s 東京\\n"', "1.5", "0.1", "3", "True", "'é\\u202e'"]


ARROW_TEXTS = pd.Series(["abc"], dtype="string[pyarrow]")


@pytest.mark.parametrize(
    ("value", "old", "new"),
    [
        (np.arange(2), b'"<i8"', b'"O"'),
        (np.arange(2), b'"<i8"', b'"V8"'),
        (np.array([-1]), b'"<i8"', b'"<U2"'),
        (np.arange(2), b'"shape":[2]', b'"shape":[2000000000000]'),
        (np.arange(2), b"[[16]]", b"[[17]]"),
        (np.arange(2), b"[]\n", b'["' + b"0" * 64 + b'"]\n'),
        (np.arange(2), b'"numpy.array"', b"[]"),
        ([b"a", b"b"], b'"buffer":1', b'"buffer":0'),
        (pd.Series([1]), b'"shape":[1]', b'"shape":[]'),
        (ARROW_TEXTS, b"\3\0\0\0", b"\3\0\0\1"),
        (ARROW_TEXTS, b"abc", b"a\xffc"),
        (pa.array(["abcde", "f"]), b"\5\0\0\0\6", b"\5\0\0\1\6"),
        (pl.Series(["abcde", "f"]), b"\5" + bytes(7) + b"\6", b"\5\0\0\1" + bytes(4) + b"\6"),
    ],
    ids=lambda each: type(each).__name__,
)
def test_a_hostile_value_is_an_error(value, old, new):
    (root,) = pack("x", value).objects.values()
    assert old in root
    root = root.replace(old, new)
    stored = StoredValue(sha256=digest_of(root), form="data", size=1, kind="")
    with pytest.raises(JournalError):
        unpack("x", stored, {stored.sha256: root})


SECRET = 'sk-"é/0123456789abcdef'


@pytest.mark.parametrize(
    "hide",
    [
        json.dumps,
        lambda text: [b"odd", np.array(["a", text])],
        lambda text: np.array([text], dtype=">U22"),
        lambda text: bytes(2**20 - 9) + text.encode(),
        lambda text: {text.encode()},
        lambda text: pd.DataFrame({"a": [None, text]}),
        lambda text: pd.Series([None, text], dtype=object),
        lambda text: pl.DataFrame({"a": [text]}),
        lambda text: slice(np.array([text])),
    ],
)
def test_a_secret_is_found_in_every_form(hide):
    redactor = Redactor(environ={})
    redactor.add(SECRET, "KEY")
    check_storable("x", pack("x", hide(SECRET.replace("sk", "pk")), pickle.Pickler), redactor)
    with pytest.raises(ValueNotJournalable, match="the secret KEY"):
        check_storable("x", pack("x", hide(SECRET), pickle.Pickler), redactor)


def test_a_table_with_bins_and_its_summaries_are_data():
    table = pd.DataFrame({"delay": [1.0, 7.0, None], "day": pd.date_range("2026-01-01", periods=3, tz="UTC")})
    table["bin"] = pd.cut(table.delay, [0, 5, 10])
    table["half"] = pd.cut(table.day, 2)
    table["range"] = table["bin"].astype("interval[float64, right]")
    counts = table["bin"].value_counts()

    def restored(value):
        packed = pack("value", value, pickle.Pickler)
        assert packed.stored.form == "data"
        return unpack("value", packed.stored, packed.objects)

    assert restored(table).astype(str).equals(table.astype(str))
    pd.testing.assert_series_equal(restored(counts), counts)
    assert restored(counts.idxmax()) == pd.Interval(0, 5)


def test_a_column_of_text_has_the_same_type_in_every_version_of_pandas():
    table = pd.DataFrame({"name": ["Ada", None], "mixed": ["Ada", 1]})
    for version in (table, table.astype(object)):
        assert pack("x", version).stored.columns == "name (str), mixed (object)"
