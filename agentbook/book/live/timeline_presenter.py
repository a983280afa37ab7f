"""The server side of the card's timeline tab (`timeline.js`). `views/timeline/slider.py` describes its messages."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from agentbook.book.live.followers import LiveTimeline
from agentbook.views.messages import Message
from agentbook.views.timeline.slider import Past, TableRequest, present


class TimelinePresenter:
    """Answers requests for a table, and after a snapshot sends the newest page whenever the run changes.

    Each view keeps the position of its own slider, because several views can share a presenter.
    """

    def __init__(self, send: Callable[[Message], None], live: LiveTimeline) -> None:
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
