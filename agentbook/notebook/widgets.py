# pyright: basic
"""The widgets, and how a run is displayed below a cell. Only here are anywidget and traitlets used, which are untyped.

A display is two outputs: the live widget, and below it the view as static HTML, which a saved notebook shows where no
kernel runs (notebook/README.md, Saved notebooks). In one output they would compete: JupyterLab prefers the widget even
when its kernel is gone, and says "Loading widget…" for ever.
"""

from __future__ import annotations

import asyncio
import logging
import time
import uuid
from collections.abc import Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Future
from contextvars import copy_context
from dataclasses import KW_ONLY, dataclass, replace
from itertools import count
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import anywidget
import traitlets
from IPython.display import display

from agentbook.book import Book, Run
from agentbook.book.book import WaitingList
from agentbook.book.live_facts import selection_of
from agentbook.errors import AgentbookError, JournalUnavailable, RunNotFound
from agentbook.journal.records import timestamp
from agentbook.notebook.chat_actions import act
from agentbook.notebook.live_views import LiveChat, LiveRun, LiveRuns, LiveTimeline, LiveView
from agentbook.notebook.widget_sources import module
from agentbook.runs.snapshots import TERMINAL
from agentbook.views import chat_display, dashboard, graph, graph_boxes
from agentbook.views import timeline as views_timeline
from agentbook.views.card import Found, Frame, as_found
from agentbook.views.chat import call_in
from agentbook.views.chat_display import RULES
from agentbook.views.dashboard import Dashboard, RunQuery
from agentbook.views.graph import RunGraph, children_of, draw, with_children
from agentbook.views.html import stylesheet
from agentbook.views.timeline_types import to_json

log = logging.getLogger(__name__)

_keys = count()

_SAVED = "agentbook-saved"
_OUTPUT = ".jp-OutputArea-child"
# A live view hides its saved copy itself (widgets/shell.js). This hides JupyterLab's "Loading widget…" where there is
# none, and gives the copy the width of the live view.
_IN_JUPYTERLAB = (
    f"{_OUTPUT}:not(:has(.agentbook-run)):has(+ {_OUTPUT} .{_SAVED}){{display:none}}"
    ".jp-RenderedHTMLCommon:has(.agentbook-run){padding-right:0}"
)

_CALM_SECONDS = 0.4
_CHILDREN_SECONDS = 1.0

_LINES = 25
_MORE = 100
_MOST = 1000

_live: WeakKeyDictionary[Book, LiveRuns] = WeakKeyDictionary()


