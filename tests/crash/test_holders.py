"""Who may take a run up: live, stalled and dead holders, several at once, and ones that die again and again."""

import json
from contextlib import ExitStack, contextmanager

import pytest
from support.agents import billing, dying, held
from support.agents.ledger import Ledger
from support.bank_programs import short_message
from support.deadlines import DEADLINE, NEVER
from support.fleet_runs import attacher
from support.processes import shut_down, wait_until

from agentbook import crashlab
from agentbook.base import system
from agentbook.crashlab import Fault


@pytest.fixture
def ledger(tmp_path, monkeypatch):
    monkeypatch.setenv("LEDGER", str(tmp_path / "ledger"))
    return Ledger(tmp_path / "ledger")


def claims(run):
    return [record for record in run.journal() if record.kind == "claim"]


def holder_of_r(settings):
    # With one slot and no engine, a stalled holder has no open fetch that could receive its successor's messages.
    settings = settings.replace(concurrency=1)
    return crashlab.holder("support.agents.held:agent", engine=False, settings=settings, start="r", input="hi")


@pytest.fixture
def book(new_book):
    """A book in which only the test takes a run over."""
    return new_book(ack_wait=NEVER, heartbeat=0.3)


@pytest.fixture
def holding(book, ledger):
    """A child process that holds run r inside its tool."""
    with holder_of_r(book.settings) as child:
        wait_until(lambda: ledger.count("hold") == 1)
        yield child


def open_gate(ledger):
    ledger.path.with_name(held.GATE).touch()


def test_a_run_that_is_live_elsewhere_is_only_watched(book, holding, ledger):
    book.register(held.agent)
    run = book.attach("r")
    assert run.resume() == "viewing"
    again = book.start(held.agent, "hi", run_id="r")
    assert len(claims(run)) == 1
    open_gate(ledger)
    assert again.wait() == held.ANSWER
    assert ledger.count("hold") == 1


def test_a_live_holder_is_fenced_by_force_alone_and_says_by_whom(book, holding, ledger):
    stay = ledger.path.with_name(held.STAY)
    stay.touch()  # a holder that finds another turn under way does not ask who took it over
    book.register(held.agent)
    run = book.attach("r", force=True)
    wait_until(lambda: len(claims(run)) == 2)
    # The new dispatch may go to the very process that was fenced: it serves the agent too.
    taker = claims(run)[1].worker
    ledger.await_log(holding.pid, f"fenced: {taker} took over run r")
    stay.unlink()
    assert run.wait() == held.ANSWER
    assert ledger.count("hold") == 2


def test_a_stalled_holder_is_viewed_and_force_fences_it_and_it_wakes_to_nothing(book, holding, ledger):
    holding.stall()
    holding.wait_stalled(DEADLINE)
    run = book.get("r")
    assert run.resume() == "viewing"
    assert len(claims(run)) == 1
    assert run.resume(force=True) == "dispatched"
    book.register(held.agent)
    assert run.wait() == held.ANSWER
    records, starts = run.journal(), ledger.entries()
    open_gate(ledger)
    holding.wake()
    ledger.await_log(holding.pid, "fenced: ")
    assert shut_down(holding) == 0
    assert run.journal() == records
    assert ledger.entries() == starts
    assert run.status == "completed"


def test_a_dead_holder_is_replaced_by_attach_without_waiting_for_the_ack_wait(new_book, ledger):
    book = new_book(ack_wait=NEVER)
    fault = Fault("inside_tool", tool="notify")
    with crashlab.holder(
        "support.agents.billing:agent", settings=book.settings, fault=fault, start="r", input="hi"
    ) as child:
        assert child.wait(DEADLINE) == system.KILLED
    book.register(billing.agent)
    assert book.attach("r").wait() == billing.ANSWER
    assert ledger.count("refund") == 1


@contextmanager
def attachers(settings, count):
    """Processes that are ready to attach."""
    with ExitStack() as ends:
        children = []
        for _ in range(count):
            child = ends.enter_context(attacher(settings))
            ends.callback(child.kill)
            children.append(child)
        for child in children:
            assert child.stdout.readline() == "ready\n"
        yield children


def test_of_five_processes_that_attach_at_once_one_takes_the_run_and_the_others_watch(new_book, ledger):
    # A long ack wait: nothing but their attaching brings the run back.
    book = new_book(ack_wait=NEVER)
    fault = Fault("inside_tool", tool="refund")
    with crashlab.holder(
        "support.agents.billing:agent", settings=book.settings, fault=fault, start="r", input="hi"
    ) as child:
        assert child.wait(DEADLINE) == system.KILLED
    run = book.get("r")
    before = claims(run)
    with attachers(book.settings, 5) as children:
        for child in children:
            child.stdin.write("\n")
            child.stdin.flush()
        answers = [json.loads(child.stdout.readline())["answer"] for child in children]
        assert answers == [billing.UNSURE] * 5
    assert [claim.iteration for claim in claims(run)[len(before) :]] == [1, 2, 3]
    assert {name: ledger.count(name) for name in billing.TOOLS} == {"search": 1, "refund": 1, "notify": 1}


@pytest.mark.parametrize(("top", "dies", "limit"), [("agent", "r", 3), ("chief", "r~agent~0~1", 2)])
def test_a_tool_that_takes_its_process_down_each_time_halts_at_the_restart_limit(new_book, ledger, top, dies, limit):
    book = new_book(restart_limit=limit)
    deaths = 0
    start = "r"
    while True:
        with crashlab.holder(f"support.agents.dying:{top}", settings=book.settings, start=start, input="hi") as child:
            start = None
            wait_until(lambda child=child: child.process.poll() is not None or _halted(book))
            if child.process.poll() is None:
                break
            assert child.process.returncode == dying.CODE
            deaths += 1
    assert f"restart_limit is {limit}" in short_message(book.get("r").wait)
    (skipped,) = book.resume_all().skipped
    assert (skipped.run, "restart limit" in skipped.detail) == ("r", True)
    assert deaths == ledger.count("crash") == limit
    assert [record.kind for record in book.get(dies).journal()][-limit:] == ["claim"] * (limit - 1) + ["commit"]


def _halted(book):
    return any(run.id == "r" for run in book.runs(status="halted"))


@pytest.mark.rule("at-most-once")
def test_a_process_that_dies_inside_an_unsafe_tool_after_its_effect_is_not_started_again(book, ledger):
    with crashlab.holder("support.agents.dying:payer", settings=book.settings, start="r", input="hi") as child:
        assert child.wait(DEADLINE) == dying.CODE
    book.register(dying.payer)
    assert book.attach("r").wait() == "told"
    assert ledger.count("pay") == 1
    results = [record for record in book.get("r").journal() if record.kind == "tool.result"]
    assert results[0].interrupted is not None
