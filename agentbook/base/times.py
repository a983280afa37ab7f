"""Parse the durations and points in time that users write, such as ``7d`` and ``2026-03-01``."""

from __future__ import annotations

import re
from datetime import UTC, date, datetime, time, timedelta

from agentbook.base.errors import ConfigError, UsageError

When = datetime | date | timedelta | str
"""A point in time. A duration, such as ``"7d"``, means that long ago."""

_DURATION = re.compile(r"(\d{1,8}(?:\.\d+)?)\s*([smhdw])")
_UNITS = {"s": 1, "m": 60, "h": 3600, "d": 86400, "w": 7 * 86400}


def parse_duration(text: str) -> timedelta:
    """Parse a duration such as ``30d``, or raise `ConfigError`."""
    found = _DURATION.fullmatch(text.strip())
    if found is None:
        raise ConfigError(f"Invalid duration {text!r}: expected a number and one of s, m, h, d, w, such as 30d.")
    return timedelta(seconds=float(found[1]) * _UNITS[found[2]])


def parse_time(value: When, name: str, now: datetime) -> datetime:
    """Return a point in time in UTC. A date means its start, and a value without a time zone is in local time.

    Args:
        name: The name of the parameter, for the error.
        now: The time from which a duration counts back.

    Raises:
        UsageError: The value is not a point in time.
    """
    try:
        return _instant(value, now).astimezone(UTC)
    except (ValueError, OverflowError, OSError):
        raise UsageError(
            f"Invalid {name}={value!r}: expected an age such as '7d' (s, m, h, d or w), a date such as '2026-03-01', "
            "'today', 'yesterday', or a time such as '2026-03-01T09:30Z'."
        ) from None


def _instant(value: object, now: datetime) -> datetime:
    match value:
        case "today":
            return datetime.combine(now.astimezone().date(), time())
        case "yesterday":
            return _instant("today", now) - timedelta(days=1)
        case str() if _DURATION.fullmatch(value.strip()):
            return now - parse_duration(value)
        case str():
            return datetime.fromisoformat(value.strip())
        case timedelta() if value >= timedelta(0):
            return now - value
        case datetime():
            return datetime.fromisoformat(value.isoformat())  # a naive pandas.Timestamp rejects `astimezone`
        case date():
            return datetime.combine(value, time())
        case _:
            raise ValueError(value)
