"""Unusable folders and disks. Each failure is a one-line error with advice."""

import asyncio
import contextlib
import ctypes
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from support.deadlines import DEADLINE
from support.nats_servers import NatsServer
from support.processes import python, suspend, wait_until
from support.reasons import raises_reason
from typer.testing import CliRunner

import agentbook
from agentbook.base import system
from agentbook.base.errors import RunWaiting, ServerError
from agentbook.base.settings import Settings
from agentbook.cli.app import app
from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.client.messages import Target
from agentbook.jetstream.client.refusals import Ack, StreamFull, Undecided
from agentbook.jetstream.client.streams import JOURNAL
from agentbook.jetstream.server import embedded
from agentbook.jetstream.server.folder import Folder
from agentbook.jetstream.server.nats_server import Login, hangs, users_of


def refused(folder):
    with raises_reason(ServerError, "store_unavailable") as refusal:
        embedded.acquire(Settings(dir=folder, durability="process", server_grace=0.2))
    text = str(refusal.value)
    assert "\n" not in text
    assert re.search(r"dir=…|free some|make it writable|stop it", text), text
    wait_until(lambda: not Folder(folder).path.is_dir() or not Folder(folder).locked())
    return text


def test_folder_that_is_a_file(tmp_path):
    place = tmp_path / "book"
    place.write_text("")
    assert f"{place} is a file" in refused(place)
    assert f"{place} is a file" in refused(place / "below")


def test_read_only_folder(mounted):
    place = mounted("ro,size=64m")
    assert "read-only" in refused(place)
    assert "read-only" in refused(place / "book")


@pytest.mark.posix
@pytest.mark.skipif(system.is_root(), reason="the superuser may write anywhere")
def test_folder_without_permission(tmp_path):
    tmp_path.chmod(0o500)
    assert "read-only" in refused(tmp_path / "book")


def test_nearly_full_disk(mounted):
    text = refused(mounted("size=2m") / "book")
    assert "full" in text
    assert "2.1 MB are free" in text


def test_full_disk(mounted):
    place = mounted("size=64m")
    fill(place)
    assert "full" in refused(place / "book")


def fill(place):
    """Fill a disk completely."""
    with (place / "filler").open("wb", buffering=0) as filler, contextlib.suppress(OSError):
        while filler.write(b"x" * 4096) == 4096:
            pass


@pytest.mark.anyio
async def test_full_disk_is_reported_and_writes_resume_once_space_is_freed(mounted):
    place = mounted("size=40m")
    settings = Settings(dir=place / "book", durability="process", server_grace=0.2, append_deadline=DEADLINE)
    lease = embedded.acquire(settings)
    try:
        connection = await connect(lease.target, settings, provision=True)
        subject = connection.names.journal("r", "s")
        first = await connection.publish(subject, b"1", expect=0, msg_id="c.0")
        fill(place)
        with pytest.raises(Undecided):
            await connection.publish(subject, os.urandom(9000), expect=first.seq, msg_id="c.1", timeout=1)
        wait_until(lambda: "is full" in lease.trouble)
        with pytest.raises(Undecided, match=f"the disk of {settings.dir} is full: free some space"):
            await connection.publish_decided(subject, os.urandom(9000), expect=first.seq, msg_id="c.1", deadline=1)
        wait_until(lambda: "is full" in embedded.status(settings).trouble)
        (place / "filler").unlink()
        second = await connection.publish_decided(subject, os.urandom(9000), expect=first.seq, msg_id="c.1")
        assert second.seq == first.seq + 1
        assert embedded.status(settings).trouble == ""
        await connection.close()
    finally:
        lease.release()
        wait_until(lambda: not Folder(settings.dir).locked())


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux limits the files of another process")
@pytest.mark.anyio
async def test_server_that_hangs_after_a_partial_purge_is_restarted(tmp_path):
    import resource

    settings = Settings(dir=tmp_path, durability="process", server_grace=0.2)
    lease = embedded.acquire(settings)
    try:
        connection = await connect(lease.target, settings, provision=True)
        old, kept = (connection.names.journal(run, "s") for run in ("old", "kept"))
        await connection.publish(old, b"1")
        first = await connection.publish(kept, b"1")
        stream, hung = connection.names.stream(JOURNAL), embedded.status(settings).server_pid
        (block,) = tmp_path.glob(f"jetstream/*/streams/{stream}/msgs/*.blk")
        room = block.stat().st_size + 23  # part of the 30-byte tombstone
        # Some builds of Python lack `resource.prlimit`.
        assert ctypes.CDLL(None).prlimit(hung, resource.RLIMIT_FSIZE, (ctypes.c_uint64 * 2)(room, room), None) == 0
        with pytest.raises(Undecided):
            await connection.api.once(f"STREAM.PURGE.{stream}", {"filter": old}, 1)
        wait_until(lambda: embedded.status(settings).server_pid not in (hung, None))
        second = await connection.publish_decided(kept, b"2", expect=first.seq, msg_id="c.1")
        assert second.seq == first.seq + 1
        said = Folder(tmp_path).log.read_text()
        assert "JetStream did not respond" in said, "this nats-server does not hang there: find another way to hang it"
        await connection.close()
    finally:
        lease.release()
        wait_until(lambda: not Folder(tmp_path).locked())


