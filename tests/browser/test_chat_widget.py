"""The chat as a person meets it: steering, following up, answering, typing, hostile text, a kernel that is killed."""

from __future__ import annotations

import os
import re
import signal
from io import BytesIO
from pathlib import Path

import pytest
from nbconvert import HTMLExporter
from playwright.sync_api import expect
from pypdf import PdfReader
from support.deadlines import BROWSER_DEADLINE_MS
from support.jupyter_lab import choose
from support.processes import wait_until

HOSTILE = "<img src=x onerror=\"window.hacked='image'\"><script>window.hacked='script'</script>"

SLOW_MODULES = """() => {
  addEventListener("unhandledrejection", (event) => /anywidget/.test(event.reason) && event.preventDefault());
  const create = URL.createObjectURL;
  let left = 4;
  URL.createObjectURL = (blob) => {
    if (!(left -= 1)) URL.createObjectURL = create;
    return create(new Blob(["await new Promise((done) => setTimeout(done, 2500));", blob], { type: blob.type }));
  };
}"""
"""Delays the loaders and the scripts of the next two widgets beyond anywidget's limit of two seconds."""

AGENTS = f'''
import asyncio, os, time
from pathlib import Path
import agentbook
from agentbook import Agent, ModelReply, OutcomeUnknown, ScriptedModel, ToolCall, tool
from agentbook.durable.calls.call_previews import RequestPreview
%load_ext agentbook
book = %agentbook up --durability process
gates = Path(os.environ["GATES"])
HOSTILE = {HOSTILE!r}


async def gate(name):
    (gates / f"{{name}}-began").touch()
    while not (gates / name).exists():
        await asyncio.sleep(0.01)


@tool(replay="safe")
async def hold(gate_: str) -> str:
    """Wait until the test opens the gate."""
    await gate(gate_)
    return "held"


@tool(replay="unsafe")
async def refund(order: int, cents: int) -> str:
    """Gives money back."""
    with (gates / "refunds").open("a") as file:
        print(order, file=file)
    return "refunded"


@tool(replay="unsafe", on_unknown="halt")
async def wire(cents: int) -> str:
    """Sends money."""
    raise OutcomeUnknown("the bank did not answer")


@tool(replay="unsafe", approve=True)
async def charge(cents: int) -> str:
    """Takes money."""
    return "charged"


@tool(replay="safe")
async def choose(call: ToolCall) -> str:
    """Asks a person."""
    return await call.ask("Which address is the right one?", {{"type": "string"}})


def first(request):
    return request.messages[0].content


def heard(request):
    said = [each.content for each in request.messages if each.role == "user"]
    return "I was told: " + ", ".join(said[1:]) + "."


def ended(request):
    return str(request.messages[-1].output or request.messages[-1].error)


async def spoken(request):
    await gate(f"{{first(request)}}-begin")
    for word in ("I could not ", "confirm the **refund**, ", "so I am checking "):
        yield word
    await gate(first(request))
    yield "with the bank."


@tool(replay="safe")
async def load() -> str:
    """Prints its progress."""
    print("reading rain.csv")
    print("10%", end="\\r")
    print("90%", end="\\r")
    await gate("loading")
    return "1,461 rows"


async def thinks(request):
    RequestPreview.show("November leads in this table, and the normals agree. " * 40 + "A chart will show the gap.")
    await gate("thinking")
    yield "It is **November**."
    await gate("answering")


def looks(request):
    call = {{"id": "1", "name": "hold", "input": {{"gate_": first(request)}}}}
    return ModelReply(text="I look the order up first.", tool_calls=[call])


def scripted(*replies):
    return ScriptedModel([*replies])


holder = Agent("holder", model=scripted(looks, heard, heard, heard), tools=[hold])
speaker = Agent("speaker", model=scripted(spoken))
refunds = ToolCall("refund", {{"order": 42, "cents": 5900}})
asks = ToolCall("charge", {{"cents": 5}}), ToolCall("choose", {{}})
payer = Agent("billing", model=scripted(refunds, looks, *asks, heard), tools=[refund, hold, charge, choose])
TABLE = "From $5 to $6:\\n\\n| item | price |\\n|---|---|\\n| oolong | 590 |"
lister = Agent("lister", model=scripted(looks, TABLE, heard), tools=[hold])
wirer = Agent("wirer", model=scripted(ToolCall("wire", {{"cents": 5900}}), ended), tools=[wire])
charger = Agent("charger", model=scripted(ToolCall("charge", {{"cents": 5900}}), ended), tools=[charge])
asker = Agent("asker", model=scripted(ToolCall("choose", {{}}), ended), tools=[choose])
thinker = Agent("thinker", model=scripted(ToolCall("load", {{}}), thinks), tools=[load])
'''


