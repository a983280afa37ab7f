"""The supervisor: the process that runs the embedded nats-server of one folder, for every book that is opened there.

**What it does.** It starts the server and hands out its address. It restarts a server that died or hangs, on the same
port. While the store is gone or cannot be written to, none runs: it tells each lease why, and starts one when it can.

**A lease** is the right of a process to the server: an open connection to the supervisor, on loopback, made with a key
that only the folder's user can read. It needs no heartbeat and never expires. The system closes the socket when its
process ends, so a process that is killed gives its lease back by dying. (The heartbeat of a worker is another matter:
`Delivery.in_progress` in reading.py.)

**The server stops** when the last lease has been gone for the grace (the setting `server_grace`), on `agentbook down`
or SIGTERM, and when the folder is gone. The supervisor ends with it. Except after `down`, the leases start another.

``python -m agentbook.jetstream.supervisor FOLDER BINARY DURABILITY GRACE`` detaches itself and prints one line of JSON
when the server listens, or why it does not. Only the standard library is imported here, so that this takes a tenth of
a second.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import selectors
import signal
import socket
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from agentbook import system
from agentbook.errors import ServerError
from agentbook.jetstream import identity
from agentbook.jetstream.server import Folder, NatsServer, explain

LOST_RACE = "another supervisor has the folder"

_CHECK = 0.2
"""Seconds after which it looks, at the latest, whether the store is still there. A server does not notice."""

_FIRST_LEASE = 5.0
"""Seconds that the process that started it has for its lease, in addition to the grace: a busy machine is slow."""

_LONGEST_PAUSE = 1.0
"""Seconds between two tries to start a server that does not stay."""

_TRIES_ON_PORT = 8
"""Tries after which the server gets another port, since another program may have taken its own."""

_LONGEST_LINE = 4096
_MOST_STRANGERS = 64
"""Connections without a lease that are kept: each user of the machine can make them."""


@dataclass(slots=True)
class _Client:
    """One connection to the socket: it holds a lease once it has asked for one."""

    socket: socket.socket
    pid: int | None = None
    buffer: bytes = b""


class Supervisor:
    """Runs one server, and hands out leases on it, until the last lease is gone."""

    def __init__(self, folder: Folder, lock: int, binary: str, durability: str, grace: float) -> None:
        self._folder = folder
        self._lock = lock
        self._durability = durability
        self._grace = grace
        self._began = time.time()
        self._restarts = 0
        self._clients: dict[int, _Client] = {}
        self._unused_since = time.monotonic() + _FIRST_LEASE
        self._retry_at: float | None = None
        self._pause = 0.0
        self._failures = 0
        self._trouble = ""
        self._taken_down = False
        self._stopping = False
        self._withdraw_port()  # that of a supervisor that was killed
        self._server = NatsServer(binary, folder, durability, self._wake_up)
        self._selector = selectors.DefaultSelector()
        self._key = secrets.token_urlsafe(24)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._woken, self._wake = socket.socketpair()
        for each in (self._listener, self._woken, self._wake):
            each.setblocking(False)
        # Each signal writes a byte here, so that waiting for clients notices it.
        signal.set_wakeup_fd(self._wake.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGTERM, self._end)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._selector.register(self._woken, selectors.EVENT_READ)

    def start(self) -> None:
        self._server.start()
        self._save()

    def run(self) -> None:
        """Serve until the last lease has been gone for the grace, or SIGTERM, or the folder vanishes."""
        while not self._stopping:
            for key, _ in self._selector.select(self._next_look()):
                if key.fileobj is self._listener:
                    self._accept()
                elif key.fileobj is self._woken:
                    with contextlib.suppress(BlockingIOError):
                        self._woken.recv(4096)
                else:
                    self._read(self._clients[key.fd])
            for stranger in [client for client in self._clients.values() if client.pid is None][:-_MOST_STRANGERS]:
                self._drop(stranger)
            if self._server.lost_store():
                self._server.kill()
            if not self._folder.owns(self._lock):
                return
            self._revive()
            if not self._leases() and time.monotonic() - self._unused_since >= self._grace:
                return

    def close(self) -> None:
        """End the server, and leave nothing behind. After `down`, tell the leases not to start another."""
        # Closed first: a process that comes now finds nobody, and waits for the lock.
        self._withdraw_port()
        self._listener.close()
        self._server.stop()
        for client in list(self._clients.values()):
            if self._taken_down:
                self._send(client, {"bye": True})
            client.socket.close()

    def _withdraw_port(self) -> None:
        """Keep clients from a port that is closed: Windows tries one for two seconds."""
        state = self._folder.read_state()
        # If the folder was deleted, another supervisor may have it by now.
        if state.pop("lease_port", None) and self._folder.owns(self._lock):
            with contextlib.suppress(OSError):  # Then they try it.
                self._folder.write_state(state)

    def _wake_up(self) -> None:
        """Have `run` look at the server now. Callable from any thread."""
        with contextlib.suppress(BlockingIOError):
            self._wake.send(b".")

    def _end(self, *_: object) -> None:
        self._stopping = True

    def _leases(self) -> list[int]:
        return [client.pid for client in self._clients.values() if client.pid is not None]

    def _next_look(self) -> float:
        now = time.monotonic()
        left = _CHECK
        if self._retry_at is not None:
            left = min(left, self._retry_at - now)
        if not self._leases():
            left = min(left, self._unused_since + self._grace - now)
        return max(0.0, left)

    def _revive(self) -> None:
        """Bring a dead server back: at once the first time, with back-off if it does not stay."""
        if self._server.pid is not None:
            return
        now = time.monotonic()
        if self._retry_at is None:
            if self._server.failure and not self._trouble:
                self._pause = _LONGEST_PAUSE
                self._tell(str(self._server.why()))
            self._retry_at = now + self._pause
            self._pause = min(_LONGEST_PAUSE, self._pause * 2 + 0.1)
        if now >= self._retry_at:
            self._restart()

    def _restart(self) -> None:
        self._retry_at = None
        try:
            self.start()
        except OSError as error:
            self._server.stop()
            self._tell(explain(self._folder.path, error))
        except ServerError as error:
            self._tell(str(error))
            if error.reason == "store_unavailable":
                return
            self._failures += 1
            if self._failures % _TRIES_ON_PORT == 0:
                self._server.move()
        else:
            self._pause, self._failures = 0.0, 0
            self._restarts += 1
            self._tell("")

    def _tell(self, trouble: str) -> None:
        if trouble != self._trouble:
            self._trouble = trouble
            for client in self._clients.values():
                if client.pid is not None:
                    self._send(client, self._status())

    def _save(self) -> None:
        self._folder.write_state(
            {
                "keeper": os.getpid(),
                "server": self._server.pid,
                "lease_port": self._listener.getsockname()[1],
                "key": self._key,
                "port": self._server.login.port,
                "password": self._server.login.password,
                "durability": self._durability,
            }
        )

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            connected, _ = self._listener.accept()
            connected.setblocking(False)
            self._clients[connected.fileno()] = _Client(connected)
            self._selector.register(connected, selectors.EVENT_READ)

    def _read(self, client: _Client) -> None:
        try:
            data = client.socket.recv(65536)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data or len(client.buffer) + len(data) > _LONGEST_LINE:
            self._drop(client)
            return
        client.buffer += data
        try:
            while b"\n" in client.buffer:
                line, client.buffer = client.buffer.split(b"\n", 1)
                self._answer(client, cast("dict[str, object]", json.loads(line)))
        except (ValueError, LookupError, TypeError, RecursionError):
            # Not a client of ours, or of another version.
            self._drop(client)

    def _drop(self, client: _Client) -> None:
        had = client.pid is not None
        self._selector.unregister(client.socket)
        del self._clients[client.socket.fileno()]
        client.socket.close()
        if had and not self._leases():
            self._unused_since = time.monotonic()

    def _answer(self, client: _Client, asked: dict[str, object]) -> None:
        if not secrets.compare_digest(str(asked["key"]), self._key):
            raise ValueError("not the key of this folder")
        if not self._folder.owns(self._lock):
            raise ValueError("the folder was moved: this supervisor ends, and the next one serves it where it is")
        if self._trouble and asked["op"] != "down":
            self._restart()  # Whoever asks may have mended it just now.
        if asked["op"] == "lease":
            wanted = asked["durability"]
            if wanted != self._durability:
                self._send(client, {"durability": self._durability})
                return
            client.pid = cast("int", asked["pid"])
            self._grace = cast("float", asked["grace"])
        elif asked["op"] == "down":
            if self._leases() and not asked.get("force"):
                self._send(client, {"in_use": self._leases()})
                return
            self._stopping = self._taken_down = True
        self._send(client, self._status())

    def _status(self) -> dict[str, object]:
        login = self._server.login
        return {
            "keeper": os.getpid(),
            "server": self._server.pid,
            "host": "127.0.0.1",
            "port": login.port,
            "user": login.user,
            "password": login.password,
            "durability": self._durability,
            "leases": self._leases(),
            "restarts": self._restarts,
            "since": self._began,
            "grace": self._grace,
            "trouble": self._trouble,
        }

    def _send(self, client: _Client, answer: dict[str, object]) -> None:
        with contextlib.suppress(OSError):
            client.socket.sendall(json.dumps(answer).encode() + b"\n")


def main() -> None:
    path, binary, durability, grace = sys.argv[1:]
    system.detach()
    system.collect_garbage_rarely()
    folder = Folder(Path(path))
    try:
        if (lock := identity.take(folder)) is None:
            _report({"error": LOST_RACE, "text": ""})
            return
        supervisor = Supervisor(folder, lock, binary, durability, float(grace))
    except (ServerError, OSError) as error:
        _report({"error": error.reason if isinstance(error, ServerError) else "server_error", "text": str(error)})
        return
    try:
        supervisor.start()
        _report({})
        supervisor.run()
    except (ServerError, OSError) as error:
        _report({"error": error.reason if isinstance(error, ServerError) else "server_error", "text": str(error)})
    finally:
        supervisor.close()


def _report(outcome: dict[str, object]) -> None:
    with contextlib.suppress(OSError):
        os.write(1, json.dumps(outcome).encode() + b"\n")
    nowhere = os.open(os.devnull, os.O_RDWR)
    for descriptor in (0, 1, 2):
        os.dup2(nowhere, descriptor)


if __name__ == "__main__":
    main()
