"""What no floor has, as a peer: long journals, runs that wait, a server of one's own."""

from __future__ import annotations

import asyncio
import random
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from pydoc_data.topics import topics

import nats
import peer
import work

import agentbook
from agentbook import handler
from agentbook.durable.calls.positional.claiming import JournalRequest, Limits, open_journal
from agentbook.durable.journal.fenced_writer import Place
from agentbook.durable.journal.fold_cache import store_memo
from agentbook.durable.journal.reader import FoldCache, read_fold
from agentbook.jetstream.client.connection import Connection, connect
from agentbook.jetstream.server import embedded

STATE = {"text": "x" * 300}


@handler("bench-waits")
async def waits(ctx: agentbook.TaskContext) -> None:
    """Waits for an hour or an input, and then completes."""
    work.starts.append(time.monotonic())
    if ctx.woken is None:
        await ctx.journal()
        await ctx.continue_(delay=3600, until_input=True)
    else:
        await ctx.place_inputs("follow_up")
        await ctx.complete()


@agentbook.workflow("bench-asks")
async def asks(run: agentbook.WorkflowContext, _: None) -> bool:
    """Its code stands in memory while it waits, which that of `waits` does not."""
    return await run.ask("go", "Go on?", bool)


class Peer(peer.Peer):
    """As `peer.Peer`; without an address it brings up the embedded server of its folder."""

    async def connect(self) -> None:
        if self._address:
            await super().connect()

    async def first(self, run: str) -> dict[str, object]:
        """From `agentbook.open()` to a durable step, in a new folder; the server's start apart."""
        begun = time.monotonic()
        embedded.acquire(self._settings)
        served = time.monotonic()
        self._address = None
        await super().connect()
        await self.steps(run, 2)
        return {"server": served - begun, "s": work.starts[1] - served}

    async def opens(self, run: str, more: int = 0) -> dict[str, object]:
        """Write more turns of a run, and open the next one as a process does that knows nothing of the run."""
        connection = await connect(self._book.core.target, self._book.settings)
        known = FoldCache()
        fold = await read_fold(connection, run, "main", None, known)
        head, begun = fold.head, 0 if fold.last_commit is None else fold.last_commit.iteration + 1
        for iteration in range(begun, begun + more):
            await self._turn(connection, run, iteration, head, known)
        took = await self._turn(connection, run, begun + more, head, FoldCache())
        await connection.close()
        return {"ms": took * 1e3}

    async def _turn(
        self, connection: Connection, run: str, iteration: int, head: int | None, known: FoldCache
    ) -> float:
        """One turn with nothing in it, as a holder writes it; seconds until its claim was stored."""
        at = Place(run, "main", iteration, 1)
        holding = JournalRequest(at, dispatch=iteration + 1, delivery=1, worker="bench", code="", head=head)
        begun = time.monotonic()
        journal = await open_journal(connection, holding, Limits(), cache=known)
        took = time.monotonic() - begun
        await journal.commit("continue", state=STATE)
        await store_memo(journal.writer)
        known.keep(run, "main", journal.writer.fold)
        return took

    async def crowd(self, run: str, n: int, code: bool = False) -> dict[str, object]:
        """Start runs that wait."""
        what = asks if code else waits
        runs = [await asyncio.to_thread(self._book.start, what, run_id=f"{run}-{at}") for at in range(n)]
        await asyncio.to_thread(_all_wait, runs)
        return {}

    async def beside(self, run: str) -> dict[str, object]:
        """Start a run beside those there are, and wake it by an input; both until its handler begins."""
        work.starts.clear()
        begun = time.monotonic()
        started = await asyncio.to_thread(self._book.start, waits, run_id=run)
        await asyncio.to_thread(_all_wait, [started])
        said = time.monotonic()
        await asyncio.to_thread(started.follow_up, "go on")
        await started
        return {"start": work.starts[0] - begun, "wake": work.starts[1] - said}

    async def look(self, run: str) -> dict[str, object]:
        """Audit a run, and draw it."""
        found, times = self._book.get(run), [time.monotonic()]
        assert await asyncio.to_thread(found.check)
        times.append(time.monotonic())
        assert str(await asyncio.to_thread(found.graph))
        times.append(time.monotonic())
        return {"check": times[1] - times[0], "graph": times[2] - times[1]}

    async def conversation(self, run: str, turns: int, size: int) -> dict[str, object]:
        """Run an agent whose tool returns `size` bytes of random words in each turn. Return each turn's CPU seconds."""
        times, words = list[float](), re.findall("[A-Za-z]+", " ".join(topics.values()))

        @agentbook.tool(replay="safe")
        async def look_up(number: int) -> dict[str, str]:
            times.append(time.process_time())
            return {"text": " ".join(random.choices(words, k=size))[:size]}

        replies = [agentbook.ToolCall("look_up", {"number": number}) for number in range(turns + 1)]
        model = agentbook.ScriptedModel([*replies, "Done."])
        agent = agentbook.Agent("bench-talks", model=model, tools=[look_up], max_iterations=turns + 2)
        assert await (await self._book.astart(agent, "Go.", run_id=run)) == "Done."
        return {"turns": [after - before for before, after in pairwise(times)]}

    async def fork(self, run: str, calls: int) -> dict[str, object]:
        """Fork an agent's run at its call number `calls`. Return the seconds until the first new model request."""
        turns = calls // 2

        @agentbook.tool(replay="unsafe")
        async def act(number: int) -> dict[str, object]:
            return work.tool(run, number)

        async def model(request: agentbook.ModelRequest) -> object:
            work.model(run, [])
            return agentbook.ToolCall("act", {"number": request.replies}) if request.replies < turns else "Done."

        agent = agentbook.Agent("bench-forks", model=model, tools=[act], max_iterations=turns + 2)
        await (original := await self._book.astart(agent, "Go.", run_id=run))
        work.starts.clear()
        started = time.monotonic()
        await (await asyncio.to_thread(original.fork, at=2 * turns, code=agent))
        (asked,) = work.starts
        return {"s": asked - started}

    async def stored(self) -> dict[str, object]:
        """Return the bytes in all streams, as the server counts them. Its files also hold replaced messages."""
        client = await nats.connect(self._address)
        info = await client.jetstream().account_info()
        await client.close()
        return {"bytes": info.storage}

    async def close(self) -> None:
        await super().close()
        if self._address is None:
            embedded.down(self._settings, force=True)


def _all_wait(runs: Sequence[agentbook.Run]) -> None:
    for run in runs:
        with suppress(agentbook.RunWaiting):
            run.wait(until="pause")
