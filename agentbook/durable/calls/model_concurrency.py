"""Limits the concurrent requests to each model in this process (`Settings.model_concurrency`)."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, Mapping
from concurrent.futures import Future, InvalidStateError
from contextlib import asynccontextmanager, suppress

_queues = defaultdict[str, list[Future[None]]](list)
"""The requests to each model, oldest first. Those at the front hold the slots, so there is no counter to go wrong."""

_lock = threading.RLock()  # each book has its own loop and thread


class ModelSlots:
    """The slots that one turn takes. `above` is that of the turn which called this sub-agent."""

    __slots__ = ("_above", "_limits", "_queued", "_sending", "_waiting")

    def __init__(self, limits: Mapping[str, int], above: ModelSlots | None = None) -> None:
        self._limits = limits
        self._above = above
        self._waiting = self._sending = 0
        self._queued: tuple[float, float | None] = 0.0, None  # one value, because another thread reads it

    def limit(self, model: str) -> int | None:
        return self._limits.get(model) or self._limits.get("*")

    @property
    def seconds_queued(self) -> float:
        """The time in which the turn and its sub-agents waited for a slot. While one holds a slot, they are working."""
        seconds, since = self._queued
        return seconds if since is None else seconds + time.monotonic() - since

    @asynccontextmanager
    async def held(self, model: str) -> AsyncGenerator[None]:
        """Hold a slot during the block. Requests are served in the order of their arrival."""
        limit = self.limit(model)
        if limit is None:
            yield
            return
        ticket = Future[None]()
        sending = 0
        self._count(1, 0)
        try:
            with _lock:
                _queues[model].append(ticket)
                _admit(model, limit)
            await asyncio.wrap_future(ticket)
            sending = 1
            self._count(-1, sending)
            yield
        finally:
            self._count(sending - 1, -sending)
            with _lock:
                _queues[model].remove(ticket)
                _admit(model, limit)

    def _count(self, waiting: int, sending: int) -> None:
        self._waiting += waiting
        self._sending += sending
        seconds = self.seconds_queued
        since = time.monotonic() if self._waiting and not self._sending else None
        self._queued = seconds, since
        if self._above is not None:
            self._above._count(waiting, sending)


def _admit(model: str, limit: int) -> None:
    for ticket in _queues[model][:limit]:
        with suppress(InvalidStateError):  # it is admitted already, or cancelled
            ticket.set_result(None)
