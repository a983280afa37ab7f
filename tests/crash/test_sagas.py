"""Sagas over real deaths: killed at each place of a rollback, an effect happens once, an undo until it is stored."""

from __future__ import annotations

import pytest
from support.agents import sagas
from support.deadlines import DEADLINE

from agentbook import SagaAborted, crashlab
from agentbook.base.errors import RunCancelledError, RunHalted
from agentbook.book.runtime.definitions import first_snapshot
from agentbook.crashlab import Fault
from agentbook.durable.journal.records import SagaCompensated, SagaFailed

WHAT = {"flow": sagas.flow, "agent": sagas.agent}


def start(book, name):
    book.core.service.call(
        book._starter.create, first_snapshot(WHAT[name], "r", "go", book=book.core.id, saga=name == "agent")
    )
    return book.get("r")


def child(book, name, fault=None):
    return crashlab.holder(f"support.agents.sagas:{name}", settings=book.settings, fault=fault)


def told(run, kind):
    return sum(isinstance(record, kind) for record in run.journal())


AT = {
    # what is stored when the holder dies there: failures and undos; then which undos had run
    ("after_saga_failed", 1): (1, 0, []),
    ("inside_undo", 1): (1, 0, ["undo b"]),
    ("after_compensated", 1): (1, 1, ["undo b"]),
    ("inside_undo", 2): (1, 1, ["undo b", "undo a"]),
    ("after_compensated", 2): (1, 2, ["undo b", "undo a"]),
}
PLACES = [(name, *place) for name in WHAT for place in AT]


@pytest.mark.sampled
@pytest.mark.rule("sagas-survive-crashes")
@pytest.mark.parametrize(("name", "failpoint", "nth"), PLACES, ids=lambda part: str(part))
def test_killed_in_a_rollback_each_effect_is_there_once_and_each_undo_until_it_is_stored(
    reader, fleet_ledger, name, failpoint, nth
):
    run = start(reader, name)
    with child(reader, name, Fault(failpoint, nth=nth)) as victim:
        assert victim.wait(DEADLINE) == -9
    failed, undone, ledger = AT[failpoint, nth]
    assert (told(run, SagaFailed), told(run, SagaCompensated)) == (failed, undone), "it died elsewhere"
    effects = ["do a", "do b", "do c"]
    assert fleet_ledger.read_text().splitlines() == [*effects, *ledger], "it died elsewhere"
    with child(reader, name), pytest.raises(SagaAborted) as aborted:
        run.wait()
    again = ["undo b", "undo a"][undone:]
    assert fleet_ledger.read_text().splitlines() == [*effects, *ledger, *again]
    assert len(aborted.value.compensated) == 2
    assert (told(run, SagaFailed), told(run, SagaCompensated)) == (1, 2)
    assert run.status == "aborted"
    assert run.check()


@pytest.mark.parametrize(("name", "failpoint"), [("flow", "inside_step"), ("agent", "inside_tool")])
def test_killed_after_an_effect_nothing_is_undone_before_a_person_has_said_that_it_happened(
    reader, fleet_ledger, name, failpoint
):
    run = start(reader, name)
    with child(reader, name, Fault(failpoint, nth=2)) as victim:
        assert victim.wait(DEADLINE) == -9
    run.cancel()
    with child(reader, name):
        with pytest.raises(RunHalted) as halted:
            run.wait()
        assert fleet_ledger.read_text().splitlines() == ["do a", "do b"]
        run.resolve(halted.value.halt.subject, value="b")
        with pytest.raises(RunCancelledError):
            run.wait()
    assert fleet_ledger.read_text().splitlines() == ["do a", "do b", "undo b", "undo a"]
    assert run.check()
