"""Recognize a magic that has been executed before, and choose its run (internals/notebook.md, Run All)."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Any

from agentbook.base.errors import UsageError
from agentbook.base.ids import CELL_REQUEST, OPENING, first_try, plain_id, text_token, try_number
from agentbook.base.optional_libraries import ipython_shell, kernel_request
from agentbook.book import Book, Run
from agentbook.book.run import snapshot_of
from agentbook.book.runtime.notebook_origin import cell_named_in, here, is_unattended, whose
from agentbook.book.runtime.saved_cells import editor
from agentbook.book.tries import newest_try
from agentbook.durable.runs import storage
from agentbook.durable.runs.snapshots import Origin, RunSnapshot
from agentbook.notebook import receipts
from agentbook.notebook.executed_cells import Timing, execution, trail
from agentbook.notebook.receipts import Receipt

_NAMED_RUNS = 3


_claims: dict[tuple[str, str], dict[str, str]] = {}
"""For each conversation and text, the request id of each magic that has sent that text in this kernel."""


def executing_cell() -> Origin:
    return here() or Origin(notebook=str(Path.cwd()))


def _name_in_kernel() -> str:
    """Return a name for the executing cell that needs no stable id, and is valid until the kernel restarts."""
    return cell_named_in(kernel_request()) or (trail[-1] if is_unattended() else execution.source)


def _is_identified(origin: Origin) -> bool:
    """Return whether the receipts that the executing cell finds are surely its own, and not those of an equal one."""
    uri = editor.note(kernel_request())
    if uri is None:
        return origin.cell is not None
    match = editor.match(uri, Path(origin.notebook))
    return bool(receipts.made_by(uri)) or (match is not None and match.is_certain)


class _Conversations:
    """What this kernel has seen of the cells of each conversation. Any of its tries names a conversation."""

    def __init__(self) -> None:
        self._first_cells: dict[str, str] = {}
        self._shown: dict[str, set[str]] = {}
        self._opened_at: dict[str, Timing] = {}
        self._variables: dict[str, dict[str, tuple[str, Run, set[str]]]] = {}

    def note_opening(self, run: str) -> None:
        """Note that the executing cell has the first message of a conversation."""
        line = first_try(run)
        # Two cells of one Run All may have the first text of a named run.
        opened = self._opened_at.get(line)
        if not (self.is_taken(run) or (opened and execution.timing.was_queued_with(opened))):
            self._shown[line] = set()
            self._opened_at[line] = execution.timing
        self._first_cells[line] = _name_in_kernel()
        execution.opened.add(line)

    def note_message(self, run: str, message: str) -> None:
        self._shown.get(first_try(run), set()).add(plain_id(message))
        execution.messages.add(plain_id(message))

    def assign(self, name: str, run: Run, message: str, followed: set[str]) -> None:
        """Set the ``-o`` variable of the cell that has this message, to a new handle for the messages `followed`."""
        handle = ipython_shell().user_ns[name] = Run(run.book, run.id, is_new=run.is_new, messages=followed)
        self._variables.setdefault(first_try(run.id), {})[message] = name, handle, followed

    def variable_of(self, run: str, message: str) -> str | None:
        """Return the ``-o`` variable of the cell that has this message, unless the user has assigned it since."""
        name, value, _ = self._variables.get(first_try(run), {}).get(message, (None, None, None))
        return name if name and ipython_shell().user_ns.get(name) is value else None

    def follow_try(self, run: Run) -> None:
        """Give a newer try to its conversation's ``-o`` variables. Aliases keep the old handle, and so their try."""
        as_try = snapshot_of(run).as_try
        for message, (name, before, followed) in self._variables.get(first_try(run.id), {}).copy().items():
            # A try that starts above a later cell has no answer to that cell's message.
            has_answer = message == OPENING or (as_try and as_try.starts_at in followed)
            if has_answer and try_number(before.id) < try_number(run.id) and self.variable_of(run.id, message):
                self.assign(name, run, message, followed)

    def is_taken(self, run: str) -> bool:
        """Return whether a conversation is known to be that of another ``%%turn``: in this cell, or in one above."""
        if is_unattended() and not executing_cell().cell:
            return first_try(run) in self._first_cells
        return first_try(run) in execution.opened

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
        if is_unattended() or execution.timing.was_queued_with(opened):
            return True
        # VS Code sends each cell when the previous one has ended.
        return editor.has_run_down_from(self._first_cells[first_try(run)], Path(executing_cell().notebook))


conversations = _Conversations()


def repeated_id(message: str) -> str:
    """Return a new request id for a message that is sent again."""
    return f"{plain_id(message)}.{secrets.token_hex(4)}"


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


