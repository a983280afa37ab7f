"""Two notebooks with the very same cells on one book, whose kernels are killed at random.

Run with `make soak NAME=endurance`.

Only a global tells their agents apart. After each kill comes a restart and Run All.
"""

from __future__ import annotations

import argparse
import random
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support.kernels import Kernel

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded

SETUP = '''
%load_ext agentbook
import asyncio, os, pathlib
from agentbook import Agent, ScriptedModel, ToolCall, tool
book = %agentbook up
ME = pathlib.Path(os.environ["JPY_SESSION_NAME"]).stem

async def work(call):
    with open("calls", "a") as calls:
        calls.write(f"{ME} {call.name} {call.run}\\n")
    await asyncio.sleep(0.15)

@tool(replay="safe")
async def look(call: ToolCall) -> None:
    """Look."""
    await work(call)

@tool(replay="unsafe")
async def refund(call: ToolCall) -> None:
    """Pay."""
    await work(call)

script = [ToolCall("look", {}), ToolCall("refund", {}), lambda request: ME]
billing = Agent("billing", model=ScriptedModel(script), tools=[look, refund])
book.register(billing)
'''


def _notebook(folder: Path, name: str, runs: int, kills: int, seed: int) -> list[str]:
    """Run All, until it comes to its end. Return the ids of the cells' runs."""
    path, chance = folder / f"{name}.ipynb", random.Random(f"{seed}{name}")
    path.touch()
    # A short ack wait has the task of a killed kernel come to the other one before the restart is over.
    kernel = Kernel(folder, JPY_SESSION_NAME=str(path), AGENTBOOK_ACK_WAIT="2", AGENTBOOK_SERVER_GRACE="60")
    try:
        for last in [*sorted(chance.sample(range(runs), kills)), runs]:
            kernel.stop()
            assert not (errors := kernel.start().execute(SETUP).errors), errors[0]
            for number in range(runs):
                cell = kernel.begin(f"%%turn billing -o run{number}\nrefund {number}", cellId=f"cell-{number}")
                if number == last:
                    time.sleep(chance.uniform(0, 0.4))
                    break
                assert (cell.wait().errors, cell.text) == ([], "")
                kernel.heard.clear()
        assert {kernel.value(f"await run{number}") for number in range(runs)} == {repr(name)}
        assert {kernel.value(f"bool(run{number}.check())") for number in range(runs)} == {"True"}
        return [kernel.value(f"run{number}.id").strip("'") for number in range(runs)]
    finally:
        kernel.stop()


def storm(folder: Path, runs: int, kills: int, seed: int) -> str:
    """Check that each call was made by its run's own notebook, and no refund twice. Return what was counted."""
    try:
        with ThreadPoolExecutor() as pool:
            both = {name: pool.submit(_notebook, folder, name, runs, kills, seed) for name in "ab"}
        owners = {run: name for name, ids in both.items() for run in ids.result()}
    finally:
        embedded.down(Settings(dir=folder / "store"), force=True)
    calls = [line.split() for line in (folder / "calls").read_text().splitlines()]
    assert len(owners) == 2 * runs
    assert [call for call in calls if owners.get(call[2]) != call[0]] == []
    refunds = Counter(run for _, tool, run in calls if tool == "refund")
    assert max(refunds.values()) == 1
    return f"{len(owners)} runs, {2 * kills} kills, {len(calls)} calls, {len(refunds)} refunds: each by its notebook"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    for option, default in {"runs": 100, "kills": 10, "seed": random.randrange(10**6)}.items():
        parser.add_argument(f"--{option}", type=int, default=default)
    print(given := vars(parser.parse_args()))
    with tempfile.TemporaryDirectory() as made:
        print(storm(Path(made), **given))
