"""Keeps live views up to date: `LiveRun` subscribes to the changes of one run, and `LiveRuns` to those of all runs.

Everything here runs on the book's service loop, and every message to a widget is sent from there, because two writers
of one widget lose messages (internals/notebook.md, Kernel).
"""

from __future__ import annotations

import asyncio
import logging
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple, cast

from pydantic import JsonValue

from agentbook.base.errors import AgentbookError, JournalError
from agentbook.base.ids import root_of
from agentbook.book import Book
from agentbook.book.live.dashboard_runs import DashboardRuns, has_row
from agentbook.book.live.run_state import AT_WORK, POLL_SECONDS, HolderProbe, Idleness, SnapshotCache
from agentbook.book.live.sub_agents import SubAgents
from agentbook.book.reading.live_facts import asks_of, facts, inputs_of
from agentbook.book.reading.outcome import newest_answer, resting, turns_of
from agentbook.durable.journal.payloads import filled_to_show, references
from agentbook.durable.journal.records import Record, decode
from agentbook.durable.runs import storage
from agentbook.durable.runs.children import children_in
from agentbook.durable.runs.run_index import Entry
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.history.feed import Subscriber
from agentbook.history.previews import Preview
from agentbook.history.run_history import History
from agentbook.jetstream.client.messages import Message
from agentbook.jetstream.client.streams import JOURNAL, RUNS
from agentbook.views.chat import display as chat_display
from agentbook.views.chat.display import Chat
from agentbook.views.chat.transcript import Drafts, Transcript, chat_of
from agentbook.views.chat.types import Ask, Draft, InputStatus
from agentbook.views.costs import tokens
from agentbook.views.dashboard import Dashboard, RunLine, RunQuery, dashboard, in_one_line, line_of
from agentbook.views.messages import Message as ViewMessage
from agentbook.views.messages import to_json
from agentbook.views.run_facts import RunFacts
from agentbook.views.run_head import Head
from agentbook.views.timeline.run_timeline import Timeline, TimelineBuilder
from agentbook.views.untrusted_text import visible

log = logging.getLogger(__name__)

_BATCH_SECONDS = 0.025  # the minimum time between refreshes, so that changes are shown in batches
_SHARE = 5  # refreshing takes at most a fifth of the time, so that a long run does not occupy its own loop
_LONG = 1000  # above this many records, views are built in a thread: the loop must keep sending heartbeats
_FINISHED_SECONDS = 20.0  # poll finished runs rarely: a notebook has many, and reopening one is announced
_CONNECTION_SECONDS = 0.25
_ALIVE_SECONDS = 3.0

Changed = Callable[[list[ViewMessage]], None]


FLUSH_SECONDS = 0.05
"""The interval between two messages with streamed text. The first one is sent immediately."""

_RUNS_BATCH_SECONDS = 0.1
_ASKS_SECONDS = 2.0
_ASKS_SHARE = 20  # rereading pending requests takes at most a twentieth of the time


class _TokenCount(NamedTuple):
    """A run's tokens up to the record `last_seq`, counted when its snapshot had the sequence `snapshot_seq`."""

    snapshot_seq: int = 0
    last_seq: int = 0
    tokens: int | None = None


