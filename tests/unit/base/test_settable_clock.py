"""A `SettableClock` counts elapsed time, whatever its zone."""

from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

from agentbook import SettableClock


def test_settable_clock_advances_by_elapsed_time_across_daylight_saving():
    vienna = ZoneInfo("Europe/Vienna")
    clock = SettableClock(datetime(2026, 10, 24, 12, tzinfo=vienna))
    clock.advance(timedelta(hours=22))
    assert clock.now() == datetime(2026, 10, 25, 9, tzinfo=vienna)
