"""Pictures of an analyst's cards for people to look at: `make pictures`. Not a part of the suite.

An agent that reasons, searches and writes code: at work, finished and asking. Then a batch after an edit, and a saga
that was taken over in its sub-agent. Each picture is also checked with axe, and for broken words.
"""

from __future__ import annotations

from contextlib import closing
from itertools import product
from pathlib import Path

import pytest
from playwright.sync_api import expect
from support.page_layout import broken_words, out_of_reach
from support.providers.script import Answer, Call, Held, Search
from support.providers.server import ModelServer

AGENTS = '''
import asyncio, os
from pathlib import Path
import pandas as pd
from pydantic import BaseModel
from pydantic_evals import Case, Dataset
from pydantic_evals.evaluators import EqualsExpected
from agentbook import Agent, ModelReply, ScriptedModel, ToolCall, python_tool, tool, workflow
%load_ext agentbook
book = %agentbook up --durability process
days = pd.date_range("2012-01-01", periods=1461)
rain = (days.month - 5.9) ** 2 / 6 * (days.month != 12) + 0.7
df = pd.DataFrame({"date": days, "rain": rain, "status": ["void" if day % 25 == 0 else "ok" for day in range(1461)]})


@tool(read_only=True)
def describe(column: str) -> pd.DataFrame:
    """Summarize a column."""
    return df[[column]].describe()


@tool(replay="unsafe", approve=True)
def send_email(to: str, subject: str, body: str) -> str:
    """Send an email."""
    return "sent"


@tool(replay="safe")
async def find_hotels(city: str) -> list[str]:
    """List the hotels, which takes until the test lets it end."""
    while not Path(os.environ["GATES"], city).exists():
        await asyncio.sleep(0.02)
    return ["Fjord", "Central"]


@tool(replay="unsafe", compensate=lambda result: None)
def book_room(hotel: str) -> str:
    """Book a room."""
    return f"room at {hotel}"


def reserve(what: str) -> str:
    return "flight reservation"


def charge(cents: int) -> str:
    raise ValueError("Card declined.")


steps = [ToolCall("find_hotels", {"city": "Oslo"}), ToolCall("book_room", {"hotel": "Fjord"}), "Booked the Fjord."]
hotels = Agent("hotels", model=ScriptedModel(steps), tools=[find_hotels, book_room])


@workflow()
async def trip(run, city):
    async with run.saga() as saga:
        await saga.do("flight", reserve, "seat", undo=lambda reservation: None)
        await run.agent("stay", hotels, city)
        await saga.do("card", charge, 900)


class Decision(BaseModel):
    cents: int
    reason: str


def decision(case: str, limit: int) -> Decision:
    days = int(case.split()[-2])
    return Decision(cents=590, reason="damaged") if days <= limit else Decision(cents=0, reason="after 30 days")


async def decide(request):
    limit = int(request.system.split()[-2])
    return ToolCall("final_answer", decision(request.messages[0].content, limit).model_dump())


ages = [f"Returned after {days} days" for days in range(5, 35)]
cases = [Case(name=f"order {n}", inputs=age, expected_output=decision(age, 30)) for n, age in enumerate(ages)]
dataset = Dataset(name="refunds", cases=cases, evaluators=[EqualsExpected()])
'''
ANALYST = """
tools = [python_tool(df=df, approve=False), describe, send_email]
analyst = Agent("analyst", model="openai:gpt-test", tools=tools)
"""
EVALUATE = """
refunds = Agent("refunds", model=decide, output=Decision, instructions="Refund within 27 days")
report = book.evaluate(refunds, dataset, name="refunds")
"""
SAGA = 'book.start(trip, "Oslo", run_id="oslo")'
WETTEST = "%%turn analyst\nWhich month is the wettest?"
MAIL = "%%turn analyst\nMail the team."

