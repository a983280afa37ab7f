"""Each view of an `Agent` beside that of a Pydantic AI agent, for people to look at: `make soak NAME=pictures`.

Both wait for an approval, and lose their kernel inside an unsafe tool. Not a part of the suite.
"""

import os
import re
import shlex
import subprocess
import sys
from base64 import b64encode
from functools import partial
from pathlib import Path

import pytest
from jupyter_lab import choose
from playwright.sync_api import expect

pytestmark = [pytest.mark.timeout(600)]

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
"""

START = """
book.start(ours, "Refund my order.", run_id="{0}")
book.start(theirs, "Refund my order.", run_id="{1}")
task = asyncio.create_task(theirs.run("Refund my order.", capabilities=[Durable("{2}")]))
while len(book.runs()) % 3:
    await asyncio.sleep(0.1)
"""

# Each run is denied a call, is allowed one that is then cut, and asks a question.
DECIDE = """
from agentbook import OutcomeUnknown, ToolCall

async def wire(order: int) -> str:
    raise OutcomeUnknown("the bank is silent")

async def colour(order: int) -> str:
    raise ai.CallDeferred

SCRIPT = [(None, ["refund"]), (None, ["colour"]), (None, ["wire"]), ("Done.", [])]
halts = {"agentbook": {"on_unknown": "halt"}}
tools = [ai.Tool(refund, requires_approval=True), colour, ai.Tool(wire, requires_approval=True, metadata=halts)]
theirs = ai.Agent(FunctionModel(reply, model_name="scripted"), name="teller", tools=tools)

@tool(replay="safe")
async def colour(order: int, call: ToolCall) -> str:
    return await call.ask("What is the result of colour?")

replies = [ModelReply(text=text, tool_calls=calls(names)) for text, names in SCRIPT]
careful = tool(replay="unsafe", approve=True, on_unknown="halt")
ours = Agent("clerk", model=ScriptedModel(replies), tools=[careful(refund), colour, careful(wire)])
"""

RUNS = ("ours", "started", "one-line")
VIEWS = ("chat", "timeline", "costs", "graph", "gantt")


@pytest.fixture
def side_by_side(open_cells, browser):
    """Opens a notebook with views of the runs. Gives the page, and what takes a picture."""

    def opened(prefix, views, *cells):
        runs = [prefix + run for run in RUNS]
        page = open_cells(*cells, START.format(*runs), *(f"%{view} {run}" for view in views for run in runs))
        page.page.set_viewport_size({"width": 900, "height": 9000})
        if page.page.locator("#jp-left-stack").is_visible():
            page.command("application:toggle-left-area")
        page.run_all()
        page.await_all()
        return page, partial(take_picture, page, runs, browser.new_page(viewport={"width": 2100, "height": 300}))

    return opened


def take_picture(page, runs, sheet, name, says, *views):
    pictures = []
    for run in runs:
        expect(page.chat(f"%chat {run}")).to_contain_text(says, timeout=60_000)
    for cell in (f"%{view} {run}" for view in views for run in runs):
        if not cell.startswith(("%chat", "%timeline")):
            page.run_cell(cell)
            page.await_all()
        picture = page.cell(cell).locator(".jp-OutputArea-output:visible").last.screenshot()
        pictures.append(f'<img width="680" src="data:image/png;base64,{b64encode(picture).decode()}">')
    sheet.set_content(f"<style>img{{vertical-align:top;margin:4px}}</style>{''.join(pictures)}")
    sheet.screenshot(path=Path(os.environ["AGENTBOOK_SHOTS"], f"both-{name}.png"), full_page=True)


def test_each_view_of_both_kinds_of_agent(side_by_side):
    page, take = side_by_side("", VIEWS)
    take("asking", "needs you", "chat", "timeline")
    for run in RUNS:
        choose(page.chat(f"%chat {run}").get_by_role("button", name="Approve"))
    take("working", "running refund", "chat", "timeline")
    page.restart()
    page.run_all()
    page.await_all()
    take("finished", "finished", "chat", "timeline")
    take("figures", "Resumed in kernel", "costs", "graph", "gantt")


@pytest.mark.parametrize("way", ["buttons", "commands"])
def test_each_decision_of_a_person(side_by_side, lab, way):
    page, take = side_by_side(f"{way}-", VIEWS[:2], DECIDE)

    def agentbook(*words):
        environment = lab.environment | {"AGENTBOOK_DURABILITY": "process", "COLUMNS": "500"}
        return subprocess.check_output([sys.executable, "-m", "agentbook", *words], env=environment, text=True)

    def decide(says, opens, text, button, verb, *options):
        take(f"{way}-{verb}", says, "chat", "timeline")
        pending = agentbook("pending")
        for run in (f"{way}-{run}" for run in RUNS):
            if way == "commands":
                subject = re.findall(rf"agentbook \w+ {run} (\S+)", pending)[0]
                agentbook(verb, run, *shlex.split(subject), *options, *[text] * bool(text))
                continue
            chat = page.chat(f"%chat {run}")
            if opens:
                choose(chat.get_by_role("button", name=opens))
            if text:
                chat.get_by_role("textbox").first.fill(text)
            choose(chat.get_by_role("button", name=button, exact=True))

    decide("May refund", "Deny…", "too much", "Deny", "deny", "--reason")
    decide("What is the result", None, "blue", "Answer", "answer")
    decide("May wire", None, None, "Approve", "approve")
    decide("may or may not have", "It happened…", "receipt 7", "Record that it happened", "resolve", "--value")
    take(f"{way}-resolved", "says it happened", "chat")
    page.run_cell("book.start(ours")  # the one line has raised `ResumeHalt`
    take(f"{way}-finished", "Done.", "chat", "timeline")
    for run in RUNS:
        expect(page.widget(f"%timeline {way}-{run}")).to_contain_text("receipt 7")
