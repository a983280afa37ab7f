"""The refund example in marimo: in its editor, as an app, as a script and as an export."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import textwrap
from importlib.util import find_spec
from pathlib import Path

import pytest
from playwright.sync_api import expect
from support.contrast import faint_texts
from support.documented_code import edited
from support.processes import wait_until
from support.refund_example import ANSWER, FULL_REFUND, HALF_REFUND, HELD_SETUP, payments

OPEN = "import agentbook\nimport marimo as mo\n\nbook = agentbook.open()"
AGENT = edited(HELD_SETUP, "%load_ext agentbook\n", "")
START = 'run = book.start(billing, "Please refund order 42.", conversation=True)\nrun'
CARD = ".ab-live-card"
EXPORT = ["-m", "marimo", "export", "html", "app.py", "-o", "app.html", "--force"]

# marimo puts the cell's id before each of these names, and that id depends on the cell's position.
PRIVATE_AGENT = """
from dataclasses import dataclass
from agentbook import Agent, ToolCall, tool

_requests = []
_DOLLARS = 60

@dataclass
class _Payment:
    dollars: int

def _line(payment):
    return f"order 42: ${payment.dollars}"

@tool(replay="unsafe")
def _refund(dollars: int) -> str:
    with open("bank.txt", "a") as bank:
        print(_line(_Payment(dollars)), file=bank)
    return "paid"

async def _scripted(request):
    _requests.append(request.replies)
    return GREETING if request.replies else ToolCall("_refund", {"dollars": _DOLLARS})

billing = Agent("billing", model=_scripted, tools=[_refund])
"""

NOTE_CLOSED_BOOK = """
import threading

def _note(book):
    import pathlib, time
    while repr(book) != "<Book closed>":
        time.sleep(0.1)
    pathlib.Path("closed").touch()

