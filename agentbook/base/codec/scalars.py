"""Serializes scalar values, such as dates, decimals, paths and bytes."""

from __future__ import annotations

import base64
import contextlib
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from importlib import import_module
from pathlib import PosixPath, PurePath, PurePosixPath, PureWindowsPath, WindowsPath
from typing import Any, cast
from uuid import UUID
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from pydantic import JsonValue

from agentbook.base import system
from agentbook.base.codec import buffers
from agentbook.base.errors import JournalError

TAG = "$type"
"""The key that marks a typed value. User keys that start with ``$`` are escaped with a second ``$``."""

MAX_DEPTH = system.JSON_LEVELS
"""The maximum JSON nesting depth of one value."""

Fields = dict[str, JsonValue]

Part = Callable[[object, str], JsonValue]
"""A callback that encodes a nested value. It also takes the value's path suffix, such as ``.when`` or ``[3]``."""

Reader = Callable[[JsonValue], Any]

TYPES = "types"
"""The key for an object's field type checksums. Comparisons ignore it."""

_LONG_INT = 4096  # integers with more bits are stored as strings, because JSON parsers limit the number of digits


class Unstorable(Exception):
    """A value is not serializable. `encode` adds the path to the message."""


def is_text(value: str) -> bool:
    try:
        value.encode()
    except UnicodeEncodeError:
        return False
    return True


def escape_surrogates(value: Any) -> Any:
    """Escape the lone surrogates in a string or JSON value, because UTF-8 cannot encode them."""
    if isinstance(value, str):
        return value.encode("utf-8", "backslashreplace").decode()
    if isinstance(value, dict):
        return {escape_surrogates(key): escape_surrogates(item) for key, item in cast("Fields", value).items()}
    if isinstance(value, list):
        return [escape_surrogates(item) for item in cast("list[object]", value)]
    return value


def is_short(value: int) -> bool:
    return value.bit_length() <= _LONG_INT


def text_to_stored(value: str) -> JsonValue:
    if is_text(value):
        return value
    return {TAG: "str", "escaped": value.encode("unicode_escape").decode("ascii")}


def bytes_to_text(value: bytes | bytearray) -> str:
    return base64.b64encode(value).decode("ascii")


def _binary_to_stored(value: bytes | bytearray) -> Fields:
    binary = buffers.current()
    if binary is None:
        return {TAG: type(value).__name__, "base64": bytes_to_text(value)}
    return {TAG: type(value).__name__, "buffer": binary.add(value)}


def binary_of(stored: Any) -> bytearray:
    """Return a copy of the data of serialized bytes or a serialized array."""
    if "buffer" in stored:
        return buffers.take(stored["buffer"])
    return bytearray(base64.b64decode(stored["base64"]))


def standard_zone(zone: tzinfo) -> ZoneInfo | timezone | None:
    """Convert any library's time zone to a standard one. Return None if it has no name and no fixed offset."""
    if type(zone) is timezone:
        return zone
    # The name attributes of zoneinfo and pendulum, pytz, and dateutil.
    for attribute in ("key", "zone", "_filename"):
        name = getattr(zone, attribute, None)
        if isinstance(name, str):
            with contextlib.suppress(ZoneInfoNotFoundError, ValueError):
                return ZoneInfo(name.rpartition("zoneinfo/")[2])
    try:
        offset = zone.utcoffset(None)
    except (AttributeError, TypeError):
        return None  # the offset depends on the date
    return None if offset is None else timezone(offset)


def zone_to_stored(zone: tzinfo) -> JsonValue:
    standard = standard_zone(zone)
    if standard is None:
        raise Unstorable(f"its time zone, a {type(zone).__name__}, has no name; convert it: .tz_convert('UTC')")
    if isinstance(standard, ZoneInfo):
        return standard.key
    name = standard.tzname(None)
    offset = standard.utcoffset(None)
    stored: Fields = {"days": offset.days, "seconds": offset.seconds, "microseconds": offset.microseconds}
    # Keep a custom name, because it appears when the zone is printed.
    if name != timezone(offset).tzname(None):
        stored["name"] = name
    return stored


def zone_from_stored(stored: JsonValue) -> tzinfo:
    if isinstance(stored, str):
        try:
            return ZoneInfo(stored)
        except ZoneInfoNotFoundError as error:
            raise JournalError(f"Unknown time zone {stored!r} in a stored value. Run `pip install tzdata`.") from error
    fields: dict[str, Any] = dict(stored) if isinstance(stored, dict) else {}
    offset = timedelta(fields["days"], fields["seconds"], fields["microseconds"])
    if "name" in fields:
        return timezone(offset, fields["name"])
    return timezone(offset) if offset else UTC


def _in_standard_zone(value: datetime | time) -> datetime | time:
    """Return the same wall time and instant in a standard library zone: a named zone if possible, else an offset."""
    if value.tzinfo is None or type(value.tzinfo) is timezone:
        return value
    zone = standard_zone(value.tzinfo)
    offset = value.utcoffset()
    # pytz distinguishes the repeated hour at the end of daylight saving time by tzinfo, not by fold.
    for fold in (value.fold, 1 - value.fold):
        moved = value.replace(tzinfo=zone, fold=fold)
        if moved.utcoffset() == offset:
            return moved
    return value.replace(tzinfo=None if offset is None else timezone(offset))


def _clock_to_stored(kind: str, value: datetime | time) -> Fields:
    value = _in_standard_zone(value)
    # Store the wall time, zone and fold. The offset follows from them.
    stored: Fields = {TAG: kind, "value": value.replace(tzinfo=None).isoformat()}
    if value.tzinfo is not None:
        stored["zone"] = zone_to_stored(value.tzinfo)
    if value.fold:
        stored["fold"] = 1
    return stored


