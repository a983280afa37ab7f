"""Detects whether a book's folder is the original or a copy (docs/operations/backup.md).

At every start the supervisor rewrites `identity.json` with the folder's path and the identity of that file itself
(`system.birth`). A copy has the same content in a different file. The supervisor imports this module, so it may use
only the standard library.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import socket
import time
from pathlib import Path
from typing import NamedTuple

from agentbook.base import system
from agentbook.jetstream.server.folder import Folder, json_object, read_small

_ID = re.compile("[0-9a-f]{16}")
_MAX_DESCRIPTION = 1000


class Copy(NamedTuple):
    """Marks a folder as a copy, with a unique `id` and a description (`what`) for the user."""

    id: str
    what: str


class _Identity(NamedTuple):
    id: str
    path: str
    host: str
    birth: int | None
    copy: Copy | None
    is_foreign: bool


def copy_in(folder: Folder) -> Copy | None:
    identity = _read(folder)
    return identity.copy if identity else None


def folder_id(folder: Folder) -> str:
    """Return an id that is renewed whenever a server starts on files that have come from elsewhere.

    Unlike the book's id, this one cannot be chosen by the sender of a folder. It is empty before the first start.
    """
    identity = _read(folder)
    return identity.id if identity else ""


def is_foreign(folder: Folder) -> bool:
    """Return whether the store may have come from elsewhere. Unlike `copy_in`, this is True unless it is disproved."""
    identity = _read(folder)
    return identity is None or identity.is_foreign


def recognise(folder: Folder) -> None:
    """Record the folder's location, and mark the folder if it is a copy. The caller must hold the folder's lock.

    Raises:
        OSError: The folder is not writable.
    """
    last = _read(folder)
    draft = folder.path / f".{folder.identity_file.name}.{secrets.token_hex(8)}"
    try:
        with os.fdopen(system.create_private(draft), "w", encoding="utf-8") as file:
            path = str(folder.path.resolve())
            host = socket.gethostname()
            identity = _Identity(secrets.token_hex(8), path, host, system.birth(draft), None, folder.store.exists())
            if last is not None:
                identity = _successor(folder, last, identity, draft)
            json.dump(identity._asdict(), file)
            # A power loss must not turn a copy into an original, or end the tokens that depend on the id.
            file.flush()
            os.fsync(file.fileno())
        system.replace(draft, folder.identity_file)
    finally:
        draft.unlink(missing_ok=True)


def _successor(folder: Folder, last: _Identity, new: _Identity, draft: Path) -> _Identity:
    """Return `new`, with what it inherits from the identity that was found in the folder."""
    description = _copied(folder, last, draft) if folder.store.exists() else None
    if description:
        return new._replace(copy=Copy(secrets.token_hex(8), printable(description)))
    if new.birth is None:
        has_stayed = (last.path, last.host) == (new.path, new.host)
    else:
        has_stayed = last.birth == system.birth(folder.identity_file)
    if has_stayed:
        return new._replace(id=last.id, copy=last.copy, is_foreign=last.is_foreign)
    return new._replace(copy=last.copy)


def _copied(folder: Folder, last: _Identity, draft: Path) -> str | None:
    """Return a description of the folder if it is a copy, or None if it is the original, even a moved one."""
    file = folder.identity_file
    old = Path(last.path)
    same_file = last.birth is not None and last.birth == system.birth(file)
    made = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(file.stat().st_ctime))
    copy = f"a copy made on {made} of {old}"
    # Windows would log in to any network share that the path names.
    if old.drive.startswith("\\\\") and old.drive != folder.path.resolve().drive:
        return None if same_file else copy
    try:
        # If the new draft is visible at the old path, both paths are one folder, whatever links or mounts exist.
        if (old / draft.name).exists():
            if same_file or last.birth is None:
                return None
            return f"{copy}, which it replaced"
        if same_file:  # Renamed, unless a file system snapshot has duplicated the file's identity.
            return copy if system.birth(old / folder.store.name) == system.birth(folder.store) else None
        if last.host != socket.gethostname():  # The original may still exist on the other host.
            return f"{copy} on {last.host}"
        (old / file.name).stat()
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, ValueError):  # The old path is closed to this user, or is not a valid path.
        return None if same_file else copy
    return copy


def _read(folder: Folder) -> _Identity | None:
    """Return the recorded identity, or None if the file is missing or malformed."""
    data = json_object(read_small(folder.identity_file))
    match data.get("copy"):
        case [str(copy_id), str(what)] if _ID.fullmatch(copy_id):
            copy = Copy(copy_id, printable(what))
        case _:
            copy = None
    match data:
        case {"id": str(own_id), "path": str(path), "host": str(host), "birth": int() | None as birth}:
            identity = _Identity(own_id, path, host, birth, copy, bool(data.get("is_foreign")))
            return identity if _ID.fullmatch(own_id) else None
        case _:
            return None


def printable(text: str) -> str:
    return "".join(character if character.isprintable() else "?" for character in text[:_MAX_DESCRIPTION])
