"""The supervisor process, which runs one folder's embedded nats-server for all books that open the folder.

The supervisor starts the server, gives clients its address, and restarts it if it dies or hangs. While
the store is missing or unwritable, the supervisor reports the reason to all clients and keeps retrying.

A *lease* is an open loopback connection to the supervisor, on which both sides prove that they know a secret key
(credentials.py). It needs no heartbeat and never expires: the operating system closes the socket when the client
exits, even after SIGKILL.

The server and supervisor exit `server_grace` seconds after the last lease is released, on `agentbook server down`
or SIGTERM, when the folder disappears, or when another machine has taken it over (host_note.py). Except after `down`,
any remaining lease starts a new supervisor.

``python -m agentbook.jetstream.server.supervisor FOLDER BINARY DURABILITY GRACE`` detaches and prints one line of JSON
once the server is listening or has failed. To start quickly, it imports only the standard library and `cryptography`.
"""

from __future__ import annotations

import contextlib
import json
import os
import selectors
import signal
import socket
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from agentbook.base import system
from agentbook.base.errors import ServerError
from agentbook.jetstream.server import copy_detection
from agentbook.jetstream.server.credentials import CONTACT_FILE, Contact
from agentbook.jetstream.server.folder import Folder, explain, json_object, write_private
from agentbook.jetstream.server.host_note import HostNote
from agentbook.jetstream.server.nats_server import NatsServer

_CHECK = 0.2  # Seconds between checks that the store still exists. The server itself does not notice.
# Extra seconds of grace for the first lease, because the starting process may be slow on a busy machine.
_FIRST_LEASE = 5.0
_MAX_BACKOFF_SECONDS = 1.0
_MAX_LINE_BYTES = 4096
_MAX_UNLEASED = 64  # limits connections without a lease, which any local user can open


@dataclass(slots=True)
class _Client:
    """A client connection. `pid` is set once the client holds a lease."""

    socket: socket.socket
    pid: int | None = None
    buffer: bytes = b""


