"""The dashboard and the live graph as a person meets them."""

from __future__ import annotations

from pathlib import Path

import pytest
from playwright.sync_api import expect

AGENTS = '''
import asyncio, os
from pathlib import Path
from agentbook import Agent, ModelReply, ScriptedModel, ToolCall, sub_agent, tool
%load_ext agentbook
book = %agentbook up --durability process
gates = Path(os.environ["GATES"])


@tool(replay="safe")
async def hold(gate: str) -> str:
    """Wait until the test opens the gate."""
    (gates / f"{gate}-began").touch()
    while not (gates / gate).exists():
        await asyncio.sleep(0.01)
    return "held"


@tool(replay="unsafe", approve=True)
async def wire(cents: int) -> str:
    """Ask before it runs."""
    return "wired"


def said(request):
    return request.messages[0].content


holder = Agent("holder", model=ScriptedModel([lambda r: ToolCall("hold", {"gate": said(r)}), "done"]), tools=[hold])
payer = Agent("payer", model=ScriptedModel([ToolCall("wire", {"cents": 5900}), "paid"]), tools=[wire])
broken = Agent("broken", model=ScriptedModel([lambda r: 1 / 0]))
quick = Agent("quick", model=ScriptedModel(["done"]))
lead = Agent("lead", model=ScriptedModel([ToolCall("ask_quick", {"input": "x"}), "done"]),
             tools=[sub_agent("ask_quick", "Ask it.", quick)])
'''


@pytest.fixture
def gates(lab):
    return Path(lab.environment["GATES"])


def test_a_run_in_the_dashboard_is_followed_and_opens_its_card_by_the_enter_key(open_cells, gates, shoot):
    page = open_cells(
        "%agentbook",
        "for name in ('holder', 'payer', 'broken', 'quick', 'lead'):\n"
        "    book.start(globals()[name], 'board', run_id=f'board-{name}', title='refund order 42' * (name == 'payer'))",
    )
    page.run_all()
    page.await_all()
    board = page.page.locator(".ab-dashboard")
    line = board.locator(".ab-line", has_text="board-holder")
    line.locator(".ab-is-running").wait_for()
    board.locator(".ab-line", has_text="refund order 42").get_by_text("needs your answer").wait_for()
    board.get_by_role("group", name="board-broken").get_by_text("raised a ZeroDivisionError in cell [1]").wait_for()
    board.locator(".ab-line", has_text="board-lead").locator(".ab-is-completed").wait_for()
    shoot(board, "08-dashboard-light")
    before = page.cells.count()
    line.get_by_role("button").focus()
    page.page.keyboard.press("Enter")
    card = board.locator(".ab-below .ab-live-card")
    expect(card.locator(".ab-log")).to_contain_text("hold")
    shoot(board, "08-dashboard-open-light")
    (gates / "board").touch()
    line.locator(".ab-is-completed").wait_for()
    card.locator(".ab-state", has_text="finished").wait_for()
    page.page.keyboard.press("ArrowDown")
    for key in ("a", "b", "d", "d", "x", "Escape"):
        page.page.keyboard.press(key)
    assert page.cells.count() == before
    line.get_by_role("button").click()
    expect(card).to_have_count(0)
    expect(page.page.get_by_text("Loading widget")).not_to_be_visible()


def test_the_graph_follows_its_run_and_a_node_opens_its_call(open_cells, gates, shoot):
    start = "run = book.start(holder, 'graphed')"
    agent = (
        "boss = Agent('boss', model=quick.model, instructions='Be brief.', tools=[hold, wire, *lead.tools])\n"
        "display(boss, boss.graph())"
    )
    page = open_cells(start, "%graph run", "%graph --format mermaid", agent)
    page.run_all()
    page.await_all()
    card = page.cell("%graph run").locator(".ab-live-card")
    hold = card.locator(".ab-graph [data-position='1.1']")
    expect(hold).to_contain_text("started")
    (gates / "graphed").touch()
    expect(card.locator(".ab-graph")).to_contain_text("finished")
    cells = page.cells.count()
    card.locator(".ab-drawing").focus()
    for key in ("a", "b", "d", "d", "x", "ArrowDown", "ArrowDown", "Enter"):
        page.page.keyboard.press(key)
    expect(card.locator(".ab-drawer")).to_contain_text("held")
    assert page.cells.count() == cells
    assert page.violations(card) == []
    expect(page.cell("--format mermaid").locator(".jp-RenderedMermaid img")).to_be_visible()
    definition = page.cell("boss = ").locator(".jp-OutputArea")
    assert page.violations(definition) == []
    shoot(card, "graph-tab-notebook")
    shoot(definition, "graph-tab-agent")


