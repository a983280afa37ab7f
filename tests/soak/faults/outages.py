"""Real outages of a book's disk, server, network and clock, for the soaks `outages` and `chaos`. Linux only.

Each is a context manager: it lasts as long as its block.
"""

from __future__ import annotations

import errno
import fcntl
import functools
import os
import shutil
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from support.clock_jumps import set_clock
from support.links import Link
from support.processes import alive, wait_until

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded

NO_ROOT = "no root that may mount a file system image in a namespace of its own"

# The shell is process 1 there, and collects the orphans.
_UNSHARE = ("unshare", "--mount", "--net", "--pid", "--mount-proc", "--kill-child", "sh", "-c", '"$@"; exit $?', "sh")
_ISOLATED = "OUTAGES_ISOLATED"
_SIOCSIFFLAGS, _IFF_UP = 0x8914, 1
_EXT4_IOC_SHUTDOWN = 0x8004587D


@functools.cache
def can_isolate() -> bool:
    """Whether this process may make namespaces, and mount an image in them."""
    if sys.platform != "linux" or os.geteuid() or not all(map(shutil.which, ("unshare", "mkfs.ext4", "chattr"))):
        return False
    with tempfile.TemporaryDirectory() as folder:
        trial = [*_UNSHARE, "sh", "-c", "mkfs.ext4 -q image 8M && mount -o loop image ."]
        return subprocess.run(trial, cwd=folder, capture_output=True).returncode == 0


def isolated(command: list[str]) -> list[str]:
    """The command with mounts, ports and processes of its own, where that is possible: none of them outlives it."""
    return [*_UNSHARE, "env", f"{_ISOLATED}=1", *command] if can_isolate() else command


def is_isolated() -> bool:
    return _ISOLATED in os.environ


def switch_loopback_on() -> None:
    """The first thing for an `isolated` process to do: its network begins without."""
    if is_isolated():
        with socket.socket() as any_socket:
            fcntl.ioctl(any_socket, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))


def say_disk_skipped() -> None:
    """Say that the outages of the disk are left out; or fail, if `AGENTBOOK_REQUIRE` names root."""
    if "root" in os.environ.get("AGENTBOOK_REQUIRE", "").replace(",", " ").split():
        sys.exit(f"AGENTBOOK_REQUIRE names 'root', yet: {NO_ROOT}")
    print(f"SKIPPED {', '.join(OF_THE_DISK)}: {NO_ROOT}", flush=True)


def _run(*command: object) -> None:
    subprocess.run([str(word) for word in command], check=True, stdout=subprocess.DEVNULL)


def _signal(pid: int, sent: int) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, sent)


def kill(pid: int) -> None:
    _signal(pid, signal.SIGKILL)
    wait_until(lambda: not alive(pid))


