"""A small value from a file cannot fill the memory, and a large one that agentbook has written still loads."""

import struct
from io import BytesIO

import numpy as np
import pandas as pd
import PIL.Image
import polars as pl
import pyarrow as pa
import pytest
from support.hostile_values import blank_png, bombs, image, stream_of, table

from agentbook.base import codec
from agentbook.base.errors import JournalError, ValueNotJournalable
from agentbook.base.state.values import pack, unpack

KINDS = ["pyarrow.Table", "polars.DataFrame"]


@pytest.mark.rule("a-file-cannot-fill-the-memory")
@pytest.mark.parametrize("name", bombs())
def test_a_value_that_expands_too_far_is_refused(name):
    with codec.untrusted(), pytest.raises(JournalError, match=r"would expand by more than 256 MB|is compressed"):
        codec.decode(bombs()[name])


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("compression", ["lz4", "zstd"])
def test_a_compressed_table_is_refused_also_in_a_journal(kind, compression):
    stream = stream_of(pa.table({"a": pa.array(["x"]).dictionary_encode()}), compression=compression)
    with pytest.raises(JournalError, match="is compressed"):
        codec.decode(table(stream, kind))


@pytest.mark.parametrize("kind", KINDS)
def test_the_columns_of_a_table_cannot_share_their_bytes(kind):
    stream = stream_of(pa.table({"a": np.arange(100), "b": np.arange(100)}))
    shared = stream.replace(struct.pack("<QQQQ", 800, 0, 800, 800), struct.pack("<QQQQ", 0, 0, 0, 1600))
    with pytest.raises(JournalError, match="overlap"):
        codec.decode(table(shared, kind))


@pytest.mark.parametrize(
    "make",
    [
        lambda: pd.DataFrame({"a": np.zeros(5_000_000, "i1")}),
        lambda: pd.Series(np.zeros(5_000_000, "i1")),
        lambda: pa.table({"flag": np.zeros(5_000_000, bool), "none": pa.nulls(5_000_000)}),
        lambda: pl.DataFrame({"flag": np.zeros(5_000_000, bool)}),
    ],
    ids=["frame", "series", "pyarrow", "polars"],
)
def test_a_long_table_is_not_mistaken_for_a_hostile_one(make):
    packed = pack("x", make())
    with codec.untrusted():
        assert len(unpack("x", *packed)) == 5_000_000


def test_only_the_expansion_beyond_the_usual_ratio_counts_and_only_in_a_file():
    photo = PIL.Image.frombytes("L", (100, 100), np.random.default_rng(0).bytes(10_000))
    blank = image(blank_png(1000))
    with codec.untrusted(limit=0):
        assert codec.decode(codec.encode(photo)).tobytes() == photo.tobytes()
        with pytest.raises(JournalError, match="trusted=True"):
            codec.decode(blank)
    assert codec.decode(blank).size == (1000, 1000)


def test_an_image_is_written_only_as_it_can_be_read(monkeypatch):
    file = BytesIO()
    PIL.Image.new("F", (10, 10), 0.5).save(file, "tiff", compression="tiff_deflate")
    scan = PIL.Image.open(file)
    assert codec.decode(codec.encode(scan)).getpixel((0, 0)) == 0.5

    monkeypatch.setattr(PIL.Image, "MAX_IMAGE_PIXELS", 10)
    with pytest.raises(ValueNotJournalable, match="exceeds limit"):
        codec.encode(PIL.Image.new("L", (10, 10)))
