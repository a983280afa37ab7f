"""Which calls ask because their notebook shows another book's effects (internals/notebook.md, Other books).

Running the cells replaces the outputs that show those effects. So the book stores what it has read, and new outputs
repeat it until the user has answered.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from agentbook.base import effect_markers
from agentbook.base.effect_markers import Effects, Shown
from agentbook.base.ids import CELL_RECEIPTS, root_of, text_token
from agentbook.durable.calls.gate import NewCall
from agentbook.durable.journal.approval_requests import approval_id
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.records import ApprovalReason, decode
from agentbook.durable.runs import other_books, storage
from agentbook.durable.runs.snapshots import Origin, RunSnapshot
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.streams import JOURNAL
from agentbook.reuse.call_code import TurnCode
from agentbook.reuse.earlier_effects import is_effect
from agentbook.reuse.made_effects import stamp_of

_TEMPORARY = f"{CELL_RECEIPTS}/temporary"


@dataclass(slots=True)
class _Known:
    """What this process knows about one book.

    Attributes:
        notebook: the notebook that this kernel executes, if it knows the file.
        has_copied_cell: returns whether the second notebook has a copy of the first one's cell, with its own runs.
        seen: the effects of other books, and of such cells, which that notebook has shown.
        own: the effects that it has shown and that need no question.
        stored_for: the notebook's path and its `effect_markers.shown_in` when `seen` was last stored.
        allowed: the effects that the user had allowed at the last look.
    """

    notebook: Origin | None = None
    is_temporary: bool = False
    has_copied_cell: Callable[[Origin, Origin], bool] = lambda _original, _now: False
    seen: Shown = field(default_factory=dict[str, Effects])
    own: Shown = field(default_factory=dict[str, Effects])
    stored_for: tuple[str, Shown] | None = None
    allowed: Shown = field(default_factory=dict[str, Effects])

    def unanswered(self, seen: Shown) -> Shown:
        return {work: effects for work, effects in seen.items() if not effect_markers.covers(self.allowed, effects)}

    async def still_unanswered(self, connection: Connection, seen: Shown) -> Shown:
        """Like `unanswered`, but ask the book first, because any process may have taken the answer."""
        if self.unanswered(seen):
            self.allowed = await other_books.allowed(connection)
        return self.unanswered(seen)


_books: dict[str, _Known] = {}


async def declare_temporary(connection: Connection) -> None:
    """Declare a book of experiments, whose outputs name no effects and whose calls do not ask about other books."""
    _books[await connection.book_id()] = _Known(is_temporary=True)
    await connection.blobs.put(_TEMPORARY, b"1")  # for the other processes of an experiment


def marker(book: str, own: Shown) -> str:
    """Return the attribute of an output that shows the effects `own` of a book."""
    known = _books.get(book, _Known())
    if known.is_temporary:
        return ""
    own = {work: effects._replace(file=_file_of(known.notebook)) for work, effects in own.items()}
    return effect_markers.attribute((known.unanswered(known.seen) | own).values())


def _file_of(origin: Origin | None) -> str:
    return "" if origin is None else text_token(f"{origin.host} {origin.notebook}")[:6]


def has_file(origin: Origin | None) -> bool:
    """Return whether a notebook can ask. A job's kernel does not know the file, and a visitor cannot answer."""
    return origin is not None and not (origin.nameless or origin.visitor)


async def open_notebook(
    connection: Connection, origin: Origin | None, has_copied_cell: Callable[[Origin, Origin], bool]
) -> None:
    """Call `read_notebook` for a book that has just been opened, before a save erases the outputs."""
    if origin is not None and has_file(origin):
        await asyncio.to_thread(effect_markers.read_commit, Path(origin.notebook))
        _books.setdefault(await connection.book_id(), _Known()).has_copied_cell = has_copied_cell
        await read_notebook(connection, origin)


