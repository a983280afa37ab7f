"""Keeps live views up to date: `LiveRun` subscribes to the changes of one run, and refreshes its views.

Everything here runs on the book's service loop, and every message to a widget is sent from there, because two writers
of one widget lose messages (internals/notebook.md, Kernel).
"""

from __future__ import annotations

import asyncio
import logging
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial

from pydantic import JsonValue

from agentbook.base.concurrency import nap
from agentbook.base.errors import AgentbookError, JournalError
from agentbook.book import Book
from agentbook.book.reading.interventions import earlier_runs
from agentbook.book.reading.live_facts import asks_of, facts, inputs_of
from agentbook.book.waiting import breakpoints
from agentbook.durable.journal.payloads import filled_to_show, references
from agentbook.durable.journal.records import Record, decode
from agentbook.durable.runs import storage
from agentbook.durable.runs.snapshots import Review, RunSnapshot
from agentbook.history.feed import Subscriber
from agentbook.history.previews import Preview
from agentbook.history.run_history import History
from agentbook.jetstream.client.messages import Message
from agentbook.jetstream.client.streams import JOURNAL
from agentbook.live_views.run_state import POLL_SECONDS, HolderProbe, Idleness, SnapshotCache
from agentbook.live_views.sub_agents import FollowedSubAgents
from agentbook.live_views.try_reader import TryReader
from agentbook.views.chat import display as chat_display
from agentbook.views.chat.display import Chat
from agentbook.views.chat.drafts import Drafts, InFlight, render_draft
from agentbook.views.chat.exchanges import as_try, with_left_out
from agentbook.views.chat.left_out import EarlierRun, left_out
from agentbook.views.chat.transcript import Transcript, chat_of
from agentbook.views.chat.types import Ask, Draft, InputStatus
from agentbook.views.messages import Message as ViewMessage
from agentbook.views.messages import to_json
from agentbook.views.run_facts import RunFacts
from agentbook.views.run_head import AT_WORK, Head
from agentbook.views.timeline.run_timeline import Timeline, TimelineBuilder
from agentbook.views.untrusted_text import visible

log = logging.getLogger(__name__)

_BATCH_SECONDS = 0.025  # the minimum time between refreshes, so that changes are shown in batches
_REFRESH_SHARE = 5  # refreshing takes at most a fifth of the time, so that a long run does not occupy its own loop
_LONG_RUN = 1000  # above this many records, views are built in a thread: the loop must keep sending heartbeats
_FINISHED_SECONDS = 20.0  # poll finished runs rarely: a notebook has many, and reopening one is announced
CONNECTION_SECONDS = 0.25
_HEARTBEAT_SECONDS = 3.0

Changed = Callable[[list[ViewMessage]], None]

CHAT_CHANGED: ViewMessage = {"type": "changed"}

FLUSH_SECONDS = 0.05
"""The interval between two messages with streamed text. The first one is sent immediately."""


