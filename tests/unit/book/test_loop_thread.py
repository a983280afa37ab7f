"""Work that is submitted to a book's event loop."""

import asyncio
import gc
import inspect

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
