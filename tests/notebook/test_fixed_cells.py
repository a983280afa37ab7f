"""A typo or a wrong API key halts the run. After the fix, the run resumes."""

from __future__ import annotations

import os
import re

import pytest
from support.providers.script import Answer, Call, Refusal

CELL = """prices = {{"order": 42}}

def receipt(request):
    return f"paid {{prices['{key}']}}"

buyer = Agent("buyer", model=ScriptedModel([ToolCall("pay", {{"what": "{key}"}}), receipt]), tools=[pay])
"""
PROVIDED = """
import re
import os
os.environ.update({environment})
buyer = Agent("buyer", model="openai-chat:local", tools=[pay])
"""
AGAIN = {
    "the cell": "%%turn buyer --run {run} --wait\nbuy",
    "the magic": "%resume {run} --wait",
    "the handle": "book.get('{run}').resume()\nawait book.get('{run}')",
    "the button": """
from agentbook.live_views.chat_actions import act
book.core.service.call(act, book.get("{run}"), {{"type": "resume"}})
await book.get("{run}")""",
}


@pytest.mark.parametrize("way", AGAIN)
def test_run_halted_by_a_typo_resumes_after_the_fix(kernel, ledger, way):
    run = way.replace(" ", "-")
    paid = ledger.count("pay")
    kernel.execute(CELL.format(key="oder"))
    halted = kernel.execute(f"%%turn buyer --run {run} --wait\nbuy").text
    assert re.search(rf"Run {run} is halted: KeyError: 'oder'\s+raised at cell \[\d+], line 4, in receipt: ret", halted)
    assert f"book.get({run!r}).resume()" in halted
    assert "its script" not in halted
    assert "rerun the cell that creates the agent" in " ".join(halted.split())

    kernel.execute(CELL.format(key="order"))
    cell = kernel.execute(AGAIN[way].format(run=run))
    assert not cell.errors, cell.errors[0]
    assert kernel.value(f"await book.get({run!r})") == "'paid 42'"
    assert ledger.count("pay") == paid + 1


@pytest.mark.parametrize("way", AGAIN)
def test_run_halted_by_a_wrong_api_key_resumes_with_a_new_one(kernel, ledger, provider, way):
    run = "key-" + way.replace(" ", "-")
    paid = ledger.count("pay")
    provider.say(Answer(calls=(Call("pay", {"what": "order"}),)), Refusal(401, "Incorrect API key"), Answer("Paid."))
    kernel.execute(PROVIDED.format(environment=provider.environment))
    halted = kernel.execute(f"%%turn buyer --run {run} --wait\nbuy").text
    assert "the API key was rejected (401). Set a valid key, or use another model." in " ".join(halted.split())

    kernel.execute("os.environ['OPENAI_API_KEY'] = 'sk-which-is-accepted'")
    cell = kernel.execute(AGAIN[way].format(run=run))
    assert not cell.errors, cell.errors[0]
    assert kernel.value(f"await book.get({run!r})") == "'Paid.'"
    assert ledger.count("pay") == paid + 1
    assert provider.asked[-1].key == "sk-which-is-accepted"


LETTER = """
import agentbook

@agentbook.workflow()
async def remind(run, _):
    await run.sleep("until Monday", NEVER)
    return {amount}
"""


def test_a_cell_that_redefines_the_workflow_of_a_sleeping_run_says_which_one_continues(kernel_with_clock):
    kernel = kernel_with_clock
    assert not kernel.execute(LETTER.format(amount=900) + "run = book.start(remind, run_id='letter')").errors
    kernel.until(lambda: kernel.value("run.status") == "'waiting'")
    assert kernel.execute(LETTER.format(amount="900  # dollars")).text == ""
    warned = kernel.execute(LETTER.format(amount=9)).text
    assert "`remind` was redefined (changed: code), but run letter continues with the old definition" in warned
    assert kernel.execute("book.get('letter').resume();").text == ""
    kernel.execute("clock.advance(timedelta(seconds=NEVER))")
    assert kernel.value("await run") == "9"


