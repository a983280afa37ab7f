"""A hung async test fails, and the session continues."""

import pytest

TESTS = """
import asyncio, pytest

@pytest.fixture
def anyio_backend():
    return "asyncio"

@pytest.fixture
async def resource():
    yield

@pytest.mark.anyio
async def test_hangs(resource):
    loop = asyncio.get_running_loop()

    def time_out(seconds):  # as pytest-timeout's signal does while the loop is idle
        del loop._selector.select
        pytest.fail("Timeout")

    loop._selector.select = time_out
    await asyncio.Event().wait()

def test_follows():
    pass
"""


def test_a_hung_test_with_an_async_fixture_does_not_block_the_next(pytester: pytest.Pytester):
    pytester.makepyfile(TESTS)
    result = pytester.runpytest("--disable-plugin-autoload", "-p", "anyio.pytest_plugin", "-p", "support.async_hangs")
    result.assert_outcomes(failed=1, passed=1)
    result.stdout.fnmatch_lines(["*stderr teardown*", "*await asyncio.Event().wait()"])
