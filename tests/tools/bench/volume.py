"""Large books and batches, in a real kernel. CPU seconds are those of the kernel and the server together."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil
from support.kernels import Kernel
from support.nats_servers import NatsServer

_SETUP = """
%load_ext agentbook
import sys
sys.path.append({tests!r})
import agentbook, pandas
from tools.bench.batch import agent
from support.big_books import copy_runs

book = agentbook.open({url!r})
"""
_LONGEST_CELL = 1800

Seconds = dict[str, float]


@contextmanager
def timed_cells(folder: Path) -> Iterator[Callable[[str], Seconds]]:
    """Yield a function that executes a cell on a new book, and returns its ``wall`` and ``cpu`` seconds."""
    with ExitStack() as stack:
        server = NatsServer(folder / "store").start()
        stack.callback(server.stop)
        kernel = Kernel(folder / "kernel").start()
        stack.callback(kernel.stop)
        processes = [psutil.Process(server.pid), psutil.Process(kernel.pid)]

        def gauges() -> Seconds:
            cpu = sum(sum(process.cpu_times()[:2]) for process in processes)
            return {"wall": time.monotonic(), "cpu": cpu}

        def execute(code: str) -> Seconds:
            before = gauges()
            cell = kernel.begin(code)
            cell.wait(_LONGEST_CELL)
            assert not cell.errors, cell.errors[0]
            return {name: value - before[name] for name, value in gauges().items()}

        execute(_SETUP.format(tests=str(Path(__file__).parents[2]), url=server.target.url))
        yield execute


_READERS = """
import pydantic_ai
from pydantic_ai.models.function import FunctionModel
from tools.bench.batch import look_up, model

async def reply(messages, info):
    part = pydantic_ai.ToolCallPart("look_up", {"order": 42}) if len(messages) == 1 else pydantic_ai.TextPart("Yes.")
    return pydantic_ai.ModelResponse([part])

read = pydantic_ai.Tool(look_up.function, metadata={"agentbook": {"read_only": True}})
readers = {
    "agent": agentbook.Agent("reader", model=model, tools=[agentbook.tool(read_only=True)(look_up.function)]),
    "pydantic_ai": pydantic_ai.Agent(FunctionModel(reply), name="reader", tools=[read]),
}
"""


def rerun_seconds(folder: Path, rows: int, kind: str) -> tuple[Seconds, Seconds]:
    """Return the seconds of a batch whose agent reads once, and of the same call again."""
    with timed_cells(folder) as execute:
        execute(_READERS)
        execute(f"for _ in 'ab': book.map(readers[{kind!r}], map(str, range(30)), name='warm', progress=False)")
        call = f"book.map(readers[{kind!r}], map(str, range({rows})), name='measured', progress=False)"
        seconds = execute(f"first = {call}"), execute(f"again = {call}")
        execute("assert set(again['status']) == {'completed'} and list(again['run']) == list(first['run'])")
        return seconds


def batch_seconds(folder: Path, rows: int, *, card: bool) -> Seconds:
    with timed_cells(folder) as execute:
        execute(f"table = book.map(agent, ['Where is it?'] * 30, name='warm', progress={card})")
        seconds = execute(f"table = book.map(agent, map(str, range({rows})), name='measured', progress={card})")
        execute("assert set(table['status']) == {'completed'}")
        return seconds


def calls_seconds(folder: Path, runs: int, rounds: int) -> dict[str, list[Seconds]]:
    """Time `book.calls()`, a loop that builds the same table, and a loop that only lists each run's calls."""
    cells = {
        "book": "table = book.calls(values=True)",
        "frames": "looped = pandas.concat(book.get(run).calls().to_frame() for run in ids)",
        "lists": "count = sum(len(book.get(run).calls()) for run in ids)",
    }
    seconds: dict[str, list[Seconds]] = {name: [] for name in cells}
    with timed_cells(folder) as execute:
        execute("book.start(agent, 'Where is it?', run_id='original').wait(); book.calls();")
        execute(f"ids = ['original', *copy_runs(book, ['original'], {runs - 1})]")
        for _ in range(rounds):
            for name, code in cells.items():
                seconds[name].append(execute(code))
        execute("assert len(table) == len(looped) == count")
    return seconds