class LiveWidget(anywidget.AnyWidget):
    """A live view of a run. Its view asks for a snapshot when it renders; deltas follow.

    Args:
        handle: what is shown, a run or a book.
        name: of its front-end module, for example ``timeline``.
        style: rules that it adds to those of every view.
        beside: the style sheets of the views that stand in it.
    """

    run = traitlets.Unicode().tag(sync=True)
    key = traitlets.Unicode().tag(sync=True)
    # Declared here: anywidget drops a `_css` that is only passed to it.
    _esm = traitlets.Unicode().tag(sync=True)
    _css = traitlets.Unicode().tag(sync=True)

    def __init__(self, handle: Run | Book, name: str, style: str = "", beside: Sequence[str] = ()) -> None:
        css = stylesheet(more=style) + "".join(map(module, ["shell.css", *beside, f"{name}.css"]))
        super().__init__(_esm=module(f"{name}.js"), _css=css, run=handle.id, key=uuid.uuid4().hex)
        self._handle = handle
        self._service = handle.service if isinstance(handle, Book) else handle.book.service
        self._key = next(_keys)
        self._cell = copy_context()
        self.on_msg(self._heard)

    def _repr_mimebundle_(self, **_: object) -> dict[str, object]:
        shown = super()._repr_mimebundle_()
        widget = dict(shown[0] if isinstance(shown, tuple) else shown or {})
        return {**widget, "text/plain": self._plain()}

    def _plain(self) -> str:
        """What stands for it where no widget can."""
        return repr(self._handle)

    def display(self, saved: Mapping[str, object]) -> None:
        """Display it here, and below it a copy for a saved notebook, which is hidden while the widget is there.

        Args:
            saved: the view as it stands, as ``text/html`` and ``text/plain``.
        """
        display(self)
        display(self._marked(saved), raw=True, display_id=self.key)
        # An output belongs to the cell that its context names. What follows the run may have begun in an earlier cell.
        self._cell = copy_context()

    def save(self, saved: Mapping[str, object]) -> None:
        """Replace the copy that `display` has shown."""
        self._cell.run(display, self._marked(saved), raw=True, display_id=self.key, update=True)

    def _marked(self, saved: Mapping[str, object]) -> dict[str, object]:
        inside = f"<style>{_IN_JUPYTERLAB}</style>{saved['text/html']}"
        return {**saved, "text/html": f'<div class="{_SAVED} agentbook-of-{self.key}">{inside}</div>'}

    def _heard(self, _: object, message: dict[str, object], __: object) -> None:
        # The kernel calls this on whichever thread it likes: only hand the message over.
        future = self._service.submit(self._answer(message))
        future.add_done_callback(lambda done: self._failed(message, done))

    async def _answer(self, asked: dict[str, object]) -> None:
        """Answer a message of the front end. Runs on the service loop."""
        raise NotImplementedError

    def _failed(self, asked: dict[str, object], done) -> None:
        if not done.cancelled() and (error := done.exception()) is not None:
            part = {"part": asked["part"]} if "part" in asked else {}
            self.send({**views_timeline.error(str(asked.get("id")), f"{type(error).__name__}: {error}"), **part})


class TimelineWidget(LiveWidget):
    """The live timeline of a run."""

    def __init__(self, handle: Run, live: LiveTimeline) -> None:
        super().__init__(handle, "timeline")
        self._live = live

    def __repr__(self) -> str:
        return f"<timeline of {self._handle.id}>"

    async def _answer(self, asked: dict[str, object]) -> None:
        await _answer_timeline(self._live, self._key, self.send, asked)


async def _answer_timeline(
    live: LiveTimeline, key: int, send: Callable[[views_timeline.Message], None], asked: dict[str, object]
) -> None:
    def tell(changes: list[views_timeline.Message]) -> None:
        for change in changes:
            send(change)

    selection = selection_of(live.live.book, live.live.run)
    request = str(asked.get("id"))
    if asked.get("type") == "snapshot":
        timeline = await live.snapshot()
        opening = await asyncio.to_thread(views_timeline.snapshot, timeline, request, live.fresh())
        live.listen(key, tell)
        selection.listen(key, lambda seq: send(graph.select(seq)))
        tell([opening, *views_timeline.changes(timeline, live.timeline)])
    elif asked.get("type") == "record":
        seq = asked.get("seq")
        record = live.live.records.get(seq) if isinstance(seq, int) else None
        found = (
            views_timeline.record(record, request, call_in(record, live.live.records))
            if record
            else views_timeline.error(request, f"no record {seq} here")
        )
        send(found)
        if record is not None:
            selection.choose(record.seq, key)


