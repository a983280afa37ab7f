"""The edit loop in JupyterLab: Run All after a fix, the card of a try, and a group of equal halts."""

from __future__ import annotations

import re

import nbformat
from bs4 import BeautifulSoup
from nbconvert import HTMLExporter
from playwright.sync_api import expect
from support.jupyter_lab import choose

AGENTS = """
%load_ext agentbook
from agentbook import Agent, ModelError, ScriptedModel, ToolCall, tool
book = %agentbook up --durability process

@tool(replay="unsafe")
def email(to: str):
    with open(f"{to}.mails", "a") as file:
        print("mail", file=file)
    return "sent"

async def model(request):
    last = request.messages[-1]
    if last.role == "tool":
        return f"Result: {last.output}."
    verb, _, subject = last.content.partition(" ")
    return ToolCall("email", {"to": subject}) if verb == "Mail" else ToolCall("rain", {"month": subject})
"""
ANALYST = """
@tool(read_only=True)
def rain(month: str):  # the tool to fix
    return f"{month} had {len(month) * 10} inches"

analyst = Agent("analyst", model=model, tools=[rain, email], instructions="Be brief.")
"""
BATCH = 'list(book.map(analyst, ["Check June", "Check August"], name="months")["output"])'


def press(view, name):
    view.get_by_role("button", name=name, exact=True).click()


def test_run_all_after_a_fix_shows_the_new_answers_on_the_screen_in_the_file_and_in_the_export(open_cells, lab):
    answers = {"Check May": "Result: May had 30 mm.", "Mail ada": "Result: sent.", "Check April": "April had 50 mm."}
    page = open_cells(ANALYST, "%%turn analyst\nCheck May", "%followup Mail ada", "%followup Check April", BATCH)
    page.page.set_viewport_size({"width": 1300, "height": 3000})  # JupyterLab renders only the visible cells
    page.run_all()
    expect(page.chat("Check April")).to_contain_text("April had 50 inches.")
    expect(page.cell("book.map")).to_contain_text("August had 60 inches.")

    page.edit("the tool to fix", "inches", "mm")
    page.restart()
    page.run_all()

    for cell, answer in answers.items():
        expect(page.chat(cell).locator(".ab-agent")).to_contain_text(answer)
        expect(page.saved_chat(cell)).to_contain_text(answer)
    first, follow_up = page.chat("Check May"), page.chat("Check April")
    expect(first.locator(".ab-news")).to_contain_text("Ran again because the tool rain changed.")
    expect(first.locator(".ab-news button:visible")).to_have_text(["Compare with try 1"])
    expect(follow_up.locator(".ab-named b")).to_have_text("Check April")
    expect(follow_up.locator(".ab-news")).to_be_hidden()
    follow_up.get_by_role("button", name="Menu").click()
    press(follow_up, "Compare with try 1")
    expect(follow_up.locator(".ab-compared")).to_contain_text("April had 50 inches.")
    press(follow_up, "Compare with try 1")
    expect(page.chat("Mail ada").locator(".ab-call .ab-how")).to_have_text("↺ from try 1")
    expect(page.cell("book.map")).to_contain_text("August had 60 mm.")
    notices = ".ab-ask, .ab-other-effects, .ab-wrong, [data-mime-type='application/vnd.jupyter.stderr']"
    expect(page.page.locator(notices).locator("visible=true")).to_have_count(0)
    assert (lab.notebooks / "ada.mails").read_text() == "mail\n"
    for view, title in ((page.chat("Mail ada"), "Check May"), (page.cell("book.map"), "<title>months")):
        press(view, "Menu")
        with page.page.expect_download() as download:
            press(view, "Export…")
        file = download.value.path().read_text("utf-8")
        assert title in file
        assert "inches" not in file
        expect(view).to_contain_text("Read it before you send it.")

    page.save()
    saved = nbformat.read(lab.notebooks / page.name, 4)
    outputs = [output for cell in saved.cells for output in cell.outputs]
    exported, _ = HTMLExporter(exclude_input=True).from_notebook_node(saved)
    plain = "\n".join(output.get("data", {}).get("text/plain", "") for output in outputs)
    # The batch's card shows each old answer struck out.
    html = BeautifulSoup(exported, "html.parser")
    for struck in html.select("del"):
        struck.decompose()
    for text in (re.sub(r"\[-.*?-\]", "", plain), html.get_text()):
        assert [answer for answer in (*answers.values(), "August had 60 mm.") if answer not in text] == []
        assert [stale for stale in ("inches", "Only other tries", "earlier try") if stale in text] == []
    assert [output for output in outputs if output.output_type == "error" or output.get("name") == "stderr"] == []


