"""One of two workers is killed every second, under runs that pay: ``make soak NAME=endurance``."""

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

import agentbook
from agentbook import Agent, ScriptedModel, ToolCall, tool
from agentbook.book.runtime.definitions import first_snapshot
from agentbook.durable.journal.records import Claim

PAYMENTS = 5


@tool(replay="unsafe", on_unknown="tell_model")  # five different payments, and no user to approve them
async def pay(call: ToolCall, number: int) -> None:
    """Pay."""
    with Path("ledger").open("a", encoding="utf-8") as ledger:  # noqa: ASYNC230
        ledger.write(f"{call.run}/{number}\n")
    await asyncio.sleep(0.3)


script = [ToolCall("pay", {"number": number}) for number in range(PAYMENTS)]
payer = Agent("payer", model=ScriptedModel([*script, "done"]), tools=[pay])


def start_worker(folder: Path) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "agentbook", "worker", __file__]
    return subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, encoding="utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=200)
    parser.add_argument("--kills", type=int, default=60)
    given = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="worker-kills-"))
    os.environ.update(AGENTBOOK_DIR=str(folder / "book"), AGENTBOOK_ACK_WAIT="3", AGENTBOOK_SERVER_GRACE="1")
    os.environ["PYTHONPATH"] = str(Path(__file__).parents[2])
    with agentbook.open(engine=False) as book:
        workers = [start_worker(folder), start_worker(folder)]
        try:
            assert all("serves" in worker.stdout.readline() for worker in workers)
            names = [f"r{number}" for number in range(given.runs)]
            begun = time.monotonic()
            for kill in range(given.kills):
                for name in names[kill :: given.kills]:  # all the while, so that the last kills meet runs too
                    book.core.service.call(book._starter.create, first_snapshot(payer, name, "go", book=book.core.id))
                time.sleep(max(begun + kill + 1 - time.monotonic(), 0))
                # Not in turn: a start can take more than a second, and then neither would ever hold a run.
                victim = workers.pop(0 if kill % 4 == 3 else 1)
                victim.kill()
                victim.communicate()
                workers.append(start_worker(folder))
            print(f"{given.kills} kills in {time.monotonic() - begun:.0f} s")
            runs = [book.get(name) for name in names]
            assert all(run.wait(120) == "done" for run in runs)
            cut = sum(any(isinstance(each, Claim) and each.delivery > 1 for each in run.journal()) for run in runs)
            assert "serves" in workers[-1].stdout.readline()  # only then does it handle a stop signal
        finally:
            for worker in workers:
                worker.terminate()
                worker.communicate()
    paid = Counter((folder / "ledger").read_text("utf-8").split())
    print(f"{len(runs)} runs done, {cut} taken over; {len(paid)} payments, {paid.total() - len(paid)} twice")
    assert cut, "no kill met a run"
    assert set(paid.values()) == {1}, f"see {folder}"
    assert [worker.returncode for worker in workers] == [0, 0]


if __name__ == "__main__":
    main()
