"""A folder's book is open on one machine at a time. Linux namespaces stand in for the second machine."""

import contextlib
import shutil
import socket
import subprocess
import sys

import psutil
import pytest
from support.processes import alive, wait_until

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded
from agentbook.jetstream.server.folder import Folder

UNSHARE = ["unshare", "--map-root-user", "--uts", "--mount", "--pid", "--mount-proc", "--kill-child"]
PROGRAM = """
import socket, subprocess, sys, tempfile
from agentbook import ServerError, Settings
from agentbook.jetstream.server import embedded
folder, host, locks = sys.argv[1:]
socket.sethostname(host)
if locks == "own":
    for name in ("supervisor.lock", "keeper.lock"):
        subprocess.run(["mount", "--bind", tempfile.mkstemp(dir=".")[1], f"{folder}/{name}"], check=True)
for line in sys.stdin:
    try:
        result = getattr(embedded, line.strip())(Settings(dir=folder, durability="process"))
        print("done", flush=True)
    except ServerError as error:
        print(error, flush=True)
"""


@pytest.fixture
def lease(tmp_path):
    if not shutil.which("unshare") or subprocess.run([*UNSHARE, "true"], check=False).returncode:
        pytest.skip("no Linux namespaces")
    settings = Settings(dir=tmp_path / "book", durability="process")
    lease = embedded.acquire(settings)
    yield lease
    lease.release()
    embedded.down(settings, force=True)


@contextlib.contextmanager
def second_machine(folder, locks, host="second"):
    """Yield a function that calls one of `embedded` there. Leaving kills the machine, with its supervisor."""
    network = ["--net"] if locks == "shared" else []  # or it would reach the first machine's supervisor
    command = [*UNSHARE, *network, sys.executable, "-c", PROGRAM, folder, host, locks]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=folder.parent
    ) as other:

        def call(name):
            print(name, file=other.stdin, flush=True)
            return other.stdout.readline().strip()

        yield call


@pytest.mark.rule("one-machine-at-a-time")
@pytest.mark.parametrize("locks", ["shared", "own"])
def test_second_machine_is_refused_with_the_name_of_the_first(lease, locks):
    server = lease.server_pid()
    with second_machine(lease.dir, locks) as call:
        for name in ("acquire", "examine", "down"):
            assert f"open on another machine ({socket.gethostname()})" in call(name)
    assert lease.server_pid() == server


def test_second_machine_with_the_same_name_is_refused(lease):
    with second_machine(lease.dir, "own", host=socket.gethostname()) as call:
        assert "open on another machine" in call("acquire")


def test_frozen_machine_loses_the_folder_and_gets_it_back_when_the_other_is_killed(lease):
    supervisor, server = psutil.Process(lease.supervisor_pid), lease.server_pid()
    with second_machine(lease.dir, "own") as call:
        supervisor.suspend()
        try:
            assert call("acquire") == "done"
        finally:
            supervisor.resume()
        wait_until(lambda: "another machine (second)" in lease.trouble)
        assert not alive(server)
        assert (lease.dir / "server.url").exists(), "the loser leaves the winner's files alone"
    assert Folder(lease.dir).note_file.exists()
    wait_until(lambda: not lease.trouble)
    assert alive(lease.server_pid())
