"""Tables and pictures of other libraries, in their standard formats."""

import subprocess
import sys
from datetime import date
from io import BytesIO

import pandas as pd
import PIL.Image
import polars as pl
import pyarrow as pa
import pytest
from matplotlib.figure import Figure
from PIL import ExifTags, ImageOps

from agentbook import Image, ValueNotJournalable
from agentbook.base.codec import decode, encode
from agentbook.durable.calls.step_identity import stable_form
from agentbook.durable.journal.redaction import Redactor
from agentbook.models.plain_values import readable

SECRET = "sk-a-long-and-secret-key"
DATA = {"key": [SECRET, None], "day": [date(2030, 5, 1), None], "sizes": [[1, 2], []]}
TABLES = [
    pa.table(DATA), pa.record_batch(DATA), pl.DataFrame(DATA), pa.table(DATA).to_pandas(types_mapper=pd.ArrowDtype),
]  # fmt: skip
COLUMNS = [pa.array([1, None]), pa.chunked_array([[1], [None]], pa.int64()), pl.Series("n", [1, None])]


@pytest.mark.parametrize("value", [*TABLES, *COLUMNS, pa.table(DATA)[:0], pl.Series(["a"], dtype=pl.Enum(["a", "b"]))])
def test_table_is_restored_with_its_type(value):
    restored = decode(encode(value), type(value))
    assert type(restored) is type(value)
    assert restored.equals(value)


@pytest.mark.parametrize("table", TABLES)
def test_model_reads_the_rows_of_a_redacted_table(table):
    redactor = Redactor()
    redactor.add(SECRET)
    assert readable(decode(redactor.value(encode(table)))) == [
        {"key": "*" * len(SECRET), "day": "2030-05-01", "sizes": [1, 2]},
        {"key": None, "day": None, "sizes": []},
    ]


@pytest.mark.parametrize("column", COLUMNS)
def test_model_reads_a_column_as_a_list(column):
    assert readable(column) == [1, None]


@pytest.mark.parametrize("mode", ["1", "P", "RGBA", "I;16", "F", "CMYK"])
def test_image_keeps_its_pixels(mode):
    image = PIL.Image.linear_gradient("L").resize((8, 8)).convert(mode)
    restored = decode(encode(image), PIL.Image.Image)
    assert (restored.mode, restored.tobytes()) == (mode, image.tobytes())
    assert readable(restored).url.startswith("data:image/png")


@pytest.mark.parametrize("mode", ["RGB", "CMYK"])
def test_a_photo_keeps_its_orientation_and_a_model_sees_it_upright(mode):
    exif = PIL.Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    exif[ExifTags.Base.Artist] = "Ada"
    PIL.Image.linear_gradient("L").resize((8, 4)).convert(mode).save(file := BytesIO(), "jpeg", exif=exif)
    photo = PIL.Image.open(file)
    upright = ImageOps.exif_transpose(photo)
    restored = decode(encode(photo))
    assert ImageOps.exif_transpose(restored).tobytes() == upright.tobytes()
    assert ExifTags.Base.Artist not in restored.getexif()
    assert readable(restored) == readable(upright)


def test_an_upright_photo_is_stored_as_its_pixels_so_that_a_batch_keeps_its_row():
    exif = PIL.Image.Exif()
    exif[ExifTags.Base.Orientation] = 1
    PIL.Image.new("L", (2, 2)).save(file := BytesIO(), "jpeg", exif=exif)
    assert encode(PIL.Image.open(file)) == encode(PIL.Image.new("L", (2, 2)))


def test_figure_and_axes_are_restored_as_an_image():
    axes = Figure(figsize=(1, 1)).subplots()
    assert decode(encode(axes)) == decode(encode([axes.figure]), list[Figure])[0]
    assert isinstance(decode(encode(axes)), Image)


def test_python_objects_in_polars_are_rejected():
    with pytest.raises(ValueNotJournalable):
        encode(pl.Series([object()], dtype=pl.Object))


def test_step_argument_is_identified_by_its_contents_and_not_by_its_bytes():
    sliced, built = pa.table({"n": [1, None, 3]})[1:], pa.table({"n": [None, 3]})
    assert stable_form("a", sliced, {}) == stable_form("a", built, {}) != stable_form("a", built[1:], {})


def test_no_library_is_imported_until_it_is_used():
    code = (
        "import sys, agentbook.book.book, agentbook.views.chat.transcript\nfrom agentbook.base import codec\n"
        "try: codec.encode(object())\nexcept Exception: pass\n"
        "print(*{'polars', 'pyarrow', 'PIL', 'matplotlib', 'pandas'} & set(sys.modules))"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True).strip() == ""
