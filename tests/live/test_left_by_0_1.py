"""What agentbook 0.1 left on disk is read, and goes on.

The archive was made with 0.1 by the script beside it, `tests/fixtures/left_by_0_1.py`, whose runs these are: three runs
in a folder, and a process that was killed with SIGKILL inside of an unsafe tool.
"""

import tarfile
from dataclasses import replace

import pytest
from fixtures import left_by_0_1 as left

from agentbook import Agent, Budget, RetryPolicy, ScriptedModel, tool, unknown
from agentbook.book import open as open_book
from agentbook.settings import Settings

CENTURY = 100 * 365 * 86_400.0


@pytest.fixture
def book(tmp_path):
    with tarfile.open(left.ARCHIVE) as archive:
        archive.extractall(tmp_path, filter="data")
    left.done.clear()
    # Kept for so long that the archive never grows too old for its runs.
    settings = Settings(dir=tmp_path, durability="process", server_grace=0.5, retention=CENTURY)
    with open_book(settings=settings) as book:
        yield book
        assert {run.id: str(book.get(run.id).check()) for run in book.runs() if not book.get(run.id).check()} == {}


def test_every_journal_keeps_the_rules_of_today(book):
    assert {run.id: run.status for run in book.runs()} == {
        "completed": "completed", "waiting": "waiting", "killed": "running",
    }  # fmt: skip
    assert all(book.get(run.id).check() for run in book.runs())


def test_a_run_that_completed_gives_its_answer_and_asks_no_model(book):
    assert book.start(left.greeter, left.ASKED, run_id="completed").wait(20) == "It costs 12 EUR."
    assert (left.greeter.model.requests, left.done) == (0, [])


def test_a_run_whose_process_was_killed_goes_on_and_repeats_nothing_unsafe(book):
    run = book.start(left.billing, left.WANTED, run_id="killed")
    assert run.wait(20) == "Somebody must look."
    assert (left.billing.model.requests, left.done) == (1, [])
    (refund,) = [record for record in run.journal() if record.kind == "tool.result" and record.interrupted]
    assert "it was not run again" in refund.interrupted.cause


def test_a_run_that_waits_takes_its_answer_and_has_the_values_of_its_step(book):
    run = book.start(left.order, 42, run_id="waiting")
    run.answer("ship", True)
    number, budget, retry, info, ships = run.wait(20)
    assert (number, budget, retry, ships) == (42, Budget(max_model_calls=3), RetryPolicy(max_attempts=2), True)
    assert info == replace(book.get("completed").info, title=None, standing="", agent=""), "as 0.1 has stored it"
    assert left.done == []


def test_a_run_that_began_before_keeps_the_keys_that_it_gave_out(book):
    asked = []
    refund = tool(replay="unsafe", reconcile=lambda _, key: asked.append(key) or unknown)(left.refund.function)
    tools = [refund if each.name == "refund" else each for each in left.billing.tools]
    model = ScriptedModel(["done"] * 5)
    run = book.start(Agent(left.billing.name, model=model, tools=tools), left.WANTED, run_id="killed")
    run.wait(20)
    assert asked == [record.key for record in run.journal() if record.kind == "tool.intent"][-1:]
