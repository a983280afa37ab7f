"""A new user's first five minutes in JupyterLab: the notebook that ``agentbook lab`` opens, and the README."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys

import pytest
from playwright.sync_api import expect
from support.deadlines import BROWSER_DEADLINE_MS
from support.documented_code import blocks, edited
from support.jupyter_lab import KERNEL, ROOT

NAME = "00_start_here.ipynb"
LAPTOP = {"width": 1280, "height": 720}


def button(card, name):
    return card.get_by_role("button", name=name, exact=True)


def kill_at_the_pause(card):
    button(card, "Continue").wait_for()
    button(card, "Kill the process").click()
    button(card, "Take over in another process").click()
    expect(card.locator(".ab-top")).to_contain_text("finished")


def say(card, text):
    box = card.get_by_label("message to the run")
    box.fill(text)
    box.press("Enter")
    expect(box).to_have_value("")


def test_from_the_lab_to_a_visible_replay_takes_one_cell_and_three_clicks(lab, browser, shoot):
    # An installed package signs the notebooks that it copies.
    subprocess.run([sys.executable, "-m", "nbformat.sign", lab.notebooks / NAME], env=lab.environment, check=True)
    with browser.new_page(viewport=LAPTOP) as page:
        page.set_default_timeout(BROWSER_DEADLINE_MS)
        page.goto(lab.url(""))
        page.wait_for_function(f"{KERNEL}?.status === 'idle'")
        shoot(page, "start-opened")
        page.locator(".jp-CodeCell .jp-InputArea-editor").first.click()
        page.keyboard.press("Shift+Enter")

        card = page.locator(".ab-crashlab")
        bank = card.locator(".ab-effects")
        expect(card.locator(".ab-top")).to_contain_text("paused")
        expect(card.locator("img.ab-picture")).to_be_visible()
        expect(bank).to_have_text("Bank: 1 refund, $60")
        shoot(page, "start-paused")
        expect(button(card, "Kill the process")).to_be_in_viewport()
        kill_at_the_pause(card)

        expect(card.locator(".ab-how", has_text="from the journal")).to_have_count(3)
        shoot(page, "start-replayed")
        expect(card.locator(".ab-call", has_text="refund(")).to_be_in_viewport()
        expect(bank).to_be_in_viewport()
        expect(bank).to_have_text("Bank: 1 refund, $60")

        page.locator(".jp-InputArea-editor", has_text="%graph").click()
        page.keyboard.press("Control+Enter")
        graph = page.locator(".ab-live-card", has=page.locator(".ab-drawing > svg"))
        graph.evaluate("(card) => card.scrollIntoView({ block: 'center' })")
        shoot(page, "start-graph")
        for part in (graph, graph.locator(".ab-drawing > svg")):
            expect(part).to_be_in_viewport(ratio=0.99)
        page.evaluate("jupyterapp.shell.currentWidget.sessionContext.shutdown()")


@pytest.mark.nightly
def test_after_run_all_each_experiment_is_live_and_has_its_own_bank(window, shoot):
    page = window.open(NAME)
    expect(page.saved_chat("%%turn clerk")).to_be_visible()
    expect(page.page.get_by_text("Loading widget").locator("visible=true")).to_have_count(0)
    page.run_all()
    expect(page.chat("%%turn clerk")).to_contain_text("the bank has paid $8")
    expect(page.chat("%%turn mailer")).to_contain_text("I have told the team.")
    page.run_cell("%%turn mailer")
    expect(page.chat("%%turn mailer")).to_contain_text(re.compile("the recorded result", re.IGNORECASE))
    expect(page.cell("once=")).to_contain_text("Bank: 1 refund, $60")
    expect(page.chat("once=")).to_contain_text("already done")

    twice = page.chat('replay="safe"')
    button(twice, "Continue").wait_for()
    assert page.violations(twice) == []
    kill_at_the_pause(twice)
    expect(twice.locator(".ab-effects")).to_have_text("Bank: 2 refunds, $120")

    steered = page.chat("--steer")
    say(steered, "only half")
    shoot(steered, "start-steered")
    button(steered, "Continue").click()
    expect(steered.locator(".ab-effects")).to_have_text("Bank: 1 refund, $30")

    first = page.chat("%load_ext")
    graph = page.chat("%graph")
    expect(first).to_contain_text("Next, press “Kill the process”.")
    for card in (first, graph):
        expect(card.locator(".ab-top")).to_contain_text("paused")
    kill_at_the_pause(first)
    expect(graph.locator(".ab-top")).to_contain_text("finished")
    expect(button(first, "Kill the process")).to_be_hidden()
    say(first, "Refund half of order 43")
    expect(first).to_contain_text("the bank has paid $6.")
    expect(first.locator(".ab-effects")).to_have_text("Bank: 2 refunds, $66")
    for number, cell in enumerate(("%load_ext", "--steer", "%graph", 'replay="safe"', "once=", "%%turn clerk")):
        shoot(page.cell(cell), f"start-cell-{number}")

    page.run_cell("%load_ext")
    button(first, "Continue").wait_for()
    expect(first.locator(".ab-effects")).to_have_text("Bank: 1 refund, $60")


@pytest.mark.parametrize("way", ["cell", "card"])
def test_a_typo_in_the_readmes_email_tool_costs_one_click(lab, window, shoot, way):
    setup, turn, *_ = (block.code for block in blocks("README.md", "ipython"))
    outbox = lab.notebooks / f"typo-{way}.txt"
    lab.write(f"typo-{way}.ipynb", [edited(setup, "print(text", "print(txet").replace("outbox.txt", outbox.name), turn])
    page = window.open(f"typo-{way}.ipynb")
    card = page.chat("%%turn")
    page.run_cell("%load_ext")
    page.run_cell("%%turn")
    expect(card).to_contain_text("send_email may have taken effect before it")

    page.edit("%load_ext", "txet", "text")
    page.run_cell("%load_ext")
    answer = "It did not happen: run send_email"
    if way == "cell":
        page.run_cell("%%turn")
        expect(card).to_contain_text("(NameError: name 'txet' is not defined) and may have taken effect")
        answer = "Approve"
    shoot(page.cell("%%turn"), f"readme-typo-{way}")
    assert outbox.read_text() == ""
    button(card, f"{answer} (may repeat an effect)").click()
    expect(card).to_contain_text("Ada should have an email.")
    assert outbox.read_text() == "We owe you $60.\n"


def test_the_readmes_agent_is_edited_run_again_steered_crashed_and_graphed(lab, window, shoot):
    setup, *cells = (block.code for block in blocks("README.md", "ipython"))
    count_request = '    with open("requests.txt", "a") as requests:\n        print("request", file=requests)\n'
    lab.write("Untitled.ipynb", [edited(setup, "    replies =", f"{count_request}    replies ="), *cells])

    def sent():
        """Return the number of model requests, and the emails."""
        requests, emails = ((lab.notebooks / name).read_text().splitlines() for name in ("requests.txt", "outbox.txt"))
        return len(requests), emails

    page = window.open("Untitled.ipynb")
    card = page.chat("%%turn")
    page.run_cell("%load_ext")
    page.run_cell("%%turn")
    expect(card).to_contain_text("Ada should have an email.")
    assert sent() == (3, ["We owe you $60."])

    page.edit("%load_ext", "You handle complaints.", "You handle complaints. Be brief.")
    page.run_cell("%load_ext")
    page.run_cell("%%turn")
    expect(card).to_contain_text("try 2 of 2")
    expect(card).to_contain_text("Ada should have an email.")
    shoot(page.cell("%%turn"), "readme-edited")
    assert sent() == (6, ["We owe you $60."])

    page.run_cell("--steer")
    steered = page.chat("--steer")
    button(steered, "Continue").wait_for()
    say(steered, "only half")
    button(steered, "Continue").click()
    expect(steered).to_contain_text("Ada should have an email.")

    page.run_cell("inside_tool")
    crashed = page.chat("inside_tool")
    kill_at_the_pause(crashed)
    expect(crashed.locator(".ab-effects")).to_have_text("Really started: send_email ×1")
    shoot(crashed, "readme-crashed")
    page.run_cell("%graph")
    graph = page.cell("%graph").locator(".ab-drawing img")
    expect(graph).to_be_visible()
    shoot(graph, "readme-graph")  # the README's picture
    three_runs = (12, ["We owe you $60.", "We owe you $30.", "We owe you $60."])
    assert sent() == three_runs

    page.restart()
    page.run_all()
    expect(page.cell("inside_tool")).to_contain_text("already started")
    page.await_all()
    expect(card).to_contain_text("the recorded result", ignore_case=True)
    shoot(page.cell("%%turn"), "readme-run-all")
    assert sent() == three_runs

    # An edit changes only the `%%turn` cell's run, although Run All also runs the cells that crash.
    page.edit("%load_ext", "Be brief.", "Be kind.")
    page.run_all()
    expect(card).to_contain_text("try 3 of 3")
    page.await_all()
    assert sent() == (15, three_runs[1])


@pytest.mark.nightly
def test_binders_workspace_opens_the_same_notebook(lab, browser):
    # Binder serves the repository's root.
    (lab.notebooks / "notebooks").mkdir()
    shutil.copy(lab.notebooks / NAME, lab.notebooks / "notebooks")
    command = [sys.executable, "-m", "jupyterlab", "workspaces", "import", ROOT / "binder/workspace.json"]
    subprocess.run(command, env=lab.environment, check=True)
    with browser.new_page() as page:
        page.goto(lab.url("lab"), timeout=BROWSER_DEADLINE_MS)
        expect(page.get_by_role("heading", name="agentbook: start here")).to_be_visible()
        assert page.evaluate("jupyterapp.shell.currentWidget.context.path") == f"notebooks/{NAME}"