@pytest.mark.posix
def test_suspended_server_does_not_count_as_hung(tmp_path):
    settings = Settings(dir=tmp_path, durability="process", server_grace=0.2)
    lease = embedded.acquire(settings)
    try:
        server, target = lease.server_pid(), lease.target
        login = Login(int(target.url.rpartition(":")[2]), target.password, target.fingerprint)
        with ThreadPoolExecutor() as pool:
            suspend(server)
            try:
                verdict = pool.submit(hangs, login, list, 1.5)
                assert not wait([verdict], 3).done
            finally:
                os.kill(server, signal.SIGCONT)
        assert verdict.result() is False
    finally:
        lease.release()
        wait_until(lambda: not Folder(tmp_path).locked())


@pytest.mark.anyio
async def test_busy_server_counts_as_hung_only_if_a_stream_is_silent_too(tmp_path):
    """A busy server delays INFO replies. Here, permissions simulate that."""
    users = """authorization { users: [
      { user: all, password: p },
      { user: busy, password: p, permissions: { publish: { deny: ["$JS.API.INFO", "$JS.API.STREAM.MSG.GET.stuck"] } } }
    ] }"""
    server = NatsServer(tmp_path, users).start()
    try:
        await (await connect(Target(server.target.url, user="all", password="p"), Settings(), provision=True)).close()
        login, streams = Login(server.port, "p", None, "busy"), Folder(tmp_path).streams
        assert len(streams()) > 1
        assert not hangs(login, streams, 8)
        assert hangs(login, lambda: [*streams(), "stuck"], 1)
    finally:
        server.kill()


@pytest.mark.anyio
async def test_server_at_its_storage_limit_is_a_full_stream(tmp_path):
    server = NatsServer(tmp_path, jetstream="max_file_store: 20K").start()
    try:
        connection = await connect(server.target, Settings(), provision=True)
        outcomes = await asyncio.gather(
            *(connection.publish(connection.names.journal("r", "s"), os.urandom(900)) for _ in range(60)),
            return_exceptions=True,
        )
        assert isinstance(outcomes[0], Ack)
        assert isinstance(outcomes[-1], StreamFull)
        await connection.close()
    finally:
        server.kill()


@pytest.mark.anyio
@pytest.mark.parametrize("used", [False, pytest.param(True, marks=pytest.mark.posix)])
async def test_store_in_use_by_another_server(tmp_path, used):
    place, elsewhere = tmp_path / "book", tmp_path / "elsewhere"
    elsewhere.mkdir()
    if used:
        # Detected by its open files, because its configuration uses another path to the same store.
        place.mkdir()
        (elsewhere / "link").symlink_to(place)
        other = NatsServer(elsewhere, f'jetstream {{ store_dir: "{elsewhere / "link"}" }}', enabled=False).start()
        await (await connect(other.target, Settings(), provision=True)).close()
    else:
        other = NatsServer(place).start()
    try:
        assert f"in use by another server (process {other.pid})" in refused(place)
    finally:
        other.kill()


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere psutil lists the files")
def test_user_of_the_store_is_found_while_it_opens_and_closes_other_files(tmp_path):
    folder = Folder(tmp_path)
    folder.store.mkdir()
    code = """
import sys
open("/proc/self/comm", "w").write("nats-server")
others = [open("/dev/null") for _ in range(50)]
with open(sys.argv[1], "w"):
    print(flush=True)
    while True:
        for other in others:
            other.close()
        others = [open("/dev/null") for _ in range(50)]
"""
    with python(code, str(folder.store / "1.blk")) as busy:
        busy.stdout.readline()
        assert [users_of(folder) for _ in range(30)] == [[busy.pid]] * 30