SHOP = """
from pydantic import BaseModel
from agentbook import Agent, ScriptedModel, ToolCall, tool, workflow
from support.agents.ledger import note

class Receipt(BaseModel):
    {field}: str

@tool(replay="safe")
def price() -> str:
    return "{unit}"

def charge() -> Receipt:
    note("step", "charge", "")
    return Receipt({field}="{unit}")

@workflow()
async def order(run, asks):
    await run.step("{unit}", charge)
    if asks:
        await run.ask("go", "Ship it?", bool)
    return "{unit}"

script = ScriptedModel([ToolCall("price", {{}}), lambda request: request.messages[-1].output])
seller = Agent("seller", model=script, tools=[price], instructions="{unit}")
"""
IMPORTS = """
%load_ext autoreload
%autoreload 2
import sys
sys.path.insert(0, {folder!r})
from agentbook import sub_agent
from shop import Receipt, order, price, script, seller
clerk = Agent("clerk", model=script, tools=[price])
ask = ScriptedModel([ToolCall("clerk", {{"input": "?"}}), lambda request: request.messages[-1].output])
boss = Agent("boss", model=ask, tools=[sub_agent("clerk", "Knows prices.", clerk)])
waiting = book.start(order, True)
waiting.pending(timeout=DEADLINE);
"""


def test_autoreload_updates_definitions_but_a_run_in_flight_is_still_checked(kernel, ledger, tmp_path):
    (file := tmp_path / "shop.py").write_text(SHOP.format(unit="cents", field="amount"))
    os.utime(file, (1e9, 1e9))
    assert not kernel.execute(IMPORTS.format(folder=str(tmp_path))).errors
    answers = "[book.start(each, '').wait(DEADLINE) for each in (seller, clerk, boss, order)], price()"
    assert kernel.value(answers) == repr((["cents"] * 4, "cents"))
    file.write_text(SHOP.format(unit="dollars", field="amount"))
    assert kernel.value(answers) == repr((["dollars"] * 4, "dollars"))
    assert kernel.value("Receipt is sys.modules['shop'].Receipt") == "True"
    charged = ledger.count("charge")
    (halt,) = kernel.execute("%autoreload 0\nwaiting.resume()\nwaiting.answer('go', True)\nwaiting.wait()").errors
    assert "StepMismatch" in halt
    assert ledger.count("charge") == charged


def test_an_agent_that_holds_an_outdated_tool_warns(kernel):
    define = "@tool(replay='safe')\ndef rate() -> int:\n    return {}\n"
    kernel.execute(define.format(1) + "bank = Agent('bank', model=ScriptedModel(['ok']), tools=[rate])")
    assert kernel.execute(define.format("1  # unchanged") + "book.start(bank, '');").text == ""
    assert "old definition of `rate`" in kernel.execute(define.format(2) + "book.start(bank, '');").text


@pytest.mark.parametrize("head", ["class Bill(BaseModel)", "@dataclass\nclass Bill", "class Bill(NamedTuple)"])
def test_a_function_returns_the_class_that_its_cell_defined_last(kernel, head):
    imports = "from dataclasses import dataclass\nfrom typing import NamedTuple\nfrom pydantic import BaseModel\n"
    define = f"{imports}{head}:\n    order: int\n"
    kernel.execute(f"{define}old = Bill(order=1)\ndef bill(like) -> list[Bill] | None:\n    return [Bill(order=2)]")
    step = "async with book.run(os.urandom(8).hex()) as run:\n    (made,) = await run.step('bill', bill, {})"
    for more, argument in (("", "old"), ("    paid: bool = True", "None")):
        kernel.execute(define + more)
        assert not kernel.execute(step.format(argument)).errors
        assert kernel.value("type(made) is Bill") == "True"


def test_an_object_of_another_thread_is_explained(kernel):
    kernel.execute("import sqlite3\ndb = sqlite3.connect(':memory:')")
    step = "async with book.run('db') as r:\n    await r.step('read', lambda: db.execute('select 1'), replay='safe')"
    assert "check_same_thread" in kernel.execute(step).errors[0]
