"""Every outcome of a publish, against a real server."""

import asyncio
import itertools
import time
from types import SimpleNamespace

import pytest
from support.compose_runs import until
from support.deadlines import DEADLINE
from support.nats_servers import NatsServer, deadlines_expire

from agentbook.base.errors import JournalUnavailable, ServerError
from agentbook.base.settings import Settings
from agentbook.jetstream.client import transport
from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.client.messages import Target
from agentbook.jetstream.client.refusals import (
    NoResponders,
    NotConnected,
    PermissionDenied,
    PublishError,
    StreamFull,
    SubjectFull,
    TooLarge,
    Undecided,
    WrongLastSequence,
)
from agentbook.jetstream.client.streams import JOURNAL, TASKS

pytestmark = [pytest.mark.anyio]


async def tiny(connection, name, **config):
    subject = connection.names.subject(name)
    body = {"name": connection.names.stream(name), "subjects": [subject], "discard": "new", **config}
    await connection.api.call(f"STREAM.CREATE.{body['name']}", body)
    return subject


async def test_publish_expects_the_last_sequence_of_its_subject(connection):
    subject = connection.names.journal("r", "s")
    first = await connection.publish(subject, b"1", expect=0)
    with pytest.raises(WrongLastSequence):
        await connection.publish(subject, b"2", expect=0)
    assert (await connection.publish(subject, b"2", expect=first.seq)).seq == first.seq + 1


async def test_of_200_racing_publishers_with_one_expectation_one_wins(connection):
    subject = connection.names.journal("r", "s")

    async def race():
        try:
            return await connection.publish(subject, b"x", expect=0)
        except WrongLastSequence:
            return None

    won = [ack for ack in await asyncio.gather(*(race() for _ in range(200))) if ack]
    assert len(won) == 1


async def test_repeated_message_id_is_acked_as_a_duplicate(connection):
    subject = connection.names.event("r")
    first = await connection.publish(subject, b"1", msg_id="r.1")
    again = await connection.publish(subject, b"1", msg_id="r.1")
    assert (again.seq, again.duplicate, first.duplicate) == (first.seq, True, False)


async def test_headers_and_ttl_travel_with_a_message(connection):
    subject = connection.names.journal("r", "s")
    ack = await connection.publish(subject, b"1", msg_id="c.0", ttl="1h", headers={"X-Why": "café"})
    stored = await connection.at(JOURNAL, ack.seq)
    assert stored.headers["X-Why"] == "café"
    assert stored.headers["Nats-TTL"] == "1h"
    assert stored.headers["Nats-Msg-Id"] == "c.0"


async def test_duplicate_dispatch_raises_subject_full(connection):
    task = connection.names.task("billing", "r", "agent", 1)
    await connection.publish(task, b"1")
    with pytest.raises(SubjectFull):
        await connection.publish(task, b"1")


@pytest.mark.parametrize("limit", [{"max_msgs": 2}, {"max_bytes": 200}])
async def test_full_stream_raises_stream_full_until_purged(connection, limit):
    subject = await tiny(connection, "tiny", **limit)
    outcomes = await asyncio.gather(*(connection.publish(subject, b"x" * 50) for _ in range(9)), return_exceptions=True)
    assert isinstance(outcomes[-1], StreamFull)
    await connection.api.call(f"STREAM.PURGE.{connection.names.stream('tiny')}")
    await connection.publish(subject, b"x")


async def test_oversized_message_reports_both_sizes_and_keeps_the_connection(connection):
    subject = connection.names.journal("r", "s")
    limit = connection.max_payload
    with pytest.raises(TooLarge) as refused:
        await connection.publish(subject, b"x" * (limit + 1))
    assert (refused.value.size, refused.value.limit) == (limit + 1, limit)
    with pytest.raises(TooLarge):
        # The payload alone would fit, but the server would count the headers and disconnect.
        await connection.publish(subject, b"x" * limit, msg_id="c.0")
    assert await connection.publish(subject, b"x" * (limit - 200), msg_id="c.0")


async def test_stream_size_limit_raises_too_large(connection):
    subject = await tiny(connection, "tiny", max_msg_size=10)
    with pytest.raises(TooLarge):
        await connection.publish(subject, b"x" * 11)


async def test_publish_with_a_bad_ttl_keeps_the_servers_reason(connection):
    with pytest.raises(PublishError, match="TTL"):
        await connection.publish(connection.names.journal("r", "s"), b"x", ttl="soon")


async def test_publish_without_a_stream_is_undecided_immediately(connection):
    with pytest.raises(NoResponders):
        await connection.publish("nobody.listens", b"x", timeout=DEADLINE)


async def test_publish_decided_reports_the_cause_at_its_deadline(connection):
    with deadlines_expire(on="no responders"), pytest.raises(Undecided, match="no responders"):
        await connection.publish_decided("nobody.listens", b"x")


