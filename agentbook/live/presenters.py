"""The server side of the views. Each presenter handles the requests of one module in `widgets/`, and sends it updates.

`answer` handles a message from the view. After a snapshot request, the view gets every change until `close`. A
presenter does not know how its messages travel: through a widget, or over HTTP. It only reads; commands are in
`chat_actions.py`. Everything here runs on the service loop.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from agentbook.book import Run
from agentbook.book.base import BookBase
from agentbook.errors import AgentbookError, JournalUnavailable
from agentbook.live.followers import LiveChat, LiveRun, LiveRuns, LiveTimeline, LiveView, report
from agentbook.runs.snapshots import TERMINAL
from agentbook.views import chat_display, dashboard, graph
from agentbook.views import timeline as views_timeline
from agentbook.views.card import Frame
from agentbook.views.chat import call_in
from agentbook.views.dashboard import Dashboard, RunQuery
from agentbook.views.graph import RunGraph, children_of, draw, with_children
from agentbook.views.timeline import Message
from agentbook.views.timeline_types import to_json

log = logging.getLogger(__name__)

_CALM_SECONDS = 0.4
_CHILDREN_SECONDS = 1.0

LINES = 25
_MORE = 100
_MOST = 1000

Send = Callable[[Message], None]


class Selection:
    """The selected record of a run, shared by its views. `seq` is None if nothing is selected."""

    def __init__(self) -> None:
        self.seq: int | None = None
        self._listeners: dict[int, Callable[[int], None]] = {}

    def listen(self, key: int, on_select: Callable[[int], None]) -> None:
        self._listeners[key] = on_select

    def forget(self, key: int) -> None:
        self._listeners.pop(key, None)

    def choose(self, seq: int, by: int) -> None:
        """Select a record, and notify every view except `by`. Reselecting is ignored, or views would loop forever."""
        if seq != self.seq:
            self.seq = seq
            for key, on_select in list(self._listeners.items()):
                if key != by:
                    on_select(seq)


class LiveGraph:
    """The live graph of a run, shared by its views. It is drawn in a thread, to keep the service loop free."""

    def __init__(self, live: LiveTimeline) -> None:
        self._live = live
        self._listeners: dict[int, Send] = {}
        self._sent: Message = {}
        self._drawing = asyncio.Lock()
        self._dirty = asyncio.Event()
        self._redrawing: asyncio.Task[None] | None = None
        self._ended: dict[str, RunGraph] = {}

    async def listen(self, key: int, send: Send) -> Message:
        """Return the current graph, and send each update."""
        await self._live.ready()
        self._live.listen(id(self), lambda _: self._changed())
        await self._draw()
        self._listeners[key] = send
        self._changed()
        return self._sent

    def forget(self, key: int) -> None:
        self._listeners.pop(key, None)

    def _changed(self) -> None:
        if self._live.live.trouble:
            self._publish(self._sent)  # `_draw` may be blocked in a read
        self._dirty.set()
        if self._redrawing is None or self._redrawing.done():
            self._redrawing = asyncio.create_task(self._redraw(), name=f"graph {self._live.live.run}")
            self._redrawing.add_done_callback(report)

    async def _redraw(self) -> None:
        while self._listeners and (self._dirty.is_set() or self._grows_unseen()):
            with suppress(TimeoutError):
                async with asyncio.timeout(_CHILDREN_SECONDS):
                    await self._dirty.wait()
            self._dirty.clear()
            started = time.monotonic()
            await self._draw()
            await asyncio.sleep(max(_CALM_SECONDS, 2 * (time.monotonic() - started)))  # a long run takes long to draw

    def _grows_unseen(self) -> bool:
        """Return whether the graph must be polled, because a sub-agent's progress does not update its parent."""
        timeline = self._live.timeline
        return timeline.head.status not in TERMINAL and any(True for _ in children_of(timeline))

    async def _draw(self) -> None:
        async with self._drawing:
            timeline = self._live.timeline
            drawn = await asyncio.to_thread(lambda: with_children(draw(timeline), timeline, self._graph_of))
        self._publish(graph.graph(drawn, timeline))

    def _publish(self, message: Message) -> None:
        if self._live.live.trouble and self._sent:  # keep the last drawing: a new one lacks the sub-agents
            message = {**self._sent, "head": to_json(self._live.timeline.head)}
        if message != self._sent:
            self._sent = message
            for send in list(self._listeners.values()):
                send(message)

    def _graph_of(self, child: str) -> RunGraph | None:
        if child in self._ended:
            return self._ended[child]
        try:
            run = Run(self._live.live.book, child)
            ended = run.status in TERMINAL
            drawn = run.graph()
        except AgentbookError as error:
            log.debug("sub-agent %s: not drawn: %s", child, error)
            return None
        if ended:
            self._ended[child] = drawn
        return drawn


class RunViews:
    """The live views of one run. A view does no work until it is displayed."""

    def __init__(self, book: BookBase, run: str) -> None:
        self.live = LiveRun(book, run)
        self.timeline = LiveTimeline(self.live)
        self.chat = LiveChat(self.live)
        self.graph = LiveGraph(self.timeline)
        self.selection = Selection()

    def close(self) -> None:
        self.live.close()


