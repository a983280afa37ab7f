"""Bounded concurrency for asyncio."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import TypeVar

T = TypeVar("T")


async def for_each(items: Collection[T], limit: int, action: Callable[[T], Awaitable[None]]) -> None:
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
