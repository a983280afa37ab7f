"""A tool that runs code can be allowed for the rest of a run, and for no other run."""

import pytest
from support import planned_agents
from support.code_agents import coder
from support.deadlines import DEADLINE
from support.planned_agents import logged
from support.processes import wait_until

from agentbook import OperationRejected
from agentbook.durable.journal.check import check
from agentbook.durable.journal.records import Answer


@pytest.fixture
def book(new_book):
    planned_agents.reset()
    return new_book()


@pytest.fixture(params=[coder], ids=["Agent"])
def agent(request):
    return request.param


def asked(run):
    (item,) = run.pending(DEADLINE)
    return item


def of(run, kind):
    return [record for record in run.journal() if isinstance(record, kind)]


@pytest.mark.rule("code-permission")
def test_a_permission_covers_the_open_and_later_calls_of_its_tool_only(book, agent):
    run = book.start(agent("code a + code b", "code c", "mail d", mail_approves=True), "go")
    wait_until(lambda: len(run.pending(DEADLINE)) == 2)

    run.approve("1.2", for_run=True, by="ada")

    mail = asked(run)
    assert (mail.position, mail.runs_code) == ("3.1", False)
    with pytest.raises(OperationRejected, match="only a tool that runs code"):
        run.approve("3.1", for_run=True)
    run.approve("3.1")
    assert run.wait() == "ran a; ran b; ran c; sent d"
    assert [answer.by for answer in of(run, Answer)[:2]] == ["ada", "ada"]
    assert [call.position for call in run.calls() if call.permission] == ["2.1"]
    assert "allowed for the rest of this run by ada" in str(run.timeline)
    assert "allowed for this run" in str(run.timeline)
    assert run.prove("2.1").statement.permission == run.calls().find("1.2").key


def test_a_permission_holds_for_a_follow_up_and_the_audit_requires_it(book):
    run = book.start(coder("code $"), "a", conversation=True)
    run.approve(asked(run).subject, for_run=True)
    wait_until(lambda: logged("code"))

    run.follow_up("b")

    wait_until(lambda: len(logged("code")) == 2 or run.pending(0))
    assert logged("code") == ["code a", "code b"]
    forged = [
        record.model_copy(update={"value": True}) if isinstance(record, Answer) else record for record in run.journal()
    ]
    assert "no earlier answer permits code" in str(check(forged))


def test_a_run_that_stops_before_each_call_still_asks(book, agent):
    run = book.start(agent("code a + code b", "code c"), "go", step=True)
    wait_until(lambda: len(run.pending(DEADLINE)) == 2)

    run.approve("1.1", for_run=True)

    for position in ("1.2", "2.1"):
        assert asked(run).position == position
        run.approve(position)
    assert run.wait() == "ran a; ran b; ran c"


@pytest.mark.rule("code-permission")
def test_a_try_and_a_fork_ask_again(book, agent):
    first = book.start(agent("code a", "code b"), "go", cell="ask")
    first.approve(asked(first).subject, for_run=True)
    first.wait()

    fork = first.fork(at="2.1")
    assert asked(fork).position == "2.1"
    fork.cancel()
    second = book.start(agent("code a", "code c"), "go", cell="ask")
    assert asked(second).position == "2.1"
    assert logged("code") == ["code a", "code b"]
