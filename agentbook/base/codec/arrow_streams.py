"""Checks the headers of an Arrow IPC stream before pyarrow or Polars reads it.

Both libraries allocate what a header declares, and neither has a limit. The headers are FlatBuffers, whose fields are
numbered in the order of their declaration. A union counts twice: first its type, then its value.

- https://github.com/apache/arrow/blob/main/format/Message.fbs
- https://github.com/apache/arrow/blob/main/format/Schema.fbs
"""

from __future__ import annotations

from collections.abc import Iterator
from io import BytesIO
from itertools import islice
from struct import unpack_from
from typing import NamedTuple

_CONTINUATION = b"\xff\xff\xff\xff"
_SCHEMA, _DICTIONARY = 1, 2  # the values of `Message.header_type`

_MESSAGE_HEADER_TYPE = 1
_MESSAGE_HEADER = 2
_MESSAGE_BODY_LENGTH = 3
_MESSAGE_CUSTOM_METADATA = 4
_SCHEMA_FIELDS = 1
_FIELD_CHILDREN = 5
_DICTIONARY_DATA = 1
_BATCH_LENGTH = 0
_BATCH_NODES = 1
_BATCH_BUFFERS = 2
_BATCH_COMPRESSION = 3


class _Table(NamedTuple):
    """A FlatBuffers table. An absent field reads as zero or as empty."""

    data: bytes
    start: int

    def _read(self, layout: str, position: int) -> int:
        if position < 0:
            raise ValueError("a header is malformed")
        return unpack_from(layout, self.data, position)[0]

    def _follow(self, position: int) -> int:
        return position + self._read("<I", position)

    def position(self, field: int) -> int:
        vtable = self.start - self._read("<i", self.start)
        slot = 4 + 2 * field
        offset = self._read("<H", vtable + slot) if slot < self._read("<H", vtable) else 0
        return offset and self.start + offset

    def number(self, field: int, layout: str = "<Q") -> int:
        position = self.position(field)
        return position and self._read(layout, position)

    def table(self, field: int) -> _Table:
        return _Table(self.data, self._follow(self.position(field)))

    def _items(self, field: int, width: int) -> range:
        if not self.position(field):
            return range(0)
        vector = self._follow(self.position(field))
        return range(vector + 4, vector + 4 + width * self._read("<I", vector), width)

    def tables(self, field: int) -> Iterator[_Table]:
        return (_Table(self.data, self._follow(item)) for item in self._items(field, 4))

    def pairs(self, field: int) -> list[tuple[int, int]]:
        return [unpack_from("<QQ", self.data, item) for item in self._items(field, 16)]


def declared_cells(data: bytes | bytearray) -> int:
    """Return the number of cells in a stream, including nested ones. Nulls and runs take no bytes in it.

    Raises:
        ValueError: The stream is compressed, or uses its bytes several times. agentbook writes no such stream.
    """
    stream = BytesIO(data)
    cells = 0
    while True:
        prefix = stream.read(4)
        if prefix == _CONTINUATION:
            prefix = stream.read(4)
        metadata = stream.read(int.from_bytes(prefix, "little"))
        if not metadata:
            return cells
        message = _Table(metadata, unpack_from("<I", metadata)[0])
        body = message.number(_MESSAGE_BODY_LENGTH)
        if stream.tell() + body > len(data):
            raise ValueError("the table is truncated")
        stream.seek(stream.tell() + body)
        cells += _cells_of(message, body)


def _cells_of(message: _Table, body: int) -> int:
    kind = message.number(_MESSAGE_HEADER_TYPE, "<B")
    header = message.table(_MESSAGE_HEADER)
    if kind == _SCHEMA:
        surplus = islice(_fields(header, _SCHEMA_FIELDS), len(message.data), None)
        if body or any(surplus):
            raise ValueError("the table's schema is malformed")
        return 0
    batch = header.table(_DICTIONARY_DATA) if kind == _DICTIONARY else header
    # Old versions name the compression in the message's own metadata.
    if batch.position(_BATCH_COMPRESSION) or message.position(_MESSAGE_CUSTOM_METADATA):
        raise ValueError("the table is compressed, so agentbook did not write it")
    if sum(length for _, length in batch.pairs(_BATCH_BUFFERS)) > body:
        raise ValueError("the table's buffers overlap")
    return max(batch.number(_BATCH_LENGTH), sum(length for length, _ in batch.pairs(_BATCH_NODES)))


def _fields(parent: _Table, children: int) -> Iterator[_Table]:
    for field in parent.tables(children):
        yield field
        yield from _fields(field, _FIELD_CHILDREN)
