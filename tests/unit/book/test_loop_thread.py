"""Work that is submitted to a book's event loop."""

import asyncio
import gc
import inspect

import pytest

from agentbook import ConfigError
from agentbook.book.runtime.loop_thread import LoopThread


def test_work_whose_task_is_cancelled_before_it_starts_is_closed():
    """Otherwise the user would see "coroutine … was never awaited"."""
    thread = LoopThread("test")
    work = asyncio.sleep(0)

    def cancel_tasks():
        for task in asyncio.all_tasks():
            task.cancel()

    async def submit_and_cancel():
        thread.submit(work)
        thread.loop.call_soon(cancel_tasks)

    try:
        thread.call(submit_and_cancel)
        thread.call(asyncio.sleep, 0)
        gc.collect()
        assert inspect.getcoroutinestate(work) == inspect.CORO_CLOSED
    finally:
        thread.close()


def test_nest_asyncio_is_named_if_asyncio_has_lost_the_current_task(monkeypatch):
    thread = LoopThread("test")
    try:
        monkeypatch.setattr(asyncio, "current_task", lambda: None)  # what that package causes, and cannot undo
        with pytest.raises(ConfigError, match=r"nest_asyncio\.apply"):
            thread.call(asyncio.sleep, 0)
    finally:
        thread.close()
