"""The embedded server's lifecycle: one server per folder, running while any lease is held."""

import asyncio
import os
import shutil
import signal
import socket
import stat
import subprocess
import sys
import threading
import time

import nats
import psutil
import pytest
from support.deadlines import DEADLINE, NEVER
from support.processes import alive, naming, python, wait_until
from support.reasons import raises_reason

import agentbook
from agentbook.base import system
from agentbook.base.errors import ConfigError, ServerError, UsageError
from agentbook.base.settings import Settings
from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.doctor import doctor
from agentbook.jetstream.server import embedded
from agentbook.jetstream.server.credentials import Contact
from agentbook.jetstream.server.folder import Folder
from agentbook.jetstream.server.nats_server import find_server

HOLDER = """
import sys, time
from pathlib import Path
from agentbook.jetstream.server import embedded as local
from agentbook.base.settings import Settings
lease = local.acquire(Settings(dir=Path(sys.argv[1]), durability="process", server_grace=1))
print(lease.supervisor_pid, lease.server_pid(), flush=True)
time.sleep(600)
"""


@pytest.fixture
def settings(tmp_path):
    """A temporary folder. The test fails if it leaves a process running there."""
    settings = Settings(dir=tmp_path / "book", durability="process", server_grace=0.5)
    yield settings
    embedded.down(settings, force=True)
    assert not Folder(settings.dir).locked()


@pytest.fixture
def acquire(settings):
    """Acquire leases that are released after the test."""
    leases = []

    def take(**changes):
        lease = embedded.acquire(Settings(**{**_fields(settings), **changes}))
        leases.append(lease)
        return lease

    yield take
    for lease in leases:
        lease.release()


def _fields(settings):
    return {"dir": settings.dir, "durability": settings.durability, "server_grace": settings.server_grace}


def config_of(settings):
    return Folder(settings.dir).private_folder() / "server.conf"


def pids(lease):
    return lease.supervisor_pid, lease.server_pid()


def stays(settings, server):
    """Assert that the server outlives several grace periods. Each status request wakes the supervisor."""
    end = time.monotonic() + 3 * settings.server_grace
    while time.monotonic() < end:
        assert embedded.status(settings).server_pid == server
        time.sleep(0.05)


def publish(lease, subject_of, data, **more):
    """Open a connection, call `between` to inject a fault, then publish until the outcome is decided."""

    async def session():
        connection = await connect(lease.target, Settings(append_deadline=DEADLINE), provision=True)
        first = await connection.publish(subject_of(connection), b"before")
        if "between" in more:
            more["between"]()
        ack = await connection.publish_decided(subject_of(connection), data, expect=first.seq, msg_id="c.1")
        await connection.close()
        return first.seq, ack.seq

    return asyncio.run(session())


def journal(connection):
    return connection.names.journal("r", "s")


def test_chosen_program_runs_and_doctor_names_it(settings, acquire, tmp_path):
    chosen = shutil.copy(find_server(), tmp_path)
    assert psutil.Process(acquire(nats_server=chosen).server_pid()).exe() == chosen
    found = {check.name: check.found for check in asyncio.run(doctor(settings))}
    assert chosen in found["server"]
    assert "third party" in found["binary"], "which a start without the setting would use"
    with pytest.raises(ConfigError, match="server down"):
        acquire(nats_server=find_server())
    with pytest.raises(ServerError, match="AGENTBOOK_NATS_SERVER"):
        acquire(nats_server=sys.executable)


def test_two_leases_share_one_server_until_both_are_released(settings, acquire):
    first, second = acquire(), acquire()
    supervisor, server = pids(first)
    assert pids(second) == (supervisor, server)
    assert embedded.status(settings).leases == [os.getpid()] * 2
    first.release()
    first.release()
    wait_until(lambda: len(embedded.status(settings).leases) == 1)
    stays(settings, server)
    second.release()
    wait_until(lambda: not alive(supervisor))
    assert not alive(server)
    assert embedded.status(settings) is None
    assert sorted(path.name for path in settings.dir.iterdir()) == [
        ".gitignore",
        "identity.json",
        "jetstream",
        "keeper.lock",
        "server.log",
        "supervisor.json",
        "supervisor.lock",
    ]


def test_lease_taken_within_the_grace_keeps_the_server(settings, acquire):
    first = acquire(server_grace=NEVER)  # the next lease sets its own, short grace
    before = pids(first)
    first.release()
    again = acquire()
    assert pids(again) == before
    stays(settings, before[1])


