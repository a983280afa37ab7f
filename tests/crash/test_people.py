"""People and the death of whoever asks them: nothing runs unasked, nothing is asked twice, no answer is lost."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
from support.agents import clerks
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import crashlab
from agentbook.book.runtime.definitions import first_snapshot
from agentbook.crashlab import Fault
from agentbook.durable.journal.records import Answer, Pause, Question, ToolIntent, ToolResult

ASKED = "approve:r.agent.0.1"
COLOUR = "r.agent.0.2/question"


def of(run, *kinds):
    return [record for record in run.journal() if isinstance(record, kinds)]


def start(book, agent):
    book.core.service.call(book._starter.create, first_snapshot(agent, "r", "go", book=book.core.id))
    return book.get("r")


@pytest.fixture
def work(new_book, fleet_ledger):
    """Begins a process that works on the agents of this test, with a fault or without."""
    book = new_book()
    with ExitStack() as processes:

        def begin(*fault):
            fault = Fault(fault[0], "crash", nth=fault[1], tool=fault[2]) if fault else None
            served = ("support.agents.clerks:sender", "support.agents.clerks:charger")
            return processes.enter_context(crashlab.holder(*served, settings=book.settings, fault=fault))

        yield book, begin


def paused(run, questions):
    """The run waits for these questions."""
    wait_until(lambda: run.status == "waiting" and of(run, Pause) and of(run, Pause)[-1].wait.questions == questions)


@pytest.mark.parametrize("nth", [1, 2], ids=["the approval", "the question of a tool"])
def test_a_death_after_a_question_was_stored_asks_it_once(work, fleet_ledger, nth):
    book, begin = work
    victim = begin("after_append", nth, "question")
    run = start(book, clerks.sender)
    if nth == 2:
        paused(run, [ASKED])
        run.approve("r.agent.0.1")
    assert victim.wait(DEADLINE) == -9
    assert len(of(run, Question)) == nth
    begin()
    if nth == 1:
        paused(run, [ASKED])
        assert fleet_ledger.read_text() == ""
        run.approve("r.agent.0.1")
    paused(run, [COLOUR])
    run.answer(COLOUR, "blue")
    assert run.wait() == "done"
    assert [question.id for question in of(run, Question)] == [ASKED, COLOUR]
    assert fleet_ledger.read_text() == "send r\n"
    assert run.check()


@pytest.mark.parametrize("nth", [1, 2], ids=["the approval", "the answer to a tool"])
def test_a_death_after_an_answer_was_stored_does_not_lose_it(work, fleet_ledger, nth):
    book, begin = work
    victim = begin("after_append", nth, "answer")
    run = start(book, clerks.sender)
    paused(run, [ASKED])
    run.approve("r.agent.0.1", by="ada")
    if nth == 2:
        paused(run, [COLOUR])
        run.answer(COLOUR, "blue", by="bob")
    assert victim.wait(DEADLINE) == -9
    assert len(of(run, Answer)) == nth
    begin()
    if nth == 1:
        paused(run, [COLOUR])
        run.answer(COLOUR, "blue", by="bob")
    assert run.wait() == "done"
    assert [(answer.id, answer.by) for answer in of(run, Answer)] == [(ASKED, "ada"), (COLOUR, "bob")]
    assert fleet_ledger.read_text() == "send r\n"
    assert run.check()


def test_a_death_between_the_intent_of_what_was_denied_and_its_result_runs_nothing(work, fleet_ledger):
    book, begin = work
    victim = begin("after_intent", 1, "send")
    run = start(book, clerks.sender)
    paused(run, [ASKED])
    run.deny("r.agent.0.1", by="ada", reason="not him")
    assert victim.wait(DEADLINE) == -9
    assert not [record for record in of(run, ToolResult) if record.position == 1]
    begin()
    paused(run, [COLOUR])
    run.answer(COLOUR, "blue")
    assert run.wait() == "done"
    denied = next(record for record in of(run, ToolResult) if record.position == 1)
    assert (denied.error.type, denied.error.message) == ("Denied", "ada denied it: not him")
    assert len([record for record in of(run, ToolIntent) if record.name == "send"]) == 1
    assert fleet_ledger.read_text() == ""
    assert run.check()


def test_a_death_in_a_reconciler_asks_it_again_and_charges_nothing_twice(work, fleet_ledger, monkeypatch):
    book, begin = work
    victim = begin("inside_tool", 1, "charge")
    run = start(book, clerks.charger)
    assert victim.wait(DEADLINE) == -9
    monkeypatch.setenv("DIES_LOOKING", "1")
    looking = begin()
    assert looking.wait(DEADLINE) == -9
    monkeypatch.delenv("DIES_LOOKING")
    begin()
    assert run.wait() == "done"
    find = f"find {run.journal()[0].book}.r.agent.0.1"
    assert fleet_ledger.read_text().split("\n")[:-1] == ["charge r", find, find]
    assert [record.output for record in of(run, ToolResult)] == ["receipt 7"]
    assert run.check()
