"""Pictures of the card for people to look at: `make soak NAME=pictures`. Not a part of the suite.

Its seven states, at three widths and in both themes, as contact sheets in `AGENTBOOK_SHOTS`; and the README's pictures.
"""

from __future__ import annotations

import os
from base64 import b64encode
from pathlib import Path

import pytest
from jupyter_lab import ROOT
from playwright.sync_api import expect

pytestmark = [pytest.mark.timeout(600)]

AGENTS = '''
import asyncio
from agentbook import Agent, ScriptedModel, ToolCall, tool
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


def agent(name, *replies, approve=False):
    tools = [find_order, tool(replay="unsafe", approve=approve)(refund)]
    return Agent(name, model=ScriptedModel([*replies]), tools=tools)


finds, pays = ToolCall("find_order", {"customer": "ada"}), ToolCall("refund", {"order": 42, "cents": 590})
TABLE = "Done:\\n\\n| item | paid back |\\n|---|--:|\\n| tea | 590 cents |"
working = agent("working", finds, ToolCall("find_order", {"customer": "ben"}))
streaming = agent("streaming", finds, slowly)
asking = agent("asking", finds, pays, approve=True)
MORE = "\\n\\n- see [the order](https://example.org)\\n\\n```sh\\nshop show 42\\n```"
finished = agent("finished", finds, pays, TABLE + MORE)
recorded = agent("recorded", finds, pays, TABLE)
UNSURE = "Your refund of **590 cents** may have gone through already. I did not send it again."
billing = agent("billing", finds, pays, UNSURE)
'''

STATES = {
    "working": ("working", "running find_order"),
    "streaming": ("streaming", "paying back"),
    "needs you": ("asking", "needs you"),
    "finished": ("finished", "Done:"),
    "recorded": ("recorded", "This is the recorded result"),
    "taken over": ("billing", "I did not send it again"),
}

FLAWS = """(card) => {
  const seen = (node) => node.checkVisibility() && !node.closest('.ab-spoken');
  const wide = [card, ...card.querySelectorAll('*')].filter(
    (node) => seen(node) && getComputedStyle(node).overflowX !== 'visible' && node.scrollWidth > node.clientWidth + 1);
  const flaws = wide.map((node) => `too wide: ${node.className}`);
  const texts = document.createTreeWalker(card, NodeFilter.SHOW_TEXT);
  for (let text; (text = texts.nextNode()); ) {
    for (const word of seen(text.parentElement) ? text.data.matchAll(/\\w+/g) : []) {
      const range = new Range();
      range.setStart(text, word.index);
      range.setEnd(text, word.index + word[0].length);
      if (new Set([...range.getClientRects()].map((box) => box.top)).size > 1) flaws.push(`broken: ${word[0]}`);
    }
  }
  return flaws;
}"""


def looks(page):
    for theme in ("Dark", "Light"):
        page.theme(theme)
        expect(page.page.locator("#jupyterlab-splash")).to_have_count(0)
        for width in (420, 900, 1400):
            page.page.set_viewport_size({"width": width, "height": 1800})
            page.page.wait_for_function("(width) => jupyterapp.shell.currentWidget.node.clientWidth < width", arg=width)
            yield theme.lower(), width


def test_the_card_in_each_state_width_and_theme(open_cells, browser):
    *cells, last = (f"%%turn {agent}\nRefund my order." for agent, _ in STATES.values())
    page = open_cells(*cells, "%crash inside_tool:refund", last)
    page.command("application:toggle-left-area")
    page.run_all()
    page.await_all()
    for agent, stands in (("recorded", "finished"), ("billing", "interrupted")):
        page.chat(f"%%turn {agent}").locator(".ab-top", has_text=stands).wait_for()
        page.run_cell(f"%%turn {agent}")
    page.cells.first.locator(".jp-InputPrompt").click()
    page.page.mouse.move(0, 0)
    sheets, flaws = {}, []

    def take(look, state, agent, says):
        card = page.chat(f"%%turn {agent}")
        expect(card).to_contain_text(says, timeout=30_000)
        card.evaluate("(card) => card.scrollIntoView({ block: 'center' })")
        picture = f'<img src="data:image/png;base64,{b64encode(card.screenshot()).decode()}">'
        sheets.setdefault(look, []).append(f'<div style="break-inside:avoid"><p>{state}</p>{picture}</div>')
        flaws.extend(f"{state} {look}: {flaw}" for flaw in card.evaluate(FLAWS) + page.violations(card))

    for look in looks(page):
        for state, shown in STATES.items():
            take(look, state, *shown)
        if look[1] == 900:
            page.cell("%%turn billing").screenshot(path=ROOT / f".github/run-{look[0]}.png")
    page.chat("%%turn working").get_by_role("textbox").fill("Please hurry")
    page.restart()
    for look in looks(page):
        take(look, "kernel gone", "working", "The kernel was restarted")

    sheet = browser.new_page()
    for (theme, width), pictures in sheets.items():
        columns = {420: 4, 900: 2, 1400: 1}[width]
        sheet.set_viewport_size({"width": columns * (width - 60), "height": 400})
        style = f"<style>:root{{color-scheme:{theme}}}body{{columns:{columns};font:13px sans-serif}}</style>"
        sheet.set_content(f"<!doctype html>{style}{''.join(pictures)}")
        sheet.screenshot(path=Path(os.environ["AGENTBOOK_SHOTS"], f"card-{width}-{theme}.png"), full_page=True)
    assert not flaws, "\n".join(flaws)