class UnidentifiedCell(UsageError):
    """A cell without a certain id has a text that another conversation than the current one has received.

    Attributes:
        receipt: the newest receipt of that text, if there is only one such conversation.
    """

    def __init__(self, earlier: list[Receipt], magic: str, text: str, current: str | None) -> None:
        lines = list(dict.fromkeys(receipt.line for receipt in reversed(earlier)))
        equal = [receipt for receipt in earlier if receipt.text == text]
        self.receipt = equal[-1] if equal and len(lines) == 1 else None
        message = (
            f"Nothing was sent, because this may be an old cell of run {' or '.join(lines[:_NAMED_RUNS])}.\n"
            "If it is, first run the %%turn cell of that conversation.\n"
            f"If it is new, name its run: %{magic.replace('_', '')} {first_try(current) if current else 'RUN'} …"
        )
        super().__init__(message)


class CellRequest:
    """One execution of a magic that writes.

    Args:
        text: what the magic asks for, before variables are inserted, and without options such as ``--wait``.
        word: the id or variable by which the magic names its run.
    """

    def __init__(self, book: Book, magic: str, text: str, word: str | None = None) -> None:
        self.book = book
        self.origin = executing_cell()
        self._magic = magic
        self._word = word
        self._text = text_token(f"{magic} {text}")
        execution.calls.update([magic, self._text])
        self._slot = f"{magic} {execution.calls[magic]}"
        self._repeat = execution.calls[self._text]
        self._cell = _name_in_kernel()
        self._sender = f"{self._cell} {self._repeat}"
        self._starter: str | None = None
        self._ids: dict[str, str] = {}

    def id_for(self, run: str) -> str:
        """Return the request id, which is the same in every execution of the cell, and for every try."""
        line = first_try(run)
        if line not in self._ids:
            claims = _claims.setdefault((line, self._text), {})
            self._ids[line] = self._recorded_id(line) or claims.get(self._sender) or self._unclaimed_id(line)
            claims[self._sender] = self._ids[line]
        return self._ids[line]

    def _recorded_id(self, line: str) -> str | None:
        own = [receipt for receipt in self._of_cell() if self._is_same(receipt) and receipt.line == line]
        return own[-1].request if own else None

    def _unclaimed_id(self, line: str) -> str:
        """Take over a request that may have been this cell's, or else derive a new id."""
        earlier = [receipt.request for receipt in self._maybe_own(line) if receipt.line == line]
        if self.origin.cell:
            return earlier[0] if earlier else self._derived(f"{self.origin.cell} {self._repeat}")
        # Counting equal texts gives an identity that survives a restart, and edits of other cells.
        claimed = _claims[line, self._text].values()
        counted = [self._derived(str(number)) for number in range(len(claimed) + 1)]
        free = [request for request in counted if request not in claimed]
        return earlier[0] if earlier and free[0] not in earlier else free[0]

    def _derived(self, sender: str) -> str:
        return CELL_REQUEST + text_token(f"{sender} {self._text}")[:24]

    def _is_same(self, receipt: Receipt) -> bool:
        return (receipt.text, receipt.repeat) == (self._text, self._repeat)

    def _maybe_own(self, run: str = "") -> list[Receipt]:
        """Return this notebook's receipts for the same text, except those that are known to be another magic's."""
        equal = [receipt for receipt in self._load(self._shared_list(run)) if receipt.text == self._text]
        owned = {(receipt.line, receipt.request) for receipt in equal if receipt.origin.cell}

        def is_free(receipt: Receipt) -> bool:
            claims = _claims.get((receipt.line, self._text), {})
            if any(request == receipt.request and sender != self._sender for sender, request in claims.items()):
                return False
            return not (self.origin.cell and (receipt.line, receipt.request) in owned)

        return list(filter(is_free, equal))

    def lines(self) -> set[str]:
        """Return the conversations for which this magic has a receipt, even one from before its cell had an id."""
        own = [receipt for receipt in self._of_cell() if receipt.slot.split()[0] == self._magic]
        return {receipt.line for receipt in [*own, *self._maybe_own()]}

    def address(self, named: Run | None) -> Run:
        """Return the newest try of the magic's conversation. An id such as ``shop--try2`` means exactly that try.

        Raises:
            UsageError: The cell is not identified, and does not tell which conversation it means.
        """
        if named is not None and named.id == self._word != first_try(named.id):
            return named
        return newest_of(self._conversation(named))

    def _conversation(self, named: Run | None) -> Run:
        """Return the run that the magic addressed before, or its successor; at first, `named` or the default."""
        if named is not None and named.id == self._word:
            return named
        before = self._addressed_before(named)
        is_identified = _is_identified(self.origin)
        if is_unattended() or (is_identified and self._of_cell()):
            return before or named or last_run(self.book)

        # This may be an old cell of any conversation that has received its text.
        earlier = [receipt for receipt in self._maybe_own() if receipt.word == self._word and self._run_of(receipt)]
        latest = self._latest()
        if before is not None and latest is not None:
            earlier.append(latest)
        current = named.id if named else self.book.last_run
        for receipt in earlier:
            if current is not None and (first_try(current) == receipt.line or current == receipt.result):
                return Run(self.book, receipt.run)
        follows_current = current is not None and not kernel_request()  # a terminal has no old cells to go back to
        if earlier and not follows_current:
            raise UnidentifiedCell(earlier, self._magic, self._text, current)
        if current is None and not is_identified:
            raise UsageError(
                "Nothing was sent: this kernel has not shown a run yet. First run the %%turn cell of the conversation, "
                f"or name its run after the magic. This notebook's newest run is {first_try(last_run(self.book).id)}."
            )
        return named or last_run(self.book)

    def _addressed_before(self, named: Run | None) -> Run | None:
        """Return the run that the cell's receipts name, or the one that has succeeded it."""
        receipt = self._latest()
        before = self._run_of(receipt) if receipt else None
        if receipt is None or before is None or receipt.word != self._word:
            return None
        self._starter = receipt.starter
        # A variable such as `run` may hold another conversation by now.
        if named is not None and self._starter_of(named.id) in (None, receipt.starter):
            return named
        successor = self.book.core.run_of_cell.get(receipt.starter or "")
        if successor is None or self.book.core.snapshot_of(successor) is None:
            return Run(self.book, before.run)
        return Run(self.book, successor)

    def note_started(self, run: str) -> None:
        """Note that this magic has started a run or found it again, so that later cells follow its new tries."""
        self.book.core.run_of_cell[text_token(f"{self.origin.cell or self._cell} {self._slot}")] = run

    def receipt(self, run: str, *, any_try: bool = False) -> Receipt | None:
        """Return the newest receipt of this request for a run, or for any try of its cell."""
        request = self.id_for(run)
        for receipt in reversed(self._known(run)):
            is_for_run = receipt.line == first_try(run) if any_try else receipt.run == run
            if receipt.request == request and is_for_run and (not run or self._run_of(receipt)):
                self._keep(receipt.model_copy(update=self._identity))
                return receipt
        return None

    def history(self, run: str) -> list[Receipt]:
        """Return this magic's receipts for all tries of a conversation, whatever its text was, newest first."""
        request = self.id_for(run)
        of_line = [receipt for receipt in reversed(self._known(run)) if receipt.line == first_try(run)]
        # If a line was deleted from the cell, this magic has the slot of one that is still there.
        unclaimed = [receipt for receipt in of_line if receipt.request not in execution.messages]
        return [receipt for receipt in unclaimed if receipt.request == request or receipt.slot == self._slot]

    def own_ids(self, run: str) -> list[str]:
        """Return the request id, and then those of the magic's earlier texts."""
        return [self.id_for(run), *(receipt.request for receipt in self.history(run))]

    def record(self, run: str, result: str = "") -> None:
        """Store the receipt of this request for a run."""
        snapshot = self.book.core.snapshot_of(run) if run else None
        receipt = Receipt(
            request=self.id_for(run),
            text=self._text,
            run=run,
            created=snapshot.created if snapshot else "",
            word=self._word,
            starter=self._starter or self._starter_of(run),
            result=result,
            **self._identity,
        )
        self._keep(receipt)

    @property
    def _identity(self) -> dict[str, Any]:
        return {"origin": self.origin, "slot": self._slot, "repeat": self._repeat}

    def _keep(self, receipt: Receipt) -> None:
        receipts.store(self.book, receipt, self._shared_list(receipt.run), self._cell)

    def _known(self, run: str) -> list[Receipt]:
        """Return this cell's receipts, after those that have its request id for a conversation."""
        request = self.id_for(run)
        shared = [receipt for receipt in self._load(self._shared_list(run)) if receipt.request == request]
        return [*shared, *self._of_cell()]

    def _of_cell(self) -> list[Receipt]:
        """Return the receipts that are known to be this cell's, oldest first."""
        if self.origin.cell:
            return self._load(receipts.list_of_cell(self.origin.cell))
        return receipts.made_by(self._cell)

    def _latest(self) -> Receipt | None:
        """Return the newest receipt of this request, or else that of the text from which it was edited."""
        own = self._of_cell()
        same = list(filter(self._is_same, own))
        edited = [receipt for receipt in own if receipt.slot == self._slot]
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

    def _load(self, name: str) -> list[Receipt]:
        """Return the receipts of this notebook, oldest first. A copy of it has the same cell ids."""
        return [receipt for receipt in receipts.load(self.book, name) if whose(receipt.origin, self.origin) != "other"]

    def _shared_list(self, run: str) -> str:
        return receipts.list_of_run(run) if is_unattended() else receipts.list_of_text(self._text)