async def test_publish_decided_tries_until_its_deadline(connection):
    connection.settings = connection.settings.replace(append_deadline=DEADLINE)
    began = time.monotonic()
    with pytest.raises(Undecided):
        await connection.publish_decided("nobody.listens", b"x", deadline=0.4)
    assert time.monotonic() - began > 0.3


async def test_permission_violation_fails_only_its_own_publish_immediately(tmp_path):
    users = """authorization { users: [
      { user: all, password: p },
      { user: few, password: p, permissions: { publish: ["$JS.API.>", "journal.r.*"], subscribe: "_INBOX.>" } },
      { user: deaf, password: p, permissions: { publish: ">", subscribe: "x" } } ] }"""
    server = NatsServer(tmp_path, users).start()
    try:
        settings = Settings(append_deadline=DEADLINE)

        def as_user(name):
            return Target(server.target.url, user=name, password="p")

        await (await connect(as_user("all"), settings, provision=True)).close()
        connection = await connect(as_user("few"), settings)
        outcomes = await asyncio.gather(
            connection.publish("journal.r.s", b"x", timeout=DEADLINE),
            connection.publish("journal.other.s", b"x", timeout=DEADLINE),
            connection.publish_decided("history.r", b"x"),
            return_exceptions=True,
        )
        assert [type(outcome).__name__ for outcome in outcomes] == ["Ack", "PermissionDenied", "PermissionDenied"]
        assert isinstance(outcomes[1], PermissionDenied)
        assert "journal.other.s" in str(outcomes[1])
        await connection.close()
        with pytest.raises(ServerError, match=r"may not subscribe.*_INBOX"):
            await connect(as_user("deaf"), settings)
    finally:
        server.kill()


async def test_request_distinguishes_no_responders_from_a_timeout(connection):
    assert await connection.request("nobody.listens", b"?", DEADLINE) is None

    async def mute(message):
        pass

    async def answer(message):
        await connection.respond(message, b"you said " + message.data)

    silent = await connection.subscribe("silent", mute)
    with pytest.raises(TimeoutError):
        await connection.request("silent", b"?", 0.1)
    answering = await connection.subscribe("answering", answer)
    assert await connection.request("answering", b"?", DEADLINE) == b"you said ?"
    await silent.close()
    await answering.close()
    await answering.close()
    assert await connection.request("answering", b"?", DEADLINE) is None


async def test_handler_that_raises_is_called_again_and_nothing_is_printed(connection, capfd):
    seen = asyncio.Queue()

    async def handler(message):
        await seen.put(message.data)
        raise ValueError("a bug of the handler")

    await connection.subscribe("s", handler)
    await connection.send("s", b"1")
    await connection.send("s", b"2")
    assert [await seen.get(), await seen.get()] == [b"1", b"2"]
    assert capfd.readouterr() == ("", "")


async def test_in_flight_publish_is_undecided_when_the_server_dies_and_succeeds_on_retry(own_server, capfd):
    heard = []
    gone, back = asyncio.Event(), asyncio.Event()

    def on_status(status):
        heard.append(status)
        if status in ("disconnected", "reconnected"):
            (gone if status == "disconnected" else back).set()

    connection = await connect(own_server.target, own_server.settings, on_status=on_status, provision=True)
    subject = connection.names.journal("r", "s")
    first = await connection.publish(subject, b"1", expect=0)

    async def mute(message):
        pass

    await connection.subscribe("mute", mute)
    waiting = asyncio.create_task(connection.request("mute", b"?", DEADLINE))
    await asyncio.sleep(0)
    own_server.kill()
    with pytest.raises(TimeoutError):
        await waiting
    async with asyncio.timeout(DEADLINE):
        await gone.wait()
    with pytest.raises(NotConnected):
        await connection.publish(subject, b"2", expect=first.seq)
    with pytest.raises(TimeoutError):
        await connection.request("mute", b"?", DEADLINE)
    await connection.send("mute", b"nobody hears it")
    decided = asyncio.create_task(connection.publish_decided(subject, b"2", expect=first.seq, msg_id="c.1"))
    tail = asyncio.create_task(connection.last(JOURNAL, subject))
    own_server.start()
    assert (await decided).seq == first.seq + 1
    assert (await tail).seq >= first.seq
    async with asyncio.timeout(DEADLINE):
        await back.wait()
    # The unsent message was not buffered and sent later.
    assert await connection.count(JOURNAL, subject) == 2
    await connection.close()
    assert heard == ["connected", "disconnected", "reconnected", "disconnected", "closed"]
    assert capfd.readouterr() == ("", "")


