"""The client side of the embedded server: acquire a lease, read the server's status, or stop it.

`acquire` starts the folder's supervisor if necessary. supervisor.py explains leases and when the server stops.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import socket
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Generator
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from agentbook.base import system
from agentbook.base.errors import ConfigError, ServerError, UsageError
from agentbook.base.settings import Settings
from agentbook.jetstream.client.messages import Target
from agentbook.jetstream.server.copy_detection import folder_id
from agentbook.jetstream.server.credentials import Contact
from agentbook.jetstream.server.folder import Folder, explain, json_object
from agentbook.jetstream.server.host_note import names_other_host, other_host_error, refuse_other_host
from agentbook.jetstream.server.nats_server import end_orphan, find_server

Answer = dict[str, Any]

_START_SECONDS = 75.0
_REPLY_SECONDS = 10.0
_STATUS_SECONDS = 3.0
_RETRY_SECONDS = 0.5
_MAX_ANSWER_BYTES = 1024 * 1024

# A supervisor outlives the book that started it, so it inherits only these variables and no API keys.
_ENVIRONMENT = (
    "PATH",
    "HOME",
    "USER",
    "LANG",
    "LC_ALL",
    "TMPDIR",
    "VIRTUAL_ENV",
    "LD_LIBRARY_PATH",
    "SYSTEMROOT",
    "TEMP",
    "USERPROFILE",
    "APPDATA",
)


@dataclass(frozen=True, slots=True)
class Status:
    """The state of an embedded server, as reported by its supervisor.

    Attributes:
        binary: The server's program. None if the supervisor is of version 0.1.0, which does not report it.
        server_pid: None while the server is restarting.
        leases: The ids of the processes that hold a lease.
        restarts: The number of times the supervisor has restarted the server.
        since: The supervisor's start time, in seconds since the epoch.
        grace: Seconds that the server keeps running after the last lease is released.
        trouble: The reason why the server cannot start, or an empty string.
    """

    dir: Path
    url: str
    durability: str
    binary: str | None
    supervisor_pid: int
    server_pid: int | None
    leases: list[int]
    restarts: int
    since: float
    grace: float
    trouble: str


class Lease:
    """Keeps an embedded server running until `release` is called or this process exits.

    If the supervisor is killed, the lease starts a new one, retrying indefinitely. It never recreates the folder, and
    never attaches to a different book that has appeared at the same path. While the server is down, `trouble` holds the
    reason. `target` changes with each start of the server.
    """

    def __init__(self, settings: Settings, folder: Folder, held: socket.socket, answer: Answer) -> None:
        self._settings = settings
        self._folder = folder
        self.dir = folder.path
        self._socket = held
        self._released = threading.Event()
        self._update(answer)
        _leases.add(self)
        threading.Thread(target=self._watch, name="agentbook-lease", daemon=True).start()

    def locate(self) -> Target:
        """Return the latest target. After `release`, ask the supervisor: a closed book may still store a result."""
        if not self._released.is_set():
            return self.target
        with contextlib.suppress(ServerError):
            found = examine(self._settings.replace(dir=self.dir))
            if found is not None and found[1].folder_id == self.target.folder_id:
                return found[1]
        return self.target

    def server_pid(self) -> int | None:
        found = _status(self._folder)
        return found.server_pid if found else None

    def release(self) -> None:
        self._released.set()
        _leases.discard(self)
        _close(self._socket)

    def _update(self, answer: Answer) -> None:
        self.target = replace(_target(answer), lease=self)
        self.trouble = answer["trouble"]
        self.supervisor_pid = answer["keeper"]

    def _watch(self) -> None:
        while True:
            taken_down = self._listen()
            self._socket.close()
            while not self._released.is_set() and not self._reacquire(start=not taken_down):
                self._released.wait(_RETRY_SECONDS)
            if self._released.is_set():
                _close(self._socket)
                return

    def _listen(self) -> bool:
        """Apply status updates until the supervisor exits. Return True if `agentbook server down` stopped it."""
        with contextlib.suppress(OSError, ValueError), self._socket.makefile("rb") as lines:
            for answer in map(json.loads, lines):
                if "bye" in answer:
                    self.trouble = (
                        f"the server in {self.dir} was stopped by `agentbook server down`: run `agentbook server up`"
                    )
                    return True
                self._update(answer)
        return False

    def _reacquire(self, *, start: bool) -> bool:
        folder = self._folder
        try:
            if not folder.holds_book():
                raise FileNotFoundError(errno.ENOENT, "")
            self._check_same_folder(folder_id(folder))
            refuse_other_host(folder)
            if start and not folder.locked():
                folder.check()
                _spawn(self._settings, folder)
            found = _lease(self._settings, folder)
            if found is not None:
                held, answer = found
                with contextlib.ExitStack() as refused:
                    refused.enter_context(held)
                    self._check_same_folder(answer["folder_id"])  # a copy has the same id until its first start
                    refused.pop_all()
                self._socket = held
                self._update(answer)
                return True
        except (ServerError, ConfigError) as error:
            self.trouble = str(error)
        except OSError as error:
            self.trouble = explain(folder.path, error)
        return False

    def _check_same_folder(self, found_id: str) -> None:
        if found_id != self.target.folder_id:
            self._folder.check()
            raise ServerError(
                f"{self.dir} was replaced after the book was opened: restore the original folder, or open the book "
                "again",
                "store_unavailable",
            )

    def forget(self) -> None:
        """Drop the lease in a forked child, which must not keep its parent's lease alive."""
        # `close` would be deferred: the parent's watcher thread still holds a reference to the socket.
        with contextlib.suppress(OSError):
            os.close(self._socket.detach())


