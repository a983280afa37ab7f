"""The embedded server, from the side of the processes that use it: take a lease, read its status, take it down.

`acquire` starts the folder's supervisor if there is none. What a lease is, and when the server stops, stands in
supervisor.py.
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
from dataclasses import dataclass, replace
from pathlib import Path
from typing import cast

import agentbook
from agentbook import errors, system
from agentbook.errors import ConfigError, ServerError, UsageError
from agentbook.jetstream.messages import Target
from agentbook.jetstream.server import Folder, end_orphan, explain, find_server
from agentbook.jetstream.supervisor import LOST_RACE
from agentbook.settings import Settings

Answer = dict[str, object]

_START = 75.0
_ANSWER = 10.0
_LOOK = 3.0
_AGAIN = 0.5

# A supervisor outlives the book that started it: it gets what a process needs to run, no keys.
_ENVIRONMENT = (
    "PATH", "HOME", "USER", "LANG", "LC_ALL", "TMPDIR", "VIRTUAL_ENV", "LD_LIBRARY_PATH",
    "SYSTEMROOT", "TEMP", "USERPROFILE", "APPDATA",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Status:
    """An embedded server as its supervisor sees it.

    Attributes:
        server_pid: None while it is being restarted.
        leases: the process ids of its users.
        restarts: how often the supervisor brought the server back.
        since: when the supervisor started, in seconds since the epoch.
        grace: seconds for which it outlives its last user.
        trouble: why the server does not start, empty if it does.
    """

    dir: Path
    url: str
    durability: str
    supervisor_pid: int
    server_pid: int | None
    leases: list[int]
    restarts: int
    since: float
    grace: float
    trouble: str


class Lease:
    """The right to an embedded server. It ends with `release`, or with this process.

    If the supervisor itself is killed, the lease brings a new one up, and tries for as long as that takes. It never
    makes a folder, and joins no other book that has taken the place of its own.

    Attributes:
        supervisor_pid: the process that holds it.
        trouble: why no server runs, and what to do; empty if nothing is known against it.
    """

    def __init__(self, settings: Settings, folder: Folder, held: socket.socket, answer: Answer) -> None:
        self._settings = settings
        self._folder = folder
        self.dir = folder.path
        self._socket = held
        self._released = threading.Event()
        self._take(answer)
        _leases.add(self)
        threading.Thread(target=self._watch, name="agentbook-lease", daemon=True).start()

    def server_pid(self) -> int | None:
        """The server's process id, None while it is being restarted."""
        found = _status(self._folder)
        return found.server_pid if found else None

    def release(self) -> None:
        """Give the lease back. Doing so twice is fine."""
        self._released.set()
        _leases.discard(self)
        _close(self._socket)

    def _take(self, answer: Answer) -> None:
        self.target = replace(_target(answer), lease=self)
        self.trouble = cast("str", answer["trouble"])
        self.supervisor_pid = cast("int", answer["keeper"])

    def _watch(self) -> None:
        while True:
            taken_down = self._listen()
            self._socket.close()
            while not self._released.is_set() and not self._hold_again(start=not taken_down):
                self._released.wait(_AGAIN)
            if self._released.is_set():
                _close(self._socket)
                return

    def _listen(self) -> bool:
        """Take in what the supervisor says, until it has ended. Return whether a person has taken it down."""
        with contextlib.suppress(OSError, ValueError), self._socket.makefile("rb") as lines:
            for answer in map(json.loads, lines):
                if "bye" in answer:
                    self.trouble = f"the server in {self.dir} was stopped by `agentbook down`: `agentbook up` starts it"
                    return True
                self._take(answer)
        return False

    def _hold_again(self, *, start: bool) -> bool:
        folder = self._folder
        try:
            if not folder.state_file.exists():
                raise FileNotFoundError(errno.ENOENT, "")
            self._refuse_another(folder.read_state())
            if start and not folder.locked():
                folder.check()
                _spawn(self._settings, folder)
            if (found := _lease(self._settings, folder)) is not None:
                held, answer = found
                with contextlib.ExitStack() as refused:
                    refused.enter_context(held)
                    self._refuse_another(answer)  # a copy has the original's password until it is first served
                    refused.pop_all()
                self._socket = held
                self._take(answer)
                return True
        except (ServerError, ConfigError) as error:
            self.trouble = str(error)
        except OSError as error:
            self.trouble = explain(folder.path, error)
        return False

    def _refuse_another(self, said: Answer) -> None:
        if said.get("password") != self.target.password:
            self._folder.check()
            raise ServerError(
                f"{self.dir} is not the folder that was opened: bring that one back, or open the book again",
                "store_unavailable",
            )

    def forget(self) -> None:
        """In a forked child: the lease is the parent's, not ours to keep alive."""
        # Not `close`: the watching thread, which no child has, still counts as a user of it.
        with contextlib.suppress(OSError):
            os.close(self._socket.detach())


