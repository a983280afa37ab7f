"""Sub-agents over the death of their root's holder: killed at every write of every journal of the tree, in turn."""

from __future__ import annotations

import time
from collections import Counter
from functools import partial

import pytest
from support.agents import trees
from support.agents.ledger import Ledger
from support.deadlines import DEADLINE, NEVER
from support.tiers import EXHAUSTIVE

from agentbook import crashlab
from agentbook.book.runtime.definitions import first_snapshot
from agentbook.crashlab import Fault
from agentbook.durable.journal.records import Claim, ToolIntent
from agentbook.durable.runs import storage

EVERY = 1 if EXHAUSTIVE else 4
"""How many writes lie between two kills: 1 is the whole sweep, as the nightly run has it."""


def worker(book, fault):
    return crashlab.holder("support.agents.trees:tree", engine=False, settings=book.settings, fault=fault)


def dies_at_write(book, run, nth):
    """A worker that is killed right after its nth write; False if the run ended before that."""
    with worker(book, Fault("after_append", nth=nth)) as victim:
        while victim.process.poll() is None:
            if run.info.ended is not None:
                return False
            time.sleep(0.02)
        assert victim.process.returncode == -9
    return True


def starts(ledger, run):
    """How often each call of a run was really started, by kind and key."""
    lines = [line.split() for line in ledger.read_text().splitlines()]
    return Counter((kind, key) for kind, key in lines if key.startswith((f"{run}.", f"{run}~")))


@pytest.mark.rule("sub-agents-are-fenced")
def test_a_tree_whose_holder_dies_at_any_write_goes_on_where_it_was(new_book, fleet_ledger):
    engine = new_book()
    kinds, deaths, nth = Counter(), 0, 1
    while True:
        name = f"t{nth}"
        run = engine.get(start(engine, name))
        if not dies_at_write(engine, run, nth):
            break
        assert run.info.ended is None, "the kill fell inside the run"
        before = starts(fleet_ledger, name)
        deaths += 1
        kinds[newest(engine, name).kind] += 1
        with new_book() as successor:
            successor.register(trees.tree)
            run.resume()
            assert run.wait() == "done", nth
            assert run.check(), nth
        after = starts(fleet_ledger, name)
        charges = {key: count for (kind, key), count in after.items() if kind == "charge"}
        assert set(charges) <= {key.replace("t", name, 1) for key in trees.CHARGES}
        assert max(charges.values()) == 1, f"an unsafe call was started twice: {nth}, {charges}"
        finished = {intent.key for intent in done_before(engine, name)}
        assert all(after["look", key] == before["look", key] for key in finished), f"a finished call ran again: {nth}"
        nth += EVERY
    assert deaths >= 40 // EVERY
    assert set(kinds) > {"claim", "model", "tool.intent"}


@pytest.mark.rule("sub-agents-are-fenced")
@pytest.mark.parametrize("nth", [2, 3, 4, 6])
def test_a_stalled_holder_that_wakes_starts_nothing_more_in_its_tree(new_book, fleet_ledger, monkeypatch, nth):
    monkeypatch.setenv("LEDGER", str(fleet_ledger))
    # No heartbeat comes due during the stall. It would race with the next write, and stop the holder before its fence.
    # With one slot, the stalled worker has no open fetch that could receive the successor's task.
    new_book = partial(new_book, ack_wait=NEVER, concurrency=1)
    engine = new_book()
    run = engine.get(start(engine, "t"))
    with worker(engine, Fault("after_model", "stall", nth=nth)) as stalled:
        stalled.wait_stalled(DEADLINE)
        assert run.info.ended is None, "it stopped inside the run"
        with new_book() as successor:
            successor.register(trees.tree)
            run.resume(force=True)
            assert run.wait() == "done"
            before = starts(fleet_ledger, "t")
            written = {each: len(records) for each, records in journals(engine, "t").items()}
            stalled.wake()
            Ledger(fleet_ledger).await_log(stalled.pid, "fenced: ")
        assert starts(fleet_ledger, "t") == before
        assert {each: len(records) for each, records in journals(engine, "t").items()} == written
    assert max(count for (kind, _), count in before.items() if kind == "charge") == 1
    assert run.check()


def start(book, name):
    book.core.service.call(book._starter.create, first_snapshot(trees.tree, name, "go", book=book.core.id))
    return name


def journals(book, run):
    """The journals of a tree, as far as they are there."""
    ids = [run, f"{run}~agent~0~1", f"{run}~agent~0~1~agent~0~1", f"{run}~agent~0~3"]
    known = [each for each in ids if book.core.call(exists, each)]
    return {each: book.get(each).journal() for each in known}


async def exists(connection, run):
    return await storage.load(connection, run) is not None


def newest(book, run):
    """The last record of a tree."""
    return max((record for records in journals(book, run).values() for record in records), key=lambda each: each.seq)


def done_before(book, run):
    """The safe calls that had their result when the second holder came."""
    for records in journals(book, run).values():
        claims = [record for record in records if isinstance(record, Claim)]
        second = next((claim.seq for claim in claims if claim.worker != claims[0].worker), None)
        results = {record.intent: record.seq for record in records if record.kind == "tool.result"}
        for record in records:
            looks = isinstance(record, ToolIntent) and record.name == "look"
            if looks and second is not None and results.get(record.seq, second) < second:
                yield record
