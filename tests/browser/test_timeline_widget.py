"""The timeline as a person meets it: the stop button, the slider, hostile text, keys."""

from __future__ import annotations

from pathlib import Path

import pytest
from playwright.sync_api import expect
from support.processes import wait_until

HOSTILE = "<img src=x onerror=\"window.hacked='image'\"><script>window.hacked='script'</script>"

AGENTS = f'''
import asyncio, os
from pathlib import Path
from agentbook import Agent, ScriptedModel, ToolCall, tool
%load_ext agentbook
book = %agentbook up --durability process
gates = Path(os.environ["GATES"])
HOSTILE = {HOSTILE!r}


@tool(replay="safe")
async def hold(gate: str) -> str:
    """Wait until the test opens the gate."""
    (gates / f"{{gate}}-began").touch()
    while not (gates / gate).exists():
        await asyncio.sleep(0.01)
    return "held"


@tool(replay="unsafe")
async def repeat(text: str) -> str:
    """Say it back, as an error."""
    raise ValueError(text)


@tool(state_only=True)
def add(lines: str) -> str:
    """Add some notes."""
    ToolCall.state["notes"] += lines.split()
    return "added"


def said(request):
    return request.messages[0].content


holder = Agent("holder", model=ScriptedModel([lambda r: ToolCall("hold", {{"gate": said(r)}}), "done"]), tools=[hold])
echo = Agent("echo", model=ScriptedModel([ToolCall("repeat", {{"text": HOSTILE}}), HOSTILE]), tools=[repeat])
clerk = Agent("clerk", model=ScriptedModel([ToolCall("add", {{"lines": "b\\nc"}}), "done"]), tools=[add])
'''


class Gates:
    def __init__(self, folder):
        self.folder = Path(folder)

    def open(self, name):
        (self.folder / name).touch()

    def await_tool(self, name):
        """Wait until the tool has begun that waits for this gate."""
        wait_until(lambda: (self.folder / f"{name}-began").exists())


@pytest.fixture
def gates(lab):
    return Gates(lab.environment["GATES"])


@pytest.mark.parametrize(
    ("gate", "cell", "notice"),
    [
        ("button-turn", "%%turn holder --run {0} --wait\n{0}", "Paused run {0} "),
        ("button-call", "book.start(holder, '{0}', run_id='{0}').wait()", "Only the wait for run {0} has"),
    ],
)
def test_the_stop_button_pauses_a_turn_and_only_frees_another_wait(open_cells, gates, gate, cell, notice):
    page = open_cells(cell.format(gate), f"answer = await book.get('{gate}')\nprint('the answer is', answer)")
    page.run_all()
    gates.await_tool(gate)
    waiting = page.cells.nth(1)
    page.interrupt_cell(waiting)
    waiting.get_by_text(notice.format(gate)).wait_for()
    if gate == "button-turn":
        card = page.chat(gate)
        expect(card.get_by_placeholder("Stop this answer")).to_be_visible()
        card.get_by_role("button", name="Continue").click()
        expect(card.get_by_placeholder("Steer the agent")).to_be_visible()
    gates.open(gate)
    page.run_cell("answer =")
    page.page.get_by_text("the answer is done").wait_for()


def test_the_table_follows_the_run_and_the_slider_goes_back(open_cells, gates, shoot):
    page = open_cells("%%turn holder --run alone --timeline\nalone")
    page.run_all()
    card = page.chat("alone")
    row = card.locator(".ab-timeline tr", has_text="hold(")
    expect(row).to_contain_text("running")
    row.click()
    expect(card.locator(".ab-drawer")).to_contain_text("alone")
    gates.open("alone")
    expect(row).to_contain_text("● ran")
    card.get_by_role("slider").fill("3")
    expect(row).to_contain_text("runs again")
    expect(card.get_by_role("region", name="State")).to_be_hidden()
    assert page.violations(card) == []
    shoot(card, "02-slider-light")
    card.get_by_role("slider").press("ArrowRight")
    expect(row).to_contain_text("from the journal")
    card.get_by_role("button", name="Fork from here").click()
    expect(card.locator(".ab-drawer").get_by_role("textbox")).to_have_value("held")


