"""One of a worker's two processes is killed every second, under runs that pay: ``make soak NAME=worker-kills``."""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import psutil
from processes import wait_until

import agentbook
from agentbook import Agent, ScriptedModel, ToolCall, system, tool
from agentbook.book.starting import first_snapshot
from agentbook.journal.records import Claim

PAYMENTS = 5


@tool(replay="unsafe", on_unknown="tell_model")  # five different payments, and no user to approve them
async def pay(call: ToolCall, number: int) -> None:
    """Pay."""
    with Path("ledger").open("a", encoding="utf-8") as ledger:  # noqa: ASYNC230
        ledger.write(f"{call.run}/{number}\n")
    await asyncio.sleep(0.3)


script = [ToolCall("pay", {"number": number}) for number in range(PAYMENTS)]
payer = Agent("payer", model=ScriptedModel([*script, "done"]), tools=[pay])


def children(worker: subprocess.Popen[str]) -> list[psutil.Process]:
    """The processes of a worker, the oldest first."""
    found = [
        each
        for each in psutil.process_iter(["ppid", "cmdline"])
        if each.info["ppid"] == worker.pid and "spawn_main" in str(each.info["cmdline"])
    ]
    return sorted(found, key=psutil.Process.create_time)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=200)
    parser.add_argument("--kills", type=int, default=60)
    given = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="worker-kills-"))
    os.environ.update(AGENTBOOK_DIR=str(folder / "book"), AGENTBOOK_ACK_WAIT="3", AGENTBOOK_SERVER_GRACE="1")
    os.environ["PYTHONPATH"] = str(Path(__file__).parents[1])
    command = [sys.executable, "-m", "agentbook", "worker", __file__, "--processes", "2"]
    with (
        agentbook.open(engine=False) as book,
        subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, encoding="utf-8") as worker,
    ):
        try:
            assert all("serves" in worker.stdout.readline() for _ in range(2))
            names = [f"r{number}" for number in range(given.runs)]
            begun = time.monotonic()
            for kill in range(given.kills):
                for name in names[kill :: given.kills]:  # all the while, so that the last kills meet runs too
                    book.service.call(book._start, first_snapshot(payer, name, "go", book=book.id))
                time.sleep(max(begun + kill + 1 - time.monotonic(), 0))
                wait_until(lambda: len(children(worker)) == 2)
                # Not in turn: a start can take more than a second, and then neither would ever hold a run.
                system.kill(children(worker)[0 if kill % 4 == 3 else 1].pid)
            print(f"{given.kills} kills in {time.monotonic() - begun:.0f} s")
            runs = [book.get(name) for name in names]
            assert all(run.wait(120) == "done" for run in runs)
            cut = sum(any(isinstance(each, Claim) and each.delivery > 1 for each in run.journal()) for run in runs)
        finally:
            worker.terminate()
            worker.communicate()
    paid = Counter((folder / "ledger").read_text("utf-8").split())
    print(f"{len(runs)} runs done, {cut} taken over; {len(paid)} payments, {paid.total() - len(paid)} twice")
    assert cut, "no kill met a run"
    assert set(paid.values()) == {1}, f"see {folder}"
    assert worker.returncode == 0


if __name__ == "__main__":
    main()
