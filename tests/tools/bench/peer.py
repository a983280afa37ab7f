"""agentbook as one of the peers: the same work through its public API, with the default settings."""

from __future__ import annotations

import os
from pathlib import Path

import work

import agentbook
from agentbook import ToolCall, handler, workflow
from agentbook.durable.calls.reconcilers import did_not_happen

REPLAY = os.environ.get("AGENTBOOK_BENCH_REPLAY", "unsafe")
"""An unsafe step is two records, one before its function and one after; a safe step is one, after it."""


async def step(run: str, index: int) -> dict[str, object]:
    return work.step(run, index)


async def again(wanted: object, key: str) -> object:
    """Let a step that was in flight when its process died run again, as the other libraries do."""
    return did_not_happen


@workflow("bench-steps")
async def steps(run: agentbook.WorkflowContext, n: int) -> int:
    total = 0
    for index in range(n):
        total = work.fold(total, await run.step(f"step {index}", step, run.id, index, replay=REPLAY, reconcile=again))
    return total


@handler("bench-agent")
async def agent(ctx: agentbook.TaskContext) -> None:
    """Turns of a model and a tool, in one turn of ours: three records each, as on the floor."""
    journal, history = await ctx.journal(), []

    async def model() -> object:
        return work.model(ctx.run, history)

    async def tool(call: ToolCall) -> object:
        return work.tool(ctx.run, call.input)

    for turn in range(ctx.input):
        history.append(await journal.model(model))
        history.append((await journal.tool(ToolCall("tool", turn), REPLAY, tool, reconcile=again)).value())
    await ctx.complete(history)


class Peer:
    """What the harness asks of a peer."""

    def __init__(self, home: str, address: str) -> None:
        # The handler makes all of its calls in one turn, which exceeds the default limit.
        self._settings = agentbook.Settings(dir=Path(home), namespace=REPLAY, max_calls=1000)
        self._address = address

    async def connect(self) -> None:
        self._book = agentbook.open(self._address, settings=self._settings)

    async def steps(self, run: str, n: int) -> int:
        return await (await self._book.astart(steps, n, run_id=run))

    async def agent(self, run: str, turns: int) -> list[object]:
        return await (await self._book.astart(agent, turns, run_id=run))

    async def resume(self, run: str, kind: str, n: int) -> object:
        return await (self.steps if kind == "steps" else self.agent)(run, n)

    async def close(self) -> None:
        self._book.close()