class LiveRun:
    """Follows one run while any of its views is shown, and refreshes those views.

    Attributes:
        history: the run's history so far, which all its views share.
        histories: that history and those of the sub-agents that have been read, by run.
        records: the records in that history, by sequence.
        trouble: why the server is unavailable or the history is incomplete, or empty. The card's header shows it.
        inputs_changed: an input may have changed since the chat last read the inputs.
    """

    def __init__(self, book: Book, run: str) -> None:
        self.run = run
        self.book = book
        self.history = History()
        self.histories = {run: self.history}
        self.records = self.history.records
        self.trouble = ""
        self._read_error = ""
        self.inputs_changed = True
        self._timeline_builder = TimelineBuilder(self.history)
        self._sub_agents = FollowedSubAgents(book.core, self.add_to)
        self._building = asyncio.Lock()  # held while the views are built, so that no record is added
        self._catching_up = asyncio.Lock()  # views that open together read the journal only once
        self._views: dict[LiveView, asyncio.Event] = {}  # an event is set once its view has been built
        self._changed = asyncio.Event()
        self._idle = Idleness()
        self._following: asyncio.Task[None] | None = None
        self._changed_at = time.monotonic()
        self._refresh_started = 0.0
        self._refresh_seconds = (0.0, 0.0)
        self._snapshot = SnapshotCache(book.core.connection, run)
        self._probe = HolderProbe(book.core, self.records, self._changed.set)
        book.core.refusals.listen(run, self.wake)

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

    def forget_on_idle(self, callback: Callable[[], None]) -> None:
        self._idle.callbacks = [other for other in self._idle.callbacks if other != callback]

    async def over(self) -> None:
        """Wait until the run waits, halts or ends, and the `on_idle` callbacks have run. A lost holder is ignored."""
        self._snapshot.forget()
        final = (await self._snapshot.load()).shown.final
        last = 0
        if final and final.journal_seq:
            last = final.journal_seq  # ignore an idle state that followed an earlier answer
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
        self._changed_at = time.monotonic()
        self._changed.set()

    def close(self) -> None:
        self.book.core.refusals.forget(self.run, self.wake)
        if self._following is not None:
            self._following.cancel()

    def wake(self) -> None:
        """Refresh the views even if the run has ended: a fenced holder has woken up, or its tries have changed."""
        self._snapshot.forget()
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
            connection.names.run(self.run): self._on_saved,
            connection.names.subject("input", self.run, "*", "*"): self._on_input_changed,
        }
        async with AsyncExitStack() as subscriptions:
            for subject, handler in handlers.items():
                subscription = await connection.subscribe(subject, handler)
                subscriptions.push_async_callback(subscription.close)
            await self._catch_up()
            async with asyncio.TaskGroup() as group:
                helpers = [group.create_task(self._read_new_records()), group.create_task(self._watch_connection())]
                try:
                    while await self._refresh():
                        await self._throttle()
                finally:
                    # From here on this task only closes: a new view needs a new task.
                    self._following = None
                    self._probe.cancel()
                for task in helpers:
                    task.cancel()

    async def _throttle(self) -> None:
        """Wait for a change or the next poll, and then until the next refresh is allowed."""
        not_before = self._refresh_started + max(_BATCH_SECONDS, _REFRESH_SHARE * min(self._refresh_seconds))
        await nap(self._changed, self._poll_interval())
        await asyncio.sleep(not_before - time.monotonic())

    def _poll_interval(self) -> float:
        if self._snapshot.is_being_saved():
            return _BATCH_SECONDS
        run = self._snapshot.latest
        if run is None or self._refresh_started <= self._changed_at + POLL_SECONDS:
            return POLL_SECONDS
        # Refreshing a long run every second is too expensive while it only waits.
        is_long_and_waiting = len(self.records) > _LONG_RUN and run.status not in AT_WORK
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

    async def _read_new_records(self) -> None:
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
        self.histories[record.run] = history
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
        if preview.run not in self.histories:
            self._changed.set()  # a sub-agent has started

    async def _watch_connection(self) -> None:
        while True:
            trouble = self._read_error or trouble_of(self.book)
            if trouble != self.trouble:
                self.trouble = trouble
                if trouble:  # otherwise the next refresh updates the views
                    for view in self._views:
                        view.publish(view.troubled())
                self.mark_changed()
            await asyncio.sleep(CONNECTION_SECONDS)

    async def _on_saved(self, _: Message) -> None:
        self._snapshot.note_save()
        self.mark_changed()

    async def _on_input_changed(self, _: Message) -> None:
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
        complete = self._has_last_record(
            run.shown
        )  # a record that arrives later may name a sub-agent that is not read yet
        await self._sub_agents.read(self.history, run.status)
        views = list(self._views)
        for view in views:
            await view.reload(run)
        async with self._building:
            if known.no_holder and self._probe.is_outdated:
                known = replace(known, no_holder=False)  # the probe may have come between two turns
                self.mark_changed()
            if len(self.records) + self._sub_agents.records > _LONG_RUN:
                timeline, took = await asyncio.to_thread(self._build, known, views)
            else:
                timeline, took = self._build(known, views)
        if run.ended:
            self.trouble = self._read_error
        else:
            self.trouble = self._read_error or trouble_of(self.book)
        started = time.thread_time()
        for view in views:
            view.publish(view.rebuild(timeline))
        # `_throttle` takes the lower of two measurements, because one may include a garbage collection.
        self._refresh_seconds = (self._refresh_seconds[1], took + time.thread_time() - started)
        if complete or not run.shown.ended:
            for view in views:
                self._views[view].set()
            # A run without a holder counts as idle once nothing has happened for a while.
            is_quiet = time.monotonic() > self._changed_at + POLL_SECONDS
            self._idle.update(
                run.status,
                next(reversed(self.records), 0),
                lost=is_quiet and (known.no_holder or known.silent or known.is_idle),
            )
        has_new_view = len(views) != len(self._views)
        is_final = run.ended and complete and not has_new_view and not run.unknown_steps  # those may yet be resolved
        return not is_final or self._changed.is_set()

    def _build(self, known: RunFacts, views: Sequence[LiveView]) -> tuple[Timeline, float]:
        started = time.thread_time()
        timeline = self._timeline_builder.build(known).adopt(
            partial(self._sub_agents.timeline, no_holder=known.no_holder)
        )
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

    def _has_last_record(self, run: RunSnapshot) -> bool:
        last = run.final.journal_seq if run.final else None
        return last is None or last in self.records


