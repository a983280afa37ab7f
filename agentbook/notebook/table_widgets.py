# pyright: basic
"""The widgets with a table of runs, whose rows open to their cards."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from agentbook.base.errors import RunNotFound, UsageError
from agentbook.book import Book, Run
from agentbook.book.listings import WaitingList
from agentbook.durable.runs import storage
from agentbook.live_views.chat_actions import act, act_on_book
from agentbook.live_views.presenters import DashboardPresenter
from agentbook.notebook.widgets import CardWidget, LiveWidget, RunCard
from agentbook.views.chat import display as chat_display
from agentbook.views.dashboard import RunQuery


class RunTableWidget(LiveWidget):
    """A widget with a table of runs (`run_table.js`), whose rows open to their cards."""

    def __init__(self, book: Book, name: str, style: Sequence[str], beside: Sequence[str]) -> None:
        super().__init__(book, name, style, beside)
        self._book = book
        self._opened: dict[str, CardWidget] = {}

    def _check_visitor(self, message: Mapping[str, object]) -> None:
        super()._check_visitor(message)
        if "run" in message and not self._offers(str(message["run"]), str(message.get("type"))):
            raise UsageError(f"This view does not offer that for run {message['run']!r:.80}.")

    def _offers(self, run: str, kind: str) -> bool:
        """Return whether the view has a control that sends this type of message about a run."""
        raise NotImplementedError

    async def _open(self, message: Mapping[str, object]) -> None:
        run = str(message.get("run"))
        if await storage.load(self._book.core.connection, run) is None:
            raise RunNotFound(f"Run {run!r} not found in this book.")
        if run not in self._opened:
            self._opened[run] = await self._new_card(RunCard(Run(self._book, run)))
        self.send({"type": "opened", "id": message.get("id"), "model": self._opened[run].model_id})

    async def _new_card(self, card: RunCard) -> CardWidget:
        if self._marimo is None:
            return CardWidget(card)
        return await asyncio.wrap_future(self._marimo.submit(lambda: CardWidget(card)))

    def _release(self) -> None:
        super()._release()
        for card in self._opened.values():
            card.close()


class DashboardWidget(RunTableWidget):
    """The live dashboard of a book. With `pending`, it lists only the runs that need a decision."""

    def __init__(self, book: Book, pending: WaitingList | None = None) -> None:
        super().__init__(book, "dashboard", ["chat"], beside=["chat.css", "run_table.css"])
        self._live = self._followers.of_book(book)
        self._pending = pending
        self._presenter = DashboardPresenter(self.send, self._live, RunQuery(pending=pending is not None))

    def _first_copy(self) -> Mapping[str, object]:
        return super()._first_copy() if self._pending is None else self._pending._repr_mimebundle_()

    def _offers(self, run: str, kind: str) -> bool:
        if self._pending is not None and kind in ("open", "say", "withdraw"):
            return False  # it shows the requests, without their conversations
        return self._presenter.lists(run)

    async def _answer(self, message: dict[str, object]) -> None:
        request = str(message.get("id"))
        if message.get("type") == "open":
            await self._open(message)
            return
        reply = await act_on_book(self._book, message)
        if reply:
            self.send(reply)
            return
        run = Run(self._book, str(message.get("run")))
        if await act(run, message, only=run.id if self._has_visitor else None):
            self._live.settled(run.id)
            self.send(chat_display.done(request))
        else:
            await self._presenter.answer(message)