class Gates:
    def __init__(self, folder):
        self.folder = Path(folder)

    def open(self, name):
        (self.folder / name).touch()

    def await_begun(self, name):
        """Wait until somebody waits for this gate."""
        wait_until(lambda: (self.folder / f"{name}-began").exists())


@pytest.fixture
def gates(lab):
    return Gates(lab.environment["GATES"])


def say(chat, text, button=None):
    chat.get_by_role("textbox", name="message to the run").fill(text)
    if button:
        chat.get_by_role("button", name=button).click()
    else:
        chat.get_by_role("textbox", name="message to the run").press("Enter")


def test_a_person_steers_and_follows_up_while_the_cell_waits_for_its_turn(open_cells, gates, shoot):
    gate = "awaiting"
    page = open_cells(f"%%turn holder --run {gate} --wait\n{gate}")
    page.run_all()
    gates.await_begun(gate)
    chat = page.chat(f"--run {gate}")
    say(chat, "be brief")
    chat.locator(".ab-said", has_text="be brief").get_by_text("will be read at the next turn").wait_for()
    say(chat, "and email me", "Follow up")
    chat.locator(".ab-said", has_text="and email me").get_by_text("will be read after").wait_for()
    say(chat, "never mind", "Follow up")
    chat.get_by_role("button", name="Withdraw “never mind”").click()
    chat.locator(".ab-said", has_text="never mind").wait_for(state="detached")
    shoot(chat, f"08-chat-steered-{gate}-light")
    gates.open(gate)
    chat.locator(".ab-top", has_text="finished").wait_for()
    chat.locator(".ab-entry", has_text="I was told: be brief, and email me.").wait_for()
    expect(chat.locator(".ab-person", has_text="be brief")).to_have_count(1)
    expect(chat.get_by_placeholder("Ask something else…")).to_be_visible()


def test_a_blocking_cell_that_delays_a_message_is_said_to_do_so(open_cells, gates, shoot):
    page = open_cells("%%turn holder --run blocked\nblocked", "book.get('blocked').wait()")
    page.run_all()
    gates.await_begun("blocked")
    chat = page.chat("--run blocked")
    chat.locator(".ab-call", has_text="hold").wait_for()
    say(chat, "be brief")
    chat.get_by_text("The kernel is busy with a cell").wait_for()
    shoot(chat, "08-chat-blocked-light")
    gates.open("blocked")
    # The message is heard when the cell has ended.
    chat.locator(".ab-agent", has_text="I was told: be brief.").wait_for()
    expect(chat.get_by_text("The kernel is busy with a cell")).to_be_hidden()


def test_text_streams_and_gives_way_to_the_recorded_answer(open_cells, gates, shoot):
    page = open_cells("%%turn speaker --run streamed --conversation\nstreamed")
    page.run_all()
    chat = page.chat("--run streamed")
    gates.await_begun("streamed-begin")
    chat.locator(".ab-top", has_text="running").wait_for()
    gates.open("streamed-begin")
    draft = chat.locator(".ab-draft")
    expect(draft).to_contain_text("I could not confirm the refund, so I am checking")
    expect(draft.locator("strong")).to_have_text("refund")
    shoot(page.cell("--run streamed"), "08-chat-streaming-light")
    gates.open("streamed")
    chat.locator(".ab-agent:not(.ab-draft)", has_text="checking with the bank.").wait_for()
    expect(draft).to_have_count(0)


