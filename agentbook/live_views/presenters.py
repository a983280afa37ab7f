"""The server side of the views. Each presenter handles the requests of one module in `widgets/`, and sends it updates.

`answer` handles a message from the view. After a snapshot request, the view gets every change until `close`. A
presenter does not know how its messages travel: through a widget, or over HTTP. It only reads; commands are in
`chat_actions.py`. Everything here runs on the service loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from agentbook.base import system
from agentbook.base.errors import JournalUnavailable, UsageError
from agentbook.book import Book
from agentbook.history.calls import Call
from agentbook.live_views.book_follower import LiveRuns
from agentbook.live_views.followers import CHAT_CHANGED, LiveChat, LiveRun, LiveTimeline
from agentbook.live_views.graph_presenter import GraphPresenter
from agentbook.reuse.try_ledger import code_of, why_not_sent_again
from agentbook.views import dashboard
from agentbook.views.card import Frame
from agentbook.views.chat import display as chat_display
from agentbook.views.chat.call_panel import Panel
from agentbook.views.chat.exchanges import ChatExchange, exchange_of, inactive_state
from agentbook.views.dashboard import Dashboard, RunQuery
from agentbook.views.messages import Message, to_json
from agentbook.views.timeline.slider import Past, TableRequest, present

LINES = 25
_MORE = 100

Send = Callable[[Message], None]


class RunViews:
    """The live views of one run. A view does no work until it is displayed."""

    def __init__(self, book: Book, run: str, *, with_tries: bool = True) -> None:
        self.live = LiveRun(book, run)
        self.timeline = LiveTimeline(self.live)
        self.chat = LiveChat(self.live, with_tries=with_tries)

    async def read_now(self) -> None:
        """Wait until both views show the run's current state.

        Raises:
            JournalUnavailable: the server does not answer.
        """
        live = self.live
        try:
            async with asyncio.timeout(live.book.settings.append_deadline):
                # A long run becomes hundreds of thousands of objects, none of which is garbage.
                with system.collecting_garbage_rarely():
                    await live.read_now([self.timeline, self.chat])
        except TimeoutError:
            raise JournalUnavailable(f"Cannot show run {live.run} yet: the server is not responding.") from None

    def close(self) -> None:
        self.live.close()


class CardPresenter:
    """The server side of the card (`card.js`). It presents the chat, and passes on the messages of the other tabs.

    Args:
        frame: returns the chat's frame as this card shows it.
        message: the request id of the message whose exchange the card shows; None for the whole chat.
        typed: that message as it stands in the card's cell.
        waits: whether that cell waits for the answer.
        runs_again: whether the card's owner handles ``run_again``, which needs the agent's code.
    """

    def __init__(
        self,
        send: Send,
        views: RunViews,
        frame: Callable[[], Frame] | None = None,
        message: str | None = None,
        *,
        typed: str | None = None,
        waits: bool = False,
        runs_again: bool = False,
    ) -> None:
        self._runs_again = runs_again
        self._message = message
        self._typed = typed
        self._waits = waits
        self._exchange = exchange_of(views.chat.chat, message, typed, waits=waits)
        self._inactive_state: object = None
        self._send = send
        self._chat = views.chat
        self._frame = frame or (lambda: views.chat.chat.frame)
        self._reviews = self._chat.reviews
        self._tabs = {
            "timeline": TimelinePresenter(lambda message: send({**message, "part": "timeline"}), views.timeline),
            "graph": GraphPresenter(lambda message: send({**message, "part": "graph"}), views.timeline),
        }

    async def open(self, request: str | None = None) -> None:
        """Send a snapshot to the view that sent `request`, or to all views, and then every change."""
        await self._chat.ready()
        self._chat.flush()
        self._exchange = self._current_exchange()
        self._reviews = self._chat.reviews
        self._inactive_state = inactive_state(self._chat.chat, self._message, waits=self._waits)
        self._chat.listen(id(self), self._update)
        self._send_all([self._snapshot(request)])

    def _current_exchange(self) -> ChatExchange:
        return exchange_of(self._chat.chat, self._message, self._typed, waits=self._waits)

    def _snapshot(self, request: str | None = None) -> Message:
        drafts = self._chat.drafts if self._exchange.is_current else ()
        return chat_display.snapshot(self._exchange.chat, drafts, request)

    def _update(self, changes: list[Message]) -> None:
        """Send what has changed in this card's exchange."""
        if self._reviews != self._chat.reviews:  # the frame has the question
            self._reviews = self._chat.reviews
            self._exchange = self._current_exchange()
            self._send_all([self._snapshot()])
            return
        if CHAT_CHANGED in changes and self._may_have_changed():
            old = self._exchange
            self._exchange = self._current_exchange()
            updates = chat_display.changes(old.chat, self._exchange.chat)
            is_rebuilt = any(update["type"] == "snapshot" for update in updates)
            if is_rebuilt or old.is_current != self._exchange.is_current:
                self._send_all([self._snapshot()])
                return
            self._send_all(updates)
        if self._exchange.is_current:
            self._send_all([change for change in changes if change != CHAT_CHANGED])

    def _may_have_changed(self) -> bool:
        before = self._inactive_state
        self._inactive_state = inactive_state(self._chat.chat, self._message, waits=self._waits)
        return before is None or before != self._inactive_state

    async def answer(self, message: Mapping[str, object]) -> None:
        request = str(message.get("id"))
        part = str(message.get("part"))
        if part in self._tabs:
            await self._tabs[part].answer(message)
        elif message.get("type") == "snapshot":
            await self.open(request)
        elif message.get("type") == "earlier":
            before = str(message.get("before"))
            chat = self._current_exchange().chat
            self._send(await asyncio.to_thread(chat_display.earlier, chat, before, request))
        elif message.get("type") == "panel":
            self._send(await asyncio.to_thread(self._panel, str(message.get("position")), request))
        else:
            raise UsageError(f"Invalid message type {message.get('type')!r:.40}. Reload the page.")

    def close(self) -> None:
        self._chat.forget(id(self))
        for tab in self._tabs.values():
            tab.close()

    def _panel(self, position: str, request: str) -> Message:
        for history in self._chat.live.history.tree():
            call = next((call for call in history.calls if call.position == position), None)
            if call is not None:
                return chat_display.panel(Panel(call, history.calls), request) | self._again(call, history.calls)
        return {"type": "error", "id": request, "message": "This call is not recorded yet."}

    def _again(self, call: Call, calls: Sequence[Call]) -> Message:
        """Return the field with which a panel offers "Run it again", if the call can be run again here."""
        if not (self._runs_again and self._chat.is_newest_try):
            return {}
        if call.kind == "model":
            return {} if why_not_sent_again(call, calls) else {"again": "read"}
        if not (call.is_copied and call.kind in ("tool", "step")):
            return {}
        code = code_of(call)
        if call.kind == "tool" and code is not None and code.read_only:
            return {}  # the card offers "Update"
        return {"again": "effect" if call.kind == "tool" or call.replay == "unsafe" else "read"}

    def _send_all(self, changes: list[Message]) -> None:
        for change in changes:
            chat = change.get("chat")
            if isinstance(chat, dict):
                self._send({**change, "chat": {**chat, "frame": to_json(self._frame())}})
            elif "frame" in change:
                self._send({**change, "frame": to_json(self._frame())})
            else:
                self._send(change)


