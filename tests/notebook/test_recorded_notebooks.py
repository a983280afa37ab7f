"""A notebook is recorded once, and then passes nbval in an empty folder, without a key or a provider."""

import nbformat
import pytest
from support.recorded_notebooks import FIRST_CELL, TOOLS, assert_passes_without_a_key, record, run_in_ci

from agentbook.crashlab.notebook_outputs import comparable

LOOP = """
import json

import openai

tools = {tool.__name__: tool for tool in journaled_tools([lookup, refund], read_only=["lookup"])}
offered = [{"type": "function", "function": {"name": name, "parameters": {"type": "object"}}} for name in tools]


def support(question):
    messages = [{"role": "user", "content": question}]
    with openai.OpenAI() as client:
        while True:
            reply = client.chat.completions.create(model="gpt-5", messages=messages, tools=offered).choices[0].message
            if not reply.tool_calls:
                return reply.content
            messages.append(reply)
            for call in reply.tool_calls:
                result = tools[call.function.name](**json.loads(call.function.arguments))
                messages.append({"role": "tool", "tool_call_id": call.id, "content": json.dumps(result)})


clerk = FunctionAgent(support)
"""

BLOCK = 'with journaled("order-42"):\n    answer = support("Refund order 42.")\nprint(answer)'


@pytest.mark.nightly
def test_a_notebook_with_the_openai_client_passes_until_its_output_changes(tmp_path):
    turn = "%%turn clerk --wait\nRefund order 42, please."
    crash = ["%crash after_result", "%%turn clerk --wait\nRefund order 42 at once.", "%resume --wait"]
    assert_passes_without_a_key(tmp_path, [FIRST_CELL, TOOLS, LOOP, turn, *crash, BLOCK, BLOCK])

    notebook = nbformat.read(tmp_path / "laptop/billing.ipynb", as_version=4)
    del notebook.cells[3:-1]
    notebook.cells[-1].source = BLOCK.replace("(answer)", "(answer.upper())")
    nbformat.write(notebook, tmp_path / "laptop/billing.ipynb")
    done = run_in_ci(tmp_path / "laptop", tmp_path / "edited")
    assert "1 failed, 3 passed" in done.stdout
    assert "ORDER 42 IS REFUNDED." in done.stdout


def test_a_notebook_with_pydantic_ai_passes(tmp_path):
    agent = """
import pydantic_ai

clerk = pydantic_ai.Agent("openai:gpt-6.1-terra", name="clerk", tools=[lookup, refund])
"""
    streamed = """
async with clerk.run_stream("Refund order 42.", capabilities=[Durable("order-42")]) as result:
    print(await result.get_output())
"""
    assert_passes_without_a_key(tmp_path, [FIRST_CELL, TOOLS, agent, "%%turn clerk --wait\nRefund 42.", streamed])


APPROVALS = """
import os

import pydantic_ai

import agentbook
from agentbook import Agent, ScriptedModel, ToolCall, sub_agent, tool, workflow

book = agentbook.current()
own_tools = [tool(read_only=True)(lookup), tool(replay="unsafe", approve=True)(refund)]
clerk = Agent("clerk", model="openai:gpt-6.1-terra", tools=own_tools)
theirs = pydantic_ai.Agent("openai:gpt-6.1-terra", tools=[lookup, pydantic_ai.Tool(refund, requires_approval=True)])
if "AGENTBOOK_MODELS" not in os.environ:  # the author's clicks
    book.on_pending("author", lambda asked: book.get(asked.item.run).approve(asked.item.subject))
"""


def test_a_wait_approves_a_call_whose_result_is_recorded(tmp_path):
    loop = LOOP.replace('read_only=["lookup"]', 'read_only=["lookup"], approve=["refund"]')
    durable = 'print((await theirs.run("Refund order 42.", capabilities=[Durable("theirs")])).output)'
    turn = "%%turn clerk --wait\nRefund order 42."
    assert_passes_without_a_key(tmp_path, [FIRST_CELL, TOOLS, loop, APPROVALS, turn, durable, BLOCK])


STEP = """
import agentbook

async with agentbook.current().run("settle") as run:
    await run.step("wire", note, "wire ")
"""


@pytest.mark.rule("a-replay-runs-no-effect")
def test_a_step_fails_the_test_unless_it_is_live(tmp_path):
    notebooks = {"named": "%agentbook record --live wire", "unnamed": ""}
    for name, choice in notebooks.items():
        cells = [nbformat.v4.new_code_cell(cell) for cell in ("%load_ext agentbook", choice, TOOLS, STEP) if cell]
        (tmp_path / name).mkdir()
        (tmp_path / name / "billing.jsonl").touch()
        nbformat.write(nbformat.v4.new_notebook(cells=cells), tmp_path / name / "billing.ipynb")

    output = run_in_ci(tmp_path / "unnamed", tmp_path / "refused").stdout
    assert "1 failed" in output, output
    assert "--live wire" in output
    assert not (tmp_path / "refused/notebooks/ledger.txt").exists()
    for name, options in {"named": (), "unnamed": ("--agentbook-live",)}.items():
        done = run_in_ci(tmp_path / name, tmp_path / f"ci-{name}", *options)
        assert done.returncode == 0, done.stdout
        assert (tmp_path / f"ci-{name}/notebooks/ledger.txt").read_text("utf-8") == "wire "


