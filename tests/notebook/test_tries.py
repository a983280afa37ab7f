"""The edit loop in a card: a cell's tries, the ways out of a halt, and equal halts in the dashboard."""

from __future__ import annotations

import pytest
from support.widget_requests import answers, ask, chat

AGENTS = """
from agentbook import ModelError, ModelReply

def refuses(request):
    raise ModelError("the request is too long")

def poet_with(instructions):
    reply = lambda request: ModelReply(text=request.system, usage={"input_tokens": 70, "output_tokens": 7})
    return Agent("poet", model=ScriptedModel([reply]), instructions=instructions)

reader = Agent("reader", model=ScriptedModel([refuses]))
payer = Agent("payer", model=ScriptedModel([asks("pay", "what"), refuses]), tools=[pay])
pays_and_quotes = ScriptedModel([asks("pay", "what"), lambda request: "Paid. " + request.system])
"""

WAITER = """
async def waits(request):
    return await hold("soup") if request.system == "Wait." else "Here."

waiter = Agent("waiter", model=waits, instructions={!r})
"""

MEASURER = """
@tool(read_only=True)
def measure(what: str):
    return what + " in {unit}"

async def measures(request):
    last = request.messages[-1]
    return ToolCall("measure", dict(what=last.content)) if last.role == "user" else last.output

measurer = Agent("measurer", model=measures, tools=[measure])
"""


@pytest.fixture(scope="module", autouse=True)
def _agents(kernel):
    assert not kernel.execute(AGENTS).errors


def test_a_cell_keeps_its_tries_and_shows_how_the_agent_has_changed(kernel):
    kernel.execute("poet = poet_with('Write in rhyme.')")
    kernel.execute("%%turn poet --wait\nRoses", cellId="poem")
    kernel.execute("%%turn poet --wait\nRoses", cellId="another")
    kernel.execute("poet = poet_with('Write in prose.')")
    card = kernel.execute("%%turn poet\nRoses", cellId="poem").chat
    (change,) = chat(kernel, card, "completed")["frame"]["cell"]["changes"]
    assert change["part"] == "instructions"
    assert change["pieces"] == [["Write in ", ""], ["rhyme", "del"], ["prose", "ins"], [".", ""]]

    assert ask(kernel, card, type="new_run")["type"] == "done"
    second = chat(kernel, card, "completed")
    assert (answers(second)[-1], second["frame"]["cell"]["changes"]) == ("Write in prose.", [])

    card = kernel.execute("%%turn poet\nViolets", cellId="poem").chat
    cell = chat(kernel, card, "completed")["frame"]["cell"]
    assert (cell["number"], len(cell["tries"])) == (3, 3)
    ask(kernel, card, type="show_try", run=cell["tries"][0])
    first = chat(kernel, card, "completed")
    assert (answers(first)[-1], first["frame"]["cell"]["number"]) == ("Write in rhyme.", 1)
    assert "<ins>prose</ins>" in ask(kernel, card, type="compare")["comparison"]
    assert ask(kernel, card, type="show_try", run="any-other-run")["type"] == "error"

    row = f"book.runs().to_frame().loc[{cell['tries'][2]!r}]"
    assert kernel.value(f"{row}[['input', 'answer']].tolist()") == repr(["Violets", "Write in prose."])
    assert kernel.value(f"bool({row}.tokens == 77 and {row}.seconds > 0)") == "True"
    assert ">77<" in kernel.execute("%runs").result["text/html"]


def test_fork_and_compare_adds_a_try_that_finishes_and_repeats_no_effect(kernel, ledger):
    paid = ledger.count("pay")
    define = "cashier = Agent('cashier', model=pays_and_quotes, tools=[pay], instructions={!r})".format
    kernel.execute(define("Be brief."))
    kernel.execute("%%turn cashier --wait\nrent", cellId="fork")
    kernel.execute(define("Be **kind**."))
    for _ in range(2):  # the second execution finds the same fork
        card = kernel.execute("%%turn cashier\nrent", cellId="fork").chat
        assert chat(kernel, card, "completed")["frame"]["cell"]["unsafe"] == "pay"
        assert ask(kernel, card, type="fork_and_compare")["type"] == "done"
        cell = chat(kernel, card, "completed")["frame"]["cell"]
        assert (cell["number"], len(cell["tries"]), cell["changes"]) == (2, 2, [])
    comparison = ask(kernel, card, type="compare")["comparison"]
    assert comparison.count("Paid.") == 2
    assert comparison.index("<strong>kind</strong>") < comparison.index("instructions")
    assert ledger.count("pay") == paid + 1


