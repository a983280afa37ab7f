# pyright: basic
"""A batch or an evaluation as one HTML file without scripts: its static card, whose rows open to their chats."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from agentbook.base.errors import RunNotFound
from agentbook.book.batches.batch import BatchRow
from agentbook.book.batches.card import BatchCard
from agentbook.book.batches.rows import read_for_export
from agentbook.book.run import Run
from agentbook.durable.runs import storage
from agentbook.views import card_file, values
from agentbook.views.chat.display import conversation_html

if TYPE_CHECKING:
    from agentbook import Book

_ROWS = 1000
_ROWS_WITH_PANELS = 100
_CHARACTERS = 20_000_000  # of all chats


def render_page(book: Book, rows: Sequence[BatchRow], *, is_evaluation: bool) -> bytes:
    """Return the content of the file. This blocks while it reads the rows' runs."""
    results = book.core.service.call(read_for_export, book.core.connection, rows, is_evaluation)
    card = BatchCard(results)
    chats: dict[str, str] = {}
    room = _CHARACTERS
    for row in card.sorted_rows()[:_ROWS]:
        chat = _chat_of(Run(book, row.run), has_panels=len(chats) < _ROWS_WITH_PANELS)
        room -= len(chat)
        if room < 0:
            break
        chats[row.run] = chat
    note = ""
    if len(chats) > _ROWS_WITH_PANELS:
        note = f"Only in the first {_ROWS_WITH_PANELS} rows does a call open to its request and its whole result."
    return card_file.render_static(card.title, card.to_page(chats, note))


def _chat_of(run: Run, *, has_panels: bool) -> str:
    with storage.unless_unreadable(run.id), suppress(RunNotFound):
        return conversation_html(run._read_only_card().chat, has_panels=has_panels)
    return values.note("This row has no run that can be read.")