def test_run_all_leaves_out_the_message_of_a_deleted_cell(open_cells, shoot):
    page = open_cells(ANALYST, "%%turn analyst\nCheck May", "%followup Check June", "%followup Mail cy")
    page.page.set_viewport_size({"width": 1300, "height": 3000})
    page.run_all()
    expect(page.chat("Mail cy").locator(".ab-call")).to_contain_text("5.1")

    page.cell("Check June").locator(".jp-InputPrompt").click()
    page.command("notebook:delete-cell")
    page.run_all()

    card = page.chat("Mail cy")
    expect(card.locator(".ab-news")).to_contain_text("a message was inserted, deleted or moved")
    expect(card.locator(".ab-call")).to_contain_text("3.1")
    expect(card.locator(".ab-call .ab-how")).to_have_text("↺ from try 1")
    shoot(page.page.locator(".jp-Notebook"), "edit-loop-deleted")


def test_a_try_is_compared_runs_a_call_again_and_lists_the_effects_of_others(open_cells, lab, shoot):
    def look(name):
        assert page.violations(card) == []
        shoot(card, f"edit-loop-{name}")

    page = open_cells(ANALYST, "%%turn analyst --wait\nMail bob")
    page.page.set_viewport_size({"width": 1300, "height": 3000})
    page.run_all()
    page.await_all()
    page.edit("the tool to fix", "Be brief.", "Be <b>kind</b>.")
    page.run_all()
    card = page.chat("%%turn")
    top = card.locator(".ab-top")
    card.get_by_text("What changed").click()
    expect(card.locator(".ab-change ins:visible")).to_contain_text(["<b>kind</b>"])
    press(card, "Compare with try 1")
    expect(card.locator(".ab-compared ins")).to_contain_text(["<b>kind</b>"])
    look("compared")
    press(card, "Compare with try 1")

    card.locator(".ab-call summary").click()
    press(card, "Run it again")
    look("again")
    card.get_by_role("button", name="Run it for real").dblclick()
    expect(card.locator(".ab-news")).to_contain_text("you asked to run a call again. 2 calls were reused.")
    expect(top).to_contain_text("try 3 of 3")
    assert (lab.notebooks / "bob.mails").read_text() == "mail\n" * 2

    press(card, "Previous try")
    expect(card.locator(".ab-news")).to_contain_text("This is an earlier try.")
    expect(card.get_by_role("textbox")).to_have_count(0)
    look("earlier")
    press(card, "Show the newest")
    expect(top).to_contain_text("try 3 of 3")

    card.locator(".ab-model summary").first.click()
    card.get_by_role("tab", name="Request").wait_for()
    press(card.locator(".ab-panel"), "Edit and fork")
    card.get_by_role("textbox", name="Instructions").fill("Answer in Norwegian.")
    press(card, "Fork")
    expect(card).to_contain_text("This is an experiment.")
    press(card, "Back to the original")
    expect(top).to_contain_text("try 3 of 3")
    press(card, "Show the fork")
    card.get_by_role("tab", name="Timeline").click()
    expect(top).to_contain_text("finished")
    card.get_by_role("slider").press("ArrowLeft")
    fork = card.locator(".ab-id").text_content()
    press(card, "Fork from here")
    press(card, "Fork")
    expect(card.locator(".ab-id")).not_to_have_text(fork)

    page.edit("%%turn", "--wait\nMail bob", "\nMail eve")
    page.run_cell("%%turn")
    expect(card.locator(".ab-difference")).to_contain_text("Try 3 has already called email, with other arguments:")
    look("held")
    choose(card.get_by_role("button", name="Approve (may repeat an effect)"))
    expect(card.locator(".ab-effect")).to_contain_text(['In try 3: email(to="bob")'])
    look("effects")
    press(card, "Dismiss")
    expect(card.locator(".ab-other-effects")).to_be_hidden()


SHOP = """
from collections import UserDict
prices = UserDict(lamp=10)  # it stands for a database
orders = []

@tool(read_only=True, cache=True)
def search(item: str):
    return prices[item]

@tool(read_only=True)
def stock(item: str):
    return 3 - len(orders)

@tool(read_only=True)
def shipping(item: str):
    return "2 days"

@tool(replay="unsafe")
def order(item: str):
    orders.append(item)
    return "ordered"

async def shopping(request):
    results = [message.output for message in request.messages if message.role == "tool"]
    if not results:
        return [ToolCall(name, {"item": "lamp"}) for name in ("search", "stock", "shipping")]
    if len(results) == 3 and request.messages[0].content.startswith("Order"):
        return ToolCall("order", {"item": "lamp"})
    return f"The lamp costs {results[0]}, and {results[1]} are in stock."

shop = Agent("shop", model=shopping, tools=[search, stock, shipping, order])
"""


