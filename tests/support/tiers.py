"""Which tests belong to `make test-slow`, and how often a test repeats (CONTRIBUTING.md, Two tiers)."""

from __future__ import annotations

import os
from collections import Counter

import pytest

FIRST_CASE_FOLDERS = ("gateway", "live", "notebook") if os.environ.get("AGENTBOOK_ALL_PARTS") else ()
"""The folders in which `make test` also runs the first case of each test that is not about a rule."""

EXHAUSTIVE = bool(os.environ.get("AGENTBOOK_EXHAUSTIVE"))
"""True in `make soak NAME=exhaustive`, which runs the same tests with more examples, seeds and crash points."""


def times(full: int) -> int:
    """Return the number of examples or seeds to run: `full` in an exhaustive run, otherwise a fifth of it."""
    return full if EXHAUSTIVE else -(-full // 5)


def slow(*values: object):
    """Return a case for `pytest.mark.parametrize` that runs in `make test-slow`."""
    return pytest.param(*values, marks=pytest.mark.slow)


def mark_slow(items: list[pytest.Item]) -> None:
    """Add the marker `slow` to the cases that their folder puts into that tier. Tests of rules are exempt."""
    has_fast_case = set()
    for item in items:
        if item.get_closest_marker("slow"):
            continue
        test = item.nodeid.partition("[")[0]
        is_first_case = test not in has_fast_case and _is_in(item, FIRST_CASE_FOLDERS)
        if is_first_case or _is_in(item, ("unit",)) or item.get_closest_marker("rule"):
            has_fast_case.add(test)
        else:
            item.add_marker("slow")


def mark_exhaustive(items: list[pytest.Item]) -> None:
    """Add the marker `exhaustive` to two in three of the slow cases of each test that is marked `sampled`."""
    seen = Counter[str]()
    for item in items:
        if item.get_closest_marker("sampled") and item.get_closest_marker("slow"):
            test = item.nodeid.partition("[")[0]
            if seen[test] % 3:
                item.add_marker("exhaustive")
            seen[test] += 1


def refuse_slow_rule(test: pytest.Item) -> None:
    """Fail the collection if a test function of a rule is marked `slow` as a whole."""
    if test.get_closest_marker("rule") and _is_always_slow(test):
        advice = "Give it a small case, and mark only the larger ones, with tiers.slow(…)."
        pytest.fail(f"{test.name} tests a rule, so it must run in `make test`. {advice}", pytrace=False)


def _is_always_slow(test: pytest.Item) -> bool:
    for parameters in test.iter_markers("parametrize"):
        cases = parameters.args[1]
        if all(pytest.mark.slow in getattr(case, "marks", ()) for case in cases):
            return True
    return test.get_closest_marker("slow") is not None


def _is_in(item: pytest.Item, folders: tuple[str, ...]) -> bool:
    return item.nodeid.startswith(tuple(f"tests/{folder}/" for folder in folders))
