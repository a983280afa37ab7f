"""A server that is cut off from its peers still answers its clients' pings. They must leave it all the same."""

from __future__ import annotations

import time
from contextlib import ExitStack, aclosing

import psutil
import pytest
from support.deadlines import NEVER
from support.nats_servers import LinkedCluster
from support.processes import suspend, wait_until

import agentbook
from agentbook import Settings, workflow
from agentbook.book.reading.outcome import until_over
from agentbook.jetstream.client.streams import JOURNAL

SETTINGS = Settings(replicas=3, append_deadline=NEVER, ack_wait=5)


@pytest.fixture
def cluster(tmp_path):
    servers = LinkedCluster(tmp_path)
    try:
        yield servers.start()
    finally:
        servers.kill()


def leader_of(cluster) -> int:
    """Return the number of the server that leads the cluster."""
    wait_until(lambda: cluster.servers[0].monitor("jsz")["meta_cluster"].get("leader"))
    return int(cluster.servers[0].monitor("jsz")["meta_cluster"]["leader"][1:])


def clients_of(cluster, number) -> set[int]:
    return {client["cid"] for client in cluster.servers[number].monitor("connz")["connections"]}


async def follow_until(connection, run, text):
    async with aclosing(connection.follow(JOURNAL, connection.names.journal(run, "main"))) as records:
        async for stored in records:
            if text in stored.data:
                return


@pytest.mark.sampled
@pytest.mark.rule("clients-leave-a-cut-off-server")
@pytest.mark.parametrize(
    ("role", "routes"),
    [
        ("follower", "closed"),
        ("follower", "silent"),
        ("leader", "closed"),
        ("leader", "silent"),
    ],
)
def test_workers_waiters_and_views_leave_a_server_that_is_cut_off(cluster, role, routes):
    paid = []

    @workflow()
    async def order(run, _):
        await run.ask("start", "Start?", bool)
        await run.step("pay", lambda: paid.append(run.id))
        return await run.step("ship", lambda: "on its way")

    agentbook.open(cluster.url(), settings=SETTINGS).close()
    cut_off = (leader_of(cluster) + (role == "follower")) % 3
    with ExitStack() as stack:

        def open_book(url, **roles):
            return stack.enter_context(agentbook.open(url, settings=SETTINGS, **roles))

        majority = open_book(cluster.url_without(cut_off), engine=False, worker=False)
        viewer = open_book(cluster.url(cut_off), engine=False, worker=False).core
        run = open_book(cluster.url(cut_off)).start(order)
        wait_until(lambda: run.status == "waiting")
        waiter = viewer.service.submit(until_over(viewer.connection, run.id))
        view = viewer.service.submit(follow_until(viewer.connection, run.id, b"on its way"))
        assert len(clients_of(cluster, cut_off)) == 4

        with cluster.isolated(cut_off, silently=routes == "silent"):
            majority.get(run.id).answer("start", True)
            wait_until(lambda: waiter.done() and view.done())
            assert waiter.result() is view.result() is None
            assert run.wait() == "on its way"
            wait_until(lambda: not clients_of(cluster, cut_off))

            latecomer = open_book(cluster.url(cut_off), engine=False, worker=False)
            assert latecomer.get(run.id).check()
            assert not clients_of(cluster, cut_off)
        assert paid == [run.id]


@pytest.mark.nightly
@pytest.mark.parametrize("peers", ["cut off", "frozen"])
def test_without_a_majority_a_book_tries_the_servers_slowly_and_stays_unhealthy(cluster, peers):
    with agentbook.open(cluster.url(), settings=SETTINGS) as book:
        connection = book.core.connection
        moves = []
        with ExitStack() as outage:
            for number in (1, 2):
                if peers == "frozen":
                    suspend(cluster.servers[number].pid)
                    outage.callback(psutil.Process(cluster.servers[number].pid).resume)
                else:
                    outage.enter_context(cluster.isolated(number, silently=False))
            wait_until(lambda: not connection.healthy)
            connection.api.transport.on_drop.add(lambda: moves.append(time.monotonic()))
            wait_until(lambda: connection.healthy or len(moves) >= 2)
            assert len(moves) >= 2, "a reconnect was taken for the end of the outage"
            assert moves[1] - moves[0] > 5
        wait_until(lambda: connection.healthy)


def test_a_book_stays_with_a_server_that_reaches_the_majority(cluster):
    """The other book's connections show how long a client needs to leave."""
    agentbook.open(cluster.url(), settings=SETTINGS).close()
    stays = leader_of(cluster)
    cut_off = (stays + 1) % 3
    with agentbook.open(cluster.url(stays), settings=SETTINGS), agentbook.open(cluster.url(cut_off), settings=SETTINGS):
        before = clients_of(cluster, stays)
        with cluster.isolated(cut_off, silently=False):
            wait_until(lambda: not clients_of(cluster, cut_off))
            assert len(before) == 2
            assert before <= clients_of(cluster, stays)