class LiveRun:
    """Follows one run while any of its views is shown, and refreshes those views.

    Attributes:
        history: the run's history so far, which all its views share.
        records: the records in that history, by sequence.
        trouble: why the server is unavailable or the history is incomplete, or empty. The card's header shows it.
        inputs_changed: an input may have changed since the chat last read the inputs.
    """

    def __init__(self, book: Book, run: str) -> None:
        self.run = run
        self.book = book
        self.history = History()
        self.records = self.history.records
        self.trouble = ""
        self._read_error = ""
        self.inputs_changed = True
        self._growing = TimelineBuilder(self.history)
        self._building = asyncio.Lock()  # no record is added meanwhile
        self._catching_up = asyncio.Lock()  # or views that open together would each read the whole journal
        self._views: dict[LiveView, asyncio.Event] = {}
        self._changed = asyncio.Event()
        self._idle = Idleness()
        self._following: asyncio.Task[None] | None = None
        self._happened = time.monotonic()
        self._refresh_started = 0.0
        self._took = (0.0, 0.0)
        self._snapshot = SnapshotCache(book.core.connection, run)
        self._probe = HolderProbe(book.core.connection, self.records, self._changed.set)
        book.core.refusals.listen(run, self._refused)

    def show(self, view: LiveView) -> None:
        if view not in self._views:
            for record in self.records.values():
                view.recorded(record)
            self._views[view] = asyncio.Event()
            self._changed.set()
        self._follow()

    async def built(self, view: LiveView) -> None:
        """Wait until a view has been built."""
        self.show(view)
        await self._views[view].wait()

    async def read_now(self, views: Sequence[LiveView]) -> None:
        """Wait until views show the run's current state, including views that were built earlier and may lag."""
        await self._catch_up()
        self._snapshot.forget()
        for view in views:
            self.show(view)
            self._views[view].clear()
        self._changed.set()
        for view in views:
            await self._views[view].wait()

    async def on_idle(self, callback: Callable[[], None]) -> None:
        """Call `callback` each time the run becomes idle: it waits, halts, ends or loses its holder.

        Returns once `callback` has been called for the first time.
        """
        self._idle.callbacks.append(callback)
        await self._wait_for_idle()

    async def over(self) -> None:
        """Wait until the run waits, halts or ends, and the `on_idle` callbacks have run. A lost holder is ignored."""
        self._snapshot.forget()
        final = (await self._snapshot.load()).shown.final
        last = 0
        if final and final.journal_seq:
            last = final.journal_seq  # it may have been idle before, after an earlier answer
        while not self._idle.has_stopped_since(last):
            await self._wait_for_idle()

    async def _wait_for_idle(self) -> None:
        self._idle.report_again()
        self._idle.reached.clear()
        self._follow()
        self._changed.set()
        assert self._following is not None
        idle = asyncio.create_task(self._idle.reached.wait())
        try:
            await asyncio.wait([self._following, idle], return_when=asyncio.FIRST_COMPLETED)
        finally:
            idle.cancel()

    def mark_changed(self) -> None:
        self._happened = time.monotonic()
        self._changed.set()

    def close(self) -> None:
        self.book.core.refusals.forget(self.run, self._refused)
        if self._following is not None:
            self._following.cancel()

    def _refused(self) -> None:
        """Refresh the views when a fenced holder wakes up, which can happen even after the run has ended."""
        self._idle.report_again()
        self._changed.set()
        self._follow()

    def _follow(self) -> None:
        if self._following is None or self._following.done():
            self._following = asyncio.create_task(self._watch(), name=f"view {self.run}")
            self._following.add_done_callback(report)

    async def _watch(self) -> None:
        connection = self.book.core.connection
        # Each save of the snapshot or of an input is also a core message on its subject.
        handlers = {
            connection.names.run(self.run): self._saved,
            connection.names.subject("input", self.run, "*", "*"): self._input_changed,
        }
        async with AsyncExitStack() as subscriptions:
            for subject, handler in handlers.items():
                subscription = await connection.subscribe(subject, handler)
                subscriptions.push_async_callback(subscription.close)
            await self._catch_up()
            async with asyncio.TaskGroup() as group:
                beside = [group.create_task(self._read()), group.create_task(self._watch_connection())]
                try:
                    while await self._refresh():
                        await self._throttle()
                finally:
                    # From here on this task only closes: a new view needs a new task.
                    self._following = None
                    self._probe.cancel()
                for task in beside:
                    task.cancel()

    async def _throttle(self) -> None:
        not_before = self._refresh_started + max(_BATCH_SECONDS, _SHARE * min(self._took))
        with suppress(TimeoutError):
            async with asyncio.timeout(self._poll_interval()):
                await self._changed.wait()
        await asyncio.sleep(not_before - time.monotonic())

    def _poll_interval(self) -> float:
        if self._snapshot.is_being_saved():
            return _BATCH_SECONDS
        run = self._snapshot.latest
        if run is None or self._refresh_started <= self._happened + POLL_SECONDS:
            return POLL_SECONDS
        # Refreshing a long run every second is too expensive while it only waits.
        is_long_and_waiting = len(self.records) > _LONG and run.status not in AT_WORK
        if run.finished or is_long_and_waiting:
            return _FINISHED_SECONDS
        return POLL_SECONDS

    async def _catch_up(self) -> None:
        """Read the stored records in one pass. Rebuilding the views after each page would be too slow."""
        connection = self.book.core.connection
        try:
            async with self._catching_up:
                start = max(self.records, default=0) + 1
                async for stored in connection.read(JOURNAL, connection.names.journal(self.run, "*"), start=start):
                    with storage.unless_unreadable(self.run):
                        await self._add([decode(stored.data, stored.seq)])
        except JournalError as error:
            log.debug("run %s: could not read the whole journal yet: %s", self.run, error)

    async def _read(self) -> None:
        start = max(self.records, default=0) + 1
        feed = Subscriber(self.book.core.connection, self.run, start, on_preview=self._on_preview, skip_unreadable=True)
        try:
            while records := await feed.next():
                await self._add(records)
                self.mark_changed()
        finally:
            await feed.close()

    async def _add(self, records: list[Record]) -> None:
        async with self._building:
            for record in records:
                if record.seq not in self.records:
                    self.add_to(self.history, record)
                    for view in self._views:
                        view.recorded(record)

    def add_to(self, history: History, record: Record) -> None:
        """Add a record to the history of the run or of a sub-agent. If that fails, the card says so from then on."""
        try:
            history.add(record)
        except Exception as error:  # the history has read a part of the record, so it cannot try again
            if self._read_error:
                return
            log.exception("run %s: could not read a record", record.run)
            cause = visible(f"{type(error).__name__}: {error}", 200)
            self._read_error = f"This view is incomplete: a record could not be read ({cause})."

    def _on_preview(self, preview: Preview) -> None:
        for view in self._views:
            view.previewed(preview)

    async def _watch_connection(self) -> None:
        while True:
            trouble = self._read_error or _trouble(self.book)
            if trouble != self.trouble:
                self.trouble = trouble
                if trouble:  # otherwise the next refresh updates the views
                    for view in self._views:
                        view.publish(view.troubled())
                self.mark_changed()
            await asyncio.sleep(_CONNECTION_SECONDS)

    async def _saved(self, _: Message) -> None:
        self._snapshot.note_save()
        self.mark_changed()

    async def _input_changed(self, _: Message) -> None:
        self.inputs_changed = True
        self.mark_changed()

    async def _refresh(self) -> bool:
        """Rebuild the views and send their changes. Return False once nothing can change any more."""
        self._changed.clear()
        self._refresh_started = time.monotonic()
        try:
            run = await self._snapshot.load()
        except JournalError as error:
            log.debug("run %s: could not load the snapshot: %s", self.run, error)
            return True
        holder = await self._holder(run)
        known = facts(self.book.core, run, holder)
        views = list(self._views)
        for view in views:
            await view.reload(run)
        async with self._building:
            if known.no_holder and self._probe.is_outdated:
                known = replace(known, no_holder=False)  # the probe may have come between two turns
                self.mark_changed()
            if len(self.records) > _LONG:
                timeline, took = await asyncio.to_thread(self._build, known, views)
            else:
                timeline, took = self._build(known, views)
        if run.ended:
            self.trouble = self._read_error
        else:
            self.trouble = self._read_error or _trouble(self.book)
        complete = self._caught_up(run.shown)
        started = time.thread_time()
        for view in views:
            view.publish(view.rebuild(timeline))
        # Keep two measurements: one may include a garbage collection.
        self._took = (self._took[1], took + time.thread_time() - started)
        if complete or not run.shown.ended:
            for view in views:
                self._views[view].set()
            # A run without a holder counts as idle once nothing has happened for a while.
            calm = time.monotonic() > self._happened + POLL_SECONDS
            self._idle.update(
                run.status, next(reversed(self.records), 0), lost=calm and (known.no_holder or known.silent)
            )
        return not (run.ended and complete and len(views) == len(self._views))

    def _build(self, known: RunFacts, views: Sequence[LiveView]) -> tuple[Timeline, float]:
        started = time.thread_time()
        timeline = self._growing.build(known)
        for view in views:
            view.prepare(known, timeline)
        return timeline, time.thread_time() - started

    async def _holder(self, run: RunSnapshot) -> RunFacts:
        holder = await self._probe.ask(run)
        if holder.no_holder:
            await self._catch_up()  # the holder's commit may not have arrived yet
        if holder.silent and self._probe.is_outdated:
            holder = self._probe.discard_silence()  # it may be the silence of the writer's predecessor
            self.mark_changed()
        return holder

    def _caught_up(self, run: RunSnapshot) -> bool:
        last = run.final.journal_seq if run.final else None
        return last is None or last in self.records