threading.Thread(target=_note, args=[book], daemon=True).start()
"""


def write(workspace, *cells):
    """Write `app.py`. marimo finds out by itself which names each cell reads and defines."""
    text = "import marimo\n\napp = marimo.App()\n"
    for cell in cells:
        kind = "async def" if "await " in cell else "def"
        text += f"\n\n@app.cell\n{kind} _():\n{textwrap.indent(cell.strip(), '    ')}\n    return\n"
    text += '\n\nif __name__ == "__main__":\n    app.run()\n'
    (workspace.notebooks / "app.py").write_text(text, encoding="utf-8")


def serve(workspace, command="edit", *more, theme="light"):
    settings = f'[display]\ntheme = "{theme}"\n[runtime]\nauto_instantiate = true\n[save]\nautosave = "off"\n'
    (workspace.notebooks / ".marimo.toml").write_text(settings, encoding="utf-8")
    workspace.environment["MARIMO_SERVER_SKIP_UPDATE_CHECK"] = "1"
    workspace.environment["XDG_STATE_HOME"] = str(workspace.folder / "state")
    options = ["--headless", "--host", "127.0.0.1", "--port", str(workspace.port), "--token-password", workspace.token]
    workspace.serve(["marimo", command, "app.py", *options, *more], workspace.notebooks)


def visit(workspace, new_page):
    page = new_page(viewport={"width": 1200, "height": 2200})
    page.goto(workspace.url(f"?access_token={workspace.token}"))
    return page


def execute(workspace, *command):
    done = subprocess.run(
        [sys.executable, *command],
        cwd=workspace.notebooks,
        env=workspace.environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def cell_with(page, text):
    return page.locator(".marimo-cell").filter(has=page.locator(".cm-content", has_text=text))


def rerun(page, text, code=None):
    """Run the cell that contains `text`, with new `code` if there is any, and wait until it has replaced the card."""
    old = page.locator(CARD).first.element_handle()
    editor = cell_with(page, text).locator(".cm-content").first
    editor.focus()
    if code:
        page.keyboard.press("Control+a")
        page.keyboard.insert_text(code)
    page.keyboard.press("Control+Enter")
    page.wait_for_function("card => !card.isConnected", arg=old)


def say(card, text):
    card.locator("textarea").fill(text)
    card.locator("textarea").press("Enter")


def expect_answer(card, run, text=ANSWER):
    expect(card.locator(".ab-id")).to_have_text(run)
    expect(card.get_by_text(text)).to_be_visible()


@pytest.mark.parametrize("theme", ["light", "dark"])
def test_the_card_takes_a_steer_and_a_follow_up(workspace, new_page, theme):
    (workspace.notebooks / "hold").touch()
    write(workspace, OPEN, AGENT, START, "run.timeline", "billing.graph()")
    serve(workspace, theme=theme)
    page = visit(workspace, new_page)
    card = page.locator(CARD)
    expect(card.get_by_text("find_order(42)")).to_be_visible()
    say(card, "only half")
    expect(card.locator("textarea")).to_have_value("")
    (workspace.notebooks / "hold").unlink()
    expect_answer(card, "app-billing")
    assert payments(workspace.notebooks) == [HALF_REFUND]

    shown = card.element_handle()
    card.locator("textarea").press_sequentially("a b")
    page.keyboard.press("Shift+Enter")
    page.keyboard.type("dd")
    expect(card.locator("textarea")).to_have_value("a b\ndd")
    page.keyboard.press("Enter")
    expect(card.get_by_text(ANSWER)).to_have_count(2)
    card.get_by_role("tab", name="Graph").click()
    expect(card.locator("svg").get_by_text("refund").first).to_be_visible()
    card.get_by_role("tab", name="Chat").press("Enter")
    page.keyboard.type("abx")  # marimo's commands that add and cut a cell
    expect(page.locator(".marimo-cell")).to_have_count(5)
    assert shown.evaluate("card => card.isConnected"), "a key has run the cell"
    assert not faint_texts(page.locator(".agentbook-run"))


def test_a_rerun_pays_nothing_and_an_edit_asks(workspace, new_page):
    write(workspace, OPEN, AGENT, START)
    serve(workspace)
    page = visit(workspace, new_page)
    card = page.locator(CARD)
    expect_answer(card, "app-billing")
    for cell in ("book.start", "handle refunds", "agentbook.open"):
        rerun(page, cell)
        expect_answer(card, "app-billing")
    page.reload()
    say(card, "When?")
    expect(card.get_by_text(ANSWER)).to_have_count(2)

    rerun(page, "handle refunds", edited(AGENT, "You handle refunds.", "You handle refunds politely."))
    expect_answer(card, "app-billing--try2")
    assert payments(workspace.notebooks) == [FULL_REFUND]

    rerun(page, "book.start", edited(START, "order 42", "half of order 42"))
    approve = card.get_by_role("button", name="Approve")
    expect(approve).to_be_visible()
    assert payments(workspace.notebooks) == [FULL_REFUND]
    approve.click()
    expect_answer(card, "app-billing--try3")
    assert payments(workspace.notebooks) == [FULL_REFUND, HALF_REFUND]


def test_an_answer_streams_until_it_is_stopped(workspace, new_page):
    model = 'agentbook.ScriptedModel(["Once upon a time " * 2000], stream=0.2)'
    write(workspace, OPEN, f'billing = agentbook.Agent("billing", model={model})', START)
    serve(workspace)
    card = visit(workspace, new_page).locator(CARD)
    expect(card).to_contain_text("Once upon a time Once")
    card.get_by_role("button", name="Stop").click()
    expect(card.locator(".ab-state")).not_to_have_class(re.compile("ab-tone-busy"))
    expect(card.get_by_role("button", name="Stop")).to_be_hidden()


def test_the_header_of_a_long_card_stays_in_sight(workspace, new_page):
    model = 'agentbook.ScriptedModel(["A paragraph.\\n\\n" * 60 + "The end."])'
    write(workspace, OPEN, f'billing = agentbook.Agent("billing", model={model})', START)
    serve(workspace)
    card = visit(workspace, new_page).locator(CARD)
    expect(card).to_have_class(re.compile("ab-grows"))
    card.get_by_text("The end.").scroll_into_view_if_needed()
    expect(card.locator(".ab-entries p").first).not_to_be_in_viewport()
    expect(card.get_by_role("tab", name="Timeline")).to_be_in_viewport(ratio=1)


def test_a_killed_kernel_resumes_its_run(workspace, new_page):
    (workspace.notebooks / "hold").touch()
    note_kernel = 'import os\n\nwith open("kernel", "w") as _file:\n    _file.write(str(os.getpid()))'
    write(workspace, note_kernel, OPEN, AGENT, START)
    serve(workspace)
    page = visit(workspace, new_page)
    expect(page.locator(CARD).get_by_text("find_order(42)")).to_be_visible()
    os.kill(int((workspace.notebooks / "kernel").read_text(encoding="utf-8")), signal.SIGKILL)
    (workspace.notebooks / "hold").unlink()
    page.get_by_role("button", name="Restart").first.click()
    page.get_by_role("button", name="Confirm Restart").click()
    expect_answer(page.locator(CARD), "app-billing")
    assert payments(workspace.notebooks) == [FULL_REFUND]


def test_only_an_edit_starts_a_try_although_cells_move(workspace):
    start = 'run = book.start(billing, "Refund 42.")\nprint(run.wait(), run.id)'
    again = 'print(run and book.start(billing, "Refund 42.", cell="app-billing").id)'
    write(workspace, OPEN, 'GREETING = "Done."', PRIVATE_AGENT, start, again)
    assert execute(workspace, "app.py").split() == ["Done.", "app-billing", "app-billing"]
    write(workspace, "moved = True", PRIVATE_AGENT, OPEN, 'GREETING = "Done."', start)
    execute(workspace, *EXPORT)  # its kernel compiles each cell by itself, as the editor's does
    assert execute(workspace, "app.py").split() == ["Done.", "app-billing"]
    write(workspace, OPEN, 'GREETING = "Paid."', PRIVATE_AGENT, start)
    assert execute(workspace, "app.py").split() == ["Paid.", "app-billing--try2"]
    write(workspace, OPEN, 'GREETING = "Paid."', edited(PRIVATE_AGENT, "order 42:", "order 42,"), start)
    assert execute(workspace, "app.py").split() == ["Paid.", "app-billing--try3"]
    assert payments(workspace.notebooks) == [FULL_REFUND]


def test_a_start_that_a_rerun_would_repeat_needs_a_name(workspace, new_page):
    second = 'run and book.start(billing, "Refund another order.")'
    flow = "@agentbook.workflow()\nasync def flow(context, _):\n    pass\n\nbook.start(flow)"
    button = 'mo.ui.button(label="Refund now", on_click=lambda _: book.start(billing, "Refund."))'
    write(workspace, OPEN, AGENT, START, second, flow, f"button = {button}\nbutton")
    serve(workspace)
    page = visit(workspace, new_page)
    expect(cell_with(page, "another order")).to_contain_text('cell="second"')
    expect(cell_with(page, "def flow")).to_contain_text('run_id="order-42"')
    expect_answer(page.locator(CARD), "app-billing")
    for clicks in (1, 2):
        page.get_by_role("button", name="Refund now").click()
        wait_until(lambda paid=1 + clicks: len(payments(workspace.notebooks)) == paid)


@pytest.mark.parametrize("wait", ["run.wait()", "await run"])
def test_a_cell_that_waits_for_an_approval_says_so(workspace, new_page, wait):
    write(workspace, OPEN, edited(AGENT, 'replay="unsafe"', 'replay="unsafe", approve=True'), START, wait)
    serve(workspace)
    page = visit(workspace, new_page)
    expect(cell_with(page, wait).get_by_text("agentbook approve app-billing")).to_be_visible()
    page.get_by_test_id("interrupt-button").click()
    card = page.locator(CARD)
    card.get_by_role("button", name="Approve").click()
    expect_answer(card, "app-billing")
    assert payments(workspace.notebooks) == [FULL_REFUND]


def test_the_other_views_are_live_and_a_replaced_one_is_released(workspace, new_page):
    count = """
