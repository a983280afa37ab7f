"""The stored forms of values without parts, and the names under which classes are stored.

A class keeps its first stored name for ever, even when it moves (`STORED_AS`).
"""

from __future__ import annotations

import base64
import contextlib
import functools
import sys
import sysconfig
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from importlib import import_module
from pathlib import PosixPath, PurePath, PurePosixPath, PureWindowsPath, WindowsPath
from types import ModuleType
from typing import Any, cast
from uuid import UUID
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from pydantic import JsonValue

from agentbook import system
from agentbook.errors import JournalError

TAG = "$type"
"""The key that marks a stored form. A key of a user's dictionary that starts with ``$`` gets one more."""

MAX_DEPTH = system.JSON_LEVELS
"""Levels of JSON within one value."""

Fields = dict[str, JsonValue]

Part = Callable[[object, str], JsonValue]
"""Encodes a part of a value; the text is what the path gains, for example ``.when`` or ``[3]``."""

Whole = Callable[[JsonValue], Any]
"""Decodes a part of a stored form."""

TYPES = "types"
"""Where the stored form of an object says which types its fields were declared with. It is no part of the value."""

NOTEBOOK = "__agentbook_notebook__"
"""The module in which a worker runs the cells of a notebook."""

served: list[str] = []
"""The modules that this process has loaded as a worker: where their runs began, each may have been ``__main__``."""

_found_in: dict[str, str] = {}
"""The names that stored classes have in this process, where that is another one."""

_LONG_INT = 4096
"""Bits beyond which an int is stored as text: JSON readers bound the digits of a number."""


class Unstorable(Exception):
    """The value at hand has no stored form; `encode` adds the path."""


def class_name(cls: type) -> str:
    """The name under which `find_class` will find a class again.

    Raises:
        Unstorable: it will not.
    """
    name = f"{cls.__module__}:{cls.__qualname__}"
    if "<locals>" in name:
        raise Unstorable(f"{cls.__qualname__} is defined inside a function; define it in a cell or module itself")
    if "[" in cls.__qualname__:
        raise Unstorable(
            f"{cls.__qualname__} has no name of its own; give it one: class Named({cls.__qualname__}): ..."
        )
    found = _look_up(name)
    if found is not cls:
        raise Unstorable(
            f"{name} is now another class: its cell or module ran again after this value was made"
            if found is not None
            else f"{name} cannot be found again under this name"
        )
    return name


def find_class(name: JsonValue, kind: Callable[[type], bool]) -> type:
    """The class of that name, if a module that is already imported has it. Nothing is imported.

    Raises:
        JournalError: there is none, or it is not of the kind.
    """
    name = str(name)
    found = known_class(name)
    if isinstance(found, type) and kind(found):
        return found
    module, _, qualname = name.partition(":")
    if found is not None:
        problem = f"{qualname} of {module} is no longer a class of the stored kind: bring the old definition back"
    elif module in ("__main__", NOTEBOOK):
        problem = f"run the cell (or script) that defines {qualname} first, or write `from … import {qualname}`"
    elif module in sys.modules:
        problem = f"module {module} no longer defines {qualname}: bring it back, or load the old version"
    else:
        problem = f"`import {module}` first"
    raise JournalError(f"a stored value is of class {name}, which is not known here: {problem}, then resume.")


def known_class(name: str) -> object:
    """Return what a stored name means in this process; None if nothing, or if it could mean several classes.

    One file is ``__main__`` where it runs as a script, and a module where a worker loads it or a notebook imports it.
    """
    for here in (name, _found_in.get(name, "")):
        if (found := _look_up(here)) is not None:
            return found
    module, _, qualname = name.partition(":")
    files = {each: _file_of(loaded) for each, loaded in list(sys.modules.items())}
    if module in ("__main__", NOTEBOOK):
        choices = [["__main__", *served], [each for each, file in files.items() if _is_users(file)]]
    else:
        ending = f"/{module.rstrip('_').replace('.', '/')}.py"
        choices = [[each for each, file in files.items() if f"/{file}".replace("\\", "/").endswith(ending)]]
    for modules in choices:
        names = [f"{each}:{qualname}" for each in modules]
        classes = {cls: here for here in names if isinstance(cls := _look_up(here), type) and cls.__module__ in modules}
        if len(classes) == 1:
            found, _found_in[name] = classes.popitem()
            return found
    return None


