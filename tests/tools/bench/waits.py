"""What a notebook's user waits for, in CPU time: a real kernel, the default settings, and models that answer at once.

The cost of a cell includes the server, the Python tool's processes, and any work that continues after the cell's end.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import psutil
from support.deadlines import DEADLINE
from support.kernels import Kernel

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded

QUIET_SECONDS = 0.3
QUIET_CPU_SECONDS = 0.015
"""The processes are at rest once they use less CPU time than this in `QUIET_SECONDS`."""

CLERK = '''
%load_ext agentbook
from agentbook import Agent, ToolCall, python_tool, tool

@tool(read_only=True)
def look_up(page: int) -> str:
    """Read a page."""
    return f"Page {page}. " + "word " * 100

def steps(request):
    """Return the lines of the newest message that have not led to a call yet."""
    asked = max(at for at, message in enumerate(request.messages) if message.role == "user")
    lines = request.messages[asked].content.splitlines()[1:]
    return lines[(len(request.messages) - asked) // 2 :]

async def reads(request):
    if steps(request):
        return ToolCall("look_up", {"page": request.replies})
    return f"**Answer {request.replies}.** " + "This sentence is part of an answer. " * 15

async def computes(request):
    return ToolCall("python", {"code": steps(request)[0]}) if steps(request) else "Done."

clerk = Agent("clerk", model=reads, tools=[look_up], max_iterations=1000)
'''
"""Its models make one tool call for each line of a message after the first."""

ANALYST = """
import numpy as np, pandas as pd, subprocess, sys
rows, random = {megabytes} * 10_000, np.random.default_rng({seed})
df = pd.DataFrame({{f"x{{n}}": random.normal(100, 20, int(rows)).round(2) for n in range(8)}})
df["order"] = random.integers(0, 10**9, int(rows))
df["note"] = "Order " + df["order"].astype(str) + " by post"
analyst = Agent("analyst", model=computes, tools=[python_tool(df=df, approve=False)])
"""

THROUGH_PARQUET = """
df.to_parquet("table.parquet")
subprocess.run([sys.executable, "-c", "import pandas; len(pandas.read_parquet('table.parquet'))"], check=True);
"""


class Cost(NamedTuple):
    seconds: float
    """The CPU time of all processes."""
    sent: int
    """The bytes that were sent to the browser."""


class Notebook:
    """A kernel, and a front end that opens every card."""

    def __init__(self, folder: Path, **environment: str) -> None:
        # The server and the Python tool are no descendants of the kernel, but they inherit this variable.
        self._path = os.pathsep.join([os.environ["PATH"], str(folder)])
        environment |= {"AGENTBOOK_DURABILITY": "disk", "AGENTBOOK_SERVER_GRACE": "60", "PATH": self._path}
        self.kernel = Kernel(folder, **environment).start()
        self.store = folder / "store"

    def restart(self) -> None:
        self.kernel.stop()
        self.kernel.start()

    def run(self, *cells: str) -> Cost:
        """Execute cells in order, and return their cost. The text of a cell is also its id."""
        self.kernel.heard.clear()
        before = self._cpu_seconds()
        for code in cells:
            self.execute(code, code)
        return self._cost_since(before)

    def run_edited(self, cell: str, code: str) -> Cost:
        """Execute other code under the id of `cell`, and return its cost."""
        before = self._cpu_seconds()
        self.execute(code, cell)
        return self._cost_since(before)

    def execute(self, code: str, cell_id: str) -> None:
        cell = self.kernel.execute(code, allow_stdin=True, cellId=str(hash(cell_id)))
        assert not cell.errors, cell.errors[0]
        assert "UsageError" not in cell.text, cell.text
        for card in cell.cards:
            self.kernel.send(card, {"type": "snapshot", "id": "view.1"})

    def _cost_since(self, before: float) -> Cost:
        after = self._cpu_seconds()
        deadline = time.monotonic() + DEADLINE
        while True:
            assert time.monotonic() < deadline, "the kernel or its server does not come to rest"
            time.sleep(QUIET_SECONDS)
            later = self._cpu_seconds()
            if later - after < QUIET_CPU_SECONDS:
                break
            after = later
        shown = [each.content for each in self.kernel.heard if each.kind not in ("status", "execute_input")]
        return Cost(later - before, len(json.dumps(shown, default=str)))

    def _cpu_seconds(self) -> float:
        """Return the time of all processes of this notebook, including their children that have ended."""
        seconds = 0.0
        for process in psutil.process_iter(["environ"]):
            if (process.info["environ"] or {}).get("PATH") != self._path:
                continue
            with suppress(psutil.NoSuchProcess, OSError):  # it has just ended, and counts for its parent
                times = process.cpu_times()
                seconds += _cpu_clock(process.pid) + times.children_user + times.children_system
        return seconds

    def disk_bytes(self) -> int:
        return sum(file.stat().st_size for file in self.store.rglob("*") if file.is_file())


def _cpu_clock(pid: int) -> float:
    """Read the clock that Linux's ``clock_getcpuclockid`` names. `psutil` counts only hundredths of a second."""
    return time.clock_gettime((~pid << 3) | 2)


