"""The web page: its static files, its event stream, and its views' messages. The script is `widgets/page.js`.

The gateway keeps no session. The stream's URL selects the content, each stream starts with snapshots, and each message
is answered in its own response. Any gateway can therefore serve the next request, and a restart loses nothing.
"""

import asyncio
import json
import time
from collections import Counter, deque
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager
from functools import partial
from typing import Annotated, Literal

from fastapi import APIRouter, Depends, Query, Response
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import FileResponse
from pydantic import BaseModel, Field

from agentbook.agents.authoring.agents import BaseAgent, SubAgent
from agentbook.base.errors import AgentbookError
from agentbook.book import Book
from agentbook.gateway.authorization import PUBLIC, MayRead, MayRun, TheBook, one_per_app, require
from agentbook.gateway.bodies import JsonRoute, Remark, check_values
from agentbook.gateway.problems import Refused, problem_of
from agentbook.gateway.resources import handle
from agentbook.gateway.streams import Chunks, EventStream, encode_event
from agentbook.gateway.tokens import Grant
from agentbook.live_views.book_follower import LiveRuns
from agentbook.live_views.chat_actions import act, act_on_book
from agentbook.live_views.fork_actions import compare_with_other, edit_or_fork
from agentbook.live_views.presenters import CardPresenter, DashboardPresenter, RunViews, Send
from agentbook.views import widget_sources
from agentbook.views.chat import display as chat_display
from agentbook.views.dashboard import RunQuery
from agentbook.views.html import stylesheet
from agentbook.views.messages import Message
from agentbook.views.rights import RIGHTS
from agentbook.views.untrusted_text import visible

router = APIRouter(route_class=JsonRoute, include_in_schema=False)

_LINGER_SECONDS = 5.0  # keeps the followers warm while a page reloads or changes its filter
_BEHIND_SECONDS = 30.0

_MEDIA_TYPES = {".html": "text/html", ".js": "text/javascript", ".css": "text/css"}  # Windows may guess others

ViewName = Literal["card", "dashboard"]


class Watched(BaseModel):
    """The content of a page: a run with the tabs that the user has opened, or the dashboard with its filter."""

    run: str | None = None
    tabs: str = Field("", pattern=r"^( *(timeline|graph)\b)* *$")  # each tab is answered with a snapshot
    pending: bool = False
    batch: str = ""
    text: Remark = ""  # each word is looked for in each run
    by: str = ""
    descending: bool = False
    more: int = Field(0, ge=0)


class ViewMessage(BaseModel, extra="allow"):
    """A message from a view; see `views/chat/display.py` and `views/timeline/slider.py`."""

    type: str
    id: str
    part: Literal["timeline", "graph"] | None = None
    record: int | None = None
    page: int | None = None
    folded: bool = False


class _Shared[Follower: (RunViews, LiveRuns)]:
    """Reference-counted followers, by key. Used only on the service loop."""

    def __init__(self, make: Callable[[str], Follower]) -> None:
        self.open: dict[str, Follower] = {}
        self._make: Callable[[str], Follower] = make
        self._users = Counter[str]()

    @contextmanager
    def use(self, key: str = "") -> Generator[Follower]:
        if key not in self.open:
            self.open[key] = self._make(key)
        self._users[key] += 1
        try:
            yield self.open[key]
        finally:
            asyncio.get_running_loop().call_later(_LINGER_SECONDS, self._release, key)

    def _release(self, key: str) -> None:
        self._users[key] -= 1
        if not self._users[key]:
            del self._users[key]
            self.open.pop(key).close()


