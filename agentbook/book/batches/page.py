# pyright: basic
"""A batch or an evaluation as one HTML file without scripts: its static card, whose rows open to their chats."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from agentbook.base.concurrency import for_each
from agentbook.base.errors import RunNotFound
from agentbook.book.batches.rows import read_for_export
from agentbook.book.reading.progress import call_reporting, reporting
from agentbook.book.run import Run
from agentbook.durable.runs import storage
from agentbook.views import card_file, values
from agentbook.views.batch.card import BatchCard
from agentbook.views.batch.results import BatchRow
from agentbook.views.chat.display import conversation_html

if TYPE_CHECKING:
    from agentbook import Book
    from agentbook.durable.runs.run_index import Report
    from agentbook.views.read_only_card import ReadOnlyCard

_ROWS = 1000
_ROWS_WITH_PANELS = 100
_READ_AT_ONCE = 16
_CHARACTERS = 20_000_000  # of all chats


def render_page(book: Book, rows: Sequence[BatchRow], report: Report, *, is_evaluation: bool) -> bytes:
    """Return the content of the file. This blocks while it reads the rows' runs."""
    read = partial(read_for_export, book.core.connection, book.core.redactor, rows, is_evaluation)
    card = BatchCard(call_reporting(book.core.service, read, report))
    runs = [row.run for row in card.sorted_rows()[:_ROWS]]
    chats: dict[str, str] = {}
    room = _CHARACTERS
    for run, chat in zip(reporting(report, "Exporting", runs), _chats_of(book, runs), strict=True):
        room -= len(chat)
        if room < 0:
            break
        chats[run] = chat
    note = ""
    if len(chats) > _ROWS_WITH_PANELS:
        note = f"Only in the first {_ROWS_WITH_PANELS} rows does a call open to its request and its whole result."
    return card_file.render_static(card.title, card.to_page(chats, note))


def _chats_of(book: Book, runs: Sequence[str]) -> Iterator[str]:
    for start in range(0, len(runs), _READ_AT_ONCE):
        group = runs[start : start + _READ_AT_ONCE]
        builders = book.core.service.call(_read, book, group)
        for index, run in enumerate(group, start):
            yield _chat_of(run, builders.get(run), has_panels=index < _ROWS_WITH_PANELS)


async def _read(book: Book, runs: Sequence[str]) -> dict[str, Callable[[], ReadOnlyCard]]:
    builders: dict[str, Callable[[], ReadOnlyCard]] = {}

    async def read(run: str) -> None:
        with storage.unless_unreadable(run), suppress(RunNotFound):
            builders[run] = await Run(book, run)._read_for_card()

    await for_each(runs, len(runs), read)
    return builders


def _chat_of(run: str, build: Callable[[], ReadOnlyCard] | None, *, has_panels: bool) -> str:
    if build is not None:
        with storage.unless_unreadable(run), suppress(RunNotFound):
            return conversation_html(build().chat, has_panels=has_panels)
    return values.note("This row has no run that can be read.")
