"""A reader's first half hour in JupyterLab, in one folder: the index, the quickstart, then the first notebooks."""

from __future__ import annotations

import re
from pathlib import Path

from deadlines import DEADLINE
from jupyter_lab import ROOT
from playwright.sync_api import expect

EXAMPLES = True
"""The lab's folder holds the example notebooks."""

NAME = "01_first_agent.ipynb"
TURN, RESUME = "%%turn billing", "%resume"


def test_the_lab_opens_the_index(lab, browser):
    with browser.new_page() as page:
        page.goto(lab.url(""))
        page.get_by_role("heading", name="agentbook: start here").wait_for(timeout=DEADLINE * 1000)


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


def test_the_quickstarts_cells_survive_a_restart_and_pay_once(lab, open_notebook, shoot):
    quickstart = (ROOT / "docs/tutorial/quickstart.md").read_text("utf-8")
    first, agent, turn = re.findall(r"```ipython\n(.*?)```", quickstart, re.DOTALL)
    gate = Path(lab.environment["GATES"], "receipt")
    waits = f"while not __import__('os').path.exists({str(gate)!r}): time.sleep(0.01)"
    lab.write("Untitled.ipynb", [first, agent.replace("time.sleep(20)", waits), turn])
    page = open_notebook("Untitled.ipynb")
    page.run_cell("%crash")
    kill_in_the_laboratory(page)
    shoot(page.page, "readme-laboratory")
    page.run_cell("import time")
    page.run_cell(TURN)
    card = page.chat(TURN)
    card.get_by_text("running write_receipt").first.wait_for()
    page.restart()
    page.run_all()
    expect(card.locator(".ab-handover")).to_contain_text("Process 2 took over")
    card.evaluate("card => card.scrollIntoView()")
    gate.touch()
    expect(card.get_by_role("button", name="letter", exact=True)).to_be_in_viewport()
    expect(page.cell("%crash").locator('option[value="example-clerk"]:checked')).to_have_count(1)
    shoot(page.page, "readme-asks")
    card.get_by_role("button", name="letter", exact=True).click()
    card.get_by_text("Your order is refunded.").first.wait_for()
    expect(card.locator(".ab-model", has_text="from the journal")).to_have_count(1)
    expect(card.locator(".ab-call", has_text="ran again")).to_contain_text("write_receipt")
    shoot(card, "readme-finished")
    page.run_cell(TURN)
    card.get_by_role("button", name="New run").wait_for()
    assert (lab.notebooks / "paid.txt").read_text() == "order 42\n"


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
    # The cell's run, the laboratory's, and the killed one of each Run All.
    started = (lab.store / "what-really-started.txt").read_text().split()
    assert [started.count(name) for name in ("search_orders", "refund", "notify")] == [4, 4, 4]
