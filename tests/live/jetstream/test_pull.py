"""Durable consumers and pulling."""

import asyncio
import threading
import time

import pytest
from support.deadlines import DEADLINE, NEVER

from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.client.refusals import ConsumerGone
from agentbook.jetstream.client.streams import TASKS

pytestmark = [pytest.mark.anyio]


async def durable(connection, ack_wait=NEVER):
    return await connection.ensure_consumer(
        TASKS, "w-k", subject=connection.names.task("k", "*", "*", "*"), ack_wait=ack_wait
    )


async def dispatch(connection, *numbers):
    for number in numbers:
        await connection.publish(connection.names.task("k", "r", "s", number), b"%d" % number)


async def info(connection):
    stream, name = connection.names.stream(TASKS), connection.names.stream("w-k")
    return await connection.api.call(f"CONSUMER.INFO.{stream}.{name}")


async def set_ack_wait(connection, seconds):
    found = await info(connection)
    config = found["config"] | {"ack_wait": round(seconds * 1e9)}
    body = {"stream_name": found["stream_name"], "config": config, "action": "update"}
    await connection.api.call(f"CONSUMER.CREATE.{found['stream_name']}.{found['name']}", body)


async def reaches(connection, figure, value):
    """Wait until a field of the consumer's info has this value."""
    async with asyncio.timeout(DEADLINE):
        while (await info(connection))[figure] != value:  # noqa: ASYNC110 - the effect is in the server
            await asyncio.sleep(0.01)


async def test_consumer_is_created_once_and_its_ack_wait_read_back(connection):
    waits = await asyncio.gather(*(durable(connection, wait) for wait in (7.0, 8.0, 9.0)))
    assert len(set(waits)) == 1
    assert await durable(connection, 2.0) == waits[0]
    config = (await info(connection))["config"]
    assert (config["max_ack_pending"], config["max_deliver"], config["ack_policy"]) == (-1, -1, "explicit")


async def test_fetch_returns_pending_messages_up_to_the_limit(connection):
    await durable(connection)
    await dispatch(connection, 1, 2, 3)
    puller = await connection.pull(TASKS, "w-k")
    first = await puller.fetch(2, DEADLINE)
    second = await puller.fetch(2, DEADLINE)
    assert [delivery.data for delivery in first + second] == [b"1", b"2", b"3"]
    assert {delivery.delivered for delivery in first} == {1}
    assert [delivery.seq for delivery in first] == [1, 2]
    for delivery in first + second:
        await delivery.ack()
    began = time.monotonic()
    assert await puller.fetch(2, 0.3) == []
    assert time.monotonic() - began > 0.25
    await reaches(connection, "num_waiting", 0)
    await puller.close()


async def test_fetch_returns_as_soon_as_a_message_arrives(connection):
    await durable(connection)
    puller = await connection.pull(TASKS, "w-k")
    fetching = asyncio.create_task(puller.fetch(5, DEADLINE))
    await reaches(connection, "num_waiting", 1)
    await dispatch(connection, 1)
    (delivery,) = await fetching
    await delivery.ack()
    await puller.close()


async def test_nak_redelivers_and_in_progress_postpones_redelivery(connection):
    await durable(connection)
    await dispatch(connection, 1)
    puller = await connection.pull(TASKS, "w-k")
    (delivery,) = await puller.fetch(1, DEADLINE)
    await delivery.nak()
    (delivery,) = await puller.fetch(1, DEADLINE)
    assert delivery.delivered == 2
    began = time.monotonic()
    await delivery.nak(0.3)
    (delivery,) = await puller.fetch(1, DEADLINE)
    assert delivery.delivered == 3
    assert time.monotonic() - began > 0.2
    assert await puller.fetch(1, 0.2) == []
    postponed = time.monotonic()
    await delivery.in_progress()
    # The server handles a consumer's acks in order, so after the next ack the ack wait can safely be shortened.
    await dispatch(connection, 2)
    (second,) = await puller.fetch(1, DEADLINE)
    await second.ack()
    await reaches(connection, "num_ack_pending", 1)
    await set_ack_wait(connection, 1.5)
    (delivery,) = await puller.fetch(1, DEADLINE)
    assert delivery.delivered == 4
    assert time.monotonic() - postponed > 1.45
    await delivery.ack()
    await puller.close()


async def test_cancelled_fetch_loses_no_delivery(connection):
    await durable(connection)
    puller = await connection.pull(TASKS, "w-k")
    fetching = asyncio.create_task(puller.fetch(1, DEADLINE))
    await reaches(connection, "num_waiting", 1)
    fetching.cancel()
    await dispatch(connection, 1)
    deliveries = await puller.fetch(1, DEADLINE)
    assert [delivery.data for delivery in deliveries] == [b"1"]
    await deliveries[0].ack()
    await puller.close()


async def test_closing_a_puller_naks_unread_messages(connection):
    await durable(connection)
    puller = await connection.pull(TASKS, "w-k")
    fetching = asyncio.create_task(puller.fetch(1, DEADLINE))
    await reaches(connection, "num_waiting", 1)
    fetching.cancel()
    await dispatch(connection, 1)
    await reaches(connection, "num_ack_pending", 1)
    await puller.close()
    other = await connection.pull(TASKS, "w-k")
    assert [delivery.delivered for delivery in await other.fetch(1, DEADLINE)] == [2]
    await other.close()


async def test_closing_a_puller_naks_messages_in_transit(server, settings, connection):
    await durable(connection)
    puller = await connection.pull(TASKS, "w-k")
    fetching = asyncio.create_task(puller.fetch(1, DEADLINE))
    await reaches(connection, "num_waiting", 1)
    fetching.cancel()

    async def elsewhere():
        other = await connect(server.target, settings)
        await dispatch(other, 1)
        await reaches(other, "num_ack_pending", 1)
        await other.close()

    # The event loop is blocked meanwhile, so the delivery stays unread in the socket.
    thread = threading.Thread(target=lambda: asyncio.run(elsewhere()))
    thread.start()
    thread.join()
    await puller.close()
    other = await connection.pull(TASKS, "w-k")
    assert [delivery.data for delivery in await other.fetch(1, DEADLINE)] == [b"1"]
    await other.close()


async def test_fetch_that_waits_survives_a_restart_of_the_server(own_server):
    connection = await connect(own_server.target, own_server.settings, provision=True)
    await durable(connection)
    puller = await connection.pull(TASKS, "w-k")
    fetching = asyncio.create_task(puller.fetch(1, DEADLINE))
    await reaches(connection, "num_waiting", 1)
    own_server.kill()
    own_server.start()
    await connection.publish_decided(connection.names.task("k", "r", "s", 1), b"1", msg_id="1")
    async with asyncio.timeout(DEADLINE):
        (delivery,) = await fetching
    assert delivery.data == b"1"
    await delivery.ack()
    await puller.close()
    await connection.close()


async def test_deleted_consumer_raises_consumer_gone(connection):
    await durable(connection)
    puller = await connection.pull(TASKS, "w-k")
    fetching = asyncio.create_task(puller.fetch(1, DEADLINE))
    await reaches(connection, "num_waiting", 1)
    stream, name = connection.names.stream(TASKS), connection.names.stream("w-k")
    await connection.api.call(f"CONSUMER.DELETE.{stream}.{name}")
    async with asyncio.timeout(DEADLINE):
        with pytest.raises(ConsumerGone):
            await fetching
    with pytest.raises(ConsumerGone):
        await puller.fetch(1, DEADLINE)
    await puller.close()
