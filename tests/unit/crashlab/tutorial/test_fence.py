"""The grader of "Build a fence"."""

from __future__ import annotations

import sys
from pathlib import Path
from xml.etree import ElementTree

import nbformat
import pytest
from unit.crashlab.tutorial import fence_solutions as solutions

from agentbook import ConfigError
from agentbook.crashlab.tutorial import fence

NOTEBOOK = Path(__file__).parents[4] / "notebooks/13_build_a_fence.ipynb"


@pytest.mark.parametrize(("level", "verdict", "work"), solutions.CASES, ids=lambda it: getattr(it, "__name__", None))
def test_each_solution_gets_its_verdict(level, verdict, work):
    solutions.MEMORY.clear()
    grade = fence.check(level, work)
    assert (grade.flaw.kind if grade.flaw else "pass") == verdict
    assert bool(grade) == (verdict == "pass") == (grade.steps == ())


@pytest.mark.rule("the-lookup-must-carry-the-token")
def test_a_file_of_the_reference_solutions_survives_every_schedule():
    assert [grade.schedules for grade in fence.grade(solutions.__file__)] == [10, 12, 73_398, 1_791_348, 22_668]


def test_the_students_notebook_contains_no_solution():
    assert [grade.flaw.kind for grade in fence.grade(NOTEBOOK)] == ["doubled"] * 5


@pytest.mark.rule("the-lookup-must-carry-the-token")
def test_the_shortest_schedule_is_drawn_in_text_and_in_svg():
    grade = fence.check(5, solutions.token_on_the_payment_only)
    calls = [(step.worker, step.move.name) for step in grade.steps]
    assert calls == [(0, "append"), (0, "find"), (1, "append"), (1, "find"), (0, "pay"), (1, "pay")]
    labels = [text.text for text in ElementTree.fromstring(grade.svg()).findall("{*}text")]
    payments = ["pay('ada', 100, fence=1) = receipt#1", "pay('ada', 100, fence=2) = receipt#2"]
    assert [label for label in labels if label.startswith("pay")] == payments
    assert f"{payments[0]} ---> bank" in repr(grade)
    assert f"bank  <-- {payments[1]}" in repr(grade)


@pytest.mark.parametrize(
    ("body", "cause"),
    [
        ("return bank.pay('ada' 50", "syntax error in line 2"),
        ("while True: pass", "endless loop around line 2"),
        ("while True:\n  try:\n   while True: pass\n  except: pass", "endless loop"),
        ("while True: __import__('time').sleep(1)", "calls sleep"),
        ("return input('Amount? ')", "uses `input`"),
        ("while not log.read(): pass", "over 16 calls"),
        ("return level1(log, bank)", "RecursionError"),
        ("log.read()\n return receipt", "NameError in line 3"),
        ("raise SystemExit", "SystemExit"),
        ("log.append('a', after=0)", "`after` is not available"),
        ("log.append('a', {})", "not a dict"),
        ("yield", "plain `def`"),
    ],
)
def test_broken_code_is_explained(tmp_path, body, cause):
    (path := tmp_path / "answers.py").write_text(f"def level1(log, bank):\n {body}\n")
    tracer = sys.gettrace()
    flaw = fence.grade(path)[0].flaw
    assert flaw.kind == "error"
    assert cause in flaw.message
    assert sys.gettrace() is tracer


def test_a_broken_cell_fails_only_its_own_level(tmp_path):
    cells = [
        "def level1(log, bank:",
        "def spin():\n    while True: pass\nlevel3 = spin()",
        "%pip list",
        "from unit.crashlab.tutorial.fence_solutions import level2\nwhile True: pass",
    ]
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in cells])
    nbformat.write(notebook, path := tmp_path / "answers.ipynb")
    first, second, third, fourth, _ = fence.grade(path)
    assert first.flaw.message.startswith("cell 1 has a syntax error")
    assert second
    assert third.flaw.message.startswith("cell 2 is in an endless loop")
    assert fourth.flaw.message == "level4 is not defined"


def test_the_names_in_the_rules_need_no_import(tmp_path):
    (path := tmp_path / "answers.py").write_text("def level1(log, bank): raise Rejected(UNKNOWN)")
    assert "steps down" in repr(fence.grade(path)[0])


def test_what_a_solution_prints_is_discarded(capsys):
    fence.check(1, lambda log, bank: print("debugging"))
    assert capsys.readouterr().out == ""


def test_an_unknown_level_is_rejected():
    with pytest.raises(ConfigError, match="6"):
        fence.check(6, solutions.level5)