def _trouble(book: Book) -> str:
    trouble = book.core.connection.trouble
    return visible(trouble, 600) if trouble else ""


def report(task: asyncio.Task[None] | Future[None]) -> None:
    if task.cancelled():
        return
    error = task.exception()
    if error is not None:
        log.error("a live view failed: %s", error, exc_info=error)


class LiveView(ABC):
    """A live view of a run. It runs on the service loop, starting with its first request.

    Attributes:
        live: the follower that all views of the run share.
    """

    def __init__(self, live: LiveRun) -> None:
        self.live = live
        self._listeners: dict[int, Changed] = {}

    async def ready(self) -> None:
        """Wait until the view has been built. The first call reads the journal."""
        await self.live.built(self)

    async def on_idle(self, callback: Callable[[], None]) -> None:
        """Call `callback` each time the run becomes idle. Return once it has been called for the first time."""
        self.live.show(self)
        await self.live.on_idle(callback)

    def listen(self, key: int, changed: Changed) -> None:
        self._listeners[key] = changed
        self.live.show(self)

    def forget(self, key: int) -> None:
        self._listeners.pop(key, None)

    def publish(self, messages: list[ViewMessage]) -> None:
        if not messages:
            return
        for listener in list(self._listeners.values()):
            listener(messages)

    def previewed(self, preview: Preview) -> None:  # noqa: B027 - most views show only records
        """Handle a chunk of a model's streamed response."""

    def recorded(self, record: Record) -> None:  # noqa: B027 - most views need no single records
        """Receive a new record."""

    @abstractmethod
    def troubled(self) -> list[ViewMessage]:
        """Return the widget messages that report an unavailable server, which a normal refresh would need to reach."""

    async def reload(self, run: RunSnapshot) -> None:  # noqa: B027 - most views show what is recorded
        """Reload the data that does not come from the journal, if it may have changed."""

    def prepare(self, facts: RunFacts, timeline: Timeline) -> None:  # noqa: B027 - most views show the timeline
        """Do the slow part of the next `rebuild`, possibly in another thread."""

    @abstractmethod
    def rebuild(self, timeline: Timeline) -> list[ViewMessage]:
        """Rebuild the view, and return its changes."""