def test_a_recorded_card_says_what_was_checked_and_update_reads_again(open_cells, shoot):
    def look(name):
        assert page.violations(card) == []
        shoot(card, f"edit-loop-{name}")

    page = open_cells(SHOP, "%%turn shop --wait\nAsk for it", "%%turn shop --wait\nOrder it", 'prices["lamp"] = 12')
    page.page.set_viewport_size({"width": 1300, "height": 3000})
    page.run_cell("%load_ext")
    page.run_cell("async def shopping")
    card = page.chat("Ask for it")
    line = card.locator(".ab-news")
    page.run_cell("Ask for it")
    expect(card.locator(".ab-agent")).to_contain_text("costs 10")
    page.run_cell("Ask for it")
    expect(line).to_contain_text("Checked: stock and shipping returned the same. Not run again: search.")
    expect(card.locator(".ab-state")).to_contain_text("finished just now")
    look("checked")

    card = page.chat("Order it")
    page.run_cell("Order it")
    expect(card.locator(".ab-agent")).to_contain_text("costs 10, and 3 are in stock")
    page.run_cell('prices["lamp"] = 12')
    page.run_cell("Order it")
    expect(card.locator(".ab-doubts")).to_contain_text("stock now returns something else (3 → 2)")
    expect(card.locator(".ab-news button:visible")).to_have_text(["Keep this answer", "Update"])
    look("in-doubt")
    card.get_by_role("button", name="Keep this answer").dblclick()
    expect(card.locator(".ab-kept")).to_contain_text("You have kept this answer.")
    expect(card.locator(".ab-how-to")).to_be_hidden()
    look("kept")

    card.get_by_role("button", name="Update").dblclick()
    expect(card.locator(".ab-agent")).to_contain_text("costs 12, and 2 are in stock")
    expect(card.locator(".ab-news button:visible")).to_have_text(["Compare with try 1"])
    page.run_cell("Order it")
    expect(card.locator(".ab-checked")).to_contain_text("stock and shipping returned the same")
    expect(card.locator(".ab-top")).to_contain_text("try 2 of 2")
    look("updated")


def test_halted_runs_are_cancelled_in_their_card_or_together(open_cells, shoot):
    readers = """
def refuses(request):
    raise ModelError("the request is longer than the context")

reader = Agent("reader", model=ScriptedModel([refuses]))
for number in range(12):
    book.start(reader, f"question {number}")
"""
    page = open_cells(readers, "%%turn reader\nRead the log.", "book  # the dashboard")
    page.page.set_viewport_size({"width": 1300, "height": 3000})
    page.run_all()

    halted = page.chat("Read the log.")
    expect(halted.locator(".ab-ask")).to_contain_text("longer than the context")
    assert page.violations(halted) == []
    press(halted, "Menu")
    assert page.violations(halted) == []
    press(halted, "Cancel run")
    press(halted, "Cancel run permanently?")
    expect(halted.locator(".ab-top")).to_contain_text("cancelled")

    board = page.cell("the dashboard").locator(".ab-dashboard")
    expect(board.locator(".ab-ask")).to_contain_text(["12 runs of reader"])
    assert page.violations(board.locator(".ab-needs")) == []
    shoot(board.locator(".ab-needs"), "edit-loop-halts")
    press(board, "Cancel all 12")
    press(board, "Cancel all 12 permanently?")
    expect(board.locator(".ab-ask")).to_have_count(0)


REPORTER = """
async def report(request):
    if request.messages[-1].role != "tool":
        return ToolCall("rain", {"month": "May"})
    days = [f"| {day} | {request.messages[-1].output} |" for day in range(1, 16)]
    return "\\n".join(["## Rain", "| Day | Report |", "|---|---|", *days])

reporter = Agent("reporter", model=report, tools=[rain])
"""


def test_a_long_comparison_is_shown_in_full_and_leaves_room_for_the_chat(open_cells, shoot):
    page = open_cells(ANALYST, REPORTER, "%%turn reporter --wait\nCheck May")
    page.page.set_viewport_size({"width": 1300, "height": 3000})
    page.run_all()
    page.await_all()
    page.edit("the tool to fix", "inches", "mm")
    page.run_all()
    card = page.chat("%%turn")
    expect(card.locator(".ab-agent")).to_contain_text("30 mm")

    press(card, "Compare with try 1")

    expect(card.locator(".ab-compared ins")).to_contain_text(["mm"])
    for box in (card.locator(".ab-compared"), card.locator(".ab-log"), card):
        assert box.evaluate("box => box.scrollHeight - box.clientHeight") <= 1
    shoot(card, "edit-loop-long-comparison")