def test_fork_and_compare_runs_an_edited_tool_for_the_last_message(kernel):
    kernel.execute(MEASURER.format(unit="cm"))
    kernel.execute("%%turn measurer --wait --run sizes\ndoor", cellId="door")
    kernel.execute("%%turn measurer --wait --run sizes\ndesk", cellId="desk")
    kernel.execute(MEASURER.format(unit="inches"))
    card = kernel.execute("%%turn measurer --run sizes\ndesk", cellId="desk").chat
    assert ask(kernel, card, type="fork_and_compare")["type"] == "done"
    kernel.until(lambda: "desk in inches" in str(chat(kernel, card, "completed")))
    fork = chat(kernel, card, "completed")
    assert answers(fork) == ["door in cm", "desk in inches"]
    assert fork["frame"]["cell"]["number"] == 2


def test_a_fork_in_flight_is_resumed_by_its_cell_after_a_restart(kernel, ledger, setup_cell):
    kernel.execute(WAITER.format("Hurry."))
    kernel.execute("%%turn waiter --wait\nsoup", cellId="restart")
    kernel.execute(WAITER.format("Wait."))
    ask(kernel, kernel.execute("%%turn waiter\nsoup", cellId="restart").chat, type="fork_and_compare")
    kernel.until(lambda: ledger.count("hold"))
    kernel.stop()
    kernel.open_gate("soup")
    kernel.start().execute(setup_cell + AGENTS + WAITER.format("Wait."))
    card = kernel.execute("%%turn waiter\nsoup", cellId="restart").chat
    _, fork = chat(kernel, card, "completed")["frame"]["cell"]["tries"]
    ask(kernel, card, type="show_try", run=fork)
    assert answers(chat(kernel, card, "completed")) == ["held"]


def test_again_replaces_a_halted_run_that_made_no_unsafe_call(kernel):
    for _ in range(2):
        kernel.execute("%%turn reader --wait --again -o run\nRead", cellId="read")
    assert kernel.value("run.id[-2:], book.get(run.id[:-2]).status") == repr(("-2", "cancelled"))


def test_a_run_that_halted_after_an_unsafe_call_must_be_cancelled_before_a_new_one(kernel, ledger):
    paid = ledger.count("pay")
    kernel.execute("%%turn payer --wait\nrent", cellId="pay")
    cell = kernel.execute("%%turn payer --wait --again\nrent", cellId="pay")
    assert "already called pay" in cell.text
    halted = chat(kernel, cell.chat, "halted")
    assert halted["frame"]["cancel"]
    assert halted["frame"]["new_run"]
    assert [entry for entry in halted["entries"] if "ab-note ab-bad" in entry["html"]] == []
    assert ask(kernel, cell.chat, type="new_run")["type"] == "error"
    assert ledger.count("pay") == paid + 1
    ask(kernel, cell.chat, type="cancel")
    chat(kernel, cell.chat, "cancelled")
    ask(kernel, cell.chat, type="new_run")
    assert chat(kernel, cell.chat, "halted")["frame"]["cell"]["number"] == ledger.count("pay") - paid == 2


def test_a_new_text_offers_to_cancel_the_run_that_has_not_ended(kernel):
    kernel.execute("%%turn reader --wait -o first\nOne", cellId="edited")
    card = kernel.execute("%%turn reader\nTwo", cellId="edited").chat
    ((run, _),) = chat(kernel, card, "halted")["frame"]["cell"]["unfinished"]
    ask(kernel, card, type="cancel_try", run=run)
    assert kernel.value("first.status") == "'cancelled'"
    assert chat(kernel, card, "halted")["frame"]["cell"]["unfinished"] == []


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
