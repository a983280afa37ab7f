"""Event streams: interrupted anywhere and resumed, read by many at once, and ended by a server that stops."""

import asyncio
import json
import random
import socket
import sys
import threading
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest
from support.deadlines import DEADLINE, NEVER
from support.gateways import serve_command
from support.processes import wait_until
from support.tiers import times

from agentbook import Agent, ScriptedModel, workflow
from agentbook.gateway.streams import encode_event
from agentbook.jetstream.client.streams import JOURNAL
from agentbook.live_views.followers import LiveChat, LiveRun

PATHS = {"journal": "/runs/{}/steps/main/journal?from=1&follow=1", "events": "/runs/{}/events"}


@workflow()
async def writer(run, sizes):
    async def text(size):
        return "\u2028" + "x" * size

    await run.ask("go", "Begin?", bool)
    for n, size in enumerate(sizes):
        await run.step(f"s{n}", text, size, replay="safe")
    return "done"


def waiting(gateway, sizes=(), flow=writer):
    run = gateway.book.start(flow, list(sizes))
    assert run.pending(DEADLINE)
    return run


def opened(stack, gateway, path, last="", *, slow=False):
    connection = stack.enter_context(closing(HTTPConnection("127.0.0.1", gateway.port, timeout=DEADLINE)))
    connection.connect()
    if slow:
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 128 * 1024)
    connection.request("GET", path, headers={"Authorization": f"Bearer {gateway.token}", "Last-Event-ID": last})
    return stack.enter_context(connection.getresponse())


def parsed(received):
    """The events that have arrived whole."""
    blocks = [block for block in received.decode().split("\n\n")[:-1] if not block.startswith(":")]
    events = [dict(line.split(": ", 1) for line in block.splitlines()) for block in blocks]
    return [event | {"data": json.loads(event["data"])} for event in events]


def consumers(book):
    stream = book.core.connection.names.stream(JOURNAL)
    return book.core.service.call(book.core.connection.api.call, f"STREAM.INFO.{stream}")["state"]["consumer_count"]


@pytest.mark.parametrize("kind", PATHS)
def test_a_stream_cut_many_times_has_each_record_once_in_order(gateway, monkeypatch, kind):
    monkeypatch.setattr("agentbook.jetstream.client.reading._INACTIVE", NEVER)  # the gateway must delete its consumers
    run, chance = waiting(gateway, [10] * 150), random.Random(7)
    path, got = PATHS[kind].format(run.id), []
    run.answer("go", True)
    for size in [*(chance.randrange(700) for _ in range(times(100))), None]:
        with ExitStack() as stack:
            got += parsed(opened(stack, gateway, path, got[-1]["id"] if got else "").read(size))
    assert got.pop() == {"event": "end", "data": {}}
    assert gateway.http.get(path, headers={"Last-Event-ID": got[-1]["id"]}).status_code == 204
    if kind == "events":
        assert got.pop()["data"]["value"] == "done"
    else:
        page = gateway.http.get(f"/runs/{run.id}/steps/main/journal?limit=1000").json()
        assert [each["data"] for each in got] == page["records"]
    assert [int(each["id"].partition(".")[0]) for each in got] == [record.seq for record in run.journal()]
    assert len({each["id"] for each in got}) == len(got)
    wait_until(lambda: consumers(gateway.book) == 0)


def test_200_readers_and_a_live_view_share_one_consumer(gateway):
    run = waiting(gateway, [10] * 10)
    with ExitStack() as stack:
        readers = [opened(stack, gateway, path.format(run.id)) for path in [*PATHS.values()] * 100]
        begun = [reader.read(1) for reader in readers]
        chat = LiveChat(LiveRun(gateway.book, run.id))
        gateway.book.core.service.call(chat.ready)
        wait_until(lambda: consumers(gateway.book) == 1)
        run.answer("go", True)
        got = [parsed(first + reader.read()) for first, reader in zip(begun, readers, strict=True)]
    seqs = {tuple(filter(None, (each["data"].get("seq") for each in events))) for events in got}
    assert seqs == {tuple(record.seq for record in run.journal())}


@pytest.mark.skipif(sys.platform == "win32", reason="there terminate() kills")
def test_stalled_reader_blocks_neither_others_nor_shutdown(gateway):
    sizes = [200_000] * 40 + [400_000]  # more than sockets hold; the last is too large for a record
    run, idle = waiting(gateway, sizes), waiting(gateway)
    path = PATHS["journal"].format(run.id)
    with serve_command(gateway.book, "--no-worker") as served, ExitStack() as stack:
        quick, late, _stuck = (opened(stack, served, path, slow=slow) for slow in (False, True, True))
        watching = opened(stack, served, PATHS["events"].format(idle.id))
        run.answer("go", True)
        got = parsed(quick.read())
        assert [len(each["data"]["value"]) - 1 for each in got if each["data"].get("kind") == "step.value"] == sizes
        assert parsed(late.read()) == got
        served.process.terminate()
        served.process.wait()
        assert parsed(watching.read())[-1]["data"].get("kind") == "paused", "no `end`: its reader is to come back"


def test_text_has_no_id_and_two_events_of_one_record_have_two(gateway):
    heard = threading.Event()

    async def reply(_):
        while not heard.is_set():
            yield "la "
            await asyncio.sleep(0.02)
        yield "la"

    run = gateway.book.start(Agent("singer", model=ScriptedModel([reply])), "Sing")
    path = PATHS["events"].format(run.id)
    with ExitStack() as stack:
        stream, received = opened(stack, gateway, path), b""
        for awaited, then in ((b'"token"', lambda: run.resume(force=True)), (b'"fenced"', heard.set)):
            while awaited not in received:
                received += stream.readline()
            then()
        got = parsed(received + stream.read())[:-1]
    assert all(("id" in each) == (each["data"]["kind"] != "token") for each in got)
    ids = [each["id"] for each in got if "id" in each]
    for n, last in enumerate(ids, 1):
        rest = parsed(gateway.http.get(path, headers={"Last-Event-ID": last}).content)[:-1]
        assert [each["id"] for each in rest] == ids[n:]


@pytest.mark.parametrize("kind", PATHS)
def test_invalid_stream_request_is_refused_before_streaming(gateway, kind):
    path = PATHS[kind].format("nothing")
    assert gateway.http.get(path).status_code == 404
    assert gateway.http.get(path, headers={"Last-Event-ID": "x"}).status_code == 422
    assert gateway.client(gateway.issue(kind, "read", run="another")).get(path).status_code == 403


def test_an_event_escapes_a_lone_surrogate():
    event = encode_event({"text": "\ud800\u2028"})
    assert event.isascii()
    assert json.loads(event.removeprefix(b"data:")) == {"text": "\ud800\u2028"}