@contextmanager
def notebook(folder: Path, **environment: str) -> Iterator[Notebook]:
    opened = Notebook(folder, **environment)
    try:
        yield opened
    finally:
        opened.kernel.stop()
        embedded.down(Settings(dir=opened.store), force=True)


def _turn(agent: str, title: str, *steps: str, options: str = "") -> str:
    return "\n".join([f"%%turn {agent} --wait {options}", title, *steps])


def _follow_up(title: str, *steps: str) -> str:
    return "\n".join(["%%followup --wait", title, *steps])


def _conversation(follow_ups: int) -> list[str]:
    return [_turn("clerk", "Hello", "read"), *(_follow_up(f"Question {n}", "read") for n in range(1, follow_ups + 1))]


def follow_up_costs(folder: Path, numbers: Sequence[int], around: int) -> dict[int, list[Cost]]:
    """Return, for each number, the costs of that follow-up and of the `around` follow-ups on either side of it."""
    costs: dict[int, list[Cost]] = {number: [] for number in numbers}
    with notebook(folder) as opened:
        opened.run(CLERK)
        for position, cell in enumerate(_conversation(max(numbers) + around)):
            cost = opened.run(cell)
            for number in numbers:
                if abs(position - number) <= around:
                    costs[number].append(cost)
    return costs


def run_all_seconds(folder: Path, follow_ups: int, rounds: int) -> list[float]:
    """Return the seconds of an unchanged conversation's cells, each time in a new kernel that has shown one card."""
    seconds = []
    with notebook(folder) as opened:
        for _ in range(rounds + 1):
            opened.run(CLERK, _turn("clerk", "Warm up", "read"))
            seconds.append(opened.run(*_conversation(follow_ups)).seconds)
            opened.restart()
    return seconds[1:]


def table_seconds(folder: Path, megabytes: float, rounds: int) -> dict[str, list[float]]:
    """Return the seconds of a new table's way through Parquet, of its first turn, and of follow-ups without a call."""
    seconds: dict[str, list[float]] = {"parquet": [], "first": [], "large": [], "small": []}
    for seed in range(rounds):
        with notebook(folder / str(seed)) as opened:
            opened.run(CLERK, _turn("clerk", "Warm up", "read"), ANALYST.format(megabytes=megabytes, seed=seed))
            seconds["parquet"].append(opened.run(THROUGH_PARQUET).seconds)
            seconds["first"].append(opened.run(_turn("analyst", "Large", "len(df)")).seconds)
            seconds["large"] += [opened.run(_follow_up(f"Large {n}")).seconds for n in range(5)]
            opened.run(ANALYST.format(megabytes=0.01, seed=seed), _turn("analyst", "Small", "len(df)"))
            seconds["small"] += [opened.run(_follow_up(f"Small {n}")).seconds for n in range(5)]
    return seconds


def export_seconds(folder: Path, calls: Sequence[int], rounds: int) -> dict[int, list[float]]:
    """Return, for each number of calls, the seconds to export such a run as a page. A first round warms up."""
    seconds: dict[int, list[float]] = {count: [] for count in calls}
    with notebook(folder) as opened:
        opened.run(CLERK)
        for count in calls:
            opened.run(_turn("clerk", "Read", *["read"] * (count // 2), options=f"-o of_{count}"))
        for turn in range(rounds + 1):
            for count in calls:
                seconds[count].append(opened.run(f"of_{count}.export('{count}-{turn}.html');").seconds)
    return {count: values[1:] for count, values in seconds.items()}


def extension_seconds(folder: Path, rounds: int) -> dict[str, list[float]]:
    """Return the seconds of a new kernel's first cell. A first round warms up."""
    cells = {"extension": "%load_ext agentbook", "libraries": "import anywidget, nats, pydantic"}
    seconds: dict[str, list[float]] = {name: [] for name in cells}
    with notebook(folder) as opened:
        for _ in range(rounds + 1):
            for name, cell in cells.items():
                opened.restart()
                opened.run("pass")
                seconds[name].append(opened.run(cell).seconds)
    return {name: values[1:] for name, values in seconds.items()}


def edits_bytes(folder: Path, megabytes: float, edits: int) -> list[int]:
    """Return the size of the store after each try of a cell, which filters a table in another way each time."""
    sizes = []
    with notebook(folder) as opened:
        opened.run(CLERK, ANALYST.format(megabytes=megabytes, seed=0))
        for edit in range(edits + 1):
            opened.run_edited("edited", _turn("analyst", "Filter", f"df = df[df.x1 > {60 + edit}]"))
            sizes.append(opened.disk_bytes())
    return sizes
