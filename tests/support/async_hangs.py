"""A pytest plugin that cancels an async test once pytest-timeout has failed it.

The timeout only interrupts the event loop. anyio tears down async fixtures in the test's own task, so the teardown, and
with it the whole session, would wait for the hung test for ever.
"""

import asyncio
import inspect
import traceback

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem):
    test = pyfuncitem.obj
    if not inspect.iscoroutinefunction(test):
        return (yield)
    running = None
    is_abandoned = False

    async def cancellable(**arguments):
        nonlocal running
        running = asyncio.current_task()
        try:
            await test(**arguments)
        except asyncio.CancelledError:
            if not is_abandoned:
                raise
            running.uncancel()
            traceback.print_exc()  # shows the await at which the test hung
        finally:
            running = None

    pyfuncitem.obj = cancellable
    try:
        return (yield)
    finally:
        pyfuncitem.obj = test
        if running is not None:
            is_abandoned = True
            running.cancel()
