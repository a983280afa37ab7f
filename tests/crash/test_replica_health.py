"""`doctor`, `status` and the metrics report a faulty replica of a real cluster, and nothing on a healthy one."""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
from contextlib import suppress

import pytest
from support.commands import run_agentbook
from support.deadlines import DEADLINE
from support.nats_servers import Cluster
from support.processes import suspend, wait_until

import agentbook
from agentbook.base.errors import JournalUnavailable
from agentbook.book.monitoring.metrics import DEGRADED, MetricsReader
from agentbook.jetstream.client.streams import layout
from agentbook.jetstream.replica_health import replica_faults


@pytest.fixture
def cluster(tmp_path):
    servers = Cluster(tmp_path)
    try:
        yield servers.start()
    finally:
        servers.kill()


@pytest.fixture
def book(cluster):
    settings = agentbook.Settings(replicas=3, append_deadline=DEADLINE)
    with agentbook.open(cluster.servers[0].target.url, settings=settings) as opened:
        wait_until(lambda: not faults(opened))
        yield opened


def faults(book):
    found = book.core.call(replica_faults)
    return {(fault.kind, fault.server): len(fault.streams) for fault in found}


def degraded(book):
    """Scrape until a reading is complete: the cluster still sends some reads to a frozen server."""
    reader = MetricsReader(book.core.connection)
    while True:
        with suppress(JournalUnavailable):
            reading = book.core.service.call(reader.read)
            return {labels: streams for labels, streams in reading[DEGRADED].items() if streams}


def command(cluster, *arguments):
    return run_agentbook(*arguments, env=os.environ | {"AGENTBOOK_URL": cluster.url(), "COLUMNS": "300"})


@pytest.mark.sampled
@pytest.mark.parametrize("failure", ["killed", "frozen"])
def test_every_report_names_a_lost_server_until_it_is_back(cluster, book, failure):
    if failure == "frozen" and sys.platform == "win32":
        pytest.skip("Windows has no SIGSTOP")
    lost = cluster.servers[2]
    expected = {("offline", "n2"): len(layout(book.core.connection.names))}
    if failure == "killed":
        lost.kill()
    else:
        suspend(lost.pid)
    wait_until(lambda: faults(book) == expected)

    assert degraded(book) == expected
    assert "server n2 is offline" in book.status()["trouble"]
    doctor = command(cluster, "doctor")
    assert doctor.returncode == 1
    assert "server n2 is offline" in doctor.stdout
    status = command(cluster, "server", "status", "--json")
    assert status.returncode == 1
    assert "server n2 is offline" in json.loads(status.stdout)["trouble"]

    if failure == "killed":
        assert "runs" in json.loads(status.stdout), "the two other servers still serve them"
        lost.start()
    else:
        os.kill(lost.pid, signal.SIGCONT)
    wait_until(lambda: command(cluster, "server", "status").returncode == 0)
    assert degraded(book) == {}


def test_without_a_majority_the_streams_have_no_leader(cluster, book):
    for server in cluster.servers[1:]:
        server.kill()
    wait_until(lambda: set(faults(book)) == {("no_leader", "")})
    assert "no leader for" in book.status()["trouble"]
    assert command(cluster, "doctor").returncode == 1
    for server in cluster.servers[1:]:
        server.start()


def test_a_busy_cluster_has_no_fault(book):
    enough = threading.Event()

    @agentbook.workflow()
    async def busy(run, _):
        while not enough.is_set():
            await run.step("write", str, repeat=True)

    runs = [book.start(busy) for _ in range(8)]
    try:
        wait_until(lambda: all(len(run.journal()) > 20 for run in runs))
        assert [faults(book) for _ in range(30)] == [{}] * 30
    finally:
        enough.set()
    for run in runs:
        run.wait()
