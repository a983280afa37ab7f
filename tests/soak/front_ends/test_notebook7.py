"""The refund example in Notebook 7, behind a base URL as on a JupyterHub."""

from __future__ import annotations

from playwright.sync_api import expect
from support.contrast import faint_texts
from support.jupyter_lab import NotebookPage, choose
from support.refund_example import (
    ANSWER,
    CRASH,
    FULL_REFUND,
    GRAPH,
    HALF_REFUND,
    HELD_SETUP,
    SETUP,
    STEER,
    TURN,
    payments,
)


class Notebook7Page(NotebookPage):
    def open(self, lab):
        self.page.goto(lab.url(f"user/ada/notebooks/{self.name}"))


def open_notebook(workspace, page, cells):
    workspace.write("refunds.ipynb", cells)
    command = [
        "jupyter-notebook",
        "--no-browser",
        "--allow-root",
        "--ip=127.0.0.1",
        f"--port={workspace.port}",
        "--ServerApp.port_retries=0",
        "--ServerApp.base_url=/user/ada/",
        f"--IdentityProvider.token={workspace.token}",
        "--JupyterNotebookApp.expose_app_in_browser=True",
    ]
    workspace.serve(command, workspace.notebooks)
    return Notebook7Page(page, workspace, "refunds.ipynb")


def press(view, name):
    choose(view.get_by_role("button", name=name, exact=True))


def assert_readable_in_both_themes(notebook, views):
    for theme in ("Light", "Dark"):
        notebook.theme(theme)
        assert faint_texts(views) == [], theme


def test_a_waiting_cell_is_steered_and_neither_a_restart_nor_an_edit_pays_again(workspace, new_page):
    hold = workspace.notebooks / "hold"
    hold.touch()
    notebook = open_notebook(workspace, new_page(viewport={"width": 1200, "height": 1600}), [HELD_SETUP, TURN])
    card = notebook.chat("%%turn")

    notebook.run_all()
    expect(card.locator(".ab-call")).to_contain_text("running")
    card.get_by_role("textbox").fill("only half")
    press(card, "Steer")
    expect(card.locator(".ab-said")).to_contain_text("will be read at the next turn")
    hold.unlink()
    notebook.await_all()
    expect(card).to_contain_text(ANSWER)
    assert payments(workspace.notebooks) == [HALF_REFUND]

    notebook.restart()
    notebook.run_all()
    expect(card).to_contain_text("this is the recorded result", ignore_case=True)
    expect(card).to_contain_text(ANSWER)
    assert_readable_in_both_themes(notebook, card)

    # The new try is not steered, so it wants to pay the full amount.
    notebook.edit("%load_ext", "You handle refunds.", "You handle refunds politely.")
    notebook.run_all()
    expect(card.locator(".ab-difference")).to_contain_text("Try 1 has already called refund")
    expect(card.locator(".ab-warning")).to_contain_text("Try 1 was steered with")
    assert_readable_in_both_themes(notebook, card)
    press(card, "Deny…")
    press(card, "Deny")
    notebook.await_all()
    expect(card).to_contain_text(ANSWER)

    notebook.edit("%%turn", "Please refund", "Kindly refund")
    notebook.run_cell("%%turn")
    expect(card.locator(".ab-news")).to_contain_text("the message changed")
    notebook.await_all()
    expect(card.locator(".ab-effect")).to_contain_text("In try 1: refund(order=42, dollars=30)")
    assert payments(workspace.notebooks) == [HALF_REFUND]


def test_another_process_is_steered_killed_and_graphed(workspace, new_page):
    notebook = open_notebook(
        workspace, new_page(viewport={"width": 1200, "height": 2600}), [SETUP, STEER, CRASH, GRAPH]
    )
    notebook.run_cell("%load_ext")

    notebook.run_cell("--steer")
    steered = notebook.cell("--steer")
    steered.get_by_role("button", name="Continue").wait_for()
    steered.get_by_role("textbox", name="message to the run").fill("only half")
    press(steered, "Steer")
    expect(notebook.chat("--steer").locator(".ab-said")).to_contain_text("only half")
    press(steered, "Continue")
    expect(notebook.chat("--steer")).to_contain_text(ANSWER)
    assert payments(workspace.notebooks) == [HALF_REFUND]

    notebook.run_cell("inside_tool")
    killed = notebook.cell("inside_tool")
    press(killed, "Kill the process")
    press(killed, "Take over in another process")
    expect(notebook.chat("inside_tool")).to_contain_text(ANSWER)
    assert payments(workspace.notebooks) == [HALF_REFUND, FULL_REFUND]

    notebook.run_cell("%graph")
    expect(notebook.cell("%graph").locator(".jp-OutputArea-output").get_by_role("img").first).to_be_visible()
    assert_readable_in_both_themes(notebook, killed.locator(".jp-OutputArea"))