class Pages:
    """The state shared by all pages of a gateway. Used only on the service loop."""

    def __init__(self, book: Book) -> None:
        self._book = book
        self._runs = _Shared(partial(RunViews, book))
        self._runs_alone = _Shared(partial(RunViews, book, with_tries=False))  # for a token that may read one run
        self._dashboards = _Shared(lambda _: LiveRuns(book))

    async def show(self, watched: Watched, caller: Grant, send: Callable[[ViewName, Message], None]) -> None:
        """Send snapshots, and then every change, until this is cancelled."""
        if watched.run is None:
            await self._show_dashboard(watched, partial(send, "dashboard"))
        else:
            await self._show_run(watched.run, watched.tabs.split(), caller, partial(send, "card"))

    async def answer(self, run: str, message: ViewMessage, caller: Grant) -> Message:
        """Execute a view's action or query, and return the reply."""
        if message.part:
            return await self._query(run, message)
        if message.type == "compare":
            return await self._compare(run, message)
        target = await handle(self._book, run)
        if message.type in ("edit", "fork"):
            return await edit_or_fork(target, message.model_dump(), caller.name)
        if await act(target, message.model_dump(), caller.name, only=caller.run):
            for runs in self._dashboards.open.values():
                runs.settled(run)
            if message.type == "dismiss" and run in self._runs.open:
                self._runs.open[run].live.wake()
            return chat_display.done(message.id)
        return await self._query(run, message)

    async def _compare(self, run: str, message: ViewMessage) -> Message:
        target = await handle(self._book, run)
        with self._runs.use(run) as views:
            await views.read_now()
            frame = views.chat.chat.frame
        comparison = await compare_with_other(target, frame)
        html = comparison._repr_html_()  # pyright: ignore[reportPrivateUsage]
        return {**chat_display.done(message.id), "comparison": html}

    async def _query(self, run: str, message: ViewMessage) -> Message:
        await handle(self._book, run)
        replies: list[Message] = []
        with self._runs.use(run) as views, closing(CardPresenter(replies.append, views)) as card:
            if message.part is None:  # a refresh is throttled, and would make the slider lag
                await views.read_now()
            await card.answer(message.model_dump())
        return replies[0] if replies else chat_display.done(message.id)

    async def _show_dashboard(self, watched: Watched, send: Send) -> None:
        query = RunQuery(
            watched.text, watched.by, watched.descending, watched.pending, watched.batch, empty="no runs yet"
        )
        with self._dashboards.use() as runs, closing(DashboardPresenter(send, runs, query, watched.more)) as dashboard:
            await dashboard.answer({"type": "snapshot"})
            await asyncio.Event().wait()

    async def _show_run(self, run: str, tabs: list[str], caller: Grant, send: Send) -> None:
        await handle(self._book, run)
        runs = self._runs if caller.run is None else self._runs_alone
        with runs.use(run) as views, closing(CardPresenter(send, views)) as card:
            await views.read_now()
            await card.open()
            for tab in dict.fromkeys(tabs):
                await card.answer({"type": "snapshot", "part": tab})
            await asyncio.Event().wait()


def _without_hint(error: AgentbookError) -> Refused:
    """Convert an error to a `Refused` without the hint, which is specific to the API."""
    problem = problem_of(error)
    return Refused(problem.status, problem.code, problem.detail)


async def _watched(watched: Annotated[Watched, Query()], caller: MayRead) -> Watched:
    require(caller, "read", watched.run or "*")
    return watched


ThePages = Annotated[Pages, Depends(one_per_app(Pages))]


@router.get("/", dependencies=[PUBLIC])
def page() -> Response:
    return page_file("page.html")


@router.get("/page/files/{name}", dependencies=[PUBLIC])
def page_file(name: str) -> Response:
    """Return a front-end module or style sheet. ``views.css`` is the style shared with static views."""
    if name == "views.css":
        return Response(stylesheet("chat", "comparison", "graph", "timeline"), media_type="text/css")
    for file in widget_sources.folder().iterdir():
        if file.name == name and file.suffix in _MEDIA_TYPES:
            return FileResponse(file, media_type=_MEDIA_TYPES[file.suffix])
    raise Refused(404, "not_found", "The page has no such file.")


