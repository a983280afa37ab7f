# pyright: basic
"""The widgets, and how a run is displayed below a cell. Only here are anywidget and traitlets used, which are untyped.

A display is two outputs: the live widget, and below it the view as static HTML, which a saved notebook shows where no
kernel runs (notebook/README.md, Saved notebooks). In one output they would compete: JupyterLab prefers the widget even
when its kernel is gone, and says "Loading widget…" for ever.
"""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextvars import copy_context
from dataclasses import KW_ONLY, dataclass
from itertools import count
from typing import Any, Literal, NamedTuple
from weakref import WeakKeyDictionary

import anywidget
import traitlets
from IPython.display import display

from agentbook.book import Book, Run
from agentbook.book.book import RunList
from agentbook.book.live_facts import selection_of
from agentbook.errors import AgentbookError, JournalUnavailable, RunNotFound
from agentbook.notebook.chat_actions import act
from agentbook.notebook.live_views import LiveChat, LiveRun, LiveRuns, LiveTimeline, LiveView
from agentbook.notebook.widget_sources import module
from agentbook.runs.snapshots import TERMINAL
from agentbook.views import chat_display, dashboard, graph, graph_boxes
from agentbook.views import timeline as views_timeline
from agentbook.views.chat import Chat, call_in
from agentbook.views.chat_display import RULES
from agentbook.views.crash_laboratory import Experiment
from agentbook.views.dashboard import Dashboard
from agentbook.views.graph import RunGraph, children_of, draw, with_children
from agentbook.views.html import stylesheet
from agentbook.views.timeline import Timeline

log = logging.getLogger(__name__)

_keys = count()