_leases: weakref.WeakSet[Lease] = weakref.WeakSet()


def _after_fork() -> None:
    for lease in list(_leases):
        lease.forget()


system.after_fork(_after_fork)


def acquire(settings: Settings) -> Lease:
    """Acquire a lease on the folder's server, starting the server if necessary. Thread-safe.

    Raises:
        ConfigError: The server is already running with a different durability or program.
        ServerError: The folder is unusable or is open on another machine, or nats-server is missing or fails to start.
    """
    folder = Folder(settings.dir)
    chosen = settings.nats_server and find_server(settings.nats_server)
    held, answer = _hold(settings, folder)
    running = answer.get("binary", "another program")
    if chosen and chosen.resolve() != Path(running).resolve():
        held.close()
        raise ConfigError(f"The server in {folder.path} is {running}, not {chosen}. Run `agentbook server down` first.")
    if answer["trouble"]:
        held.close()
        raise ServerError(str(answer["trouble"]), "store_unavailable")
    return Lease(settings, folder, held, answer)


def status(settings: Settings) -> Status | None:
    return _status(Folder(settings.dir))


def examine(settings: Settings) -> tuple[Status, Target] | None:
    """Return the server's status and address without acquiring a lease, or None if it is not running.

    Raises `ServerError` if a supervisor has locked the folder but does not respond within a few seconds.
    """
    folder = Folder(settings.dir)
    end = time.monotonic() + _STATUS_SECONDS
    while True:
        found = _request(folder, {"op": "status"}, _STATUS_SECONDS)
        if found is not None:
            sock, answer = found
            return _to_status(folder, sock, answer), _target(answer)
        refuse_other_host(folder)
        if not folder.locked():
            return None
        if time.monotonic() > end:
            if names_other_host(folder):
                raise other_host_error(folder)
            raise ServerError(
                f"Supervisor process {_supervisor_pid(folder)} is not responding. If this persists, kill it by force; "
                "open books will start a new one."
            )
        time.sleep(0.05)


def down(settings: Settings, *, force: bool = False) -> bool:
    """Stop the folder's server and wait for it to exit. Return False if it was not running.

    Raises:
        UsageError: Processes still hold leases, and `force` is not set.
        ServerError: The server does not exit.
    """
    folder = Folder(settings.dir)
    end = time.monotonic() + _START_SECONDS
    ran = False
    # A supervisor that is starting or stopping holds the lock but does not respond.
    while True:
        found = _request(folder, {"op": "down", "force": force})
        if found is not None:
            break
        refuse_other_host(folder)
        if not (folder.locked() or system.locked(folder.store_lock_file)) or time.monotonic() > end:
            return ran
        ran = True
        lock = folder.lock()
        if lock is not None:
            try:
                os.close(end_orphan(folder))
            finally:
                os.close(lock)
        time.sleep(0.02)
    held, answer = found
    with held:
        users = answer.get("in_use")
        if users:
            names = ", ".join(str(pid) for pid in users)
            raise UsageError(
                f"The server in {folder.path} is in use by process {names}. Close the book there, or run `agentbook "
                "server down --force`."
            )
        held.settimeout(_START_SECONDS)
        while held.recv(4096):
            pass
    end = time.monotonic() + _REPLY_SECONDS
    while folder.locked() and time.monotonic() < end:
        time.sleep(0.01)
    return True


@contextlib.contextmanager
def one_sync(settings: Settings) -> Generator[Settings]:
    """Yield the settings of a server that does not sync each write, and sync its whole store afterwards.

    nats-server syncs each message of a stream that it restores, and gives up if a megabyte takes five seconds.
    A server that is in use by a book of another namespace stays as it is.
    """
    running = status(settings)
    if settings.durability == "process" or (running is not None and running.leases):
        yield settings
        return
    down(settings)
    try:
        yield settings.replace(durability="process", server_grace=1.0)  # so that it does not outlive a killed caller
    finally:
        down(settings)
    for path in Folder(settings.dir).store.rglob("*"):
        system.sync(path)


def _lease(settings: Settings, folder: Folder) -> tuple[socket.socket, Answer] | None:
    """Request a lease. Return its socket and the supervisor's status, or None if no supervisor responds."""
    request: Answer = {
        "op": "lease",
        "pid": os.getpid(),
        "durability": settings.durability,
        "grace": settings.server_grace,
    }
    found = _request(folder, request)
    if found is None:
        return None
    held, answer = found
    if "keeper" in answer:
        return held, answer
    held.close()
    raise ConfigError(
        f"The server in {folder.path} runs with durability {answer.get('durability')!r}, not {settings.durability!r}. "
        f"Set AGENTBOOK_DURABILITY={answer.get('durability')}, or run `agentbook server down` first."
    )


