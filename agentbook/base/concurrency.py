"""Helpers for asyncio tasks, and threads for calls that may block for long."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Collection
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from agentbook.base.errors import ConfigError


def refuse_patched_asyncio() -> None:
    """Raise `ConfigError` if asyncio does not know the calling task. Each timeout would raise an obscure error."""
    if asyncio.current_task() is None:
        raise ConfigError(
            "asyncio has lost track of its tasks, as it does after nest_asyncio.apply() on Python 3.14 and later. "
            "Remove that call, or the library that makes it, and restart the kernel or the program. agentbook does "
            "not need nest_asyncio, and a notebook can use `await` in place of asyncio.run()."
        )


async def for_each[T](items: Collection[T], limit: int, action: Callable[[T], Awaitable[None]]) -> None:
    """Apply `action` to each item in order, in at most `limit` tasks. The first error cancels the others."""
    queue = iter(items)

    async def work() -> None:
        for item in queue:
            await action(item)

    tasks = [asyncio.create_task(work()) for _ in range(min(limit, len(items)))]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()


async def stop_tasks(*tasks: asyncio.Future[Any] | None) -> None:
    """Cancel the tasks and wait until they have ended. Their errors are discarded."""
    started = [task for task in tasks if task is not None]
    for task in started:
        task.cancel()
    await asyncio.gather(*started, return_exceptions=True)


def discard_error(task: asyncio.Future[Any]) -> None:
    """Retrieve a finished task's error, so that asyncio does not log it. Pass this to ``add_done_callback``."""
    if not task.cancelled():
        task.exception()


async def nap(event: asyncio.Event, seconds: float) -> None:
    """Sleep for `seconds`, or until the event is set."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()


def start_thread[T](function: Callable[..., T], *args: object) -> Future[T]:
    """Call a function in a new daemon thread. A pool would run out of threads, and Python's exit would wait for it."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def work() -> None:
        try:
            future.set_result(function(*args))
        except BaseException as error:  # noqa: BLE001 - raised where the future is awaited
            future.set_exception(error)

    threading.Thread(target=work, name="agentbook-call", daemon=True).start()
    return future
