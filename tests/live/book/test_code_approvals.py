"""A tool that runs code can be allowed for the rest of a run, and for no other run."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from support import planned_agents
from support.code_agents import coder, pydantic_coder
from support.deadlines import DEADLINE
from support.planned_agents import logged
from support.processes import wait_until
from support.stateful_libraries import ask_openai, python_plan

from agentbook import OperationRejected, journaled, journaled_tools, python_tool
from agentbook.durable.journal.check import check
from agentbook.durable.journal.records import Answer


@pytest.fixture
def book(new_book):
    planned_agents.reset()
    return new_book()


@pytest.fixture(params=[coder, pydantic_coder], ids=["Agent", "Pydantic AI"])
def agent(request):
    return request.param


def asked(run):
    (item,) = run.pending(DEADLINE)
    return item


def first_approvals(run, agent):
    """Return the approvals of a reply with two calls. An `Agent` asks for both at once, and an adapter in turn."""
    wait_until(lambda: len(run.pending(DEADLINE)) == (2 if agent is coder else 1))
    return run.pending()


def of(run, kind):
    return [record for record in run.journal() if isinstance(record, kind)]


@pytest.mark.rule("code-permission")
def test_a_permission_covers_the_open_and_later_calls_of_its_tool_only(book, agent):
    run = book.start(agent("code a + code b", "code c", "mail d", mail_approves=True), "go")
    last = first_approvals(run, agent)[-1]

    run.approve(last.position, for_run=True, by="ada")

    mail = asked(run)
    assert (mail.position, mail.runs_code) == ("3.1", False)
    with pytest.raises(OperationRejected, match="only a tool that runs code"):
        run.approve("3.1", for_run=True)
    run.approve("3.1")
    assert run.wait() == "ran a; ran b; ran c; sent d"
    assert {answer.by for answer in of(run, Answer)[:-1]} == {"ada"}
    assert "allowed for the rest of this run by ada" in str(run.timeline)
    assert "allowed for this run" in str(run.timeline)
    assert run.prove("2.1").statement.permission == last.subject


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
    first_approvals(run, agent)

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


@pytest.mark.rule("code-permission")
def test_an_edited_block_asks_again(book):
    def cell(message):
        with journaled("r"):
            return ask_openai(message, journaled_tools([python_tool()]))

    def allow(*codes):
        with ThreadPoolExecutor() as pool:
            answer = pool.submit(cell, python_plan(*codes))
            wait_until(lambda: answer.done() or book.pending())
            pending = book.pending()
            for item in pending:
                book.get("r").approve(item.subject, for_run=True)
            return len(pending), answer.result(DEADLINE)

    assert allow("1", "2") == (1, "2")
    assert allow("1", "2") == (0, "2")
    assert allow("1", "3", "4") == (1, "4")
