"""The crash matrix of pauses, inputs, named steps, sleeps and sagas: a worker dies or stalls at each failpoint.

Turns have theirs in `test_matrix.py`, engines in `test_engines.py`.
"""

from __future__ import annotations

import pytest
from support.agents import fleet, stormy
from support.deadlines import DEADLINE
from support.processes import shut_down, wait_until
from support.side_by_side import beginning, cell

from agentbook import SagaAborted
from agentbook.base import system
from agentbook.base.errors import OperationRejected, RunHalted
from agentbook.base.failpoints import INPUT_FAILPOINTS, SAGA_FAILPOINTS, STEP_FAILPOINTS, WAIT_FAILPOINTS
from agentbook.book.runtime.definitions import first_snapshot
from agentbook.durable.journal.records import Claim

REACHED_BY = {
    "after_pause": "flaky",
    "after_pause_event": "flaky",
    **dict.fromkeys(INPUT_FAILPOINTS, "reader"),
    **{name: "order" for name in STEP_FAILPOINTS if name != "after_timer_fired"},  # that one: SALE
    **dict.fromkeys(SAGA_FAILPOINTS, "trip"),
}
"""What kind of run comes to a failpoint."""


@pytest.mark.rule("at-most-once")
def test_each_failpoint_of_a_worker_has_its_cells():
    elsewhere = {"after_timers", "after_wake", "after_timer_fired"}
    all_ = WAIT_FAILPOINTS | INPUT_FAILPOINTS | STEP_FAILPOINTS | SAGA_FAILPOINTS
    assert set(REACHED_BY) == all_.keys() - elsewhere


@pytest.fixture(scope="module")
def side_by_side(request, agentbook_server, tmp_path_factory):
    """All cells, on one server."""
    with beginning(request, agentbook_server, tmp_path_factory.mktemp("cells"), ack_wait=1.0) as running:
        yield running


@pytest.mark.sampled
@pytest.mark.rule("at-most-once")
@cell
@pytest.mark.parametrize("kind", ["crash", "stall"])
@pytest.mark.parametrize("failpoint", REACHED_BY)
def test_a_worker_that_stops_at_a_failpoint_is_replaced_and_nothing_happens_twice(place, failpoint, kind):
    name = REACHED_BY[failpoint]
    with place.fleet(stormy.SERVED) as (reader, member, ledger):
        member("engine")
        victim = member("worker", failpoint, 1, kind)
        reader.core.service.call(
            reader._starter.create, first_snapshot(stormy.KINDS[name], "r", "r", book=reader.core.id)
        )
        run = reader.get("r")
        for number, said in enumerate(stormy.TOLD if name == "reader" else ()):
            run.steer(said, request_id=f"r-{number}")
        if kind == "crash":
            assert victim.wait(DEADLINE) == system.KILLED
        else:
            victim.wait_stalled(DEADLINE)
        assert run.info.ended is None, "it stopped after the end"
        before = len(run.journal())

        member("worker")
        if kind == "stall":
            # It wakes to a successor's claim, or to a run that stands still until a person has spoken.
            wait_until(lambda: any(isinstance(record, Claim) for record in run.journal()[before:]))
            victim.wake()
        assert answer(run, ledger, alive=kind == "stall") == stormy.expected(name, "r")

        victim.process.stdin.close()
        victim.wait(DEADLINE)
        lines = ledger.read_text().splitlines()
        effects = [line.removeprefix("do r/") for line in lines if line.startswith("do ")]
        assert sorted(effects) == sorted(stormy.EFFECTS[name])
        # One that had happened and was not recorded happens again.
        undone = dict.fromkeys(line.removeprefix("undo r/") for line in lines if line.startswith("undo "))
        assert list(undone) == (["hotel", "flight"] if name == "trip" else [])
        assert run.check()


@cell
@pytest.mark.parametrize("kind", ["crash", "stall"])
@pytest.mark.parametrize("failpoint", ["after_pause", "after_pause_event"])
def test_a_mistake_halts_its_run_though_its_worker_stops_before_that_is_told(place, failpoint, kind):
    with place.fleet() as (reader, member, ledger):
        member("engine")
        victim = member("worker", failpoint, 1, kind)
        reader.core.service.call(reader._starter.create, first_snapshot(fleet.clumsy, "r", "r", book=reader.core.id))
        run = reader.get("r")
        if kind == "crash":
            assert victim.wait(DEADLINE) == system.KILLED
        else:
            victim.wait_stalled(DEADLINE)
        member("worker")
        wait_until(lambda: run.status == "halted")
        assert ledger.read_text().splitlines() == ["charge r", "mistake r"], "what has raised was called again"

        if kind == "stall":
            victim.wake()
        ledger.with_name("mended").touch()
        assert run.resume() == "dispatched"
        assert run.wait(DEADLINE) == 7
        assert ledger.read_text().splitlines() == ["charge r", "mistake r", "mistake r"]
        assert {record.attempt for record in run.journal()} == {1}
        assert run.check()


