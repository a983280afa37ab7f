"""A consumer that was created while a server was away cannot elect a leader with that server's vote."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from support.deadlines import DEADLINE, NEVER
from support.nats_servers import Cluster
from support.processes import wait_until

import agentbook
from agentbook import Settings, workflow
from agentbook.agents.worker.worker import ensure_queue
from agentbook.jetstream.client.streams import TASKS, Names, layout

SETTINGS = Settings(replicas=3, append_deadline=NEVER, ack_wait=5)
CONSUMERS = ("engine", "engine-timers", "engine-inputs", "hook-pager", "w-order", "w-late", "w-unused")


@pytest.fixture
def cluster(tmp_path):
    servers = Cluster(tmp_path)
    try:
        yield servers.start()
    finally:
        servers.kill()


def can_vote_for_every_stream(server):
    """Creating a stream needs only two servers. If the third restarts with an empty log, its vote does not count."""
    groups = server.monitor("raftz?acc=$G").get("$G", {}).values()
    with_entries = [group for group in groups if group["pindex"] > 0]
    return len(with_entries) == len(layout(Names(SETTINGS.namespace)))


def ensure(book, kind):
    return book.core.call(ensure_queue, kind, NEVER)


async def queued(connection, kind):
    puller = await connection.pull(TASKS, f"w-{kind}")
    deliveries = await puller.fetch(10, DEADLINE)
    await puller.close()
    return [delivery.data for delivery in deliveries]


@pytest.mark.nightly
def test_several_books_replace_every_kind_of_leaderless_consumer_and_lose_no_task(cluster, caplog):
    paid = []
    notified = set()

    @workflow()
    async def order(run, _):
        await run.ask("start", "Start?", bool)
        await run.sleep("pause", 0.1)
        await run.step("pay", lambda: paid.append(run.id))
        return await run.ask("ship", "Ship?", bool)

    def pager(notification):
        notified.add((notification.item.run, notification.item.prompt))

    away, lost, survivor = cluster.servers
    agentbook.open(survivor.target.url, settings=SETTINGS, engine=False).close()
    wait_until(lambda: all(map(can_vote_for_every_stream, cluster.servers)))
    away.stop()
    with ThreadPoolExecutor() as threads, ExitStack() as stack:
        books = [stack.enter_context(agentbook.open(survivor.target.url, settings=SETTINGS)) for _ in range(3)]
        runs = [book.start(order) for book in books]
        for book in books:
            book.on_pending("pager", pager)
        wait_until(lambda: len(notified) == len(runs))

        # Nothing pulls from these two queues. One gets its first workers later, and the other is only inspected.
        service = books[0].core.service
        connection = books[0].core.connection
        ensure(books[0], "late")
        ensure(books[0], "unused")
        service.call(connection.publish_decided, connection.names.task("late", "r", "main", 1), b"queued")

        lost.kill()
        survivor.stop()
        away.start()
        survivor.start()

        late_workers = [threads.submit(ensure, book, "late") for book in books]
        inspection = service.submit(connection.ack_floor(TASKS, "w-unused"))
        wait_until(lambda: "has no leader, so its work waits" in connection.trouble)
        for run in runs:
            run.answer("start", True)
        wait_until(lambda: all((run.id, "Ship?") in notified for run in runs))
        for run in runs:
            run.answer("ship", True)

        assert [run.wait() for run in runs] == [True] * 3
        assert sorted(paid) == sorted(run.id for run in runs)
        assert all(run.check() for run in runs)
        assert [worker.result() for worker in late_workers] == [NEVER] * 3
        assert service.call(queued, connection, "late") == [b"queued"]
        assert inspection.result() == 0
        wait_until(lambda: all(f"Recreating consumer {name}," in caplog.text for name in CONSUMERS))
        wait_until(lambda: not connection.trouble)
