"""Retry delays, and the validation of retry policies and loop limits."""

import pytest

from agentbook import LoopBounds, RetryPolicy
from agentbook.base.errors import ConfigError


@pytest.mark.parametrize(
    ("backoff", "pauses"),
    [("fixed", [2, 2, 2, 2]), ("linear", [2, 4, 6, 7]), ("exponential", [2, 4, 7, 7])],
)
def test_delay_follows_the_backoff_up_to_its_cap(backoff, pauses):
    policy = RetryPolicy(backoff=backoff, delay=2, max_delay=7)
    assert [policy.pause(failed, "s") for failed in (1, 2, 3, 4)] == pauses


def test_exponential_delay_stays_capped_after_many_attempts():
    assert RetryPolicy(delay=1, max_delay=60).pause(5000, "s") == 60


def test_jitter_only_shortens_and_is_the_same_for_the_same_failure():
    policy = RetryPolicy(backoff="fixed", delay=10, jitter=0.5)
    pauses = [policy.pause(1, f"run-{number}.agent.0.1") for number in range(200)]
    assert all(5 <= pause <= 10 for pause in pauses)
    assert len({round(pause, 2) for pause in pauses}) > 100
    assert pauses == [policy.pause(1, f"run-{number}.agent.0.1") for number in range(200)]


def test_retry_after_overrides_the_backoff_but_not_the_cap():
    policy = RetryPolicy(delay=1, max_delay=30)
    assert (policy.pause(1, "s", 12.5), policy.pause(1, "s", 0), policy.pause(1, "s", 600)) == (12.5, 0, 30)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"backoff": "quadratic"}, "backoff 'quadratic'"),
        ({"max_attempts": 0}, "max_attempts must be at least 1"),
        ({"delay": -1}, "delay -1"),
        ({"delay": float("nan")}, "delay nan"),
        ({"max_delay": float("inf")}, "max_delay inf"),
        ({"delay": 1e12}, "delay 1000000000000"),
        ({"jitter": 1.5}, "jitter.*1.5"),
    ],
)
def test_invalid_retry_policy_is_rejected(options, message):
    with pytest.raises(ConfigError, match=message):
        RetryPolicy(**options)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"max_iterations": 0}, "max_iterations must be at least 1"),
        ({"max_duration": 0}, "max_duration 0"),
        ({"loop_delay": -0.1}, "loop_delay -0.1"),
        ({"loop_delay": 1e12}, "loop_delay 1000000000000"),
        ({"max_duration": 1e12}, "max_duration 1000000000000"),
    ],
)
def test_invalid_loop_limit_is_rejected(options, message):
    with pytest.raises(ConfigError, match=message):
        LoopBounds(**options)
