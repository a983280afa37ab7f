"""Reads a folder into the names of a run's state, and writes those names to a folder."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path, PureWindowsPath

from agentbook.base.errors import UsageError, ValueNotJournalable

FILE = "./"
"""The start of each name that stands for a file."""

MOST_NAMES = 2_000
"""The limit of a state's variables and files together. One record must be able to list them all."""

MOST_BYTES = 256 * 2**20
"""The limit of one variable or file."""

_LONGEST_NAME = 200
_IGNORED = frozenset(
    {".git", ".venv", "node_modules", "__pycache__", ".pytest_cache", ".ipynb_checkpoints", ".agentbook"}
)


class ValueTooLarge(ValueNotJournalable):
    """A variable or file exceeds `MOST_BYTES`."""


def files(folder: str | os.PathLike[str]) -> dict[str, bytes]:
    """Read a small folder, for ``book.start(…, state=files("repo"))``. The run works on a copy.

    Links, permissions, empty folders, ``.git``, ``.venv``, ``node_modules`` and caches are left out.

    Returns:
        Each file's content, by its path in the folder with the prefix ``./``.

    Raises:
        UsageError: There is no such folder.
        ValueNotJournalable: It has more than 2,000 files, or a file of more than 256 MB.

    Example:
        >>> import agentbook
        >>> def review(book, agent):
        ...     return book.start(agent, "Fix the typos.", state=agentbook.files("drafts"))
    """
    root = Path(folder)
    if not root.is_dir():
        raise UsageError(f"{root} is not a folder. Pass the folder whose files the run should start with.")
    found: dict[str, bytes] = {}
    for path in _walk(root):
        name = FILE + path.relative_to(root).as_posix()
        check_count(len(found) + 1)
        check_size(name, path.stat().st_size)
        found[name] = path.read_bytes()
    return found


def _walk(folder: Path) -> Iterator[Path]:
    for path in sorted(folder.iterdir()):
        if path.name in _IGNORED or path.is_symlink():
            continue
        if path.is_dir():
            yield from _walk(path)
        elif path.is_file():
            yield path


def write_files(
    contents: Mapping[str, bytes], folder: Path, write: Callable[[Path, bytes], object] = Path.write_bytes
) -> None:
    """Write files to an empty folder. Raises `ValueNotJournalable` for a name that could lead out of it."""
    for name in contents:
        check_name(name)
    for name, data in contents.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        write(path, data)


def check_name(name: object) -> None:
    """Raise `ValueNotJournalable` unless this is the name of a variable, or a file's path on every system."""
    if not isinstance(name, str) or not name.isprintable() or not 0 < len(name.encode()) <= _LONGEST_NAME:
        reason = f"a name must be a printable string of 1 to {_LONGEST_NAME} bytes"
        raise ValueNotJournalable(f"state[{name!r:.80}]", reason)
    if name.startswith(FILE) and not all(map(_is_plain_segment, name.removeprefix(FILE).split("/"))):
        reason = "a file needs a plain path inside the run's folder, such as './src/app.py'"
        raise ValueNotJournalable(f"state[{name!r}]", reason)


def _is_plain_segment(segment: str) -> bool:
    on_windows = segment.lower().partition(":")[0].rstrip(". ")
    if on_windows in _IGNORED or on_windows == "git~1" or not segment.strip(". "):
        return False  # a tool that runs git would execute what a ``.git`` folder says
    return "\\" not in segment and not PureWindowsPath(segment).drive


def check_count(count: int) -> None:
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
