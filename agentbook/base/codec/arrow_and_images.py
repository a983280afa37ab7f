"""Serializes tables and pictures in their standard formats: Arrow IPC for pyarrow and polars, PNG for the others.

No library is imported to recognize a value. A matplotlib figure is code as much as data, so only its picture is stored,
and it is restored as an `agentbook.Image`. With out-of-band buffers, which hold working data, a figure is rejected.
"""

# pyright: basic

from __future__ import annotations

import re
import struct
import sys
from base64 import b64decode
from collections.abc import Callable, Iterable, Iterator
from importlib import import_module
from io import BytesIO
from typing import Any, NamedTuple

from pydantic import JsonValue

from agentbook.base import media_types
from agentbook.base.codec import arrow_streams, buffers, columns
from agentbook.base.codec.scalars import TAG, Fields, Reader, Unstorable, bytes_to_text
from agentbook.base.codec.untrusted_files import expect_size
from agentbook.base.optional_libraries import loaded_class

LIBRARIES = frozenset({"pyarrow", "polars", "PIL", "matplotlib"})

IMAGE_CLASS = "agentbook.models.messages:Image"
_FILE_CLASS = "agentbook.models.files:File"

ARROW = "arrow.ipc"
"""The tag of a pyarrow or polars value. `kind` names its class, and `dtype` keeps redaction from resizing it."""

_ARROW_CLASSES = {"pyarrow": ("Table", "RecordBatch", "ChunkedArray", "Array"), "polars": ("DataFrame", "Series")}
_BASE64_IMAGE = re.compile("iVBORw|/9j/|R0lGOD|UklGR.{7}RUJQ")  # how PNG, JPEG, GIF and WebP start
_BASE64_START = re.compile("[A-Za-z0-9+/]{16}")
_PNG_MODES = ("1", "L", "LA", "P", "RGB", "RGBA", "I;16")
_ORIENTATION = 0x0112


class StoredTable(NamedTuple):
    """A table within a value, in its serialized form."""

    stored: JsonValue
    rows: int


class StoredFile(NamedTuple):
    """A document or a recording within a value, as its name, type and size."""

    description: str


RichPart = StoredTable | StoredFile | str
"""A table, a file, or the URL of a picture."""


def outline(value: JsonValue, parts: list[RichPart] | None = None) -> JsonValue:
    """Replace each table, picture and file in a serialized value with a placeholder, and append it to `parts`."""
    if parts is None:
        parts = []
    if isinstance(value, list):
        return [outline(item, parts) for item in value]
    if not isinstance(value, dict):
        return value
    return placeholder_of(value, parts) or {name: outline(item, parts) for name, item in value.items()}


def placeholder_of(value: JsonValue, parts: list[RichPart]) -> str | None:
    """Return the text that stands for a table, picture or file, and append that to `parts`. For other values, None."""
    description = _file_in(value)
    if description is not None:
        parts.append(StoredFile(description))
        return f"({description})"
    match value:
        case {"$type": str(tag), "rows": int(rows)} if tag in ("pandas.DataFrame", "pandas.Series", ARROW):
            parts.append(StoredTable(value, rows))
            unit = "row" if rows == 1 else "rows"
            return f"(table, {rows:,} {unit})"
        case {"$type": str(tag), "fields": {"url": str(url)}} if value.get("class", tag) in (IMAGE_CLASS, "PIL.Image"):
            parts.append(url)
            return "(image)" if url.startswith("data:") else f"(image {url})"
        case {"$type": "bytes", "base64": str(data)} if _BASE64_IMAGE.match(data):
            parts.append(f"data:;base64,{data}")
            return "(image)"
        case {"kind": "binary", "media_type": str(media_type), "data": str(data)}:  # Pydantic AI's, in URL-safe base64
            parts.append(f"data:;base64,{data.replace('-', '+').replace('_', '/')}")
            return f"({media_type})"
        case _:
            return None