class CardWidget(LiveWidget):
    """The live card of a run: what a person writes or presses there goes to the service loop.

    It is told unasked too, from the beginning: what a view asks may wait behind a cell that runs.
    """

    def __init__(self, card: RunCard) -> None:
        super().__init__(card.run, "chat", RULES, beside=["timeline.css"])
        self._card = card
        self._views = _views_of(card.run)
        self._made = timestamp(card.run.book.connection.clock.now())
        self._displayed = False
        self._service.submit(self._open()).add_done_callback(lambda done: self._failed({}, done))

    def __repr__(self) -> str:
        return "<live card>"

    def _plain(self) -> str:
        return repr(self)

    def show(self) -> Future[None]:
        """Display it here, as `RunCard.show` does."""
        run = self._card.run
        self._service.call(_read, run, self._views.timeline, self._views.chat)
        self.display(self._static())
        self._displayed = True
        return self._keep_saved()

    def _keep_saved(self) -> Future[None]:
        return _submit(self._card.run, self._views.chat.on_still(lambda: self.save(self._static())))

    def _static(self) -> dict[str, object]:
        chat, timeline = replace(self._views.chat.chat, frame=self._frame()), self._views.timeline.timeline
        text = f"{chat}\n\n{timeline}" if chat.frame.unfolded else str(chat)
        return {"text/html": chat_display.render_html(chat, timeline), "text/plain": text}

    def _frame(self) -> Frame:
        card, frame = self._card, self._views.chat.chat.frame
        return as_found(frame, card.found, self._made, timeline=card.timeline, anew=card.anew is not None)

    async def _open(self, request: str | None = None) -> None:
        opened: dict[str, Any] = await self._views.chat.snapshot(request)
        self._views.chat.listen(self._key, self._tell)
        opened["chat"]["frame"] = to_json(self._frame())
        self.send(opened)

    def _tell(self, changes: list[views_timeline.Message]) -> None:
        for change in changes:
            self.send({**change, "frame": to_json(self._frame())} if "frame" in change else change)

    async def _answer(self, asked: dict[str, object]) -> None:
        if part := asked.get("part"):
            await _answer_timeline(
                self._views.timeline, self._key, lambda told: self.send({**told, "part": part}), asked
            )
            return
        request = str(asked.get("id"))
        # A front end that waits for this says that a cell is running in the kernel.
        self.send(chat_display.heard(request))
        if asked.get("type") == "snapshot":
            await self._open(request)
        elif asked.get("type") == "earlier":
            self.send(chat_display.earlier(self._views.chat.chat, str(asked.get("before")), request))
        elif asked.get("type") == "anew":
            await self._begin_anew()
            self.send(chat_display.done(request))
        elif await act(self._card.run, asked):
            self.send(chat_display.done(request))

    async def _begin_anew(self) -> None:
        card = self._card
        if card.anew is None or not self._frame().anew:
            return  # another view of the card was faster
        self._card = replace(card, anew=None)
        try:
            run = await asyncio.to_thread(card.anew)
        finally:
            self._card = card
        for told_by in (self._views.chat, self._views.timeline, selection_of(card.run.book, card.run.id)):
            told_by.forget(self._key)
        self._card, self._views = replace(card, run=run, found="new"), _views_of(run)
        await _read(run, self._views.timeline, self._views.chat)
        await self._open()
        if self._displayed:
            self.save(self._static())
            self._keep_saved()


class _Views(NamedTuple):
    """The views of one run, each of which costs nothing until it is shown."""

    live: LiveRun
    timeline: LiveTimeline
    chat: LiveChat


_views: WeakKeyDictionary[Book, dict[str, _Views]] = WeakKeyDictionary()


@dataclass(frozen=True)
class RunCard:
    """A run as a cell shows it: the conversation, and under it the timeline.

    Attributes:
        run: what is shown.
        found: how this execution of the cell found the run; None if the cell only shows it.
        timeline: the timeline is open from the beginning.
        anew: begins another run, which the card then shows. The button "Begin anew" calls it, in a thread.
    """

    run: Run
    _: KW_ONLY
    found: Found | None = None
    timeline: bool = False
    anew: Callable[[], Run] | None = None

    def show(self) -> Future[None]:
        """Display the card here. The future is done once its static part shows the run as it stands still."""
        return self.widget().show()

    def widget(self) -> CardWidget:
        """Return the card as an anywidget, without a copy for saved notebooks."""
        return CardWidget(self)

    def _ipython_display_(self) -> None:
        self.show()

    def _display_(self) -> CardWidget:
        """What marimo shows."""
        return self.widget()


def show(run: Run) -> Future[None]:
    """Display the card of a run here. Returns as `RunCard.show`."""
    return RunCard(run).show()


