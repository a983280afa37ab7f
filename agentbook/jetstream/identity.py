"""How a folder knows whether it is the one that was served last time, or a copy of it (BACKUP.md).

At each start the supervisor writes `identity.json` anew: where the folder is, and which very file this is
(`system.birth`). A copy has that text in another file. The supervisor imports this module: standard library only.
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

from agentbook import system
from agentbook.jetstream.server import Folder

_FILE = "identity.json"


class Copy(NamedTuple):
    """What a copied folder knows of that: an `id` that no other copy has, and `what` it is, for people."""

    id: str
    what: str


class _Identity(TypedDict):
    path: str
    host: str
    birth: int | None
    copy: tuple[str, str] | None


def copy_in(folder: Folder) -> Copy | None:
    """Return what `take` has noted if the folder began as a copy."""
    noted = _read(folder)
    return Copy(*noted["copy"]) if noted and noted["copy"] else None


def take(folder: Folder) -> int | None:
    """Find out whether a folder is a copy, then lock it as `Folder.lock` does.

    In this order: clients believe the state of a folder that is locked, and that of a copy leads to the original.

    Raises:
        OSError: the folder cannot be written to.
    """
    if (turn := system.lock(folder.path / "identity.lock")) is None:
        return None
    try:
        if folder.locked():
            return None
        _recognise(folder)
        return folder.lock()
    finally:
        os.close(turn)


def _recognise(folder: Folder) -> None:
    """Note where a folder is now. A copy is noted as one, and forgets the original's supervisor, port and password."""
    last, copy = _read(folder), copy_in(folder)
    draft = folder.path / f".{_FILE}.{secrets.token_hex(8)}"
    try:
        draft.touch(mode=0o600)
        if last is not None and folder.store.exists() and (what := _copied(folder, last, draft)):
            copy = Copy(secrets.token_hex(8), what)
            folder.state_file.unlink(missing_ok=True)
        now = _Identity(
            path=str(folder.path.resolve()), host=socket.gethostname(), birth=system.birth(draft), copy=copy
        )
        with draft.open("w", encoding="utf-8") as file:
            json.dump(now, file)
            if copy is not None:  # no power cut may make an original of it
                file.flush()
                os.fsync(file.fileno())
        system.replace(draft, folder.path / _FILE)
    finally:
        draft.unlink(missing_ok=True)


def _copied(folder: Folder, last: _Identity, draft: Path) -> str | None:
    """Say what kind of copy a folder is; None if it is the original, wherever that is now."""
    file, old = folder.path / _FILE, Folder(Path(last["path"]))
    same_file = last["birth"] is not None and last["birth"] == system.birth(file)
    made = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(file.stat().st_ctime))
    copy = f"a copy made on {made} of {old.path}"
    try:
        # Whatever links and mounts lie between: the old path leads here if the new draft is found there.
        if (old.path / draft.name).exists():
            return None if same_file or last["birth"] is None else f"{copy}, put in its place"
        if same_file:  # It was renamed, unless a snapshot of the file system has doubled the very file.
            return copy if system.birth(old.store) == system.birth(folder.store) else None
        if last["host"] != socket.gethostname():  # Nobody can tell from here what is left there.
            return f"{copy} on {last['host']}"
        old.config.stat()
    except (FileNotFoundError, NotADirectoryError):
        return None
    except PermissionError:
        return None if same_file else copy
    return copy


def _read(folder: Folder) -> _Identity | None:
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        noted = json.loads((folder.path / _FILE).read_bytes())
        return _Identity(path=noted["path"], host=noted["host"], birth=noted["birth"], copy=noted["copy"])
    return None
