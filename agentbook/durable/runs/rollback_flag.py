"""The flag in a run's snapshot that tells the engine to roll the run back before ending it."""

from __future__ import annotations

import asyncio

from agentbook.base.errors import Stale
from agentbook.durable.runs import storage
from agentbook.jetstream.client.connection import Connection


class SagaMark:
    __slots__ = ("_connection", "_lock", "_marked", "_run")

    def __init__(self, connection: Connection, run: str, *, marked: bool) -> None:
        self._connection = connection
        self._run = run
        self._marked = marked
        self._lock = asyncio.Lock()

    async def entered(self) -> None:
        await self._set(marked=True)

    async def left(self) -> None:
        await self._set(marked=False)

    async def _set(self, *, marked: bool) -> None:
        async with self._lock:
            while self._marked != marked:
                current = await storage.load(self._connection, self._run)
                if current is None or current.snapshot.ended or current.snapshot.rolling_back:
                    if marked:
                        status = "gone" if current is None else current.snapshot.status
                        raise Stale(f"Cannot start a saga: run {self._run} is {status}.")
                    return
                snapshot = current.snapshot
                updated = snapshot.with_step(saga=marked)
                if snapshot.step.saga == marked or await storage.save(self._connection, updated, current.seq):
                    self._marked = marked
