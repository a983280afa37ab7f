"""Detects whether a book's folder is the original or a copy (docs/operations/copies.md).

At every start the supervisor rewrites `identity.json` with the folder's path and the identity of that file itself
(`system.birth`). A copy has the same content in a different file. The supervisor imports this module, so it may use
only the standard library.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import socket
import time
from pathlib import Path
from typing import NamedTuple, TypedDict

from agentbook.base import system
from agentbook.jetstream.server.nats_server import Folder

_FILE = "identity.json"


class Copy(NamedTuple):
    """Marks a folder as a copy, with a unique `id` and a description (`what`) for the user."""

    id: str
    what: str


class _Identity(TypedDict):
    path: str
    host: str
    birth: int | None
    copy: tuple[str, str] | None


def copy_in(folder: Folder) -> Copy | None:
    identity = _read(folder)
    if identity is None or not identity["copy"]:
        return None
    return Copy(*identity["copy"])


def take(folder: Folder) -> int | None:
    """Detect whether a folder is a copy, then lock it as `Folder.lock` does.

    The order matters: clients trust the state file of a locked folder, and a copy's state file points to the original's
    server.

    Raises:
        OSError: The folder is not writable.
    """
    lock = system.lock(folder.path / "identity.lock")
    if lock is None:
        return None
    try:
        if folder.locked():
            return None
        _recognise(folder)
        return folder.lock()
    finally:
        os.close(lock)


def _recognise(folder: Folder) -> None:
    """Record the folder's location. If it is a copy, mark it and discard the original's state file."""
    last = _read(folder)
    copy = copy_in(folder)
    draft = folder.path / f".{_FILE}.{secrets.token_hex(8)}"
    try:
        draft.touch(mode=0o600)
        if last is not None and folder.store.exists():
            description = _copied(folder, last, draft)
            if description:
                copy = Copy(secrets.token_hex(8), description)
                folder.state_file.unlink(missing_ok=True)
        identity = _Identity(
            path=str(folder.path.resolve()), host=socket.gethostname(), birth=system.birth(draft), copy=copy
        )
        with draft.open("w", encoding="utf-8") as file:
            json.dump(identity, file)
            if copy is not None:  # a power loss must not turn a copy into an original
                file.flush()
                os.fsync(file.fileno())
        system.replace(draft, folder.path / _FILE)
    finally:
        draft.unlink(missing_ok=True)


def _copied(folder: Folder, last: _Identity, draft: Path) -> str | None:
    """Return a description of the folder if it is a copy, or None if it is the original, even a moved one."""
    file = folder.path / _FILE
    old = Folder(Path(last["path"]))
    same_file = last["birth"] is not None and last["birth"] == system.birth(file)
    made = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(file.stat().st_ctime))
    copy = f"a copy made on {made} of {old.path}"
    try:
        # If the new draft is visible at the old path, both paths are one folder, whatever links or mounts exist.
        if (old.path / draft.name).exists():
            if same_file or last["birth"] is None:
                return None
            return f"{copy}, which it replaced"
        if same_file:  # Renamed, unless a file system snapshot has duplicated the file's identity.
            return copy if system.birth(old.store) == system.birth(folder.store) else None
        if last["host"] != socket.gethostname():  # The original may still exist on the other host.
            return f"{copy} on {last['host']}"
        old.config.stat()
    except (FileNotFoundError, NotADirectoryError):
        return None
    except PermissionError:
        return None if same_file else copy
    return copy


def _read(folder: Folder) -> _Identity | None:
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        data = json.loads((folder.path / _FILE).read_bytes())
        return _Identity(path=data["path"], host=data["host"], birth=data["birth"], copy=data["copy"])
    return None
