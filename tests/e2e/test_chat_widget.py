"""The chat as a person meets it: steering, following up, answering, typing, hostile text, a kernel that is killed."""

from __future__ import annotations

from pathlib import Path

import pytest
from playwright.sync_api import expect
from processes import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(150)]

HOSTILE = "<img src=x onerror=\"window.hacked='image'\"><script>window.hacked='script'</script>"

AGENTS = f'''
import asyncio, os, time
from pathlib import Path
import agentbook
from agentbook import Agent, ModelReply, OutcomeUnknown, ScriptedModel, ToolCall, tool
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
    for word in ("I could not ", "confirm the refund, ", "so I am checking "):
        yield word
    await gate(first(request))
    yield "with the bank."


def looks(request):
    call = {{"id": "1", "name": "hold", "input": {{"gate_": first(request)}}}}
    return ModelReply(text="I look the order up first.", tool_calls=[call])


def scripted(*replies):
    return ScriptedModel([*replies])


holder = Agent("holder", model=scripted(looks, heard, heard, heard), tools=[hold])
speaker = Agent("speaker", model=scripted(spoken))
refunds = ToolCall("refund", {{"order": 42, "cents": 5900}})
payer = Agent("billing", model=scripted(refunds, looks, heard), tools=[refund, hold])
wirer = Agent("wirer", model=scripted(ToolCall("wire", {{"cents": 5900}}), ended), tools=[wire])
charger = Agent("charger", model=scripted(ToolCall("charge", {{"cents": 5900}}), ended), tools=[charge])
asker = Agent("asker", model=scripted(ToolCall("choose", {{}}), ended), tools=[choose])
echo = Agent("echo", model=scripted(HOSTILE))
'''


class Gates:
    def __init__(self, folder):
        self.folder = Path(folder)

    def open(self, name):
        (self.folder / name).touch()

    def await_begun(self, name):
        """Wait until somebody waits for this gate."""
        wait_until(lambda: (self.folder / f"{name}-began").exists(), 30)


@pytest.fixture
def gates(lab):
    return Gates(lab.environment["GATES"])


@pytest.fixture
def open_cells(open_cells):
    """The same, in the light theme: what a test chose before stays."""

    def opened(*cells):
        page = open_cells(*cells)
        page.theme("Light")
        return page

    return opened


def say(chat, text, button=None):
    chat.get_by_role("textbox", name="message to run").fill(text)
    if button:
        chat.get_by_role("button", name=button).click()
    else:
        chat.get_by_role("textbox", name="message to run").press("Enter")


@pytest.mark.parametrize(("gate", "more"), [("returned", ""), ("awaiting", "--wait")])
def test_a_person_steers_and_follows_up_while_a_turn_runs(open_cells, gates, shoot, gate, more):
    page = open_cells(f"%%turn holder --run {gate} {more}\n{gate}")
    page.run_all()
    gates.await_begun(gate)
    chat = page.chat(f"--run {gate}")
    say(chat, "be brief")
    chat.locator(".ab-said", has_text="be brief").get_by_text("waiting · the next model call reads it").wait_for()
    say(chat, "and email me", "Follow up")
    chat.locator(".ab-said", has_text="and email me").get_by_text("it begins a turn after").wait_for()
    say(chat, "never mind", "Follow up")
    chat.get_by_role("button", name="withdraw “never mind”").click()
    chat.locator(".ab-said", has_text="never mind").get_by_text("withdrawn: nobody reads it").wait_for()
    shoot(chat, f"08-chat-steered-{gate}-light")
    gates.open(gate)
    chat.locator(".ab-state", has_text="finished").wait_for()
    chat.locator(".ab-entry", has_text="I was told: be brief, and email me.").wait_for()
    expect(chat.get_by_role("textbox", name="message to run")).to_be_disabled()
    page.theme("Dark")
    shoot(page.cell(f"--run {gate}"), f"08-chat-ended-{gate}-dark")


def test_a_blocking_cell_that_delays_a_message_is_said_to_do_so(open_cells, gates, shoot):
    page = open_cells("%%turn holder --run blocked\nblocked", "book.get('blocked').wait()")
    page.run_all()
    gates.await_begun("blocked")
    chat = page.chat("--run blocked")
    chat.locator(".ab-call", has_text="hold").wait_for()
    say(chat, "be brief")
    chat.get_by_text("waiting: a cell is running in the kernel").wait_for()
    shoot(chat, "08-chat-blocked-light")
    gates.open("blocked")
    # The view goes on all the while, and the message is heard when the cell has ended.
    chat.locator(".ab-state", has_text="finished").wait_for()
    chat.get_by_text("it takes no more inputs").wait_for()
    expect(chat.get_by_text("waiting: a cell is running")).to_be_hidden()
    assert chat.get_by_role("textbox", name="message to run").input_value() == "be brief"


def test_text_streams_and_gives_way_to_the_recorded_answer(open_cells, gates, shoot):
    page = open_cells("%%turn speaker --run streamed --conversation\nstreamed")
    page.run_all()
    chat = page.chat("--run streamed")
    gates.await_begun("streamed-begin")
    chat.locator(".ab-person").wait_for()
    gates.open("streamed-begin")
    draft = chat.locator(".ab-draft")
    expect(draft).to_contain_text("I could not confirm the refund, so I am checking")
    expect(draft).to_contain_text("round 1 · live")
    shoot(page.cell("--run streamed"), "08-chat-streaming-light")
    page.theme("Dark")
    shoot(page.cell("--run streamed"), "08-chat-streaming-dark")
    gates.open("streamed")
    chat.locator(".ab-agent:not(.ab-draft)", has_text="checking with the bank.").wait_for()
    expect(draft).to_have_count(0)