def test_prints_and_reasoning_are_visible_before_their_calls_end(open_cells, gates, shoot):
    page = open_cells("%%turn thinker --run rain\nWhich month is the wettest?")
    page.run_all()
    chat = page.chat("--run rain")
    expect(chat.locator(".ab-call .ab-in-flight pre")).to_have_text("reading rain.csv\n90%")
    shoot(chat, "08-chat-printing-light")
    gates.open("loading")
    request = chat.locator(".ab-in-flight", has_text="2.0")
    expect(request.locator(".ab-caret")).to_be_in_viewport()
    expect(request.locator(".ab-thought")).to_contain_text("A chart will show the gap.")
    expect(request.locator(".ab-counting")).to_contain_text(" s")
    shoot(chat, "08-chat-thinking-light")
    gates.open("thinking")
    expect(request.locator(".ab-draft")).to_contain_text("It is November.")
    expect(request.locator(".ab-thought")).to_be_hidden()
    shoot(chat, "08-chat-thought-light")
    gates.open("answering")
    expect(chat.locator(".ab-in-flight")).to_have_count(0)


def test_keys_typed_in_the_chat_change_no_cell(open_cells, gates):
    page = open_cells("%%turn holder --run typed\ntyped", "'the last one'")
    page.run_all()
    gates.await_begun("typed")
    page.await_all()
    chat = page.chat("--run typed")
    box = chat.get_by_role("textbox", name="message to the run")
    before = page.cells.count()
    texts = page.sources()
    prompts = page.page.locator(".jp-InputPrompt").all_inner_texts()
    box.focus()
    for key in [*"a b m dd x 0 0 ", "Shift+Enter", "Control+Enter", "Enter", "Escape"]:
        page.page.keyboard.press("Space" if key == " " else key)
    # What was written was said, in whatever pieces, and is in the queue of the run.
    chat.locator(".ab-said", has_text="a b m dd x 0 0").wait_for()
    assert page.cells.count() == before
    assert page.sources() == texts
    assert page.page.locator(".jp-InputPrompt").all_inner_texts() == prompts
    assert page.page.locator(".jp-MarkdownCell, .jp-RawCell").count() == 0
    for name in ("Steer", "Follow up", "withdraw “"):
        chat.get_by_role("button", name=name).first.focus()
        for key in ("a", "b", "m", "d", "d", "x", "0", "0", "Escape"):
            page.page.keyboard.press(key)
    assert page.cells.count() == before
    assert page.page.locator(".jp-MarkdownCell, .jp-RawCell").count() == 0
    gates.open("typed")


def test_questions_approvals_and_unknown_outcomes_are_settled_in_the_chat(open_cells, shoot):
    page = open_cells(
        "%%turn asker --run asked\nhi", "%%turn charger --run charged\nhi", "%%turn wirer --run wired\nhi"
    )
    page.run_all()
    page.await_all()
    asked, charged, wired = (page.chat(f"--run {name}") for name in ("asked", "charged", "wired"))
    asked.locator(".ab-ask", has_text="Which address").wait_for()
    expect(asked.get_by_text("Which address").locator("visible=true")).to_have_count(1)
    shoot(asked, "08-chat-question-light")
    asked.get_by_role("textbox").fill("the second one")
    choose(asked.get_by_role("button", name="Answer"))
    asked.locator(".ab-agent", has_text="the second one").wait_for()
    charged.get_by_role("group", name="May charge run?").wait_for()
    shoot(charged, "08-chat-approval-light")
    choose(charged.get_by_role("button", name="Deny…"))
    charged.get_by_role("textbox", name="Reason").fill("too much")
    choose(charged.get_by_role("button", name="Deny"))
    charged.locator(".ab-agent", has_text="too much").wait_for()
    wired.get_by_text("wire may or may not have happened.").wait_for()
    shoot(wired, "08-chat-unknown-light")
    assert page.violations(wired) == []
    choose(wired.get_by_role("button", name="It happened…"))
    wired.get_by_role("textbox", name="Return value").fill("receipt 7")
    shoot(wired, "08-chat-happened")
    choose(wired.get_by_role("button", name="Record that it happened"))
    wired.locator(".ab-agent", has_text="receipt 7").wait_for()
    shoot(wired, "08-chat-resolved")


