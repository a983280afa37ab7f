"""Cancelling a wait at any moment leaves the connection usable."""

import asyncio
import contextlib
import os
import signal

import pytest
from support.deadlines import DEADLINE
from support.processes import suspend

from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.client.streams import RUNS

pytestmark = [pytest.mark.anyio]


async def test_cancelling_a_subscription_never_breaks_the_connection(server, settings):
    async def ignore(message):
        pass

    connection = await connect(server.target, settings, provision=True)
    deaf = None
    for moments in range(1, 40):
        subscribing = asyncio.create_task(connection.subscribe(f"nothing.{moments}", ignore))
        for _ in range(moments):
            await asyncio.sleep(0)
        subscribing.cancel()
        await asyncio.wait([subscribing])
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(DEADLINE):
                assert await connection.last(RUNS, connection.names.run("nobody")) is None
                continue
        deaf = moments
        break
    await connection.close()
    assert deaf is None


async def test_the_connection_recovers_from_a_server_stall_longer_than_a_flush(own_server):
    connection = await connect(own_server.target, own_server.settings, provision=True)
    suspend(own_server.pid)
    await connection._transport.flush(1)
    os.kill(own_server.pid, signal.SIGCONT)
    hears = False
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(DEADLINE):
            hears = await connection.last(RUNS, connection.names.run("nobody")) is None
    await connection.close()
    assert hears
