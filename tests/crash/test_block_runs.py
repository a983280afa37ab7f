"""A block's process dies at each write of its run in turn, or stalls and wakes; the block is simply run again."""

from __future__ import annotations

import asyncio
import json
import os
from contextlib import contextmanager
from dataclasses import asdict

import pytest
from support.agents import blocks
from support.agents.ledger import Ledger
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import ResumeHalt
from agentbook.base import system
from agentbook.base.errors import HeldElsewhere
from agentbook.base.settings import Settings
from agentbook.crashlab import Fault, HolderProcess
from agentbook.crashlab.fork_server import fork
from agentbook.durable.journal.records import Claim, StepAttempt

pytestmark = [pytest.mark.anyio]

RETURNED = {"pay": "receipt for 5", "flight": "flight 7", "note": "noted"}
ENDED = ["saw order", RETURNED["pay"]]


@pytest.fixture
def book(new_book):
    """A book with the default ack wait, because a block's run has no task to redeliver."""
    return new_book(ack_wait=Settings().ack_wait)


@pytest.fixture
def ledger(tmp_path, monkeypatch):
    monkeypatch.setenv("LEDGER", str(tmp_path / "ledger"))
    return Ledger(tmp_path / "ledger")


@contextmanager
def victim(book, run, fault):
    """A process that runs the block, and what strikes it."""
    settings = {**book.settings.model_dump(mode="json"), "dir": str(book.settings.dir.absolute())}
    order = json.dumps({"settings": settings, "run": run, "fault": asdict(fault)})
    process = fork(dict(os.environ), "support.agents.blocks")
    process.stdin.write(f"{order}\n".encode())
    process.stdin.flush()
    with HolderProcess(process) as child:
        yield child


async def run_again(book, run, ledger):
    """Run the block until it ends; a person says of each step that halts it whether it happened, as the ledger has it.

    Returns:
        The names of those steps.
    """
    halted = []
    while True:
        try:
            assert await blocks.block(book, run) == ENDED
        except ResumeHalt as halt:
            halted.append(halt.name)
            happened = ledger.count(halt.name) > 0
            said = {"value": RETURNED[halt.name]} if happened else {"did_not_happen": True}
            book.get(run).resolve(halt.subject, **said)
        else:
            return halted


async def test_a_cell_killed_at_each_write_in_turn_repeats_nothing_that_is_unsafe(book, ledger):
    halts, nth = [], 0
    while True:
        nth += 1
        run = f"r{nth}"
        with victim(book, run, Fault("after_append", nth=nth)) as child:
            code = await asyncio.to_thread(child.wait, DEADLINE)
        if code == 0:
            break
        assert code == system.KILLED
        handle = book.get(run)
        dead = handle.journal()
        assert len(dead) == nth, "it died at another write"
        halted = await run_again(book, run, ledger)
        # Exactly the step whose marker was the last thing that is stored may have happened.
        in_doubt = [record.name for record in dead if isinstance(record, StepAttempt)]
        done = [record.name for record in dead if record.kind == "step.value"]
        assert halted == [name for name in in_doubt if name not in done]
        counts = {name: ledger.count(name) for name in blocks.UNSAFE}
        assert counts == dict.fromkeys(blocks.UNSAFE, 1), nth
        assert handle.check()
        claims = [record for record in handle.journal() if isinstance(record, Claim)]
        assert len(claims) == (1 if dead[-1].kind == "commit" else 2), "a person's answer needs no claim of its own"
        assert "from the journal" in str(handle.timeline) or not done or dead[-1].kind == "commit"
        halts += halted
        ledger.path.unlink()
    assert nth > 10, "it was killed at fewer writes than there are"
    assert set(halts) == set(blocks.UNSAFE), "no kill fell between a marker and its value"


async def test_a_stalled_process_is_not_taken_over_unasked_and_wakes_to_nothing(book, ledger):
    with victim(book, "r", Fault("inside_step", "stall", tool="pay")) as child:
        await asyncio.to_thread(child.wait_stalled, DEADLINE)
        assert ledger.count("pay") == 1, "it stalled elsewhere"
        with pytest.raises(HeldElsewhere, match="unresponsive"):
            await book.run("r", wait=False).__aenter__()
        async with book.run("r", takeover=True) as run:
            with pytest.raises(ResumeHalt) as caught:
                await run.step("pay", blocks.pay, 5)
        child.wake()
        assert await asyncio.to_thread(child.wait, DEADLINE) == 1, "the zombie's write must be refused, and end it"
        book.get("r").resolve(caught.value.subject, value=ENDED[1])
        assert await run_again(book, "r", ledger) == []
    counts = {name: ledger.count(name) for name in blocks.UNSAFE}
    assert counts == dict.fromkeys(blocks.UNSAFE, 1)
    zombie = next(record.claim for record in book.get("r").journal() if isinstance(record, Claim))
    written = [record for record in book.get("r").journal() if record.claim == zombie]
    assert [record.kind for record in written] == ["claim", "step.value", "step.attempt"]
    assert book.get("r").check()


async def test_who_waits_for_a_held_run_goes_on_when_its_holder_dies(book, ledger, caplog):
    with victim(book, "r", Fault("inside_step", "stall", tool="look")) as child:
        await asyncio.to_thread(child.wait_stalled, DEADLINE)
        late = asyncio.create_task(blocks.block(book, "r"))
        await asyncio.to_thread(wait_until, lambda: caplog.messages or late.done())
        assert not late.done()
        child.kill()
        assert await late == ENDED
    assert ledger.count("pay") == 1
