"""The two tiers together run every test once, except the nightly ones, and the samples together run every case."""

import os

import pytest
from support import tiers
from support.deadlines import DEADLINE
from support.processes import ROOT

MATRIX = """
import pytest

@pytest.mark.sampled
@pytest.mark.parametrize("case", range(9))
def test_matrix(case): ...
"""


@pytest.fixture
def passed(pytester, monkeypatch):
    """Return a function that runs pytest in a small project, and returns the names of the tests that passed."""
    monkeypatch.setattr(tiers, "FAST", ("unit", "live/test_mixed.py::test_guard"))
    pytester.makeini("[pytest]\nmarkers = sampled\n  nightly")

    def run(*arguments):
        options = ["--disable-plugin-autoload", "--import-mode=importlib"]
        reports, _, failures = pytester.inline_run(*options, *arguments, plugins=[tiers]).listoutcomes()
        assert not failures
        return [report.head_line for report in reports]

    return run


def test_each_test_is_in_one_tier_and_a_named_path_runs_completely(pytester, passed):
    pytester.makepyfile(**{"unit/test_pure": "def test_pure(): ..."})
    pytester.makepyfile(**{"live/test_mixed": "def test_guard(): ...\ndef test_guard_too(): ..."})
    assert passed("--tier=fast") == ["test_guard", "test_pure"]
    assert passed("--tier=slow") == ["test_guard_too"]
    assert passed("--tier=fast", "live") == ["test_guard", "test_guard_too"]


def test_a_nightly_test_runs_only_without_a_tier_or_if_it_is_named(pytester, passed):
    pytester.makepyfile(test_long="import pytest\n@pytest.mark.nightly\ndef test_long(): ...")
    assert passed("--tier=slow") == []
    assert passed() == passed("--tier=slow", "test_long.py") == ["test_long"]


@pytest.mark.parametrize(("tier", "file"), [("fast", "live/test_other"), ("slow", "unit/test_other")])
def test_a_file_of_the_other_tier_is_not_imported(pytester, passed, tier, file):
    pytester.makepyfile(**{file: "raise ImportError"})
    assert passed(f"--tier={tier}") == []


def test_three_consecutive_seeds_run_every_case_once_and_are_printed(pytester, passed, monkeypatch, capsys):
    pytester.makepyfile(test_matrix=MATRIX)
    cases = []
    for seed in ("7", "8", "9"):
        monkeypatch.setenv("SAMPLE_SEED", seed)
        cases += passed("--tier=slow")
        assert f"SAMPLE_SEED={seed}" in capsys.readouterr().out
    assert sorted(cases) == passed()


def test_every_entry_of_the_fast_tier_exists():
    for entry in tiers.FAST:
        path, _, test = entry.partition("[")[0].partition("::")
        assert (ROOT / path).exists()
        assert not test or f"def {test}(" in (ROOT / path).read_text("utf-8"), entry


def test_no_test_outlasts_an_expired_wait(pytestconfig):
    limit = os.environ.get("PYTEST_TIMEOUT") or pytestconfig.getini("timeout")
    assert int(limit) <= DEADLINE