SALE = [
    "claim", "question", "pause", "claim", "timer.fired", "question.closed", "question", "pause", "claim", "answer",
    "step.attempt", "step.value", "commit",
]  # fmt: skip
"""The records of a sale whose first question is given up: a process dies, or stands still, after each."""


@pytest.mark.rule("waiting-code-stays-suspended")
@cell
@pytest.mark.parametrize("kind", ["crash", "stall"])
@pytest.mark.parametrize("nth", range(1, len(SALE) + 1), ids=lambda nth: f"{nth}-{SALE[nth - 1]}")
def test_what_stands_around_waits_is_left_once_though_a_worker_stops_before_within_and_after_them(place, nth, kind):
    with place.fleet(("support.agents.fleet:seller",)) as (reader, member, ledger):
        member("engine")
        victim = member("worker", "after_append", nth, kind)
        reader.core.service.call(reader._starter.create, first_snapshot(fleet.seller, "r", "r", book=reader.core.id))
        run = reader.get("r")

        def agree():
            for each in reader.pending():
                if each.subject == "agreed":
                    try:
                        run.answer("agreed", True)
                    except OperationRejected as error:
                        if error.reason != "already_answered":
                            raise

        def stopped():
            agree()
            return victim.state != "running" or run.info.ended

        wait_until(stopped)
        written = [record.kind for record in run.journal()[:nth]]
        # A slow worker reaches the timeout before its first pause. The rule holds for that shorter journal too.
        never_paused = "timer.fired" in written[:3]
        assert written == SALE[:nth] or never_paused, "it stopped elsewhere"
        before = len(run.journal())
        member("worker")
        if kind == "stall" and written[-1] == "step.attempt":
            wait_until(lambda: len(run.journal()) > before)
            victim.wake()  # it sells, and its successor halts
        wait_until(lambda: agree() or run.status not in ("running", "waiting"))
        assert answer(run, ledger, alive=kind == "stall") == "r/sell"

        if kind == "stall":
            victim.wake()
            assert shut_down(victim) == 0
        # Whoever wakes up with what its last step returned learns only at its next call that another has the run.
        unaware = kind == "stall" and written[-1] == "step.value"
        lines = ledger.read_text().splitlines()
        assert (lines.count("do r/sell"), lines.count("release r")) == (1, 1 + unaware)
        assert run.check()


@cell
@pytest.mark.parametrize("ended", ["completed", "cancelled"])
def test_a_holder_that_wakes_up_in_an_ended_run_leaves_its_code_unless_nobody_else_has_had_it(place, ended):
    with place.fleet(("support.agents.fleet:dozer",)) as (reader, member, ledger):
        member("engine")
        victim = member("worker")
        reader.core.service.call(reader._starter.create, first_snapshot(fleet.dozer, "r", "r", book=reader.core.id))
        run = reader.get("r")
        wait_until(lambda: victim.state == "stalled")
        if ended == "completed":
            member("worker")
        else:
            run.cancel()
        wait_until(lambda: run.status == ended)
        victim.wake()
        wait_until(lambda: "release r" in ledger.read_text())
        assert shut_down(victim) == 0
        assert ledger.read_text().splitlines() == ["doze r", *["do r/sell"] * (ended == "completed"), "release r"]


def answer(run, ledger, *, alive):
    """The run's answer; of a step that halts it a person says what the ledger has.

    Args:
        alive: whoever was at the step is awake again, and may be at it still: its effect is waited for.
    """
    while True:
        try:
            return run.wait(DEADLINE)
        except SagaAborted:
            return None
        except RunHalted as halted:
            name = halted.halt.name
            if alive:
                wait_until(lambda name=name: f"do r/{name}" in ledger.read_text())
            happened = f"do r/{name}" in ledger.read_text()
            run.resolve(halted.halt.subject, **({"value": f"r/{name}"} if happened else {"did_not_happen": True}))
