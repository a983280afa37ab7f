"""Generated cells give the same results in the Python tool as in plain IPython, or the model is told of a restart."""

import asyncio
import json
import os
import re
import signal
import threading

import pytest
from support import tiers
from support.deadlines import DEADLINE
from support.notebook_cells import SETUP, generate, in_ipython, is_volatile

from agentbook import Agent, ToolCall, python_tool
from agentbook.agents.python_tool import kernel_pool
from agentbook.base.notices import RESTARTED

pytestmark = pytest.mark.posix

EVENTS = ("kill", "eviction", "try", "fork")
OTHER_CELL = "duckdb.execute('insert into t values (99)');"
"""It changes no variable, so the later calls of a try or a fork start from equal variables."""


class Model:
    """Sends `cells` one by one. Before the one at `pause_at`, it waits for the test."""

    name = "cells"

    def __init__(self):
        self.cells = []
        self.pause_at = None
        self.paused = threading.Event()
        self.resumed = threading.Event()

    async def respond(self, request):
        if request.replies == self.pause_at and request.messages[0].content == "go":
            self.paused.set()
            assert await asyncio.to_thread(self.resumed.wait, DEADLINE)
        cells = self.cells if request.messages[0].content == "go" else ["1"]
        if request.replies < len(cells):
            return ToolCall("python", {"code": cells[request.replies]})
        return "done"


def outcomes(run):
    """Return each call's output without the tool's remarks, its error's name, and whether it tells of a restart."""
    assert run.wait(DEADLINE) == "done"
    found = []
    for call in (call for call in run.calls() if call.kind == "tool"):
        text = call.error.message if call.error else call.output
        output = re.split(r'^(?:Traceback|  File "<code>"|\[(?:Created|Changed|No output|Python))', text, flags=re.M)[0]
        found.append(([output.strip(), call.error and call.error.type], RESTARTED in text))
    return found


def assert_equal_or_told(cells, found, expected, restart):
    told = [index for index, (_, is_told) in enumerate(found) if is_told]
    assert told[:1] == [restart]
    for index, (cell, (result, _), wanted) in enumerate(zip(cells, found, expected, strict=True)):
        if index < restart or not is_volatile(cell):
            assert result == wanted, f"cell {index}: {cell}"


@pytest.mark.rule("kernel-is-like-a-notebook")
@pytest.mark.parametrize("seed", range(1, 11 if tiers.EXHAUSTIVE else 2))
def test_cells_behave_as_in_ipython_or_the_restart_is_announced(new_book, monkeypatch, tmp_path, seed):
    """Each call meets one of the events. Four consecutive seeds try every event at every call."""
    monkeypatch.setattr(kernel_pool, "MOST_KERNELS", 1)
    pid = tmp_path / "pid"
    cells = [f"{SETUP}\nopen({str(pid)!r}, 'w').write(str(os.getpid()));", *generate(seed, 8)]
    print(json.dumps(cells, indent=1))
    events = {at: EVENTS[(seed + at) % len(EVENTS)] for at in range(1, len(cells))}
    edited = {at: [*cells[:at], OTHER_CELL, *cells[at:]] for at, event in events.items() if event in ("try", "fork")}
    expected, *of_edited = in_ipython([cells, *edited.values()])
    book = new_book()
    model = Model()

    def agent(instructions=""):
        tools = [python_tool(approve=False)]
        return Agent("analyst", model=model, tools=tools, instructions=instructions, max_iterations=20)

    model.cells = cells
    original = book.start(agent(), "go", cell="analysis")
    assert outcomes(original) == [(result, False) for result in expected]

    for at, event in events.items():
        print(event, "before cell", at)
        model.cells = edited.get(at, cells)
        wanted = of_edited.pop(0) if at in edited else expected
        if event == "fork":
            run = original.fork(at=f"{at + 1}.0", code=agent())
        elif event == "try":
            run = book.start(agent(f"Edit {at}."), "go", cell="analysis")
        else:
            model.pause_at = at
            run = book.start(agent(), "go")
            assert model.paused.wait(DEADLINE)
            if event == "kill":
                os.kill(int(pid.read_text()), signal.SIGKILL)
            else:
                book.start(agent(), "take the only place").wait(DEADLINE)
            model.resumed.set()
        # A try executes a call again that has failed, because its cause may have been removed.
        failed = [index for index, (_, error) in enumerate(wanted) if error and event == "try"]
        assert_equal_or_told(model.cells, outcomes(run), wanted, restart=min([at, *failed]))
        model.pause_at = None
        model.paused.clear()
        model.resumed.clear()


LEAVES = (
    "import duckdb; duckdb.execute(f'create table if not exists t as select {n} as n')",
    "shared.execute(f'create table t{n} (n)')",
    "import builtins, math; builtins.left = math.left = n",
    "import os; os.environ['LEFT'] = str(n); open('left', 'w').close(); os.mkdir('folder')",
    "import pandas as pd; pd.set_option('display.max_rows', n + 100); pd.DataFrame.left = n",
    "import random, numpy as np; random.seed(0); np.random.seed(0)",
    "import sys, types; sys.modules['left'] = types.ModuleType('left')",
    "import threading; threading.Thread(target=threading.Event().wait, name='left', daemon=True).start()",
    "import tempfile; open(tempfile.gettempdir() + '/left', 'w').close()",
    "left = n; raise ValueError",
)
LOOKS = """
import builtins, json, math, os, random, sqlite3, sys, tempfile, threading, numpy as np, pandas as pd
shared = sqlite3.connect('file::memory:?cache=shared', uri=True)
found = [
    'duckdb' in sys.modules, 'left' in sys.modules, 'left' in globals(), 'LEFT' in os.environ, len(In) > 2,
    *(hasattr(holder, 'left') for holder in (builtins, math, pd.DataFrame)), pd.get_option('display.max_rows') > 99,
    threading.active_count() > 1, os.listdir(), os.path.exists(tempfile.gettempdir() + '/left'),
    shared.execute('select * from sqlite_master').fetchall(),
]
print(json.dumps([found, os.getpid(), random.random(), np.random.rand()]))
"""


@pytest.mark.rule("runs-share-no-kernel")
def test_no_row_of_a_batch_finds_what_another_has_left(new_book, monkeypatch):
    rows = tiers.times(50)
    monkeypatch.setattr(kernel_pool, "MOST_KERNELS", rows // 3)

    async def model(request):
        if request.replies:
            return request.messages[-1].error.message if request.messages[-1].error else request.messages[-1].output
        row = int(request.messages[0].content)
        return ToolCall("python", {"code": f"{LOOKS}\nn = {row}\n{LEAVES[row % 7]}\n{LEAVES[-1 - row % 10]}"})

    analyst = Agent("analyst", model=model, tools=[python_tool(approve=False)])
    table = new_book().map(analyst, [str(row) for row in range(rows)], name="rows")
    found, *own = zip(*(json.loads(output.splitlines()[0]) for output in table.output), strict=True)
    assert [row for row in found if any(row)] == []
    assert [len(set(numbers)) for numbers in own] == [rows] * 3
