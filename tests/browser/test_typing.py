"""What the user types stays in its field, whatever the run, the notebook or the browser does meanwhile."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest
from playwright.sync_api import expect
from pydantic import AwareDatetime
from support.deadlines import DEADLINE
from support.jupyter_lab import choose
from support.processes import wait_until

from agentbook import Agent, ScriptedModel, ToolCall, tool, workflow

AGENTS = """
import asyncio, os
from pathlib import Path
from agentbook import Agent, ScriptedModel, ToolCall, tool
%load_ext agentbook
book = %agentbook up --durability process

@tool(replay="safe")
async def look_up() -> str:
    while not Path(os.environ["GATES"], "found").exists():
        await asyncio.sleep(0.01)
    return "found"

@tool(replay="unsafe", approve=True)
def pay(cents: int) -> str:
    return f"Paid {cents}."

replies = [ToolCall("look_up", {}), ToolCall("pay", {"cents": 6000}), lambda request: request.messages[-1].output]
desk = Agent("desk", model=ScriptedModel(replies), tools=[look_up, pay])
"""


def button(within, name):
    return within.get_by_role("button", name=name, exact=True)


def edit_cents(ask, text):
    """Replace the amount of an approval, and return its field."""
    choose(button(ask, "More"))
    choose(button(ask, "Edit arguments…"))
    cents = ask.get_by_label("cents", exact=True)
    cents.fill(text)
    return cents


def test_keys_in_a_field_edit_only_that_field_in_jupyterlab(open_cells, lab, shoot):
    notebook = open_cells("run = book.start(desk, 'Pay.')\ndisplay(run)\nrun.wait();  # 50")
    keys = notebook.page.keyboard
    notebook.cell("run = ").locator(".cm-content").click()
    keys.press("Control+End")
    keys.type("0")
    sources = notebook.sources()
    notebook.run_all()
    chat = notebook.chat("run = ")
    box = chat.get_by_label("message to the run")
    box.click()
    keys.type("one two")
    for pressed, text in [
        ("Control+a Delete", ""),
        ("Control+z", "one two"),
        ("Control+Shift+z", ""),
        ("Control+z Control+End Control+Backspace", "one "),
        ("Home Control+Shift+ArrowRight Control+x End Control+v", " one"),
        ("Control+Shift+Minus Control+Home Delete End", "one"),
    ]:
        for key in pressed.split():
            keys.press(key)
        expect(box).to_have_value(text)
    assert notebook.sources() == sources
    keys.press("Control+s")
    saved = lab.notebooks / notebook.name
    wait_until(lambda: "# 500" in saved.read_text())

    # The waiting cell also asks in an input box, which JupyterLab focuses.
    Path(lab.environment["GATES"], "found").touch()
    prompt = notebook.cell("run = ").locator(".jp-Stdin-input")
    prompt.wait_for(state="attached")
    expect(button(chat, "Approve")).to_be_enabled()
    keys.type(" more")
    expect(box).to_have_value("one more")
    shoot(notebook.cell("run = "), "typing-while-a-cell-asks")

    cents = edit_cents(chat, "1")
    keys.type("2")
    keys.press("Control+Backspace")
    keys.press("Control+z")
    expect(cents).to_have_value("12")
    choose(button(chat, "Approve with these arguments"))
    expect(chat.locator(".ab-agent")).to_contain_text("Paid 12.")
    assert notebook.sources() == sources


@pytest.mark.parametrize("screen", ["runs/bills", "pending"])
def test_an_edit_outlasts_the_other_approvals_and_a_reload(served, visit, shoot, screen):
    paid = []

    @tool(replay="unsafe", approve=True)
    def pay(to: str, cents: int) -> str:
        paid.append((to, cents))
        return "paid"

    calls = [ToolCall("pay", {"to": name, "cents": 6000}) for name in ("ann", "bob", "cy")]
    run = served.book.start(Agent("payer", model=ScriptedModel([calls, "Done."]), tools=[pay]), "Pay.", run_id="bills")
    page = visit(f"{served.page}#/{screen}?token={served.token}")
    ann, bob, cy = (page.locator(".ab-ask", has_text=name) for name in ("ann", "bob", "cy"))
    cents = edit_cents(ann, "1")
    choose(button(bob, "Deny…"))
    page.keyboard.type("not him\n")
    expect(bob).to_have_count(0)
    expect(cents).to_have_value("1")

    choose(button(cy, "Deny…"))
    page.keyboard.type("too much")
    cents.press("Home")
    [other] = [item for item in run.pending(DEADLINE) if item.arguments["to"] == "cy"]
    run.deny(other.subject)
    expect(cy).to_contain_text("not waiting for this answer")
    expect(cy.get_by_label("Reason")).to_have_value("too much")
    page.keyboard.type("2")
    expect(cents).to_have_value("21")
    shoot(page, f"typing-{screen.partition('/')[0]}")
    choose(button(cy, "Discard"))
    expect(cy).to_have_count(0)

    page.reload()
    expect(cents).to_have_value("21")
    expect(button(page, "Approve")).to_have_count(0)
    choose(button(ann, "Approve with these arguments"))
    assert (run.wait(), paid) == ("Done.", [("ann", 21)])
    expect(page.locator(".ab-ask")).to_have_count(0)


def test_a_message_outlasts_an_approval_and_a_reload_until_it_is_sent(served, visit, shoot):
    found = threading.Event()

    @tool(replay="safe")
    def look_up() -> str:
        found.wait(DEADLINE)
        return "found"

    @tool(replay="unsafe", approve=True)
    def pay(cents: int) -> str:
        return "paid"

    model = ScriptedModel([ToolCall("look_up", {}), ToolCall("pay", {"cents": 6000}), "Done."])
    for name in ("mine", "other"):
        served.book.start(Agent("desk", model=model, tools=[look_up, pay]), "Pay.", run_id=name)
    ada, eve = (served.issue(name, "talk") for name in ("ada", "eve"))
    page = visit(f"{served.page}#/runs/mine?token={ada}")
    box = page.get_by_label("message to the run")
    box.click()
    found.set()
    expect(button(page, "Approve")).to_be_enabled()
    expect(box).to_be_focused()
    page.keyboard.type("wait a")
    page.keyboard.press("Shift+Enter")
    page.keyboard.type("moment")

    page.reload()
    expect(box).to_have_value("wait a\nmoment")
    shoot(page, "typing-reloaded")
    for run, token, text in [("other", ada, ""), ("mine", eve, ""), ("mine", ada, "wait a\nmoment")]:
        page.goto(f"{served.page}#/runs/{run}?token={token}")
        expect(page.locator(".ab-id")).to_have_text(run)
        expect(page.locator("#caller")).to_contain_text("ada" if token == ada else "eve")
        expect(box).to_have_value(text)
    button(page, "Steer").click()
    expect(box).to_have_value("")
    expect(box).to_be_focused()
    assert "moment" not in page.evaluate("JSON.stringify(sessionStorage)")

    page.keyboard.type("private")
    button(page, "Sign out").click()
    assert "private" not in page.evaluate("JSON.stringify(sessionStorage)")

    for blocking in (
        "Storage.prototype.setItem = () => { throw new DOMException('full', 'QuotaExceededError'); }",
        "Object.defineProperty(window, 'sessionStorage', { get() { throw new DOMException('no', 'SecurityError'); } })",
    ):
        page.add_init_script(blocking)
        page.goto("about:blank")
        page.goto(f"{served.page}#/runs/other?token={ada}")
        choose(button(page, "More"))
        box.fill(blocking[:6])
        box.press("Enter")
        expect(page.locator(".ab-said").last).to_contain_text(blocking[:6])


def test_an_answer_that_its_type_refuses_stays_in_its_box_with_the_reason(served, visit):
    @workflow()
    async def deliver(run, _):
        return await run.ask("at", "When?", AwareDatetime)

    run = served.book.start(deliver, run_id="parcel")
    page = visit(f"{served.page}#/runs/parcel?token={served.token}")
    box = page.get_by_label("Your answer: a date and time")
    box.fill("2027-03-01 14:30")
    choose(button(page, "Answer"))
    expect(page.locator(".ab-ask")).to_contain_text("was refused: Input should have timezone info.")
    expect(box).to_have_value("2027-03-01 14:30")
    reason = page.locator(".ab-ask").get_by_text("should have timezone info").filter(visible=True)
    expect(reason).to_have_count(1)
    page.reload()
    expect(reason).to_contain_text("was refused")
    box.fill("2027-03-01 14:30Z")
    choose(button(page, "Answer"))
    assert run.wait().isoformat() == "2027-03-01T14:30:00+00:00"