BUSY = """
async def reports(request):
    yield "It begins here.\\n\\n"
    await gate("reported")
    yield "\\n\\n".join(f"Paragraph {number}." for number in range(40))

@tool(replay="unsafe")
async def pay(order: int) -> str:
    return "paid"

paying = [ToolCall("pay", {"order": order}) for order in range(40)]
busy = Agent("busy", model=scripted(paying, asks[0], reports), tools=[pay, charge])
"""


def test_the_answer_stays_in_sight_after_an_approval_and_when_the_card_grows(open_cells, gates):
    page = open_cells(BUSY, "%%turn busy\nPay them all.")
    page.run_all()
    chat = page.chat("%%turn busy")
    chat.locator(".ab-ask").wait_for()
    chat.evaluate("(card) => card.scrollIntoView()")
    choose(chat.get_by_role("button", name="Approve"))
    expect(chat.locator(".ab-draft", has_text="It begins here.")).to_be_in_viewport()

    gates.open("reported")

    expect(chat).to_have_class(re.compile("ab-grows"))
    page.page.wait_for_function("(log) => log.scrollTop === 0", arg=chat.locator(".ab-log").element_handle())
    expect(chat.locator(".ab-entries p", has_text="It begins here.")).to_be_in_viewport()


def test_views_work_if_the_browser_takes_seconds_to_load_their_module(lab, open_notebook):
    lab.write("slow.ipynb", [AGENTS, "%%turn asker --run slow\nhi", "%timeline"])
    page = open_notebook("slow.ipynb")
    page.page.evaluate(SLOW_MODULES)
    page.run_all()
    chat = page.chat("--run slow")
    expect(chat.locator(".ab-ask")).to_contain_text("Which address")
    chat.get_by_role("textbox").fill("the second one")
    choose(chat.get_by_role("button", name="Answer"))
    expect(chat.locator(".ab-agent")).to_contain_text("the second one")
    expect(page.chat("%timeline")).to_contain_text("finished")


def tab_to(page, control, key="Tab"):
    """Go to a control by keys alone."""
    control.wait_for()
    for _ in range(30):
        if control.evaluate("(control) => control === document.activeElement"):
            return
        page.page.keyboard.press(key)
    pytest.fail(f"Tab does not come to {control}")


def test_views_say_that_their_kernel_was_killed_and_keys_alone_go_on_with_what_was_typed(open_cells, gates, shoot):
    views = ["%timeline", "%graph", "display(book)"]
    page = open_cells("%%turn payer\nrestarted", *views, "(gates / 'pid').write_text(str(os.getpid()))")
    keys = page.page.keyboard
    page.run_all()
    page.await_all()
    gates.await_begun("restarted")
    chat = page.chat("%%turn")
    box = chat.get_by_role("textbox", name="message to the run")
    page.chat("%timeline").locator(".ab-timeline tr", has_text="hold").wait_for()
    box.fill("be brief")
    os.kill(int((gates.folder / "pid").read_text()), signal.SIGKILL)
    page.page.locator(".jp-Dialog").wait_for()
    keys.press("Enter")
    page.page.locator(".jp-Dialog").wait_for(state="detached")
    for cell in ("%%turn", *views):
        expect(page.cell(cell).get_by_role("alert")).to_contain_text("The kernel was restarted.")
        expect(page.cell(cell).get_by_text("● running").locator("visible=true")).to_have_count(0)
        shoot(page.cell(cell), f"08-gone-{cell.strip('%')}")
    expect(chat.get_by_role("button", name="Steer")).to_be_disabled()
    box.press("Enter")
    expect(chat).to_contain_text("Run this cell again, then retry.")

    page.cells.first.focus()
    keys.press("Shift+Enter")
    keys.press("Control+Enter")
    chat.get_by_text("Process 2 took over and replayed 1 call.").wait_for()
    expect(box).to_have_value("be brief")
    tab_to(page, box)
    keys.press("Enter")
    expect(box).to_have_value("")
    gates.open("restarted")
    approve = chat.get_by_role("group", name="May charge").get_by_role("button", name="Approve", exact=True)
    approve.wait_for()
    expect(box).to_be_focused()
    assert page.violations(chat) == []
    tab_to(page, approve, "Shift+Tab")
    keys.press("Enter")
    expect(chat.get_by_role("textbox", name="Your answer")).to_be_focused()
    keys.type("the second\n")
    chat.locator(".ab-top", has_text="finished").wait_for()
    expect(box).to_be_focused()
    read = chat.aria_snapshot()
    said = ["finished", "refund(order=42", "took over", "the second", "I was told: be brief."]
    places = [read.index(text) for text in [*said, "message to the run"]]
    assert places == sorted(places), read
    assert (gates.folder / "refunds").read_text() == "42\n"
    shoot(chat, "08-chat-after-restart-light")


