"""The stored records of which run each magic has addressed (internals/notebook.md, Run All).

A receipt is kept in up to two lists: that of its cell's id, and one in which a cell without an id can find it.
"""

from __future__ import annotations

import logging
import threading
import time
from pathlib import Path

from pydantic import BaseModel

from agentbook.base.errors import AgentbookError
from agentbook.base.ids import CELL_RECEIPTS, first_try, text_token
from agentbook.book import Book
from agentbook.cell_identity.executed_cells import cell_listeners
from agentbook.cell_identity.saved_cells import editor
from agentbook.durable.runs.snapshots import Origin

log = logging.getLogger(__name__)

_POLL_SECONDS = 0.2


class Receipt(BaseModel, frozen=True, defer_build=True):
    """The record that a magic has addressed a run. It contains none of the user's text.

    Attributes:
        request: the id that is derived from the cell and the magic's text.
        text: a digest of the magic's name and text.
        repeat: its number among the equal magics of the cell.
        slot: the magic's name and its number within the cell, which stay the same when the text is edited.
        origin: the magic's notebook and cell.
        run: the run's id; empty for a command to the whole book.
        created: when that run was created. The id of a purged run may be used again.
        word: the id or variable by which the magic named the run.
        starter: the cell that had started the run. If that cell starts another, the magic addresses the other one.
        result: the request id of the message, the id of the fork, or the outcome of another command.
    """

    request: str
    text: str = ""
    repeat: int = 1
    slot: str
    origin: Origin
    run: str
    created: str
    word: str | None
    starter: str | None
    result: str

    @property
    def line(self) -> str:
        """The id of the run's first try, which names the conversation."""
        return first_try(self.run)

    def replaces(self, other: Receipt) -> bool:
        """Return whether both say the same. An editor may give the notebook another inode whenever it saves."""
        ignored = {"origin": {"inode"}}
        return self.request == other.request and self.model_dump(exclude=ignored) == other.model_dump(exclude=ignored)


class _Receipts(BaseModel, defer_build=True):
    receipts: list[Receipt]


_lock = threading.RLock()

_made: dict[str, list[Receipt]] = {}
"""The receipts that each cell has stored in this kernel, oldest first, by a name that lasts as long as the kernel."""

_unsaved: dict[str, list[tuple[Book, Receipt]]] = {}
"""The receipts of VS Code's cells that the saved file did not have yet."""

_watcher: threading.Thread | None = None


def list_of_cell(cell: str) -> str:
    return f"{CELL_RECEIPTS}/{text_token(cell)}"


def list_of_text(text: str) -> str:
    return f"{CELL_RECEIPTS}/{text}"


def list_of_run(run: str) -> str:
    """Return the name of a list that is purged with its run, so that a job's many runs leave nothing behind."""
    return f"{first_try(run) or CELL_RECEIPTS}/receipts"


def load(book: Book, name: str) -> list[Receipt]:
    """Return a list of receipts, oldest first."""
    data = book.core.service.call(book.core.connection.blobs.get, name)
    return _Receipts.model_validate_json(data).receipts if data else []


def made_by(cell: str) -> list[Receipt]:
    return _made.get(cell, [])


def store(book: Book, receipt: Receipt, shared: str, cell: str) -> None:
    """Add a receipt to the list `shared` and to that of its cell, whose name in this kernel is `cell`."""
    with _lock:
        _add(book, receipt, shared)
        _made[cell] = _with(made_by(cell), receipt)
        if receipt.origin.cell is None and editor.has_executed(cell):
            _unsaved.setdefault(cell, []).append((book, receipt))
            _watch_saved_file()


def _add(book: Book, receipt: Receipt, shared: str) -> None:
    names = [list_of_cell(receipt.origin.cell), shared] if receipt.origin.cell else [shared]
    for name in names:
        stored = load(book, name)
        if not (stored and receipt.replaces(stored[-1])):
            data = _Receipts(receipts=_with(stored, receipt)).model_dump_json().encode()
            book.core.service.call(book.core.connection.blobs.put, name, data)


def _with(receipts: list[Receipt], newest: Receipt) -> list[Receipt]:
    return [*(receipt for receipt in receipts if not newest.replaces(receipt)), newest]


def follow_saved_file() -> None:
    """Give each cell that has been saved since its execution the receipts that it has left without an id."""
    with _lock:
        for cell, pending in list(_unsaved.items()):
            match = editor.match(cell, Path(pending[-1][1].origin.notebook))
            if match is None:
                continue
            for book, receipt in pending:
                origin = receipt.origin.model_copy(update={"cell": match.id})
                try:
                    _add(book, receipt.model_copy(update={"origin": origin}), list_of_text(receipt.text))
                except AgentbookError as error:  # the cell still finds the receipt by its text
                    log.info("Could not note the id of a saved cell: %s", error)
            del _unsaved[cell]


cell_listeners.append(follow_saved_file)


def _watch_saved_file() -> None:
    """The user may save the notebook and close it. If the next session starts with an edit, only the id is left."""
    global _watcher

    def watch() -> None:
        while True:
            time.sleep(_POLL_SECONDS)
            follow_saved_file()

    if _watcher is None:
        _watcher = threading.Thread(target=watch, name="agentbook saved cells", daemon=True)
        _watcher.start()
