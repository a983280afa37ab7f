"""Notebook 01 in JupyterLab."""

from __future__ import annotations

import re

from playwright.sync_api import expect

EXAMPLES = True
"""The lab's folder holds the example notebooks."""

NAME = "01_first_agent.ipynb"
TURN, RESUME = "%%turn billing", "%resume"


def kill_in_the_laboratory(page):
    laboratory = page.cell("%crash")
    start = laboratory.get_by_role("button", name="Run and crash")
    start.wait_for()
    for message in laboratory.get_by_role("textbox", name="First message").all():
        message.fill("Refund my order")
    start.click()
    laboratory.get_by_role("button", name="Take over in another process").click()
    start.wait_for()
    expect(laboratory.locator(".ab-effects")).to_contain_text(re.compile("1 refund|refund ×1"))


def run_all(page):
    """Run All, to the end of the last cell: an error would stop it before."""
    page.command("notebook:clear-all-cell-outputs")
    page.run_all()
    page.await_all()
    expect(page.cell("assert book.get")).to_contain_text("refunds of this run: 1")


def test_notebook_01_shows_what_is_saved_and_runs_twice_beside_another_agent_of_its_name(lab, open_notebook, shoot):
    page = open_notebook(NAME)
    expect(page.saved_chat(RESUME).locator(".ab-call", has_text="refund(")).to_be_visible()
    expect(page.page.get_by_text("Loading widget").locator("visible=true")).to_have_count(0)
    run_all(page)
    kill_in_the_laboratory(page)
    page.restart()
    run_all(page)
    expect(page.chat(TURN)).to_contain_text(re.compile("this is the recorded result", re.IGNORECASE))
    expect(page.chat(RESUME).locator(".ab-model", has_text="from the journal")).to_contain_text("2.0")
    expect(page.chat(RESUME).locator(".ab-call", has_text="unknown, not started again")).to_contain_text("2.1 refund")
    shoot(page.cell(RESUME), "01-taken-over")
    # The cell's run, the laboratory's, and the killed one of each Run All. The second also checks the cell's read.
    started = (lab.store / "what-really-started.txt").read_text().split()
    assert [started.count(name) for name in ("search_orders", "refund", "notify")] == [5, 4, 4]
