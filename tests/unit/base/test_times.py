"""Points in time, as users write them."""

from datetime import UTC, datetime

import pytest

from agentbook.base.times import parse_time


@pytest.mark.parametrize("hour", ["00:10", "23:50"])
def test_today_and_yesterday_start_at_local_midnight(hour):
    now = datetime.fromisoformat(f"2026-03-01T{hour}").astimezone(UTC)
    assert parse_time("today", "since", now) == parse_time("2026-03-01", "since", now)
    assert parse_time("yesterday", "since", now) == parse_time("2026-02-28", "since", now)