def test_a_book_that_the_notebook_names_is_replaced_by_an_empty_one(tmp_path):
    real = tmp_path / "real"
    up = f"%agentbook up --dir {real}"
    cells = [nbformat.v4.new_code_cell(cell) for cell in ("%load_ext agentbook", up, up, TOOLS, STEP)]
    (tmp_path / "author").mkdir()
    (tmp_path / "author/billing.jsonl").touch()
    nbformat.write(nbformat.v4.new_notebook(cells=cells), tmp_path / "author/billing.ipynb")

    done = run_in_ci(tmp_path / "author", tmp_path / "ci", "--agentbook-live")
    assert done.returncode == 0, done.stdout
    assert not real.exists()


def test_a_saved_prompt_or_notice_is_not_compared():
    saved = [
        {"output_type": "display_data", "data": {"text/plain": "", "text/html": " "}},
        {"output_type": "display_data", "data": {"text/plain": "agentbook: run a needs your input: May pay() run?"}},
        {"output_type": "display_data", "data": {"text/html": "<div hidden data-agentbook-effects='…'></div>"}},
        {"output_type": "stream", "text": "agentbook: Approve pay()? [y, n [REASON]] y\nPaid.\n"},
        {"output_type": "stream", "text": "Run a is the first try of its cell. The newest one is …\n"},
    ]
    assert comparable("run.wait()", saved) == [{"output_type": "stream", "text": "Paid.\n"}]


QUESTIONS = """
import asyncio
import threading


@workflow()
async def sizes(run, timeout):
    return await run.ask("size", "Which size?", str, timeout=timeout)


@workflow()
async def has_a_step(run, _):
    await run.step("refund", refund, 42)


@tool(read_only=True)
def order_shirt() -> str:
    return book.start(sizes).wait()


def calling(name, called, **arguments):
    return Agent(name, model=ScriptedModel([ToolCall(called.name, arguments), "Done."]), tools=[called])


payer = calling("payer", tool(name="pay", replay="unsafe", approve=True)(refund), order=42)
agentbook.record("billing.jsonl", live=["lookup", "pay"])
unjournaled = pydantic_ai.Agent("openai:gpt-6.1-terra", tools=[lookup])
unjournaled.tool_plain(refund, requires_approval=True, durable=False)
"""

UNANSWERED = {
    "%%turn payer --wait\nPay.": "approve('1.1')",
    'await book.start(calling("boss", sub_agent("payer", "Pays.", payer), input="Pay."), "Go.")': "May pay(",
    'book.start(calling("shopper", order_shirt), "Go.").wait()': "Which size?",
    'async with book.run("block") as run:\n    await run.ask("name", "Which name?", str)': "answer('name', …)",
    # The recording has results of `refund`, but it would not supply these.
    "book.start(has_a_step, step=True).wait()": "May refund(",
    'await unjournaled.run("Refund order 42.", capabilities=[Durable("unjournaled")])': "May refund(",
}

ANSWERED = [
    'run = book.start(sizes)\nrun.pending(60)\nthreading.Timer(2, run.answer, ["size", "L"]).start()\nrun.wait()',
    "run = book.start(sizes)\nwaiting = asyncio.ensure_future(run)",
    'await asyncio.to_thread(threading.Event().wait, 2)\nrun.answer("size", "L")\nawait waiting',
    'for info in book.runs("running"):\n    book.get(info.id).cancel()',
]


def test_a_wait_fails_at_a_question_unless_the_notebook_answers_it(tmp_path):
    durable = 'result = await theirs.run("Refund order 42.", capabilities=[Durable("theirs")])'
    notebook = record(tmp_path / "laptop", [FIRST_CELL, TOOLS, APPROVALS, durable])
    cells = [QUESTIONS, *UNANSWERED, *ANSWERED]
    notebook.cells += [nbformat.v4.new_code_cell(f"{cell}\n# NBVAL_IGNORE_OUTPUT") for cell in cells]
    nbformat.write(notebook, tmp_path / "laptop/billing.ipynb")
    output = run_in_ci(tmp_path / "laptop", tmp_path / "ci").stdout

    assert f"{len(UNANSWERED)} failed, {len(notebook.cells) - len(UNANSWERED)} passed" in output, output
    reports = output.partition("short test summary info")[0]  # in CI, that summary repeats each error in full
    errors = reports.split("no user can answer under")[1:]
    for error, expected in zip(errors, UNANSWERED.values(), strict=True):
        assert expected in error.partition("Answer in code")[0]
    assert "refund" not in (tmp_path / "ci/notebooks/ledger.txt").read_text("utf-8")
