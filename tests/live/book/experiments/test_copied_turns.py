"""A fork's copied turns follow each other without an engine (internals/runs.md, Copied turns)."""

from __future__ import annotations

import asyncio
import re
import threading
from contextlib import contextmanager

import pytest
from deadlines import DEADLINE, NEVER
from processes import wait_until

from agentbook import Agent, ToolCall, crashlab, tool
from agentbook.agents.worker.forks import ForkChange
from agentbook.base import failpoints
from agentbook.base.errors import LimitReached, RunCancelledError
from agentbook.book import operations
from agentbook.durable.runs import control, storage
from agentbook.durable.runs.events import decode
from agentbook.durable.runs.timers import now_of
from agentbook.durable.runs.transitions import continued_in_place
from agentbook.jetstream.client.streams import HISTORY, TASKS

TURNS = 6


@tool(read_only=True)
async def look(number: int) -> int:
    return number


async def model(request):
    return ToolCall("look", {"number": request.replies}) if request.replies < TURNS - 1 else "Done."


looker = Agent("looker", model=model, tools=[look])


def finished(book, **options):
    run = book.start(looker, "Go.", run_id="original", **options)
    assert run.wait(DEADLINE) == "Done."
    return run


def claims(run):
    return [record for record in run.journal() if record.kind == "claim"]


def announced_turns(book, run):
    """Return the iterations whose end the engine was told of."""

    async def read():
        history = book.core.connection.read(HISTORY, book.core.connection.names.history(run.id))
        return [decode(stored.data) async for stored in history]

    return [event.iteration for event in book.core.service.call(read) if event.type.startswith("step.")]


async def redeliver(connection):
    """Do to the fork's task what the end of its ack wait would do."""
    current = await storage.require(connection, "fork")
    task = await connection.last(
        TASKS, connection.names.task("looker", "fork", "agent", current.snapshot.step.dispatch)
    )
    assert task is not None, "the task was acknowledged"
    consumer = f"{connection.names.stream(TASKS)}.{connection.names.stream('w-looker')}"
    info = await connection.api.call(f"CONSUMER.INFO.{consumer}")
    subject = f"$JS.ACK.{consumer}.1.{task.seq}.{info['delivered']['consumer_seq']}.0.0"
    await connection.request(subject, b"-NAK", DEADLINE)


@contextmanager
def held_after_commit(iteration):
    """Block the holder after a commit until the block ends. Yield the event that is set when it gets there."""
    reached, released = threading.Event(), threading.Event()

    def hook(point):
        if (point.name, point.iteration) == ("after_commit", iteration):
            reached.set()
            assert released.wait(DEADLINE)

    failpoints.set_hook(hook)
    try:
        yield reached
    finally:
        failpoints.set_hook(None)
        released.set()


@pytest.mark.filterwarnings("ignore:Fork .* made no new call")
@pytest.mark.parametrize(("at", "announced"), [(-1, [5]), (None, [5]), (4, [2, 5])])
def test_only_a_turn_with_a_new_call_needs_an_event_and_a_dispatch(at, announced, new_book):
    book = new_book(ack_wait=NEVER)
    run = finished(book)
    fork = run.fork(at=at, code=looker)
    assert fork.wait() == "Done."

    assert announced_turns(book, fork) == announced
    assert claims(fork)[-1].dispatch == len(announced)
    assert announced_turns(book, run) == list(range(TURNS))
    assert [record.kind for record in fork.journal()] == [record.kind for record in run.journal()]
    assert fork.info.turns == TURNS


def test_a_copied_turn_sends_only_its_records_and_a_snapshot(new_book):
    @tool(read_only=True, name="look")
    async def look_closely(number: int) -> str:
        return str(number) * 20_000  # every other turn of an ordinary run stores a memo

    book, subjects = new_book(ack_wait=NEVER), []
    agent = Agent("looker", model=model, tools=[look_closely])
    (run := book.start(agent, "Go.")).wait()

    async def note(message):
        subjects.append(message.subject)

    with held_after_commit(0) as reached:
        fork = run.fork(at=-1, code=agent)
        assert reached.wait(DEADLINE)
        book.core.service.call(book.core.connection.subscribe, ">", note)
    fork.wait()

    names = book.core.connection.names
    journal, snapshot = names.journal(fork.id, "agent"), names.run(fork.id)
    wait_until(lambda: subjects.count(snapshot) >= TURNS)
    written = journal, snapshot, names.memo(fork.id, "agent"), names.history(fork.id)
    sent = [subject for subject in subjects if subject in written or re.match(r"\$JS\.ACK\..*w-looker", subject)]
    copied_turn = [snapshot, *[journal] * 5]  # the claim, the reply, the intent, the result and the commit
    assert sent[: 4 * len(copied_turn)] == 4 * copied_turn