def test_killed_clients_lose_their_leases_and_the_server_stops_after_the_grace(settings):
    with python(HOLDER, str(settings.dir)) as one, python(HOLDER, str(settings.dir)) as two:
        supervisor, server = map(int, one.stdout.readline().split())
        assert [supervisor, server] == [int(word) for word in two.stdout.readline().split()]
        one.kill()
        one.wait()
        wait_until(lambda: embedded.status(settings).leases == [two.pid])
        assert embedded.status(settings).grace == 1
        stays(settings, server)
        began = time.monotonic()
        two.kill()
        wait_until(lambda: not alive(supervisor))
        assert time.monotonic() - began > 0.9
        assert not alive(server)


@pytest.mark.rule("a-killed-server-loses-nothing")
def test_killed_server_restarts_with_new_secrets_and_a_publish_succeeds(settings, acquire):
    lease = acquire()
    supervisor, server = pids(lease)
    old = lease.target
    before, after = publish(lease, journal, b"after", between=lambda: system.kill(server))
    assert after == before + 1
    assert pids(lease) != (supervisor, server)
    status = embedded.status(settings)
    assert (status.supervisor_pid, status.url, status.restarts) == (supervisor, lease.target.url, 1)
    assert lease.target.password != old.password
    assert lease.target.fingerprint != old.fingerprint


def test_terminated_server_is_restarted(settings, acquire):
    lease = acquire()
    server = lease.server_pid()

    def stop():
        os.kill(server, signal.SIGTERM)
        wait_until(lambda: not alive(server))

    before, after = publish(lease, journal, b"after", between=stop)
    assert after == before + 1
    assert embedded.status(settings).restarts == 1


def test_lease_restarts_a_killed_supervisor_and_its_server(settings, acquire):
    lease = acquire()
    supervisor, server = pids(lease)
    target = lease.target

    def kill():
        system.kill(supervisor)
        wait_until(lambda: not alive(server))

    before, after = publish(lease, journal, b"after", between=kill)
    assert after == before + 1
    wait_until(lambda: lease.supervisor_pid != supervisor)
    assert lease.target.password != target.password
    lease.release()
    wait_until(lambda: embedded.status(settings) is None)


KILLED_SUPERVISOR = """
import os, subprocess, sys, psutil
from agentbook.jetstream.server import supervisor
moment = sys.argv.pop()
if sys.platform == "linux":
    sys.platform = "darwin"  # where no child ends with its parent
psutil.process_iter = list  # and here no process can be found either
def trace(frame, event, _):
    if event == "return" and frame.f_code.co_qualname == moment:
        print(moment, flush=True)
        os.kill(os.getpid(), 9)
    frame.f_trace_lines = False
    return trace
sys.settrace(trace)
supervisor.main()
"""


def servers_after_a_kill(settings, moment):
    """Start a supervisor that is killed when a given function returns, and return the folder's servers."""
    folder = Folder(settings.dir)
    folder.prepare()
    with python(KILLED_SUPERVISOR, str(folder.path), str(find_server()), "process", "1", moment) as supervisor:
        assert supervisor.stdout.readline().strip() == moment
    wait_until(lambda: not folder.locked())
    return naming(config_of(settings))


def test_one_store_has_one_server_whenever_its_supervisors_are_killed(settings, acquire):
    for moment in ("start_child", "start_child", "Supervisor._save", "NatsServer.start", "take_store", "start_child"):
        assert len(servers_after_a_kill(settings, moment)) <= 1, moment
    lease = acquire()
    assert naming(config_of(settings)) == [lease.server_pid()]
    assert publish(lease, journal, b"after") == (1, 2)


@pytest.mark.posix
def test_down_stops_a_suspended_orphan_server(settings, monkeypatch):
    monkeypatch.setattr("agentbook.jetstream.server.nats_server._ORPHAN_EXIT_SECONDS", 0.1)
    (orphan,) = servers_after_a_kill(settings, "Supervisor._save")
    psutil.Process(orphan).suspend()
    assert embedded.down(settings)
    wait_until(lambda: not alive(orphan))


def test_four_processes_that_open_a_folder_at_once_get_one_server(settings):
    with (
        python(HOLDER, str(settings.dir)) as one,
        python(HOLDER, str(settings.dir)) as two,
        python(HOLDER, str(settings.dir)) as three,
        python(HOLDER, str(settings.dir)) as four,
    ):
        holders = (one, two, three, four)
        assert len({holder.stdout.readline() for holder in holders}) == 1
        assert sorted(embedded.status(settings).leases) == sorted(holder.pid for holder in holders)


