"""Serializes one value of a run's state as objects that are named by their SHA-256 digests.

A value has a root object, which may name further objects, its *parts*. Equal values have equal objects in every
process, so a part that has not changed is not stored again.
"""

from __future__ import annotations

import hashlib
import io
import pickle
import re
from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple, cast

from pydantic import BaseModel, ConfigDict, Field
from pydantic_core import from_json, to_json

from agentbook.base import codec
from agentbook.base.errors import JournalError, UsageError, ValueNotJournalable
from agentbook.base.state.folders import FILE

Form = Literal["data", "file", "pickle"]
"""``data`` is serialized by the codec. A ``pickle`` is code, which only the Python tool's process loads unasked."""

Objects = Mapping[str, bytes]
"""Serialized objects by their digests."""

Pickler = Callable[..., pickle.Pickler]
"""Takes the arguments of `pickle.Pickler`."""

DIGEST = r"^[0-9a-f]{64}$"

_SHORT_TEXT = 60
_COLUMNS_TEXT = 2000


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


class Packed(NamedTuple):
    """A serialized value. `objects` may lack those that the run's state already has."""

    stored: StoredValue
    objects: Objects


def digest_of(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def pack(name: str, value: object, pickler: Pickler | None = None) -> Packed:
    """Serialize a variable or a file. The result shares no memory with the value.

    Args:
        pickler: pickles a value that is not data. Without it, such a value is an error.

    Raises:
        ValueNotJournalable: The value cannot be serialized.
    """
    path = f"state[{name!r}]"
    if name.startswith(FILE):
        if not isinstance(value, bytes):
            raise ValueNotJournalable(path, f"a file's content must be bytes, not {type(value).__name__}")
        stored = StoredValue(sha256=digest_of(value), form="file", size=len(value), kind="file")
        return Packed(stored, {stored.sha256: value})
    try:
        return _packed(value, "data", to_json(codec.encode(value, path)))
    except ValueNotJournalable:
        if pickler is None:
            raise
    return pack_as_pickle(name, value, pickler)


def pack_as_pickle(name: str, value: object, pickler: Pickler) -> Packed:
    """Serialize a variable as a pickle, even if it is data. Raises `ValueNotJournalable`."""
    file = io.BytesIO()
    try:
        pickler(file, protocol=5).dump(value)
    except Exception as error:
        raise ValueNotJournalable(f"state[{name!r}]", str(error)) from error
    return _packed(value, "pickle", file.getvalue())


def _packed(value: object, form: Form, body: bytes) -> Packed:
    root = b"[]\n" + body
    stored = StoredValue(sha256=digest_of(root), form=form, size=len(root), **_outline(value))
    return Packed(stored, {stored.sha256: root})


def parts_of(stored: StoredValue, root: bytes) -> list[str]:
    """Return the digests of a value's other objects. Raises `JournalError` if its root object is malformed."""
    if stored.form == "file":
        return []
    try:
        parts = from_json(root[: root.index(b"\n")])
        if all(re.fullmatch(DIGEST, part) for part in parts):
            return list(parts)
    except (ValueError, TypeError):
        pass
    raise JournalError(f"The stored value {stored.sha256} is malformed.")


def unpack(name: str, stored: StoredValue, objects: Objects) -> Any:
    """Return a new copy of a value. Raise `UsageError` for a pickle. Unpack a file's data inside `codec.untrusted`."""
    root = objects[stored.sha256]
    if stored.form == "file":
        return root
    if stored.form == "pickle":
        raise UsageError(
            f"{name!r} is a {stored.kind}, which is stored as a pickle. Loading a pickle can run any code. If you "
            f"trust the code that made it, use run.state.unpickle({name!r})."
        )
    return codec.decode(from_json(root.partition(b"\n")[2]))


def unpickle(name: str, stored: StoredValue, objects: Objects) -> Any:
    """Return a new copy of a value of any form. This runs the code that a pickle names."""
    if stored.form != "pickle":
        return unpack(name, stored, objects)
    return pickle.loads(objects[stored.sha256].partition(b"\n")[2])  # noqa: S301 - the caller trusts it


def _outline(value: Any) -> dict[str, Any]:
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
        outline["text"] = ascii(value)
    if outline["kind"] in ("pandas.DataFrame", "polars.DataFrame"):
        columns = (f"{name} ({dtype})" for name, dtype in zip(value.columns, value.dtypes, strict=True))
        outline["columns"] = ", ".join(columns)[:_COLUMNS_TEXT]
    return outline
