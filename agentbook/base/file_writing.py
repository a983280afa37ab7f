"""Write a file completely or not at all, and never through a link (internals/storage.md, Writing files).

The supervisor imports this module and must start quickly, so it may use only the standard library.
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import stat
from collections.abc import Generator
from pathlib import Path
from typing import IO, NamedTuple

from agentbook.base import system
from agentbook.base.errors import UsageError

_HEADER_BYTES = 256


class FileKind(NamedTuple):
    """A kind of file that agentbook writes for the user.

    Attributes:
        name: what an error calls such a file, with its article.
        header: a pattern that matches the start of every such file. Without one, no file is replaced.
        is_private: whether only the current user may read it.
    """

    name: str
    header: str | None = None
    is_private: bool = False

    def matches(self, path: Path, encoding: str = "utf-8-sig") -> bool:
        with path.open("rb") as file:
            start = file.read(_HEADER_BYTES).decode(encoding, "replace").lstrip()
        return self.header is not None and re.match(self.header, start) is not None


@contextlib.contextmanager
def user_file(path: Path, kind: FileKind) -> Generator[IO[bytes]]:
    """Open a file that the user has asked for. It replaces only an empty file, or an earlier one of its kind.

    Raises:
        UsageError: Something else has that name, or the file cannot be written. Nothing has changed.
    """
    earlier = check_target(path, kind)
    was_private = earlier is not None and system.HAS_MODES and system.is_private(earlier)
    with _explained(path), replacing(path, is_private=kind.is_private or was_private) as file:
        yield file


def append_line(path: Path, line: bytes) -> None:
    """Add a line to an existing file, whose other writers the caller has locked out. Raises like `user_file`."""
    with _explained(path), open(path, "a+b", buffering=0, opener=system.open_plain) as file:
        size = file.seek(-1, os.SEEK_END) + 1
        if file.read(1) != b"\n":  # an editor has removed it
            line = b"\n" + line
        try:
            while line:  # in one write if possible, because the process may be killed
                line = line[file.write(line) :]
        except BaseException:
            file.truncate(size)
            raise


def check_target(path: Path, kind: FileKind) -> os.stat_result | None:
    """Raise `UsageError` unless `user_file` may write to a path. Return the status of any earlier file."""
    with _explained(path):
        if not path.parent.is_dir():
            raise UsageError(f"Cannot write {path}: name a file in a folder that exists.")
        if not os.path.lexists(path):
            return None
        found = path.lstat()
        if system.is_link(found):
            raise UsageError(f"Cannot write {path}: it is a link. Name the file itself, or delete the link.")
        if stat.S_ISREG(found.st_mode) and (found.st_size == 0 or kind.matches(path)):
            return found
        if stat.S_ISREG(found.st_mode) and kind.matches(path, "utf-16"):
            raise UsageError(f"Cannot write {path}: it is {kind.name} in UTF-16. Save it as UTF-8, or delete it.")
    raise UsageError(f"Cannot write {path}: it exists, and is not {kind.name}. Choose another name, or delete it.")


@contextlib.contextmanager
def replacing(path: Path, *, is_private: bool) -> Generator[IO[bytes]]:
    """Open a temporary file that replaces `path`, whatever that is, if the block succeeds. Raises `OSError`."""
    draft = path.with_name(f".{path.name[:40]}.{secrets.token_hex(8)}")
    try:
        with os.fdopen(system.create_private(draft), "wb") if is_private else draft.open("xb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())  # some file systems report a full disk only now
        system.replace(draft, path)
    finally:
        draft.unlink(missing_ok=True)


@contextlib.contextmanager
def _explained(path: Path) -> Generator[None]:
    try:
        yield
    except OSError as error:
        raise UsageError(
            f"Cannot write {path}: {error.strerror or error}. Fix that, or choose another place."
        ) from error
