"""The edit loop in JupyterLab: a changed agent, tries, a halted card, and a group of equal halts."""

from __future__ import annotations

from playwright.sync_api import expect

AGENTS = """
%load_ext agentbook
from agentbook import Agent, ModelError, ScriptedModel, ToolCall, tool
book = %agentbook up --durability process

@tool(replay="unsafe")
def email(to: str):
    return "sent"

def analyst_with(instructions, answer):
    model = ScriptedModel([ToolCall("email", {"to": "ada"}), answer])
    return Agent("analyst", model=model, tools=[email], instructions=instructions)

def refuses(request):
    raise ModelError("the request is longer than the context")

analyst = analyst_with("You analyse the sales table. Be brief.", "The north.")
reader = Agent("reader", model=ScriptedModel([refuses]))
for number in range(12):
    book.start(reader, f"question {number}")
"""
QUESTION, EDIT = "Which region has the highest revenue?", "Group <b>before</b> you compare."


def test_a_changed_agent_is_tried_again_and_halts_are_left(open_cells, shoot):
    edit = f"analyst = analyst_with('You analyse the sales table. {EDIT}', 'The **west**.')"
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
    look(card, "changed")
    press(card, "Fork and compare")
    expect(card).to_contain_text("try 2 of 2")
    expect(card.locator(".ab-compared .ab-md")).to_have_text(["The north.", "The west."])
    expect(card.locator(".ab-compared ins")).to_contain_text(["<b>before</b>"])
    look(card, "tries")
    press(card, "Back to the original")
    press(card, "New run (may call email again)")
    expect(card).to_contain_text("try 3 of 3")
    expect(card.locator(".ab-top")).to_contain_text("finished")
    card.locator(".ab-model summary").first.click()
    card.get_by_role("tab", name="Request").wait_for()
    press(card.locator(".ab-panel"), "Edit and fork")
    card.get_by_role("textbox", name="Instructions").fill("Answer in Norwegian.")
    look(card, "instructions")
    press(card, "Fork")
    expect(card).to_contain_text("try 4 of 4")
    card.get_by_role("tab", name="Timeline").click()
    expect(card.locator(".ab-top")).to_contain_text("finished")
    card.get_by_role("slider").press("ArrowLeft")
    press(card, "Fork from here")
    press(card, "Fork")
    expect(card).to_contain_text("try 5 of 5")

    halted = page.chat("Read the log.")
    press(halted, "New run")
    expect(halted).to_contain_text("try 2 of 2")
    expect(halted.locator(".ab-ask")).to_contain_text("longer than the context")
    look(halted, "halted")
    press(halted, "Cancel run")
    press(halted, "Cancel run permanently?")
    expect(halted.locator(".ab-top")).to_contain_text("cancelled")

    board = page.cell("the dashboard").locator(".ab-dashboard")
    expect(board.locator(".ab-ask")).to_contain_text(["12 runs of reader"])
    look(board.locator(".ab-needs"), "halts")
    press(board, "Cancel all 12")
    press(board, "Cancel all 12 permanently?")
    expect(board.locator(".ab-ask")).to_have_count(0)
