"""A book's folder, whose contents are untrusted (internals/storage.md, What the folder is trusted with).

The folder may come from a repository or an archive, or another user may have prepared it. `Folder.secure` checks the
entries that agentbook and nats-server use, and closes them to other users. `read_small` and `write_private` never
follow a link. The supervisor imports this module and must start quickly, so it may use only the standard library.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import hashlib
import json
import os
import re
import secrets
import shutil
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple, cast

from agentbook.base import system
from agentbook.base.errors import NEW_BOOK_FORGETS, ServerError
from agentbook.base.file_writing import replacing

MIN_FREE_BYTES = 16 * 1024 * 1024
"""A disk with fewer free bytes counts as full."""

URL_FILE = "server.url"
"""The file in the private folder from which other NATS clients get the server's address and password."""

_LOG_BYTES = 4_000_000
_SMALL_BYTES = 64 * 1024
_OTHERS = stat.S_IRWXG | stat.S_IRWXO
_OTHERS_WRITE = stat.S_IWGRP | stat.S_IWOTH
_BOOK_ENTRY = re.compile(
    r"\.gitignore|\.probe-.*|jetstream|(host|identity)\.json|keeper\.lock|server\.(conf|log|log\.1|pem|url)"
    r"|supervisor\.(json|key|lock)|(keys|token)(-.*)?|nats-server.*\.ports"
)
_ELSEWHERE = f"choose another folder with dir=… ({NEW_BOOK_FORGETS})"


class _Mount(NamedTuple):
    """What a file system does to a new file. WSL's Windows drives, for example, have one owner and one mode for all."""

    owner: int
    keeps_modes: bool

    @property
    def keeps_secrets(self) -> bool:
        return self.keeps_modes and self.owner == system.user_id()