def test_what_was_said_stands_once_live_reopened_as_html_as_pdf_and_without_styles(
    open_cells, gates, lab, browser, window, shoot
):
    def once(text):
        said = ("I look the order up first.", "From $5 to $6", "oolong", "I was told: and green tea?")
        assert [" ".join(text.replace("ﬁ", "fi").split()).count(each) for each in said] == [1] * len(said), text

    gates.open("reopened")
    page = open_cells("%%turn lister\nreopened")
    page.run_all()
    chat = page.chat("%%turn")
    chat.locator(".ab-top", has_text="finished").wait_for()
    first = chat.locator(".ab-id").text_content()
    page.edit("%%turn", "lister", "lister --again")
    page.run_cell("%%turn")
    expect(chat.locator(".ab-id")).not_to_have_text(first)
    expect(chat.get_by_text("recorded result")).to_be_hidden()
    chat.get_by_placeholder("Ask something else…").wait_for()
    say(chat, "and green tea?")
    expect(page.saved_chat("%%turn").filter(has=page.page.locator(".ab-drawing"))).to_contain_text("I was told")
    # As in a front end that has none of JupyterLab's classes.
    outputs = page.cell("%%turn").locator(".jp-OutputArea")
    outputs.locator("[class*=jp-]").evaluate_all("(all) => all.forEach((each) => (each.className = ''))")
    once(outputs.inner_text())
    page.save()
    page.shut_down()
    expect(chat.get_by_role("alert")).to_contain_text("The kernel was shut down.")

    page = window.open(page.name)
    page.saved_chat("%%turn").get_by_text("Timeline", exact=True).click()
    expect(page.saved_chat("%%turn").get_by_role("row", name="hold")).to_be_visible()
    expect(page.cell("%%turn").get_by_text("widget").locator("visible=true")).to_have_count(0)
    assert page.violations(page.saved_chat("%%turn")) == []
    shoot(page.page, "08-chat-reopened-light")
    once(page.saved_chat("%%turn").locator("> .ab-talk").inner_text())

    html, _ = HTMLExporter(exclude_input=True).from_filename(str(lab.notebooks / page.name))
    with browser.new_context(offline=True) as context:
        shown = context.new_page()
        shown.set_default_timeout(BROWSER_DEADLINE_MS)
        shown.set_content(html, wait_until="domcontentloaded")
        once(shown.inner_text("body"))
        shoot(shown, "08-chat-html")
        once(" ".join(each.extract_text() for each in PdfReader(BytesIO(shown.pdf())).pages))
        shown.locator("style, script").evaluate_all("(all) => all.forEach((each) => each.remove())")
        once(shown.inner_text("body"))
        for tab, content in (("Timeline", ".ab-timeline"), ("Graph", ".ab-drawing img")):
            shown.get_by_text(tab, exact=True).click()
            expect(shown.locator(content)).to_be_visible()
        shoot(shown, "08-chat-without-styles", full_page=True)


