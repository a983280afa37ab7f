"""The crash laboratory from Python, and that nothing of it happens unless it is asked for."""

from __future__ import annotations

import asyncio
import runpy
import subprocess
import threading
from types import SimpleNamespace

import pytest
from support.agents import billing
from support.agents.ledger import Ledger
from support.deadlines import DEADLINE, NEVER
from support.processes import wait_until

from agentbook import Agent, Run, ScriptedModel, ToolCall, crashlab, tool
from agentbook.base import failpoints
from agentbook.base.errors import AgentbookError, ConfigError
from agentbook.base.system import is_suspended
from agentbook.crashlab.tutorial.shop import Bank
from agentbook.durable.runs.snapshots import Origin
from agentbook.notebook import laboratory
from agentbook.notebook.example_agent import ClerkExperiment, Goals, example_clerk
from agentbook.notebook.laboratory import Experiment, Plan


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
    assert pair.run.timeline.rows()[-1].label == "woke up with the result of refund"
    outcome, reason, _ = (note.text for note in pair.run.timeline.rows()[-1].notes)
    assert (outcome, reason) == ("the call returned", "expected record 8, found 19")
    assert [item.known for item in pair.run.pending()] == ["returned"]  # although that process has ended
    assert pair.run.check()


def test_a_repeated_crash_says_that_its_run_is_past_the_failpoint(book):
    agent = Agent("greeter", model=ScriptedModel(["Hello."]))
    with crashlab.holder(agent, start="r", input="Hi.", fault="after_model") as first:
        assert first.wait(DEADLINE) == -9

    advice = r"Run r .* is now completed.* Use a new run id"
    with crashlab.holder(agent, start="r", input="Hi.", fault="after_model") as finishing:
        assert finishing.wait_changed(DEADLINE) == "ended"
        with pytest.raises(AgentbookError, match=advice):
            finishing.wait()
    with pytest.raises(TimeoutError, match=advice):
        crashlab.two_holders(agent, "Hi.", at="after_model", run_id="r")


def test_a_holder_that_wakes_after_its_successor_has_answered_is_fenced_without_a_write(new_book, tmp_path):
    book = new_book(ack_wait=NEVER, heartbeat=0.2, concurrency=1)
    started = tmp_path / "started"

    @tool(replay="safe")
    async def export() -> str:
        if not started.exists():
            started.touch()
            await asyncio.Event().wait()  # so that only a heartbeat can find the successor
        return "written"

    agent = Agent("exporter", model=ScriptedModel([ToolCall("export", {}), "Done."]), tools=[export])
    first = crashlab.holder(agent, engine=False, start="r", input="Export.", conversation=True)
    with crashlab.TwoHolders(Run(book, "r"), first, agent) as pair:
        wait_until(started.exists)
        first.stall()
        first.wait_stalled()
        pair.take_over()
        assert pair.run.wait() == "Done."
        assert pair.wake() == ""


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


def travel_agent():
    @tool(replay="unsafe", compensate=lambda: None)
    def flight() -> str:
        return "booked"

    @tool(replay="unsafe", compensate=lambda: None)
    def hotel() -> str:
        return "booked"

    @tool(replay="unsafe")
    def pay() -> str:
        raise ValueError("Card declined.")

    model = ScriptedModel([ToolCall(name, {}) for name in ("flight", "hotel", "pay")])
    return Agent("travel", model=model, tools=[flight, hotel, pay])


@pytest.mark.parametrize(
    ("at", "how", "times"),
    [("after_saga_failed", "crash", 1), ("inside_undo:hotel", "crash", 2), ("after_compensated:hotel", "stall", 1)],
)
def test_a_saga_that_crashes_in_its_rollback_repeats_only_an_unrecorded_compensation(new_book, at, how, times):
    plan = Plan(travel_agent(), "To Oslo.", Origin(notebook="lab.ipynb"), crashlab.parse_fault(at, how), saga=True)
    experiment = Experiment(Run(new_book(), "trip"), plan, print)
    try:
        wait_until(lambda: "take_over" in experiment.actions() or not experiment.actions())
        assert experiment.actions()[:1] == ["take_over"]
        experiment.act("take_over")
        wait_until(lambda: experiment.run.status == "aborted")
        assert experiment.effects() == f"flight ×1, hotel ×1, pay ×1, hotel.undo ×{times}, flight.undo ×1"
        assert ("runs again" in experiment.describe()) == (times == 2)
    finally:
        experiment.end()


def plan_that_imports(script, code):
    """Return a plan whose process executes `code` while it loads the agent."""

    class Import:
        def __reduce__(self):
            return runpy.run_path, (str(script),)

    script.write_text(code)
    agent = Agent("slow", model=ScriptedModel(["Hello."]))
    agent.model.library = Import()
    return Plan(agent, "Hello.", Origin(notebook="lab.ipynb"), None)


def test_a_slow_start_is_reported_and_waited_for(new_book, tmp_path, monkeypatch):
    monkeypatch.setattr(laboratory, "_START_SECONDS", 0)
    monkeypatch.setattr(laboratory, "_SLOW_SECONDS", 0)
    gate = tmp_path / "gate"
    code = f"import os, time\nwhile not os.path.exists({str(gate)!r}):\n    time.sleep(0.01)\ndel os, time"
    experiment = Experiment(Run(new_book(), "slow"), plan_that_imports(tmp_path / "library.py", code), gate.write_text)
    try:
        assert "is still starting" in gate.read_text()
        assert experiment.run.wait() == "Hello."
    finally:
        experiment.end()


def test_a_process_that_dies_while_it_starts_blames_no_other(new_book, tmp_path):
    plan = plan_that_imports(tmp_path / "library.py", "import os\nos._exit(3)")
    with pytest.raises(AgentbookError, match="exited with code 3 while it was starting"):
        Experiment(Run(new_book(), "dies"), plan, print)