class LiveTimeline(LiveView):
    """The live timeline of a run and its sub-agents. Its listeners get the status line whenever anything changes."""

    def __init__(self, live: LiveRun) -> None:
        super().__init__(live)
        self.timeline = Timeline(Head(live.run, None, "unknown", "unknown", ""), History(), RunFacts(run=live.run))
        self._sub_agents = SubAgents(live.book.core, live.add_to)
        self._state: object = None

    async def reload(self, run: RunSnapshot) -> None:
        await self._sub_agents.read(self.live.history, run.status)

    def troubled(self) -> list[ViewMessage]:
        return []  # the card's header reports it

    def rebuild(self, timeline: Timeline) -> list[ViewMessage]:
        self.timeline = timeline.adopt(partial(self._sub_agents.timeline, no_holder=timeline.facts.no_holder))
        state = [(part.head, part.facts.refused) for part in timeline.tree()]  # a head counts its records
        if state == self._state:
            return []
        self._state = state
        return [{"type": "head", "head": to_json(timeline.head)}]


class LiveChat(LiveView):
    """The live chat of a run."""

    def __init__(self, live: LiveRun) -> None:
        super().__init__(live)
        self.chat = Chat(Head(live.run, None, "unknown", "unknown", "chat"), ())
        self._prepared = self.chat
        self._transcript = Transcript(live.history)
        self._input: JsonValue = None
        self._large: deque[Record] = deque()
        self._drafts = Drafts()
        self._shown: tuple[Draft, ...] = ()
        self._flushed = 0.0
        self._rendering = 0.0
        self._alive = 0.0
        self._flushing: asyncio.TimerHandle | None = None
        self._polled = 0.0
        self._seen: RunSnapshot | None = None
        self._pending: tuple[list[InputStatus], list[Ask]] = ([], [])

    def troubled(self) -> list[ViewMessage]:
        return self._update(self.chat)

    def _update(self, chat: Chat) -> list[ViewMessage]:
        trouble = self.live.trouble
        if trouble:
            chat = replace(chat, frame=replace(chat.frame, state=trouble, tone="bad", since=None))
        changed = chat_display.changes(self.chat, chat, self._shown) if self._listeners else []
        self.chat = chat
        return changed

    async def snapshot(self, request: str | None = None) -> ViewMessage:
        """Return the full state for the view that sent `request`, or for all views. May read the journal."""
        await self.ready()
        self._flush()
        return chat_display.snapshot(self.chat, self._shown, request)

    @property
    def drafts(self) -> tuple[Draft, ...]:
        """The streaming responses, as the listeners have received them."""
        return self._shown

    def previewed(self, preview: Preview) -> None:
        if self._drafts.receive(preview) and self._flushing is None:
            interval = max(FLUSH_SECONDS, _SHARE * self._rendering)
            wait = max(0.0, self._flushed + interval - time.monotonic())
            self._flushing = asyncio.get_running_loop().call_later(wait, self._flush)

    def recorded(self, record: Record) -> None:
        self._drafts.recorded(record)
        if references(record):
            self._large.append(record)

    def _flush(self) -> None:
        if self._flushing is not None:
            self._flushing.cancel()
        self._flushing = None
        self._flushed = time.monotonic()
        shown = self._rendered()
        self._rendering = time.monotonic() - self._flushed
        # Keep a draft until its record is shown, so that the text does not disappear in between.
        streaming = {draft.id for draft in shown}
        kept = tuple(draft for draft in self._shown if draft.id not in streaming)
        self.publish(self._drafted(shown + kept))

    def _rendered(self) -> tuple[Draft, ...]:
        return tuple(replace(draft, text=chat_display.render_draft(draft)) for draft in self._drafts.shown())

    def _drafted(self, shown: tuple[Draft, ...]) -> list[ViewMessage]:
        changed = chat_display.drafted(self._shown, shown)
        self._shown = shown
        return changed

    def prepare(self, facts: RunFacts, timeline: Timeline) -> None:
        facts = replace(facts, input=self._input or facts.input)
        self._prepared = chat_of(self._transcript, timeline, facts, *self._pending)

    def rebuild(self, timeline: Timeline) -> list[ViewMessage]:
        changed = self._update(self._prepared)
        if self.chat.frame.tone == "busy" and time.monotonic() > self._alive + _ALIVE_SECONDS:
            self._alive = time.monotonic()
            changed.append({"type": "alive"})
        return [*changed, *self._drafted(self._rendered())]

    async def reload(self, run: RunSnapshot) -> None:
        await self._load_pending(run)
        try:
            if self._input is None:
                self._input = (await storage.with_input(self.live.book.core.connection, run)).input
            while self._large:
                self._transcript.fill(await filled_to_show(self.live.book.core.connection, self._large[0]))
                self._large.popleft()
        except AgentbookError as error:
            log.debug("run %s: could not read a large value, will retry: %s", self.live.run, error)

    async def _load_pending(self, run: RunSnapshot) -> None:
        now = time.monotonic()
        if not self.live.inputs_changed and run == self._seen and now < self._polled + POLL_SECONDS:
            return
        self.live.inputs_changed = False
        self._polled = now
        connection = self.live.book.core.connection
        try:
            # The run's other views wait for this. The first call reads the whole journal.
            async with asyncio.timeout(POLL_SECONDS * (1 + len(self.live.records) / _LONG)):
                inputs = await inputs_of(connection, run)
                asks = await asks_of(self.live.book.core, run)
                self._pending = (inputs, asks)
        except (AgentbookError, TimeoutError) as error:
            self.live.inputs_changed = True
            log.debug("run %s: could not read its inputs: %s", self.live.run, error)
            return
        self._seen = run


