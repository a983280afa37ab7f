"""The marker by which a saved notebook tells another book of its effects (internals/notebook.md, Other books).

It is an attribute of an output's HTML. The output's metadata would not do: `shell.js` rewrites outputs without it.
"""

from __future__ import annotations

import logging
import os
import re
import subprocess
import threading
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, unquote

from agentbook.base.notices import first_few

log = logging.getLogger(__name__)

_ATTRIBUTE = re.compile(rb"data-agentbook-effects='([\w%:=,.~ -]+)'")
_ITEM = re.compile(r"(\w+:\w+):(\d{1,18}):(\w+):(\w*):((?:[\w%.~-]{0,600}=\d{1,12},?){1,20})", re.ASCII)
_MOST_NAMED = 3
_GIT_SECONDS = 10


class Effects(NamedTuple):
    """The effects of one conversation, run or batch.

    Attributes:
        work: the id of their book, a colon, and a digest of the name of that work.
        seq: the sequence of the newest one's record, by which a later state of the same work is recognized.
        stamp: a digest of that record's time, by which a copy of the book recognizes the record.
        calls: the number of calls by the name of the tool or step. The empty name stands for all others.
        file: a digest of the host and the path of the notebook that has first shown them, if its kernel knew these.
    """

    work: str
    seq: int
    stamp: str
    calls: Counter[str]
    file: str = ""

    @property
    def book(self) -> str:
        return self.work.partition(":")[0]

    def __str__(self) -> str:
        named = Counter(dict(self.calls.most_common(_MOST_NAMED)))
        named[""] += self.calls.total() - named.total()
        calls = ",".join(f"{quote(name, safe='')}={count}" for name, count in named.items() if count)
        return f"{self.work}:{self.seq}:{self.stamp}:{self.file}:{calls}"


type Shown = dict[str, Effects]
"""The newest known state of each work."""


def newest(*parts: Iterable[Effects]) -> Shown:
    shown: Shown = {}
    for part in parts:
        for effects in part:
            if not covers(shown, effects):
                shown[effects.work] = effects
    return shown


def covers(shown: Shown, effects: Effects) -> bool:
    """Return whether `shown` has these effects, or a later state of their work."""
    return effects.work in shown and shown[effects.work].seq >= effects.seq


def to_text(found: Iterable[Effects]) -> str:
    return " ".join(map(str, found))


def from_text(text: str) -> list[Effects]:
    found: list[Effects] = []
    for work, seq, stamp, file, calls in _ITEM.findall(text):
        pairs = (call.partition("=") for call in calls.rstrip(",").split(","))
        counts = Counter({unquote(name): int(count) for name, _, count in pairs if count.isdigit()})
        found.append(Effects(work, int(seq), stamp, counts, file))
    return found


def attribute(found: Iterable[Effects]) -> str:
    """Return the attribute with a space before it, or "". Its quotes are single, so the file's JSON escapes nothing."""
    text = to_text(found)
    return text and f" data-agentbook-effects='{text}'"


def in_words(found: Iterable[Effects]) -> str:
    """Count effects: ``23 calls of pay, 1 call of refund``."""
    calls = Counter[str]()
    for effects in found:
        calls.update(effects.calls)
    counted = [f"{count:,} call{'s' * (count != 1)} of {name or 'other steps'}" for name, count in calls.most_common()]
    return first_few(counted, _MOST_NAMED + 1)


_lock = threading.Lock()
_versions: dict[Path, object] = {}
_shown: dict[Path, Shown] = {}


def shown_in(notebook: Path) -> Shown:
    """Return the effects that a notebook has shown whenever this process has looked: running its cells erases them.

    That includes its checkpoint, which JupyterLab writes when it first opens the file, and not in an autosave.
    """
    if notebook.suffix != ".ipynb":  # jupytext keeps the outputs of a text file in the notebook beside it
        return shown_in(notebook.with_suffix(".ipynb")) if notebook.suffix else {}
    checkpoint = notebook.parent / ".ipynb_checkpoints" / f"{notebook.stem}-checkpoint.ipynb"
    with _lock:
        found = [*_if_changed(notebook), *_if_changed(checkpoint)]
        if found:
            _shown[notebook] = newest(_shown.get(notebook, {}).values(), found)
        return _shown.get(notebook, {})


def read_commit(notebook: Path) -> None:
    """Add to `shown_in` what the notebook shows in git's HEAD.

    If a clone's first Run All fails before a book is open, the next save erases the markers of the file.
    """
    file = notebook.with_suffix(".ipynb")
    if not any((folder / ".git").exists() for folder in file.parents):
        return
    try:
        # With --batch, a file that is not committed is no error.
        done = subprocess.run(
            ["git", "cat-file", "--batch"],  # noqa: S607 - the user's git
            input=os.fsencode(f"HEAD:./{file.name}\n"),
            cwd=file.parent,
            capture_output=True,
            timeout=_GIT_SECONDS,
            check=True,
        )
    except FileNotFoundError:  # without git or the folder, this machine has not cloned the file
        return
    except (OSError, subprocess.SubprocessError) as error:
        cause = os.fsdecode(getattr(error, "stderr", None) or str(error)).strip()
        log.warning("git cannot read %s, so effects that only its last commit shows do not ask: %s", file.name, cause)
        return
    with _lock:
        _shown[file] = newest(_shown.get(file, {}).values(), _marked_in(done.stdout))


def _marked_in(notebook: bytes) -> list[Effects]:
    return from_text(b" ".join(dict.fromkeys(_ATTRIBUTE.findall(notebook))).decode())


def _if_changed(file: Path) -> list[Effects]:
    try:
        status = file.stat()
        version = status.st_ino, status.st_size, status.st_mtime_ns
        if _versions.get(file) == version:
            return []
        found = _marked_in(file.read_bytes())
    except OSError:  # it is not saved yet, or the kernel runs on another machine
        return []
    _versions[file] = version
    return found