import asyncio

async def _followers():
    return [task for task in asyncio.all_tasks() if task.get_name().startswith("view ")]

def _count(_):
    with open("followers", "w") as file:
        file.write(str(len(book.core.service.call(_followers))))

count = mo.ui.button(label="Count", on_click=_count)
count"""
    batch = 'table = book.map(Agent("greeter", model=agentbook.ScriptedModel(["Hello."])), ["a", "b"], name="greet")'
    loaded = 'run.wait()\nagentbook.load(run.export("run.jsonl"))'
    static = "table, run.wait()\nmo.vstack([book.runs(), run.calls(), run.costs(), run.graph(), book.pending()])"
    write(workspace, OPEN, AGENT, START, batch, loaded, "book  # the dashboard", static, count)
    serve(workspace)
    page = visit(workspace, new_page)
    dashboard = cell_with(page, "the dashboard")
    dashboard.locator('.ab-run[title="app-billing"]').click()
    say(dashboard.locator(CARD), "When?")
    expect(dashboard.locator(CARD).get_by_text(ANSWER)).to_have_count(2)
    box, send = (dashboard.locator(part).bounding_box() for part in ("textarea", "button:text-is('Send')"))
    assert send["x"] > box["x"] + box["width"], "the nested card lacks its styles"
    cell_with(page, "book.map").locator(".ab-run").first.click()
    expect(cell_with(page, "book.map").locator(CARD)).to_contain_text("Hello.")
    cell_with(page, "agentbook.load").get_by_role("tab", name="Timeline").click()
    expect(cell_with(page, "agentbook.load").get_by_role("slider")).to_be_visible()
    assert not faint_texts(page.locator(".agentbook-run"))

    def followers():
        result = workspace.notebooks / "followers"
        result.write_text("", encoding="utf-8")
        page.get_by_role("button", name="Count").click()
        wait_until(lambda: result.stat().st_size)
        return int(result.read_text(encoding="utf-8"))

    assert followers() == 2  # of the conversation, and of the book
    rerun(page, "book.start", "run = None")
    cell_with(page, "the dashboard").locator(".cm-content").fill("pass")
    page.keyboard.press("Control+Enter")
    wait_until(lambda: followers() == 0)


def test_each_visitor_of_an_app_has_a_conversation(workspace, new_page):
    write(workspace, OPEN, AGENT, START, NOTE_CLOSED_BOOK)
    serve(workspace, "run", "--session-ttl", "1")
    first = visit(workspace, new_page).locator(CARD)
    expect(first.get_by_text(ANSWER)).to_be_visible()
    say(first, "My secret")
    expect(first.get_by_text(ANSWER)).to_have_count(2)
    second = visit(workspace, new_page).locator(CARD)
    expect(second.get_by_text(ANSWER).first).to_be_visible()
    expect(second).not_to_contain_text("My secret")
    say(first, "Thanks")
    expect(first.get_by_text(ANSWER)).to_have_count(3)
    expect(second.get_by_text(ANSWER)).to_have_count(1)
    assert payments(workspace.notebooks) == [FULL_REFUND, FULL_REFUND]

    first.page.close()
    wait_until((workspace.notebooks / "closed").exists)
    say(second, "Still there?")
    expect(second.get_by_text(ANSWER)).to_have_count(2)


def test_an_export_shows_the_answer_and_pays_nothing_again(workspace, new_page):
    write(workspace, OPEN, AGENT, edited(START, "\nrun", "\nrun.wait()\nrun"))
    for _ in range(2):
        execute(workspace, *EXPORT)
    assert payments(workspace.notebooks) == [FULL_REFUND]

    def from_package(route):
        """Serve marimo's own files, which an export would load from the network."""
        file = Path(find_spec("marimo").origin).with_name("_static") / route.request.url.partition("/dist/")[2]
        if file.is_file():
            route.fulfill(path=file, headers={"Access-Control-Allow-Origin": "*"})
        else:
            route.abort()

    page = new_page()
    page.route(re.compile("^https:"), from_package)
    page.goto((workspace.notebooks / "app.html").as_uri())
    expect(page.locator(".agentbook-run").get_by_text(ANSWER).filter(visible=True)).to_have_count(1)
    expect(page.locator(CARD)).to_have_count(0)
