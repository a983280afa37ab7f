"""A notebook with two conversations and every magic: no pass after the first has an effect or asks a model."""

from __future__ import annotations

import re

import nbformat
from nbclient import NotebookClient
from support.deadlines import DEADLINE
from support.kernels import Kernel

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded
from agentbook.notebook.magics import MAGICS

AGENTS = """
%load_ext agentbook
from agentbook import Agent, ToolCall, tool

def count(line):
    with open("counted", "a") as file:
        print(line, file=file)

@tool(replay="unsafe")
def refund(order: int) -> str:
    count(f"refund {order}")
    return f"Order {order} is refunded."

async def model(request):
    count("request")
    last = request.messages[-1]
    if last.role == "tool":
        return last.output
    if last.content.startswith("Refund"):
        return ToolCall("refund", {"order": int(last.content.split()[-1])})
    return "Noted."

clerk = Agent("clerk", model=model, tools=[refund])
order = 2
"""
CELLS = [
    "%%turn clerk -o first\nRefund order 1",
    "%followup Refund order {order}",
    "%followup Refund order {order}",
    "%%followup --wait\nRefund order 3",
    "%steer Refund order 4",
    "await first",
    "%fork --at -1 --wait",
    "%followup --wait Thanks, fork",
    "%compare",
    "%crash after_claim",
    "%%turn clerk --run shop --conversation --wait\nRefund order 5",
    "%resume --wait",
    "%%turn clerk --run shop --wait\nRefund order 6",
    "%%turn clerk --run shop --wait\nRefund order 6",
    "%cancel",
    "%followup --run first --wait Refund order 7",
    "%%turn clerk --wait\nRefund order 8",
    "%%turn clerk --wait\nHello",
    "%%turn clerk --wait\nHello",
    "%chat\n%timeline\n%graph",
    "%journal",
    "%runs",
    "%agentbook",
    # Work that a cell has started by mistake must be counted too.
    """import agentbook
for info in agentbook.current().runs():
    if info.status != "cancelled":
        await agentbook.current().get(info.id)
count("pass")""",
]


def check_passes(folder, passes):
    first, *later = (folder / "counted").read_text().split("pass\n")
    assert "".join(re.findall(r"refund (\d)", first)) == "1223456678"
    assert first.count("request") == 24
    assert later == [""] * passes


def test_the_notebook_uses_every_magic():
    magics = {name for owner in MAGICS for names in owner.magics.values() for name in names}
    assert set(re.findall(r"%(\w+)", " ".join(CELLS))) == magics


def test_run_all_twice_and_after_a_restart_with_cell_ids(tmp_path):
    kernel = Kernel(tmp_path).start()
    try:
        for passes in (1, 2, 3):
            if passes == 3:
                kernel.stop()
                kernel.start()
            # JupyterLab sends all cells at once.
            cells = [kernel.begin(text, cellId=f"cell-{number}") for number, text in enumerate([AGENTS, *CELLS])]
            assert [error for cell in cells for error in cell.wait().errors] == []
            check_passes(tmp_path, passes)
            assert cells[4].answer == "Order 3 is refunded."
    finally:
        kernel.stop()
        embedded.down(Settings(dir=tmp_path / "store"), force=True)


def test_nbclient_executes_the_notebook_twice_with_fresh_kernels(tmp_path, monkeypatch):
    monkeypatch.setenv("AGENTBOOK_DIR", str(tmp_path / "store"))
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path / "ipython"))
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(text) for text in [AGENTS, *CELLS]])
    try:
        for passes in (1, 2):
            NotebookClient(notebook, timeout=int(DEADLINE), resources={"metadata": {"path": str(tmp_path)}}).execute()
            check_passes(tmp_path, passes)
    finally:
        embedded.down(Settings(dir=tmp_path / "store"), force=True)
