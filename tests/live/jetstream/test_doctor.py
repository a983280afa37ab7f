"""The checks of `agentbook doctor`, and their advice."""

import asyncio
import re

import pytest
from support.nats_servers import NatsServer
from support.processes import wait_until

import agentbook
from agentbook.base import system
from agentbook.base.settings import Settings
from agentbook.book.monitoring.diagnosis import examine_runs
from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.client.streams import JOURNAL
from agentbook.jetstream.doctor import doctor
from agentbook.jetstream.server import embedded


@pytest.fixture
def settings(tmp_path):
    settings = Settings(dir=tmp_path / "book", durability="process", server_grace=0.3)
    yield settings
    embedded.down(settings, force=True)


def examine(settings, url=None, **more):
    checks = asyncio.run(doctor(settings, url, **more))
    assert all(check.advice for check in checks if check.verdict == "fail"), checks
    return {check.name: check for check in checks}


def test_unused_folder_is_healthy_and_left_untouched(settings):
    checks = examine(settings)
    assert {name: check.verdict for name, check in checks.items()} == {
        "binary": "ok",
        "folder": "ok",
        "disk": "ok",
        "supervisor": "warn",
    }
    assert not settings.dir.exists()


def test_doctor_releases_a_server_that_it_started(settings):
    checks = examine(settings, start=True)
    assert list(checks) == ["binary", "folder", "disk", "supervisor", "server", "durability", "connection", "streams"]
    assert not [check for check in checks.values() if check.verdict == "fail"]
    wait_until(lambda: embedded.status(settings) is None)


def test_server_in_use_is_described_with_its_restarts_durability_streams_and_clock(settings):
    lease = embedded.acquire(settings)
    asyncio.run(opened(lease.target, settings))
    checks = examine(settings)
    assert "1 lease" in checks["supervisor"].found
    assert checks["server"].verdict == "ok"
    assert checks["durability"].verdict == "warn"
    assert "power loss" in checks["durability"].found
    assert (checks["streams"].verdict, checks["streams"].found[:5]) == ("ok", "all 9")
    assert checks["clock"].verdict == "ok"
    assert (checks["writing"].verdict, checks["writing"].advice) == ("ok", "")
    killed = lease.server_pid()
    system.kill(killed)
    wait_until(lambda: lease.server_pid() not in (None, killed))
    assert "restarted 1 times" in examine(settings)["server"].found
    lease.release()


def test_real_writes_are_timed_and_removed_and_the_other_durability_is_weighed(settings):
    settings = settings.replace(durability="disk")
    with agentbook.open(settings=settings) as book:
        check = examine(settings)["writing"]
        journal = book.core.service.call(book.core.connection.state, JOURNAL)
    assert (journal["last_seq"], journal["messages"]) == (3, 0)
    assert re.fullmatch(r"the server stores a record in \d+\.\d ms", check.found)
    assert re.match(r"durability='process' would save up to \d+ ms per turn, but a power loss", check.advice)


def test_incompatible_stream_fails_by_name(settings):
    lease = embedded.acquire(settings)

    async def spoil(connection):
        config = (await connection.info(JOURNAL))["config"]
        await connection.api.call(f"STREAM.UPDATE.{JOURNAL}", {**config, "max_age": 86_400 * 10**9})

    asyncio.run(opened(lease.target, settings, spoil))
    check = examine(settings)["streams"]
    assert check.verdict == "fail"
    assert "AGENT_JOURNAL (max_age" in check.found
    lease.release()


def test_folder_that_is_a_file_fails_before_anything_is_started(settings):
    settings.dir.write_text("")
    checks = examine(settings, start=True)
    assert checks["folder"].verdict == "fail"
    assert "is a file" in checks["folder"].found
    assert "supervisor" not in checks
    below = examine(settings.replace(dir=settings.dir / "below"))["folder"]
    assert (below.verdict, below.found) == ("fail", f"{settings.dir} is a file, not a folder")
    settings.dir.unlink()


def test_uncreatable_folder_fails(settings, mounted):
    place = mounted("ro,size=1m") / "book"
    assert "read-only" in examine(settings.replace(dir=place))["folder"].found


def test_url_check_ignores_the_folder(settings, tmp_path):
    server = NatsServer(tmp_path / "nats").start()
    try:
        checks = examine(settings, f"localhost:{server.port}")
        assert {name: check.verdict for name, check in checks.items()} == {
            "connection": "ok",
            "durability": "warn",
            "streams": "ok",
        }
    finally:
        server.kill()
    assert "connection refused" in examine(settings, f"localhost:{server.port}")["connection"].found
    assert examine(settings, "http://x")["url"].verdict == "fail"


def test_doctor_and_an_open_book_name_the_permission_that_a_user_lacks(settings, tmp_path):
    user = 'user: u, password: p, permissions: {publish: {deny: ["journal.>", "once.>", "$JS.ACK.>"]}}'
    server = NatsServer(tmp_path / "nats", f"authorization {{ users: [{{{user}}}] }}").start()
    try:
        with agentbook.open(url := f"u:p@127.0.0.1:{server.port}", settings=settings) as book:
            found = examine(settings, url)["permissions"].found
            assert found == "this user may not publish to journal.*.*, publish to once.*, publish to $JS.ACK.>"
            book.start(asks, run_id="r")
            wait_until(lambda: "this user may not publish to" in book.status()["trouble"])
    finally:
        server.kill()


def test_server_that_responds_but_cannot_write_fails(settings, tmp_path):
    server = NatsServer(tmp_path / "nats", jetstream="max_file_store: 2K").start()
    try:
        asyncio.run(opened(server.target, settings, lambda it: it.publish("journal.r.s", bytes(4000))))
        assert "storage is full" in examine(settings, server.target.url)["writing"].found
    finally:
        server.kill()


@agentbook.workflow()
async def asks(run, _):
    return await run.ask("pay", "Pay?", bool)


@agentbook.workflow()
async def divides(run, divisor):
    return 1 / divisor


def test_stuck_runs_are_listed_with_their_reason(settings):
    def found():
        return {check.found for check in asyncio.run(doctor(settings, more=examine_runs)) if check.name == "runs"}

    with agentbook.open(settings=settings) as book:
        runs = [book.start(asks, run_id=name) for name in ("asking", "answered")]
        listed = []
        wait_until(lambda: listed.append(book.pending()) or len(listed[-1]) >= 2)
        assert {(item.run, item.kind) for item in listed[-1]} == {(run.id, "question") for run in runs}, listed[-1]
        book.core.service.call(book.core.worker.unregister, "asks")
        runs[1].answer("pay", True)
        wait_until(lambda: runs[1].status == "running")
        broken = book.start(divides, 0, run_id="broken")
        wait_until(lambda: broken.status == "halted")
        book.core.service.call(book.core.connection.publish, book.core.connection.names.run("newer"), b'{"v": 99}')
        assert found() == {
            "1 halted (broken)",
            "1 waiting for the user (asking)",
            "1 waiting for a free worker that has the code of asks (answered)",
            "1 written by another version of agentbook (newer)",
        }


async def opened(target, settings, then=None):
    connection = await connect(target, settings, provision=True)
    if then is not None:
        await then(connection)
    await connection.close()
