"""Code that a kill has interrupted may have had other effects, so it asks before it runs again."""

import pytest
from support import planned_agents
from support.code_agents import coder, pydantic_coder
from support.commands import preloaded
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import UsageError, crashlab
from agentbook.crashlab import Fault


@pytest.fixture(scope="module", autouse=True)
def _quick_holders():
    with preloaded("agentbook.adapters.pydantic_ai.agent", "pydantic_ai.models.function"):
        yield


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


@pytest.fixture
def killed(book, agent, tmp_path, request):
    """A run whose process was killed in its second call, under a permission. The file counts that call's executions."""
    counter = tmp_path / "executions"
    planned = agent("code a", f"code {counter}", "mail b")

    def work(kill_at=0, failpoint="inside_tool", start=None, **settings):
        fault = Fault(failpoint, "crash", nth=kill_at) if kill_at else None
        first_run = {"start": start, "input": "go", "conversation": "stop" in request.node.name} if start else {}
        return crashlab.holder(planned, settings=book.settings.replace(**settings), fault=fault, **first_run)

    with work(kill_at=2, start="r") as victim:
        wait_until(lambda: book.pending())
        run = book.get("r")
        run.approve(asked(run).subject, for_run=True)
        assert victim.wait(DEADLINE) == -9
    return run, counter, work


@pytest.mark.rule("code-restart")
def test_an_interrupted_call_asks_before_each_restart_even_under_a_permission(killed):
    run, counter, work = killed

    with work(kill_at=1) as victim:
        first = asked(run)
        assert (first.kind, first.position, counter.read_text()) == ("approval", "2.1", "x")
        assert "may have partly run" in first.prompt
        run.approve("2.1")
        assert victim.wait(DEADLINE) == -9
    with work():
        second = asked(run)
        with pytest.raises(UsageError, match="was approved, then interrupted"):
            run.approve(first.subject)
        assert counter.read_text() == "xx"
        run.approve(second.subject)
        run.wait()

    assert counter.read_text() == "xxx"
    assert run.state["ran"] == ["a", str(counter)]
    assert run.check()
    graph = str(run.graph())
    assert "inside:" not in graph, "an approval precedes the restart"
    assert graph.count("approval of code → 2.1 code") == len(run.calls()["2.1"].executions) - 1


def test_an_interrupted_call_asks_in_a_new_attempt_too(killed):
    run, counter, work = killed
    with work(kill_at=1, failpoint="after_claim") as victim:
        assert victim.wait(DEADLINE) == -9

    with work(restart_limit=2):
        assert asked(run).kind == "error"
        run.retry()
        item = asked(run)
        assert "may have partly run" in item.prompt
        assert run.journal()[-1].attempt > 1
        run.approve(item.position)
        run.wait()

    assert counter.read_text() == "xx"
    assert run.check()


@pytest.mark.sampled
@pytest.mark.parametrize("decision", ["deny", "stop", "cancel"])
def test_an_interrupted_call_that_is_not_approved_does_not_run_again(killed, decision):
    run, counter, work = killed

    with work():
        item = asked(run)
        if decision == "deny":
            run.deny(item.subject, by="ada")
            assert "may have partly run. It was not run again, because ada denied it" in run.wait()
        elif decision == "stop":
            run.stop()
            wait_until(lambda: run.info.status_text == "stopped")
            assert run.calls().find("2.1/approval").output is False
        else:
            run.cancel()
            wait_until(lambda: run.status == "cancelled")

    assert counter.read_text() == "x"
    assert run.state["ran"] == ["a"]
    assert run.pending(0) == []
    assert run.check()
