"""Every try of a cell keeps its variables. Versions up to 0.3.0 deleted some, and a new try computes those again."""

import json
import random

import pytest
from support import planned_agents
from support.planned_agents import log, planned_agent

from agentbook import ToolCall, tool
from agentbook.base.errors import JournalTruncated
from agentbook.jetstream.client.shared_objects import SharedObjects
from agentbook.reuse.try_ledger import Ledger, LedgerBuilder


def table_of(seed):
    return random.Random(seed).randbytes(100_000)


def select(text: str, *, call: ToolCall) -> str:
    """Replace the table."""
    log.append(f"select {text}")
    call.state["table"] = table_of(text)
    return call.state["table"][:4].hex()


ANALYST = planned_agent("select $", more=[tool(state_only=True)(select)])


@pytest.fixture(autouse=True)
def _empty_log():
    planned_agents.reset()


def tried(book, *texts):
    """Run a cell once with each text, and return its last try."""
    for text in texts:
        run = book.start(ANALYST, text, cell="ask")
        run.wait()
    return run


@pytest.mark.rule("nothing-is-deleted-unasked")
def test_every_try_keeps_its_variables(book, new_book):
    tried(book, *"abcdea")

    other = new_book()  # it has no value in its memory
    runs = ["ask", *(f"ask--try{number}" for number in range(2, 7))]
    assert [other.get(run).state["table"] for run in runs] == [table_of(text) for text in "abcdea"]


def test_a_deleted_value_is_explained_and_a_new_try_computes_it_again(book, new_book, tmp_path):
    tried(book, *"ab")
    shared = SharedObjects(book.core.connection)
    for run in ("ask", "ask--try2"):
        book.core.service.call(shared.release, run)
    book.core.service.call(shared.sweep)
    book.close()

    other = new_book()
    old = other.get("ask")
    for read in (lambda: old.state["table"], lambda: old.fork(code=ANALYST), lambda: old.export(tmp_path / "a.jsonl")):
        with pytest.raises(JournalTruncated, match=r"old try of a cell, agentbook 0\.3\.0 or older may have deleted"):
            read()
    log.clear()
    assert tried(other, "a").state["table"] == table_of("a")
    assert log == ["select a"]


@pytest.mark.parametrize(("unused_for", "kinds"), [(1, ["reply", "read", "reply"]), (2, ["reply", "reply"])])
def test_a_ledger_of_an_older_version_offers_no_read_whose_values_it_has_dropped(book, monkeypatch, unused_for, kinds):
    written = []
    encode = LedgerBuilder.encode
    monkeypatch.setattr(LedgerBuilder, "encode", lambda *given: written.append(encode(*given)) or written[-1])
    tried(book, *"ab")
    stored = json.loads(written[-1])
    next(call for call in stored["earlier"] if call["kind"] == "read")["unused_for"] = unused_for

    ledger = Ledger.model_validate_json(json.dumps(stored))

    assert sorted(call.kind for call in ledger.earlier) == sorted(kinds)
    assert bool(ledger.stored_values()) == ("read" in kinds)