def test_a_waiter_decodes_no_snapshot_between_copied_turns(new_book):
    book = new_book(ack_wait=NEVER)
    run, turns = finished(book), []

    def has_ended(snapshot):
        turns.append(storage.decode_snapshot(snapshot, "fork").step.turns)
        return turns[-1] == TURNS

    async def watch():
        async with book.core.connection.notices(book.core.connection.names.run("fork"), has_ended) as ended:
            await asyncio.to_thread(run.fork, "fork", at=-1, code=looker)
            await asyncio.wait_for(ended.wait(), DEADLINE)

    book.core.service.call(watch)
    assert set(turns) == {0, TURNS}


def test_a_heartbeat_does_not_mistake_the_next_copied_turn_for_a_takeover(new_book):
    book = new_book(ack_wait=NEVER, heartbeat=0.0001)
    fork = finished(book).fork(at=-1, code=looker)
    assert fork.wait() == "Done."
    assert {(claim.dispatch, claim.delivery) for claim in claims(fork)} == {(1, 1)}


def test_a_limit_that_is_set_between_copied_turns_halts_the_fork(book):
    run = finished(book)
    with held_after_commit(1) as reached:
        fork = run.fork(at=-1, code=looker)
        assert reached.wait(DEADLINE)
        book.core.service.call(control.allow, book.core.connection, fork.id, {"max_iterations": 4})
    with pytest.raises(LimitReached):
        fork.wait()
    assert claims(fork)[-1].iteration == 3


def test_a_cancellation_between_copied_turns_starts_no_further_turn(book):
    run = finished(book)
    with held_after_commit(1) as reached:
        fork = run.fork(at=-1, code=looker)
        assert reached.wait(DEADLINE)
        fork.cancel()
    with pytest.raises(RunCancelledError):
        fork.wait()
    assert book.core.service.call(book.core.worker.drain, DEADLINE)
    assert claims(fork)[-1].iteration == 1


@pytest.mark.filterwarnings("ignore:Fork .* ended without reaching")
def test_a_stop_between_copied_turns_ends_the_answer_in_the_next_turn(book):
    run = finished(book, conversation=True)
    with held_after_commit(1) as reached:
        fork = run.fork(at=-1, code=looker)
        assert reached.wait(DEADLINE)
        assert fork.stop()
    fork.wait()
    assert [record.iteration for record in fork.journal() if record.kind == "stopped"] == [2]


@pytest.mark.rule("a-fork-survives-crashes")
def test_a_holder_that_was_overtaken_leaves_the_task_for_the_later_turns(book):
    async def overtake():
        current = await storage.require(book.core.connection, "fork")
        event = await storage.unaccepted_event(book.core.connection, current.snapshot)
        following = continued_in_place(current.snapshot, event, now_of(book.core.connection))
        assert await storage.save(book.core.connection, following, current.seq)

    run = finished(book)
    with held_after_commit(1) as reached:
        fork = run.fork("fork", at=-1, code=looker)
        assert reached.wait(DEADLINE)
        book.core.service.call(overtake)
    wait_until(lambda: not book.core.worker.holding)
    book.core.service.call(redeliver, book.core.connection)
    assert fork.wait() == "Done."
    assert next(claim for claim in claims(fork) if claim.iteration == 2).delivery > 1


@pytest.mark.parametrize("failpoint", ["after_save", "after_commit"])
def test_a_redelivery_resumes_a_killed_fork_in_a_later_turn_of_its_dispatch(failpoint, new_book):
    with new_book(ack_wait=NEVER) as first:
        finished(first)
    book = new_book(ack_wait=NEVER)
    book.core.service.call(operations.fork, book, "original", ForkChange("fork", at=-1), elsewhere=True)
    with crashlab.holder(looker, settings=book.settings, fault=f"{failpoint}@2") as child:
        child.wait()
    book.core.service.call(redeliver, book.core.connection)
    with crashlab.holder(looker, settings=book.settings):
        assert book.get("fork").wait() == "Done."
    assert [claim.iteration for claim in claims(book.get("fork"))] == list(range(TURNS))


@pytest.mark.rule("a-fork-survives-crashes")
def test_publishing_the_event_of_another_holder_leaves_the_task(new_book):
    """That holder may be alive, and about to save the next turn under the same dispatch."""
    with new_book() as first:
        finished(first)
    book = new_book()
    book.core.service.call(book.core.engine.stop)
    book.core.service.call(operations.fork, book, "original", ForkChange("fork", at=-1), elsewhere=True)
    with crashlab.holder(looker, settings=book.settings, engine=False, fault="after_commit@0") as child:
        child.wait()
    book.register(looker)
    book.core.service.call(redeliver, book.core.connection)
    wait_until(lambda: announced_turns(book, book.get("fork")) == [0])
    assert book.core.service.call(book.core.worker.drain, DEADLINE)
    assert book.core.service.call(
        book.core.connection.last, TASKS, book.core.connection.names.task("looker", "fork", "agent", 1)
    )
