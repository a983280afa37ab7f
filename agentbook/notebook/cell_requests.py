"""Recognize a magic that has been executed before, and choose its run (internals/notebook.md, Run All)."""

from __future__ import annotations

import secrets
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from IPython.core.getipython import get_ipython
from pydantic import BaseModel

from agentbook.agents.worker.forks import fork_prefix
from agentbook.base.errors import UsageError
from agentbook.base.ids import CELL_RECEIPTS, CELL_REQUEST, text_token
from agentbook.book import Book, Run
from agentbook.book.runtime.notebook_origin import here, whose
from agentbook.durable.runs import storage
from agentbook.durable.runs.snapshots import Origin, RunSnapshot

trail: list[str] = [""]
"""One digest per executed cell, covering the cell's text and that of all cells executed before it."""


@dataclass(slots=True)
class _Execution:
    """The cell that is executing, and how often it has called each magic, and each magic with one text."""

    source: str = ""
    calls: Counter[str] = field(default_factory=Counter[str])


_execution = _Execution()

_senders: dict[tuple[str, str], list[str]] = {}
"""For each run and text, the cells without an id that have sent that text in this kernel, in order."""

_addressed: dict[tuple[str, str], Receipt] = {}
"""The latest receipt of each cell without an id, by that cell and its text."""


def note_cell(text: str) -> None:
    """Record that a cell starts to execute."""
    trail.append(text_token(trail[-1] + text.strip()))
    _execution.source = text.strip()
    _execution.calls.clear()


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


def last_run(book: Book) -> Run:
    """Return the run that a cell last started, resumed or found again; after a restart, the notebook's newest run."""
    if book.last_run is not None:
        return Run(book, book.last_run)
    for run in reversed(_top_level_runs(book)):
        if run.origin and whose(run.origin, here()) == "own":
            return Run(book, run.run)
    raise UsageError("This notebook has no run yet. Start one with %%turn, or name one from %runs.")


def tries_of(run: Run) -> list[str]:
    """Return the ids of the runs of a run's ``%%turn`` cell and of all their forks, oldest first."""
    groups: dict[str, str] = {}
    for found in _top_level_runs(run.book):
        origin = found.origin
        if found.fork and found.fork.of:
            groups[found.run] = groups.get(found.fork.of, found.fork.of)
        elif origin and origin.turn == "unnamed" and whose(origin, here()) != "other":
            groups[found.run] = f"cell {origin.starter}"
        else:
            groups[found.run] = found.run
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
        starter: the cell that had started the run. Its next run is a new try of the conversation.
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

    def id_for(self, run: str, *, again: bool = False) -> str:
        """Return the request id, which is the same in every execution of the cell, unless `again` is set."""
        sender = self._sender
        if not self.origin.cell:
            # Counting equal texts gives an identity that survives a restart, and edits of other cells.
            senders = _senders.setdefault((run, self._text), [])
            if sender not in senders:
                senders.append(sender)
            sender = str(senders.index(sender))
        request = CELL_REQUEST + text_token(f"{sender} {self._text}")[:24]
        return f"{request}.{secrets.token_hex(4)}" if again else request

    def address(self, named: Run | None) -> Run:
        """Return the run that the magic addressed before, or its new try. At first, that is `named` or the default."""
        receipt = self._latest()
        before = self._run_of(receipt) if receipt else None
        if receipt is None or before is None or receipt.word != self._word:
            return named or last_run(self.book)
        self._starter = receipt.starter
        newest = self.book.core.run_of_cell.get(receipt.starter or "")
        if named is not None and not (newest or "").startswith(fork_prefix(named.id)):
            # A variable such as `run` may hold another conversation by now.
            is_reused = named.id != self._word and self._starter_of(named.id) not in (None, receipt.starter)
            if not is_reused:
                newest = named.id
        current = self.book.core.snapshot_of(newest) if newest else None
        if current is None:
            return Run(self.book, before.run)
        went_to_fork = before.run.startswith(fork_prefix(current.run)) and before.created > current.created
        if went_to_fork:
            self.move_conversation(current.run, before.run)
            return Run(self.book, before.run)
        return Run(self.book, current.run)

    def move_conversation(self, original: str, fork: str) -> None:
        """Make a fork the newest try of a conversation, which its other cells then address."""
        self._starter = self._starter or self._starter_of(original)
        if self._starter is not None:
            self.book.core.run_of_cell[self._starter] = fork

    def note_started(self, run: str) -> None:
        """Note that this magic has started a run or found it again, so that later cells follow its new tries."""
        self.book.core.run_of_cell[text_token(f"{self._cell} {self._slot}")] = run

    def receipt(self, run: str) -> Receipt | None:
        """Return the newest receipt of this request for a run."""
        request = self.id_for(run)
        for receipt in reversed(self._own(run)):
            if receipt.request == request and receipt.run == run and (not run or self._run_of(receipt)):
                _addressed[self._sender, self._text] = receipt
                return receipt
        return None

    def earlier_results(self) -> list[str]:
        """Return the results of all texts that this magic has had, newest first."""
        if not self.origin.cell:
            return []
        return [receipt.result for receipt in reversed(self._own("")) if receipt.slot == self._slot]

    def results_of_cell(self) -> set[str]:
        """Return the results of all magics of this cell, if it has an id."""
        return {receipt.result for receipt in self._own("")}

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
        others = [stored for stored in self._load(run) if stored != receipt]
        data = _Receipts(receipts=[*others, receipt]).model_dump_json().encode()
        self.book.core.service.call(self.book.core.connection.blobs.put, self._object_name(run), data)
        _addressed[self._sender, self._text] = receipt

    def _latest(self) -> Receipt | None:
        """Return the newest receipt of this request, or else that of the text from which it was edited."""
        if not self.origin.cell:
            return _addressed.get((self._sender, self._text))
        request = self.id_for("")
        receipts = self._own("")
        same = [receipt for receipt in receipts if receipt.request == request]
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
        return f"{run or CELL_RECEIPTS}/receipts"
