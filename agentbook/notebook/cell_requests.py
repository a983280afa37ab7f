"""Recognize a magic that has been executed before, and choose its run (internals/notebook.md, Run All)."""

from __future__ import annotations

import secrets
import time
from collections import Counter
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

from IPython.core.getipython import get_ipython
from pydantic import BaseModel

from agentbook.base.errors import UsageError
from agentbook.base.ids import CELL_RECEIPTS, CELL_REQUEST, first_try, text_token
from agentbook.book import Book, Run
from agentbook.book.runtime.notebook_origin import here, whose
from agentbook.book.tries import newest_try
from agentbook.durable.runs import storage
from agentbook.durable.runs.snapshots import Origin, RunSnapshot

trail: list[str] = [""]
"""One digest per executed cell, covering the cell's text and that of all cells executed before it."""


_QUEUING_SECONDS = 2.0


class _Timing(NamedTuple):
    """The seconds at which a cell was sent, by the front end's clock if it says so, and started, by the kernel's."""

    sent: float | None = None
    started: float = 0.0

    def was_queued_with(self, earlier: _Timing) -> bool:
        """Return whether the front end sent both cells at once. Otherwise it has waited while the earlier one ran."""
        if self.sent is None or earlier.sent is None or self is earlier:
            return False
        return self.sent - earlier.sent < min(_QUEUING_SECONDS, (self.started - earlier.started) / 2)


@dataclass(slots=True)
class _Execution:
    """The cell that is executing.

    Attributes:
        calls: how often it has called each magic, and each magic with one text.
        opened: the conversations that it has started or found again, by their first try.
        messages: the request ids of the messages that it has sent or found again.
    """

    source: str = ""
    timing: _Timing = field(default_factory=_Timing)
    calls: Counter[str] = field(default_factory=Counter[str])
    opened: set[str] = field(default_factory=set[str])
    messages: set[str] = field(default_factory=set[str])


_execution = _Execution()

_senders: dict[tuple[str, str], list[str]] = {}
"""For each run and text, the cells without an id that have sent that text in this kernel, in order."""

_receipts: dict[str, list[Receipt]] = {}
"""The receipts that each cell without an id has stored or found in this kernel, oldest first."""


def note_cell(text: str) -> None:
    """Record that a cell starts to execute."""
    trail.append(text_token(trail[-1] + text.strip()))
    _execution.source = text.strip()
    sent = _from_front_end("header").get("date")
    _execution.timing = _Timing(sent.timestamp() if isinstance(sent, datetime) else None, time.monotonic())
    _execution.calls.clear()
    _execution.opened.clear()
    _execution.messages.clear()


def executing_cell() -> Origin:
    return here() or Origin(notebook=str(Path.cwd()))


def is_unattended() -> bool:
    """Return whether a program such as nbclient executes the notebook, and so executes each cell only once."""
    return _from_front_end("content").get("allow_stdin") is False


def _from_front_end(part: str) -> dict[str, Any]:
    shell: Any = get_ipython()
    if not hasattr(shell, "get_parent"):  # a terminal
        return {}
    return shell.get_parent().get(part, {})


def _name_in_kernel() -> str:
    """Return a name for the executing cell that needs no stable id, and is valid until the kernel restarts."""
    temporary_id = _from_front_end("metadata").get("cellId")
    if temporary_id:
        return str(temporary_id)
    return trail[-1] if is_unattended() else _execution.source


class _Conversations:
    """What this kernel has seen of the cells of each conversation. Any of its tries names a conversation."""

    def __init__(self) -> None:
        self._first_cells: dict[str, str] = {}
        self._shown: dict[str, set[str]] = {}
        self._opened_at: dict[str, _Timing] = {}

    def note_opening(self, run: str) -> None:
        """Note that the executing cell has the first message of a conversation."""
        line = first_try(run)
        # Two cells of one Run All may have the first text of a named run.
        opened = self._opened_at.get(line)
        if not (self.is_taken(run) or (opened and _execution.timing.was_queued_with(opened))):
            self._shown[line] = set()
            self._opened_at[line] = _execution.timing
        self._first_cells[line] = _name_in_kernel()
        _execution.opened.add(line)

    def note_message(self, run: str, message: str) -> None:
        self._shown.get(first_try(run), set()).add(plain_id(message))
        _execution.messages.add(plain_id(message))

    def is_taken(self, run: str) -> bool:
        """Return whether a conversation is known to be that of another ``%%turn``: in this cell, or in one above."""
        if is_unattended() and not executing_cell().cell:
            return first_try(run) in self._first_cells
        return first_try(run) in _execution.opened

    def is_opened_by_this_cell(self, run: str) -> bool:
        return self._first_cells.get(first_try(run)) == _name_in_kernel()

    def shown_since_opening(self, run: str) -> set[str] | None:
        """Return the messages whose cells have run since the first cell did, or None if that has not run."""
        return self._shown.get(first_try(run))

    def has_seen_cells_above(self, run: str) -> bool:
        """Return whether all cells between a conversation's first one and this one have just run, as in Run All."""
        opened = self._opened_at.get(first_try(run))
        if opened is None:
            return False
        return is_unattended() or _execution.timing.was_queued_with(opened)


