"""`agentbook demo` in a real process: its guarantees hold at every failpoint, and violations are reported."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.commands import run_agentbook
from support.deadlines import DEADLINE
from support.processes import naming, wait_until
from support.tiers import EXHAUSTIVE

from agentbook.base.failpoints import TURN_FAILPOINTS

ROOT = Path(__file__).parents[3]

CARELESS = """
import sys
from agentbook import Agent, ScriptedModel, ToolCall
from agentbook.cli import main
from agentbook.crashlab import demo as billing, demo as story

# A model that refunds again when it reads that a refund may have happened, and a tool that lets it.
billing.refund.on_unknown = "tell_model"
again = ToolCall("refund", {"order": 42, "cents": 5900})
model = ScriptedModel([ToolCall("search_orders", {"customer": "ada"}), again, again, "refunded, I think"])
story.agent = Agent("billing", model=model, tools=list(billing.agent.tools))
sys.argv = ["agentbook", "demo"]
main()
"""


def demo(tmp_path, *arguments, code="from agentbook.cli import main; main()"):
    """Run the demo, and return its exit code and output."""
    (tmp_path / "tmp").mkdir(exist_ok=True)
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "TMPDIR": str(tmp_path / "tmp"), "COLUMNS": "200"}
    done = subprocess.run(
        [sys.executable, "-c", code, "demo", *arguments],
        env=environment,
        capture_output=True,
        text=True,
        timeout=DEADLINE,
    )
    assert "Traceback" not in done.stderr
    return done.returncode, done.stdout + done.stderr


def nothing_left(tmp_path):
    """Assert that the demo left no process or file behind."""
    wait_until(lambda: naming(tmp_path) == [])
    assert list((tmp_path / "tmp").iterdir()) == []


def assert_fits_one_screen(output):
    lines = output.splitlines()
    assert len(lines) < 24  # the next prompt needs a line
    assert max(map(len, lines)) <= 80


def test_demo_holds_its_guarantees_and_leaves_nothing_behind(tmp_path, monkeypatch, free_tcp_port):
    monkeypatch.setenv("AGENTBOOK_URL", f"127.0.0.1:{free_tcp_port}")  # which the demo must not try to reach
    monkeypatch.setenv("AGENTBOOK_REPLICAS", "3")
    code, said = demo(tmp_path)
    assert code == 0, said
    assert "killed in mid-run: inside turn 2" in said
    assert "the refund was started once: 1 start" in said
    assert "✗" not in said
    assert re.search(r"2\.0  model +● ran +↺ from the journal +1\n", said)
    assert re.search(r"2\.1  refund \[unsafe] +✕ interrupted +\? outcome unknown +1\n", said)
    assert_fits_one_screen(said)
    nothing_left(tmp_path)


REACHED = [each for each in TURN_FAILPOINTS if each != "after_spill"]  # none of the demo's values is large


# tests/crash/test_matrix.py has every failpoint. These differ in what the demo reports.
@pytest.mark.sampled
@pytest.mark.parametrize("failpoint", REACHED if EXHAUSTIVE else ["before_claim", "after_intent", "after_commit"])
def test_guarantees_hold_wherever_the_process_is_killed(tmp_path, failpoint):
    code, said = demo(tmp_path, "--crash", failpoint)
    assert code == 0, said
    assert "✓ the process was killed in mid-run" in said
    assert_fits_one_screen(said)


def test_failpoint_accepts_an_iteration_and_a_tool(tmp_path):
    code, said = demo(tmp_path, "--crash", "after_result@2:notify")
    assert code == 0, said
    assert "killed in mid-run: inside turn 3" in said


def test_without_a_crash_the_refund_is_certain(tmp_path):
    code, said = demo(tmp_path, "--no-crash")
    assert code == 0, said
    assert "Order 42 is refunded" in said
    assert "killed" not in said


def test_demo_whose_agent_repeats_the_refund_exits_1_and_names_the_guarantee(tmp_path):
    code, said = demo(tmp_path, code=CARELESS)
    assert code == 1
    assert "✗ the refund was started once: 2 starts" in said
    nothing_left(tmp_path)


@pytest.mark.parametrize("failpoint", ["after_claim@9", "inside_tool:nobody"])
def test_unreached_failpoint_is_an_error(tmp_path, failpoint):
    code, said = demo(tmp_path, "--crash", failpoint)
    assert code == 2
    assert "never reached failpoint" in said
    nothing_left(tmp_path)


@pytest.mark.parametrize("wrong", ["nowhere", "after_claim@x"])
def test_unknown_failpoint_error_lists_the_valid_ones(wrong):
    done = run_agentbook("demo", "--crash", wrong, env=dict(os.environ))
    assert done.returncode == 2
    assert "inside_tool" in done.stderr


def test_kept_store_can_be_inspected_and_is_not_overwritten(tmp_path):
    keep = tmp_path / "kept"
    code, said = demo(tmp_path, "--keep", str(keep))
    assert code == 0, said
    assert str(keep / "store") in said
    code, said = demo(tmp_path, "--keep", str(keep))
    assert code == 2
    assert "Choose another folder" in said