class _Clients:
    """Accepts connections on a loopback port, and passes each line that they send to `answer`.

    A client is disconnected if `answer` raises `ValueError` or `LookupError`.

    Attributes:
        unused_since: When the last lease ended, on the monotonic clock.
    """

    def __init__(self, answer: Callable[[_Client, dict[str, object]], None]) -> None:
        self._answer = answer
        self._by_fd: dict[int, _Client] = {}
        self.unused_since = time.monotonic() + _FIRST_LEASE
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._woken, self._wake = socket.socketpair()
        for sock in (self._listener, self._woken, self._wake):
            sock.setblocking(False)
        # Signals write a byte to this socket, which wakes up the selector.
        signal.set_wakeup_fd(self._wake.fileno(), warn_on_full_buffer=False)
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._selector.register(self._woken, selectors.EVENT_READ)

    def connected(self) -> list[_Client]:
        return list(self._by_fd.values())

    def leases(self) -> list[int]:
        return [client.pid for client in self._by_fd.values() if client.pid is not None]

    def serve(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for connections and requests, and handle those that have arrived."""
        for key, _ in self._selector.select(timeout):
            if key.fileobj is self._listener:
                self._accept()
            elif key.fileobj is self._woken:
                with contextlib.suppress(BlockingIOError):
                    self._woken.recv(4096)
            else:
                self._read(self._by_fd[key.fd])
        unleased = [client for client in self._by_fd.values() if client.pid is None]
        for client in unleased[:-_MAX_UNLEASED]:
            self._drop(client)

    def wake_up(self) -> None:
        """Make `serve` return immediately. Thread-safe."""
        with contextlib.suppress(BlockingIOError):
            self._wake.send(b".")

    def stop_listening(self) -> None:
        self._listener.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            connected, _ = self._listener.accept()
            connected.setblocking(False)
            self._by_fd[connected.fileno()] = _Client(connected)
            self._selector.register(connected, selectors.EVENT_READ)

    def _read(self, client: _Client) -> None:
        try:
            data = client.socket.recv(65536)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data or len(client.buffer) + len(data) > _MAX_LINE_BYTES:
            self._drop(client)
            return
        client.buffer += data
        try:
            while b"\n" in client.buffer:
                line, client.buffer = client.buffer.split(b"\n", 1)
                self._answer(client, json_object(line))
        except (ValueError, LookupError):
            # Not an agentbook client, or an incompatible version.
            self._drop(client)

    def _drop(self, client: _Client) -> None:
        had_lease = client.pid is not None
        self._selector.unregister(client.socket)
        del self._by_fd[client.socket.fileno()]
        client.socket.close()
        if had_lease and not self.leases():
            self.unused_since = time.monotonic()


class Supervisor:
    """Keeps a folder's server running while any client holds a lease."""

    def __init__(self, folder: Folder, lock: int, note: HostNote, binary: str, durability: str, grace: float) -> None:
        self._folder = folder
        self._lock = lock
        self._note = note
        self._binary = binary
        self._durability = durability
        self._grace = grace
        self._started = time.time()
        self._restarts = 0
        self._retry_at: float | None = None
        self._pause = 0.0
        self._trouble = ""
        self._taken_down = False
        self._stopping = False
        self._folder_id = copy_detection.folder_id(folder)
        self._is_foreign = copy_detection.is_foreign(folder)
        self._private = folder.private_folder()
        self._withdraw_contact()  # a killed supervisor may have left one
        self._clients = _Clients(self._answer)
        self._server = NatsServer(binary, folder, self._private, durability, self._clients.wake_up)
        self._contact = Contact.create(folder, os.getpid(), self._clients.port)
        signal.signal(signal.SIGTERM, self._end)
        signal.signal(signal.SIGINT, signal.SIG_IGN)

    def start(self) -> None:
        self._server.start()
        self._save()

    def run(self) -> None:
        """Serve until the grace period after the last lease ends, SIGTERM arrives, or the folder disappears."""
        while not self._stopping:
            self._clients.serve(self._next_timeout())
            if self._server.lost_store():
                self._server.kill()
            if not self._owns_folder():
                return
            self._revive()
            if not self._clients.leases() and time.monotonic() - self._clients.unused_since >= self._grace:
                return

    def close(self) -> None:
        """Stop the server and disconnect all clients. After `down`, tell them not to start a new supervisor."""
        # Close the listener first, so that a new client finds no supervisor and waits for the lock.
        self._withdraw_contact()
        self._clients.stop_listening()
        if self._note.is_lost:
            self._server.kill()  # an orderly stop would write to another server's store
        self._server.stop()
        if self._owns_folder():
            with contextlib.suppress(OSError):  # The secrets are worthless now.
                self._server.remove_secrets()
                if self._private != self._folder.path:
                    self._private.rmdir()
        for client in self._clients.connected():
            if self._taken_down:
                self._send(client, {"bye": True})
            client.socket.close()

    def _owns_folder(self) -> bool:
        return self._folder.owns(self._lock) and not self._note.is_lost

    def _withdraw_contact(self) -> None:
        """Delete the contact file: on Windows, connecting to a closed port takes two seconds."""
        # If the folder was deleted and recreated, it may belong to another supervisor.
        if self._owns_folder():
            for place in self._folder.private_folders():
                with contextlib.suppress(OSError):  # most places have none
                    (place / CONTACT_FILE).unlink()

    def _end(self, *_: object) -> None:
        self._stopping = True

    def _next_timeout(self) -> float:
        now = time.monotonic()
        left = _CHECK
        if self._retry_at is not None:
            left = min(left, self._retry_at - now)
        if not self._clients.leases():
            left = min(left, self._clients.unused_since + self._grace - now)
        return max(0.0, left)

    def _revive(self) -> None:
        if self._server.pid is not None:
            return
        now = time.monotonic()
        if self._retry_at is None:
            if self._server.failure and not self._trouble:
                self._pause = _MAX_BACKOFF_SECONDS
                self._set_trouble(str(self._server.why()))
            self._retry_at = now + self._pause
            self._pause = min(_MAX_BACKOFF_SECONDS, self._pause * 2 + 0.1)
        if now >= self._retry_at:
            self._restart()

    def _restart(self) -> None:
        self._retry_at = None
        try:
            self.start()
        except OSError as error:
            self._server.stop()
            self._set_trouble(explain(self._folder.path, error))
        except ServerError as error:
            self._set_trouble(str(error))
        else:
            self._pause = 0.0
            self._restarts += 1
            self._trouble = ""
            self._announce()

    def _set_trouble(self, trouble: str) -> None:
        if trouble != self._trouble:
            self._trouble = trouble
            self._announce()

    def _announce(self) -> None:
        for client in self._clients.connected():
            if client.pid is not None:
                self._send(client, self._status())

    def _save(self) -> None:
        state = {"keeper": os.getpid(), "server": self._server.pid, "port": self._server.login.port}
        write_private(self._folder.state_file, json.dumps(state))
        self._contact.save(self._private)

    def _answer(self, client: _Client, request: dict[str, object]) -> None:
        if not self._contact.is_from("client", request):
            raise ValueError("wrong key for this folder")
        if not self._owns_folder():
            raise ValueError("the folder was moved, so this supervisor is exiting")
        if self._trouble and request["op"] != "down":
            self._restart()  # The caller may have just fixed the problem.
        if request["op"] == "lease":
            wanted = request["durability"]
            if wanted != self._durability:
                self._send(client, {"durability": self._durability})
                return
            client.pid = cast("int", request["pid"])
            self._grace = cast("float", request["grace"])
        elif request["op"] == "down":
            if self._clients.leases() and not request.get("force"):
                self._send(client, {"in_use": self._clients.leases()})
                return
            self._stopping = True
            self._taken_down = True
        self._send(client, self._status())

    def _status(self) -> dict[str, object]:
        login = self._server.login
        return {
            "keeper": os.getpid(),
            "server": self._server.pid,
            "binary": self._binary,
            "port": login.port,
            "user": login.user,
            "password": login.password,
            "fingerprint": login.fingerprint,
            "folder_id": self._folder_id,
            "is_foreign": self._is_foreign,
            "durability": self._durability,
            "leases": self._clients.leases(),
            "restarts": self._restarts,
            "since": self._started,
            "grace": self._grace,
            "trouble": self._trouble,
        }

    def _send(self, client: _Client, answer: dict[str, object]) -> None:
        answer = {**answer, "proof": self._contact.proof("supervisor")}
        with contextlib.suppress(OSError):
            client.socket.sendall(json.dumps(answer).encode() + b"\n")


def main() -> None:
    path, binary, durability, grace = sys.argv[1:]
    system.detach()
    system.collect_garbage_rarely()
    folder = Folder(Path(path))
    with contextlib.ExitStack() as cleanup:
        try:
            lock = folder.lock()
            if lock is None:
                _report({})  # another supervisor has the folder
                return
            note = HostNote(folder)  # before anything else in the folder is changed
            cleanup.callback(note.remove)
            copy_detection.recognise(folder)
            supervisor = Supervisor(folder, lock, note, binary, durability, float(grace))
            cleanup.callback(supervisor.close)
            supervisor.start()
            _report({})
            supervisor.run()
        except (ServerError, OSError) as error:
            reason = error.reason if isinstance(error, ServerError) else "server_error"
            _report({"error": reason, "text": str(error)})


def _report(outcome: dict[str, object]) -> None:
    with contextlib.suppress(OSError):
        os.write(1, json.dumps(outcome).encode() + b"\n")
    nowhere = os.open(os.devnull, os.O_RDWR)
    for descriptor in (0, 1, 2):
        os.dup2(nowhere, descriptor)


if __name__ == "__main__":
    main()