def test_threads_that_open_a_folder_at_once_get_one_server(settings, acquire):
    found = set()
    threads = [threading.Thread(target=lambda: found.add(pids(acquire()))) for _ in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(found) == 1


def test_open_during_shutdown_starts_a_new_server(settings, acquire):
    first = acquire()
    supervisor = first.supervisor_pid
    closing = threading.Thread(target=lambda: embedded.down(settings, force=True))
    closing.start()
    wait_until(lambda: embedded.status(settings) is None)
    again = acquire()
    closing.join()
    assert again.supervisor_pid != supervisor
    assert alive(again.server_pid())


def test_data_survives_a_server_restart(settings, acquire):
    first = acquire()
    publish(first, journal, b"kept")
    first.release()
    assert embedded.down(settings)

    async def tail(lease):
        connection = await connect(lease.target, Settings())
        stored = await connection.last("AGENT_JOURNAL", journal(connection))
        await connection.close()
        return stored.data

    assert asyncio.run(tail(acquire())) == b"kept"


def test_released_lease_finds_the_next_server_of_its_own_folder_only(settings, acquire):
    """A late result of a closed book is stored this way."""
    closed = acquire()
    closed.release()
    embedded.down(settings, force=True)
    reopened = acquire()
    assert closed.target.current == reopened.target
    assert publish(closed, journal, b"late") == (1, 2)
    embedded.down(settings, force=True)
    shutil.rmtree(settings.dir)
    other_book = acquire()
    assert closed.target.current.password != other_book.target.password


def test_another_durability_is_refused_while_the_server_runs(settings, acquire):
    acquire()
    with pytest.raises(ConfigError, match="runs with durability 'process', not 'disk'"):
        acquire(durability="disk")
    assert embedded.status(settings).leases == [os.getpid()]


@pytest.mark.rule("a-power-cut-loses-nothing")
@pytest.mark.parametrize(("durability", "flushes"), [("disk", True), ("process", False)])
def test_durability_disk_flushes_before_each_ack(settings, acquire, durability, flushes):
    acquire(durability=durability)
    assert ("sync_interval: always" in config_of(settings).read_text()) is flushes


@pytest.mark.posix
def test_credentials_are_random_in_a_private_file_and_on_no_command_line(settings, acquire):
    lease = acquire()
    folder = Folder(settings.dir)
    for path in (config_of(settings), *folder.path.glob("*.pem"), *folder.path.glob("supervisor.*")):
        assert stat.S_IMODE(path.stat().st_mode) == 0o600, path
    assert stat.S_IMODE(folder.path.stat().st_mode) == 0o700
    password = lease.target.password
    assert len(password) >= 24
    for pid in pids(lease):
        process = psutil.Process(pid)
        assert password not in str((process.cmdline(), process.environ()))
    assert password not in repr(lease.target)
    assert "127.0.0.1" in lease.target.url


def test_supervisor_gets_no_keys_from_its_starters_environment(settings, acquire, monkeypatch):
    monkeypatch.setenv("SOME_API_KEY", "hush")
    lease = acquire()
    for pid in pids(lease):
        assert "hush" not in str(psutil.Process(pid).environ())


@pytest.mark.posix
def test_a_plain_nats_client_connects_with_the_url_file_also_after_a_restart(settings):
    async def journal_subjects(url):
        async with await nats.connect(url, allow_reconnect=False) as client:
            stream = await client.jetstream().stream_info("AGENT_JOURNAL")
        return stream.config.subjects

    with agentbook.open(settings=settings) as book:
        assert book.url_file == settings.dir / "server.url"
        system.kill(embedded.status(settings).server_pid)
        wait_until(lambda: embedded.status(settings).restarts == 1)

        url = book.url_file.read_text()
        assert url.endswith(embedded.status(settings).url.replace("nats://", "@"))
        assert "journal.*.*" in asyncio.run(journal_subjects(url))
        assert stat.S_IMODE(book.url_file.stat().st_mode) == 0o600
        assert book.core.target.current.password not in Folder(settings.dir).log.read_text()

        with agentbook.open(url) as external, pytest.raises(UsageError, match="external server"):
            _ = external.url_file


def test_server_without_our_credentials_is_refused(settings, acquire):
    lease = acquire()
    from agentbook.base.errors import ServerError
    from agentbook.jetstream.client.messages import Target

    with pytest.raises(ServerError, match="rejects"):
        asyncio.run(connect(Target(lease.target.url), Settings()))


def test_down_is_refused_while_others_use_the_server_unless_forced(settings, acquire):
    assert embedded.down(settings) is False
    lease = acquire()
    supervisor, server = pids(lease)
    with pytest.raises(UsageError, match=rf"{os.getpid()}.*agentbook server down --force"):
        embedded.down(settings)
    assert alive(server)
    assert embedded.down(settings, force=True) is True
    assert not alive(server)
    wait_until(lambda: not alive(supervisor))
    # A lease does not restart the server after `down`.
    time.sleep(0.3)
    assert embedded.status(settings) is None
    assert lease.server_pid() is None


@pytest.mark.posix
def delete_while_served(folder):
    """Delete a folder. Its supervisor may notice before that is done, and the server then removes its own files."""
    shutil.rmtree(folder, ignore_errors=True)
    assert not folder.exists()


def test_deleted_folder_ends_its_supervisor(settings, acquire):
    lease = acquire()
    supervisor, server = pids(lease)
    delete_while_served(settings.dir)
    wait_until(lambda: not alive(supervisor))
    assert not alive(server)


@pytest.mark.posix
def test_deleted_folder_can_be_used_again_at_once(settings, acquire):
    supervisor, server = pids(acquire())
    delete_while_served(settings.dir)
    # The grace outlasts the test, so an unreachable new supervisor would never be replaced by a third.
    again = pids(acquire(server_grace=NEVER))
    assert server not in again
    wait_until(lambda: not alive(supervisor))
    assert not alive(server)
    assert pids(acquire()) == again, "whoever comes later finds it, too"


def test_path_of_a_folder_may_be_long_and_in_any_script(settings, acquire, tmp_path):
    place = tmp_path / ("x" * 80) / "Zoë's 帳簿"
    assert publish(acquire(dir=place), journal, b"kept") == (1, 2)
    assert embedded.down(Settings(dir=place), force=True)


def test_supervisor_ignores_clients_without_the_key(settings, acquire):
    before = pids(lease := acquire())
    port = Contact.find(Folder(settings.dir)).port
    for said in (b'{"op": "down", "force": true, "proof": "guess"}\n', b"[" * 4000 + b"\n", b"x" * 5000, b"1\n"):
        with socket.create_connection(("127.0.0.1", port), DEADLINE) as stranger:
            stranger.sendall(said)
            assert stranger.recv(100) == b""
    assert pids(lease) == before


@pytest.mark.posix
def test_forked_child_does_not_keep_the_lease(settings, acquire):
    lease = acquire()
    supervisor = lease.supervisor_pid
    code = """
import os, sys, time
from pathlib import Path
from agentbook.jetstream.server import embedded as local
from agentbook.base.settings import Settings
lease = local.acquire(Settings(dir=Path(sys.argv[1]), durability="process", server_grace=0.5))
if os.fork():
    print(flush=True)
    os._exit(0)
time.sleep(600)
"""
    with python(code, str(settings.dir), start_new_session=True) as child:
        child.stdout.readline()
        child.wait()
        try:
            wait_until(lambda: embedded.status(settings).leases == [os.getpid()])
        finally:
            os.killpg(child.pid, signal.SIGKILL)
    assert alive(supervisor)


def test_supervisor_imports_no_heavy_modules(tmp_path):
    heavy = "{'nats', 'pydantic', 'asyncio', 'ssl', 'rich', 'typer', 'opentelemetry', 'psutil'}"
    code = f"import sys, agentbook.jetstream.server.supervisor; print(sorted({heavy} & set(sys.modules)))"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "[]\n"


def test_without_a_binary_the_error_says_how_to_get_one(settings, acquire, monkeypatch):
    monkeypatch.setattr("agentbook.jetstream.server.nats_server._NAME", "no-such-server")
    monkeypatch.setenv("PATH", "")
    with raises_reason(ServerError, "server_not_found", match="AGENTBOOK_NATS_SERVER"):
        acquire()


def test_binary_of_the_wheel_and_one_on_path_are_found(monkeypatch, tmp_path):
    from agentbook.jetstream.server import nats_server as server

    beside = server.find_server()
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    assert server.find_server() == beside.resolve()
    monkeypatch.setattr(server, "from_wheel", lambda: None)
    (tmp_path / beside.name).touch(mode=0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert server.find_server() == tmp_path / beside.name
    assert server.server_version(beside).startswith("2.")


def test_short_grace_does_not_stop_the_server_before_the_first_lease(acquire):
    assert acquire(server_grace=0.001).target.url
