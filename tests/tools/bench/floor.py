"""The floor: the same records, published by hand with nats-py, each with the sequence of the one before."""

from __future__ import annotations

import json
import sys

import work

# nats-py would load it for websockets wherever it is installed, and take as long for that as for all else.
sys.modules.setdefault("aiohttp", None)
import nats  # noqa: E402 - after that


class Peer:
    """As `peer.Peer`, without what makes it a library: no runs, claims, replay or schema."""

    def __init__(self, home: str, address: str) -> None:
        self._address = address

    async def connect(self) -> None:
        self._client = await nats.connect(self._address)
        self._stream = self._client.jetstream(timeout=30)
        await self._stream.add_stream(name="FLOOR", subjects=["floor.>"], storage="file")

    async def steps(self, run: str, n: int) -> int:
        append, total = self._append(run), 0
        for index in range(n):
            await append({"kind": "intent", "index": index})
            result = work.step(run, index)
            await append({"kind": "result", "value": result})
            total = work.fold(total, result)
        return total

    async def agent(self, run: str, turns: int) -> list[object]:
        append, history = self._append(run), []
        for turn in range(turns):
            history.append(work.model(run, history))
            await append({"kind": "model", "value": history[-1]})
            await append({"kind": "intent", "index": turn})
            history.append(work.tool(run, turn))
            await append({"kind": "result", "value": history[-1]})
        return history

    async def close(self) -> None:
        await self._client.close()

    def _append(self, run: str):
        last = 0

        async def append(record: dict[str, object]) -> None:
            nonlocal last
            headers = {"Nats-Expected-Last-Subject-Sequence": str(last)}
            last = (await self._stream.publish(f"floor.{run}", json.dumps(record).encode(), headers=headers)).seq

        return append
