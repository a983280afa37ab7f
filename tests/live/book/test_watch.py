"""Waiters are notified of each change immediately. Polling is only a fallback."""

import asyncio

import pytest
from support.deadlines import DEADLINE, NEVER
from support.engine_driver import a_run
from support.journal_steps import through_proxy

from agentbook.book.reading import outcome
from agentbook.book.reading.outcome import until
from agentbook.durable.runs import storage
from agentbook.durable.runs.control import cancel
from agentbook.durable.runs.idempotent_start import start
from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.client.streams import RUNS

pytestmark = [pytest.mark.anyio]


async def test_an_end_that_is_saved_while_the_run_is_being_read_is_noticed_before_the_next_poll(
    connection, monkeypatch
):
    class Slow:
        """The connection, but each read takes until the run has ended behind it."""

        names = connection.names

        def __getattr__(self, name):
            return getattr(connection, name)

        async def last(self, stream, subject):
            stored = await connection.last(stream, subject)
            if (await storage.load(connection, "r")).snapshot.status == "running":
                await cancel(connection, "r")
                # Once this round trip completes, every earlier notice has been received.
                await connection.last(stream, subject)
            return stored

    monkeypatch.setattr(outcome, "_POLL_SECONDS", NEVER)
    monkeypatch.setattr(outcome, "_SOON_SECONDS", NEVER)
    await start(connection, a_run())
    snapshot = await until(Slow(), "r", lambda run: run.ended)
    assert snapshot.status == "cancelled"


async def test_an_end_is_noticed_whose_announcement_was_lost_with_the_connection(own_server, monkeypatch):
    monkeypatch.setattr(outcome, "_POLL_SECONDS", NEVER)
    monkeypatch.setattr(outcome, "_SOON_SECONDS", NEVER)
    connection = await connect(own_server.target, own_server.settings, provision=True)
    await start(connection, a_run())
    async with through_proxy(own_server, own_server.settings) as (proxy, distant):
        looked = asyncio.Event()

        def announced(payload):
            if b'"step"' in payload:
                looked.set()
            return b'"cancelled"' in payload

        proxy.lose, proxy.cut = announced, True
        waiting = asyncio.create_task(until(distant, "r", lambda run: run.ended))
        await looked.wait()
        await cancel(connection, "r")
        async with asyncio.timeout(DEADLINE):
            assert (await waiting).status == "cancelled"
        assert proxy.lost == 1
    await connection.close()


async def test_an_end_that_was_announced_before_and_is_stored_after_the_first_look_is_noticed_soon(
    connection, monkeypatch
):
    await start(connection, a_run())
    running = await connection.last(RUNS, connection.names.run("r"))
    await cancel(connection, "r")
    last, looks = connection.last, []

    async def behind(stream, subject):
        looks.append(subject)
        return running if len(looks) == 1 else await last(stream, subject)

    monkeypatch.setattr(outcome, "_POLL_SECONDS", NEVER)
    monkeypatch.setattr(connection, "last", behind)
    async with asyncio.timeout(DEADLINE):
        assert (await until(connection, "r", lambda run: run.ended)).status == "cancelled"
    assert len(looks) == 2