NEEDY = '''
from agentbook import OutcomeUnknown


@tool(replay="unsafe", on_unknown="halt")
async def send() -> str:
    """Never hear how it ended."""
    raise OutcomeUnknown("no answer")


@tool(replay="unsafe")
async def refund(order: int) -> str:
    """Let the agent finish without the outcome."""
    raise TimeoutError("The bank did not respond.")


async def in_a_cell():
    async with book.run("needs-answer") as run:
        await run.complete(await run.ask("size", "Which size?", str))


needy = {
    "approval": payer,
    "denial": payer,
    "outcome": Agent("sender", model=ScriptedModel([ToolCall("send", {}), "done"]), tools=[send]),
    "finding": Agent("billing", model=ScriptedModel([ToolCall("refund", {"order": 42}), "done"]), tools=[refund]),
    "bound": Agent("brief", model=ScriptedModel([ToolCall("nothing", {}), "done"]), max_iterations=1),
    "code": Agent("mended", model=ScriptedModel([lambda r: (gates / "mended").read_text()])),
}
for name, agent in needy.items():
    book.start(agent, "Refund order 42, and tell the customer.", run_id=f"needs-{name}")
asking = asyncio.ensure_future(in_a_cell())
'''


def test_all_that_needs_a_person_is_settled_from_pending_by_keyboard(open_cells, gates, shoot):
    page = open_cells(NEEDY, "book.pending()", "%agentbook")
    page.run_all()
    page.await_all()
    pending, board = (page.page.locator(".ab-dashboard").nth(at) for at in (0, 1))
    board.get_by_role("searchbox").fill("needs-")
    expect(board.locator(".ab-ask")).to_have_count(7)
    shoot(pending.get_by_role("group", name="needs-finding", exact=True), "pending-unknown-outcome")
    assert page.violations(board) == []
    (gates / "mended").write_text("done")
    # From the question itself, Tab leads to its first button or its field.
    typed = {
        "approval": "Enter",
        "denial": "Tab Enter n o Enter",
        "outcome": "Enter 1 Enter",
        "finding": "Enter 1 Enter",
        "bound": "Enter 5 Enter",
        "code": "Enter",
        "answer": "X L Enter",
    }
    for name, keys in typed.items():
        ask = pending.get_by_role("group", name=f"needs-{name}", exact=True).locator(".ab-ask")
        ask.focus()
        for key in ["Tab", *keys.split()]:
            page.page.keyboard.press(key)
        ask.wait_for(state="detached")
        expect(pending.locator(".ab-ask:focus, .ab-top:focus")).to_have_count(1)
        board.locator(".ab-line", has_text=f"needs-{name}").locator(".ab-is-completed").wait_for()
    expect(board.locator(".ab-line", has_text="needs-approval")).to_contain_text("paid")
    page.page.set_viewport_size({"width": 700, "height": 900})
    assert board.evaluate("(view) => view.scrollWidth <= view.clientWidth")


EVALUATION = '''
from pydantic_evals import Case, Dataset
from pydantic_evals.evaluators import EqualsExpected


@tool(replay="safe", read_only=True)
def find_order() -> int:
    """Return the price."""
    return 590


def decide(request):
    if "stolen" in said(request):
        return ToolCall("wire", {"cents": 590})
    return ModelReply(text="590", usage={"input_tokens": 700, "output_tokens": 20, "cost": 0.0013})


billing = Agent("billing", model=ScriptedModel([ToolCall("find_order", {}), decide]), tools=[find_order, wire])
cases = [Case(inputs=f"The cup of order {order} arrived damaged.", expected_output="590") for order in range(12)]
cases.append(Case(name="late return", inputs="I bought it last year.", expected_output="0"))
cases.append(Case(name="<img src=x>", inputs="It was stolen.", expected_output="0"))
book.evaluate(billing, Dataset(name="refunds", cases=cases, evaluators=[EqualsExpected()]), name="refunds-v2")
'''