def trouble_of(book: Book) -> str:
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
        """Handle a chunk that a call of the run or of a sub-agent has streamed."""

    def recorded(self, record: Record) -> None:  # noqa: B027 - most views need no single records
        """Receive a new record."""

    @abstractmethod
    def troubled(self) -> list[ViewMessage]:
        """Return the widget messages that report an unavailable server. A refresh cannot, as it reads from there."""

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
        self.timeline = Timeline(
            Head(live.run, None, "unknown", "unknown", "unknown"), History(), RunFacts(run=live.run)
        )
        self._state: object = None

    def troubled(self) -> list[ViewMessage]:
        return []  # the card's header reports it

    def rebuild(self, timeline: Timeline) -> list[ViewMessage]:
        self.timeline = timeline
        state = [(part.head, part.facts.refused) for part in timeline.tree()]  # a head counts its records
        if state == self._state:
            return []
        self._state = state
        return [{"type": "head", "head": to_json(timeline.head)}]


class LiveChat(LiveView):
    """The live chat of a run. Unless it is `with_tries`, it shows nothing that comes from another try.

    Listeners get the changes of the drafts. For any other change they get `CHAT_CHANGED`, and compare the part of
    the chat that they show.

    Attributes:
        in_flight: what the calls that are not recorded yet have streamed. Any thread may read it.
        reviews: as in `RunSnapshot`.
    """

    def __init__(self, live: LiveRun, *, with_tries: bool = True) -> None:
        super().__init__(live)
        self._with_tries = with_tries
        self.chat = Chat(Head(live.run, None, "unknown", "unknown", "unknown"), ())
        self._prepared = self.chat
        self._transcript = Transcript(live.history)
        self._input: JsonValue = None
        self._unfilled: deque[Record] = deque()  # records whose large values have not been fetched
        self.in_flight: tuple[InFlight, ...] = ()
        self.reviews: Mapping[str, Review] = {}
        self._published_reviews = self.reviews
        self._drafts = Drafts(live.histories)
        self._no_holder = False
        self._shown_drafts: tuple[Draft, ...] = ()
        self._flushed_at = 0.0
        self._render_seconds = 0.0
        self._heartbeat_at = 0.0
        self._flush_timer: asyncio.TimerHandle | None = None
        self._polled_at = 0.0
        self._polled_snapshot: RunSnapshot | None = None
        self._pending: tuple[list[InputStatus], list[Ask]] = ([], [])
        self._tries = TryReader(live.book.core.connection)
        self._earlier: tuple[RunSnapshot, list[EarlierRun]] | None = None

    @property
    def is_newest_try(self) -> bool:
        return self._tries.is_newest

    def reread_tries(self) -> None:
        """Look for other tries again at the next refresh."""
        self._tries.forget_others()
        if self._earlier is not None:
            run, earlier = self._earlier
            if earlier or run.fork is not None:  # earlier tries have ended, so they get no further steers
                self._earlier = None

    def troubled(self) -> list[ViewMessage]:
        return self._update(self.chat)

    def _update(self, chat: Chat) -> list[ViewMessage]:
        chat = _with_breakpoint(chat, self.live.run)
        trouble = self.live.trouble
        if trouble:
            chat = replace(chat, frame=replace(chat.frame, state=trouble, tone="bad", since=None))
        is_same = (chat, chat.tries, chat.left_out) == (self.chat, self.chat.tries, self.chat.left_out)
        if _withdrawn(chat) != _withdrawn(self.chat):
            self.live.wake()  # a notebook's saved copy of the card still has the text
        self.chat = chat
        is_same &= self.reviews == self._published_reviews
        self._published_reviews = self.reviews
        return [] if is_same else [CHAT_CHANGED]

    @property
    def drafts(self) -> tuple[Draft, ...]:
        """The calls in flight, as the listeners have received them."""
        return self._shown_drafts

    def previewed(self, preview: Preview) -> None:
        if self._drafts.receive(preview) and self._flush_timer is None:
            interval = max(FLUSH_SECONDS, _REFRESH_SHARE * self._render_seconds)
            wait = max(0.0, self._flushed_at + interval - time.monotonic())
            self._flush_timer = asyncio.get_running_loop().call_later(wait, self.flush)

    def recorded(self, record: Record) -> None:
        if references(record):
            self._unfilled.append(record)

    def flush(self) -> None:
        """Send the streamed text that the listeners have not received yet."""
        if self._flush_timer is not None:
            self._flush_timer.cancel()
        self._flush_timer = None
        self._flushed_at = time.monotonic()
        shown = self._render_drafts()
        self._render_seconds = time.monotonic() - self._flushed_at
        # Keep a draft until its record is shown, so that the text does not disappear in between.
        streaming = {draft.id for draft in shown}
        kept = tuple(draft for draft in self._shown_drafts if draft.id not in streaming)
        self.publish(self._show_drafts(shown + kept))

    def _render_drafts(self) -> tuple[Draft, ...]:
        self.in_flight = () if self._no_holder else self._drafts.shown()
        return tuple(map(render_draft, self.in_flight))

    def _show_drafts(self, shown: tuple[Draft, ...]) -> list[ViewMessage]:
        changed = chat_display.drafted(self._shown_drafts, shown)
        self._shown_drafts = shown
        return changed

    def prepare(self, facts: RunFacts, timeline: Timeline) -> None:
        facts = replace(facts, input=self._input or facts.input)
        chat = chat_of(self._transcript, timeline, facts, *self._pending)
        chat = as_try(chat, self._tries.facts)
        if self._earlier is not None:
            run, earlier = self._earlier
            chat = with_left_out(chat, left_out(run, self.live.history, earlier))
        self._prepared = chat

    def rebuild(self, timeline: Timeline) -> list[ViewMessage]:
        changed = self._update(self._prepared)
        self._no_holder = timeline.facts.no_holder or timeline.head.status == "cancelled"
        if self.chat.frame.tone == "busy" and time.monotonic() > self._heartbeat_at + _HEARTBEAT_SECONDS:
            self._heartbeat_at = time.monotonic()
            changed.append({"type": "alive"})
        return [*changed, *self._show_drafts(self._render_drafts())]

    async def reload(self, run: RunSnapshot) -> None:
        self.reviews = run.reviews
        await self._load_pending(run)
        try:
            if self._input is None:
                self._input = (await storage.with_input(self.live.book.core.connection, run)).input
            while self._unfilled:
                self._transcript.fill(await filled_to_show(self.live.book.core.connection, self._unfilled[0]))
                self._unfilled.popleft()
            if self._with_tries:
                await self._tries.read(run)
                if self._earlier is None and run.status != "purged":
                    self._earlier = run, await earlier_runs(self.live.book.core.connection, run)
        except AgentbookError as error:
            log.debug("run %s: could not read a large value or another try, will retry: %s", self.live.run, error)

    async def _load_pending(self, run: RunSnapshot) -> None:
        now = time.monotonic()
        if not self.live.inputs_changed and run == self._polled_snapshot and now < self._polled_at + POLL_SECONDS:
            return
        self.live.inputs_changed = False
        self._polled_at = now
        connection = self.live.book.core.connection
        try:
            # The run's other views wait for this. The first call reads the whole journal.
            async with asyncio.timeout(POLL_SECONDS * (1 + len(self.live.records) / _LONG_RUN)):
                inputs = await inputs_of(connection, run)
                asks = await asks_of(self.live.book.core, run, with_tries=self._with_tries)
                self._pending = (inputs, asks)
        except (AgentbookError, TimeoutError) as error:
            self.live.inputs_changed = True
            log.debug("run %s: could not read its inputs: %s", self.live.run, error)
            return
        self._polled_snapshot = run


def _withdrawn(chat: Chat) -> list[str]:
    return [message.id for message in chat.queue if message.state == "withdrawn"]


def _with_breakpoint(chat: Chat, run: str) -> Chat:
    """Say in the frame that the run's code is stopped in this process, and how to attach to it if no cell has."""
    stop = next((stop for stop in breakpoints.stops() if stop.run == run), None)
    if stop is None or chat.frame.ended:
        return chat
    frame = replace(chat.frame, state="at a breakpoint", tone="you", since=None)
    if stop.needs_cell:
        frame = replace(frame, lead=f"{stop.function}() waits at a breakpoint.", news=breakpoints.HOW_TO_ATTACH)
    return replace(chat, frame=frame)
