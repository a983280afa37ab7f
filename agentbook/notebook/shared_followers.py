"""The followers that widgets share, so that a run or a book is read once, however many views show it."""

from __future__ import annotations

import threading
from collections import Counter
from weakref import WeakKeyDictionary

from agentbook.book import Book, Run
from agentbook.live_views.book_follower import LiveRuns
from agentbook.live_views.presenters import RunViews

_views: WeakKeyDictionary[Book, dict[str, RunViews]] = WeakKeyDictionary()
_lists: WeakKeyDictionary[Book, LiveRuns] = WeakKeyDictionary()
_holders = Counter[RunViews | LiveRuns]()
_sharing = threading.Lock()


def followed_runs(book: Book) -> dict[str, RunViews]:
    """Return the followers that some widget holds, by run id."""
    return dict(_views.get(book, {}))


class HeldFollowers:
    """The followers of one widget. The last widget that releases a follower closes it."""

    def __init__(self) -> None:
        self._held: set[RunViews | LiveRuns] = set()

    @property
    def runs(self) -> list[RunViews]:
        return [follower for follower in list(self._held) if isinstance(follower, RunViews)]

    def of_run(self, run: Run) -> RunViews:
        with _sharing:
            known = _views.setdefault(run.book, {})
            if run.id not in known:
                known[run.id] = RunViews(run.book, run.id)
            return self._hold(known[run.id])

    def of_book(self, book: Book) -> LiveRuns:
        with _sharing:
            return self._hold(_lists.setdefault(book, LiveRuns(book)))

    def _hold[T: RunViews | LiveRuns](self, follower: T) -> T:
        if follower not in self._held:
            self._held.add(follower)
            _holders[follower] += 1
        return follower

    def release(self) -> None:
        with _sharing:
            while self._held:
                _release(self._held.pop())


def _release(follower: RunViews | LiveRuns) -> None:
    _holders[follower] -= 1
    if _holders[follower]:
        return
    del _holders[follower]
    follower.close()
    if isinstance(follower, RunViews):
        del _views[follower.live.book][follower.live.run]
    else:
        del _lists[follower.book]