def _hold(settings: Settings, folder: Folder) -> tuple[socket.socket, Answer]:
    """Request a lease on the server, starting a supervisor if none is running."""
    end = time.monotonic() + _START_SECONDS
    prepared = False
    while time.monotonic() < end:
        found = _lease(settings, folder)
        if found is not None:
            return found
        if not prepared:
            folder.prepare()
            folder.check()
            prepared = True
        if folder.locked():
            refuse_other_host(folder)
            time.sleep(0.02)  # a supervisor is starting or stopping
        else:
            _spawn(settings, folder)
    if names_other_host(folder):  # that machine is frozen, and the disk keeps its lock
        raise other_host_error(folder)
    raise ServerError(
        f"{folder.path} is in use by another server (supervisor {_supervisor_pid(folder)}) that is not responding: "
        "stop that process",
        "store_unavailable",
    )


def _supervisor_pid(folder: Folder) -> str:
    contact = Contact.find(folder)
    return str(contact.pid) if contact else "unknown"


def _spawn(settings: Settings, folder: Folder) -> None:
    """Start a supervisor and wait until its server listens. Losing the race to another supervisor is not an error."""
    environment = {name: os.environ[name] for name in _ENVIRONMENT if name in os.environ}
    environment["PYTHONPATH"] = os.pathsep.join(_import_folders())
    # -P keeps files in the user's working directory from shadowing imported modules.
    command = [
        sys.executable,
        "-P",
        "-m",
        "agentbook.jetstream.server.supervisor",
        str(folder.path),
        str(find_server(settings.nats_server)),
    ]
    try:
        started = system.run_apart(
            [*command, settings.durability, str(settings.server_grace)], env=environment, timeout=_START_SECONDS
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ServerError(f"The supervisor failed to start: {error}") from None
    try:
        outcome = json.loads(started.stdout)
    except ValueError:
        output = started.stderr.decode("utf-8", "replace").strip().splitlines()
        last_line = output[-1] if output else "no output"
        raise ServerError(f"The supervisor failed to start: {last_line}") from None
    if "error" in outcome:
        raise ServerError(str(outcome["text"]), outcome["error"])


def _import_folders() -> list[str]:
    """Return the folders from which this process imports the packages that a supervisor needs."""
    specs = [find_spec(name) for name in ("agentbook", "cryptography")]
    return [str(Path(spec.origin).parent.parent) for spec in specs if spec and spec.origin]


def _request(folder: Folder, request: Answer, timeout: float = _REPLY_SECONDS) -> tuple[socket.socket, Answer] | None:
    """Send a request to the folder's supervisor. Return None unless it answers and proves who it is."""
    folder.check_owner()
    contact = Contact.find(folder) if folder.locked() else None
    if contact is None:
        return None
    sock = socket.socket()
    try:
        sock.settimeout(timeout)
        sock.connect(("127.0.0.1", contact.port))
        sock.sendall(json.dumps({**request, "proof": contact.proof("client")}).encode() + b"\n")
        answer = _read_answer(sock)
    except OSError:
        answer = {}
    if "bye" in answer or not contact.is_from("supervisor", answer):
        sock.close()
        return None
    sock.settimeout(None)
    return sock, answer


def _read_answer(sock: socket.socket) -> Answer:
    """Read whole lines, and parse the last: a newer status may follow the answer immediately."""
    received = b""
    while not received.endswith(b"\n") and len(received) < _MAX_ANSWER_BYTES:
        data = sock.recv(65536)
        if not data:
            break
        received += data
    return json_object(received.rstrip().rpartition(b"\n")[2])


def _status(folder: Folder) -> Status | None:
    found = _request(folder, {"op": "status"})
    return None if found is None else _to_status(folder, *found)


def _to_status(folder: Folder, sock: socket.socket, answer: Answer) -> Status:
    sock.close()
    return Status(
        dir=folder.path,
        url=_target(answer).url,
        durability=answer["durability"],
        binary=answer.get("binary"),
        supervisor_pid=answer["keeper"],
        server_pid=answer["server"],
        leases=answer["leases"],
        restarts=answer["restarts"],
        since=answer["since"],
        grace=answer["grace"],
        trouble=answer["trouble"],
    )


def _target(answer: Answer) -> Target:
    return Target(
        f"nats://127.0.0.1:{answer['port']}",
        answer["user"],
        answer["password"],
        embedded=True,
        fingerprint=answer["fingerprint"],
        folder_id=answer["folder_id"],
        is_foreign=answer.get("is_foreign", False),
    )


def _close(held: socket.socket) -> None:
    with contextlib.suppress(OSError):
        held.shutdown(socket.SHUT_RDWR)
    held.close()