async def read_now(*views: LiveView) -> None:
    """Wait until the given views, which must belong to the same run, show the run's current state.

    Raises:
        JournalUnavailable: the server does not answer.
    """
    live = views[0].live
    try:
        async with asyncio.timeout(live.book.settings.append_deadline):
            await live.read_now(views)
    except TimeoutError:
        raise JournalUnavailable(f"Cannot show run {live.run} yet: the server is not responding.") from None


class TimelinePresenter:
    """The server side of the timeline view (`timeline.js`)."""

    def __init__(self, send: Send, live: LiveTimeline, selection: Selection) -> None:
        self._send = send
        self._live = live
        self._selection = selection

    async def answer(self, message: Mapping[str, object]) -> None:
        live, request = self._live, str(message.get("id"))
        if message.get("type") == "snapshot":
            timeline = await live.snapshot()
            opening = await asyncio.to_thread(views_timeline.snapshot, timeline, request, live.fresh())
            live.listen(id(self), self._send_all)
            self._selection.listen(id(self), lambda seq: self._send(graph.select(seq)))
            self._send_all([opening, *views_timeline.changes(timeline, live.timeline)])
        elif message.get("type") == "record":
            seq = message.get("seq")
            if isinstance(seq, int) and (record := live.live.records.get(seq)):
                self._send(views_timeline.record(record, request, call_in(live.live.history.events_at(seq))))
                self._selection.choose(seq, id(self))
            else:
                self._send(views_timeline.error(request, f"Record {seq} is not in this run's journal."))

    def close(self) -> None:
        self._live.forget(id(self))
        self._selection.forget(id(self))

    def _send_all(self, changes: list[Message]) -> None:
        for change in changes:
            self._send(change)


class CardPresenter:
    """The server side of the chat view (`chat.js`) and of its embedded timeline.

    Args:
        frame: returns the chat's frame as this card shows it.
    """

    def __init__(self, send: Send, views: RunViews, selection: Selection, frame: Callable[[], Frame]) -> None:
        self._send = send
        self._chat = views.chat
        self._frame = frame
        self._timeline = TimelinePresenter(
            lambda message: send({**message, "part": "timeline"}), views.timeline, selection
        )

    async def open(self, request: str | None = None) -> None:
        """Send a snapshot to the view that sent `request`, or to all views, and then every change."""
        opened: dict[str, Any] = await self._chat.snapshot(request)
        self._chat.listen(id(self), self._send_all)
        opened["chat"]["frame"] = to_json(self._frame())
        self._send(opened)

    async def answer(self, message: Mapping[str, object]) -> None:
        request = str(message.get("id"))
        if message.get("part"):
            await self._timeline.answer(message)
        elif message.get("type") == "snapshot":
            await self.open(request)
        elif message.get("type") == "earlier":
            self._send(chat_display.earlier(self._chat.chat, str(message.get("before")), request))
        elif message.get("type") == "panel":
            self._send(await asyncio.to_thread(chat_display.panel, self._chat.chat, str(message.get("entry")), request))

    def close(self) -> None:
        self._chat.forget(id(self))
        self._timeline.close()

    def _send_all(self, changes: list[Message]) -> None:
        for change in changes:
            self._send({**change, "frame": to_json(self._frame())} if "frame" in change else change)


class GraphPresenter:
    """The server side of the graph view (`graph.js`)."""

    def __init__(self, send: Send, live: LiveGraph, selection: Selection) -> None:
        self._send = send
        self._live = live
        self._selection = selection

    async def answer(self, message: Mapping[str, object]) -> None:
        if message.get("type") == "snapshot":
            self._send({**await self._live.listen(id(self), self._send), "id": str(message.get("id"))})
            self._selection.listen(id(self), lambda seq: self._send(graph.select(seq)))
            if self._selection.seq is not None:
                self._send(graph.select(self._selection.seq))
        elif message.get("type") == "select" and isinstance(seq := message.get("seq"), int):
            self._selection.choose(seq, id(self))

    def close(self) -> None:
        self._live.forget(id(self))
        self._selection.forget(id(self))


class DashboardPresenter:
    """The server side of the dashboard (`dashboard.js`).

    Args:
        query: the initial filter and sort order.
        more: how many times the user has already asked for more runs.
    """

    def __init__(self, send: Send, live: LiveRuns, query: RunQuery, more: int = 0) -> None:
        self._send = send
        self._live = live
        self._query = self._first = query
        self._more = more
        self._sent = Dashboard()

    @property
    def _limit(self) -> int:
        return min(LINES + self._more * _MORE, _MOST)

    async def answer(self, message: Mapping[str, object]) -> None:
        if message.get("type") == "snapshot":
            self._query = self._first
            self._sent = await self._live.dashboard(self._limit, self._query)
            self._live.listen(id(self), self._refresh)
            self._send(dashboard.snapshot(self._sent, str(message.get("id"))))
        elif message.get("type") == "more":
            self._more += 1
            self._refresh()
        elif message.get("type") == "find":
            text, by = str(message.get("text", "")), str(message.get("by", ""))
            self._query = replace(self._query, text=text, by=by, descending=bool(message.get("descending")))
            self._refresh()

    def close(self) -> None:
        self._live.forget(id(self))

    def _refresh(self) -> None:
        new = self._live.now(self._limit, self._query)
        if (change := dashboard.change(self._sent, new)) is not None:
            self._sent = new
            self._send(change)
