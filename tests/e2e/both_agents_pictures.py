"""Each view of an `Agent` beside that of a Pydantic AI agent, for people to look at: `make pictures`.

Both wait for an approval, and lose their kernel inside an unsafe tool. Not a part of the suite.
"""

import os
from base64 import b64encode
from pathlib import Path

import pytest
from playwright.sync_api import expect

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

AGENTS = """
import asyncio
from decimal import Decimal
import pydantic_ai as ai
from pydantic_ai.models.function import FunctionModel
from agentbook import Agent, Durable, ModelReply, ScriptedModel, tool
%load_ext agentbook
book = %agentbook up --durability process

async def find(order: int) -> dict:
    await asyncio.sleep(0.1)
    return {"cents": 590}

async def check(order: int) -> bool:
    return True

async def refund(order: int) -> str:
    await asyncio.sleep(3600)

SCRIPT = [("Let me look.", ["find", "check"]), (None, ["refund"]), ("Your **590 cents** may be paid.", [])]
TOKENS = {"input_tokens": 90, "output_tokens": 10}

def reply(messages, _):
    text, names = SCRIPT[sum(each.kind == "response" for each in messages)]
    parts = [ai.TextPart(text)] * bool(text) + [ai.ToolCallPart(name, {"order": 42}) for name in names]
    return ai.ModelResponse(parts, usage=ai.RequestUsage(**TOKENS, cost=Decimal("0.002")))

safe = {"agentbook": {"replay": "safe"}}
tools = [ai.Tool(find, metadata=safe), check, ai.Tool(refund, requires_approval=True)]
theirs = ai.Agent(FunctionModel(reply, model_name="scripted"), name="teller", tools=tools)

calls = lambda names: [{"id": name, "name": name, "input": {"order": 42}} for name in names]
replies = [ModelReply(text=text, tool_calls=calls(names), usage=TOKENS | {"cost": 0.002}) for text, names in SCRIPT]
tools = [tool(replay="safe")(find), tool(replay="unsafe")(check), tool(replay="unsafe", approve=True)(refund)]
ours = Agent("clerk", model=ScriptedModel(replies), tools=tools)

book.start(ours, "Refund my order.", run_id="ours")
book.start(theirs, "Refund my order.", run_id="started")
task = asyncio.create_task(theirs.run("Refund my order.", capabilities=[Durable("one-line")]))
while len(book.runs()) < 3:
    await asyncio.sleep(0.1)
"""

RUNS = ("ours", "started", "one-line")
VIEWS = ("chat", "timeline", "costs", "graph", "gantt")


def test_each_view_of_both_kinds_of_agent(open_cells, browser):
    page = open_cells(*(f"%{view} {run}" for view in VIEWS for run in RUNS))
    page.command("application:toggle-left-area")
    page.page.set_viewport_size({"width": 900, "height": 9000})
    sheet = browser.new_page(viewport={"width": 2100, "height": 300})

    def take(name, says, *views):
        pictures = []
        for run in RUNS:
            expect(page.chat(f"%chat {run}")).to_contain_text(says, timeout=60_000)
        for cell in (f"%{view} {run}" for view in views for run in RUNS):
            if not cell.startswith(("%chat", "%timeline")):
                page.run_cell(cell)
                page.await_all()
            picture = page.cell(cell).locator(".jp-OutputArea-output:visible").last.screenshot()
            pictures.append(f'<img width="680" src="data:image/png;base64,{b64encode(picture).decode()}">')
        sheet.set_content(f"<style>img{{vertical-align:top;margin:4px}}</style>{''.join(pictures)}")
        sheet.screenshot(path=Path(os.environ["AGENTBOOK_SHOTS"], f"both-{name}.png"), full_page=True)

    page.run_all()
    page.await_all()
    take("asking", "needs you", "chat", "timeline")
    for run in RUNS:
        page.chat(f"%chat {run}").get_by_role("button", name="Approve").click()
    take("working", "running refund", "chat", "timeline")
    page.restart()
    page.run_all()
    page.await_all()
    take("finished", "finished", "chat", "timeline")
    take("figures", "finished", "costs", "graph", "gantt")
