"""Three servers, three replicas of each stream: the leader falls in the middle of a turn, and under racing writers."""

from __future__ import annotations

import asyncio
import shutil
import threading
import time

import pytest
from soak.faults.races import race
from support.deadlines import DEADLINE
from support.nats_servers import Cluster, deadlines_expire
from support.processes import wait_until

from agentbook import Agent, ScriptedModel, ToolCall, tool
from agentbook import open as open_book
from agentbook.base.errors import ServerError
from agentbook.base.settings import Settings
from agentbook.durable.runs import write_notices
from agentbook.jetstream.client.streams import ACCESS, JOURNAL, ensure, layout
from agentbook.jetstream.doctor import doctor


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    servers = Cluster(tmp_path_factory.mktemp("cluster"))
    try:
        yield servers.start()
    finally:
        servers.kill()


def replicas_check(settings, url):
    return next(check for check in asyncio.run(doctor(settings, url)) if check.name == "replicas")


def test_a_holder_on_a_cluster_trusts_no_notice_of_inputs(cluster, monkeypatch):
    monkeypatch.setattr(write_notices, "TRUSTED_SECONDS", DEADLINE)
    with open_book(cluster.url(), settings=Settings(append_deadline=DEADLINE, namespace="notices")) as book:
        assert book.start(Agent("greeter", model=ScriptedModel(["Hello."])), "Hi.").wait() == "Hello."
        assert not write_notices.empty_queues(book.core.worker.loops.user).runs()


@pytest.mark.rule("one-server-of-three-may-fail")
def test_a_turn_goes_on_though_the_server_that_leads_its_journal_is_killed(cluster):
    paid, reached, go_on = [], threading.Event(), threading.Event()

    @tool(replay="unsafe")
    def pay() -> str:
        """Pay."""
        paid.append("paid")
        reached.set()
        assert go_on.wait(DEADLINE)
        return "receipt"

    agent = Agent("payer", model=ScriptedModel([ToolCall("pay"), "done"]), tools=[pay])
    with open_book(cluster.servers[0].target.url, settings=Settings(append_deadline=DEADLINE)) as book:
        book.core.call(ensure, ACCESS)
    with open_book(cluster.url(), settings=Settings(append_deadline=DEADLINE)) as book:
        api, names = book.core.connection.api, book.core.connection.names
        bases = [*layout(names), ACCESS]
        found = [book.core.service.call(api.call, f"STREAM.INFO.{names.stream(base)}") for base in bases]
        assert {stream["config"]["num_replicas"] for stream in found} == {3}
        assert {stream["config"]["compression"] for stream in found} == {"none"}
        run = book.start(agent, "go", run_id="r")
        assert reached.wait(DEADLINE)
        leader = book.core.service.call(book.core.connection.info, JOURNAL)["cluster"]["leader"]
        server = cluster.servers[int(leader[1:])]
        server.kill()
        go_on.set()
        while not run.info.ended:
            assert book.core.connection.healthy
            time.sleep(0.1)
        assert run.wait() == "done"
        assert paid == ["paid"]
        assert run.check()
        server.start()


def local_state(server, stream):
    """Return a stream's state on one server, or nothing before the server has loaded the stream."""
    accounts = server.monitor("jsz?streams=true").get("account_details", [])
    streams = [found for account in accounts for found in account.get("stream_detail", [])]
    return next((found["state"] for found in streams if found["name"] == stream), {})


def test_a_replica_that_recovers_from_its_log_repeats_a_purge(cluster, tmp_path):
    with open_book(cluster.url(), settings=Settings(replicas=3, append_deadline=DEADLINE, namespace="purge")) as book:
        call, connection = book.core.service.call, book.core.connection
        stream = connection.names.stream(JOURNAL)
        leader = call(connection.info, JOURNAL)["cluster"]["leader"]
        replica = cluster.servers[int(leader[1:]) - 1]

        def records_on_replica():
            """Wait until the replica has the leader's last record, and count all that it has."""
            last = call(connection.info, JOURNAL)["state"]["last_seq"]
            wait_until(lambda: local_state(replica, stream).get("last_seq") == last)
            return local_state(replica, stream)["messages"]

        run = book.start(Agent("greeter", model=ScriptedModel(["Hello."])), "Hi.")
        run.wait()
        assert records_on_replica() > 2
        (messages,) = replica.folder.glob(f"jetstream/*/streams/{stream}/msgs")
        shutil.copytree(messages, tmp_path / "before")
        book.purge(run.id)
        call(connection.publish, connection.names.journal("later", "agent"), b"follows the purge in the log")
        assert records_on_replica() == 2

        replica.kill()
        shutil.rmtree(messages)
        shutil.copytree(tmp_path / "before", messages)  # as if it had died after logging the purge, before applying it
        replica.start()
        assert records_on_replica() == 2


def test_a_book_opens_though_the_servers_have_no_leader_yet(cluster):
    """Of three, two are gone: the one that is left takes the connection, and answers nothing."""
    for server in cluster.servers[1:]:
        server.kill()
    restarting = threading.Event()

    def restart():
        restarting.set()
        for server in cluster.servers[1:]:
            server.start()

    back = threading.Timer(2.0, restart)
    back.start()
    with open_book(cluster.url(), settings=Settings(replicas=3, append_deadline=DEADLINE)) as book:
        assert restarting.is_set(), "a leader was there"
        assert book.runs() is not None
    back.join()


def test_a_new_book_waits_for_as_many_servers_as_it_has_replicas(tmp_path):
    """Two have a leader, and the third is not there yet: so it is in a cluster that is just starting."""
    cluster = Cluster(tmp_path, founders=2)
    late = cluster.servers.pop()
    try:
        url = cluster.start().servers[0].target.url
        with deadlines_expire(on="peers"), pytest.raises(ServerError, match="too few servers"):
            open_book(url, settings=Settings(replicas=3, append_deadline=DEADLINE))
        few = Settings(namespace="few", append_deadline=DEADLINE)
        with deadlines_expire(on="peers"):
            open_book(url, settings=few).close()
        assert replicas_check(few, url).verdict == "warn"
        assert "few_AGENT_JOURNAL" in replicas_check(few, url).advice
        coming = threading.Timer(1.0, late.start)
        coming.start()
        with open_book(url, settings=Settings(replicas=3, append_deadline=DEADLINE)) as book:
            assert book.runs() is not None
        coming.join()
        wait_until(lambda: replicas_check(Settings(), url).verdict == "ok")  # new consumers elect their leaders
    finally:
        cluster.kill()
        late.kill()


def test_of_two_writers_with_one_expectation_one_wins_while_leaders_fall(cluster):
    report = asyncio.run(race(cluster, 320))
    assert report["stored twice"] == report["acknowledged and lost"] == []
    assert report["told"]["stored"] > 200