class LiveRuns:
    """Follows the runs of a book, and notifies its listeners of changes.

    Tokens are counted incrementally, one run at a time, and only for the runs that are shown.
    """

    def __init__(self, book: Book) -> None:
        self._book = book
        self._lines: dict[str, RunLine] = {}
        self._runs: dict[str, RunSnapshot] = {}
        self._asks_read: set[str] = set()
        self._answers_read: set[str] = set()
        self._asks_took = 0.0
        self._reading_asks = asyncio.Lock()
        self._stored: dict[str, int] = {}  # run, of sub-agents too -> the sequence of its snapshot
        self._counted: dict[str, _TokenCount] = {}
        self._children: dict[str, set[str]] = {}  # root -> the runs of its sub-agents
        self._shown: dict[str, None] = {}
        self._source = DashboardRuns(book.core.connection, self._take)
        self._incomplete: set[tuple[int, RunQuery]] = set()
        self._must_recount = False
        self._trouble = ""
        self._listeners: dict[int, Callable[[], None]] = {}
        self._changed = asyncio.Event()
        self._ready = asyncio.Event()
        self._following: asyncio.Task[None] | None = None

    async def dashboard(self, limit: int, query: RunQuery) -> Dashboard:
        """Return the current dashboard. The first call reads the runs."""
        self._follow()
        await self._ready.wait()
        if not self._trouble:
            await self._complete(limit, query)
        self.now(limit, query)  # notes which runs are shown
        # Include pending requests, or a page that reconnects would drop a question that the user is answering.
        with suppress(TimeoutError):
            async with asyncio.timeout(_ASKS_SECONDS), self._reading_asks:
                await self._read_asks()
        return self.now(limit, query)

    def _select(self, limit: int, query: RunQuery) -> Dashboard:
        return dashboard([*self._lines.values(), *self._source.unread], limit, query, trouble=self._trouble)

    async def _complete(self, limit: int, query: RunQuery) -> None:
        await self._source.complete(partial(self._select, limit, query))

    async def _read_older(self) -> None:
        try:
            if self._must_recount:
                self._must_recount = False
                await self._source.recount()
            while self._incomplete:
                await self._complete(*self._incomplete.pop())
        except JournalError as error:
            log.debug("could not read older runs, will retry: %s", error)
            self._must_recount = True
            self._changed.set()

    def now(self, limit: int, query: RunQuery) -> Dashboard:
        shown = self._select(limit, query)
        if shown.missing:
            self._incomplete.add((limit, query))
            self._changed.set()
        if query.by == "tokens":  # to be sorted by their tokens, all must be counted
            wanted = dict.fromkeys(self._lines)
        else:
            wanted = dict.fromkeys(line.run for line in shown.lines if not line.size)
        if not wanted.keys() <= self._shown.keys():
            self._shown.update(wanted)
            self._changed.set()
        return shown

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
            await self._ready.wait()
            while True:
                self._changed.clear()
                await self._read_older()
                self._notify()
                async with self._reading_asks:
                    await self._read_asks()
                await self._read_answers()
                await self._count()
                await self._changed.wait()
                await asyncio.sleep(_RUNS_BATCH_SECONDS)

    def _notify(self) -> None:
        for changed in list(self._listeners.values()):
            changed()

    async def _read(self) -> None:
        connection = self._book.core.connection
        reached = 0
        while not self._ready.is_set():
            try:
                reached = await self._source.start()
                self._ready.set()
            except JournalError as error:
                log.debug("could not read the runs: %s", error)
        async with aclosing(connection.follow(RUNS, connection.names.run("*"), start=reached + 1)) as following:
            async for stored in following:
                entry = Entry.of(stored)
                if self._source.unread and entry.run not in self._stored:
                    self._must_recount = True
                self._take(entry)

    def _take(self, stored: Entry) -> None:
        run = stored.run
        snapshot = stored.snapshot
        if stored.seq <= self._stored.get(run, 0):
            return
        if snapshot is None:
            log.warning("run omitted from the dashboard: %s", stored.error)
            return
        self._changed.set()
        if snapshot.parent is not None:  # a sub-agent's is part of its root
            self._children.setdefault(root_of(run), set()).add(run)
        elif not has_row(snapshot):
            self._lines.pop(run, None)
            self._runs.pop(run, None)
        else:
            asks = self._lines[run].asks if run in self._lines else ()
            self._lines[run] = line_of(snapshot, self._total(run))
            self._runs[run] = snapshot
            if asks and self._may_ask(run):  # keep them until they are reloaded: a user may be typing an answer
                self._update(run, asks=asks)
            self._asks_read.discard(run)
            self._answers_read.discard(run)
        self._stored[run] = stored.seq

    def _update(self, run: str, **fields: object) -> None:
        line = replace(self._lines[run], **fields)
        if line != self._lines[run]:
            self._lines[run] = line
            self._changed.set()

    def _may_ask(self, run: str) -> bool:
        snapshot = self._runs[run]
        if snapshot.ended:
            return False
        if snapshot.driver == "cell":
            return True
        return run in self._shown and line_of(snapshot).person

    async def _poll_asks(self) -> None:
        """Poll for pending requests: a question asked in a cell, or one resolved halt of many, changes no snapshot."""
        while True:
            took = self._asks_took
            self._asks_took = 0.0
            await asyncio.sleep(max(_ASKS_SECONDS, _ASKS_SHARE * took))
            if self._asks_read:
                self._asks_read.clear()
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
                asks = tuple(await asks_of(self._book.core, snapshot))
            except AgentbookError as error:
                log.debug("run %s: could not read its pending requests, will retry: %s", run, error)
                continue
            if self._runs.get(run) is snapshot:
                self._update(run, asks=asks)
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
                answer = cast("JsonValue", await read(self._book.core.connection, snapshot, lambda stored: stored))
            except (AgentbookError, LookupError) as error:  # a conversation may have continued in the meantime
                answer = f"(could not be read: {error})"
            if self._runs.get(run) is snapshot:
                self._update(run, answer=in_one_line(answer))

    async def _watch_connection(self) -> None:
        while True:
            trouble = _trouble(self._book)
            if trouble != self._trouble:
                self._trouble = trouble
                self._notify()  # `_watch` may be blocked in a read
                self._changed.set()
            await asyncio.sleep(_CONNECTION_SECONDS)

    async def _count(self) -> None:
        for run in list(self._shown):
            if run not in self._lines:
                del self._shown[run]
                continue
            for member in self._family(run):
                counted = self._counted.get(member)
                stored = self._stored.get(member, 0)
                if counted is None or counted.snapshot_seq != stored:
                    try:
                        await self._count_run(member, stored)
                    except JournalError as error:
                        log.debug("run %s: tokens not counted: %s", member, error)
                        return
            if run in self._lines:
                self._update(run, tokens=self._total(run))

    async def _count_run(self, run: str, stored: int) -> None:
        _, last, total = self._counted.get(run, _TokenCount())
        connection = self._book.core.connection
        async for entry in connection.read(JOURNAL, connection.names.journal(run, "*"), start=last + 1):
            last = entry.seq
            with storage.unless_unreadable(run):
                record = decode(entry.data, entry.seq)
                for child in children_in([record]):  # its snapshot may be in a segment that has not been read
                    self._children.setdefault(root_of(run), set()).add(child)
                    self._changed.set()
                more = tokens(record)
                if more is not None:
                    total = (total or 0) + more
        snapshot = self._runs.get(run)
        if snapshot is not None and snapshot.driver == "cell" and "agent" in snapshot.labels:
            turns = await turns_of(connection, snapshot)
            if turns and self._runs.get(run) is snapshot:
                self._update(run, turns=turns)
        self._counted[run] = _TokenCount(stored, last, total)

    def _family(self, run: str) -> list[str]:
        return [run, *self._children.get(run, ())]

    def _total(self, run: str) -> int | None:
        amounts = [self._counted[member].tokens for member in self._family(run) if member in self._counted]
        known = [amount for amount in amounts if amount is not None]
        return sum(known) if known else None