class Folder:
    """The files in a book's folder.

    Attributes:
        state_file: The pids and the port of the latest server, for people and monitoring. agentbook never reads it.
    """

    def __init__(self, path: Path) -> None:
        # Make the path absolute without following a symlink whose target does not exist yet.
        self.path = Path(os.path.abspath(path.expanduser()))  # noqa: PTH100 - resolve() needs the parents to exist
        self.identity_file = self.path / "identity.json"
        self.log = self.path / "server.log"
        self.lock_file = self.path / "supervisor.lock"
        self.note_file = self.path / "host.json"
        self.state_file = self.path / "supervisor.json"
        self.store = self.path / "jetstream"
        self._store_mark = self.store / ".keep"
        self.store_lock_file = self.path / "keeper.lock"

    def holds_book(self) -> bool:
        """Return True if a server has ever run in this folder."""
        return self.state_file.exists()

    def prepare(self) -> None:
        """Create the folder if it is missing, and `secure` it."""
        try:
            self.path.mkdir(parents=True, exist_ok=True, mode=0o700)
            self.secure([])
            ignore_in_git(self.path)
        except OSError as error:
            raise ServerError(explain(self.path, error), "store_unavailable") from None

    def check(self) -> None:
        """Raise `ServerError` if the folder is unsafe, has lost its store, is not writable, or is on a full disk."""
        try:
            files = [self.identity_file, self.log, self.lock_file, self.note_file, self.store_lock_file]
            entries = self.secure([*files, self.store])
            if self.holds_book() and not (self._store_mark.exists() or self.streams()):
                raise ServerError(
                    f"the store {self.store} is missing: move it back, or restore a backup. To start with an empty "
                    f"book, delete {self.path} ({NEW_BOOK_FORGETS})",
                    "store_unavailable",
                )
            free = shutil.disk_usage(self.path).free
            if free < MIN_FREE_BYTES:
                raise ServerError(
                    f"the disk of {self.path} is full: free some space "
                    f"({free / 1e6:.1f} MB are free, {MIN_FREE_BYTES / 1e6:.0f} MB are needed)",
                    "store_unavailable",
                )
            # If the server cannot open one file of a stream, it starts without that stream.
            for path in (self.path, *entries):
                if not os.access(path, os.R_OK | os.W_OK) and path.exists():
                    raise ServerError(explain(path, OSError(errno.EACCES, "")), "store_unavailable")
            _probe(self.path)
        except OSError as error:
            raise ServerError(explain(self.path, error), "store_unavailable") from None

    def secure(self, paths: Iterable[Path]) -> list[Path]:
        """Check the folder and `paths` with all that is below them, close them to other users, and return the entries.

        Raises:
            ServerError: An entry belongs to another user, or is a link, a pipe or a device.
        """
        self.check_owner()
        self._close()
        entries: list[Path] = []
        pending = list(paths)
        while pending:
            path = pending.pop()
            with contextlib.suppress(FileNotFoundError):  # A running server deletes files.
                found = self.check_entry(path)
                # Close a folder before listing it, so that no other user can add an entry afterwards.
                if found.st_mode & _OTHERS and self._mount.keeps_modes:
                    path.chmod(stat.S_IMODE(found.st_mode) & ~_OTHERS)
                if stat.S_ISDIR(found.st_mode):
                    pending.extend(path.iterdir())
                entries.append(path)
        return entries

    def _close(self) -> None:
        """Keep other users out of the folder. If it also holds the user's own files, only keep them from writing."""
        mode = stat.S_IMODE(self.path.stat().st_mode)
        if not (mode & _OTHERS and self._mount.keeps_modes):
            return
        if mode & stat.S_ISVTX and mode & _OTHERS_WRITE:
            raise _unsafe(f"{self.path} is shared by all users: choose a folder inside it with dir=…")
        is_only_a_book = all(_BOOK_ENTRY.fullmatch(entry.name) for entry in self.path.iterdir())
        self.path.chmod(mode & ~(_OTHERS if is_only_a_book else _OTHERS_WRITE))

    def check_owner(self) -> None:
        """Raise `ServerError` if the folder exists and another user controls it, or if it is a link to other files."""
        try:
            found = self.path.stat()
        except OSError:
            return  # `prepare` creates the folder, or explains why it cannot.
        if stat.S_ISDIR(found.st_mode):
            self._check_owner_of(self.path, found)
            self._check_link()

    def check_entry(self, path: Path) -> os.stat_result:
        """Return an entry's `lstat`. Raises `ServerError` unless it is this user's plain file or folder."""
        found = path.lstat()
        self._check_owner_of(path, found)
        if system.is_link(found):
            raise _unsafe(f"{path} is a link, which agentbook does not follow: remove it, or {_ELSEWHERE}")
        if stat.S_ISDIR(found.st_mode):
            return found
        if not stat.S_ISREG(found.st_mode):
            raise _unsafe(f"{path} is a pipe, a socket or a device: remove it, or {_ELSEWHERE}")
        if found.st_nlink > 1:
            raise _unsafe(
                f"{path} is a hard link, so writing to it would change another file: remove the other link, or "
                "copy the folder without links (`cp -R`) and open the copy"
            )
        return found

    def is_exposed(self, found: os.stat_result) -> bool:
        """Return True if a file's mode lets other users in, on a file system that could have kept them out."""
        return bool(found.st_mode & _OTHERS) and self._mount.keeps_modes

    def _check_owner_of(self, path: Path, found: os.stat_result) -> None:
        if found.st_uid != system.user_id() and found.st_uid != self._mount.owner:
            raise _unsafe(
                f"{path} belongs to another user (uid {found.st_uid}), who could read and change your runs: "
                f"{_ELSEWHERE}, or run as that user. If it is yours, take it back with `chown -R`"
            )

    def _check_link(self) -> None:
        """Follow a link only to a book or an empty folder: a cloned link can name any folder of the user."""
        found = self.path.lstat()
        if not system.is_link(found):
            return
        if found.st_uid not in (system.user_id(), self.path.parent.stat().st_uid):
            raise _unsafe(f"{self.path} is a link that another user (uid {found.st_uid}) has made: {_ELSEWHERE}")
        names = {entry.name for entry in self.path.iterdir()} - {"lost+found"}
        if self.lock_file.name not in names and not all(map(_BOOK_ENTRY.fullmatch, names)):
            raise _unsafe(
                f"{self.path} is a link to {self.path.resolve()}, which holds other files: remove the link, or "
                f"{_ELSEWHERE}"
            )

    @functools.cached_property
    def _mount(self) -> _Mount:
        if system.HAS_MODES:
            with contextlib.suppress(OSError):  # Nothing can be written here, which `check` reports.
                return _probe(self.path)
        return _Mount(system.user_id(), keeps_modes=False)

    def private_folders(self) -> Iterator[Path]:
        """Yield the places that may hold the book's secrets, best first. They need not exist."""
        if system.HAS_MODES:
            yield self.path
        name = hashlib.sha256(os.fsencode(self.path.resolve())).hexdigest()[:32]
        yield from system.user_folders(name)

    def private_folder(self) -> Path:
        """Return the first of `private_folders` that keeps other users out. The folder must have been secured."""
        for place in self.private_folders():
            if place == self.path:
                if _probe(place).keeps_secrets:
                    return place
                continue
            with contextlib.suppress(OSError):
                place.mkdir(parents=True, exist_ok=True, mode=0o700)
                if system.is_private(place.lstat()):
                    return place
        raise _unsafe(
            f"the disk of {self.path} cannot keep a password from other users, and neither can your home folder: set "
            f"HOME to a folder of your own, or {_ELSEWHERE}"
        )

    def mark_store(self) -> os.stat_result:
        """Mark the store, so that an empty folder at its path is not mistaken for it, and return its `stat`."""
        self.store.mkdir(exist_ok=True, mode=0o700)
        _create(self._store_mark, b"")
        return self.store.stat()

    def remove_consumer(self, stream: str, name: str) -> None:
        """Delete a corrupt consumer. The next client recreates it, and redelivered messages are harmless."""
        # Both names come from the store's contents, so they must not become part of a path.
        consumers = [path for path in self.store.glob("*/streams/*/obs/*") if path.parents[1].name == stream]
        named = [consumer for consumer in consumers if consumer.name == name]
        # If the name itself is corrupt, any consumer could be the damaged one.
        for consumer in named or consumers:
            shutil.rmtree(consumer)
            self.append_to_log(f"agentbook: removed the corrupt consumer {consumer}; it will be recreated\n".encode())

    def streams(self) -> list[str]:
        try:
            return [meta.parent.name for meta in self.store.glob("*/streams/*/meta.inf")]
        except OSError:
            return []

    def append_to_log(self, line: bytes) -> None:
        with contextlib.suppress(OSError):
            with open(self.log, "ab", opener=system.open_plain) as log:
                log.write(line)
                size = log.tell()
            if size > _LOG_BYTES:
                system.replace(self.log, self.log.with_suffix(".log.1"))

    def lock(self) -> int | None:
        """Lock the folder until this process exits. Return None if another process holds the lock."""
        return system.lock(self.lock_file)

    def locked(self) -> bool:
        return system.locked(self.lock_file)

    def owns(self, handle: int) -> bool:
        """Return False if the lock file behind `handle` was deleted, which lets another supervisor start."""
        try:
            return os.path.samestat(self.lock_file.stat(), os.fstat(handle))
        except OSError:
            return False


