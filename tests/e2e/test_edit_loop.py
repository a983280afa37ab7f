"""The edit loop in JupyterLab: a changed agent, tries, a halted card, and a group of equal halts."""

from __future__ import annotations

from playwright.sync_api import expect

AGENTS = """
%load_ext agentbook
from agentbook import Agent, ModelError, ScriptedModel
book = %agentbook up --durability process

def analyst_with(instructions, answer):
    return Agent("analyst", model=ScriptedModel([answer]), instructions=instructions)

def refuses(request):
    raise ModelError("the request is longer than the context")

analyst = analyst_with("You analyse the sales table. Be brief.", "The north.")
reader = Agent("reader", model=ScriptedModel([refuses]))
for number in range(12):
    book.start(reader, f"question {number}")
"""
QUESTION, EDIT = "Which region has the highest revenue?", "Group <b>before</b> you compare."


def test_a_changed_agent_is_tried_again_and_halts_are_left(open_cells, shoot):
    edit = f"analyst = analyst_with('You analyse the sales table. {EDIT}', 'The west.')"
    page = open_cells(
        f"%%turn analyst --wait\n{QUESTION}", edit, "%%turn reader\nRead the log.", "book  # the dashboard"
    )

    def press(view, name):
        view.get_by_role("button", name=name, exact=True).click()

    def look(view, name):
        assert page.violations(view) == []
        shoot(view, f"edit-loop-{name}")

    page.page.set_viewport_size({"width": 1300, "height": 3000})  # JupyterLab renders only the visible cells
    page.run_all()
    page.await_all()
    page.run_cell(QUESTION)
    card = page.chat(QUESTION)
    expect(card.locator(".ab-change ins")).to_contain_text(["<b>before</b>"])
    press(card, "New run")
    expect(card).to_contain_text("try 2 of 2")
    expect(card).to_contain_text("The west.")
    press(card, "Previous try")
    expect(card).to_contain_text("The north.")
    press(card, "Compare tries")
    expect(card.locator(".ab-compared ins")).to_contain_text(["<b>before</b>", "west"])
    look(card, "tries")

    halted = page.chat("Read the log.")
    press(halted, "New run")
    expect(halted).to_contain_text("try 2 of 2")
    expect(halted.locator(".ab-ask")).to_contain_text("longer than the context")
    look(halted, "halted")
    press(halted, "Cancel run")
    expect(halted.locator(".ab-top")).to_contain_text("cancelled")

    board = page.cell("the dashboard").locator(".ab-dashboard")
    expect(board.locator(".ab-ask")).to_contain_text(["12 runs of reader"])
    look(board.locator(".ab-needs"), "halts")
    press(board, "Cancel all 12")
    press(board, "Cancel all 12 permanently?")
    expect(board.locator(".ab-ask")).to_have_count(0)