@router.get("/page/caller")
def page_caller(book: TheBook, caller: MayRead) -> dict[str, object]:
    """Return the caller's name and permissions, and what the form can start. Sub-agents are left out."""
    may = sorted(filter(caller.may, set(RIGHTS.values())))
    agents = book.agents() if caller.may("run") and caller.run is None else {}
    sub_agents: set[str] = set()
    for agent in list(book.core.worker.known.registered.values()):
        if isinstance(agent, BaseAgent):
            sub_agents.update(tool.agent.name for tool in agent.tools if isinstance(tool, SubAgent))
    agents = {name: kind for name, kind in agents.items() if name not in sub_agents}
    return {"name": caller.name, "run": caller.run, "may": may, "agents": agents}


@router.get("/page/stream")
async def page_stream(
    book: TheBook, pages: ThePages, watched: Annotated[Watched, Depends(_watched)], caller: MayRead
) -> EventStream:
    """Stream ``[view, message]`` for a page's views. A page that falls behind is disconnected, and reconnects."""
    # FastAPI's own stream would leave a generator that is suspended at a `yield` to the garbage collector.
    return EventStream(_page_events(book, pages, watched, caller))


async def _page_events(book: Book, pages: Pages, watched: Watched, caller: Grant) -> Chunks:
    loop = asyncio.get_running_loop()
    unsent: deque[tuple[float, ViewName, Message]] = deque()
    changed = asyncio.Event()

    def put(view: ViewName, message: Message) -> None:
        if unsent and time.monotonic() - unsent[0][0] > _BEHIND_SECONDS:
            showing.cancel()
        unsent.append((time.monotonic(), view, message))
        changed.set()

    def send(view: ViewName, message: Message) -> None:
        loop.call_soon_threadsafe(put, view, message)

    showing = asyncio.wrap_future(book.core.service.submit(pages.show(watched, caller, send)))
    showing.add_done_callback(lambda _: changed.set())
    try:
        while not showing.done():
            if unsent:
                _, view, message = unsent.popleft()
                yield encode_event((view, message))
            else:
                changed.clear()
                await changed.wait()
        if not showing.cancelled():
            showing.result()
    except AgentbookError as error:
        yield encode_event(["page", _without_hint(error).problem])
    finally:
        showing.cancel()


@router.post("/page/runs/{run}/messages")
async def page_message(run: str, message: ViewMessage, book: TheBook, pages: ThePages, caller: MayRead) -> Response:
    right = "read" if message.part else RIGHTS.get(message.type)
    if right is None:
        raise Refused(
            422, "invalid_request", f"Invalid message type: expected one of {', '.join(RIGHTS)}.", "Reload the page."
        )
    require(caller, right)
    if message.type in ("fork", "compare", "dismiss", "keep", "allow_effects"):  # these involve a second run
        require(caller, RIGHTS[message.type], "*")
    if message.type in ("answer", "resolve", "edit_arguments", "pretend", "fork"):  # these fields may be parsed as JSON
        for field in ("text", "value", "changes"):
            check_values(str(getattr(message, field, "")).encode())
    try:
        reply = await book.core.service.acall(pages.answer(run, message, caller))
    except AgentbookError as error:
        raise _without_hint(error) from error
    return Response(json.dumps(reply), media_type="application/json")


@router.get("/page/runs/{run}/calls")
async def page_calls(run: str, book: TheBook, _: MayRead) -> list[tuple[str, str]]:
    """List what can be proved, each as the `call` of the proof's route and a label."""
    found = await handle(book, run)
    calls, info = await run_in_threadpool(lambda: (found.calls(), found.info))
    options = [
        (call.position, f"{visible(call.position)} · {call.kind} {visible(call.name)} · {call.status}")
        for call in calls
    ]
    if info.ended:
        options.append(("", "the end of the run"))
    return options


@router.post("/page/messages")
async def page_book_message(message: ViewMessage, book: TheBook, caller: MayRun) -> Response:
    require(caller, "run", "*")
    reply = await book.core.service.acall(act_on_book(book, message.model_dump(exclude_unset=True), caller.name))
    if reply is None:
        raise Refused(422, "invalid_request", f"Invalid message type {message.type!r:.40}.", "Reload the page.")
    return Response(json.dumps(reply), media_type="application/json")
