"""The effects that the static copy of a card names in its marker (internals/notebook.md, Other books)."""

from __future__ import annotations

from agentbook.base import effect_markers
from agentbook.base.effect_markers import Shown
from agentbook.base.ids import try_number
from agentbook.book import Book
from agentbook.durable.runs import storage
from agentbook.history.run_history import History
from agentbook.reuse import made_effects, other_books
from agentbook.reuse.earlier_runs import load_calls
from agentbook.reuse.try_ledger import Ledger


class CardEffects:
    """The effects of all runs that one card has shown. They stay when it turns to another try, or to a fork."""

    def __init__(self, book: Book) -> None:
        self._core = book.core
        self._shown: Shown = {}
        self._earlier: dict[str, Ledger] = {}

    async def read_earlier_tries(self, run: str) -> None:
        """Include the effects of the tries before `run`, which that try need not have repeated."""
        current = await storage.load(self._core.connection, run) if try_number(run) > 1 else None
        if current is not None and current.snapshot.as_try is not None and current.snapshot.status != "purged":
            self._earlier[run] = await load_calls(self._core.connection, run, current.snapshot.as_try.ledger, Ledger)

    def count(self, run: str, history: History) -> None:
        effects = made_effects.effects_of(history.tree(), self._earlier.get(run))
        shown = made_effects.as_work(self._core.book_id, run, [effects])
        self._shown = effect_markers.newest(shown.values(), self._shown.values())

    def marker(self) -> str:
        return other_books.marker(self._core.book_id, self._shown)