def test_the_chat_says_what_a_call_changed_and_the_slider_shows_the_state(open_cells):
    page = open_cells("book.start(clerk, 'go', state={'notes': ['a']})")
    page.run_all()
    card = page.chat("book.start(clerk")
    expect(card.locator(".ab-top")).to_contain_text("finished")
    card.locator(".ab-call summary").click()
    expect(card.locator(".ab-state-line")).to_be_visible()
    expect(card.locator(".ab-state-line")).to_have_text("changed notes 1 → 3 items")
    assert card.locator(".ab-lead pre").inner_text() == "b\nc"
    card.get_by_role("tab", name="Timeline").click()
    state = card.get_by_role("region", name="State")
    expect(state).to_contain_text('run.state["notes"]')
    card.get_by_role("slider").fill("3")
    expect(state.get_by_role("cell", name="1 item", exact=True)).to_be_visible()
    card.get_by_role("slider").press("ArrowRight")
    expect(state.locator(".ab-touched")).to_contain_text("changed 1 → 3 items")
    expect(state).to_contain_text('run.state_at("1.1")["notes"]')
    assert page.violations(card) == []


def test_an_exported_run_has_the_slider(open_cells, gates, shoot):
    gates.open("file")
    load = "import agentbook\nagentbook.load(book.get('file').export('run.jsonl'))"
    page = open_cells("%%turn holder --run file --wait\nfile", load)
    page.run_all()
    view = page.cell("agentbook.load").locator(".ab-read-only")
    expect(view.locator(".ab-agent")).to_contain_text("done")
    view.get_by_role("tab", name="Timeline").click()
    row = view.locator(".ab-timeline tr", has_text="hold(")
    row.click()
    expect(view.locator(".ab-drawer")).to_contain_text("hold")
    view.get_by_role("slider").fill("3")
    expect(row).to_contain_text("runs again")
    expect(view.get_by_role("button", name="fork")).to_have_count(0)
    shoot(view, "02-exported-light")


def test_hostile_text_of_a_model_and_a_tool_is_text(open_cells, shoot):
    others = "book.get('hostile').timeline", "book.get('hostile').chat", "%graph hostile", "%journal hostile"
    page = open_cells("%%turn echo --run hostile --timeline --wait\nhi", *others)
    page.run_all()
    page.await_all()
    widget = page.chat("--run hostile")
    widget.locator(".ab-timeline tr", has_text="repeat").click()
    widget.locator(".ab-drawer", has_text="onerror").first.wait_for()
    page.chat("%graph hostile").locator("svg").first.wait_for()
    shoot(widget, "02-hostile-light")
    widget.get_by_role("tab", name="Chat").click()
    expect(widget.locator(".ab-agent .ab-md")).to_have_text(HOSTILE)
    assert page.page.evaluate("window.hacked") is None
    assert page.page.locator(".agentbook-run :is([src=x], [onerror]), .agentbook-run script").count() == 0


def test_keys_typed_in_the_widget_do_not_reach_the_notebook(open_cells, gates):
    gates.open("keys")
    page = open_cells("%%turn holder --run keys --timeline --wait\nkeys", "'the last one'")
    page.run_all()
    page.await_all()
    before = page.cells.count()
    texts = page.sources()
    page.chat("--run keys").locator(".ab-timeline button").first.focus()
    for key in ("a", "b", "m", "d", "d", "x", "y", "ArrowDown", "Escape"):
        page.page.keyboard.press(key)
    assert page.cells.count() == before
    assert page.sources() == texts
    assert page.page.locator(".jp-MarkdownCell, .jp-RawCell").count() == 0
    assert page.page.evaluate("document.activeElement.dataset.position") == "1.1"
