"""The crash matrix of one agent turn: each failpoint, killed or stalled, in a safe turn, the unsafe one and the next.

Real processes: the holder is a child that really gets the signal at the failpoint; this process
takes the run over by the ack wait alone. All cells occur: every turn of the matrix has a model
call, a tool, whose result is large where the failpoint needs it, and a commit that is followed by
another turn. The start and the completion of a run have tests of their own below.
"""

from __future__ import annotations

import itertools
import os
import signal
from contextlib import suppress

import pytest
from crash.cells import (
    TURNS,
    Gates,
    RunLedger,
    answer_of,
    assert_counts,
    assert_nothing_repeated,
    finished,
    look,
    prove_inside,
)
from support.agents import billing, trip
from support.deadlines import DEADLINE
from support.processes import shut_down, wait_until
from support.side_by_side import Place, beginning, cell

from agentbook import RunHalted, crashlab
from agentbook.base.failpoints import MODEL_FAILPOINTS, TURN_FAILPOINTS, set_hook
from agentbook.crashlab import Fault
from agentbook.history.crash_prediction import predict
from agentbook.history.run_history import History
from agentbook.jetstream.client.streams import TASKS

CELLS = [
    pytest.param(failpoint, turn, id=f"{failpoint}-{name}")
    for failpoint in TURN_FAILPOINTS | MODEL_FAILPOINTS
    for turn, name in TURNS.items()
]

gates = Gates()
orders = itertools.count(1)


@pytest.fixture(scope="module")
def side_by_side(request, agentbook_server, tmp_path_factory):
    """All cells, on one server. Twice the usual ack wait: heartbeats that come a second late are no stall."""
    folder = tmp_path_factory.mktemp("cells")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LEDGER", str(folder / "ledger"))
        set_hook(gates)
        with beginning(request, agentbook_server, folder, ack_wait=2.0) as running:
            yield running
        set_hook(None)


class Order:
    """The run of one cell."""

    def __init__(self, place: Place) -> None:
        self.id = f"order-{next(orders)}"
        self.place = place
        self.ledger = RunLedger(place.folder.with_name("ledger"), self.id)

    def victim(self, failpoint: str, kind: str = "crash", iteration: int = -1):
        """The process that starts the run, and to which the fault happens."""
        return crashlab.holder(
            "support.agents.billing:agent",
            settings=self.place.settings,
            fault=Fault(failpoint, kind, iteration=iteration),
            start=self.id,
            input=self.id,
            # More than a record holds.
            environment={"BULK": "300000"} if failpoint == "after_spill" else None,
        )

    def look(self):
        return look(self.place.settings, self.id)


@pytest.mark.rule("recorded-work-is-not-repeated")
@cell
@pytest.mark.parametrize(("failpoint", "turn"), CELLS)
def test_a_killed_holder_is_replaced_and_nothing_finished_is_repeated(place, failpoint, turn):
    order = Order(place)
    with order.victim(failpoint, iteration=turn) as child:
        assert child.wait(DEADLINE) == -signal.SIGKILL
    before = order.look()
    prove_inside(before, failpoint, turn, order.ledger)

    with place.book() as book:
        book.register(billing.agent)
        answer = book.get(order.id).wait(DEADLINE)
        assert answer == answer_of(failpoint, turn)

    assert_nothing_repeated(order.ledger, finished(before))
    assert_counts(order.ledger, failpoint, turn, woken=False)
    assert_one_event_for_each_commit(order.look())
    assert predicted(before, order.look()) == recovery_of_agent(order, before, answer)


def assert_one_event_for_each_commit(standing):
    assert standing.events == [record.seq for record in standing.records if record.kind == "commit"]


def predicted(before, after) -> dict[str, str]:
    """Predict as the slider does: from the whole journal, cut at the last record before the crash."""
    upto = before.records[-1].seq if before.records else 0
    return {call.position: prediction.fate for call, prediction in predict(History(after.records), upto).items()}


def recovery_of_agent(order, before, answer) -> dict[str, str]:
    """Observe what this process did with each recorded call: by its executions, and by what the model was told."""
    executed = {entry.key for entry in order.ledger.entries() if entry.pid == os.getpid()}
    resumed_at = order.look().by(os.getpid())[0].iteration
    fates = {}
    for record in before.records:
        if record.kind not in ("model", "tool.intent"):
            continue
        position = f"{record.iteration + 1}.{record.position}"
        if getattr(record, "key", str(record.iteration)) in executed:
            fates[position] = "runs again"
        elif record.iteration < resumed_at:
            fates[position] = "not visited again"
        elif getattr(record, "name", "") == "refund" and answer == billing.UNSURE:
            fates[position] = "outcome unknown"
        else:
            fates[position] = "from the journal"
    return fates


TRIP_POINTS = {"after_append": 17, "inside_step": 7, "inside_undo": 2}
"""How often the workflow passes each failpoint."""