_leases: weakref.WeakSet[Lease] = weakref.WeakSet()


def _after_fork() -> None:
    for lease in list(_leases):
        lease.forget()


system.after_fork(_after_fork)


def acquire(settings: Settings) -> Lease:
    """Start the folder's server, or join it. Callable from any thread.

    Raises:
        ConfigError: it runs with another durability.
        ServerError: the folder cannot be used; the text says why.
        ServerError: no nats-server is installed.
        ServerError: it does not start for another reason.
    """
    folder = Folder(settings.dir)
    held, answer = _hold(settings, folder)
    if answer["trouble"]:
        held.close()
        raise ServerError(str(answer["trouble"]), "store_unavailable")
    return Lease(settings, folder, held, answer)


def status(settings: Settings) -> Status | None:
    """The server of this folder, or None if none runs."""
    return _status(Folder(settings.dir))


def examine(settings: Settings) -> tuple[Status, Target] | None:
    """The same with the way to the server, which a look does not keep running.

    Raises:
        ServerError: a supervisor has the folder, and does not answer within a few seconds.
    """
    folder = Folder(settings.dir)
    end = time.monotonic() + _LOOK
    while (found := _ask(folder, {"op": "status"}, _LOOK)) is None:
        if not folder.locked():
            return None
        if time.monotonic() > end:
            pid = folder.read_state().get("keeper", "unknown")
            raise ServerError(
                f"process {pid} does not answer: if that lasts, kill it by force. Open books start another"
            )
        time.sleep(0.05)
    return _described(folder, *found), _target(found[1])


def down(settings: Settings, *, force: bool = False) -> bool:
    """Stop the folder's server, and wait until it is gone.

    Args:
        force: also while others use it.

    Returns:
        False if none ran.

    Raises:
        UsageError: others use it.
        ServerError: it does not end.
    """
    folder = Folder(settings.dir)
    end = time.monotonic() + _START
    ran = False
    # One that starts or ends does not answer, but has the folder.
    while (found := _ask(folder, {"op": "down", "force": force})) is None:
        if not (folder.locked() or system.locked(folder.store_lock_file)) or time.monotonic() > end:
            return ran
        ran = True
        if (lock := folder.lock()) is not None:
            try:
                os.close(end_orphan(folder))
            finally:
                os.close(lock)
        time.sleep(0.02)
    held, answer = found
    with held:
        if users := cast("list[int] | None", answer.get("in_use")):
            names = ", ".join(str(pid) for pid in users)
            raise UsageError(
                f"the server in {folder.path} is in use by process {names}: close it there, or stop it all the same "
                "with `agentbook down --force`"
            )
        held.settimeout(_START)
        while held.recv(4096):
            pass
    end = time.monotonic() + _ANSWER
    while folder.locked() and time.monotonic() < end:
        time.sleep(0.01)
    return True


def _lease(settings: Settings, folder: Folder) -> tuple[socket.socket, Answer] | None:
    """A socket that holds a lease, and what the supervisor said; None if none answers."""
    asked: Answer = {
        "op": "lease",
        "pid": os.getpid(),
        "durability": settings.durability,
        "grace": settings.server_grace,
    }
    found = _ask(folder, asked)
    if found is None or "keeper" in found[1]:
        return found
    held, answer = found
    held.close()
    raise ConfigError(
        f"the server in {folder.path} runs with durability {answer.get('durability')!r}, "
        f"not {settings.durability!r}: use the same, or another dir, or take it down first"
    )


