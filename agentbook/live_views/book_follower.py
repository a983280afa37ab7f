"""`LiveRuns` subscribes to the changes of all runs, for a dashboard. Like `LiveRun`, it runs on the service loop."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Iterable
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple, cast

from pydantic import JsonValue

from agentbook.base.errors import AgentbookError, JournalError
from agentbook.base.ids import root_of
from agentbook.base.media_types import size_in_words
from agentbook.book import Book
from agentbook.book.reading.dashboard_runs import DashboardRuns, has_row
from agentbook.book.reading.figures import FigureReader
from agentbook.book.reading.live_facts import asks_of
from agentbook.book.reading.outcome import info_with_holder, newest_answer, resting
from agentbook.book.reading.progress import REFRESH_SECONDS
from agentbook.durable.runs import storage
from agentbook.durable.runs.consumer import SERVER_ERRORS
from agentbook.durable.runs.drivers import waits_unannounced
from agentbook.durable.runs.liveness import has_lost_holder
from agentbook.durable.runs.run_index import IndexEntry
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.durable.runs.status_words import word_of
from agentbook.jetstream.client.streams import RUNS, stored_bytes
from agentbook.live_views.followers import CONNECTION_SECONDS, report, trouble_of
from agentbook.views import markdown
from agentbook.views.chat.types import Ask
from agentbook.views.dashboard import Dashboard, RunLine, RunQuery, dashboard, in_one_line, line_of
from agentbook.views.run_facts import RunFigures

log = logging.getLogger(__name__)

_RUNS_BATCH_SECONDS = 0.1
_SIZE_SECONDS = 5.0
_ASKS_SECONDS = 2.0
_ASKS_SHARE = 20  # rereading pending requests takes at most a twentieth of the time


class _Counted(NamedTuple):
    """A run's figures, read when the newest snapshot of the run and its sub-agents had the sequence `snapshot_seq`."""

    snapshot_seq: int
    figures: RunFigures | None