def test_folder_whose_supervisor_does_not_answer(tmp_path, monkeypatch):
    monkeypatch.setattr(embedded, "_START_SECONDS", 0.5)
    place = tmp_path / "book"
    code = """
import sys, time
from pathlib import Path
from agentbook.jetstream.server.folder import Folder
folder = Folder(Path(sys.argv[1]))
folder.prepare()
folder.lock()
print(flush=True)
time.sleep(600)
"""
    with python(code, str(place)) as wedged:
        wedged.stdout.readline()
        with raises_reason(ServerError, "store_unavailable", match="in use by another server"):
            embedded.acquire(Settings(dir=place))
    wait_until(lambda: not Folder(place).locked())


@agentbook.workflow()
async def order(run, _):
    return await run.ask("pay", "Pay?", bool)


def asking(book):
    run = book.start(order, None, run_id="order")
    with pytest.raises(RunWaiting):
        run.wait(DEADLINE, until="pause")
    return run


@contextlib.contextmanager
def opened(place):
    settings = Settings(dir=place, durability="process", server_grace=0.2, ack_wait=1)
    try:
        with agentbook.open(settings=settings) as book:
            yield book
    finally:
        embedded.down(settings, force=True)


@contextlib.contextmanager
def immutable(place):
    """Make everything unwritable, including the log, even for root."""
    if not shutil.which("chattr") or subprocess.run(["chattr", "+i", place], capture_output=True).returncode:
        pytest.skip("this machine does not let us make a folder immutable")
    try:
        subprocess.run(["chattr", "-R", "+i", place], check=False)
        yield
    finally:
        subprocess.run(["chattr", "-R", "-i", place], check=True)


@contextlib.contextmanager
def away(place):
    if os.name == "nt":
        pytest.skip("Windows moves no folder that is in use")
    aside = place.rename(place.with_name("aside"))
    yield
    assert not place.exists(), "an empty one has taken its place"
    aside.rename(place)


@pytest.mark.parametrize(
    ("bad_day", "part", "said", "killed"),
    [(immutable, "", "read-only", False), (away, "jetstream", "is missing", True), (away, "", "is missing", False)],
)
def test_open_book_reports_a_server_failure_and_recovers(tmp_path, bad_day, part, said, killed):
    with opened(place := tmp_path / "book") as book:
        run, lease = asking(book), book.core.target.lease
        with bad_day(place / part):
            book.core.service.call(book.core.connection.send, book.core.connection.names.memo("r", "s"), b"1")
            wait_until(lambda: said in lease.trouble and not book.core.connection.connected)
            with pytest.raises(TimeoutError, match=f"it is blocked because .*{said}"):
                run.wait(0)
            if place.exists():
                told = CliRunner().invoke(app, ["server", "status", "--dir", str(place)])
                assert (told.exit_code, said in told.output) == (1, True)
                with raises_reason(ServerError, "store_unavailable", match=said):
                    embedded.acquire(book.settings)
            if killed:
                lease.trouble = ""
                system.kill(lease.supervisor_pid)
                wait_until(lambda: said in lease.trouble)
        run.answer("pay", True)
        assert run.wait() is True


def test_open_book_rejects_a_replaced_folder_and_follows_a_port_change(tmp_path):
    with opened(place := tmp_path / "book") as book:
        run, lease = asking(book), book.core.target.lease
        with away(place):
            wait_until(lambda: "is missing" in lease.trouble)
            with opened(place):
                wait_until(lambda: "was replaced" in lease.trouble)
            shutil.rmtree(place)
            stranger = socket.socket()
            stranger.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            stranger.bind(("127.0.0.1", int(book.core.target.url.rpartition(":")[2])))
            stranger.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
        with stranger:
            run.answer("pay", True)
            assert run.wait() is True
            assert lease.target.url != book.core.target.url


def test_corrupt_consumers_are_recreated(tmp_path):
    with opened(tmp_path) as book:
        asking(book)
    (state,) = tmp_path.rglob("obs/w-order/o.dat")
    state.write_bytes(b"damaged!")
    for consumer, old, new in (("engine", b"ack_wait", b"ack_wbit"), ("engine-inputs", b"input.", b"inqut.")):
        (meta,) = tmp_path.rglob(f"obs/{consumer}/meta.inf")
        meta.write_bytes(meta.read_bytes().replace(old, new))
    with opened(tmp_path) as book:
        run = asking(book)
        run.answer("pay", True)
        assert run.wait() is True
