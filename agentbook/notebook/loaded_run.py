# pyright: basic
"""The widget of a run that `agentbook.load` has read. It has no book, so it answers on the kernel's thread."""

from __future__ import annotations

from collections.abc import Mapping

import traitlets

from agentbook.book.live.timeline_presenter import TableRequest
from agentbook.book.reading.export import LoadedRun
from agentbook.notebook.widgets import LiveWidget
from agentbook.views import messages
from agentbook.views.chat import display as chat_display
from agentbook.views.chat.call_panel import Panel
from agentbook.views.timeline.slider import Past, present


class LoadedRunWidget(LiveWidget):
    """The timeline of an exported run, with its slider and the panels of its calls."""

    heading = traitlets.Unicode().tag(sync=True)

    def __init__(self, run: LoadedRun) -> None:
        super().__init__(run, "loaded_run", ["chat", "timeline"], ["timeline.css", "chat.css", "card.css"])
        self._loaded = run
        self._timeline = run.timeline
        self.heading = self._timeline.head.to_html()

    def _first_copy(self) -> Mapping[str, object]:
        return self._timeline._repr_mimebundle_()

    def _on_message(self, _: object, message: dict[str, object], __: object) -> None:
        request = str(message.get("id"))
        try:
            reply = self._reply(message, request)
        except Exception as error:  # noqa: BLE001 - the view shows it
            reply = messages.error(request, f"{type(error).__name__}: {error}")
        self.send({**reply, "id": request})

    def _reply(self, message: dict[str, object], request: str) -> messages.Message:
        if message.get("type") == "panel":
            calls = self._loaded.calls()
            call = calls.find(str(message.get("position")))
            of_same_run = [other for other in calls if other.run == call.run]
            return chat_display.panel(Panel(call, of_same_run), request)
        wanted = TableRequest.model_validate(message)
        if wanted.record is None:
            return present(self._timeline, wanted.page)
        return Past(self._timeline).at(wanted.record, wanted.page)
