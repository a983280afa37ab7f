"""When a wait ends, and which waits are empty."""

import math
from datetime import UTC, datetime, timedelta, timezone

import pytest

from agentbook.base.errors import ConfigError
from agentbook.durable.runs.wake_conditions import instant, modes_of

NOW = datetime(2026, 1, 1, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("given", "end"),
    [
        ({"delay": 90}, "2026-01-01T12:01:30.000Z"),
        ({"delay": 0.25}, "2026-01-01T12:00:00.250Z"),
        ({"delay": timedelta(days=1)}, "2026-01-02T12:00:00.000Z"),
        ({"until": NOW + timedelta(hours=1)}, "2026-01-01T13:00:00.000Z"),
        ({"until": datetime(2026, 1, 1, 15, tzinfo=timezone(timedelta(hours=2)))}, "2026-01-01T13:00:00.000Z"),
        ({"delay": timedelta(days=3650)}, "2035-12-30T12:00:00.000Z"),
    ],
)
def test_an_instant_is_stored_in_utc_to_the_millisecond(given, end):
    stored = instant(NOW, **given)
    assert datetime.fromisoformat(stored) == datetime.fromisoformat(end)
    assert stored.endswith("Z")


def test_of_a_delay_and_an_instant_the_earlier_counts():
    soon, late = NOW + timedelta(seconds=5), NOW + timedelta(hours=5)
    assert instant(NOW, delay=60, until=soon) == instant(NOW, until=soon)
    assert instant(NOW, delay=60, until=late) == instant(NOW, delay=60)


@pytest.mark.parametrize("given", [{}, {"delay": 0}, {"delay": -1}, {"until": NOW}, {"delay": 60, "until": NOW}])
def test_an_empty_wait_or_a_past_instant_does_not_wait(given):
    assert instant(NOW, **given) is None


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"until": datetime(2026, 1, 2)}, "a wait until 2026-01-02 00:00:00 has no time zone"),
        ({"until": NOW + timedelta(days=4000)}, "longer than ten years"),
        ({"delay": 1000 * 86_400 * 365}, "31,536,000,000 s is longer than ten years: delay is in seconds"),
        ({"delay": -4e8}, "longer than ten years"),
        ({"delay": math.nan}, "longer than ten years"),
        ({"delay": math.inf}, "longer than ten years"),
    ],
)
def test_an_invalid_instant_is_rejected_with_a_reason(given, said):
    with pytest.raises(ConfigError, match=said):
        instant(NOW, **given)


@pytest.mark.parametrize(
    ("until_input", "modes"),
    [
        (False, None),
        (True, ["steer", "follow_up"]),
        ("steer", ["steer"]),
        (["follow_up"], ["follow_up"]),
        (("steer", "follow_up"), ["steer", "follow_up"]),
    ],
)
def test_a_wait_for_input_names_the_modes_that_wake_it(until_input, modes):
    assert modes_of(until_input) == modes


@pytest.mark.parametrize("until_input", ["shout", "", [], ["steer", "answer"]])
def test_an_invalid_mode_is_rejected(until_input):
    with pytest.raises(ConfigError, match="Invalid until_input"):
        modes_of(until_input)
