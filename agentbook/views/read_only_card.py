"""The card of an exported run (`read_only_card.js`). It gives the replies of a live card, and takes no commands.

A notebook asks for each reply when it needs it. An HTML file stores them all (`card_file.py`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from agentbook.views import messages
from agentbook.views.chat import display as chat_display
from agentbook.views.chat.call_panel import MessageCache, Panel
from agentbook.views.chat.transcript import Transcript, chat_of
from agentbook.views.chat.types import Ask, Box, InputStatus
from agentbook.views.graph.run_graph import forms_of
from agentbook.views.messages import Message
from agentbook.views.timeline.run_timeline import Timeline
from agentbook.views.timeline.slider import Past, TableRequest, present

VIEW_SHEETS = ("chat", "graph", "timeline")
WIDGET_SHEETS = ("shell.css", "timeline.css", "chat.css", "card.css", "read_only_card.css")

_UNFINISHED = "The run was exported before it finished."


class ReadOnlyCard:
    """The chat, timeline, graph and panels of a run at one moment.

    Attributes:
        panels: the panels of the calls of the run and its sub-agents, by position.
    """

    def __init__(self, timeline: Timeline, inputs: Sequence[InputStatus], asks: Sequence[Ask]) -> None:
        # The sender of a file checks it by reading its card, so keep only what the card shows.
        inputs = [replace(message, id="") for message in inputs if message.unread]
        chat = chat_of(Transcript(timeline.history), timeline, timeline.facts, inputs, asks)
        frame = replace(chat.frame, since=None, stop=False, cancel=False, original=None)
        if frame.ended is None and not frame.is_finished:
            frame = replace(frame, news=f"{frame.news} {_UNFINISHED}".strip())
        if frame.tone == "busy":  # the card would expect heartbeats
            frame = replace(frame, tone="quiet")
        shown = tuple(_without_controls(ask, number) for number, ask in enumerate(chat.asks))
        self.chat = replace(chat, frame=frame, box=Box(), asks=shown)
        self.timeline = timeline
        self.panels: dict[str, Panel] = {}
        cache = MessageCache()
        for history in timeline.history.tree():
            for call in history.calls:
                self.panels.setdefault(call.position, Panel(call, history.calls, cache))

    def answer(self, message: Mapping[str, object]) -> Message:
        """Return the reply to a message of the card. The caller adds the message's ``id`` and ``part``."""
        match message:
            case {"part": "timeline"}:
                wanted = TableRequest.model_validate(message)
                if wanted.record is None:
                    return present(self.timeline, wanted.page)
                return Past(self.timeline).at(wanted.record, wanted.page)
            case {"part": "graph"}:
                default, other = forms_of(self.timeline)
                return default.to_message(other)
            case {"type": "snapshot"}:
                return chat_display.snapshot(self.chat, ())
            case {"type": "earlier", "before": str(before)}:
                return chat_display.earlier(self.chat, before, "")
            case {"type": "panel", "position": str(position)} if position in self.panels:
                return chat_display.panel(self.panels[position], "")
            case _:
                return messages.error("", "This is not in the exported file.")


def _without_controls(ask: Ask, number: int) -> Ask:
    """Return what a request shows without its buttons and forms."""
    title = ask.title if ask.html is None else ""
    shown = Ask(ask.kind, str(number), title, ask.detail, held=ask.held, difference=ask.difference, html=ask.html)
    return replace(shown, body=ask.body)
