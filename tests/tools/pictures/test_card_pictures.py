"""Pictures of the card for people to look at: `make pictures`. Not a part of the suite.

Each state has a sheet in `AGENTBOOK_SHOTS`, with every tab at two widths and in both themes. Each picture is also
checked with axe. The documentation's pictures are updated.
"""

from __future__ import annotations

import os
from base64 import b64encode
from collections import defaultdict
from itertools import product
from pathlib import Path

from playwright.sync_api import expect
from support.jupyter_lab import ROOT
from support.page_layout import broken_words, out_of_reach

AGENTS = '''
import asyncio
import pandas as pd
import pydantic_ai
from matplotlib.figure import Figure
from pydantic_ai.models.test import TestModel
from agentbook import Agent, ScriptedModel, ToolCall, tool, workflow
%load_ext agentbook
book = %agentbook up --durability process


@tool(replay="safe")
async def find_order(customer: str) -> int:
    """Finds the newest order."""
    await asyncio.sleep(0.1 if customer == "ada" else 3600)
    return 42


async def refund(order: int, cents: int) -> str:
    """Pays money back."""
    return "refunded"


async def slowly(request):
    await asyncio.sleep(3)
    yield "I found **order 42**, placed on Monday. I am paying back"
    await asyncio.sleep(3600)


@tool(replay="safe")
async def write_receipt(order: int) -> str:
    """Writes the receipt."""
    await asyncio.sleep(1)
    return "sent"


@tool(read_only=True)
def report() -> pd.DataFrame:
    """Lists and plots the refunds."""
    figure = Figure(figsize=(5, 1.5))
    figure.subplots().barh(["tea", "cups"], [590, 240])
    ToolCall.show(figure)
    return pd.DataFrame({"item": ["tea", "cups"], "cents": [590, 240]})


@workflow()
async def checkout(run, order):
    await run.step("reserve", lambda: "2 items", replay="safe")
    await run.sleep("cool off", 0.01)
    await run.step("refund", refund, order, 590)
    await run.step("ship", lambda: {}["address"], replay="safe")


def agent(name, *replies, approve=False):
    tools = [find_order, write_receipt, report, tool(replay="unsafe", approve=approve)(refund)]
    return Agent(name, model=ScriptedModel([*replies]), tools=tools)


finds, pays = ToolCall("find_order", {"customer": "ada"}), ToolCall("refund", {"order": 42, "cents": 590})
TABLE = "Done:\\n\\n| item | paid back |\\n|---|--:|\\n| tea | 590 cents |"
working = agent("working", finds, ToolCall("find_order", {"customer": "ben"}))
streaming = agent("streaming", finds, slowly)
asking = agent("asking", finds, pays, approve=True)
FORMULA = r"$$\\bar{x} = \\frac{1}{n} \\sum_{i=1}^n x_i = 415$$"
finished = agent("finished", ToolCall("report", {}), f"Refunds are between $2 and $6. Their mean in cents:\\n{FORMULA}")
recorded = agent("recorded", finds, pays, TABLE + "\\n\\n```sh\\nshop show 42\\n```")
UNSURE = "Your refund of **590 cents** may have gone through already. I did not send it again."
unsure = agent("unsure", finds, pays, UNSURE)
both = [pays, ToolCall("write_receipt", {"order": 42})]
billing = agent("billing", finds, both, "I have refunded **590 cents**, and sent the receipt.")
adapted = pydantic_ai.Agent(TestModel(custom_output_text="It is refunded."), name="adapted", tools=[refund])
'''

STATES = {
    "working": ("%%turn working", "will be read"),
    "streaming": ("%%turn streaming", "paying back"),
    "asking": ("%%turn asking", "needs you"),
    "finished": ("%%turn finished", "Their mean"),
    "recorded": ("%%turn recorded", "This is the recorded result"),
    "adapter": ("%%turn adapted", "It is refunded."),
    "workflow": ("book.start(checkout, 42)", "KeyError"),
    "unknown": ("%%turn unsure", "I did not send it again"),
    "recovered": ("%%turn billing", "sent the receipt"),
}
CRASHES = {"unknown": "%crash inside_tool:refund", "recovered": "%crash inside_tool:write_receipt"}
TABS = {"Chat": ".ab-entries", "Timeline": ".ab-tab:not([hidden]) table", "Graph": ".ab-tab svg .node"}


def resize(page, width):
    page.page.set_viewport_size({"width": width, "height": 900})
    page.page.wait_for_function("(width) => jupyterapp.shell.currentWidget.node.clientWidth < width", arg=width)


def start_runs(open_cells):
    cells = [f"{cell}\nRefund my order." if cell.startswith("%%") else cell for cell, _ in STATES.values()]
    page = open_cells(*cells, *CRASHES.values())
    page.command("application:toggle-left-area")
    page.run_cell("import asyncio")
    for state, (cell, says) in STATES.items():
        if state in CRASHES:
            page.run_cell(CRASHES[state])
        page.run_cell(cell)
        card = page.chat(cell)
        if state in CRASHES or state == "recorded":
            expect(card.locator(".ab-top")).to_contain_text("interrupted" if state in CRASHES else "finished")
            page.run_cell(cell)
        if state == "working":
            expect(card).to_contain_text("ben")
            card.get_by_role("textbox").fill("Only half of it")
            card.get_by_role("button", name="Steer").click()
        expect(card).to_contain_text(says)
    return page


def test_each_tab_in_each_state_width_and_theme(open_cells, browser):
    page = start_runs(open_cells)
    folder = Path(os.environ["AGENTBOOK_SHOTS"])
    sheets = defaultdict(list)
    flaws = []

    def take(card, state, look):
        card.evaluate("(card) => card.scrollIntoView({ block: 'center' })")
        picture = b64encode(card.screenshot(path=folder / state / f"{look}.png")).decode()
        sheets[state].append((look, f'<img src="data:image/png;base64,{picture}">'))
        found = broken_words(card) + out_of_reach(card) + page.violations(card)
        flaws.extend(f"{state} {look}: {flaw}" for flaw in found)

    for theme in ("dark", "light"):
        page.theme(theme.title())
        expect(page.page.locator("#jupyterlab-splash")).to_have_count(0)
        for width in (420, 1400):
            resize(page, width)
            for state, tab in product(STATES, reversed(TABS)):
                card = page.chat(STATES[state][0])
                card.get_by_role("tab", name=tab).dispatch_event("click")
                card.locator(TABS[tab]).first.wait_for()
                take(card, state, f"{tab.lower()}-{theme}-{width}")
        resize(page, 900)
        page.cell("%%turn billing").screenshot(path=ROOT / f".github/run-{theme}.png")
    page.restart()
    take(page.chat("%%turn working").filter(has_text="The kernel was restarted"), "restarted", "chat-light-900")

    sheet = browser.new_page(viewport={"width": 3200, "height": 300})
    style = "body{display:grid;grid-template-columns:repeat(4,auto);gap:12px;background:gray}"
    for state, pictures in sheets.items():
        images = "".join(image for _, image in sorted(pictures))
        sheet.set_content(f"<!doctype html><style>{style}</style>{images}")
        sheet.screenshot(path=folder / f"{state}.png", full_page=True)
    assert not flaws, "\n".join(flaws)
