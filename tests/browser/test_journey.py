"""One long conversation in JupyterLab, in a window of 900 by 900 pixels. What matters must be visible in it."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import nbformat
import pytest
from playwright.sync_api import expect
from support.page_layout import broken_words
from support.providers.script import Answer, Call, Held
from support.providers.server import ModelServer

AGENTS = '''
import asyncio, os
from pathlib import Path
import pandas as pd
from agentbook import Agent, ToolCall, tool
%load_ext agentbook
book = %agentbook up --durability process
SALES = pd.DataFrame({"region": ["west", "north", "east"], "revenue": [2755, 2410, 2262]})


@tool(read_only=True)
def query(column: str) -> pd.DataFrame:
    """Return a column by region."""
    return SALES[["region", column]]


@tool(read_only=True)
def plot(*, call: ToolCall) -> str:
    """Show a chart of the revenue."""
    from matplotlib.figure import Figure
    figure = Figure(figsize=(6, 3))
    figure.subplots().bar(SALES.region, SALES.revenue)
    call.show(figure)
    return "shown"


@tool(read_only=True)
def sql(query: str) -> pd.DataFrame:
    """Run a query."""
    return SALES


@tool(replay="unsafe")
def email(to: str) -> str:
    """Send the report."""
    with open("sent.txt", "a") as sent:
        print(to, file=sent)
    return "sent"


@tool(replay="safe")
async def export(name: str) -> str:
    """Write a file, which takes until the test lets it end."""
    while not Path(os.environ["GATES"], name).exists():
        await asyncio.sleep(0.02)
    return "written"
'''
ANALYST = 'analyst = Agent("analyst", model="openai:gpt-test", tools=[query, plot, sql, email, export])'
QUESTION = "Which region had the highest revenue in the last quarter?"
TURN = "%%turn analyst"
SQL = "SELECT region, SUM(revenue) AS revenue\nFROM sales\nGROUP BY region\nORDER BY revenue DESC"
THOUGHT = "The ranking is clear, so I describe each month and then draw a conclusion for the whole year."
MONTHS = "\n".join(
    f"| 2026-{month:02} | 2,755.50 | 2,410.25 | 2,262.75 | Seasonal promotions |" for month in range(1, 13)
)
TABLE = f"| Month | West | North | East | Explanation |\n|---|--:|--:|--:|---|\n{MONTHS}"
REPORT = f"# The year in review\n\n{TABLE}\n\n## Last year\n\n{TABLE}\n\nIn conclusion, invest in the west."
NOTE_GROWTH = """(card) => {
  window.heights = [];
  new MutationObserver(() => heights.push(card.offsetHeight)).observe(card, { attributeFilter: ["class"] });
}"""


def calling(name, /, **arguments):
    return Answer(calls=(Call(name, arguments),))


@pytest.fixture
def thinking():
    """A reply that pauses in the middle of its reasoning."""
    return Held(Answer(REPORT, thinking=THOUGHT), after=12)


@pytest.fixture
def provider(thinking):
    """A provider's API, which gives these answers in order."""
    endless = Held(Answer("It all began in a small shop in the west, long ago."), after=5)
    answers = [
        calling("query", column="profit"),
        calling("query", column="revenue"),
        Answer(r"The **west** leads, with \(\frac{2755}{7427}\) of all sales, at prices between $5 and $6."),
        calling("plot"),
        Answer("Here is the chart."),
        calling("export", name="draft"),
        Answer("The draft is in euros."),
        endless,
        Answer(calls=(Call("email", {"to": "ada"}), Call("export", {"name": "report"}))),
        Answer("Ada has the report."),
        calling("sql", query=SQL),
        thinking,
        Answer("You are welcome."),
        Answer("Gern geschehen."),
    ]
    with closing(ModelServer(lambda *_: answers.pop(0))) as server:
        yield server
        endless.released.set()
        thinking.released.set()


class Reader:
    """The user of the card, who never scrolls the conversation to find something."""

    def __init__(self, notebook):
        self.card = notebook.chat(TURN)

    def look_at_the_card(self):
        self.card.locator(".ab-entry").first.wait_for()
        self.card.evaluate("(card) => card.scrollIntoView()")

    def sees(self, selector, text=""):
        found = self.card.locator(selector, has_text=text).locator("visible=true").last
        expect(found).to_be_in_viewport(ratio=0.95)

    def sees_the_answer(self, text):
        self.sees(".ab-entries .ab-agent", text)
        self.sees(".ab-state.ab-tone-ok", "finished")
        self.sees(".ab-box button", "Send")

    def press(self, name, role="button"):
        self.card.get_by_role(role, name=name, exact=True).last.click()

    def say(self, text, button="Send"):
        box = self.card.get_by_role("textbox", name="message to the run")
        box.fill(text)
        self.press(button)
        expect(box).to_have_value("")