CLEANING = 'df = df[df.status != "void"]\nmonthly = df.groupby(df.date.dt.month).rain.mean()\nprint(monthly.idxmax())'
CHART = 'import matplotlib.pyplot as plt\nmonthly.plot.bar(figsize=(5, 1.6), xlabel="", rot=0)\nplt.show()'
NORMALS = Search("Seattle rainfall normals", {f"https://example.org/{n}": f"Climate normals {n}" for n in (1, 2, 3)})
THOUGHT = "November leads in this table, and the normals agree. A bar chart will show the gap to the other months."
ANSWER = "## November is the wettest month\n\nIt has **160.6 mm** on average, which agrees with the published normals."
LETTER = "Hi all,\n\nNovember is the wettest month, with 160.6 mm."
# The editor of a long cell holds only the lines that are in sight, so the cell cannot be found by its text.
RUN_FIRST_CELL = """() => {
  jupyterapp.shell.currentWidget.content.activeCellIndex = 0;
  return jupyterapp.commands.execute('notebook:run-cell');
}"""
TABS = {"Chat": ".ab-entries", "Timeline": ".ab-tab:not([hidden]) table", "Graph": ".ab-tab svg .node"}


@pytest.fixture
def thinking():
    return Held(Answer(thinking=THOUGHT, calls=(Call("python", {"code": CHART}),)), after=16)


@pytest.fixture
def provider(thinking):
    email = {"to": "team@example.org", "subject": "Rainfall summary", "body": LETTER}
    answers = [
        Answer(thinking="I drop the void rows first.", calls=(Call("python", {"code": CLEANING}),), pace=0.1),
        Answer(search=NORMALS, calls=(Call("describe", {"column": "rain"}),)),
        thinking,
        Answer(ANSWER, thinking="That settles it.", search=NORMALS),
        Answer(calls=(Call("send_email", email),)),
    ]
    with closing(ModelServer(lambda *_: answers.pop(0))) as server:
        yield server
        thinking.released.set()


def test_an_analyst_a_batch_and_a_saga_at_two_widths_in_both_themes(open_cells, lab, provider, thinking, shoot):
    notebook = open_cells(SAGA, f"os.environ.update({provider.environment}){ANALYST}", WETTEST, MAIL, EVALUATE)
    notebook.command("application:toggle-left-area")
    flaws = []

    def take(cards):
        for theme, width in product(("Dark", "Light"), (420, 1100)):
            notebook.theme(theme)
            expect(notebook.page.locator("#jupyterlab-splash")).to_have_count(0)
            notebook.page.set_viewport_size({"width": width, "height": 1000})
            for name, (card, tab) in cards.items():
                if tab:
                    card.get_by_role("tab", name=tab).dispatch_event("click")
                    card.locator(TABS[tab]).first.wait_for()
                card.evaluate("(card) => card.scrollIntoView({ block: 'center' })")
                look = f"analyst/{name}-{theme.lower()}-{width}"
                shoot(card, look)
                found = [*notebook.violations(card), *broken_words(card), *out_of_reach(card)]
                flaws.extend(f"{look}: {flaw}" for flaw in found)

    saga = notebook.chat("book.start")
    notebook.page.evaluate(RUN_FIRST_CELL)
    notebook.run_cell("book.start")
    expect(saga).to_contain_text("find_hotels")
    notebook.restart()
    Path(lab.environment["GATES"], "Oslo").touch()
    notebook.page.evaluate(RUN_FIRST_CELL)
    for cell in ("book.start", "os.environ.update", "the wettest?"):
        notebook.run_cell(cell)
    expect(saga.locator(".ab-top")).to_contain_text("Card declined")

    wettest = notebook.chat("the wettest?")
    expect(wettest).to_contain_text("November leads")
    take({"1-working": (wettest, None)})
    thinking.released.set()
    expect(wettest.locator(".ab-top")).to_contain_text("finished")

    notebook.run_cell("Mail the team")
    asking = notebook.chat("Mail the team")
    expect(asking).to_contain_text("needs you")
    batch = notebook.cell("book.evaluate").locator(".agentbook-run:not(.agentbook-saved *)").first
    notebook.run_cell("book.evaluate")
    expect(batch).to_contain_text("27 passed")
    notebook.edit("book.evaluate", "27 days", "32 days")
    notebook.run_cell("book.evaluate")
    expect(batch).to_contain_text("28 passed")
    sagas = {f"5-saga-{tab.lower()}": (saga, tab) for tab in TABS}
    take({"2-finished": (wettest, None), "3-asking": (asking, None), "4-batch": (batch, None), **sagas})
    assert not flaws, "\n".join(flaws)
