# pyright: basic
"""The widget of a run that `agentbook.load` has read. It has no book, so it answers on the kernel's thread."""

from __future__ import annotations

from collections.abc import Mapping

from agentbook.book.reading.export import LoadedRun
from agentbook.notebook.widgets import LiveWidget
from agentbook.views import messages
from agentbook.views.chat.display import render_html
from agentbook.views.read_only_card import VIEW_SHEETS, WIDGET_SHEETS


class LoadedRunWidget(LiveWidget):
    """The card of an exported run, as in its HTML file."""

    def __init__(self, run: LoadedRun) -> None:
        super().__init__(run, "read_only_card", VIEW_SHEETS, WIDGET_SHEETS)
        self._card = run._read_only_card()

    def _first_copy(self) -> Mapping[str, object]:
        timeline = self._card.timeline
        html = render_html(self._card.chat, {"timeline": timeline.table_html()}, has_cell=False)
        return {"text/html": html, "text/plain": str(timeline)}

    def _on_message(self, message: dict[str, object]) -> None:
        request = str(message.get("id"))
        self.send({"type": "heard", "id": request})
        try:
            reply = self._card.answer(message)
        except Exception as error:  # noqa: BLE001 - the view shows it
            reply = messages.error(request, error)
        if "part" in message:
            reply["part"] = str(message["part"])
        self.send({**reply, "id": request})
