"""The digest by which a repeated call is recognized.

Serialization keeps details that ``==`` ignores, such as the trailing zeros of a decimal or the zone of an instant. A
trip through a database changes those, and must not make a repeated payment look like a new one. So this digest omits
them. The cells of a table keep their types, as for `DataFrame.equals`.
"""

from __future__ import annotations

import decimal
import enum
from contextlib import suppress
from datetime import UTC, datetime
from importlib import import_module
from typing import Any

from pydantic import JsonValue

from agentbook.codec.canonical_json import canonical, digest
from agentbook.codec.encoding import decode, encode, is_tabular
from agentbook.codec.scalars import TAG, Fields
from agentbook.errors import JournalError

_EXACT = decimal.Context(prec=decimal.MAX_PREC, Emin=decimal.MIN_EMIN, Emax=decimal.MAX_EMAX)
_EPOCH = datetime(1970, 1, 1)


def value_digest(stored: JsonValue) -> str:
    """Return the digest of a serialized value. For plain JSON, it is the same as `digest`."""
    return digest(_normal_form(stored))


def _normal_form(stored: JsonValue) -> JsonValue:
    if isinstance(stored, list):
        return [_normal_form(item) for item in stored]
    if not isinstance(stored, dict):
        return stored
    if stored.get(TAG) == "pandas.RangeIndex":
        index: Any = decode(stored)
        return encode(import_module("pandas").Index(index.to_numpy(), name=index.name))
    if is_tabular(stored):
        return stored | {axis: _normal_form(stored[axis]) for axis in ("index", "columns") if axis in stored}
    if stored.get(TAG) in ("Decimal", "datetime", "pandas.Timestamp", "enum"):
        with suppress(JournalError):  # the class of an enum cannot be found
            return _normal_scalar(decode(stored), stored)
    parts: Fields = {name: _normal_form(item) for name, item in stored.items()}
    match parts:
        case {"$type": "pydantic"}:
            parts.pop("unset", None)
        case {"$type": "set" | "frozenset", "items": list(items)}:
            return {TAG: "set", "items": sorted(items, key=canonical)}
        case {"$type": "Counter" | "OrderedDict" | "defaultdict" | "mappingproxy"}:
            return parts["items"]
        case {"$type": "bytearray"}:
            parts[TAG] = "bytes"
        case {"$type": "numpy.scalar", "dtype": str(dtype)} if dtype[1] in "biufU":  # numbers and strings
            return parts["value"]
        case _:
            pass
    return parts


def _normal_scalar(value: object, stored: JsonValue) -> JsonValue:
    if isinstance(value, decimal.Decimal) and value.is_finite():
        return float(value) if float(value) == value else encode(value.normalize(_EXACT))
    if isinstance(value, datetime):
        zone = None if value.tzinfo is None else UTC
        elapsed = datetime.__sub__(value, _EPOCH.replace(tzinfo=zone))  # also for a pandas.Timestamp
        return {TAG: "instant" if zone else "datetime", "value": [str(elapsed), getattr(value, "nanosecond", 0)]}
    if isinstance(value, enum.Enum) and isinstance(value, int | str):
        return encode(value.value)
    return stored
