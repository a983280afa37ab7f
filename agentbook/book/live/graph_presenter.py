"""The server side of a card's Graph tab (`graph.js`).

The tab sends ``{type: "snapshot"}`` when it opens. Then, and after each change, it receives ``{type: "graph", forms}``
(see `Graph.to_message`). The message holds both forms of the graph, so switching between them needs no request.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping

from agentbook.book.live.followers import LiveTimeline, report
from agentbook.views.graph.run_graph import forms_of
from agentbook.views.messages import Message

_CALM_SECONDS = 0.4


class GraphPresenter:
    """Draws a run's graph whenever its timeline changes. It draws in a thread, to keep the service loop free."""

    def __init__(self, send: Callable[[Message], None], live: LiveTimeline) -> None:
        self._send = send
        self._live = live
        self._drawing = asyncio.Lock()  # an older drawing must not overtake a newer one
        self._changed = asyncio.Event()
        self._following: asyncio.Task[None] | None = None

    async def answer(self, message: Mapping[str, object]) -> None:
        if message.get("type") != "snapshot":
            return
        if self._following is None:
            self._following = asyncio.create_task(self._follow(), name=f"graph {self._live.live.run}")
            self._following.add_done_callback(report)
        await self._live.ready()
        self._live.listen(id(self), lambda _: self._changed.set())
        self._send({**await self._draw(), "id": str(message.get("id"))})

    def close(self) -> None:
        self._live.forget(id(self))
        if self._following is not None:
            self._following.cancel()
            self._following = None

    async def _follow(self) -> None:
        while await self._changed.wait():
            self._changed.clear()
            started = time.monotonic()
            self._send(await self._draw())
            await asyncio.sleep(max(_CALM_SECONDS, 2 * (time.monotonic() - started)))  # a long run takes long to draw

    async def _draw(self) -> Message:
        async with self._drawing:
            default, other = await asyncio.to_thread(forms_of, self._live.timeline)
            return await asyncio.to_thread(default.to_message, other)
