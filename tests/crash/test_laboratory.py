"""The crash laboratory from Python, and that nothing of it happens unless it is asked for."""

from __future__ import annotations

import asyncio
import subprocess
import threading
from types import SimpleNamespace

import pytest
from agents import billing
from agents.ledger import Ledger
from support.deadlines import NEVER

from agentbook import crashlab
from agentbook.base import failpoints
from agentbook.base.errors import ConfigError
from agentbook.base.system import is_suspended
from agentbook.crashlab.tutorial.shop import Bank
from agentbook.notebook.example_agent import ClerkExperiment, Goals, example_clerk


def test_two_holders_of_one_run_and_the_fence_refuses_what_the_first_one_writes(new_book, tmp_path, monkeypatch):
    # A heartbeat would find the fence before the write does. A second slot would fetch the successor's task.
    book = new_book(ack_wait=NEVER, concurrency=1)
    monkeypatch.setenv("LEDGER", str(tmp_path / "ledger"))
    book.register(billing.agent)
    with crashlab.two_holders(billing.agent, "refund 42", at="inside_tool:refund", run_id="r", book=book) as pair:
        # This book has given the agent up, else it would take the run before the second process does.
        assert (pair.first.state, book.core.worker.types) == ("stalled", [])
        pair.take_over()
        assert pair.run.wait() == billing.UNSURE
        assert pair.wake() == "the result of refund"
    assert Ledger(tmp_path / "ledger").count("refund") == 1
    assert "woke up with the result of refund" in str(pair.run.timeline)
    assert pair.run.check()


def test_a_failpoint_strikes_in_its_block_and_nowhere_else():
    for armed in (crashlab.crash, crashlab.stall):
        assert failpoints._hook is None
        with armed("after_intent@1:refund") as fault:
            assert (fault.failpoint, fault.iteration, fault.tool) == ("after_intent", 1, "refund")
            failpoints.failpoint("after_intent", 0, "refund")  # another turn: this process lives
            failpoints.failpoint("after_intent", 1, "search")
        assert failpoints._hook is None
    with pytest.raises(ConfigError, match="failpoint 'after_lunch'"), crashlab.crash("after_lunch"):
        pass


def test_the_goals_are_met_in_order_and_only_by_the_right_experiments():
    goals = Goals()
    for failpoint, declaration, refunds, goal in [
        ("inside_tool", "unsafe", 1, "Goal 1"),
        ("inside_tool", "safe", 2, "Goal 2"),
        ("after_result", "safe", 1, "Goal 2"),  # another fault is no fix
        ("inside_tool", "unsafe", 1, "Goal 3"),
        ("after_intent", "unsafe", 0, "Goal 3"),
        ("after_intent", "safe", 1, "Goal 3"),
        ("after_intent", "keyed", 1, "All goals"),
    ]:
        bank = Bank()
        for _ in range(refunds):
            bank.pay(60, "key")
        verdict = goals.judge(ClerkExperiment(crashlab.Fault(failpoint, tool="refund"), declaration, bank, 1))
        assert (goals.current.startswith(goal), "✓" in verdict) == (True, refunds == 1)


@pytest.mark.parametrize(("declaration", "refunds"), [("safe", 2), ("keyed", 1)])
def test_the_clerks_bank_deduplicates_only_with_a_key(declaration, refunds):
    clerk = example_clerk(declaration)
    refund = clerk.toolbox["refund"]
    for _ in range(2):
        asyncio.run(refund(42, 60, call=SimpleNamespace(key="key")))
    assert clerk.bank.refunds == refunds


def test_the_state_of_a_process_can_be_asked_for_while_it_is_collected():
    for _ in range(300):
        # Another one collects it, as the parent of a forked holder does.
        process = subprocess.Popen(["true"])
        collected = threading.Thread(target=process.wait)
        collected.start()
        while collected.is_alive():
            assert not is_suspended(process.pid)
