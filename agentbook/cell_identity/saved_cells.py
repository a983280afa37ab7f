"""Find the cells that VS Code executes in the notebook's saved file, which has their ids (internals/notebook.md).

VS Code names a cell by a URI with a number. When a notebook is opened, each number is the cell's index. A cell keeps
its number until the notebook is closed, and a new cell gets a higher one than any before.
"""

from __future__ import annotations

import functools
import json
import re
import threading
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from agentbook.base.ids import text_token

_NUMBER = re.compile(r"#(?:W([0-6])|X([0-6]{2})|Y([0-6]{3})|Z([0-6]{4}))s")
"""The number is in base 7, after a letter for its length."""

_POSITION = re.compile(r"\d{1,4}")
"""An id that nbstripout has written. A front end's own ids have at least eight characters."""


@dataclass(frozen=True, slots=True)
class SavedCell:
    """A cell of a notebook's file. `has_run` is True if it has an execution count, which nbstripout removes."""

    id: str | None
    source: str
    has_run: bool = field(default=False, compare=False)

    @property
    def message(self) -> str:
        """The text of a ``%%turn`` cell, or "" for any other cell."""
        return self.source.partition("\n")[2].strip() if self.source.startswith("%%turn") else ""

    @property
    def turn_text(self) -> str:
        """The digest of the `message`, as in `Origin.text`, or ""."""
        return self.message and text_token(self.message)


class Match(NamedTuple):
    """A cell's id in the file. Unless `is_certain`, the executed cell may be an unsaved copy of that one."""

    id: str
    is_certain: bool


def is_lasting(cell: str | None) -> bool:
    """Return whether an id can only be that of one cell. A position passes to another cell after an insertion."""
    return cell is not None and _POSITION.fullmatch(cell) is None


def cells_of(notebook: Path) -> tuple[SavedCell, ...]:
    """Return the cells of a notebook's file, or none if it cannot be read."""
    try:
        status = notebook.stat()
    except OSError:
        return ()
    return _read(notebook, (status.st_ino, status.st_size, status.st_mtime_ns))


@functools.lru_cache(maxsize=4)
def _read(notebook: Path, _version: object) -> tuple[SavedCell, ...]:
    try:
        return tuple(map(_saved_cell, json.loads(notebook.read_bytes())["cells"]))
    except (OSError, ValueError, LookupError, TypeError, AttributeError):  # not a notebook, or only half written
        return ()


def _saved_cell(cell: dict[str, Any]) -> SavedCell:
    source = "".join(cell["source"]) if cell["cell_type"] == "code" else ""
    cell_id = str(cell["id"]) if cell.get("id") else None
    return SavedCell(cell_id, normalized(source), cell.get("execution_count") is not None)


def lines_of_text_file(notebook: Path) -> frozenset[str]:
    """Return the `bare_lines` of a notebook that jupytext stores as text, or none for any other."""
    if notebook.suffix in ("", ".ipynb"):
        return frozenset()
    try:
        return bare_lines(notebook.read_text("utf-8-sig", errors="replace"))
    except OSError:
        return frozenset()


def bare_lines(text: str) -> frozenset[str]:
    """Return the lines that are not blank, without the comment signs with which jupytext hides a magic."""
    return frozenset(line.lstrip("# \t").rstrip() for line in text.splitlines()) - {""}


def normalized(source: str) -> str:
    return source.replace("\r\n", "\n").strip()


def _uri_in(request: dict[str, Any]) -> str | None:
    uri = str(request.get("metadata", {}).get("cellId"))
    return uri if uri.startswith("vscode-") else None


def is_from_vs_code(request: dict[str, Any]) -> bool:
    """Return whether VS Code has sent an ``execute_request``."""
    return _uri_in(request) is not None


def _number_in(uri: str) -> int | None:
    found = _NUMBER.search(uri)
    return int(found[found.lastindex or 0], 7) if found else None


def _at_number(uri: str, cells: tuple[SavedCell, ...]) -> SavedCell | None:
    number = _number_in(uri)
    return cells[number] if number is not None and number < len(cells) else None


class Editor:
    """The cells that VS Code has executed in this kernel, by URI. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._session: object = None
        self._requests: set[str] = set()
        self._sources: dict[str, str] = {}
        self._matches: dict[str, Match] = {}

    def note(self, request: dict[str, Any]) -> str | None:
        """Note the source in an ``execute_request``. Return its cell's URI, or None if VS Code has not sent it."""
        uri = _uri_in(request)
        if uri is None:
            return None
        with self._lock:
            if request["header"]["msg_id"] in self._requests:
                return uri  # a thread may still belong to an earlier execution
            self._requests.add(request["header"]["msg_id"])
            session = request["header"].get("session")
            if session != self._session:  # a remote kernel outlives the numbers
                self._session = session
                self._sources.clear()
                self._matches.clear()
            self._sources[uri] = normalized(request["content"].get("code", ""))
        return uri

    def is_new(self, request: dict[str, Any]) -> bool:
        """Return whether VS Code has sent a request that is not noted yet."""
        return is_from_vs_code(request) and request["header"]["msg_id"] not in self._requests

    def has_executed(self, uri: str) -> bool:
        return uri in self._sources

    def match(self, uri: str, notebook: Path) -> Match | None:
        """Return the saved cell that an executed one is, if the file has its source, or has had it."""
        cells = cells_of(notebook)
        with self._lock:
            before = self._matches.get(uri)
            if before and before.is_certain and (not cells or any(cell.id == before.id for cell in cells)):
                return before  # whatever edits are still unsaved
            self._matches.pop(uri, None)
            found = self._with_source(uri, cells) if uri in self._sources else None
            if found is not None:
                self._matches = {other: match for other, match in self._matches.items() if match.id != found.id}
                self._matches[uri] = found
            return found

    def id_of(self, uri: str, notebook: Path) -> str | None:
        """Return the id of the executing cell. One whose edit is not saved is the same magic in its place."""
        match = self.match(uri, notebook)
        if match is not None:
            return match.id
        cells = cells_of(notebook)
        with self._lock:
            source = self._sources.get(uri, "")
            saved = self._in_place(uri, cells)
            if saved is None or saved.id in self._taken() or any(cell.source == source for cell in cells):
                return None
        is_same_magic = source.startswith("%") and source.split()[:1] == saved.source.split()[:1]
        return saved.id if is_same_magic else None

    def _with_source(self, uri: str, cells: tuple[SavedCell, ...]) -> Match | None:
        source = self._sources[uri]
        saved = self._in_place(uri, cells)
        if saved is not None and saved.source == source:
            return Match(saved.id, is_certain=True) if saved.id else None
        taken = self._taken()
        equal = [cell.id for cell in cells if cell.source == source and cell.id not in taken]
        if len(equal) != 1 or equal[0] is None:
            return None
        # A cell that was added after the last save has a number beyond the file's indexes.
        return Match(equal[0], is_certain=(_number_in(uri) or 0) < len(cells))

    def _taken(self) -> set[str]:
        return {match.id for match in self._matches.values()}

    def _in_place(self, uri: str, cells: tuple[SavedCell, ...]) -> SavedCell | None:
        """Return the saved cell whose index is this cell's number, unless any executed cell is at another index."""
        saved = {cell.source for cell in cells}
        for executed, source in self._sources.items():
            cell = _at_number(executed, cells)
            if cell is not None and cell.source != source and source in saved:
                return None
        return _at_number(uri, cells)


editor = Editor()