def test_a_batch_shows_progress_in_a_busy_cell_and_is_one_row_of_the_dashboard(open_cells, gates, shoot):
    def look(view, name):
        assert page.violations(view) == []
        assert view.evaluate("(view) => view.scrollWidth <= view.clientWidth")
        shoot(view, f"batches-{name}")

    (gates / "first").touch()
    page = open_cells("rows = book.map(holder, ['first', 'last'], name='gates')", EVALUATION, "book")
    page.run_all()
    mapped = page.page.get_by_role("group", name="Batch: gates")
    expect(mapped).to_contain_text("1 finished 1 running")
    look(mapped, "running")
    (gates / "last").touch()
    page.await_all()

    card = page.page.get_by_role("group", name="Batch: refunds-v2")
    expect(card).to_contain_text("12 passed 1 failed 1 error")
    expect(card.locator("img")).to_have_count(0)
    card.locator(".ab-run").first.press("Enter")
    expect(card.locator(".ab-below")).to_contain_text("I bought it last year.")
    look(card, "evaluation")
    card.get_by_role("tab", name="Table").press("ArrowRight")
    expect(card.locator("svg")).to_contain_text("find_order ×14")
    look(card, "graph")
    card.get_by_role("tab", name="Table").click()

    board = page.page.locator(".ab-dashboard")
    look(board, "dashboard")
    board.get_by_role("button", name="refunds-v2 · 14 runs").press("Enter")
    expect(board.locator(".ab-run:focus")).to_have_text("It was stolen.")
    page.theme("Dark")
    look(board, "runs-dark")
    page.page.set_viewport_size({"width": 760, "height": 1400})
    look(card, "narrow-dark")


def test_a_full_book_is_searched_and_shows_all_pending_requests_on_demand(open_cells, shoot):
    page = open_cells(
        "first = book.start(quick, 'the oldest question', run_id='full-oldest')\n"
        "first.wait()\n"
        "for number in range(130):\n"
        "    last = book.start(quick, f'Where is order {number}?')\n"
        "last.wait()\n"
        "fork = last.fork()\n"
        "payments = [book.start(payer, f'Pay invoice {number}') for number in range(27)]\n"
        "display(book, book.pending())",
    )
    page.run_all()
    page.await_all()
    board = page.page.locator(".ab-dashboard").first
    pending = page.page.locator(".ab-dashboard").nth(1)
    expect(pending.get_by_role("group", name="Pay invoice").first).to_be_visible()
    pending.get_by_role("button", name="Show more").click()
    expect(pending.get_by_role("group", name="Pay invoice")).to_have_count(27)
    board.get_by_role("searchbox").fill("oldest question")
    board.locator(".ab-line", has_text="full-oldest").wait_for()
    board.get_by_role("searchbox").fill("order 129")
    board.locator(".ab-line", has_text="fork of").wait_for()
    shoot(board, "dashboard-fork")


def test_a_batch_after_an_edit_folds_its_unchanged_rows_and_steps_to_its_earlier_try(open_cells):
    page = open_cells(
        "for word in ('old', 'new'):\n"
        "    model = ScriptedModel([lambda r, word=word: word if said(r) == 'a' else 'same'])\n"
        "    book.map(Agent('words', model=model), ['b', 'a'], name='words', progress=word == 'new')"
    )
    page.run_all()
    page.await_all()
    card = page.page.get_by_role("group", name="Batch: words")
    expect(card.locator("del")).to_have_text("old")
    expect(card.locator(".ab-run")).to_have_text(["a"])
    assert page.violations(card) == []
    card.get_by_role("button", name="1 unchanged").click()
    expect(card.locator(".ab-run")).to_have_text(["a", "b"])
    card.get_by_role("button", name="Previous try").press("Enter")
    expect(card).to_contain_text("try 1 of 2")
    expect(card.locator(".ab-line").last).to_contain_text("old")
    expect(card.locator("del")).to_have_count(0)
