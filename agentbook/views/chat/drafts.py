"""Drafts: what a chat shows before it is recorded.

`Drafts` collects streamed text until its record arrives. Each chunk carries its offset, so late, lost and duplicate
chunks are harmless.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from html import escape

from agentbook.durable.journal.records import Record
from agentbook.history.previews import Listener, Preview
from agentbook.views import markdown
from agentbook.views.chat.types import Draft
from agentbook.views.untrusted_text import prose

LONGEST = 20_000
"""The maximum number of characters that are kept of a streaming response. Older text is dropped."""

GAP = "…"


@dataclass(slots=True)
class _PartialText:
    of: Preview
    text: str
    reached: int


@dataclass(slots=True)
class Drafts:
    """Collects a run's model responses while they stream. Records and text chunks may arrive in any order."""

    _listener: Listener = field(default_factory=Listener)
    _texts: dict[str, _PartialText] = field(default_factory=dict[str, _PartialText])
    _early: list[Preview] = field(default_factory=list[Preview])

    def recorded(self, record: Record) -> bool:
        """Track a journal record. Return whether the streaming responses changed."""
        self._listener.recorded(record)
        kept = {id_: draft for id_, draft in self._texts.items() if self._listener.accepts(draft.of)}
        has_changed = len(kept) < len(self._texts)
        self._texts = kept
        early = self._early
        self._early = []
        for preview in early:
            if self.receive(preview):
                has_changed = True
        return has_changed

    def receive(self, preview: Preview) -> bool:
        """Add a chunk of streamed text. Return whether the streaming responses changed."""
        if self._listener.outruns(preview):
            self._early = [*self._early[-200:], preview]  # its claim has not arrived yet
            return False
        if not self._listener.accepts(preview):
            return False
        id_ = preview.step
        if preview.name:
            id_ += f"/{preview.name}"
        draft = self._texts.get(id_)
        if draft is None or (draft.of.holder, draft.of.request) != (preview.holder, preview.request):
            draft = self._texts[id_] = _PartialText(preview, "", 0)
        if preview.at < draft.reached:
            return False
        gap = GAP if preview.at > draft.reached else ""
        draft.text = (draft.text + gap + preview.text)[-LONGEST:]
        draft.reached = preview.at + len(preview.text)
        return True

    def shown(self) -> tuple[Draft, ...]:
        return tuple(
            Draft(step, held.of.call_position or "", prose(held.text, LONGEST))
            for step, held in sorted(self._texts.items())
        )


def render_draft(draft: Draft) -> str:
    """Render a streaming response as its recorded entries will look."""
    position = f'<span class="ab-position">{escape(draft.position)}</span>'
    row = f'{position} <span class="ab-called">model</span> <span class="ab-how ab-running">streaming</span>'
    text = f'<div class="ab-entry ab-agent ab-draft"><div class="ab-md">{markdown.render(draft.text)}</div></div>'
    return f'<div><div class="ab-called-row">{row}</div>{text}</div>'