async def test_retry_after_a_lost_ack_raises_wrong_last_sequence(connection):
    subject = connection.names.journal("r", "s")
    await connection.publish(subject, b"1", expect=0, msg_id="c.0")
    # Resend the message, as after a lost ack.
    with pytest.raises(WrongLastSequence):
        await connection.publish_decided(subject, b"1", expect=0, msg_id="c.0")
    assert (await connection.last(JOURNAL, subject)).headers["Nats-Msg-Id"] == "c.0"


async def test_unanswered_read_is_journal_unavailable_at_the_deadline(own_server):
    connection = await connect(own_server.target, own_server.settings, provision=True)
    connection.api._deadline = 0.3  # only now, because creating the streams may take longer
    own_server.kill()
    with pytest.raises(JournalUnavailable):
        await connection.last(JOURNAL, connection.names.journal("r", "s"))
    with pytest.raises(JournalUnavailable):
        _ = [stored async for stored in connection.read(JOURNAL, connection.names.journal("r", "s"))]
    own_server.start()
    await connection.close()


async def test_close_fails_in_flight_requests_and_leaves_no_task(own_server):
    before = asyncio.all_tasks()
    connection = await connect(own_server.target, own_server.settings, provision=True)
    await connection.ensure_consumer(TASKS, "w", subject=connection.names.subject("task", ">"), ack_wait=1)
    puller = await connection.pull(TASKS, "w")

    async def following():
        return [stored async for stored in connection.follow(JOURNAL, connection.names.journal("r", "s"))]

    work = [
        asyncio.create_task(puller.fetch(1, DEADLINE)),
        asyncio.create_task(following()),
        asyncio.create_task(connection.publish_decided("nobody.listens", b"x", deadline=DEADLINE)),
    ]
    await connection.request("nobody.listens", b"", DEADLINE)
    await connection.close()
    async with asyncio.timeout(DEADLINE):
        outcomes = await asyncio.gather(*work, return_exceptions=True)
    assert all(isinstance(outcome, Undecided) for outcome in outcomes), outcomes
    assert asyncio.all_tasks() == before


async def test_publish_is_retried_immediately_after_a_long_outage(own_server, monkeypatch):
    statuses = []
    connection = await connect(own_server.target, own_server.settings, on_status=statuses.append, provision=True)
    own_server.kill()
    await until(lambda: "disconnected" in statuses)
    with monkeypatch.context() as outage:
        # A backoff or a poll that starts during the outage outlasts the test, so only the reconnect can end the wait.
        outage.setattr("agentbook.jetstream.client.requests.random", SimpleNamespace(uniform=lambda *_: 10_000))
        outage.setattr("agentbook.jetstream.client.requests._RECONNECT_POLL_SECONDS", DEADLINE)
        publishing = asyncio.create_task(connection.publish_decided(connection.names.journal("r", "s"), b"x"))
        await asyncio.sleep(0)
    own_server.start()
    async with asyncio.timeout(DEADLINE):
        await publishing
    await connection.close()


def test_no_warnings_when_the_loop_stops_after_a_disconnected_close(own_server, capfd):
    async def session():
        gone = asyncio.Event()
        connection = await connect(
            own_server.target,
            own_server.settings,
            on_status=lambda status: gone.set() if status == "disconnected" else None,
            provision=True,
        )
        await connection.subscribe("s", lambda message: asyncio.sleep(0))
        own_server.kill()
        await gone.wait()
        await connection.close()

    loop = asyncio.new_event_loop()
    loop.run_until_complete(session())
    assert asyncio.all_tasks(loop) == set()
    loop.close()
    assert capfd.readouterr() == ("", "")


async def test_close_waits_for_handler_cleanup(connection, server, settings):
    mine = await connect(server.target, settings)
    begun, ended = asyncio.Event(), asyncio.Event()

    async def handler(message):
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.05)
            ended.set()

    await mine.subscribe("work", handler)
    await mine.send("work", b"")
    await begun.wait()
    await mine.close()
    assert ended.is_set()


async def test_a_close_that_is_cancelled_at_any_point_closes_the_socket(server, settings):
    for iterations in itertools.count(1):
        connection = await connect(server.target, settings)
        socket = transport._sockets[connection.api.transport._client]
        closing = asyncio.create_task(connection.close())
        for _ in range(iterations):
            await asyncio.sleep(0)
        was_finished = not closing.cancel()
        await asyncio.wait([closing])
        assert (connection.api.transport.closed, socket.fileno()) == (True, -1), iterations
        if was_finished:
            break


def test_no_warnings_when_the_loop_stops_after_close(own_server, capfd):
    async def session():
        connection = await connect(own_server.target, own_server.settings, provision=True)
        await connection.subscribe("s", lambda message: asyncio.sleep(0))
        await connection.publish(connection.names.event("r"), b"x")
        await connection.close()

    loop = asyncio.new_event_loop()
    loop.run_until_complete(session())
    assert asyncio.all_tasks(loop) == set()
    loop.close()
    assert capfd.readouterr() == ("", "")
