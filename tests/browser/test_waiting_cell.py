"""A cell that waits for an approval in JupyterLab, and what a reader sees of it without the live card."""

import re

import pytest
from playwright.sync_api import expect
from support.deadlines import BROWSER_DEADLINE_MS
from support.jupyter_lab import NotebookPage, choose

AGENTS = '''
%load_ext agentbook
from agentbook import Agent, ScriptedModel, ToolCall, tool
book = %agentbook up

@tool(replay="unsafe", approve=True)
def refund(order: int) -> str:
    """Pay money back."""
    return "paid"

billing = Agent("billing", model=ScriptedModel([ToolCall("refund", {"order": 42}), "Refunded."]), tools=[refund])
'''

HELD = '''
import os, time

@tool(read_only=True)
def find_order() -> int:
    """Find the order."""
    while not os.path.exists("found"):
        time.sleep(0.1)
    return 42

replies = [ToolCall("find_order", {}), ToolCall("refund", {"order": 42}), "Refunded."]
billing = Agent("billing", model=ScriptedModel(replies), tools=[find_order, refund])
'''

BLOCKING = "run = book.start(billing, 'Refund.')\ndisplay(run)\nprint('bet' + 'ween')\nrun.wait();"

SHOP = '''
import asyncio, os

@tool(replay="unsafe")
def charge(dollars: int) -> str:
    """Charge the card."""
    with open("bank.txt", "a") as bank:
        print(dollars, file=bank)
    return "paid"

async def model(request):
    while not os.path.exists("replied"):
        await asyncio.sleep(0.1)
    last = request.messages[-1]
    return "Charged." if last.role == "tool" else ToolCall("charge", {"dollars": int(last.content.split()[1])})

shop = Agent("shop", model=model, tools=[charge])
'''

HOLD_SCRIPTS = """() => {
  const held = new Promise((resolve) => (window.releaseScripts = resolve));
  const Real = DecompressionStream;
  window.DecompressionStream = function (format) {
    const { writable, readable } = new Real(format);
    return { writable, readable: readable.pipeThrough(new TransformStream({ start: () => held })) };
  };
}"""


def approve(page, cell):
    choose(page.chat(cell).get_by_role("button", name="Approve", exact=True))
    expect(page.chat(cell).locator(".ab-state")).to_contain_text("finished")


def test_a_waiting_cell_gets_its_approval_and_is_saved_with_one_card(lab, window, shoot):
    lab.write("waiting.ipynb", [AGENTS, "%%turn billing --wait\nRefund.", BLOCKING])
    page = window.open("waiting.ipynb")
    page.run_all()
    approve(page, "%%turn")
    # No click reaches a kernel that blocks, except through the input channel.
    expect(page.cell("run = ").locator(".jp-Stdin")).to_be_visible()
    shoot(page.page, "waiting-prompt")
    approve(page, "run = ")
    page.await_all()
    expect(page.page.locator(".agentbook-chat:visible")).to_have_count(2)
    shoot(page.page, "waiting-live")

    page.save()
    page.shut_down()
    page.page.goto(lab.url("lab/workspaces/reopened/tree/waiting.ipynb"))
    for cell in ("%%turn", "run = "):
        expect(page.saved_chat(cell)).to_contain_text("Refunded.")
    expect(page.page.locator(".agentbook-chat:visible")).to_have_count(2)
    expect(page.page.get_by_text("between")).to_be_visible()
    expect(page.page.get_by_text("Loading widget").locator("visible=true")).to_have_count(0)
    shoot(page.page, "waiting-saved")
    page.await_kernel()


def expect_card_after(action, card):
    card.evaluate("(node) => (node.dataset.discarded = true)")
    action()
    expect(card.and_(card.page.locator(":not([data-discarded])"))).to_be_visible()


@pytest.mark.rule("a-waiting-cell-shows-its-card")
def test_a_waiting_cell_keeps_its_card_until_a_correction_or_a_deletion_pauses_its_run(lab, open_cells, shoot):
    blocking = "book.start(billing, 'Refund.', run_id='blocking').wait()"
    page = open_cells(SHOP, "%%turn shop --wait\nCharge 60 dollars.", "%followup --wait Charge 5 more.", blocking)
    page.run_all()
    card = page.chat("%%turn")
    expect_card_after(lambda: page.run_cell("%%turn"), card)
    page.edit("%%turn", "60", "30")
    expect_card_after(lambda: page.command("notebook:clear-all-cell-outputs"), card)
    page.edit("%%turn", "30", "60")
    expect_card_after(page.run_all, card)
    expect(card.locator(".ab-state")).to_contain_text("running")

    page.edit("%%turn", "60", "30")
    page.run_cell("%%turn")
    expect(card).to_have_text([re.compile("try 2 of 2")])
    expect(page.cell("%followup")).to_contain_text("Not run, because you edited")
    shoot(page.page, "waiting-corrected")

    page.command("notebook:delete-cell")
    page.await_kernel()
    (lab.notebooks / "replied").touch()

    # The blocking cell is queued twice, so the input box of its first execution is lost.
    page.page.evaluate("jupyterapp.shell.currentWidget.content.activeCellIndex = 3")
    page.page.evaluate("[1, 2].forEach(() => jupyterapp.commands.execute('notebook:run-cell'))")
    choose(page.chat("blocking").get_by_role("button", name="Approve", exact=True))
    expect(page.cell("blocking")).to_contain_text("'Refunded.'")
    assert not (lab.notebooks / "bank.txt").exists()


def test_a_card_whose_script_loads_after_a_restart_says_so_and_can_be_cleared(lab, window):
    lab.write("late.ipynb", [AGENTS, "%%turn billing --wait\nRefund.", "6 * 7"])
    page = window.open("late.ipynb")
    page.page.evaluate(HOLD_SCRIPTS)
    page.run_all()
    expect(page.saved_chat("%%turn").locator(".ab-ask")).to_contain_text("May refund run?")
    page.restart()
    page.page.evaluate("releaseScripts()")
    expect(page.chat("%%turn")).to_contain_text("The kernel was restarted.")

    page.command("notebook:clear-all-cell-outputs")
    page.run_cell("6 * 7")
    expect(page.cell("6 * 7")).to_contain_text("42")
    assert page.page.evaluate("jupyterapp.shell.currentWidget.model.cells.get(1).outputs.length") == 0


@pytest.mark.nightly
def test_without_its_script_a_card_shows_the_work_and_says_why(lab, browser, shoot):
    lab.write("no-script.ipynb", [AGENTS, HELD, "%%turn billing --wait\nRefund."])
    with browser.new_context() as context:
        context.set_default_timeout(BROWSER_DEADLINE_MS)
        context.route("**/lab/extensions/anywidget/**", lambda route: route.abort())
        page = NotebookPage(context.new_page(), lab, "no-script.ipynb")
        page.run_all()
        expect(page.saved_chat("%%turn").locator(".ab-call")).to_contain_text("find_order")
        shoot(page.page, "waiting-no-script-working")
        (lab.notebooks / "found").touch()
        expect(page.saved_chat("%%turn").locator(".ab-ask")).to_contain_text("May refund run?")
        prompt = page.cell("%%turn").locator(".jp-Stdin input")
        prompt.fill("y")
        shoot(page.page, "waiting-no-script-asking")
        prompt.press("Enter")
        expect(page.saved_chat("%%turn")).to_contain_text("Refunded.")
        expect(page.page.get_by_text("script did not load")).to_be_visible()
        expect(page.saved_chat("%%turn")).to_be_visible()
        shoot(page.page, "waiting-no-script")