def _file_of(module: object) -> str:
    return str(vars(module).get("__file__") or "") if type(module) is ModuleType else ""


def _is_users(file: str) -> bool:
    return bool(file) and "-packages" not in file and not file.startswith(_not_users())


@functools.cache
def _not_users() -> tuple[str, str]:
    return sysconfig.get_path("stdlib"), str(PurePath(__file__).parents[1] / "_")[:-1]


def _look_up(name: str) -> object:
    module, _, qualname = name.partition(":")
    found: object = sys.modules.get(module)
    names = qualname.split(".") if found is not None else []
    for position, part in enumerate(names):
        if position and not isinstance(found, type):
            return None
        # vars, not getattr: a module's __getattr__ may import.
        found = vars(found).get(part)
    return found


def is_text(value: str) -> bool:
    try:
        value.encode()
    except UnicodeEncodeError:
        return False
    return True


def spelled_out(value: Any) -> Any:
    """Return a text, or JSON, with an escape in place of each half of a character: UTF-8 cannot carry those."""
    if isinstance(value, str):
        return value.encode("utf-8", "backslashreplace").decode()
    if isinstance(value, dict):
        return {spelled_out(key): spelled_out(item) for key, item in cast("Fields", value).items()}
    return [spelled_out(item) for item in cast("list[object]", value)] if isinstance(value, list) else value


def is_short(value: int) -> bool:
    return value.bit_length() <= _LONG_INT


def text_to_stored(value: str) -> JsonValue:
    return value if is_text(value) else {TAG: "str", "escaped": value.encode("unicode_escape").decode("ascii")}


def bytes_to_text(value: bytes | bytearray) -> str:
    return base64.b64encode(value).decode("ascii")


def standard_zone(zone: tzinfo) -> ZoneInfo | timezone | None:
    """Return the standard library's zone for that of any library; None if it has neither a name nor a fixed offset."""
    if type(zone) is timezone:
        return zone
    # As zoneinfo and pendulum, pytz, and dateutil name theirs.
    for attribute in ("key", "zone", "_filename"):
        if isinstance(name := getattr(zone, attribute, None), str):
            with contextlib.suppress(ZoneInfoNotFoundError, ValueError):
                return ZoneInfo(name.rpartition("zoneinfo/")[2])
    try:
        offset = zone.utcoffset(None)
    except (AttributeError, TypeError):
        return None  # it needs a date
    return None if offset is None else timezone(offset)


def zone_to_stored(zone: tzinfo) -> JsonValue:
    """The stored form of a time zone: it comes back as `standard_zone` has it.

    Raises:
        Unstorable: it has neither a name nor a fixed offset.
    """
    standard = standard_zone(zone)
    if standard is None:
        raise Unstorable(f"its time zone, a {type(zone).__name__}, has no name; convert it: .tz_convert('UTC')")
    if isinstance(standard, ZoneInfo):
        return standard.key
    # A name that is not the offset's own is part of what the zone prints.
    name, offset = standard.tzname(None), standard.utcoffset(None)
    named = {} if name == timezone(offset).tzname(None) else {"name": name}
    return {"days": offset.days, "seconds": offset.seconds, "microseconds": offset.microseconds, **named}


def zone_from_stored(stored: JsonValue) -> tzinfo:
    """Read a time zone back.

    Raises:
        JournalError: this machine does not know the zone.
    """
    if isinstance(stored, str):
        try:
            return ZoneInfo(stored)
        except ZoneInfoNotFoundError as error:
            raise JournalError(f"a stored time is in zone {stored!r}, unknown here: install tzdata") from error
    fields: dict[str, Any] = dict(stored) if isinstance(stored, dict) else {}
    offset = timedelta(fields["days"], fields["seconds"], fields["microseconds"])
    if "name" in fields:
        return timezone(offset, fields["name"])
    return timezone(offset) if offset else UTC


