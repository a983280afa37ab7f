"""A kernel is killed in the middle of a turn. A new one runs the same cells, and repeats no finished call."""

from __future__ import annotations

import pytest
from support.widget_requests import chat

TURN = "%%turn holder --run order --wait\norder"


@pytest.mark.rule("a-kernel-restart-is-survived")
def test_new_kernel_resumes_the_run_of_a_killed_one(kernel, ledger, setup_cell):
    kernel.begin(TURN)
    # Second turn: the payment is recorded, and the next tool is in flight.
    kernel.until(lambda: ledger.count("hold") == 1)
    assert (ledger.count("pay"), ledger.count("model")) == (1, 2)
    kernel.stop()

    kernel.start()
    kernel.execute(setup_cell)
    cell = kernel.begin(TURN)
    kernel.until(lambda: ledger.count("hold") == 2)
    kernel.open_gate("order")
    assert cell.wait().answer == "done"

    # The payment and both model responses are replayed. The interrupted safe tool runs again.
    assert (ledger.count("pay"), ledger.count("model"), ledger.count("hold")) == (1, 2, 2)
    assert {entry.pid for entry in ledger.entries() if entry.name == "hold"} == {first(ledger), kernel.pid}

    timeline = kernel.value("book.get('order').timeline")
    for word in ("↺ from the journal", "↻ ran again", "took over"):
        assert word in timeline
    assert kernel.value("bool(book.get('order').check())") == "True"
    ran, replayed = eval(kernel.value("(lambda result: (result.ran, result.replayed))(book.get('order').result())"))
    assert (ran, replayed) == (5, 1)


def first(ledger):
    return ledger.entries()[0].pid


@pytest.mark.rule("a-kernel-restart-is-survived")
def test_the_finished_cell_run_again_answers_and_runs_nothing(kernel, ledger, setup_cell):
    before = ledger.starts()
    kernel.stop()
    kernel.start()
    kernel.execute(setup_cell)
    assert kernel.execute(TURN).answer == "done"
    assert ledger.starts() == before


ASKER = """
@tool(replay="unsafe", approve=True)
def refund() -> str:
    return "paid"

asker = Agent("asker", model=ScriptedModel(["Hello.", ToolCall("refund", {}), "Refunded."]), tools=[refund])
"""


@pytest.mark.rule("a-run-without-its-code-says-so")
def test_a_kernel_that_lacks_the_agent_neither_waits_for_its_run_nor_shows_it_as_running(kernel, setup_cell):
    follow_up = "%followup --run chat --wait Refund."
    advice = "run the cell that defines asker, and then the run's own cell or %resume chat"
    kernel.execute(ASKER)
    kernel.execute("%%turn asker --run chat --wait\nHi.")
    kernel.execute("%followup --run chat Refund.")
    assert not kernel.execute("assert book.get('chat').pending(DEADLINE)").errors
    kernel.stop()
    kernel.start()
    kernel.execute(setup_cell)

    cell = kernel.execute(follow_up)
    assert "Cannot wait for run chat." in cell.text
    assert advice in cell.text

    assert not kernel.execute("run = book.get('chat')\nrun.approve(run.pending()[0].subject)").errors
    kernel.until(lambda: advice in str(chat(kernel, cell.chat, "running")))
    assert kernel.value("book.runs(agent='asker')[0].status_text") == "'interrupted'"

    kernel.execute("from agentbook.book.waiting import waiting_reasons\nwaiting_reasons._LONGEST_PAUSE = 0.1")
    waiting = kernel.begin("run.wait()")
    kernel.until(lambda: advice in waiting.text)
    kernel.interrupt()
    waiting.wait()

    kernel.execute(ASKER)
    assert kernel.execute(follow_up).answer == "Refunded."