def read_small(path: Path, *, secret: bool = False) -> bytes:
    """Return the first 64 KiB of a plain file. Return nothing for any other entry, or if the file cannot be read.

    Args:
        secret: Also return nothing unless the file belongs to this user, and no other user can open it.
    """
    with contextlib.suppress(OSError), open(path, "rb", opener=system.open_plain) as file:
        found = os.fstat(file.fileno())
        if stat.S_ISREG(found.st_mode) and (not secret or system.is_private(found)):
            return file.read(_SMALL_BYTES)
    return b""


def json_object(data: bytes) -> dict[str, object]:
    """Parse untrusted JSON. Return an empty dictionary unless it is an object."""
    try:
        parsed: object = json.loads(data)
    except (ValueError, RecursionError):
        return {}
    return cast("dict[str, object]", parsed) if isinstance(parsed, dict) else {}


def write_private(path: Path, text: str) -> None:
    """Replace a file atomically. The new file is never readable by other users."""
    try:
        with replacing(path, is_private=True) as file:
            file.write(text.encode())
    except IsADirectoryError:
        raise _unsafe(f"{path} is a folder, not a file: remove it, or {_ELSEWHERE}") from None


def ignore_in_git(folder: Path) -> None:
    _create(folder / ".gitignore", b"*\n")


def _create(path: Path, data: bytes) -> None:
    """Create a file, unless any entry has its name."""
    with contextlib.suppress(FileExistsError), open(path, "xb", opener=system.open_plain) as file:
        file.write(data)


def _probe(folder: Path) -> _Mount:
    """Write a temporary file, and return what the file system has made of it."""
    # Avoid `tempfile`: on Windows it retries forever in a read-only folder.
    path = folder / f".probe-{secrets.token_hex(8)}"
    descriptor = system.open_plain(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    try:
        os.write(descriptor, b"x" * 4096)
        return _Mount(os.fstat(descriptor).st_uid, system.keeps_modes(descriptor))
    finally:
        os.close(descriptor)
        path.unlink(missing_ok=True)


def _unsafe(message: str) -> ServerError:
    return ServerError(message, "store_unavailable")


def explain(path: Path, error: OSError) -> str:
    if error.errno in (errno.EEXIST, errno.ENOTDIR):
        files = (part for part in (path, *path.parents) if part.exists() and not part.is_dir())
        obstacle = next(files, path)
        return f"{obstacle} is a file, not a folder: move it away, or {_ELSEWHERE}"
    if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
        return f"{path} is read-only for this user: make it writable (check its owner, its mode and the mount)"
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return f"the disk of {path} is full: free some space"
    if error.errno == errno.ENOENT:
        return f"{path} is missing: move it back, or open the book again if you moved or deleted it on purpose"
    return f"{path} cannot be used: {error.strerror or error}. Check its disk, or {_ELSEWHERE}"
