"""`crashlab.explore` finds planted bugs, finds none in their fixes, and calls nothing without permission."""

from __future__ import annotations

import pytest
from support.agents import planted_bugs
from support.agents.planted_bugs import BUGS, clerk, payments, plain, transfer
from support.stateful_agents import note_taker
from support.tiers import EXHAUSTIVE

from agentbook import Failure, crashlab, happened, workflow
from agentbook.base.errors import ConfigError, UsageError


@pytest.fixture(autouse=True)
def bank(tmp_path, monkeypatch):
    monkeypatch.setenv("BANK", str(tmp_path / "bank"))
    planted_bugs.reset()


def paid_at_most_once(_):
    return len(payments()) <= 1


@pytest.mark.parametrize("fixed", [False, True], ids=["planted", "fixed"])
@pytest.mark.parametrize("bug", BUGS if EXHAUSTIVE else ["hasty-reconciler"])
def test_a_planted_bug_is_found_and_its_fix_passes(bug, fixed):
    *versions, first = BUGS[bug]
    at = () if EXHAUSTIVE else "after_intent:pay"
    result = crashlab.explore(
        versions[fixed], "Pay.", check=paid_at_most_once, reset=planted_bugs.reset, live="pay", at=at
    )
    print(result)
    assert all(trial.reached for trial in result.trials)
    assert bool(result) is fixed
    found = [(trial.fault.failpoint, trial.fault.kind) for trial in result.counterexamples]
    assert found[:1] == ([] if fixed else [first])
    if not fixed:
        assert first[0] in repr(result)
        assert str(result.counterexamples[0].timeline) in str(result)


def test_a_tool_with_effects_is_refused_before_anything_runs():
    with pytest.raises(UsageError, match="pay"):
        crashlab.explore(clerk(plain, replay="safe"), "Pay.", check=paid_at_most_once)
    assert payments() == []


def test_stand_ins_keep_the_declaration_and_the_users_book_stays_empty(book):
    agent = clerk(plain, replay="unsafe", approve=True, reconcile=planted_bugs.too_soon)
    stand_ins = {"pay": lambda: "pretended", "pay.reconcile": happened("found")}
    result = crashlab.explore(
        agent, "Pay.", check=lambda _: None, stand_ins=stand_ins, answer=lambda _: True, at="after_result:pay"
    )
    assert [trial.run.calls().find("pay").output for trial in result.trials] == ["pretended"] * 2
    assert [trial.executed for trial in result.trials] == [{"find": 1, "pay": 1}] * 2
    assert (bool(result), payments(), book.runs()) == (True, [], [])


def test_the_compensation_of_a_replaced_step_is_refused():
    @workflow()
    async def order(run, _):
        async with run.saga() as saga:
            await saga.do("pay", transfer, undo=transfer)
            raise Failure("sold out")

    with pytest.raises(UsageError, match=r"pay\.undo"):
        crashlab.explore(order, check=paid_at_most_once, stand_ins={"pay": "pretended"})
    assert payments() == []


def test_an_invariant_that_fails_without_a_crash_ends_the_exploration():
    def never_paid(trial):
        assert not trial.executed["pay"]

    result = crashlab.explore(planted_bugs.inside_a_step, check=never_paid, live=True)
    assert not result
    assert [trial.fault for trial in result.counterexamples] == [trial.fault for trial in result.trials] == [None]


def test_a_check_of_this_processs_memory_is_refused():
    paid = []
    with pytest.raises(UsageError, match="`paid`"):
        crashlab.explore(
            planted_bugs.inside_a_step, check=lambda _: len(paid) <= 1, stand_ins={"pay": lambda: paid.append(1)}
        )


def test_a_check_that_counts_a_misspelled_name_is_refused():
    with pytest.raises(UsageError, match="'pya'"):
        crashlab.explore(
            planted_bugs.inside_a_step, check=lambda trial: trial.executed["pya"] <= 1, live="pay", at="inside_step"
        )


def test_a_misspelled_stand_in_is_named():
    with pytest.raises(UsageError, match="'pays'"):
        crashlab.explore(clerk(plain, replay="safe"), "Pay.", check=paid_at_most_once, stand_ins={"pays": "pretended"})


def test_an_unknown_failpoint_is_refused():
    with pytest.raises(ConfigError):
        crashlab.explore(planted_bugs.inside_a_step, check=paid_at_most_once, at="nowhere")


def test_a_tool_of_another_library_takes_a_stand_in():
    from pydantic_ai import Agent
    from pydantic_ai.models.test import TestModel

    agent = Agent(TestModel(), name="foreign", tools=[plain])
    with pytest.raises(UsageError, match="plain"):
        crashlab.explore(agent, "Pay.", check=paid_at_most_once)
    result = crashlab.explore(
        agent, "Pay.", check=lambda trial: trial.executed["plain"] == 1, stand_ins={"plain": "fake"}, at="after_result"
    )
    assert result, str(result)
    assert ("fake" in result.trials[1].run.output(), payments()) == (True, [])


def test_each_trial_starts_with_the_state_and_its_check_can_read_it():
    def noted_once(trial):
        return trial.run.state["notes"] == ["start", "a"]

    options = {"state": {"notes": ["start"]}, "stand_ins": {"mail": "sent"}, "at": "inside_tool:note"}
    result = crashlab.explore(note_taker("note a"), "go", check=noted_once, **options)

    assert result, str(result)
    assert [trial.executed["note"] for trial in result.trials] == [1, 2, 2]