def show_timeline(run: Run) -> Future[None]:
    """Display a live timeline of a run here. Returns as `show`."""
    view = live_timeline(run)
    widget = TimelineWidget(run, view)
    run.book.service.call(_read, run, view)
    widget.display(view.timeline._repr_mimebundle_())
    return _submit(run, view.on_still(lambda: widget.save(view.timeline._repr_mimebundle_())))


def settle(run: Run) -> Future[None]:
    """Wait until the static part of its displays shows a run that works no more. Returns as `show`."""
    shown = _views.get(run.book, {}).get(run.id)
    return _submit(run, *([] if shown is None else [shown.live.over()]))


async def _read(run: Run, *views: LiveView) -> None:
    try:
        async with asyncio.timeout(run.book.settings.append_deadline):
            await views[0].live.read_now(views)
    except TimeoutError:
        raise JournalUnavailable(f"run {run.id} cannot be shown yet: the server does not answer") from None


def _submit(run: Run, *parts: Coroutine[Any, Any, None]) -> Future[None]:
    async def both() -> None:
        await asyncio.gather(*parts)

    shown = run.book.service.submit(both())
    shown.add_done_callback(_report)
    return shown


def timeline_widget(run: Run) -> TimelineWidget:
    """A live timeline of a run, which is not displayed yet."""
    return TimelineWidget(run, live_timeline(run))


def live_timeline(run: Run) -> LiveTimeline:
    """A run's timeline as it goes on: one for all that show it."""
    return _views_of(run).timeline


def _views_of(run: Run) -> _Views:
    known = _views.setdefault(run.book, {})
    if run.id not in known:
        live = LiveRun(run.book, run.id)
        known[run.id] = _Views(live, LiveTimeline(live), LiveChat(live))
    return known[run.id]


def _report(done: Future[None]) -> None:
    if not done.cancelled() and (error := done.exception()) is not None:
        log.error("a run's display was not brought up to date: %s", error)


class GraphWidget(LiveWidget):
    """The live graph of a run. Drawing is done in a thread: the service loop has better to do."""

    def __init__(self, handle: Run, live: LiveTimeline) -> None:
        super().__init__(handle, "graph", graph_boxes.RULES)
        self._run = handle
        self._live = live
        self._selection = selection_of(handle.book, handle.id)
        self._sent: dict[str, Any] = {}
        self._dirty = asyncio.Event()
        self._redrawing: asyncio.Task[None] | None = None
        self._ended: dict[str, RunGraph] = {}

    def __repr__(self) -> str:
        return f"<graph of {self._run.id}>"

    def _plain(self) -> str:
        return repr(self)

    async def _answer(self, asked: dict[str, object]) -> None:
        request = str(asked.get("id"))
        seq = asked.get("seq")
        if asked.get("type") == "snapshot":
            await self._live.ready()
            self._live.listen(self._key, lambda _: self._dirty.set())
            self._selection.listen(self._key, lambda seq: self.send(graph.select(seq)))
            self._sent = await self._drawn()
            self.send({**self._sent, "id": request})
            if self._selection.seq is not None:
                self.send(graph.select(self._selection.seq))
            if self._redrawing is None or self._redrawing.done():
                self._redrawing = asyncio.create_task(self._redraw(), name=f"graph {self._run.id}")
                self._redrawing.add_done_callback(_report_graph)
        elif asked.get("type") == "select" and isinstance(seq, int):
            self._selection.choose(seq, self._key)

    async def _redraw(self) -> None:
        """Draw again what has changed, until the run has ended; a sub-agent's changes are looked for."""
        while True:
            timeline = self._live.timeline
            grows = any(True for _ in children_of(timeline))
            try:
                async with asyncio.timeout(_CHILDREN_SECONDS if grows else None):
                    await self._dirty.wait()
            except TimeoutError:
                pass
            self._dirty.clear()
            began = time.monotonic()
            drawn = await self._drawn()
            if drawn != self._sent:
                self._sent = drawn
                self.send(drawn)
            if self._live.timeline.head.status in TERMINAL and not self._dirty.is_set():
                return
            await asyncio.sleep(max(_CALM_SECONDS, 2 * (time.monotonic() - began)))  # a long run takes long to draw

    async def _drawn(self) -> dict[str, Any]:
        timeline = self._live.timeline
        drawn = await asyncio.to_thread(lambda: with_children(draw(timeline), timeline, self._graph_of))
        return graph.graph(drawn, timeline)

    def _graph_of(self, child: str) -> RunGraph | None:
        if child in self._ended:
            return self._ended[child]
        try:
            run = self._run.book.get(child)
            ended = run.status in TERMINAL
            drawn = run.graph()
        except AgentbookError as error:
            log.debug("sub-agent %s: not drawn: %s", child, error)
            return None
        if ended:
            self._ended[child] = drawn
        return drawn