def _in_standard_zone(value: datetime | time) -> datetime | time:
    """Return the same wall time and instant in a zone of the standard library: the named one, else its offset."""
    if value.tzinfo is None or type(value.tzinfo) is timezone:
        return value
    zone, offset = standard_zone(value.tzinfo), value.utcoffset()
    # pytz tells the two hours of an autumn night apart by their zones, not by their fold.
    for fold in (value.fold, 1 - value.fold):
        if (moved := value.replace(tzinfo=zone, fold=fold)).utcoffset() == offset:
            return moved
    return value.replace(tzinfo=None if offset is None else timezone(offset))


def _clock_to_stored(kind: str, value: datetime | time) -> Fields:
    value = _in_standard_zone(value)
    # Wall time, zone and fold are the value; an offset is derived from them.
    stored: Fields = {TAG: kind, "value": value.replace(tzinfo=None).isoformat()}
    if value.tzinfo is not None:
        stored["zone"] = zone_to_stored(value.tzinfo)
    return {**stored, "fold": 1} if value.fold else stored


def _zone_and_fold(stored: Fields) -> dict[str, Any]:
    zone = zone_from_stored(stored["zone"]) if "zone" in stored else None
    return {"tzinfo": zone, "fold": 1 if "fold" in stored else 0}


def _timedelta_to_stored(value: timedelta) -> Fields:
    return {TAG: "timedelta", "days": value.days, "seconds": value.seconds, "microseconds": value.microseconds}


def _datetime_from_stored(stored: Any) -> datetime:
    return datetime.fromisoformat(stored["value"]).replace(**_zone_and_fold(stored))


def library_time_to_stored(value: Any) -> Fields | None:
    """The stored form of a time of arrow, dateutil or pendulum; None for any other value."""
    cls = type(cast(object, value))
    match cls.__module__.partition(".")[0], cls.__name__:
        case "arrow", "Arrow":
            return {TAG: "arrow", "value": TO_STORED[datetime](value.datetime)}
        case "pendulum", "DateTime":
            standard = datetime.combine(datetime.date(value), datetime.timetz(value))
            return {TAG: "pendulum", "value": TO_STORED[datetime](standard)}
        case "pendulum", "Date" | "Time":
            return {TAG: "pendulum", "value": TO_STORED[date if isinstance(value, date) else time](value)}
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
    pendulum, value = import_module("pendulum"), stored["value"]
    return pendulum.instance(FROM_STORED[value[TAG]](value), tz=None) if TAG in value else pendulum.duration(**value)


def _path_to_stored(value: PurePath) -> Fields:
    return {TAG: "path", "kind": type(value).__name__, "value": text_to_stored(str(value))}


def _path_from_stored(stored: Any) -> PurePath:
    kinds: dict[Any, type[PurePath]] = {cls.__name__: cls for cls in _PATHS}
    text = stored["value"]
    try:
        return kinds[stored["kind"]](text if isinstance(text, str) else _str_from_stored(text))
    except NotImplementedError as error:
        raise JournalError(f"a stored {stored['kind']} cannot exist on this system") from error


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
    bytes: lambda value: {TAG: "bytes", "base64": bytes_to_text(value)},
    bytearray: lambda value: {TAG: "bytearray", "base64": bytes_to_text(value)},
    complex: lambda value: {TAG: "complex", "real": repr(value.real), "imag": repr(value.imag)},
    range: lambda value: {TAG: "range", "start": value.start, "stop": value.stop, "step": value.step},
    timezone: lambda value: {TAG: "timezone", "zone": zone_to_stored(value)},
    **dict.fromkeys(_PATHS, _path_to_stored),
}
"""By exact type: a subclass would come back as its base."""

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
    "bytes": lambda stored: base64.b64decode(stored["base64"]),
    "bytearray": lambda stored: bytearray(base64.b64decode(stored["base64"])),
    "complex": lambda stored: complex(float(stored["real"]), float(stored["imag"])),
    "path": _path_from_stored,
    "range": lambda stored: range(stored["start"], stored["stop"], stored["step"]),
    "timezone": lambda stored: zone_from_stored(stored["zone"]),
    "arrow": lambda stored: import_module("arrow").Arrow.fromdatetime(_datetime_from_stored(stored["value"])),
    "pendulum": _pendulum_from_stored,
    "pendulum.Interval": lambda stored: import_module("pendulum").interval(
        *map(_pendulum_from_stored, stored["items"])
    ),
    "relativedelta": lambda stored: import_module("dateutil.relativedelta").relativedelta(**stored["value"]),
}
