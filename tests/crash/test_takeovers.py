"""A step is taken from its holder: by a person, by a time-out, by a purge; and what the old holder can still do."""

from __future__ import annotations

import json
import signal
import threading
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

import pytest
from support.agents import billing, fleet, held
from support.agents.ledger import Ledger
from support.deadlines import DEADLINE, NEVER
from support.fleet_runs import at_rest, attacher, claims, events, standing, start
from support.processes import shut_down, wait_until

from agentbook import crashlab
from agentbook.book.run import snapshot_of
from agentbook.crashlab import Fault
from agentbook.durable.journal.records import Commit
from agentbook.jetstream.client.streams import HISTORY, JOURNAL, TASKS


@pytest.fixture
def ledger(tmp_path, monkeypatch):
    monkeypatch.setenv("LEDGER", str(tmp_path / "ledger"))
    return Ledger(tmp_path / "ledger")


def test_takeovers_that_a_person_forces_do_not_count_as_restarts(new_book, ledger):
    """Four holders stand still right after their claim: nothing is recorded between, and none of them has died."""
    # One slot: a process that stands still asks for no more tasks.
    book = new_book(ack_wait=NEVER, restart_limit=2, concurrency=1)
    with ExitStack() as children:

        def stalled(**more):
            fault = Fault("after_claim", "stall", iteration=0)
            child = crashlab.holder(
                "support.agents.held:agent", engine=False, settings=book.settings, fault=fault, **more
            )
            children.enter_context(child)
            child.wait_stalled(DEADLINE)
            return child

        stalled(start="r", input="hi")
        run = book.get("r")
        for _ in range(3):
            assert run.resume(force=True) == "dispatched"
            stalled()
        assert [record.kind for record in run.journal()] == ["claim"] * 4
        ledger.path.with_name(held.GATE).touch()
        book.register(held.agent)
        assert book.attach("r", force=True).wait() == held.ANSWER
    assert [claim.forced for claim in claims(run, 0)] == [False, True, True, True, True]


def test_a_restart_after_a_death_counts_though_it_is_asked_for_with_force(new_book, ledger):
    """Force is not needed where the holder is dead, so it forces nothing."""
    book = new_book(ack_wait=NEVER, restart_limit=5)
    fault = Fault("after_claim", iteration=0)
    with crashlab.holder(
        "support.agents.held:agent", settings=book.settings, fault=fault, start="r", input="hi"
    ) as child:
        assert child.wait(DEADLINE) == -signal.SIGKILL
    ledger.path.with_name(held.GATE).touch()
    book.register(held.agent)
    run = book.attach("r", force=True)
    assert run.wait() == held.ANSWER
    assert [claim.forced for claim in claims(run, 0)] == [False, False]


def test_a_turn_whose_holder_died_before_it_told_of_its_commit_goes_on_at_once(new_book, ledger):
    """Nothing but the commit's event is missing: whoever resumes the run tells it, and no ack wait is waited out."""
    book = new_book(ack_wait=NEVER)
    fault = Fault("after_commit", iteration=1)
    with crashlab.holder(
        "support.agents.billing:agent", settings=book.settings, fault=fault, start="r", input="hi"
    ) as child:
        assert child.wait(DEADLINE) == -signal.SIGKILL
    run = book.get("r")
    assert isinstance(run.journal()[-1], Commit)
    book.register(billing.agent)
    assert book.attach("r").wait() == billing.ANSWER
    assert ledger.count("refund") == 1


@pytest.fixture
def dead(new_book, ledger):
    """A book without an engine, and in it run r, whose holder has died inside the unsafe call."""
    book = new_book(ack_wait=NEVER)
    book.core.service.call(book.core.engine.stop)
    fault = Fault("inside_tool", tool="refund")
    with crashlab.holder(
        "support.agents.billing:agent", settings=book.settings, fault=fault, start="r", input="hi"
    ) as child:
        assert child.wait(DEADLINE) == -signal.SIGKILL
    return book