class LiveRuns:
    """Follows the runs of a book, and notifies its listeners of changes.

    Turns, tokens and warnings are read incrementally, one run at a time, and only for the runs that are shown.

    A search or a sort reads in slices of time. After each slice, the listeners call `now`, which requests the next one.
    So they show the progress, and the reading stops when no listener has such a query any more.
    """

    def __init__(self, book: Book) -> None:
        self.book = book
        self._lines: dict[str, RunLine] = {}
        self._runs: dict[str, RunSnapshot] = {}
        self._asks_read: set[str] = set()
        self._answers_read: set[str] = set()
        self._asks_took = 0.0
        self._reading_asks = asyncio.Lock()
        self._stored: dict[str, int] = {}  # run, of sub-agents too -> the sequence of its snapshot
        self._counted: dict[str, _Counted] = {}
        self._readers: dict[str, FigureReader] = {}
        self._growing: set[str] = set()
        self._tree_changed: dict[str, int] = {}  # root -> the sequence of the newest snapshot in its tree
        self._shown: dict[str, None] = {}
        self._source = DashboardRuns(book.core.connection, self._take)
        self._incomplete: Callable[[], Dashboard] | None = None
        self._uncounted: list[str] = []
        self._must_recount = False
        self._trouble = ""
        self._size = 0
        self._listeners: dict[int, Callable[[], None]] = {}
        self._changed = asyncio.Event()
        self._ready = asyncio.Event()
        self._following: asyncio.Task[None] | None = None

    async def dashboard(self, limit: int, query: RunQuery) -> Dashboard:
        """Return the current dashboard. The first call reads the runs. A search or a sort may still be incomplete."""
        self._follow()
        await self._ready.wait()
        if not self._trouble and not query.needs_all:
            await self._source.complete(partial(self._select, limit, query))
        self.now(limit, query)  # notes which runs are shown
        # Include pending requests, or a page that reconnects would drop a question that the user is answering.
        with suppress(TimeoutError):
            async with asyncio.timeout(_ASKS_SECONDS), self._reading_asks:
                await self._read_asks()
        return self.now(limit, query)

    def _select(self, limit: int, query: RunQuery) -> Dashboard:
        shown = dashboard([*self._lines.values(), *self._source.unread], limit, query, trouble=self._trouble)
        return replace(shown, stored=self._size)

    async def _read_older(self) -> None:
        try:
            if self._must_recount:
                self._must_recount = False
                await self._source.recount()
            incomplete = self._incomplete
            self._incomplete = None
            if incomplete is not None:
                await self._source.complete(incomplete, REFRESH_SECONDS)
        except JournalError as error:
            log.debug("could not read older runs, will retry: %s", error)
            self._must_recount = True
            self._changed.set()

    def now(self, limit: int, query: RunQuery) -> Dashboard:
        shown = self._select(limit, query)
        if shown.missing:
            self._incomplete = partial(self._select, limit, query)
            self._changed.set()
        elif query.by in ("turns", "tokens"):  # to be sorted by these, all must be counted
            shown = replace(shown, progress=self._request_counts())
        wanted = dict.fromkeys(line.run for line in shown.lines if not line.size)
        if not wanted.keys() <= self._shown.keys():
            self._shown.update(wanted)
            self._changed.set()
        return shown

    def _request_counts(self) -> tuple[str, int, int] | None:
        """Request the tokens of all runs, and return the progress. Runs in flight would make the bar flicker."""
        self._uncounted = [run for run in self._lines if self._is_outdated(run)]
        if self._uncounted:
            self._changed.set()
        left = sum(run not in self._counted and self._runs[run].ended for run in self._uncounted)
        if not left:
            return None
        return "Counting tokens", len(self._lines) - left, len(self._lines)

    def settled(self, run: str) -> None:
        """Reload a run's pending requests, because a user has settled one."""
        self._asks_read.discard(run)
        self._changed.set()

    def listen(self, key: int, changed: Callable[[], None]) -> None:
        """Register `changed` to be called, at a limited rate, whenever a run may have changed."""
        self._listeners[key] = changed
        self._follow()

    def forget(self, key: int) -> None:
        self._listeners.pop(key, None)

    def close(self) -> None:
        if self._following is not None:
            self._following.cancel()

    def _follow(self) -> None:
        if self._following is None or self._following.done():
            self._following = asyncio.create_task(self._watch(), name="view of the runs")
            self._following.add_done_callback(report)

    async def _watch(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._read())
            group.create_task(self._watch_connection())
            group.create_task(self._poll_asks())
            group.create_task(self._poll_size())
            await self._ready.wait()
            while True:
                self._changed.clear()
                await self._read_older()
                self._notify()
                async with self._reading_asks:
                    await self._read_asks()
                await self._read_answers()
                self._shown = {run: None for run in self._shown if run in self._lines}
                await self._count(list(self._shown))
                uncounted = self._uncounted
                self._uncounted = []
                await self._count(uncounted, REFRESH_SECONDS)
                await self._changed.wait()
                await asyncio.sleep(_RUNS_BATCH_SECONDS)

    def _notify(self) -> None:
        for changed in list(self._listeners.values()):
            changed()

    async def _read(self) -> None:
        connection = self.book.core.connection
        reached = 0
        while not self._ready.is_set():
            try:
                reached = await self._source.start()
                await self._read_size()
                self._ready.set()
            except JournalError as error:
                log.debug("could not read the runs: %s", error)
        async with aclosing(connection.follow(RUNS, connection.names.run("*"), start=reached + 1)) as following:
            async for stored in following:
                entry = IndexEntry.of(stored)
                if self._source.unread and entry.run not in self._stored:
                    self._must_recount = True
                self._take(entry)

    def _take(self, stored: IndexEntry) -> None:
        run = stored.run
        snapshot = stored.snapshot
        if stored.seq <= self._stored.get(run, 0):
            return
        if snapshot is None:
            log.warning("run omitted from the dashboard: %s", stored.error)
            return
        self._changed.set()
        root = root_of(run)
        self._tree_changed[root] = max(stored.seq, self._tree_changed.get(root, 0))
        if not has_row(snapshot):
            self._readers.pop(run, None)
            self._lines.pop(run, None)
            self._runs.pop(run, None)
        else:
            counted = self._counted.get(run)
            asks = self._lines[run].asks if run in self._lines else ()
            line = line_of(snapshot).with_figures(counted and counted.figures)
            if line.turns is not None:  # the figures are read later, and a finished run must not lack its last turn
                line = replace(line, turns=max(line.turns, snapshot.step.turns))
            self._lines[run] = line
            self._runs[run] = snapshot
            if asks and self._may_ask(run):  # keep them until they are reloaded: a user may be typing an answer
                self._set_asks(run, asks)
            self._asks_read.discard(run)
            self._answers_read.discard(run)
        self._stored[run] = stored.seq

    def _update(self, run: str, **fields: object) -> None:
        self._set_line(replace(self._lines[run], **fields))

    def _set_line(self, line: RunLine) -> None:
        if line != self._lines[line.run]:
            self._lines[line.run] = line
            self._changed.set()

    def _set_asks(self, run: str, asks: tuple[Ask, ...]) -> None:
        self._update(run, asks=asks, status_text=word_of(self._runs[run], is_asking=bool(asks)))

    def _may_ask(self, run: str) -> bool:
        snapshot = self._runs[run]
        if snapshot.unknown_steps:
            return True
        if snapshot.ended:
            return False
        if snapshot.is_block:
            return True
        return run in self._shown and line_of(snapshot).person

    async def _poll_asks(self) -> None:
        """Poll for pending requests: a question asked in a cell, or one resolved halt of many, changes no snapshot.

        Neither do the turns of a block, or of another library's agent, so the figures of running runs are read too.
        """
        while True:
            took = self._asks_took
            self._asks_took = 0.0
            await asyncio.sleep(max(_ASKS_SECONDS, _ASKS_SHARE * took))
            self._growing = set(self._readers)
            if self._asks_read or self._growing:
                self._asks_read.clear()
                self._changed.set()

    async def _poll_size(self) -> None:
        """Poll for the book's size, because a deletion changes no snapshot."""
        while True:
            await asyncio.sleep(_SIZE_SECONDS)
            await self._read_size()

    async def _read_size(self) -> None:
        try:
            size = await stored_bytes(self.book.core.connection)
        except SERVER_ERRORS as error:
            log.debug("could not read the book's size, will retry: %s", error)
            return
        if size_in_words(size) != size_in_words(self._size):
            self._size = size
            self._changed.set()

    async def _read_asks(self) -> None:
        started = time.monotonic()
        unread: dict[str, RunSnapshot] = {}
        for run, snapshot in self._runs.items():
            if run not in self._asks_read and self._may_ask(run):
                unread[run] = snapshot
        for run, snapshot in unread.items():
            if self._runs.get(run) is not snapshot:
                continue
            self._asks_read.add(run)
            try:
                asks = tuple(await asks_of(self.book.core, snapshot, warns=True, with_copies=False))
                info = None
                if waits_unannounced(snapshot) and not asks:
                    info = await info_with_holder(self.book.core.connection, snapshot)
            except AgentbookError as error:
                log.debug("run %s: could not read its pending requests, will retry: %s", run, error)
                continue
            if self._runs.get(run) is not snapshot:
                continue
            if info is None:
                self._set_asks(run, asks)
            else:  # a block that is left or killed changes no snapshot
                self._update(run, asks=asks, status_text=info.status_text, detail=info.waiting_for or "")
        self._asks_took += time.monotonic() - started

    async def _read_answers(self) -> None:
        for run in self._shown.keys() - self._answers_read:
            self._answers_read.add(run)
            snapshot = self._runs.get(run)
            if snapshot is None:
                continue
            if resting(snapshot):
                read = newest_answer
            elif snapshot.status == "completed":
                read = storage.output_of
            else:
                continue
            try:
                answer = cast("JsonValue", await read(self.book.core.connection, snapshot, lambda stored: stored))
            except (AgentbookError, LookupError) as error:  # a conversation may have continued in the meantime
                answer = f"(could not be read: {error})"
            if isinstance(answer, str):
                answer = markdown.excerpt(answer)
            if self._runs.get(run) is snapshot:
                self._update(run, answer=in_one_line(answer))

    async def _watch_connection(self) -> None:
        while True:
            trouble = trouble_of(self.book)
            if trouble != self._trouble:
                self._trouble = trouble
                self._notify()  # `_watch` may be blocked in a read
                self._changed.set()
            await asyncio.sleep(CONNECTION_SECONDS)

    async def _count(self, runs: Iterable[str], seconds: float = math.inf) -> None:
        deadline = time.monotonic() + seconds
        for run in runs:
            if run in self._runs and self._is_outdated(run):
                try:
                    await self._count_run(self._runs[run])
                except JournalError as error:
                    log.debug("run %s: tokens not counted: %s", run, error)
                    return
            if time.monotonic() >= deadline:
                return

    def _is_outdated(self, run: str) -> bool:
        if run not in self._counted or run in self._growing:
            return True
        return self._counted[run].snapshot_seq != self._tree_changed[run]

    async def _count_run(self, snapshot: RunSnapshot) -> None:
        run = snapshot.run
        changed = self._tree_changed[run]
        is_polled = run in self._growing
        self._growing.discard(run)
        reader = self._readers.pop(run, None) or FigureReader(self.book.core.connection)
        figures = await reader.read(snapshot)
        if snapshot.status == "running":  # the records of the many other runs would fill the memory
            self._readers[run] = reader
        self._counted[run] = _Counted(changed, figures)
        if run in self._lines:
            self._set_line(self._lines[run].with_figures(figures))
        if is_polled and not waits_unannounced(snapshot):  # a crash changes no snapshot either
            no_holder = await has_lost_holder(self.book.core.connection, snapshot)
            if self._runs.get(run) is snapshot:
                self._update(run, status_text=word_of(snapshot, no_holder=no_holder))
