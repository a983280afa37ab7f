"""The commits of another library's conversation hold only what is new (internals/journal.md, State)."""

import pytest
from support.agents import forgetful
from support.deadlines import DEADLINE

import agentbook
from agentbook import crashlab
from agentbook.base import system
from agentbook.base.ids import CELL_REQUEST
from agentbook.crashlab import Fault
from agentbook.testing import assert_replays

WORDS = ("one", "two", "three", "four", "five", "six")
PHOTO = "x" * 300_000  # more than a record holds


@pytest.mark.sampled
@pytest.mark.filterwarnings("ignore:No model request", "ignore:Tool pay was called before any model request")
@pytest.mark.parametrize("failpoint", ["after_result", "after_commit"])
@pytest.mark.parametrize("name", ["with_pydantic_ai", "with_function"])
def test_a_trimmed_conversation_is_killed_resumed_forked_and_exported(new_book, tmp_path, name, failpoint):
    agent = getattr(forgetful, name)
    ledger = tmp_path / "ledger"
    first, *later = (f"{ledger}\n{word}\n{PHOTO * (word in ('one', 'four'))}" for word in WORDS)
    with new_book() as book:
        run = book.start(agent, first, run_id="r", conversation=True)
        run.wait(DEADLINE)

    with agentbook.open(settings=book.settings, worker=False, engine=False) as book:
        for number, message in enumerate(later):
            book.get("r").follow_up(message, request_id=f"{CELL_REQUEST}{number}")  # each gets its own answer
        fault = Fault(failpoint, iteration=4)  # the first turn that trims
        with crashlab.holder(f"{forgetful.__name__}:{name}", settings=book.settings, fault=fault) as victim:
            assert victim.wait(DEADLINE) == system.KILLED

    book = new_book()
    run = book.start(agent, first, run_id="r", conversation=True)
    assert run.wait(DEADLINE) == "one four five six paid"
    commits = [record for record in run.journal() if record.kind == "commit"]
    assert [word for word, commit in zip(WORDS, commits, strict=True) if "$blob" in commit.state] == ["one", "four"]

    last_payment = [call for call in run.calls() if call.kind == "tool"][-1]
    assert run.fork(at=last_payment, value="refused").wait(DEADLINE) == "one four five six refused"
    run.export(tmp_path / "run.jsonl")
    assert_replays(agentbook.load(tmp_path / "run.jsonl"), agent)
    assert tuple(ledger.read_text().splitlines()) == WORDS