@contextmanager
def stopped(*pids: int, gap: float = 0.0):
    """The processes stand still, and are woken in this order, `gap` seconds apart."""
    for pid in pids:
        _signal(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            time.sleep(gap)
            _signal(pid, signal.SIGCONT)


class Disk:
    """An ext4 file system in a sparse image. Not tmpfs, where a file that is open stays writable whatever is done."""

    def __init__(self, place: Path) -> None:
        self._place = place
        self._image = place.with_suffix(".img")
        _run("mkfs.ext4", "-q", "-m0", "-b4096", "-Elazy_journal_init", self._image, "1G")
        self._mount()

    def _mount(self) -> None:
        _run("mount", "-o", "loop,nobarrier,noinit_itable", self._image, self._place)

    @contextmanager
    def full(self):
        """Not one block is free."""
        with tempfile.TemporaryFile(dir=self._place) as ballast:
            more = 2**30
            while more >= 4096:
                try:
                    os.posix_fallocate(ballast.fileno(), ballast.seek(0, os.SEEK_END), more)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    more //= 8
            yield

    @contextmanager
    def read_only(self):
        """Every write is refused, to root and to open files too."""
        # Unchecked: sockets have no such flag, and files come and go.
        subprocess.run(["chattr", "-R", "+i", self._place], capture_output=True)
        assert not os.access(self._place, os.W_OK)
        try:
            yield
        finally:
            subprocess.run(["chattr", "-R", "-i", self._place], capture_output=True)

    @contextmanager
    def unplugged(self):
        """Open files fail and paths lead nowhere. Then all is back, on another device."""
        root = os.open(self._place, os.O_RDONLY)
        fcntl.ioctl(root, _EXT4_IOC_SHUTDOWN, struct.pack("I", 0))
        os.close(root)
        _run("umount", "--lazy", self._place)
        # A new image: the old one is in use for as long as a process has one of its files open.
        _run("cp", "--sparse=always", self._image, self._image.with_suffix(".new"))
        self._image.with_suffix(".new").replace(self._image)
        try:
            yield
            made = [str(path) for path in self._place.rglob("jetstream")]
        finally:
            self._mount()
        assert not made, f"an empty store was made while the disk was away: {made}"


class RemoteLink(Link):
    """The network between another machine and the embedded server.

    It hides that the embedded server has a new port and password after each restart, as a remote server would not.

    Attributes:
        url: the server as that machine knows it.
    """

    def __init__(self, target) -> None:
        self._target = target
        super().__init__(lambda: int(target.current.url.rpartition(":")[2]))
        self.url = f"nats://{target.user}:{target.password}@127.0.0.1:{self.port}"

    def rewrite(self, data: bytes) -> bytes:
        if data.startswith(b"CONNECT "):
            return data.replace(self._target.password.encode(), self._target.current.password.encode())
        return data


class Site(ExitStack):
    """A book's folder and its embedded server; on a disk of its own, if this process is `isolated`."""

    def __init__(self, folder: Path, settings: Settings) -> None:
        super().__init__()
        self.folder = folder
        self.settings = settings.replace(dir=folder / "disk" / "book")
        (folder / "disk").mkdir()
        if is_isolated():
            self.disk = Disk(folder / "disk")
        self.callback(embedded.down, self.settings, force=True)
        self.callback(self._keep_log)

    def _keep_log(self) -> None:
        for log in self.settings.dir.glob("*.log"):
            shutil.copy(log, self.folder)

    @functools.cached_property
    def link(self) -> RemoteLink:
        """The way from other machines. Their processes hold no lease, so this one does from now on."""
        lease = embedded.acquire(self.settings)
        self.callback(lease.release)
        link = RemoteLink(lease.target)
        self.callback(link.close)
        return link

    def pids(self) -> dict[str, int]:
        """Of the ``supervisor`` and the ``server``, once both run."""
        end = time.monotonic() + 180
        while (status := embedded.status(self.settings)) is None or status.server_pid is None:
            assert time.monotonic() < end, f"the server does not come back: {status}"
            time.sleep(0.2)
        return {"supervisor": status.supervisor_pid, "server": status.server_pid}

    @contextmanager
    def server_gone(self):
        """The server is killed, and nobody starts it."""
        pids = self.pids()
        with stopped(pids["supervisor"]):
            kill(pids["server"])
            yield

    def suffer(self, outage: str, seconds: float, *, kill_supervisor: bool = False, begun=lambda: None) -> None:
        """Go through one of the `OUTAGES`; the supervisor is killed in the middle of it."""
        supervisor = self.pids()["supervisor"]
        with OUTAGES[outage](self):
            begun()
            time.sleep(seconds / 2)
            if kill_supervisor:
                kill(supervisor)
            time.sleep(seconds / 2)


OUTAGES = {
    "disk-full": lambda site: site.disk.full(),
    "disk-read-only": lambda site: site.disk.read_only(),
    "disk-gone": lambda site: site.disk.unplugged(),
    "server-gone": Site.server_gone,
    "network-cut": lambda site: site.link.cut(),
    "network-silent": lambda site: site.link.silent(),
}
OF_THE_DISK = ("disk-full", "disk-read-only", "disk-gone")
"""The outages that need root."""


def damage(file: Path, *, cut: bool) -> None:
    """Cut a third off a file, or flip its first three bytes."""
    data = file.read_bytes()
    file.write_bytes(data[: len(data) * 2 // 3] if cut else bytes(byte ^ 0xFF for byte in data[:3]) + data[3:])


@contextmanager
def clocks_off(*pids: int, seconds: int):
    """The wall clocks of the processes are so far ahead."""

    def set_all(ahead: int) -> None:
        for pid in pids:
            try:
                set_clock(pid, ahead)
            except (OSError, ValueError, AssertionError):
                if alive(pid):
                    raise

    set_all(seconds)
    try:
        yield
    finally:
        set_all(0)
