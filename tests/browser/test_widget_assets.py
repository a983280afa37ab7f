"""Widgets share their script and style, and none depends on another one's output."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import nbformat
import pytest
from nbclient import NotebookClient
from playwright.sync_api import expect
from support.deadlines import DEADLINE
from support.jupyter_lab import Workspace

AGENTS = '''
%load_ext agentbook
book = %agentbook up
import ipywidgets
from agentbook import Agent, ScriptedModel, ToolCall, tool
from agentbook.notebook import widgets

@tool(replay="safe")  # an effect would ask after a cell is deleted
def refund(order: int) -> str:
    """Refund an order in full."""
    return "ok"

billing = Agent("billing", model=ScriptedModel([ToolCall("refund", {"order": 42}), "Refunded."]), tools=[refund])
'''
CARDS = [f"%%turn billing --wait\nRequest {number}" for number in range(10)]

CLOSE_ALL = """
print("inlined:", sum(widget._css != "" for widget in widgets._widgets()))
ipywidgets.Widget.close_all()
"""
# Only the page loses the model: the kernel takes it for open.
LOSE_ASSETS = """
from agentbook.notebook.widget_assets import _shared
for assets in _shared.values():
    assets.comm.publish_msg("comm_close")
"""
# After a reload, the models arrive during the last pause of the manager's search for them, as on a busy machine.
LATE_MODELS = """{
  const later = window.setTimeout;
  window.setTimeout = (wake, ...rest) => {
    if (!new Error().stack.includes("get_model")) return later(wake, ...rest);
    const wakeTooLate = () => {
      if (!document.querySelector("style[id$=CardWidget]")) return later(wakeTooLate, 10);
      const now = Date.now;
      Date.now = () => now() + 2000;
      later(() => (Date.now = now));
      return wake();
    };
    return wakeTooLate();
  };
}"""
BLOCKED = """
import os, pathlib, time
display(book.start(billing, "Blocked"))
while not pathlib.Path(os.environ["GATES"], "assets").exists():
    time.sleep(0.02)
"""


def expect_live(page, cell):
    """The script has drawn the card, and a rule that no static copy has applies to it."""
    expect(page.chat(cell)).to_contain_text("Refunded.")
    expect(page.chat(cell).get_by_role("tab").first).to_have_css("cursor", "pointer")
    expect(page.saved_chat(cell)).to_be_hidden()


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    """Ten cards, saved with widget state."""
    workspace = Workspace(tmp_path_factory.mktemp("ten"))
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in [AGENTS, *CARDS]])
    try:
        client = NotebookClient(notebook, timeout=int(DEADLINE), record_timing=False)
        client.execute(cwd=workspace.notebooks, env=workspace.environment)
    finally:
        workspace.stop()
    notebook.metadata.kernelspec = {"name": "python3", "display_name": "Python 3"}
    return notebook


def test_a_notebook_of_ten_cards_holds_their_script_once(notebook):
    (saved,) = notebook.metadata.widgets.values()
    sizes = [len(json.dumps(model)) for model in saved["state"].values()]
    assert len([size for size in sizes if size > 3_000]) == 1
    assert len(nbformat.writes(notebook).encode()) < 370_000
    for cell in notebook.cells[1:]:
        assert cell.outputs[-1].data["text/html"].count("--ab-bg:#") == 1, "each static copy has one style sheet"


@pytest.mark.nightly
def test_saved_widget_state_leaves_the_static_copies_visible(notebook, lab, open_notebook):
    nbformat.write(notebook, lab.notebooks / "ten.ipynb")
    subprocess.run(
        [sys.executable, "-m", "nbformat.sign", lab.notebooks / "ten.ipynb"], env=lab.environment, check=True
    )
    page = open_notebook("ten.ipynb")
    page.page.locator("style[id$=CardWidget]").wait_for(state="attached")
    # The saved widgets load before a new one does.
    for cell in ("%load_ext", "Request 0"):
        page.run_cell(cell)
    expect_live(page, "Request 0")
    assert page.saved_chat("Request 1").is_visible()


@pytest.mark.nightly
def test_cards_are_live_without_the_first_one_and_after_a_reload_and_close_all(lab, open_notebook, shoot):
    lab.write("shared.ipynb", [AGENTS, *CARDS[:3], CLOSE_ALL, CARDS[3]])
    page = open_notebook("shared.ipynb")
    for cell in ("%load_ext", "Request 0", "Request 1"):
        page.run_cell(cell)
    expect_live(page, "Request 1")
    page.cell("Request 0").locator(".jp-InputArea-editor").click()
    page.command("notebook:delete-cell")
    page.await_kernel()
    page.save()
    page.page.add_init_script(LATE_MODELS)
    with page.page.expect_console_message(lambda message: "widget model not found" in message.text):
        page.page.reload()
    expect_live(page, "Request 1")
    page.run_cell("Request 2")
    expect_live(page, "Request 2")
    shoot(page.page, "assets-reloaded")

    page.run_cell("close_all")
    expect(page.cell("close_all")).to_contain_text("inlined: 0")
    page.run_cell("Request 3")
    expect_live(page, "Request 3")
    page.saved_chat("Request 2").get_by_text("Timeline", exact=True).click()


def test_a_page_that_lacks_the_shared_model_says_so_until_the_kernel_sends_the_script(lab, open_cells, shoot):
    page = open_cells(CARDS[0], LOSE_ASSETS, BLOCKED, CARDS[1])
    for cell in ("%load_ext", "Request 0"):
        page.run_cell(cell)
    expect_live(page, "Request 0")
    for cell in ("comm_close", "Blocked"):
        page.run_cell(cell)
    failure = page.page.get_by_text("The live view did not load")
    expect(failure).to_be_visible()
    expect(page.saved_chat("Blocked")).to_be_visible()
    shoot(page.page, "assets-lost")

    Path(lab.environment["GATES"], "assets").touch()
    expect_live(page, "Blocked")
    expect(failure).to_have_count(0)
    page.run_cell("Request 1")
    expect_live(page, "Request 1")