@pytest.mark.parametrize("kind", ["crash", "stall"])
def test_whoever_dies_or_stalls_between_taking_a_run_over_and_dispatching_it_is_finished_by_the_next(
    dead, new_book, ledger, kind
):
    run = dead.get("r")
    number = snapshot_of(run).step.dispatch
    with attacher(dead.settings, Fault("after_save", kind)) as child, ExitStack() as ends:
        ends.callback(child.kill)
        assert child.stdout.readline() == "ready\n"
        child.stdin.write("\n")
        child.stdin.flush()
        wait_until(lambda: snapshot_of(run).step.dispatch == number + 1)
        if kind == "crash":
            assert child.wait(DEADLINE) == -signal.SIGKILL
        assert not standing(dead, run).sent, "it was dispatched"
        book = new_book(ack_wait=NEVER)
        book.register(billing.agent)
        assert book.attach("r").wait() == billing.UNSURE
        if kind == "stall":
            written = run.journal()
            child.send_signal(signal.SIGCONT)
            assert json.loads(child.stdout.readline())["answer"] == billing.UNSURE
            wait_until(lambda: at_rest(dead))
            assert run.journal() == written
    assert len(claims(run, 1)) == 2
    assert {name: ledger.count(name) for name in billing.TOOLS} == {"search": 1, "refund": 1, "notify": 1}


@pytest.mark.parametrize("failpoint", ["after_save", "after_timers"])
def test_a_starter_that_dies_before_its_first_dispatch_is_finished_by_attach(new_book, fleet_ledger, failpoint):
    """Also one of a step that is to end in time: its clock runs from when it was saved."""
    book = new_book()
    fault = Fault(failpoint)
    with crashlab.holder(
        "support.agents.fleet:hurried", settings=book.settings, fault=fault, start="r", input="go"
    ) as child:
        assert child.wait(DEADLINE) == -signal.SIGKILL
    run = book.get("r")
    assert run.journal() == []
    assert standing(book, run)[:4] == ("running", 0 if failpoint == "after_save" else 1, 0, False)
    book.register(fleet.hurried)
    book.attach("r")
    wait_until(lambda: standing(book, run).timers == 1)
    fleet_ledger.with_name("go").touch()
    assert run.wait() == 1
    assert fleet_ledger.read_text() == "worked r\n"


def commits(run):
    return [(record.iteration, record.attempt) for record in run.journal() if isinstance(record, Commit)]


@pytest.mark.parametrize("first", ["the commit", "the time-out"])
def test_a_commit_whose_holder_died_before_it_said_so_wins_its_race_with_the_time_out(
    new_book, fleet_ledger, clock, monkeypatch, first
):
    saved, released = threading.Event(), threading.Event()

    def stall_after_save(reached):
        if reached.name == "after_save":
            saved.set()
            released.wait(DEADLINE)

    book = new_book(ack_wait=NEVER)
    book.core.service.call(book.core.engine.stop)
    run = start(book, "hurried")
    fault = Fault("after_commit")
    with (
        crashlab.holder("support.agents.fleet:hurried", engine=False, settings=book.settings, fault=fault) as victim,
        ExitStack() as cleanup,
    ):
        cleanup.callback(released.set)
        wait_until(fleet_ledger.read_text)
        new_book(clock=clock, ack_wait=NEVER)  # the only engine
        timed_out = datetime.now(UTC) + timedelta(seconds=NEVER + 1)
        if first == "the time-out":
            monkeypatch.setattr("agentbook.base.failpoints._hook", stall_after_save)
            clock.set(timed_out)
            assert saved.wait(DEADLINE)  # the engine has saved the second attempt and told nobody
            assert snapshot_of(run).step.attempt == 2
            assert commits(run) == []
        fleet_ledger.with_name("go").touch()
        assert victim.wait(DEADLINE) == -signal.SIGKILL
        assert commits(run) == [(0, 1)]
        assert events(book, "r") == [], "it said so"
        clock.set(timed_out)
        released.set()
        book.register(fleet.hurried)
        assert run.wait() == 1
    assert commits(run) == [(0, 1), (1, 1)]
    assert fleet_ledger.read_text() == "worked r\n", "the turn was thrown away"
    assert len(claims(run, 0)) == 1


def test_nothing_of_a_purged_run_comes_back_by_a_holder_that_stood_still(new_book, ledger):
    book = new_book()
    with crashlab.holder("support.agents.held:agent", settings=book.settings, start="r", input="hi") as child:
        wait_until(lambda: ledger.count("hold") == 1)
        child.stall()
        child.wait_stalled(DEADLINE)
        book.get("r").cancel()
        book.purge("r")

        def left():
            names = book.core.connection.names
            subjects = {
                JOURNAL: names.journal("r", "agent"),
                HISTORY: names.history("r"),
                TASKS: names.subject("task", ">"),
            }
            return [
                book.core.service.call(book.core.connection.count, stream, subject)
                for stream, subject in subjects.items()
            ]

        purged = left()
        assert purged == [1, 0, 0], "more than the tombstone is left"
        ledger.path.with_name(held.GATE).touch()
        child.wake()
        assert shut_down(child) == 0
        assert left() == purged
        assert book.get("r").status == "purged"
    assert ledger.count("after") == 0
