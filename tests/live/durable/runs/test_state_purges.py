"""A purge removes every value that no other run uses, and no other value, whatever happens meanwhile."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import pytest
from support import planned_agents
from support.deadlines import DEADLINE
from support.planned_agents import gates, logged
from support.processes import wait_until
from support.stateful_agents import note_taker, stored_digests

import agentbook
from agentbook import RunHalted, ValueNotJournalable
from agentbook.base import failpoints
from agentbook.base.state.values import digest_of
from agentbook.durable.journal import state_store
from agentbook.durable.runs import retention
from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.client.shared_objects import SharedObjects
from agentbook.jetstream.client.streams import PAYLOADS

TABLE = b"x" * 300_000
AGENT = note_taker("note $")


@pytest.fixture
def book(new_book):
    planned_agents.reset()
    yield new_book()
    failpoints.set_hook(None)
    for gate in gates.values():
        gate.set()


def finished(book, text="a"):
    run = book.start(AGENT, text, state={"./table": TABLE})
    run.wait(DEADLINE)
    return run


def in_store(book, digest):
    """Read an object without this process's cache."""
    return book.core.service.call(SharedObjects(book.core.connection).get, digest)


def reconcile(book, hours=0):
    strays = set()
    for _ in range(2):
        now = datetime.now(UTC) + timedelta(hours=hours)
        book.core.call(retention.remove_values_without_run, now, strays)


def messages(book):
    return book.core.service.call(book.core.connection.info, PAYLOADS)["state"]


class Crash(Exception):
    pass


@contextmanager
def stalled_purge(book, run, *, crashes=False):
    """Purge a run with another connection, which has chosen what to delete when the block starts."""
    reached, go_on = threading.Event(), threading.Event()

    def stall(point):
        if point.name == "before_sweep" and not reached.is_set():
            reached.set()
            assert go_on.wait(DEADLINE)
            if crashes:
                raise Crash

    async def purge():
        connection = await connect(book.core.target, book.settings)
        try:
            await retention.purge(connection, run.id)
        finally:
            await connection.close()

    failpoints.set_hook(stall)
    with ThreadPoolExecutor() as pool:
        purging = pool.submit(asyncio.run, purge())
        try:
            assert reached.wait(DEADLINE)
            yield
        finally:
            go_on.set()
    assert isinstance(purging.exception(), Crash if crashes else type(None))


@pytest.mark.rule("a-purge-removes-only-unused-values")
def test_a_run_that_starts_during_a_purge_keeps_the_same_values(book):
    first = finished(book)
    digests = stored_digests(book)

    with stalled_purge(book, first):
        finished(book)  # its initial values, and the value of its call
        written = messages(book)["last_seq"]
        finished(book)
        assert messages(book)["last_seq"] == written + 2  # only its ownerships

    assert stored_digests(book) == digests
    assert in_store(book, digest_of(TABLE)) == TABLE


def test_two_purges_at_once_remove_what_their_runs_shared(book):
    first, second = finished(book), finished(book)

    with stalled_purge(book, first):
        assert in_store(book, digest_of(TABLE)) == TABLE
        book.purge(second.id)

    assert messages(book)["messages"] == 0
    assert dict(book.get(first.id).state) == {}


def test_the_reconciler_removes_what_crashed_and_stalled_processes_have_left(book):
    with stalled_purge(book, finished(book, "b"), crashes=True):
        kept = finished(book)
    core = book.core
    shared = SharedObjects(core.connection)
    # A start that crashes before it creates its run, and a worker that stores a value after its run's purge.
    core.call(state_store.store, "never", {digest_of(b"early"): b"early"})
    core.call(state_store.store, "zombie", {digest_of(b"late"): b"late"})
    core.service.call(shared.release, "zombie")

    reconcile(book)
    assert [in_store(book, digest_of(data)) for data in (b"early", b"late", TABLE)] == [b"early", None, TABLE]
    reconcile(book, hours=2)
    assert [in_store(book, digest_of(data)) for data in (b"early", TABLE)] == [None, TABLE]

    assert book.prune(timedelta(0)) == [kept.id]
    assert messages(book)["messages"] == 0


def test_a_full_store_refuses_a_start_and_holds_a_call_until_a_purge(book):
    first = finished(book)
    connection = book.core.connection
    info = book.core.service.call(connection.info, PAYLOADS)
    config = info["config"] | {"max_bytes": info["state"]["bytes"] + 9}
    book.core.service.call(connection.api.call, f"STREAM.UPDATE.{config['name']}", config)

    with pytest.raises(ValueNotJournalable, match="the object store is full"):
        book.start(AGENT, "a", state={"n": 1})
    second = book.start(AGENT, "b")
    wait_until(lambda: logged("note b"))
    assert dict(second.state) == {}
    book.purge(first.id)

    assert second.wait(DEADLINE) == "noted"
    assert second.state["notes"] == ["b"]


@pytest.mark.anyio
async def test_a_sweep_makes_room_for_its_announcement_in_a_full_store(connection):
    shared = SharedObjects(connection)
    contents = {digest_of(data): data for data in (b"a" * 500, b"b" * 500, b"kept")}
    *purged, kept = contents

    async def read(digest):
        return contents[digest]

    await shared.keep("purged", purged, read)
    await shared.keep("running", [kept], read)
    await shared.release("purged")
    # Another run has taken the room that the release has freed.
    info = await connection.info(PAYLOADS)
    config = info["config"] | {"max_bytes": info["state"]["bytes"] + 9}
    await connection.api.call(f"STREAM.UPDATE.{config['name']}", config)

    await shared.sweep()

    assert await shared.digests() == {kept}


@pytest.mark.parametrize("is_started", [False, True])
def test_a_run_whose_values_are_missing_halts(new_book, settings, is_started):
    planned_agents.reset()
    agent = note_taker("mail a", "note b", approve=is_started)
    client = agentbook.open(settings=settings, worker=is_started)
    run = client.start(agent, "go", state={"./table": TABLE})
    if is_started:
        wait_until(run.pending)
    connection = client.core.connection
    client.core.service.call(connection.purge, PAYLOADS, f"$O.{connection.names.bucket}.C.>")
    client.close()

    book = new_book()
    book.register(agent)
    if is_started:
        book.get(run.id).approve(book.pending()[0].subject)

    with pytest.raises(RunHalted, match="missing from the object store"):
        book.get(run.id).wait(DEADLINE)
    assert logged("note") == []
