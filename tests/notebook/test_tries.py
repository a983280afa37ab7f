"""A cell's tries in the table of runs, the ways out of a halt, and equal halts in the dashboard."""

from __future__ import annotations

import pytest
from support.widget_requests import ask, chat

AGENTS = """
from agentbook import ModelError, ModelReply

def refuses(request):
    raise ModelError("the request is too long")

def poet_with(instructions):
    reply = lambda request: ModelReply(text=request.system, usage={"input_tokens": 70, "output_tokens": 7})
    return Agent("poet", model=ScriptedModel([reply]), instructions=instructions)

reader = Agent("reader", model=ScriptedModel([refuses]))
payer = Agent("payer", model=ScriptedModel([asks("pay", "what"), refuses]), tools=[pay])
"""


@pytest.fixture(scope="module", autouse=True)
def _agents(kernel):
    assert not kernel.execute(AGENTS).errors


def test_the_table_of_runs_has_each_try_with_its_cost(kernel):
    for style in ("rhyme", "prose"):
        kernel.execute(f"poet = poet_with('Write in {style}.')")
        kernel.execute("%%turn poet --wait -o run\nRoses", cellId="poem")
    row = "book.runs().to_frame().loc[run.id]"
    assert kernel.value(f"{row}[['input', 'answer']].tolist()") == repr(["Roses", "Write in prose."])
    assert kernel.value(f"bool({row}.tokens == 77 and {row}.seconds > 0)") == "True"
    assert ">77<" in kernel.execute("%runs").result["text/html"]


def test_again_replaces_a_halted_run_that_made_no_unsafe_call(kernel):
    for _ in range(2):
        kernel.execute("%%turn reader --wait --again -o run\nRead", cellId="read")
    assert kernel.value("run.id[-6:], book.get(run.id[:-6]).status") == repr(("--try2", "cancelled"))


def test_a_run_that_halted_after_an_unsafe_call_must_be_cancelled_before_it_starts_afresh(kernel, ledger):
    paid = ledger.count("pay")
    kernel.execute("%%turn payer --wait\nrent", cellId="pay")
    cell = kernel.execute("%%turn payer --wait --again\nrent", cellId="pay")
    assert "halted after an unsafe call" in cell.text
    halted = chat(kernel, cell.chat, "halted")
    assert halted["frame"]["cancel"]
    assert [entry for entry in halted["entries"] if "ab-note ab-bad" in entry["html"]] == []
    assert ledger.count("pay") == paid + 1
    ask(kernel, cell.chat, type="cancel")
    kernel.execute("%%turn payer --wait --again\nrent", cellId="pay")
    assert ledger.count("pay") == paid + 2


def test_equal_halts_are_grouped_and_cancelled_together(kernel):
    kernel.execute("clerk = Agent('clerk', model=reader.model)\nbatch = [book.start(clerk, n) for n in range(3)]")
    kernel.execute("[run.pending(DEADLINE) for run in batch]")
    kernel.execute("done = book.start(greeter, 'hi', run_id='done').wait(DEADLINE)")
    board = kernel.execute("%agentbook").dashboard

    def groups():
        return [each for each in ask(kernel, board, type="snapshot")["dashboard"]["halts"] if each["agent"] == "clerk"]

    (group,) = kernel.until(lambda: [each for each in groups() if len(each["runs"]) == 3])
    assert ask(kernel, board, type="cancel_all", runs=[*group["runs"], "done"])["report"] == "3 cancelled, 1 skipped"
    kernel.until(lambda: not groups())