def _file_in(value: Any) -> str | None:
    """Describe a serialized `File`, a file of Pydantic AI or a file's bytes. Return None for pictures and the rest."""
    match value:
        case {"$type": str(), "fields": {"kind": "binary"} as fields}:
            return _file_in(fields)
        case {"$type": str(), "fields": {"kind": "document-url" | "audio-url" | "video-url" as kind, "url": str(url)}}:
            return media_types.described(url, kind.removesuffix("-url"), None)
        case {"class": str(name), "fields": {"url": str(url)} as fields} if name == _FILE_CLASS:
            return media_types.described_url(url, str(fields.get("media_type")), str(fields.get("name") or ""))
        case {"kind": "binary", "media_type": str(kind), "data": {"base64": str(data)} | str(data)}:
            if kind.startswith("image/"):
                return None
            name = value.get("_identifier") or value.get("identifier") or ""
            return media_types.described(str(name), kind, media_types.decoded_size(data))
        case {"$type": "bytes", "base64": str(data)} if _BASE64_START.match(data):
            kind = media_types.type_of_data(b64decode(data[:16]))
            return kind and media_types.described("", kind, media_types.decoded_size(data))
        case _:
            return None


def to_stored(value: Any) -> Fields | None:
    """Serialize a table, an image or a figure, or return None for any other value. May raise `Unstorable`."""
    for library, names in _ARROW_CLASSES.items():
        for name in names:
            if isinstance(value, loaded_class(library, name)):
                return {TAG: ARROW, "kind": f"{library}.{name}", "rows": len(value), **_table_data(library, value)}
    if isinstance(value, loaded_class("PIL.Image", "Image")):
        if getattr(value, "n_frames", 1) > 1:
            raise Unstorable("an image with several frames is not serializable; pass a list of its frames")
        url = _image_url(value, "png" if value.mode in _PNG_MODES else "tiff")
        _opened_image(url)  # Pillow writes images that it refuses to open, because of their size
        return {TAG: "PIL.Image", "fields": {"url": url}}
    figure = value.figure.figure if isinstance(value, loaded_class("matplotlib.axes", "Axes")) else value
    if isinstance(figure, loaded_class("matplotlib.figure", "Figure")):
        if buffers.current() is not None:
            raise Unstorable("a figure would be restored as a picture; keep its data, or the bytes that savefig writes")
        file = BytesIO()
        figure.savefig(file, format="png", bbox_inches="tight")
        return {TAG: "pydantic", "class": IMAGE_CLASS, "fields": {"url": _url("png", file)}}
    return None


def upright_url(image: Any) -> str:
    """Return a Pillow image as the data URL of a PNG, for a model. Providers ignore the orientation in a file."""
    if _orientation_of(image):
        image = import_module("PIL.ImageOps").exif_transpose(image)
    if image.mode not in _PNG_MODES:
        image = image.convert("RGB")
    return _image_url(image, "png")


def _image_url(image: Any, kind: str) -> str:
    """Store the pixels and the orientation. Other metadata would change the digests that identify stored rows."""
    options: dict[str, object] = {"compression": "raw"}  # a TIFF image would otherwise keep that of its file
    orientation = _orientation_of(image)
    if orientation:
        exif = import_module("PIL.Image").Exif()
        exif[_ORIENTATION] = orientation
        options["exif"] = exif
    file = BytesIO()
    image.save(file, kind, **options)
    return _url(kind, file)


def _orientation_of(image: Any) -> int | None:
    """Return the EXIF orientation of an image whose pixels are not upright."""
    image.load()  # this turns a TIFF image upright
    try:
        orientation = image.getexif().get(_ORIENTATION)
    except (SyntaxError, ValueError, struct.error):  # damaged metadata must not cost the picture
        return None
    return orientation if orientation in range(2, 9) else None


def _url(kind: str, file: BytesIO) -> str:
    return f"data:image/{kind};base64,{bytes_to_text(file.getvalue())}"


def _table_data(library: str, value: Any) -> Fields:
    table = _polars_table(value) if library == "polars" else _pyarrow_table(value)
    to_ipc = _polars_ipc if library == "polars" else _pyarrow_ipc
    binary = buffers.current()
    if binary is None:
        return {"dtype": "ipc", "base64": bytes_to_text(to_ipc(table))}
    if type(value).__module__.partition(".")[0] != library and not hasattr(value, "storage"):
        raise Unstorable(f"a {type(value).__qualname__} would be restored as its base class in {library}")
    binary.expect(table.estimated_size() if library == "polars" else table.nbytes)
    split = _polars_columns if library == "polars" else _pyarrow_columns
    return {"columns": [binary.add(to_ipc(column)) for column in split(table)]}


