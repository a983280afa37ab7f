"""A cell keeps its run, and its code, through restarts, a rename, a copy and a second notebook."""

from __future__ import annotations

import shutil

import pytest
from playwright.sync_api import expect
from support.processes import wait_until

OLDER = '''
%load_ext agentbook
import asyncio, os
from agentbook import Agent, ScriptedModel, ToolCall, tool
book = %agentbook up --durability process

def note(call):
    with open("calls", "a") as calls:
        calls.write(f"{os.path.basename(__session__)} {call.name}\\n")

@tool(replay="unsafe")
async def refund(call: ToolCall) -> None:
    """Pay."""
    note(call)

billing = Agent("billing", model=ScriptedModel(["Hello."]), tools=[refund])
'''
NEWER = '''
@tool(replay="safe")
async def notify(call: ToolCall) -> None:
    """Write a mail, once the test lets it."""
    note(call)
    while not os.path.exists("go"):
        await asyncio.sleep(0.02)

script = [ToolCall("refund", {}), ToolCall("notify", {}), "Refunded.", "Nothing more."]
billing = Agent("billing", model=ScriptedModel(script), tools=[refund, notify])
'''
TURN = "refund order 42"


@pytest.mark.nightly
def test_a_cut_run_is_for_its_own_cell_not_an_older_one_nor_another_notebook(lab, window, open_notebook, shoot):
    calls, seen = lab.notebooks / "calls", []
    calls.touch()

    def come(*more):
        seen.extend(more)
        wait_until(lambda: len(calls.read_text().splitlines()) >= len(seen))
        assert calls.read_text().splitlines() == seen

    lab.write("first.ipynb", [OLDER, "%%turn billing --wait\nhello", NEWER, f"%%turn billing\n{TURN}"])
    page = window.open("first.ipynb")
    # The kernel is not told: it keeps the old name until its restart.
    page.page.evaluate("window.jupyterapp.shell.currentWidget.context.rename('second.ipynb')")
    page.run_all()
    come("first.ipynb refund", "first.ipynb notify")
    page.restart()

    shutil.copy(lab.notebooks / "second.ipynb", lab.notebooks / "copy.ipynb")
    copy = open_notebook("copy.ipynb")
    copy.run_all()
    come("copy.ipynb refund", "copy.ipynb notify")

    (lab.notebooks / "go").touch()
    page.run_all()
    come("second.ipynb notify")
    page.chat(TURN).get_by_text("Refunded.").first.wait_for()
    shoot(page.cell(TURN), "taken-up")

    page.run_cell(TURN)
    page.chat(TURN).get_by_text("this is the recorded result").wait_for()
    page.edit(TURN, "billing", "billing --again")
    page.run_cell(TURN)
    come("second.ipynb refund", "second.ipynb notify")
    page.edit(TURN, " --again", "")
    box = page.chat(TURN).get_by_placeholder("Ask something else")
    box.fill("Anything else?")
    box.press("Enter")
    page.chat(TURN).get_by_text("Nothing more.").first.wait_for()

    page.page.evaluate("window.jupyterapp.shell.currentWidget.context.rename('third.ipynb')")
    page.restart()
    page.run_all()
    page.chat(TURN).get_by_text("this is the recorded result").wait_for()
    expect(page.chat(TURN)).to_contain_text("Nothing more.")
    shoot(page.cell(TURN), "finished")
    come()