async def read_notebook(connection: Connection, origin: Origin | None) -> Shown:
    """Store the effects of other books that this kernel's notebook shows, and return the unanswered ones."""
    if origin is None or not has_file(origin):
        return {}
    known = _books.setdefault(await connection.book_id(), _Known())
    if known.is_temporary:
        return {}
    known.notebook = origin
    in_file = effect_markers.shown_in(Path(origin.notebook))
    if known.stored_for != (origin.notebook, in_file):
        # After a rename, the new file may already lack what the old one has shown.
        shown = effect_markers.newest(in_file.values(), known.seen.values())
        stored = await _store_seen(connection, known, origin, shown)
        known.seen = effect_markers.newest(known.seen.values(), stored.values())
        known.stored_for = origin.notebook, in_file
    return await known.still_unanswered(connection, known.seen)


async def _store_seen(connection: Connection, known: _Known, origin: Origin, shown: Shown) -> Shown:
    foreign: list[Effects] = []
    for effects in shown.values():
        if effect_markers.covers(known.own, effects):
            continue
        if await _is_own(connection, known, origin, effects):
            known.own[effects.work] = effects
        else:
            foreign.append(effects)
    seen = await other_books.add(connection, f"{CELL_RECEIPTS}/other-books-{text_token(origin.notebook)}", foreign)
    return {} if seen and await connection.blobs.get(_TEMPORARY) else seen


async def _is_own(connection: Connection, known: _Known, origin: Origin, effects: Effects) -> bool:
    """Return whether a notebook finds the run of some effects in this book, and so does not repeat them."""
    is_this_book = effects.book == await connection.book_id()
    if is_this_book and effects.file == _file_of(origin):
        return True
    if not (is_this_book or await connection.copy_id()):  # a copy of a book has another id, but the same records
        return False
    stored = await connection.at(JOURNAL, effects.seq)
    record = stored and decode(stored.data, stored.seq)
    if record is None or stamp_of(record) != effects.stamp:
        return False  # a purged run no longer says whether this notebook has a copy of its cell
    run = await storage.load(connection, root_of(record.run))
    return not (run and run.snapshot.origin and known.has_copied_cell(run.snapshot.origin, origin))


class OtherBooks:
    """The `OtherBooksPort` of one journal."""

    __slots__ = ("_code", "_origin", "_permitted", "_seen", "_writer")

    def __init__(self, origin: Origin, writer: Writer, code: TurnCode | None) -> None:
        self._origin = origin
        self._writer = writer
        self._code = code
        self._seen: Shown | None = None
        self._permitted: set[str] = set()

    @classmethod
    def of(cls, run: RunSnapshot, writer: Writer, code: TurnCode | None) -> OtherBooks | None:
        return cls(run.origin, writer, code) if run.origin and has_file(run.origin) else None

    async def may_ask(self, key: str) -> bool:
        return await self._reason(key) is not None

    async def reason_for(self, call: NewCall) -> ApprovalReason | None:
        if call.approved or call.within in self._permitted:
            self._permitted.add(call.key)  # the steps inside a call belong to it, and often cannot wait
            return None
        return await self._reason(call.key) if self._is_effect(call) else None

    def _is_effect(self, call: NewCall) -> bool:
        if not call.is_users or call.read_only:
            return False
        takes_key = call.kind == "tool" and self._code is not None and self._code.takes_key(call.name)
        return is_effect(call.replay, read_only=False, takes_key=takes_key)

    async def _reason(self, key: str) -> ApprovalReason | None:
        unanswered = await self._unanswered()
        if unanswered:
            return other_books.reason_about(unanswered, await self._writer.connection.book_id())
        # A replayed step finds its answer, which may be a denial, only by asking again.
        asked = self._writer.fold.facts.questions.get(approval_id(key))
        return next((reason for reason in asked.reasons if reason.kind == "other_book"), None) if asked else None

    async def _unanswered(self) -> Shown:
        """Look at the run's notebook, and at this kernel's, which may be that one under a new name."""
        connection = self._writer.connection
        known = _books.setdefault(await connection.book_id(), _Known())
        if known.is_temporary:
            return {}
        in_kernel = await read_notebook(connection, known.notebook)
        origin = self._origin
        if known.notebook is not None and known.notebook.notebook == origin.notebook:
            return in_kernel
        if self._seen is None:
            is_local = origin.host == socket.gethostname()
            in_file = effect_markers.shown_in(Path(origin.notebook)) if is_local else {}
            self._seen = await _store_seen(connection, known, origin, in_file)
        of_run = await known.still_unanswered(connection, self._seen)
        return effect_markers.newest(in_kernel.values(), of_run.values())