def read_a_long_answer(reader, notebook, thinking, shoot):
    """Code and reasoning are in sight while the agent works. Then the page scrolls, and the conversation does not."""
    page = notebook.page
    page.set_viewport_size({"width": 700, "height": 900})
    reader.say("Review the year.")
    reader.sees(".ab-drafts", "The ranking is clear")
    reader.sees(".ab-inline .ab-listing", "GROUP BY region")
    reader.sees(".ab-inline td", "2755")
    reader.sees(".ab-box button", "Stop")
    assert reader.card.locator(".ab-inline .ab-listing").text_content() == SQL
    shoot(page, "journey-6-reasoning")

    thinking.released.set()
    reader.sees(".ab-state.ab-tone-ok", "finished")
    reader.sees(".ab-person", "Review the year.")
    reader.sees(
        ".ab-call", "sql(SELECT region, SUM(revenue) AS revenue FROM sales GROUP BY region ORDER BY revenue DESC)"
    )
    reader.sees(".ab-model", "thought")
    reader.sees(".ab-md-heading", "The year in review")
    expect(reader.card.locator(".ab-listing").locator("visible=true")).to_have_count(0)
    shoot(page, "journey-7-answer")
    assert reader.card.bounding_box()["height"] > 900
    reader.card.evaluate("(card) => card.scrollIntoView({ block: 'end' })")
    reader.sees(".ab-md p", "In conclusion, invest in the west.")
    reader.sees(".ab-box button", "Send")

    reader.card.locator(".ab-model summary").last.press("Enter")
    reader.sees(".ab-lead", THOUGHT)
    assert notebook.violations(reader.card) == []
    for tab, content in (("Timeline", "tbody tr"), ("Chat", ".ab-entries")):
        reader.press(tab, "tab")
        reader.card.locator(content).locator("visible=true").first.wait_for()
        assert broken_words(reader.card) == []
    page.set_viewport_size({"width": 900, "height": 900})


@pytest.mark.rule("a-kernel-restart-is-survived")
def test_a_conversation_stays_in_sight_through_a_restart_a_reload_and_a_fork(
    open_cells, lab, provider, thinking, shoot
):
    gates = Path(lab.environment["GATES"])
    notebook = open_cells(f"os.environ.update({provider.environment})\n{ANALYST}", f"{TURN}\n{QUESTION}")
    page = notebook.page
    page.set_viewport_size({"width": 900, "height": 900})
    notebook.command("application:toggle-left-area")
    notebook.run_all()
    notebook.await_all()
    reader = Reader(notebook)
    reader.look_at_the_card()
    reader.sees_the_answer("between $5 and $6.")
    expect(reader.card).not_to_contain_text(QUESTION)
    reader.sees(".ab-raised", "KeyError")
    reader.sees("mfrac")
    expect(reader.card.get_by_role("cell")).to_have_count(0)
    table = reader.card.locator("summary", has_text='query("revenue")')
    table.press("Enter")
    reader.sees("td", "2755")
    shoot(page, "journey-1-table")
    table.press("Enter")

    reader.say("Plot it.")
    reader.sees_the_answer("Here is the chart.")
    reader.sees("img")

    reader.card.locator(".ab-log").evaluate("(log) => (log.scrollTop = 0)")
    reader.say("Export a draft.")
    reader.sees(".ab-call", "running")
    reader.say("In yen.", "Steer")
    reader.press("Withdraw “In yen.”")
    expect(reader.card.locator(".ab-said")).to_have_count(0)
    reader.say("In euros.", "Steer")
    reader.sees(".ab-said", "will be read at the next turn")
    shoot(page, "journey-2-steer")
    (gates / "draft").touch()
    reader.sees_the_answer("The draft is in euros.")
    reader.sees(".ab-steer", "steer, read at turn 7")
    assert "In euros." in str(provider.asked[6].body)
    assert "In yen." not in str(provider.asked[6].body)

    reader.say("Tell me the whole story.")
    reader.sees(".ab-draft", "It all")
    reader.sees(".ab-state", "running")
    reader.sees(".ab-box button", "Stop")
    reader.press("Stop")
    reader.sees(".ab-model", "8.0 model · ■ stopped")

    reader.say("Send Ada the report.")
    reader.sees(".ab-call", '9.1 email("ada") → "sent" unsafe')
    reader.sees(".ab-call", "running")
    notebook.restart()
    (gates / "report").touch()
    notebook.run_all()
    reader.card.locator(".ab-handover").wait_for()
    reader.look_at_the_card()
    reader.sees_the_answer("Ada has the report.")
    reader.sees(".ab-call", "unsafe · ↺ from the journal")
    reader.sees(".ab-handover", "Process 2 took over and replayed 2 calls.")
    reader.sees(".ab-call", "ran again (safe)")
    reader.sees(".ab-position", "10.0")
    assert len(provider.asked) == 10
    shoot(page, "journey-3-takeover")

    reader.press("Timeline", "tab")
    reader.sees("th", "fence")
    reader.sees("td", "ran again")
    reader.sees("input[type=range]")
    shoot(page, "journey-4-timeline")
    reader.press("Graph", "tab")
    reader.card.locator("svg .node", has_text="email").last.click()
    reader.sees(".ab-drawer", "9.1 email")
    shoot(page, "journey-5-graph")

    reader.press("Chat", "tab")
    read_a_long_answer(reader, notebook, thinking, shoot)

    notebook.save()
    page.goto(lab.url(f"lab/workspaces/reloaded/tree/{notebook.name}"))
    reader.card.wait_for()
    notebook.await_kernel()
    reader.look_at_the_card()
    reader.card.evaluate(NOTE_GROWTH)
    reader.say("Thank you.")
    reader.sees_the_answer("You are welcome.")
    assert page.evaluate("Math.max(...heights)") < 900, "the card grew to the height of the previous answer"
    expect(notebook.saved_chat(TURN)).to_contain_text("You are welcome.")

    reader.press("Edit and fork")
    reader.card.get_by_role("textbox", name="Message", exact=True).fill("Danke.")
    reader.card.locator(".ab-forking .ab-primary").click()
    reader.sees_the_answer("Gern geschehen.")
    shoot(page, "journey-8-fork")
    expect(notebook.saved_chat(TURN).filter(has=page.locator(".ab-drawing"))).to_contain_text("Gern geschehen.")
    notebook.save()
    saved = nbformat.read(lab.notebooks / notebook.name, 4).cells[2].outputs[-1]
    assert "Gern geschehen." in saved.data["text/html"]
    assert (lab.notebooks / "sent.txt").read_text() == "ada\n"
