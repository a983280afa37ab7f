"""Serializes one value of a run's state as objects that are named by their SHA-256 digests.

A value has a root object, which may name further objects, its *parts*. Equal values have equal objects in every
process, so a part that has not changed is not stored again.

The root of a variable has up to four lines: the digests of its parts, the codec's JSON, the sizes of the buffers in
each part and in the last line, and the buffers of a small value (internals/state.md, Values).
"""

from __future__ import annotations

import hashlib
import pickle
import re
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, islice, pairwise
from typing import Annotated, Any, Literal, NamedTuple, cast

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, JsonValue, ValidationError
from pydantic_core import from_json, to_json

from agentbook.base import codec
from agentbook.base.codec.buffers import Buffers, out_of_band
from agentbook.base.codec.scalars import escape_surrogates
from agentbook.base.errors import JournalError, UsageError, ValueNotJournalable
from agentbook.base.optional_libraries import loaded_class
from agentbook.base.state import folders, links, pickles

Form = Literal["data", "file", "pickle"]
"""``data`` is serialized by the codec. A ``pickle`` is code, which only the Python tool's process loads unasked."""

Objects = Mapping[str, bytes]
"""Serialized objects by their digests."""

Pickler = Callable[..., pickle.Pickler]
"""Takes the arguments of `pickle.Pickler`."""

DIGEST = r"^[0-9a-f]{64}$"

_PART_BYTES = 64 * 1024
"""The average size of a part that holds small buffers. It limits a value to a few thousand objects."""

_WITH_LINKS = "$links"
"""Marks data that holds an object in several places. The codec escapes such a key of a dict."""

_SHORT_TEXT = 60
_COLUMNS_TEXT = 2000
_INVISIBLE = re.compile(rf"[\\{folders.INVISIBLE}]")


class StoredValue(BaseModel):
    """What a record says about a variable or a file. Views show it without loading the value.

    Attributes:
        sha256: the digest of its root object.
        size: the bytes of all its objects.
        kind: the name of its type, with the package unless that is built in, such as ``pandas.DataFrame``.
        shape: its length or dimensions. Empty if it has none.
        text: its `repr`, if it is a number or a short string.
        columns: the names and types of a table's columns, for a model.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", defer_build=codec.DEFER_BUILD)

    sha256: str = Field(pattern=DIGEST)
    form: Form
    size: int
    kind: str
    shape: list[int] = []
    text: str = ""
    columns: str = ""


def _validated(values: Mapping[str, StoredValue | None]) -> Mapping[str, StoredValue | None]:
    for name, value in values.items():
        try:
            if name not in folders.INTERNAL:
                folders.check_name(name)
        except ValueNotJournalable as error:
            raise ValueError(f"invalid name {name!r:.80}: {error.reason}") from None
        if value is not None and (value.form == "file") != name.startswith(folders.FILE):
            raise ValueError(f"{name!r} has the form {value.form!r}, but files and only files start with './'")
    return values


Values = Annotated[dict[str, StoredValue], AfterValidator(_validated)]
"""A state: its variables and files, by name. Treat it as immutable.

Every stored list of names is read as this type or as `Changes`. So later code may rely on two things: a file's name
stays inside a folder, and a value's name and form agree on whether it is a file.
"""

Changes = Annotated[dict[str, StoredValue | None], AfterValidator(_validated)]
"""What a call has changed in its run's state: each name's new value, or None if the call has deleted it."""


class Packed(NamedTuple):
    """A serialized value. `objects` may lack those that the run's state already has."""

    stored: StoredValue
    objects: Objects


