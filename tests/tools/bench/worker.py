"""A process of one peer: a job on each line of its input, its figures on a line of its output."""

from __future__ import annotations

import asyncio
import importlib
import json
import os
import sys
import time
import traceback
from functools import partial
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).parent))
import work

# Libraries log to the standard output, so the answers keep it for themselves.
ANSWERS = os.fdopen(os.dup(1), "w")
os.dup2(2, 1)


async def steps(peer, run: str, n: int) -> dict[str, object]:
    """A run of no-op steps; `growth` is what the last ones took over what the first ones took."""
    work.starts.clear()
    total = await peer.steps(run, n)
    assert len(work.starts) == n, len(work.starts)
    took = [after - before for before, after in zip(work.starts, work.starts[1:], strict=False)]
    return {"growth": median(took[-50:]) / median(took[:50]), "totals": {run: total}}


async def agent(peer, run: str, turns: int) -> dict[str, object]:
    """A hand-written loop whose history grows by two messages a turn."""
    assert [message["index"] for message in await peer.agent(run, turns)] == [
        index for turn in range(turns) for index in (2 * turn, turn)
    ]
    return {}


async def agents(peer, run: str, turns: int, runs: int, by_hand: bool, scripted: bool) -> dict[str, object]:
    """Run agents or hand-written loops at once. Only a `scripted` model is called in this process."""
    work.starts.clear()
    work.turns = turns
    model_calls = turns if scripted else 0
    tool_calls = turns if by_hand else turns - 1
    calls = runs * (model_calls + tool_calls)

    async def one(run_id: str) -> None:
        if by_hand:
            await agent(peer, run_id, turns)
        else:
            assert await peer.answer(run_id) == work.ANSWER

    await asyncio.gather(*(one(f"{run}-{index}") for index in range(runs)))
    assert len(work.starts) == calls, f"expected {calls} calls, got {len(work.starts)}"
    return {}


async def fan_out(peer, run: str, runs: int, n: int) -> dict[str, object]:
    """Many short runs at once."""
    ids = [f"{run}-{index}" for index in range(runs)]
    return {"totals": dict(zip(ids, await asyncio.gather(*(peer.steps(run_id, n) for run_id in ids)), strict=True))}


async def die(peer, run: str, n: int, at: int) -> dict[str, object]:
    """Begin a run, and die as the body of one of its steps starts."""
    work.kill_at = at
    await peer.steps(run, n)
    raise AssertionError("the step was never reached")


async def resume(peer, run: str, n: int, at: int) -> dict[str, object]:
    """Finish a killed run. Return the `ms` until its first new step, and how many finished steps ran `again`."""
    connected = time.monotonic()
    total = await peer.resume(run, "steps", n)
    again = len(work.starts) - (n - at)
    return {"ms": (work.starts[again] - connected) * 1e3, "again": again, "totals": {run: total}}


async def cold(peer, run: str) -> dict[str, object]:
    """A run of two steps: once the second begins, the first is durable."""
    await peer.steps(run, 2)
    return {"second": work.starts[1], "rss_mib": _most_memory()}


def _most_memory() -> float:
    """MiB that this process has held at once. To `getrusage` it began with what its parent held."""
    status = Path("/proc/self/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) / 1024


JOBS = {job.__name__: job for job in (steps, agent, agents, fan_out, die, resume, cold)}
"""What every peer can do; other jobs are methods of the peer itself."""


def main(peer: str, home: str, address: str) -> None:
    with asyncio.Runner() as runner:
        it = importlib.import_module(peer).Peer(home, address)
        runner.run(it.connect())
        # The loop keeps running between jobs. Otherwise, overdue timers and heartbeats would fall into the next one.
        for line in iter(lambda: runner.run(asyncio.to_thread(sys.stdin.readline)), ""):
            name, arguments = json.loads(line)
            wall, cpu = time.monotonic(), time.process_time()
            job = partial(JOBS[name], it) if name in JOBS else getattr(it, name)
            told = runner.run(job(**arguments))
            told |= {"wall": time.monotonic() - wall, "cpu": time.process_time() - cpu}
            # Checked after the clock has stopped.
            for run, total in told.pop("totals", {}).items():
                assert total == work.total(run, arguments["n"]), f"{run} has a wrong result"
            print(json.dumps(told), file=ANSWERS, flush=True)
        runner.run(it.close())
        if peer.startswith("libraries."):
            os._exit(0)  # some of them leave threads or tasks that outlive their `close`


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except Exception:  # noqa: BLE001 - a library's threads would keep the process alive, and the harness waiting
        traceback.print_exc()
        os._exit(1)