_SAVED = "agentbook-saved"
_OUTPUT = ".jp-OutputArea-child"
_ONE_OF_THE_TWO = (
    f"{_OUTPUT}:has(.agentbook-run):not(:has(.{_SAVED})) + {_OUTPUT}:has(.{_SAVED}),"
    f"{_OUTPUT}:not(:has(.agentbook-run)):has(+ {_OUTPUT} .{_SAVED}){{display:none}}"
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
    """

    run = traitlets.Unicode().tag(sync=True)
    # Declared here: anywidget drops a `_css` that is only passed to it.
    _esm = traitlets.Unicode().tag(sync=True)
    _css = traitlets.Unicode().tag(sync=True)

    def __init__(self, handle: Run | Book, name: str, style: str = "") -> None:
        css = stylesheet(more=style) + module(f"{name}.css")
        super().__init__(_esm=module(f"{name}.js"), _css=css, run=handle.id)
        self._handle = handle
        self._service = handle.service if isinstance(handle, Book) else handle.book.service
        self._key = next(_keys)
        self.on_msg(self._heard)

    def _repr_mimebundle_(self, **_: object) -> dict[str, object]:
        shown = super()._repr_mimebundle_()
        widget = dict(shown[0] if isinstance(shown, tuple) else shown or {})
        return {**widget, "text/plain": self._plain()}

    def _plain(self) -> str:
        """What stands for it where no widget can."""
        return repr(self._handle)

    def _heard(self, _: object, message: dict[str, object], __: object) -> None:
        # The kernel calls this on whichever thread it likes: only hand the message over.
        future = self._service.submit(self._answer(message))
        future.add_done_callback(lambda done: self._failed(message, done))

    async def _answer(self, asked: dict[str, object]) -> None:
        """Answer a message of the front end. Runs on the service loop."""
        raise NotImplementedError

    def _tell(self, changes: list[views_timeline.Message]) -> None:
        for change in changes:
            self.send(change)

    def _failed(self, asked: dict[str, object], done) -> None:
        if not done.cancelled() and (error := done.exception()) is not None:
            self.send(views_timeline.error(str(asked.get("id")), f"{type(error).__name__}: {error}"))


class TimelineWidget(LiveWidget):
    """The live timeline of a run."""

    def __init__(self, handle: Run, live: LiveTimeline) -> None:
        super().__init__(handle, "timeline")
        self._selection = selection_of(handle.book, handle.id)
        self._live = live

    def __repr__(self) -> str:
        return f"<timeline of {self._handle.id}>"

    async def _answer(self, asked: dict[str, object]) -> None:
        request = str(asked.get("id"))
        if asked.get("type") == "snapshot":
            timeline = await self._live.snapshot()
            self._live.listen(self._key, self._tell)
            self._selection.listen(self._key, lambda seq: self.send(graph.select(seq)))
            self.send(views_timeline.snapshot(timeline, request, self._live.fresh()))
        elif asked.get("type") == "record":
            seq = asked.get("seq")
            record = self._live.live.records.get(seq) if isinstance(seq, int) else None
            found = (
                views_timeline.record(record, request, call_in(record, self._live.live.records))
                if record
                else views_timeline.error(request, f"no record {seq} here")
            )
            self.send(found)
            if record is not None:
                self._selection.choose(record.seq, self._key)


class ChatWidget(LiveWidget):
    """The live chat of a run: what a person writes or presses there goes to the service loop.

    It is told unasked too, from the beginning: what a view asks may wait behind a cell that runs.
    """

    key = traitlets.Unicode().tag(sync=True)

    def __init__(self, handle: Run, live: LiveChat) -> None:
        super().__init__(handle, "chat", RULES)
        self._spoken_to = handle
        self.key = self.model_id
        self._live = live
        future = handle.book.service.submit(self._begin())
        future.add_done_callback(lambda done: self._failed({}, done))

    async def _begin(self) -> None:
        opened = await self._live.snapshot()
        self._live.listen(self._key, self._tell)
        self.send(opened)

    def __repr__(self) -> str:
        return f"<chat of {self._handle.id}>"

    def _plain(self) -> str:
        return repr(self)

    async def _answer(self, asked: dict[str, object]) -> None:
        request = str(asked.get("id"))
        # A front end that waits for this says that a cell is running in the kernel.
        self.send(chat_display.heard(request))
        if asked.get("type") == "snapshot":
            opened = await self._live.snapshot(request)
            self._live.listen(self._key, self._tell)
            self.send(opened)
        elif asked.get("type") == "earlier":
            self.send(chat_display.earlier(self._live.chat, str(asked.get("before")), request))
        elif await act(self._spoken_to, asked):
            self.send(chat_display.done(request))


def display_bundle(bundle: dict[str, object], place: str, *, update: bool = False) -> None:
    """Display a bundle, or replace the one displayed under that place. Callable from any thread."""
    display(bundle, raw=True, display_id=place, update=update)


def display_widget(widget: LiveWidget) -> None:
    """Display a live view here."""
    display(widget)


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
    found: Literal["new", "taken_up", "finished"] | None = None
    timeline: bool = False
    anew: Callable[[], Run] | None = None

    def show(self) -> Future[None]:
        """Display the card here. The future is done once its static part shows the run as it stands still."""
        return show(self.run)

    def _ipython_display_(self) -> None:
        self.show()


def show(run: Run) -> Future[None]:
    """Display a run here as it goes on: its timeline and, of an agent or a workflow, its chat.

    Of a conversation the chat comes first: that is where it goes on.

    Returns:
        A future that is done once the static part shows the run as it stands still.
    """
    snapshot = run._snapshot()  # pyright: ignore[reportPrivateUsage] - of one package
    if snapshot.what not in ("agent", "workflow"):
        return show_timeline(run)
    parts = [_show_chat, _show_timeline] if snapshot.conversation else [_show_timeline, _show_chat]
    return _submit(run, *(part(run) for part in parts))


def show_timeline(run: Run) -> Future[None]:
    """Display a live timeline of a run here. Returns as `show`."""
    return _submit(run, _show_timeline(run))


def show_chat(run: Run) -> Future[None]:
    """Display a live chat of a run here. Returns as `show`."""
    return _submit(run, _show_chat(run))


def settle(run: Run) -> Future[None]:
    """Wait until the static part of its displays shows a run that works no more. Returns as `show`."""
    shown = _views.get(run.book, {}).get(run.id)
    return _submit(run, *([] if shown is None else [shown.live.over()]))


def _show_timeline(run: Run) -> Coroutine[Any, Any, None]:
    view = live_timeline(run)
    begun = view.live.shows(view)
    display_widget(TimelineWidget(run, view))
    return _kept_in_step(run, view, lambda: view.timeline, run.timeline if begun else None)


def _show_chat(run: Run) -> Coroutine[Any, Any, None]:
    view = _views_of(run).chat
    begun = view.live.shows(view)
    display_widget(ChatWidget(run, view))
    return _kept_in_step(run, view, lambda: view.chat, run.chat if begun else None)


def _kept_in_step(
    run: Run, view: LiveView, then: Callable[[], Timeline | Chat], now: Timeline | Chat | None
) -> Coroutine[Any, Any, None]:
    """Display a view as it stands, which is replaced each time the run stands still.

    Args:
        now: what is shown first; None if the view is to read the run for it.
    """
    place = uuid.uuid4().hex
    if now is None:
        run.book.service.call(_read, run, view)
    display_bundle(_saved(then() if now is None else now), place)
    # An output belongs to the cell that its context names. What follows the run may have begun in an earlier cell.
    cell = copy_context()
    return view.on_still(lambda: cell.run(display_bundle, _saved(then()), place, update=True))


async def _read(run: Run, view: LiveView) -> None:
    try:
        async with asyncio.timeout(run.book.settings.append_deadline):
            await view.ready()
    except TimeoutError:
        raise JournalUnavailable(f"run {run.id} cannot be shown yet: the server does not answer") from None


def _submit(run: Run, *parts: Coroutine[Any, Any, None]) -> Future[None]:
    async def both() -> None:
        await asyncio.gather(*parts)

    shown = run.book.service.submit(both())
    shown.add_done_callback(_report)
    return shown


def _saved(view: Timeline | Chat | RunList | Experiment) -> dict[str, object]:
    """A view as it stands, which hides while the widget before it is there, and hides that where it is not."""
    bundle = view._repr_mimebundle_()  # pyright: ignore[reportPrivateUsage] - IPython's name for it
    html = f'<div class="{_SAVED}"><style>{_ONE_OF_THE_TWO}</style>{bundle["text/html"]}</div>'
    return {**bundle, "text/html": html}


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
            drawn = await self._drawn()
            if drawn != self._sent:
                self._sent = drawn
                self.send(drawn)
            if self._live.timeline.head.status in TERMINAL and not self._dirty.is_set():
                return
            await asyncio.sleep(_CALM_SECONDS)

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


def show_graph(run: Run) -> None:
    """Display the live graph of a run here."""
    display_widget(GraphWidget(run, live_timeline(run)))


def _report_graph(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        log.error("a live graph ended: %s", error)


class DashboardWidget(LiveWidget):
    """The live dashboard of a book."""

    def __init__(self, book: Book, live: LiveRuns) -> None:
        super().__init__(book, "dashboard")
        self._book = book
        self._live = live
        self._limit = _LINES
        self._sent = Dashboard()
        self._opened: dict[str, str] = {}  # run -> the model of its timeline

    def __repr__(self) -> str:
        return "<dashboard>"

    async def _answer(self, asked: dict[str, object]) -> None:
        request = str(asked.get("id"))
        if asked.get("type") == "snapshot":
            self._sent = await self._live.dashboard(self._limit)
            self._live.listen(self._key, self._look)
            self.send(dashboard.snapshot(self._sent, request))
        elif asked.get("type") == "more":
            self._limit = min(self._limit + _MORE, _MOST)
            self._look()
        elif asked.get("type") == "open":
            self.send(dashboard.opened(request, await self._open(str(asked.get("run")))))

    async def _open(self, run: str) -> str:
        """The model of a run's timeline: one for each run, however often it is opened."""
        if run not in self._opened:
            if not await self._live.knows(run):
                raise RunNotFound(f"there is no run {run!r} in this book")
            self._opened[run] = timeline_widget(Run(self._book, run)).model_id
        return self._opened[run]

    def _look(self) -> None:
        new = self._live.now(self._limit)
        if (change := dashboard.change(self._sent, new)) is not None:
            self._sent = new
            self.send(change)


def show_book(book: Book) -> None:
    """Display the live dashboard of a book here, and below it the runs as they stand, for a saved notebook."""
    live = _live.setdefault(book, LiveRuns(book))
    display_widget(DashboardWidget(book, live))
    display_bundle(_saved(book.runs(limit=_LINES)), uuid.uuid4().hex)