class TimelinePresenter:
    """The server side of the card's timeline tab (`timeline.js`). `views/timeline/slider.py` describes its messages.

    It answers requests for a table, and after a snapshot sends the newest page whenever the run changes.
    Each view keeps the position of its own slider, because several views can share a presenter.
    """

    def __init__(self, send: Send, live: LiveTimeline) -> None:
        self._send = send
        self._live = live

    async def answer(self, message: Mapping[str, object]) -> None:
        request = TableRequest.model_validate(message)
        await self._live.ready()
        if message.get("type") == "snapshot":
            self._live.listen(id(self), lambda _: self._send(present(self._live.timeline)))
        if request.record is None:
            table = present(self._live.timeline, request.page)
        else:
            table = await asyncio.to_thread(Past(self._live.timeline).at, request.record, request.page)
        self._send({**table, "id": request.id})

    def close(self) -> None:
        self._live.forget(id(self))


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
        return min(LINES + self._more * _MORE, dashboard.MAX_LINES)

    def lists(self, run: str) -> bool:
        return any(line.run == run for line in self._sent.lines)

    async def answer(self, message: Mapping[str, object]) -> None:
        if message.get("type") == "snapshot":
            self._query = self._first
            self._sent = await self._live.dashboard(self._limit, self._query)
            self._live.listen(id(self), self._refresh)
            self._send(dashboard.snapshot(self._sent, str(message.get("id"))))
            return
        match message:
            case {"type": "more"}:
                self._more += 1
            case {"type": "find", "text": str(text)}:
                self._query = replace(self._query, text=text)
            case {"type": "find", "by": str(by)}:
                self._query = replace(self._query, by=by, descending=bool(message.get("descending")))
            case {"type": "batch", "name": str(name)}:
                self._query = replace(self._query, batch=name)
                self._more = 0
            case _:
                return
        self._refresh()

    def close(self) -> None:
        self._live.forget(id(self))

    def _refresh(self) -> None:
        new = self._live.now(self._limit, self._query)
        change = dashboard.change(self._sent, new)
        if change is not None:
            self._sent = new
            self._send(change)