def test_keys_typed_in_the_chat_change_no_cell(open_cells, gates):
    page = open_cells("%%turn holder --run typed\ntyped", "'the last one'")
    page.run_all()
    gates.await_begun("typed")
    page.await_all()
    chat = page.chat("--run typed")
    box = chat.get_by_role("textbox", name="message to run")
    before = page.cells.count()
    texts = page.page.locator(".jp-InputArea-editor").all_inner_texts()
    prompts = page.page.locator(".jp-InputPrompt").all_inner_texts()
    box.focus()
    for key in [*"a b m dd x 0 0 ", "Shift+Enter", "Control+Enter", "Enter", "Escape"]:
        page.page.keyboard.press("Space" if key == " " else key)
    # What was written was said, in whatever pieces, and is in the queue of the run.
    chat.locator(".ab-said", has_text="a b m dd x 0 0").wait_for()
    assert page.cells.count() == before
    assert page.page.locator(".jp-InputArea-editor").all_inner_texts() == texts
    assert page.page.locator(".jp-InputPrompt").all_inner_texts() == prompts
    assert page.page.locator(".jp-MarkdownCell, .jp-RawCell").count() == 0
    for name in ("Steer now", "Follow up", "withdraw “"):
        chat.get_by_role("button", name=name).first.focus()
        for key in ("a", "b", "m", "d", "d", "x", "0", "0", "Escape"):
            page.page.keyboard.press(key)
    assert page.cells.count() == before
    assert page.page.locator(".jp-MarkdownCell, .jp-RawCell").count() == 0
    gates.open("typed")


def test_a_hostile_answer_shows_as_text(open_cells, shoot):
    page = open_cells("%%turn echo --run hostile-chat --wait\nhi", "book.get('hostile-chat').chat")
    page.run_all()
    page.await_all()
    chat = page.chat("--run hostile-chat")
    expect(chat.locator(".ab-agent .ab-text")).to_have_text(HOSTILE)
    assert page.page.evaluate("window.hacked") is None
    assert page.page.locator(".agentbook-run img, .agentbook-run script").count() == 0


def test_questions_approvals_and_unknown_outcomes_are_settled_in_the_chat(open_cells, shoot):
    page = open_cells(
        "%%turn asker --run asked\nhi", "%%turn charger --run charged\nhi", "%%turn wirer --run wired\nhi"
    )
    page.run_all()
    page.await_all()
    asked, charged, wired = (page.chat(f"--run {name}") for name in ("asked", "charged", "wired"))
    asked.locator(".ab-ask", has_text="Which address").wait_for()
    expect(asked.get_by_role("textbox", name="message to run")).to_have_attribute(
        "placeholder", "answer: Which address is the right one?"
    )
    shoot(asked, "08-chat-question-light")
    say(asked, "the second one")
    asked.locator(".ab-agent", has_text="the second one").wait_for()
    charged.get_by_text("May charge(cents=5900) run?").first.wait_for()
    shoot(charged, "08-chat-approval-light")
    charged.get_by_role("button", name="Deny…").click()
    charged.get_by_role("textbox", name="why").fill("too much")
    charged.get_by_role("button", name="Deny").click()
    charged.locator(".ab-agent", has_text="too much").wait_for()
    wired.get_by_text("wire may or may not have happened.").wait_for()
    shoot(wired, "08-chat-unknown-light")
    page.theme("Dark")
    shoot(wired, "08-chat-unknown-dark")
    wired.get_by_role("button", name="It happened…").click()
    wired.get_by_role("textbox", name="what it returned").fill("receipt 7")
    shoot(wired, "08-chat-happened-dark")
    wired.get_by_role("button", name="Record that it happened").click()
    wired.locator(".ab-agent", has_text="receipt 7").wait_for()
    shoot(wired, "08-chat-resolved-dark")


def test_a_kernel_that_is_killed_in_a_turn_finds_its_chat_again(open_cells, gates, lab, shoot):
    page = open_cells("%%turn payer --run restarted\nrestarted", "import os\nos.getpid()")
    page.run_all()
    gates.await_begun("restarted")
    chat = page.chat("--run restarted")
    say(chat, "be brief")
    chat.locator(".ab-said", has_text="be brief").wait_for()
    page.restart()
    for cell in ("import asyncio, os", "--run restarted"):
        page.run_cell(cell)
    chat = page.chat("--run restarted")
    chat.locator(".ab-note", has_text="taken over by").wait_for()
    # What it had said, called and been told is back, from the journal; the refund was not given twice.
    expect(chat.locator(".ab-person").first).to_contain_text("restarted")
    chat.locator(".ab-said", has_text="be brief").wait_for()
    shoot(page.cell("--run restarted"), "08-chat-restarted-light")
    gates.open("restarted")
    chat.locator(".ab-agent", has_text="I was told: be brief.").wait_for()
    assert (gates.folder / "refunds").read_text() == "42\n"
    shoot(page.cell("--run restarted"), "08-chat-after-restart-light")


def test_a_notebook_opened_again_without_its_kernel_shows_the_chat(open_cells, gates, open_notebook, shoot):
    gates.open("reopened")
    page = open_cells("%%turn holder --run reopened --wait\nreopened")
    page.run_all()
    page.await_all()
    page.save()
    page.shut_down()
    page.page.close()
    page = open_notebook(page.name)
    shown = page.saved_chat("--run reopened")
    expect(shown.locator(".ab-agent").last).to_contain_text("I was told")
    expect(page.page.get_by_text("Loading widget").locator("visible=true")).to_have_count(0)
    shoot(page.page, "08-chat-reopened-light")
