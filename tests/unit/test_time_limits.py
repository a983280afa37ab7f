"""The summary names a test before a slower machine fails it."""

import pytest

EACH_PHASE_TAKES_25_SECONDS = """
import pytest

@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    report.duration = 25
    return report
"""

TESTS = """
import pytest

def test_close():
    pass

@pytest.mark.timeout(600)
def test_with_a_larger_limit():
    pass

@pytest.mark.timeout(0)
def test_without_a_limit():
    pass
"""


def test_only_a_test_that_is_close_to_its_own_limit_is_listed(pytester: pytest.Pytester, pytestconfig, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(pytestconfig.rootpath / "tests"))
    pytester.makeconftest(EACH_PHASE_TAKES_25_SECONDS)
    pytester.makepyfile(test_some=TESTS)
    plugins = ["-p", "pytest_timeout", "-p", "xdist.plugin", "-p", "support.time_limits"]
    result = pytester.runpytest_subprocess("--disable-plugin-autoload", *plugins, "-n", "1", "--timeout", "120")
    result.assert_outcomes(passed=3)
    assert [line for line in result.outlines if "::" in line] == ["75 of 120 s  test_some.py::test_close"]