PAYMENTS = """
paid = []


def pay(customer, cents, note=""):
    paid.append(customer)
    return f"receipt {len(paid)}"


async with book.run("payments") as run:
    await run.step("pay", pay, "ann", 5900)
"""

SECOND_PAYMENT = """
async with book.run("payments") as second:
    print(await second.step("pay", pay, "bob", 100, note="Dear Bob, " * 250 + "bye"), paid)
"""


def test_a_cell_that_ends_with_a_step_mismatch_offers_the_rulings_under_its_error(open_cells, shoot):
    page = open_cells(PAYMENTS, SECOND_PAYMENT)
    page.run_all()
    cell, card = page.cell("as second"), page.chat("as second")
    ask = card.get_by_role("group", name="pay was not started")
    ask.wait_for()
    expect(ask).to_contain_text(re.compile('receipt 1.*customer="bob".*show all 2,535 characters', re.DOTALL))
    shoot(cell, "08-chat-mismatch-light")
    assert page.violations(card) == []
    choose(ask.get_by_role("button", name="New call: execute pay"), clicks=2)
    card.get_by_role("group", name="Run the cell again").wait_for()
    shoot(cell, "08-chat-mismatch-ruled-light")
    page.run_cell("as second")
    expect(cell).to_contain_text("receipt 2 ['ann', 'bob']")
    expect(card).to_have_count(0)


ANALYST = '''
import pandas as pd

@tool(replay="safe")
def group(by: str, column: str) -> pd.DataFrame:
    """Sum a column by group."""
    print("grouping by", by)
    print("4 groups")
    return pd.DataFrame({"region": ["west", "north", "east", "south"], "revenue": [2755, 2410, 2262, 2089]})

@tool(replay="safe")
def plot() -> str:
    """Plot the revenue for the user."""
    import matplotlib.pyplot as plt
    from IPython.display import HTML
    display(HTML(HOSTILE), pd.DataFrame({"note": [HOSTILE]}))
    plt.subplots(figsize=(5, 2))[1].bar(["west", "north", "east", "south"], [2755, 2410, 2262, 2089])
    return "plotted"

usage = {"input_tokens": 412, "output_tokens": 19, "cost": 0.0007}
replies = ToolCall("group", {"by": "region", "column": "revenue"}), ToolCall("plot", {})
model = scripted(*replies, ModelReply(text="The **west** has the highest revenue: 2,755.", usage=usage))
analyst = Agent("analyst", model=model, tools=[group, plot], instructions="You analyse the sales table.")
'''


def test_call_opens_to_its_table_plot_prints_and_request(open_cells, shoot):
    page = open_cells(ANALYST, "%%turn analyst --wait\nWhich region has the highest revenue?")
    page.run_all()
    page.await_all()
    chat = page.chat("%%turn analyst")
    group, plot = chat.locator(".ab-call").first, chat.locator(".ab-call").last
    expect(chat.locator(".ab-agent + .ab-figures img")).to_have_count(1)
    expect(plot.get_by_role("cell")).to_have_count(0)
    plot.locator("summary").first.click()
    expect(plot.get_by_role("tabpanel", name="Result").get_by_role("cell")).to_have_text(HOSTILE)
    expect(page.page.locator(".jp-RenderedImage")).to_have_count(0)
    group.locator("summary").first.click()
    group.get_by_role("tab", name="Printed (2 lines)").click()
    expect(group.get_by_role("tabpanel")).to_contain_text("grouping by region")
    page.page.keyboard.press("Home")
    expect(group.get_by_role("cell", name="2755")).to_be_visible()
    request = chat.locator(".ab-model", has_text="412 → 19 tokens")
    request.locator("summary").first.click()
    expect(request.get_by_role("tabpanel")).to_contain_text("You analyse the sales table.")
    assert page.page.evaluate("window.hacked") is None
    assert page.violations(chat) == []
