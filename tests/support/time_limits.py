"""A pytest plugin that lists the tests that have used more than a third of their time limit.

The limit is meant to detect a hang, but it also fails a long test on a busy machine, where its time varies by a factor
of two. `--durations` does not warn of that, because the slowest tests already have larger limits.
"""

from collections import Counter

import pytest


def pytest_timeout_set_timer(item, settings):
    item.user_properties.append(("time_limit", settings.timeout))  # reports carry these from parallel workers


def pytest_terminal_summary(terminalreporter):
    seconds = Counter()
    limits = {}
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport) and (limit := dict(report.user_properties).get("time_limit")):
                seconds[report.nodeid] += report.duration  # the limit covers setup, call and teardown together
                limits[report.nodeid] = limit
    close = [test for test, used in seconds.most_common() if used > limits[test] / 3]
    if close:
        terminalreporter.section("tests that used more than a third of their time limit")
    for test in close:
        terminalreporter.line(f"{seconds[test]:.0f} of {limits[test]:.0f} s  {test}")
