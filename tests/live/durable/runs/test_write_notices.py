"""What a holder learns without reading, and what a lost notice costs (internals/runs.md, Notices)."""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import suppress

import pytest
from support.deadlines import DEADLINE, NEVER
from support.engine_driver import a_run
from support.processes import wait_until

from agentbook import Agent, ScriptedModel, ToolCall, tool
from agentbook.base.errors import CancelSignal
from agentbook.durable.runs import storage, write_notices
from agentbook.durable.runs.snapshots import Final
from agentbook.durable.runs.transitions import finish
from agentbook.jetstream.client.streams import TASKS

pytestmark = pytest.mark.rule("notices-only-save-time")


def turns_that_read_a_steer(book, sender, then=lambda: None):
    """Steer a run during the tool call of its first turn, and call `then` before the tool returns."""

    @tool(replay="safe")
    def work(*, call: ToolCall):
        sender.get(call.run).steer("Hurry.")
        then()

    run = book.start(Agent("worker", model=ScriptedModel([ToolCall("work"), "Done."]), tools=[work]), "Go.")
    assert run.wait() == "Done."
    return [record.iteration for record in run.journal() if record.kind == "input.placed"]


def lose_notices(book):
    """Make the server stop sending inputs to a book's holders, without their knowledge."""
    connection = book.core.worker.loops.user
    transport = connection.api.transport
    inputs = connection.names.subject("input", ">")
    (subscription,) = [found for found in transport._client._subs.values() if found.subject == inputs]
    book.core.user.call(subscription.unsubscribe)
    book.core.user.call(transport.flush)


def test_the_next_turn_reads_a_steer_from_another_book(new_book, monkeypatch):
    monkeypatch.setattr(write_notices, "TRUSTED_SECONDS", NEVER)
    assert turns_that_read_a_steer(new_book(), new_book()) == [1]


def test_a_lost_notice_delays_a_steer_by_at_most_100_ms(new_book):
    book = new_book()
    lose_notices(book)
    assert turns_that_read_a_steer(book, new_book(), then=lambda: time.sleep(0.1)) == [1]


def test_a_holder_reads_its_inputs_after_a_disconnect(new_book, monkeypatch):
    monkeypatch.setattr(write_notices, "TRUSTED_SECONDS", NEVER)
    book = new_book()
    lose_notices(book)
    socket = book.core.worker.loops.user.api.transport._client._transport.plain

    def disconnect():
        book.core.user.loop.call_soon_threadsafe(socket.abort)

    assert turns_that_read_a_steer(book, new_book(), then=disconnect) == [1]


def cancel_silently(book, run):
    """Store a cancellation, like a process that dies before it announces that."""
    final = Final(status="cancelled")
    assert book.core.call(storage.change, run, lambda now: finish(now, final))


class Stuck:
    """A call that ends only by a cancellation."""

    def __init__(self):
        self.started = threading.Event()
        self.interrupted = threading.Event()

    async def call(self, *_):
        self.started.set()
        try:
            await asyncio.sleep(NEVER)
        finally:
            self.interrupted.set()


@pytest.mark.parametrize("saga", [False, True])
@pytest.mark.parametrize("seconds", [0, 0.3], ids=["at once", "after the first read"])
def test_an_unannounced_cancellation_interrupts_a_worker_without_a_heartbeat(new_book, seconds, saga):
    book = new_book(ack_wait=NEVER)
    stuck = Stuck()
    run = book.start(Agent("thinker", model=stuck.call), "Go.", saga=saga)
    assert stuck.started.wait(DEADLINE)
    assert not stuck.interrupted.wait(seconds)
    cancel_silently(book, run.id)
    assert stuck.interrupted.wait(DEADLINE)


@pytest.mark.anyio
async def test_an_unannounced_cancellation_interrupts_a_block_without_a_heartbeat(new_book):
    book = new_book(ack_wait=NEVER)
    stuck = Stuck()

    async def block():
        with suppress(CancelSignal):
            async with book.run("r") as run:
                await run.step("think", stuck.call, replay="safe")

    running = asyncio.create_task(block())
    assert await asyncio.to_thread(stuck.started.wait, DEADLINE)
    assert not stuck.interrupted.wait(0.3)
    cancel_silently(book, "r")
    assert await asyncio.to_thread(stuck.interrupted.wait, DEADLINE)
    await running


@pytest.mark.anyio
async def test_the_watch_for_a_cancellation_outlasts_a_failed_read(connection, caplog):
    caplog.set_level("DEBUG", write_notices.__name__)
    damaged = await connection.publish(connection.names.run("r"), b"damaged")
    watch = asyncio.create_task(write_notices.stored_cancellation(connection, "r"))
    await asyncio.to_thread(wait_until, lambda: watch.done() or "Cannot watch run r" in caplog.text)
    cancelled = finish(a_run(), Final(status="cancelled"))
    assert await storage.save(connection, cancelled, damaged.seq)
    assert await watch == cancelled


@pytest.mark.parametrize("how", ["announced by another book", "stored by this book", "stored by another book"])
def test_a_run_that_is_cancelled_before_its_delivery_starts_nothing(new_book, how):
    book, other = new_book(concurrency=1), new_book()
    release = threading.Event()
    paid = []

    @tool(replay="unsafe")
    def pay():
        paid.append("paid")
        assert release.wait(DEADLINE)

    payer = Agent("payer", model=ScriptedModel([ToolCall("pay"), "Done."]), tools=[pay])
    first = book.start(payer, "Go.")
    wait_until(lambda: paid)
    queued = book.start(payer, "Go.")
    if how == "announced by another book":
        other.get(queued.id).cancel()
        wait_until(lambda: queued.id not in book.core.worker.known.runs)
    else:
        cancel_silently(book if how == "stored by this book" else other, queued.id)
    release.set()

    first.wait()
    wait_until(lambda: not book.core.service.call(book.core.connection.count, TASKS, ">"))
    assert list(queued.journal()) == []
    assert paid == ["paid"]