conversations = _Conversations()


def repeated_id(message: str) -> str:
    """Return a new request id for a message that is sent again."""
    return f"{plain_id(message)}.{secrets.token_hex(4)}"


def plain_id(message: str) -> str:
    """Return the request id from which a `repeated_id` was made."""
    return message.partition(".")[0]


def newest_of(run: Run) -> Run:
    """Return the newest try of a run's cell."""
    core = run.book.core
    newest = core.service.call(newest_try, core.connection, run.id)
    return run if newest == run.id else Run(run.book, newest)


def last_run(book: Book) -> Run:
    """Return the run that a cell last started, resumed or found again; after a restart, the notebook's newest run."""
    if book.last_run is not None:
        return newest_of(Run(book, book.last_run))
    for run in reversed(_top_level_runs(book)):
        if run.origin and whose(run.origin, here()) == "own":
            return Run(book, run.run)
    raise UsageError("This notebook has no run yet. Start one with %%turn, or name one from %runs.")


def tries_of(run: Run) -> list[str]:
    """Return the ids of the tries of a run's cell and of all their forks, oldest first."""
    groups: dict[str, str] = {}
    for found in _top_level_runs(run.book):
        if found.fork and found.fork.of:
            groups[found.run] = groups.get(found.fork.of, first_try(found.fork.of))
        else:
            groups[found.run] = first_try(found.run)
    return [name for name, group in groups.items() if group == groups.get(run.id)]


def _top_level_runs(book: Book) -> list[RunSnapshot]:
    async def load() -> list[RunSnapshot]:
        return [run async for run in storage.every(book.core.connection) if run.status != "purged"]

    runs = [run for run in book.core.service.call(load) if not (run.parent or run.started_by or run.in_batch)]
    return sorted(runs, key=lambda run: run.created)


class Receipt(BaseModel, frozen=True, defer_build=True):
    """The record that a magic has addressed a run. It contains none of the user's text.

    Attributes:
        request: the id that is derived from the cell and the magic's text.
        slot: the magic's name and its number within the cell, which stay the same when the text is edited.
        origin: the magic's notebook and cell.
        run: the run's id; empty for a command to the whole book.
        created: when that run was created. The id of a purged run may be used again.
        word: the id or variable by which the magic named the run.
        starter: the cell that had started the run. If that cell starts another, the magic addresses the other one.
        result: the request id of the message, the id of the fork, or the outcome of another command.
    """

    request: str
    slot: str
    origin: Origin
    run: str
    created: str
    word: str | None
    starter: str | None
    result: str


class _Receipts(BaseModel, defer_build=True):
    receipts: list[Receipt]