def digest_of(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def pack(name: str, value: object, pickler: Pickler | None = None, known: Collection[str] = ()) -> Packed:
    """Serialize a variable or a file. The result shares no mutable memory with the value.

    Args:
        pickler: pickles a value that is not data. Without it, such a value is an error.
        known: the digests of objects that the caller has. They are left out of the result, so an unchanged table is
            only hashed, and not copied.

    Raises:
        ValueNotJournalable: The value cannot be serialized, or is too large.
    """
    path = f"state[{name!r}]"
    if name.startswith(folders.FILE):
        if not isinstance(value, bytes):
            raise ValueNotJournalable(path, f"a file's content must be bytes, not {type(value).__name__}")
        folders.check_size(name, len(value))
        stored = StoredValue(sha256=digest_of(value), form="file", size=len(value), kind="file")
        return Packed(stored, {} if stored.sha256 in known else {stored.sha256: value})
    buffers = Buffers(folders.MOST_BYTES)
    try:
        with out_of_band(buffers):
            body = codec.encode(value, path)
        shared = links.find({"": value})
        if shared:
            body = {_WITH_LINKS: cast("JsonValue", shared), "value": body}
        packed = _packed(value, "data", body, buffers, known)
        if packed.stored.sha256 not in known:
            for check in buffers.checks:
                check()
    except ValueNotJournalable:
        folders.check_size(name, buffers.size)
        if pickler is None:
            raise
        return pack_as_pickle(name, value, pickler, known)
    finally:
        buffers.views.clear()  # a traceback may keep the buffers, and a bytearray with a view cannot be resized
    folders.check_size(name, packed.stored.size)
    return packed


def pack_as_pickle(name: str, value: object, pickler: Pickler, known: Collection[str] = ()) -> Packed:
    """Serialize a variable as a pickle, even if it is data. See `pack`."""
    buffers = Buffers(folders.MOST_BYTES)
    try:
        pickles.dump(value, pickler, buffers)
    except Exception as error:
        folders.check_size(name, buffers.size)
        raise ValueNotJournalable(f"state[{name!r}]", str(error)) from error
    return _packed(value, "pickle", None, buffers, known)


def _packed(value: object, form: Form, body: JsonValue, buffers: Buffers, known: Collection[str]) -> Packed:
    inline = buffers.views if buffers.size < _PART_BYTES else []
    groups = [] if inline else _grouped(buffers.views)
    objects: dict[str, bytes] = {}
    parts = [_add_object(group, objects, known) for group in groups]
    lines = [to_json(parts), to_json(body)]
    if buffers.views:
        sizes = [[len(view) for view in group] for group in (*groups, inline)]
        lines += [to_json(sizes), b"".join(inline)]
    root = b"\n".join(lines)
    digest = _add_object([root], objects, known)
    size = len(root) + (buffers.size if groups else 0)
    return Packed(StoredValue(sha256=digest, form=form, size=size, **outline(value)), objects)


def _grouped(views: list[memoryview]) -> list[list[memoryview]]:
    """Divide buffers into parts. A large one is a part of its own.

    The content of a small buffer decides whether it ends a part. So a new or changed one leaves the other parts alone.
    """
    groups: list[list[memoryview]] = [[]]
    size = 0
    for view in views:
        is_large = len(view) >= _PART_BYTES
        if is_large:
            groups.append([])
        groups[-1].append(view)
        size += len(view)
        if is_large or zlib.crc32(view) % _PART_BYTES < len(view) or size >= 8 * _PART_BYTES:
            groups.append([])
            size = 0
    return [group for group in groups if group]


def _add_object(pieces: Sequence[bytes | memoryview], objects: dict[str, bytes], known: Collection[str]) -> str:
    if known:
        hashed = hashlib.sha256()
        for piece in pieces:
            hashed.update(piece)
        if hashed.hexdigest() in known:
            return hashed.hexdigest()
    # The copy is hashed, because another thread may be changing the value, and other runs rely on an object's digest.
    data = b"".join(pieces)
    digest = digest_of(data)
    objects[digest] = data
    return digest


def parts_of(stored: StoredValue, root: bytes) -> list[str]:
    """Return the digests of a value's other objects. Raises `JournalError` if its root object is malformed."""
    if stored.form == "file":
        return []
    try:
        parts = from_json(root[: root.index(b"\n")])
        if type(parts) is list and all(re.fullmatch(DIGEST, part) for part in cast("list[str]", parts)):
            return cast("list[str]", parts)
    except (ValueError, TypeError):
        pass
    raise _malformed(stored)


def _malformed(stored: StoredValue) -> JournalError:
    return JournalError(f"The stored value {stored.sha256} is malformed.")


def unpack(name: str, stored: StoredValue, objects: Objects) -> Any:
    """Return a new copy of a value. Unpack a file's data inside `codec.untrusted`.

    Raises:
        UsageError: The value is a pickle.
        JournalError: Its objects are malformed, or its class is missing or has changed.
    """
    if stored.form == "file":
        return objects[stored.sha256]
    if stored.form == "pickle":
        raise UsageError(
            f"{name!r} is a {stored.kind}, which is stored as a pickle. Loading a pickle can run any code. If you "
            f"trust the code that made it, use run.state.unpickle({name!r})."
        )
    body, buffers = _opened(stored, objects)
    try:
        with out_of_band(buffers):
            if not (isinstance(body, dict) and _WITH_LINKS in body):
                return codec.decode(body)
            variables = {"": codec.decode(body.get("value"))}
        links.join(variables, links.LINKS.validate_python(body[_WITH_LINKS]))
    except (RecursionError, ValidationError) as error:
        raise _malformed(stored) from error
    return variables[""]


def unpickle(name: str, stored: StoredValue, objects: Objects) -> Any:
    """Return a new copy of a value of any form. This runs the code that a pickle names."""
    if stored.form != "pickle":
        return unpack(name, stored, objects)
    _, buffers = _opened(stored, objects)
    return pickles.load(buffers)


def _opened(stored: StoredValue, objects: Objects) -> tuple[JsonValue, Buffers]:
    try:
        root = objects[stored.sha256]
        parts = [objects[digest] for digest in parts_of(stored, root)]
        if sum(map(len, parts)) > folders.MOST_BYTES:  # a root may name one part many times
            raise _malformed(stored)
        _, body, *rest = root.split(b"\n", 3)
        views: list[memoryview] = []
        if rest:
            layout, inline = rest
            for data, sizes in zip((*parts, inline), from_json(layout), strict=True):
                views += _split(data, sizes)
        return from_json(body), Buffers(folders.MOST_BYTES, views)
    except (KeyError, ValueError, TypeError) as error:
        raise _malformed(stored) from error


def _split(data: bytes, sizes: list[int]) -> list[memoryview]:
    if sum(sizes) != len(data) or min(sizes, default=0) < 0:
        raise ValueError("the sizes of the buffers do not match their object")
    return [memoryview(data)[start:end] for start, end in pairwise(accumulate(sizes, initial=0))]


class _StoredLinks(BaseModel):
    """The content of `folders.LINKS`.

    Attributes:
        digests: those of the linked variables. If one has been replaced since, its places no longer count.
    """

    model_config = ConfigDict(defer_build=codec.DEFER_BUILD)

    digests: dict[str, str]
    links: list[links.Link]


def links_among(variables: Mapping[str, object], values: Mapping[str, StoredValue]) -> dict[str, Packed]:
    """Find the links among some variables, which are stored as `values`. See `pack_links`."""
    # Data comes first: other tools can change it, and then its objects must replace the copies in pickles.
    data = {name: variables[name] for name in sorted(variables) if values[name].form == "data"}
    others = {name: variables[name] for name in sorted(variables) if name not in data}
    return pack_links(links.find(data, others), values)


def pack_links(found: Iterable[links.Link], values: Mapping[str, StoredValue]) -> dict[str, Packed]:
    """Return `folders.LINKS` for the links among some variables, if there are any. Each has its inner ones itself."""
    among = sorted((link for link in found if len(links.names_in([link])) > 1), key=repr)
    if not among:
        return {}
    digests = {name: values[name].sha256 for name in sorted(links.names_in(among))}
    stored = _StoredLinks.model_construct(digests=digests, links=among)
    return {folders.LINKS: pack(folders.LINKS, stored.model_dump_json().encode())}


def unpack_links(values: Mapping[str, StoredValue], objects: Objects) -> list[links.Link]:
    """Return the links among the variables of a state. Raises `JournalError` if they are malformed."""
    if folders.LINKS not in values:
        return []
    try:
        stored = _StoredLinks.model_validate_json(unpack(folders.LINKS, values[folders.LINKS], objects))
    except ValidationError as error:
        raise _malformed(values[folders.LINKS]) from error
    intact = {name for name, digest in stored.digests.items() if name in values and values[name].sha256 == digest}
    found = (tuple(place for place in link if place and place[0] in intact) for link in stored.links)
    return [link for link in found if len(link) > 1]


def outline(value: Any) -> dict[str, Any]:
    """Return the fields of a `StoredValue` that describe a value, without serializing it."""
    kind = type(cast("object", value))
    package = kind.__module__.partition(".")[0]
    outline: dict[str, Any] = {"kind": kind.__name__}
    if package not in ("builtins", "__main__"):
        outline["kind"] = f"{package}.{kind.__name__}"
    if kind in (list, dict, set, tuple, str, bytes):
        outline["shape"] = [len(value)]
    elif package in ("numpy", "pandas", "polars", "pyarrow") and getattr(value, "shape", None):
        outline["shape"] = [int(length) for length in value.shape]
    if kind in (bool, float, type(None)) or (kind is int and value.bit_length() < 100):
        outline["text"] = repr(value)
    elif kind is str and len(value) <= _SHORT_TEXT:
        outline["text"] = _quoted(value)
    elif isinstance(value, loaded_class("numpy", "generic")) and kind.__module__ == "numpy":
        outline["text"] = _numpy_text(value)
    if outline["kind"] in ("pandas.DataFrame", "polars.DataFrame"):
        columns = (f"{name} ({dtype})" for name, dtype in zip(value.columns, _column_types(value), strict=True))
        listed = ", ".join(islice(columns, _COLUMNS_TEXT))
        outline["columns"] = escape_surrogates(listed)[:_COLUMNS_TEXT]
    return outline


def _column_types(table: Any) -> Iterator[str]:
    """Yield each column's type. Text is ``str`` also in pandas 2, so that a recording matches in every version."""
    for index, dtype in enumerate(map(str, table.dtypes)):
        if dtype == "object" and set(map(type, table.iloc[:, index].dropna())) == {str}:
            yield "str"
        else:
            yield dtype


def _quoted(text: str) -> str:
    """Like `repr`, whose escapes depend on the Unicode version of the running Python."""
    quote = '"' if "'" in text and '"' not in text else "'"
    escaped = _INVISIBLE.sub(lambda found: ascii(found[0])[1:-1], text)
    return quote + escaped.replace(quote, f"\\{quote}") + quote


def _numpy_text(value: Any) -> str:
    """Return the text of a numpy scalar. Its `repr` depends on numpy's version and print options."""
    if value.dtype.kind in "biufc" and value.dtype.char not in "gG":
        is_narrow = value.dtype.kind == "f" and value.itemsize < 8
        return f"{value.item():.7g}" if is_narrow else repr(value.item())
    if value.dtype.kind in "Mm":
        return str(value)
    return _quoted(str(value)) if value.dtype.kind == "U" and len(value) <= _SHORT_TEXT else ""
