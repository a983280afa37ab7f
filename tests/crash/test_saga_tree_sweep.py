"""A saga of five steps, two of them sub-agents, killed at each write of its tree in turn, forward and back."""

from __future__ import annotations

import time
from collections import Counter
from contextlib import suppress

import pytest
from support.agents import sagas
from support.deadlines import DEADLINE
from support.tiers import EXHAUSTIVE

from agentbook import SagaAborted, crashlab
from agentbook.base.errors import RunHalted, RunNotFound
from agentbook.base.ids import root_of
from agentbook.book.runtime.definitions import first_snapshot
from agentbook.crashlab import Fault

EVERY = 1 if EXHAUSTIVE else 6
"""How many writes lie between two kills: 1 is the whole sweep, as the nightly run has it."""

FIRST = {"tree": 2 % EVERY + 1, "mixed": 1 % EVERY + 1}
"""The write that is the first call's intent: killed there, the run must halt."""

FORWARD = ["a", "b", "c", "d", "e"]
UNDONE = ["d", "c", "b", "a"]


def start(book, code, name):
    book.core.service.call(
        book._starter.create, first_snapshot(code, name, "go", book=book.core.id, saga=code is sagas.tree)
    )
    return book.get(name)


def dies_at_write(book, kind, run, nth):
    """A worker that is killed right after its nth write; False if the run ended before that."""
    with crashlab.holder(
        f"support.agents.sagas:{kind}", engine=False, settings=book.settings, fault=Fault("after_append", nth=nth)
    ) as victim:
        while victim.process.poll() is None:
            if run.info.ended is not None:
                return False
            time.sleep(0.02)
        assert victim.process.returncode == -9
    return True


def records(run):
    """The records of a run and its sub-agents, in the order in which they were written."""
    found = list(run.journal())
    for record in run.journal():
        if record.kind in ("tool.intent", "step.attempt") and record.child is not None:
            with suppress(RunNotFound):  # it died before the child was begun
                found += run.book.get(record.child).journal()
    return sorted(found, key=lambda record: record.seq)


def done(ledger, what):
    return [line.split()[1] for line in ledger.read_text().splitlines() if line.startswith(f"{what} ")]


def answer(run, halt, ledger):
    """What a person says who looks into the world: it happened, it failed, or it did not."""
    part = halt.name if halt.input is None else halt.input["name"]
    if part not in done(ledger, "do"):
        run.resolve(halt.subject, did_not_happen=True)
    elif part == "e":
        run.resolve(halt.subject, error="full")
    else:
        run.resolve(halt.subject, value=part)


def goes_on(run, ledger):
    """Wait for the run to end as it must; how often a person had to say how a call ended."""
    for asked in range(10):
        with pytest.raises((RunHalted, SagaAborted)) as ended:
            run.wait(DEADLINE)
        if isinstance(told := ended.value, SagaAborted):
            assert len(told.compensated) == len(UNDONE)
            assert (told.uncompensated, told.unknown, told.rollback_error) == ((), (), None)
            return asked
        answer(run, told.halt, ledger)
    raise AssertionError("it halts again and again")


@pytest.mark.parametrize("kind", ["tree", "mixed"])
def test_a_saga_over_sub_agents_killed_at_any_write_happens_once_and_is_undone_in_reverse(new_book, fleet_ledger, kind):
    engine, nth, met, code = new_book(), FIRST[kind], Counter(), getattr(sagas, kind)
    while True:
        fleet_ledger.write_text("")
        run = start(engine, code, f"s{nth}")
        if not dies_at_write(engine, kind, run, nth):
            break
        assert run.info.ended is None, "the kill fell inside the run"
        dead = records(run)
        assert len(dead) == nth, "it died at another write"
        rolling = any(record.kind == "saga.failed" and root_of(record.run) == record.run for record in dead)
        met["in the rollback" if rolling else "forward"] += 1
        # Handed on before anybody takes tasks: two who undo at once may each undo the same, which is allowed.
        run.resume()
        with new_book() as successor:
            successor.register(code)
            met["halts"] += goes_on(run, fleet_ledger)
        assert done(fleet_ledger, "do") == FORWARD, f"a step happened twice, or not at all: {nth}"
        assert done(fleet_ledger, "undo") == UNDONE, f"not each once, the latest first: {nth}"
        assert run.status == "aborted"
        assert run.check(), nth
        nth += EVERY
    print(f"saga sweep: {dict(met)}, every {EVERY} of {nth - EVERY} writes")
    assert met["forward"] >= 20 // EVERY
    assert met["in the rollback"], "no kill fell into the rollback"
    assert met["halts"], "no kill fell between an intent and its result"