def show_graph(run: Run, drawn: RunGraph) -> None:
    """Display the live graph of a run here, and for a saved notebook the graph as it was drawn."""
    GraphWidget(run, live_timeline(run)).display(drawn.shown_as("auto")._repr_mimebundle_())


def _report_graph(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        log.error("a live graph ended: %s", error)


class DashboardWidget(LiveWidget):
    """The live dashboard of a book; with `pending` only what waits for a person."""

    def __init__(self, book: Book, *, pending: bool = False) -> None:
        super().__init__(book, "dashboard", RULES, beside=["chat.css"])
        self._book = book
        self._live = _live.setdefault(book, LiveRuns(book))
        self._query = RunQuery(pending=pending)
        self._limit = _LINES
        self._sent = Dashboard()
        self._opened: dict[str, str] = {}  # run -> the model of its timeline

    def __repr__(self) -> str:
        return "<dashboard>"

    async def _answer(self, asked: dict[str, object]) -> None:
        request = str(asked.get("id"))
        if asked.get("type") == "snapshot":
            self._query = RunQuery(pending=self._query.pending)  # a view opens with an empty filter
            self._sent = await self._live.dashboard(self._limit, self._query)
            self._live.listen(self._key, self._look)
            self.send(dashboard.snapshot(self._sent, request))
        elif asked.get("type") == "more":
            self._limit = min(self._limit + _MORE, _MOST)
            self._look()
        elif asked.get("type") == "open":
            self.send(dashboard.opened(request, await self._open(str(asked.get("run")))))
        elif asked.get("type") == "find":
            text, by, descending = str(asked.get("text", "")), str(asked.get("by", "")), bool(asked.get("descending"))
            self._query = replace(self._query, text=text, by=by, descending=descending)
            self._look()
        elif await act(run := Run(self._book, str(asked.get("run"))), asked):
            self._live.settled(run.id)
            self.send(chat_display.done(request))

    async def _open(self, run: str) -> str:
        """The model of a run's timeline: one for each run, however often it is opened."""
        if run not in self._opened:
            if not await self._live.knows(run):
                raise RunNotFound(f"there is no run {run!r} in this book")
            self._opened[run] = timeline_widget(Run(self._book, run)).model_id
        return self._opened[run]

    def _look(self) -> None:
        new = self._live.now(self._limit, self._query)
        if (change := dashboard.change(self._sent, new)) is not None:
            self._sent = new
            self.send(change)


def show_book(book: Book) -> None:
    """Display the live dashboard of a book here, and below it the runs as they stand, for a saved notebook."""
    DashboardWidget(book).display(book.runs(limit=_LINES)._repr_mimebundle_())


class LivePending(WaitingList):
    """`book.pending()`, which shows itself live, with the buttons that settle it."""

    def __init__(self, book: Book) -> None:
        super().__init__(book.pending())
        self._book = book

    def _ipython_display_(self) -> None:
        DashboardWidget(self._book, pending=True).display(self._repr_mimebundle_())
