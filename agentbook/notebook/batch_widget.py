# pyright: basic
"""The live card of a batch or an evaluation (`widgets/batch.js`).

Each change sends the whole card (`BatchCard.to_message`), unasked: a request would wait behind the cell that calls
`Book.map`. A view sends ``snapshot``, ``more``, ``find`` with a ``text``, ``open`` with a ``run``, ``try`` with a
``number``, ``graph``, ``export``, ``allow_effects``, and the buttons of `widgets/review.js`. The saved copy always
shows the newest try.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future

from agentbook.base.errors import UsageError
from agentbook.book import Book
from agentbook.book.batches.batch import Batch
from agentbook.book.batches.later_results import effects_of_batch, later_results
from agentbook.book.batches.page import render_page
from agentbook.book.batches.row_checks import decide_for_rows
from agentbook.book.batches.rows import read_earlier_try
from agentbook.book.commands import operations
from agentbook.book.run import timelines_of
from agentbook.live_views.followers import report
from agentbook.notebook.table_widgets import RunTableWidget
from agentbook.reuse import other_books
from agentbook.views import words
from agentbook.views.batch.card import BatchCard
from agentbook.views.batch.results import Results
from agentbook.views.graph.run_graph import of_batch

_FIRST_ROWS = 10
_MORE_ROWS = 100
_GRAPHED_RUNS = 300


class BatchWidget(RunTableWidget):
    def __init__(self, book: Book, batch: Batch) -> None:
        super().__init__(book, "batch", ["chat", "graph"], ["run_table.css"])
        self._batch = batch
        self._card = BatchCard(batch)
        self._shown: Results = batch
        self._limit = _FIRST_ROWS
        self._text = ""
        self._graph = ""
        self._bundle = self._card.to_bundle()
        self._waiting = asyncio.Lock()
        self._requests = 0
        self._refreshing = threading.Lock()
        self._following: Future[None] | None = None

    def __repr__(self) -> str:
        return "<live batch>"

    def show(self) -> Callable[[], None]:
        """Display the card, and return the function that refreshes it."""
        self.display(self._bundle)
        self._expect_script()
        self.refresh()
        self._follow_rows()
        return self._refresh_for_cell

    def _follow_rows(self) -> None:
        """Once the call has returned, show what becomes of the rows that it has left unfinished."""
        if self._batch.tally.is_over and self._following is None and not self._service.closing:
            following = self._service.submit(self._show_later_results())
            following.add_done_callback(report)
            self._following = following

    async def _show_later_results(self) -> None:
        async for batch in later_results(self._book.core.connection, self._batch):
            if self._shown is self._batch:
                self._shown = batch
            self._batch = batch
            self._card = BatchCard(batch)
            await asyncio.to_thread(self.refresh)

    def _release(self) -> None:
        if self._following is not None:
            self._following.cancel()
        super()._release()

    def _effects_marker(self) -> str:
        book = self._book.core.book_id
        return other_books.marker(book, effects_of_batch(book, self._batch))

    def _refresh_for_cell(self) -> None:
        self.refresh()
        # The waiting cell itself makes the last refresh.
        if threading.current_thread() is threading.main_thread():
            self.save_as_output(self._bundle)
        self._follow_rows()

    def _first_copy(self) -> Mapping[str, object]:
        return self._bundle

    def refresh(self) -> None:
        with self._refreshing:
            card = self._card if self._shown is self._batch else BatchCard(self._shown, self._batch.number)
            message = card.to_message(self._limit, self._text, self._opened, is_folded=self._limit == _FIRST_ROWS)
            bundle = self._card.to_bundle(self._graph)
            if bundle != self._bundle:
                self._bundle = bundle
                self.save(bundle)
            if not self._service.closing:
                self._service.loop.call_soon_threadsafe(self.send, message)

    def _offers(self, run: str, kind: str) -> bool:
        return any(row.run == run for row in self._shown.rows)

    async def _answer(self, message: dict[str, object]) -> None:
        match message.get("type"):
            case "open":
                await self._open(message)
                return
            case "export":
                page = await asyncio.to_thread(self._export)
                self.send({"type": "done", "id": message.get("id"), "name": f"{self._card.title}.html", "text": page})
                return
            case "graph":
                drawn = await asyncio.to_thread(self._draw)
                self.send({**drawn, "id": message.get("id")})
            case "keep_answer" | "update" | "allow_hosts" as button:
                await decide_for_rows(self._book.core.connection, self._batch, str(button))
            case "allow_effects" if self._batch.other_book:
                call = self._batch.other_book
                await operations.allow_effects(self._book.core, call.run, call.subject)
                if self._following is not None:  # start again, so that it reads every unfinished row at once
                    self._following.cancel()
                    self._following = None
                    self._follow_rows()
            case "more":
                self._limit += _MORE_ROWS
            case "try":
                await self._show_try(message.get("number"))
            case "find":
                self._text = str(message.get("text", ""))
        self._requests += 1
        request = self._requests
        async with self._waiting:
            if request == self._requests:  # a user types faster than thousands of rows are filtered
                await asyncio.to_thread(self.refresh)

    async def _show_try(self, number: object) -> None:
        batch = self._batch
        if type(number) is int and 1 <= number < batch.number and batch.tally.is_over:
            self._shown = await read_earlier_try(self._book.core.connection, batch, number)
        else:
            self._shown = batch
        self._limit = _FIRST_ROWS

    def _export(self) -> str:
        shown = self._shown
        if not shown.tally.is_over:
            raise UsageError("The batch is still running. Export it when it has ended.")
        progress = self._export_progress(words.progress)
        return render_page(self._book, shown.rows, progress, is_evaluation=shown.is_evaluation).decode()

    def _draw(self) -> dict[str, object]:
        shown = self._shown
        runs = [row.run for row in shown.rows if row.status not in (None, "purged", "unreadable")]
        note = ""
        if len(runs) > _GRAPHED_RUNS:
            note = f"The graph shows a random sample of {_GRAPHED_RUNS} of the {len(runs):,} runs."
            runs = sorted(runs)[:_GRAPHED_RUNS]  # their ids are digests
        timelines = timelines_of(self._book, runs)
        graph = of_batch(timelines)
        if shown is self._batch:
            self._graph = graph.to_html()
            if note:
                self._graph += f'<div class="ab-bar">{note}</div>'
        return {**graph.to_message(), "note": note}
