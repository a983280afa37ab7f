"""Serialized values of a few kilobytes that declare gigabytes, as the author of a file can write them."""

import base64
import struct
import zlib
from functools import cache
from io import BytesIO

import numpy as np
import PIL.Image
import pyarrow as pa

from agentbook.base import codec


def stream_of(rows: pa.Table, compression=None, times=1) -> bytes:
    """Return an Arrow stream that has the rows several times."""
    file = BytesIO()
    with pa.ipc.new_stream(file, rows.schema, options=pa.ipc.IpcWriteOptions(compression=compression)) as writer:
        writer.write(rows)
        written = file.getvalue()
    start = len(rows.schema.serialize())
    return written[:start] + written[start:] * times


def table(stream: bytes, kind="pyarrow.Table"):
    return {"$type": "arrow.ipc", "kind": kind, "rows": 1, "dtype": "ipc", "base64": base64.b64encode(stream).decode()}


def image(data: bytes):
    return {"$type": "PIL.Image", "fields": {"url": f"data:image/png;base64,{base64.b64encode(data).decode()}"}}


def blank_png(side: int, texts: int = 0) -> bytes:
    """Return a square of one bit per pixel, for which Pillow takes a byte per pixel. Each text has a megabyte."""
    pixels = zlib.compress(bytes(side * (1 + (side + 7) // 8)))
    text = zlib.compress(b"x" * 10**6)
    chunks = [b"IHDR" + struct.pack(">IIBBBBB", side, side, 1, 0, 0, 0, 0), b"IDAT" + pixels]
    chunks += [b"zTXt%d\0\0" % number + text for number in range(texts)]
    framed = (struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk)) for chunk in chunks)
    return b"\x89PNG\r\n\x1a\n" + b"".join(framed) + b"\0\0\0\0IEND\xaeB`\x82"


def in_array(*items):
    """Wrap values in an array, which a view decodes."""
    return {"$type": "numpy.array", "dtype": "object", "shape": [len(items)], "items": list(items)}


def deque_of(items):
    """Wrap a value in one whose reader iterates over it."""
    return {"$type": "deque", "items": items, "maxlen": None}


@cache
def bombs() -> dict[str, object]:
    zeros = stream_of(pa.table({"a": np.zeros(2**20)}), "zstd", times=128)
    nulls = pa.LargeListArray.from_arrays([0, 2**27], pa.Array.from_buffers(pa.null(), 2**27, [None]))
    runs = pa.RunEndEncodedArray.from_arrays([2**27], [0.5])
    numbers = {"start": 0, "stop": 2**25, "step": 1}
    labels = {"$type": "pandas.RangeIndex", **numbers, "name": None}
    tiff = BytesIO()
    PIL.Image.new("F", (1, 1)).save(tiff, "tiff", compression="tiff_deflate")
    return {
        "zstd": table(zeros),
        "zstd in Polars": table(zeros, "polars.DataFrame"),
        "nulls": table(stream_of(pa.table({"a": nulls}))),
        "runs": table(stream_of(pa.table({"a": pa.LargeListArray.from_arrays([0, 2**27], runs)}))),
        "pixels": in_array(*[image(blank_png(9000))] * 10),
        "texts of images": in_array(*[image(blank_png(1, texts=60))] * 10),
        "compressed TIFF": image(tiff.getvalue()),
        "range": in_array(deque_of({"$type": "range", **numbers})),
        "index": in_array(deque_of(labels)),
        "empty rows": in_array(deque_of(codec.encode(np.empty((2**23, 0))))),
    }