def _pyarrow_table(value: Any) -> Any:
    pa = sys.modules["pyarrow"]
    if isinstance(value, pa.Table):
        return value  # `pa.table` would pass it through the C interface, which damages empty slices
    if not hasattr(value, "schema"):  # a single column
        value = {"value": value}
    return pa.table(value)


def _pyarrow_columns(table: Any) -> Iterator[Any]:
    """Yield a table without columns, which has the metadata, and then a table for each column."""
    pa = sys.modules["pyarrow"]
    yield table.select([]) if table.num_columns == 0 else pa.schema([], table.schema.metadata).empty_table()
    for field, column in zip(table.schema, table.columns, strict=True):
        yield pa.table([columns.tidy_arrow(columns.one_chunk(column))], schema=pa.schema([field]))


def _pyarrow_ipc(table: Any) -> bytes:
    pa = sys.modules["pyarrow"]
    table = table.combine_chunks()
    file = BytesIO()
    with pa.ipc.new_stream(file, table.schema) as writer:
        writer.write_table(table)
    return file.getvalue()


def _polars_table(value: Any) -> Any:
    pl = sys.modules["polars"]
    frame = value.to_frame() if isinstance(value, pl.Series) else value
    if pl.Object in frame.dtypes:
        raise Unstorable("a column of dtype Object is not serializable; convert it with .map_elements(…)")
    return frame


def _polars_columns(frame: Any) -> Iterator[Any]:
    if not frame.width:
        yield frame
    for series in frame:
        yield columns.tidy_polars(series).to_frame()


def _polars_ipc(frame: Any) -> bytes:
    pl = sys.modules["polars"]
    # The newest format repeats the start of each string elsewhere, so a redacted string would be unreadable.
    return frame.rechunk().write_ipc_stream(None, compat_level=pl.CompatLevel.oldest()).getvalue()


def _arrow_from_stored(stored: Any, _: Reader) -> object:
    library, _dot, name = stored["kind"].partition(".")
    streams = map(buffers.take, stored["columns"]) if "columns" in stored else [b64decode(stored["base64"])]
    streams = map(_checked_stream, streams)
    if library == "polars":
        frame = _read_polars(streams)
        return frame.to_series() if name == "Series" else frame
    pa = import_module("pyarrow")
    table, *rest = (pa.ipc.open_stream(data).read_all() for data in streams)
    if rest:
        schema = pa.schema([column.field(0) for column in rest], table.schema.metadata)
        table = pa.table([column[0] for column in rest], schema=schema)
    table.validate(full=True)  # the reader trusts the offsets in its input
    if name == "RecordBatch":
        return pa.record_batch([columns.one_chunk(column) for column in table.columns], schema=table.schema)
    if name == "Table":
        return table
    if name == "ChunkedArray":
        return table[0]
    return columns.one_chunk(table[0])


def _checked_stream(data: bytes | bytearray) -> bytes | bytearray:
    expect_size(8 * arrow_streams.declared_cells(data), len(data))
    return data


def _read_polars(streams: Iterable[bytes | bytearray]) -> Any:
    pl = import_module("polars")
    try:
        frame, *rest = (pl.read_ipc_stream(BytesIO(data)) for data in streams)
        return frame.hstack([column.to_series() for column in rest]) if rest else frame
    except pl.exceptions.PanicException as error:  # it is no Exception
        raise ValueError(str(error)) from error


def _image_from_stored(stored: Any, _: Reader) -> object:
    url = stored["fields"]["url"]
    image = _opened_image(url)
    if image.info.get("compression", "raw") != "raw":  # libtiff allocates whole tiles, whatever the image's size is
        raise ValueError("the TIFF image is compressed, so agentbook did not write it")
    bytes_per_pixel = 1 if image.mode in ("1", "L", "P") else 4
    expect_size(image.height * (8 + image.width * bytes_per_pixel), len(url))  # Pillow keeps a pointer to each row
    image = image.copy()
    texts = [text for text in image.info.values() if isinstance(text, str | bytes)]  # Pillow limits those of one image
    expect_size(sum(map(len, texts)), len(url))
    return image


def _opened_image(url: str) -> Any:
    """Read only the header of an image."""
    file = BytesIO(b64decode(url.partition(",")[2]))
    return import_module("PIL.Image").open(file, formats=["PNG", "TIFF"])


FROM_STORED: dict[str, Callable[[Any, Reader], object]] = {ARROW: _arrow_from_stored, "PIL.Image": _image_from_stored}