def _hold(settings: Settings, folder: Folder) -> tuple[socket.socket, Answer]:
    """The same, with a supervisor that is started if need be."""
    end = time.monotonic() + _START
    prepared = False
    while time.monotonic() < end:
        if (found := _lease(settings, folder)) is not None:
            return found
        if not prepared:
            folder.prepare()
            prepared = True
        if folder.locked():
            # Another is starting it, or it is just ending.
            time.sleep(0.02)
        else:
            _spawn(settings, folder)
    pid = folder.read_state().get("keeper", "unknown")
    raise ServerError(
        f"{folder.path} is in use by another server (supervisor {pid}) that does not answer: "
        "stop it there, or choose another folder with dir=…",
        "store_unavailable",
    )


def _spawn(settings: Settings, folder: Folder) -> None:
    """Start a supervisor and wait until its server listens. Losing the race to another is fine."""
    environment = {name: os.environ[name] for name in _ENVIRONMENT if name in os.environ}
    environment["PYTHONPATH"] = str(Path(agentbook.__file__).parent.parent)
    # -P: nothing in the user's current folder may stand in for a module of ours.
    command = [sys.executable, "-P", "-m", "agentbook.jetstream.supervisor", str(folder.path), str(find_server())]
    try:
        started = subprocess.run(  # noqa: S603 - our own module
            [*command, settings.durability, str(settings.server_grace)],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env=environment,
            timeout=_START,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ServerError(f"the supervisor did not start: {error}") from None
    try:
        outcome = cast("Answer", json.loads(started.stdout))
    except ValueError:
        said = started.stderr.decode("utf-8", "replace").strip().splitlines()
        raise ServerError(f"the supervisor did not start: {said[-1] if said else 'it said nothing'}") from None
    if "error" in outcome and outcome["error"] != LOST_RACE:
        raise ServerError(str(outcome["text"]), cast("errors.ServerReason", outcome["error"]))


def _ask(folder: Folder, asked: Answer, timeout: float = _ANSWER) -> tuple[socket.socket, Answer] | None:
    # The lock first: the port of a killed supervisor may be anybody's by now, and a new copy names the original's.
    if not folder.locked() or "lease_port" not in (state := folder.read_state()):
        return None
    asking = socket.socket()
    try:
        asking.settimeout(timeout)
        asking.connect(("127.0.0.1", state["lease_port"]))
        asking.sendall(json.dumps({**asked, "key": state["key"]}).encode() + b"\n")
        line = b""
        while not line.endswith(b"\n"):
            data = asking.recv(65536)
            if not data:
                break
            line += data
        answer = cast("Answer", json.loads(line))
    except (OSError, ValueError):
        asking.close()
        return None
    # The supervisor proves itself by the server's password, which it was not told.
    if "bye" in answer or ("keeper" in answer and answer.get("password") != state["password"]):
        asking.close()
        return None
    asking.settimeout(None)
    return asking, answer


def _status(folder: Folder) -> Status | None:
    found = _ask(folder, {"op": "status"})
    return None if found is None else _described(folder, *found)


def _described(folder: Folder, asking: socket.socket, answer: Answer) -> Status:
    asking.close()
    return Status(
        dir=folder.path,
        url=_target(answer).url,
        durability=cast("str", answer["durability"]),
        supervisor_pid=cast("int", answer["keeper"]),
        server_pid=cast("int | None", answer["server"]),
        leases=cast("list[int]", answer["leases"]),
        restarts=cast("int", answer["restarts"]),
        since=cast("float", answer["since"]),
        grace=cast("float", answer["grace"]),
        trouble=cast("str", answer["trouble"]),
    )


def _target(answer: Answer) -> Target:
    return Target(
        url=f"nats://{answer['host']}:{answer['port']}",
        user=cast("str", answer["user"]),
        password=cast("str", answer["password"]),
        embedded=True,
    )


def _close(held: socket.socket) -> None:
    with contextlib.suppress(OSError):
        held.shutdown(socket.SHUT_RDWR)
    held.close()
