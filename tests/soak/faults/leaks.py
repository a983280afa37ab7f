"""Thousands of runs in one book, and what is left of them there: memory, threads, files, consumers, subscriptions.

`python -m soak.faults.leaks [--runs 2000]` (``make soak NAME=endurance``) prints a line for each fifth of them,
and exits with 1 if anything grows.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import sys
import tempfile
import threading
import urllib.request
from dataclasses import asdict, dataclass
from pathlib import Path

from support.nats_servers import NatsServer

from agentbook import Agent, ToolCall, tool
from agentbook import open as open_book
from agentbook.base.settings import Settings
from agentbook.jetstream.client.streams import layout

PARTS = 5
AT_ONCE = 25
MAY_GROW = 0.10
"""Part of the memory by which the last part of the runs may be above the second."""


@dataclass(frozen=True, slots=True)
class Left:
    """What a book holds after so many runs.

    Attributes:
        memory: resident, in MB.
        files: open file descriptors.
        consumers: of all streams.
        subscriptions: of all connections, as the server counts them.
    """

    runs: int
    memory: float
    threads: int
    files: int
    consumers: int
    subscriptions: int


@tool(replay="safe")
async def look(what: str) -> str:
    """Look something up."""
    return f"saw {what}"


@tool(replay="unsafe")
def pay(cents: int) -> str:
    """Pay, in a thread."""
    return f"receipt for {cents}"


calls = [ToolCall("look", {"what": "bill"}), ToolCall("pay", {"cents": 5})]


async def model(request):
    """A `ScriptedModel` would keep every request, for the test to look at."""
    return calls if request.replies == 0 else "paid"


agent = Agent("payer", model=model, tools=[look, pay])


def measure(book, server: NatsServer, runs: int) -> Left:
    """Count what is there now."""
    gc.collect()
    told = server.listening["monitoring"][0]
    with urllib.request.urlopen(f"{told}/varz") as answer:
        subscriptions = json.load(answer)["subscriptions"]
    streams = [book.core.connection.names.stream(base) for base in layout(book.core.connection.names)]
    found = [book.core.service.call(book.core.connection.api.call, f"STREAM.INFO.{stream}") for stream in streams]
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return Left(
        runs=runs,
        memory=round(pages * os.sysconf("SC_PAGE_SIZE") / 2**20, 1),
        threads=threading.active_count(),
        files=len(list(Path("/proc/self/fd").iterdir())),
        consumers=sum(stream["state"]["consumer_count"] for stream in found),
        subscriptions=subscriptions,
    )


def work(server: NatsServer, runs: int) -> list[Left]:
    """Start runs, wait for them, look at them as people do, and measure."""
    found = []
    with open_book(server.target.url, settings=Settings(namespace="leaks", concurrency=AT_ONCE)) as book:
        for number in range(0, runs, AT_ONCE):
            handles = [book.start(agent, "go", run_id=f"r{number + each}") for each in range(AT_ONCE)]
            assert [run.wait(120) for run in handles] == ["paid"] * AT_ONCE
            assert "pay" in str(handles[0].timeline)
            if (number + AT_ONCE) % (runs // PARTS) == 0:
                found.append(measure(book, server, number + AT_ONCE))
                print(json.dumps(asdict(found[-1])), flush=True)
    return found


def grown(found: list[Left]) -> list[str]:
    """What there is more of at the end than after two fifths, when all that is kept for good is there."""
    before, after = found[1], found[-1]
    counts = [
        f"{name}: {getattr(before, name)} → {getattr(after, name)}"
        for name in ("threads", "files", "consumers", "subscriptions")
        if getattr(after, name) > getattr(before, name) + 2
    ]
    if after.memory > before.memory * (1 + MAY_GROW):
        counts.append(f"memory: {before.memory} → {after.memory} MB")
    return counts


def main() -> int:
    parser = argparse.ArgumentParser(prog="make leaks")
    parser.add_argument("--runs", type=int, default=2000, help="a multiple of 125")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="leaks.") as folder:
        server = NatsServer(Path(folder), 'http: "127.0.0.1:-1"').start()
        try:
            more = grown(work(server, given.runs))
        finally:
            server.kill()
    print(f"grown: {more}" if more else "flat")
    return 1 if more else 0


if __name__ == "__main__":
    sys.exit(main())
