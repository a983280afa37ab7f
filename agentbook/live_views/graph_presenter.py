"""The server side of a card's Graph tab (`graph.js`).

The tab sends ``{type: "snapshot", id}`` whenever it is shown, and ``{type: "hide", id}`` when it is hidden. In between,
it receives ``{type: "graph", forms}`` after each change (see `Graph.to_message`), with both forms of the graph.
``{type: "graph", id, record, folded}`` asks for one form as it was at a record of the slider.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping

from pydantic import BaseModel

from agentbook.live_views.followers import LiveTimeline, report
from agentbook.views.graph.run_graph import forms_of, of_run
from agentbook.views.messages import Message
from agentbook.views.timeline.slider import Past, present_stop

_CALM_SECONDS = 0.4


class _GraphRequest(BaseModel):
    type: str
    id: str | None = None
    record: int | None = None
    folded: bool = False


class GraphPresenter:
    """Draws a run's graph while a view shows it. It draws in a thread, to keep the service loop free."""

    def __init__(self, send: Callable[[Message], None], live: LiveTimeline) -> None:
        self._send = send
        self._live = live
        self._drawing = asyncio.Lock()  # an older drawing must not overtake a newer one
        self._changed = asyncio.Event()
        self._viewers: set[str | None] = set()
        self._following: asyncio.Task[None] | None = None

    async def answer(self, message: Mapping[str, object]) -> None:
        request = _GraphRequest.model_validate(message)
        if request.type == "hide":
            self._viewers.discard(request.id)
            if not self._viewers:
                self.close()
        elif request.type == "snapshot":
            await self._show(request.id)
        elif request.record is not None:
            await self._live.ready()
            drawn = await asyncio.to_thread(_draw_past, Past(self._live.timeline), request.record, request.folded)
            self._send({**drawn, "id": request.id})

    async def _show(self, viewer: str | None) -> None:
        self._viewers.add(viewer)
        await self._live.ready()
        if self._viewers and self._following is None:
            self._following = asyncio.create_task(self._follow(), name=f"graph {self._live.live.run}")
            self._following.add_done_callback(report)
            self._live.listen(id(self), lambda _: self._changed.set())
        self._send({**await self._draw(), "id": viewer})

    def close(self) -> None:
        self._viewers.clear()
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
            timeline = self._live.timeline
            stop = present_stop(timeline)
            default, other = await asyncio.to_thread(forms_of, timeline)
            return {**await asyncio.to_thread(default.to_message, other), **stop}


def _draw_past(past: Past, record: int, folded: bool) -> Message:
    timeline, stop = past.timeline_at(record)
    return {**of_run(timeline, folded).to_message(), **stop}
