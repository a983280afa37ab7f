"""Keeps a folder's book open on one machine at a time (internals/storage.md, One machine at a time).

On a network disk, a file lock may hold only on the machine that took it. So a supervisor also keeps a note in the
folder, and changes it twice a second. A note that changes belongs to a live supervisor. One that stays the same was
left by a killed supervisor, or came with a copy. No clocks are compared. The supervisor imports this module, so it may
use only the standard library.
"""

from __future__ import annotations

import contextlib
import json
import secrets
import socket
import threading
import time

from agentbook.base import system
from agentbook.base.errors import ServerError
from agentbook.jetstream.server.copy_detection import printable
from agentbook.jetstream.server.folder import Folder, json_object, read_small

_RENEW_SECONDS = 0.5
_WATCH_SECONDS = 3.0


class HostNote:
    """Claims a folder, and renews its note until `remove`. The caller must hold the folder's lock.

    Attributes:
        is_lost: True once the note is gone or is another's. The store may then have changed under the server.

    Raises:
        ServerError: Another supervisor is renewing its note.
    """

    def __init__(self, folder: Folder) -> None:
        self._file = folder.note_file
        self._id = secrets.token_hex(8)
        self._stopping = threading.Event()
        self.is_lost = False
        self._claim(folder)
        # A thread renews it, because starting or stopping a server can block the supervisor for a minute.
        self._renewing = threading.Thread(target=self._renew, daemon=True)
        self._renewing.start()

    def remove(self) -> None:
        self._stopping.set()
        self._renewing.join()
        with contextlib.suppress(OSError):  # a note that stays only delays the next start
            if self._is_own():
                self._file.unlink()

    def _claim(self, folder: Folder) -> None:
        with contextlib.suppress(FileExistsError):
            self._write("xb")
            return
        # Watch even a note with this host's name: two machines can have the same one.
        if not _is_renewed(folder):
            self._write("wb")
            time.sleep(_RENEW_SECONDS)  # of several hosts that take over together, the last writer wins
        if not self._is_own():
            raise other_host_error(folder)

    def _renew(self) -> None:
        while not self.is_lost and not self._stopping.wait(_RENEW_SECONDS):
            with contextlib.suppress(OSError):  # the server reports a disk that cannot be used
                if self._is_own():
                    self._write("r+b")
                else:
                    self.is_lost = True

    def _is_own(self) -> bool:
        with contextlib.suppress(FileNotFoundError), open(self._file, "rb", opener=system.open_plain) as file:
            return self._id.encode() in file.read()
        return False

    def _write(self, mode: str) -> None:
        # Write in place. That works on a full disk, and NFS may hide a rename from other machines for a minute.
        note = {"host": socket.gethostname(), "supervisor": self._id, "renewal": secrets.token_hex(8)}
        with open(self._file, mode, opener=system.open_plain) as file:
            file.write(json.dumps(note).encode())
            file.truncate()


def names_other_host(folder: Folder) -> bool:
    return _host_in(folder) not in ("", socket.gethostname())


def refuse_other_host(folder: Folder) -> None:
    """Raise `ServerError` if another machine is renewing the folder's note."""
    # Read the name again, because the change may have been a takeover by this machine.
    if names_other_host(folder) and _is_renewed(folder) and names_other_host(folder):
        raise other_host_error(folder)


def other_host_error(folder: Folder) -> ServerError:
    return ServerError(
        f"the book in {folder.path} is open on another machine ({printable(_host_in(folder)) or 'name unknown'}): "
        "close it there, and run `agentbook server down` there. To use one book from several machines, move it to a "
        "shared NATS server and set AGENTBOOK_URL",
        "store_unavailable",
    )


def _host_in(folder: Folder) -> str:
    return str(json_object(read_small(folder.note_file)).get("host", ""))


def _is_renewed(folder: Folder) -> bool:
    first = read_small(folder.note_file)
    end = time.monotonic() + _WATCH_SECONDS
    while time.monotonic() < end:
        time.sleep(0.05)
        if read_small(folder.note_file) not in (first, b""):
            return True
    return False