@cell
@pytest.mark.parametrize(
    ("failpoint", "nth"), [(name, nth + 1) for name, count in TRIP_POINTS.items() for nth in range(count)]
)
def test_the_recovery_of_parallel_steps_and_a_saga_is_as_predicted(place, failpoint, nth):
    order = Order(place)
    fault = Fault(failpoint, nth=nth)
    with crashlab.holder("support.agents.trip:trip", settings=place.settings, fault=fault, start=order.id) as child:
        assert child.wait(DEADLINE) == -signal.SIGKILL
    before = order.look()

    with place.book() as book:
        book.register(trip.trip)
        run = book.get(order.id)
        with suppress(RunHalted):
            assert run.wait(DEADLINE) == "rolled back"
        unknown = {item.name for item in run.pending()}

    done = {(entry.kind, entry.name) for entry in order.ledger.entries() if entry.pid == os.getpid()}
    done |= {("halted", name) for name in unknown}
    fates = {
        "halted": "outcome unknown",
        "reconciled": "reconciler decides",
        "ran": "runs again",
        "received": "from the journal",
    }
    observed = {
        record.name: next((fate for kind, fate in fates.items() if (kind, record.name) in done), "not visited again")
        for record in before.records
        if record.kind.startswith("step.")
    }
    assert predicted(before, order.look()) == observed


@pytest.mark.rule("one-writer")
@cell
@pytest.mark.parametrize(("failpoint", "turn"), CELLS)
def test_a_stalled_holder_that_wakes_changes_nothing(place, failpoint, turn):
    order = Order(place)
    with order.victim(failpoint, "stall", turn) as child:
        child.wait_stalled(DEADLINE)
        before = order.look()
        prove_inside(before, failpoint, turn, order.ledger)
        with place.book() as book, gates.at_claim(book) as gate:
            book.register(billing.agent)
            assert gate.entered.wait(DEADLINE)
            wakes_to_nothing(order, child, before, failpoint, turn)
            gate.released.set()
            assert book.get(order.id).wait(DEADLINE) == answer_of(failpoint, turn)
    assert_nothing_repeated(order.ledger, finished(before))
    assert_counts(order.ledger, failpoint, turn, woken=True)
    assert_one_event_for_each_commit(order.look())


def wakes_to_nothing(order, child, before, failpoint, turn):
    """Wake the holder while its successor stands at its claim: it writes nothing, and leaves the task alone."""
    taken_over = order.look()
    holding = taken_over.snapshot.step.dispatch
    assert len(taken_over.by(os.getpid())) == 1
    started = len(order.ledger.entries())

    child.wake()
    if failpoint != "after_commit":  # there, its save fails before it tries another record
        order.ledger.await_log(child.pid, "fenced: ")
    assert shut_down(child) == 0

    woken = order.look()
    assert woken.by(child.pid) == before.by(child.pid)
    assert woken.records == taken_over.records
    assert holding in woken.tasks
    new = order.ledger.entries()[started:]
    expected = [("tool", billing.TOOLS[turn])] if failpoint == "after_intent" else []
    assert [(entry.kind, entry.name) for entry in new] == expected


@pytest.mark.rule("the-holder-continues")
@cell
@pytest.mark.parametrize("kind", ["crash", "stall"])
@pytest.mark.parametrize("failpoint", ["after_commit", "after_save", "after_event"])
def test_a_run_whose_holder_stopped_while_completing_it_ends_once(place, failpoint, kind):
    order = Order(place)
    with order.victim(failpoint, kind, len(TURNS)) as child:
        _ = child.wait(DEADLINE) if kind == "crash" else child.wait_stalled(DEADLINE)
        before = order.look()
        assert before.records[-1].action == "complete"
        assert before.snapshot.ended == (failpoint != "after_commit")
        assert before.types[-1] == ("step.completed" if failpoint == "after_event" else "step.continue")
        assert before.tasks == [1]
        with place.book() as book:
            book.register(billing.agent)
            assert book.get(order.id).wait(DEADLINE) == billing.ANSWER
            wait_until(lambda: not book.core.service.call(book.core.connection.count, TASKS, ">"))
        if kind == "stall":
            child.wake()
            assert shut_down(child) == 0

    after = order.look()
    assert after.records == before.records
    assert after.types == [*["step.continue"] * len(TURNS), "step.completed", "run.completed"]
    assert_one_event_for_each_commit(after)
    assert_counts(order.ledger, failpoint, 0, woken=False)


@pytest.mark.rule("starting-is-idempotent")
@cell
@pytest.mark.parametrize("kind", ["crash", "stall", "neither"])
def test_a_run_whose_starter_stopped_before_its_first_dispatch_is_finished_by_attach(place, kind):
    """`after_save` of the start itself: the run exists, nothing was sent for it, nothing has run."""
    order = Order(place)
    if kind == "neither":
        with place.book() as book:
            assert book.start(billing.agent, order.id, run_id=order.id).wait(DEADLINE) == billing.ANSWER
    else:
        with order.victim("after_save", kind) as child:
            _ = child.wait(DEADLINE) if kind == "crash" else child.wait_stalled(DEADLINE)
            before = order.look()
            assert (before.records, before.tasks, before.snapshot.status) == ([], [], "running")
            assert order.ledger.entries() == []
            with place.book() as book:
                book.register(billing.agent)
                assert book.attach(order.id).wait(DEADLINE) == billing.ANSWER
            if kind == "stall":
                written = order.look().records
                child.wake()
                assert shut_down(child) == 0
                assert order.look().records == written
    assert_counts(order.ledger, "before_claim", 0, woken=True)