def _zone_and_fold(stored: Fields) -> dict[str, Any]:
    zone = zone_from_stored(stored["zone"]) if "zone" in stored else None
    return {"tzinfo": zone, "fold": 1 if "fold" in stored else 0}


def _timedelta_to_stored(value: timedelta) -> Fields:
    return {TAG: "timedelta", "days": value.days, "seconds": value.seconds, "microseconds": value.microseconds}


def _datetime_from_stored(stored: Any) -> datetime:
    return datetime.fromisoformat(stored["value"]).replace(**_zone_and_fold(stored))


def library_time_to_stored(value: Any) -> Fields | None:
    """Serialize an arrow, dateutil or pendulum value. Return None for any other value."""
    cls = type(cast(object, value))
    match cls.__module__.partition(".")[0], cls.__name__:
        case "arrow", "Arrow":
            return {TAG: "arrow", "value": TO_STORED[datetime](value.datetime)}
        case "pendulum", "DateTime":
            standard = datetime.combine(datetime.date(value), datetime.timetz(value))
            return {TAG: "pendulum", "value": TO_STORED[datetime](standard)}
        case "pendulum", "Date":
            return {TAG: "pendulum", "value": TO_STORED[date](value)}
        case "pendulum", "Time":
            return {TAG: "pendulum", "value": TO_STORED[time](value)}
        case "pendulum", "Duration":
            units = {unit: getattr(value, unit) for unit in ("years", "months", "weeks", "seconds", "microseconds")}
            return {TAG: "pendulum", "value": {**units, "days": value.remaining_days}}
        case "pendulum", "Interval":
            return {TAG: "pendulum.Interval", "items": [*map(library_time_to_stored, (value.start, value.end))]}
        case "dateutil", "relativedelta" if value.weekday is None:
            units = {unit: n for unit, n in value.__dict__.items() if n is not None and not unit.startswith("_")}
            return {TAG: "relativedelta", "value": units}
        case _:
            return None


def _pendulum_from_stored(stored: Any) -> object:
    pendulum = import_module("pendulum")
    value = stored["value"]
    if TAG not in value:
        return pendulum.duration(**value)
    standard = FROM_STORED[value[TAG]](value)
    return pendulum.instance(standard, tz=None)


def _path_to_stored(value: PurePath) -> Fields:
    return {TAG: "path", "kind": type(value).__name__, "value": text_to_stored(str(value))}


def _path_from_stored(stored: Any) -> PurePath:
    kinds: dict[Any, type[PurePath]] = {cls.__name__: cls for cls in _PATHS}
    text = stored["value"]
    if not isinstance(text, str):
        text = _str_from_stored(text)
    try:
        return kinds[stored["kind"]](text)
    except NotImplementedError as error:
        raise JournalError(f"A stored {stored['kind']} cannot be restored on this operating system.") from error


def _str_from_stored(stored: Fields) -> str:
    return str(stored["escaped"]).encode("ascii").decode("unicode_escape")


_PATHS = (PurePosixPath, PosixPath, PureWindowsPath, WindowsPath)

TO_STORED: dict[type, Callable[[Any], Fields]] = {
    datetime: lambda value: _clock_to_stored("datetime", value),
    time: lambda value: _clock_to_stored("time", value),
    date: lambda value: {TAG: "date", "value": value.isoformat()},
    timedelta: _timedelta_to_stored,
    Decimal: lambda value: {TAG: "Decimal", "value": str(value)},
    UUID: lambda value: {TAG: "UUID", "value": str(value)},
    bytes: _binary_to_stored,
    bytearray: _binary_to_stored,
    complex: lambda value: {TAG: "complex", "real": repr(value.real), "imag": repr(value.imag)},
    range: lambda value: {TAG: "range", "start": value.start, "stop": value.stop, "step": value.step},
    timezone: lambda value: {TAG: "timezone", "zone": zone_to_stored(value)},
    **dict.fromkeys(_PATHS, _path_to_stored),
}
"""Keyed by exact type, because a subclass would be restored as its base class."""

FROM_STORED: dict[str, Callable[[Any], object]] = {
    "str": _str_from_stored,
    "int": lambda stored: int(stored["hex"], 16),
    "float": lambda stored: float(stored["value"]),
    "datetime": _datetime_from_stored,
    "time": lambda stored: time.fromisoformat(stored["value"]).replace(**_zone_and_fold(stored)),
    "date": lambda stored: date.fromisoformat(stored["value"]),
    "timedelta": lambda stored: timedelta(stored["days"], stored["seconds"], stored["microseconds"]),
    "Decimal": lambda stored: Decimal(stored["value"]),
    "UUID": lambda stored: UUID(stored["value"]),
    "bytes": lambda stored: bytes(binary_of(stored)),
    "bytearray": binary_of,
    "complex": lambda stored: complex(float(stored["real"]), float(stored["imag"])),
    "path": _path_from_stored,
    "timezone": lambda stored: zone_from_stored(stored["zone"]),
    "arrow": lambda stored: import_module("arrow").Arrow.fromdatetime(_datetime_from_stored(stored["value"])),
    "pendulum": _pendulum_from_stored,
    "pendulum.Interval": lambda stored: import_module("pendulum").interval(
        *map(_pendulum_from_stored, stored["items"])
    ),
    "relativedelta": lambda stored: import_module("dateutil.relativedelta").relativedelta(**stored["value"]),
}
