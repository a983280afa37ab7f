"""Restate: a service served with hypercorn (HTTP/2), ctx.run for each step.

The server on loopback keeps the journal. A step's result is sent to it, and the
handler continues when the server has stored it. When the process comes back the
server invokes the handler again, with the journal.
"""

import asyncio
import json
from pathlib import Path

import httpx
import hypercorn.asyncio
import hypercorn.config
import restate
import work

bench = restate.Service("Bench")


async def step(run_id: str, index: int) -> dict:
    return work.step(run_id, index)


async def model(run_id: str, history: list) -> dict:
    return work.model(run_id, history)


async def tool(run_id: str, index: int) -> dict:
    return work.tool(run_id, index)


@bench.handler()
async def steps(ctx: restate.Context, args: dict) -> int:
    total = 0
    for index in range(args["n"]):
        result = await ctx.run_typed("step", step, run_id=args["run_id"], index=index)
        total = work.fold(total, result)
    return total


@bench.handler()
async def agent(ctx: restate.Context, args: dict) -> list:
    run_id, history = args["run_id"], []
    for turn in range(args["n"]):
        history.append(await ctx.run_typed("model", model, run_id=run_id, history=history))
        history.append(await ctx.run_typed("tool", tool, run_id=run_id, index=turn))
    return history


class Peer:
    def __init__(self, home, address):
        # The server calls the service on the last port, so each process must use the same one.
        *ports, self.port = map(int, address.split(","))
        self.ingress, self.admin = (f"http://127.0.0.1:{port}" for port in ports)
        self.registered = Path(home, "registered")

    async def connect(self):
        config = hypercorn.config.Config()
        config.bind = [f"127.0.0.1:{self.port}"]
        config.loglevel = "ERROR"
        self._stop = asyncio.Event()
        self._serving = asyncio.create_task(
            hypercorn.asyncio.serve(restate.app([bench]), config, shutdown_trigger=self._stop.wait, mode="asgi")
        )
        while not await self._listening():  # noqa: ASYNC110 - hypercorn has no event for this
            await asyncio.sleep(0.002)
        self.http = httpx.AsyncClient(timeout=600, limits=httpx.Limits(max_connections=None))
        if not self.registered.exists():  # once for the server's life
            reply = await self.http.post(f"{self.admin}/deployments", json={"uri": f"http://127.0.0.1:{self.port}"})
            reply.raise_for_status()
            self.registered.touch()

    async def _listening(self):
        try:
            _, writer = await asyncio.open_connection("127.0.0.1", self.port)
        except OSError:
            return False
        writer.close()
        return True

    async def steps(self, run_id, n):
        return await self._invoke("steps", run_id, n)

    async def agent(self, run_id, turns):
        return await self._invoke("agent", run_id, turns)

    async def _invoke(self, kind, run_id, n):
        reply = await self.http.post(
            f"{self.ingress}/Bench/{kind}",
            json={"run_id": run_id, "n": n},
            headers={"idempotency-key": run_id},
        )
        reply.raise_for_status()
        return json.loads(reply.content)

    async def resume(self, run_id, kind, n):
        # The server resumes it by itself; the same call with the same key attaches.
        return await self._invoke(kind, run_id, n)

    async def close(self):
        await self.http.aclose()
        self._stop.set()
        await self._serving
