"""A pytest plugin that divides the tests between `make test` and `make test-slow` (tests/README.md, What runs when)."""

from __future__ import annotations

import os
import random
from collections import defaultdict
from pathlib import Path

import pytest
from tools.guards.table import GUARDS

FAST = (
    "tests/unit",
    "tests/crash/test_matrix.py",
    "tests/browser/test_start_here.py::test_from_the_lab_to_a_visible_replay_takes_one_cell_and_three_clicks",
    "notebooks/test_examples.py::test_run_all_shows_what_is_saved",
    *(f"tests/{guard.test}" for guard in GUARDS),
)
"""The folders, files and tests of `make test`. `make test-slow` runs all others, except the `nightly` ones."""

EXHAUSTIVE = bool(os.environ.get("AGENTBOOK_EXHAUSTIVE"))
"""True in `make soak NAME=exhaustive`, which runs the same tests with more examples, seeds and crash points."""


def times(full: int) -> int:
    """Return the number of examples or seeds to run: `full` in an exhaustive run, otherwise a fifth of it."""
    return full if EXHAUSTIVE else -(-full // 5)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=("fast", "slow"), help="the tests to run if no path is named")


def pytest_configure() -> None:
    _sample_seed()  # refuses an invalid one before any worker starts


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Leave out the files of the other tier. Each worker would otherwise spend a minute on importing them."""
    tier = _tier(config)
    if tier is None:
        return None
    path = collection_path.relative_to(config.rootpath).as_posix()
    has_fast_tests = any(_contains(entry, path) or _contains(path, entry) for entry in FAST)
    is_needed = has_fast_tests if tier == "fast" else not _is_fast(path)
    return None if is_needed else True  # False would override `norecursedirs`


@pytest.hookimpl(tryfirst=True)  # before -k, which must not change the sample
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tier = _tier(config)
    if tier is None:
        return
    left_out = {item for item in items if _is_fast(item.nodeid) != (tier == "fast")}
    left_out |= {item for item in items if item.get_closest_marker("nightly")}
    left_out |= _outside_the_sample(items)
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    tier = _tier(config)
    if tier is None:
        return
    terminalreporter.section("not run")
    if tier == "fast":
        terminalreporter.line("Most tests in tests/live, notebook, browser, crash and packaging: `make test-slow`.")
        terminalreporter.line("To run all tests of a folder or file, name it: `make test ARGS=tests/live/book`.")
    else:
        terminalreporter.line("The tests that are marked `nightly`: `make soak NAME=exhaustive ARGS='-m nightly'`.")
    terminalreporter.line(f"Two thirds of each sampled matrix. This run had SAMPLE_SEED={_sample_seed()}.")


def _tier(config: pytest.Config) -> str | None:
    """Return the tier to run, or None for every test. A path that the caller names runs completely."""
    if config.args_source is pytest.Config.ArgsSource.ARGS:
        return None
    return config.getoption("tier")


def _is_fast(node_id: str) -> bool:
    return any(_contains(entry, node_id) for entry in FAST)


def _contains(outer: str, inner: str) -> bool:
    """Return whether the folder, file or test `outer` is or includes `inner`."""
    return inner == outer or inner.startswith((f"{outer}/", f"{outer}::", f"{outer}["))


def _sample_seed() -> int:
    seed = os.environ.get("SAMPLE_SEED") or "0"
    if not seed.isdecimal():
        raise pytest.UsageError(f"Invalid SAMPLE_SEED {seed!r}: expected a whole number, such as 0, 1 or 2.")
    return int(seed)


def _outside_the_sample(items: list[pytest.Item]) -> set[pytest.Item]:
    """Return two thirds of the cases of each `sampled` test. Any three consecutive seeds together run every case."""
    matrices = defaultdict(list)
    for item in items:
        if item.get_closest_marker("sampled"):
            matrices[item.nodeid.partition("[")[0]].append(item)
    left_out = set()
    for test, cases in matrices.items():
        # In their own order, every third case could have the same value of a parameter.
        random.Random(test).shuffle(cases)
        del cases[_sample_seed() % 3 :: 3]
        left_out.update(cases)
    return left_out
