"""Reads a folder into the names of a run's state, and writes those names to a folder."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path

from agentbook.base import system
from agentbook.base.errors import UsageError, ValueNotJournalable

FILE = "./"
"""The start of each name that stands for a file. Every other name is a variable."""

KERNEL = "__kernel__"
"""The name of what a new kernel of the Python tool must know about the earlier ones."""

LINKS = "__links__"
"""The name of the links among a state's variables."""

INTERNAL = frozenset({KERNEL, LINKS})

MOST_NAMES = 2_000
"""The limit of a state's variables and files together. One record must be able to list them all."""

MOST_BYTES = 256 * 2**20
"""The limit of one variable or file."""

INVISIBLE = r"\x00-\x1f\x7f-\xa0\xad\u061c\u200b-\u200f\u2028-\u202e\u2060-\u206f\ud800-\udfff\ufeff"
"""The characters that no name may have. `str.isprintable` would let one Python refuse what another has written."""

_LONGEST_NAME = 200
_VISIBLE = re.compile(f"[^{INVISIBLE}]+")
_DEVICE = re.compile(r"(con|conin\$|conout\$|prn|aux|nul|(com|lpt)[0-9¹²³]) *(\..*)?|.*:.*|.*[. ]", re.IGNORECASE)
_IGNORED = frozenset(
    {".git", ".venv", "node_modules", "__pycache__", ".pytest_cache", ".ipynb_checkpoints", ".agentbook"}
)


class ValueTooLarge(ValueNotJournalable):
    """A variable or file exceeds `MOST_BYTES`."""


def files(folder: str | os.PathLike[str]) -> dict[str, bytes]:
    """Read a small folder or one file, for ``book.start(…, state=files("repo"))``. The run works on a copy.

    Books, and hidden entries such as ``.env``, are left out, because an export would pass them on. To include one, name
    it: ``files("repo") | files("repo/.gitignore")``. Links, permissions, empty folders, ``node_modules`` and caches are
    left out too.

    Returns:
        Each file's content, by its path in the folder, or by its own name, with the prefix ``./``.

    Raises:
        UsageError: There is no such folder or file.
        ValueNotJournalable: It has more than 2,000 files, or a file of more than 256 MB.

    Example:
        >>> import agentbook
        >>> def review(book, agent):
        ...     return book.start(agent, "Fix the typos.", state=agentbook.files("drafts"))
    """
    root = Path(folder)
    if not (root.is_dir() or root.is_file()):
        raise UsageError(f"{root} is not a folder or a file. Pass the one that the run should start with.")
    return read_files(entries(root, skips_private=True) if root.is_dir() else [(FILE + root.name, root.resolve())])


def read_files(paths: Iterable[tuple[str, Path]]) -> dict[str, bytes]:
    found: dict[str, bytes] = {}
    for name, path in paths:
        if is_storable_file(path):
            _check_count(len(found) + 1)
            check_size(name, path.stat().st_size)
            found[name] = path.read_bytes()
    return found


def entries(folder: Path, prefix: str = FILE, *, skips_private: bool = False) -> Iterator[tuple[str, Path]]:
    """Yield the name and the path of everything in a folder, except the folders whose entries are yielded."""
    for path in sorted(folder.iterdir()):
        if skips_private and (path.name.startswith(".") or _is_book(path)):
            continue
        if is_storable_folder(path) and any(path.iterdir()):
            yield from entries(path, f"{prefix}{path.name}/", skips_private=skips_private)
        else:
            yield prefix + path.name, path


def _is_book(path: Path) -> bool:
    """Recognize a book's folder by its store. With a shared server, it has only tokens and keys, hidden from git."""
    if not is_storable_folder(path):
        return False
    names = {entry.name.partition("-")[0] for entry in path.iterdir()}
    if {"identity.json", "jetstream"} <= names:
        return True
    ignored = path / ".gitignore"
    if not names & {"token", "keys"} or not ignored.is_file():
        return False
    return ignored.read_text("utf-8-sig", "replace").split() == ["*"]


def is_storable_file(path: Path) -> bool:
    return path.name not in _IGNORED and not path.is_symlink() and path.is_file()


def is_storable_folder(path: Path) -> bool:
    return path.name not in _IGNORED and not path.is_symlink() and path.is_dir()


def without_internal[T](values: Mapping[str, T]) -> dict[str, T]:
    """Return the variables and files of a state or of its changes, as users and tools see them."""
    return {name: value for name, value in values.items() if name not in INTERNAL}


def _create(path: Path, data: bytes) -> None:
    with path.open("xb") as file:
        file.write(data)


def write_files(contents: Mapping[str, bytes], folder: Path, write: Callable[[Path, bytes], object] = _create) -> None:
    """Write files to an empty folder. Raises `UsageError` if this system would take a name for something else."""
    check_names(contents)
    for name in contents:
        if not name.startswith(FILE):
            raise UsageError(f"{name!r} is a variable, so it cannot be written as a file.")
        if system.HAS_DEVICE_NAMES and any(map(_DEVICE.fullmatch, _segments(name))):
            raise UsageError(f"{name!r} is not the name of a file on Windows. Rename it, or use another system.")
    for name, data in contents.items():
        path = folder / name
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            write(path, data)
        except (FileExistsError, NotADirectoryError):
            raise UsageError(f"{name!r} and another file have one name on this system. Rename one of them.") from None


def check_names(names: Collection[str]) -> None:
    """Raise `ValueNotJournalable` unless one state can have all these names."""
    own = [name for name in names if name not in INTERNAL]
    _check_count(len(own))
    for name in own:
        check_name(name)
        parent = name.rpartition("/")[0]
        while parent.startswith(FILE):
            if parent in names:
                raise ValueNotJournalable(f"state[{name!r}]", f"{parent!r} is a file, so it cannot also be a folder")
            parent = parent.rpartition("/")[0]


def check_name(name: object) -> None:
    """Raise `ValueNotJournalable` unless this is the name of a variable, or a path that stays inside a folder."""
    if not isinstance(name, str) or not _VISIBLE.fullmatch(name) or len(name.encode()) > _LONGEST_NAME:
        reason = f"a name must be a printable string of 1 to {_LONGEST_NAME} bytes"
        raise ValueNotJournalable(f"state[{name!r:.80}]", reason)
    if name in INTERNAL:
        raise ValueNotJournalable(f"state[{name!r}]", "agentbook uses that name, so choose another")
    if name.startswith(FILE) and not all(map(_is_plain_segment, _segments(name))):
        reason = "a file needs a plain path inside the run's folder, such as './src/app.py'"
        raise ValueNotJournalable(f"state[{name!r}]", reason)


def _segments(name: str) -> list[str]:
    return name.removeprefix(FILE).split("/")


def _is_plain_segment(segment: str) -> bool:
    on_windows = segment.lower().partition(":")[0].rstrip(". ")
    if on_windows in _IGNORED or on_windows == "git~1" or not segment.strip(". "):
        return False  # a tool that runs git would execute what a ``.git`` folder says
    return "\\" not in segment and not re.match("[A-Za-z]:", segment)


def _check_count(count: int) -> None:
    if count > MOST_NAMES:
        reason = f"it would have more than {MOST_NAMES:,} variables and files; keep only those that the run needs"
        raise ValueNotJournalable("The state", reason)


def check_size(name: str, size: int) -> None:
    if size > MOST_BYTES:
        raise ValueTooLarge(
            f"state[{name!r}]",
            f"it takes at least {size / 2**20:,.0f} MB, and the limit is {MOST_BYTES // 2**20} MB; keep the part that "
            "is needed, or the path of a file that holds it",
        )
