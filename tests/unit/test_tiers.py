"""The table of tiers in CONTRIBUTING.md holds."""

import pytest
from support import tiers

CONFTEST = """
import pytest
from support import tiers

@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    tiers.mark_slow(items)

def pytest_generate_tests(metafunc):
    tiers.refuse_slow_rule(metafunc.definition)
"""

TEST = """
import pytest
from support import tiers

pytestmark = [{markers}]

@pytest.mark.parametrize("case", [tiers.slow("large"), "first", "second"])
def test_something(case):
    pass
"""

RULE = "pytest.mark.rule('one-writer')"
SLOW = "pytest.mark.slow"


@pytest.fixture
def make_test(pytester, monkeypatch):
    monkeypatch.setattr(tiers, "FIRST_CASE_FOLDERS", ("live",))  # as with AGENTBOOK_ALL_PARTS

    def run_first_tier(folder, markers):
        pytester.makeini("[pytest]\nmarkers =\n  slow\n  rule")
        pytester.makeconftest(CONFTEST)
        pytester.makepyfile(**{f"tests/{folder}/test_sample": TEST.format(markers=markers)})
        return pytester.inline_run("-m", "not slow", "--disable-plugin-autoload", "--import-mode=importlib")

    return run_first_tier


@pytest.mark.parametrize(
    ("folder", "markers", "cases"),
    [
        ("unit", "", ["first", "second"]),
        ("unit", SLOW, []),
        ("live", "", ["first"]),
        ("live", RULE, ["first", "second"]),
        ("crash", "", []),
        ("crash", RULE, ["first", "second"]),
    ],
)
def test_folder_and_markers_select_the_cases_of_make_test(make_test, folder, markers, cases):
    recorder = make_test(folder, markers)
    passed, _, failed = recorder.listoutcomes()
    assert not failed
    assert [report.head_line for report in passed] == [f"test_something[{case}]" for case in cases]


@pytest.mark.parametrize("marker", [SLOW, "pytest.mark.parametrize('size', [tiers.slow(1), tiers.slow(2)])"])
def test_a_rule_cannot_leave_make_test(make_test, marker):
    recorder = make_test("live", f"{RULE}, {marker}")
    failures = [report.longreprtext for report in recorder.getfailedcollections()]
    assert "test_something tests a rule" in "".join(failures)