class CellRequest:
    """One execution of a magic that writes.

    Args:
        text: what the magic asks for, before variables are inserted, and without options such as ``--wait``.
        word: the id or variable by which the magic names its run.
    """

    def __init__(self, book: Book, magic: str, text: str, word: str | None = None) -> None:
        self.book = book
        self.origin = executing_cell()
        self._word = word
        self._text = text_token(f"{magic} {text}")
        _execution.calls.update([magic, self._text])
        self._slot = f"{magic} {_execution.calls[magic]}"
        self._cell = self.origin.cell or _name_in_kernel()
        self._sender = f"{self._cell} {_execution.calls[self._text]}"
        self._starter: str | None = None

    def id_for(self, run: str) -> str:
        """Return the request id, which is the same in every execution of the cell, and for every try."""
        sender = self._sender
        if not self.origin.cell:
            # Counting equal texts gives an identity that survives a restart, and edits of other cells.
            senders = _senders.setdefault((first_try(run), self._text), [])
            if sender not in senders:
                senders.append(sender)
            sender = str(senders.index(sender))
        return CELL_REQUEST + text_token(f"{sender} {self._text}")[:24]

    def address(self, named: Run | None) -> Run:
        """Return the newest try of the magic's conversation. An id such as ``shop--try2`` means exactly that try."""
        if named is not None and named.id == self._word != first_try(named.id):
            return named
        return newest_of(self._conversation(named))

    def _conversation(self, named: Run | None) -> Run:
        """Return the run that the magic addressed before, or its successor; at first, `named` or the default."""
        receipt = self._latest()
        before = self._run_of(receipt) if receipt else None
        if receipt is None or before is None or receipt.word != self._word:
            return named or last_run(self.book)
        self._starter = receipt.starter
        if named is not None:
            # A variable such as `run` may hold another conversation by now.
            is_reused = named.id != self._word and self._starter_of(named.id) not in (None, receipt.starter)
            if not is_reused:
                return named
        successor = self.book.core.run_of_cell.get(receipt.starter or "")
        if successor is None or self.book.core.snapshot_of(successor) is None:
            return Run(self.book, before.run)
        return Run(self.book, successor)

    def note_started(self, run: str) -> None:
        """Note that this magic has started a run or found it again, so that later cells follow its new tries."""
        self.book.core.run_of_cell[text_token(f"{self._cell} {self._slot}")] = run

    def receipt(self, run: str, *, any_try: bool = False) -> Receipt | None:
        """Return the newest receipt of this request for a run, or for any try of its cell."""
        request = self.id_for(run)
        for receipt in reversed(self._own(run)):
            is_for_run = first_try(receipt.run) == first_try(run) if any_try else receipt.run == run
            if receipt.request == request and is_for_run and (not run or self._run_of(receipt)):
                self._remember(receipt)
                return receipt
        return None

    def history(self, run: str) -> list[Receipt]:
        """Return this magic's receipts for all tries of a conversation, whatever its text was, newest first."""
        request = self.id_for(run)
        receipts = self._own(run)
        if not self.origin.cell:
            receipts = [*(receipt for receipt in receipts if receipt.request == request), *self._of_cell()]
        of_line = [receipt for receipt in reversed(receipts) if first_try(receipt.run) == first_try(run)]
        # If a line was deleted from the cell, this magic has the slot of one that is still there.
        unclaimed = [receipt for receipt in of_line if receipt.request not in _execution.messages]
        return [receipt for receipt in unclaimed if receipt.request == request or receipt.slot == self._slot]

    def own_ids(self, run: str) -> list[str]:
        """Return the request id, and then those of the magic's earlier texts."""
        return [self.id_for(run), *(receipt.request for receipt in self.history(run))]

    def record(self, run: str, result: str = "") -> None:
        """Store the receipt of this request for a run."""
        snapshot = self.book.core.snapshot_of(run) if run else None
        receipt = Receipt(
            request=self.id_for(run),
            slot=self._slot,
            origin=self.origin,
            run=run,
            created=snapshot.created if snapshot else "",
            word=self._word,
            starter=self._starter or self._starter_of(run),
            result=result,
        )
        self._remember(receipt)
        stored = self._load(run)
        if stored[-1:] == [receipt]:
            return
        others = [other for other in stored if other != receipt]
        data = _Receipts(receipts=[*others, receipt]).model_dump_json().encode()
        self.book.core.service.call(self.book.core.connection.blobs.put, self._object_name(run), data)

    def _remember(self, receipt: Receipt) -> None:
        if not self.origin.cell:
            others = [other for other in _receipts.get(self._cell, ()) if other != receipt]
            _receipts[self._cell] = [*others, receipt]

    def _of_cell(self) -> list[Receipt]:
        """Return the receipts that are known to be this cell's, oldest first."""
        return self._own("") if self.origin.cell else _receipts.get(self._cell, [])

    def _latest(self) -> Receipt | None:
        """Return the newest receipt of this request, or else that of the text from which it was edited."""
        receipts = self._of_cell()
        same = [receipt for receipt in receipts if receipt.request == self.id_for(receipt.run)]
        edited = [receipt for receipt in receipts if receipt.slot == self._slot]
        return next(reversed(same or edited), None)

    def _run_of(self, receipt: Receipt) -> RunSnapshot | None:
        run = self.book.core.snapshot_of(receipt.run)
        return run if run and run.created == receipt.created else None

    def _starter_of(self, name: str) -> str | None:
        for cell, run in self.book.core.run_of_cell.copy().items():
            if run == name:
                return cell
        run = self.book.core.snapshot_of(name) if name else None
        if run and run.origin and run.origin.turn and run.fork is None:
            return run.origin.starter
        return None

    def _own(self, run: str) -> list[Receipt]:
        """Return the receipts of this notebook, oldest first. A copy of it has the same cell ids."""
        return [receipt for receipt in self._load(run) if whose(receipt.origin, self.origin) != "other"]

    def _load(self, run: str) -> list[Receipt]:
        data = self.book.core.service.call(self.book.core.connection.blobs.get, self._object_name(run))
        if data:
            return _Receipts.model_validate_json(data).receipts
        return []

    def _object_name(self, run: str) -> str:
        if self.origin.cell:
            return f"{CELL_RECEIPTS}/{text_token(self.origin.cell)}"
        return f"{first_try(run) or CELL_RECEIPTS}/receipts"
