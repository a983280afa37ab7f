"""What a card shows about its ``%%turn`` cell: the cell's other runs, and how the agent has changed since this one."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from html import escape
from itertools import starmap

from agentbook.views.comparison import Pair, in_html, in_text, marks
from agentbook.views.untrusted_text import visible

CHANGED = "The agent has changed since this run started."


@dataclass(frozen=True, slots=True)
class Change:
    """A changed part of an agent, such as ``instructions``. `pieces` are its `marks`, if the old text is known."""

    part: str
    pieces: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class CellFacts:
    """The runs of a cell, as seen from one of them.

    Attributes:
        tries: the ids of the cell's runs, oldest first.
        number: the position of this run among them, from 1.
        unfinished: the other runs that have not ended, each as its id and a sentence.
        changes: how the notebook's agent differs from the one that executed this run.
        unsafe: lists the unsafe tools that a new run may call.
    """

    tries: tuple[str, ...] = ()
    number: int = 0
    unfinished: tuple[tuple[str, str], ...] = ()
    changes: tuple[Change, ...] = ()
    unsafe: str = ""

    @property
    def position(self) -> str:
        if len(self.tries) <= 1:
            return ""
        return f"try {self.number} of {len(self.tries)}"

    def lines(self) -> Iterator[str]:
        """Yield the notices as text, with changes marked as by ``git diff --word-diff``."""
        if self.changes:
            yield CHANGED
        for change in self.changes:
            difference = "".join(starmap(in_text, change.pieces))
            yield f"    {change.part}: {' '.join(difference.split()) or 'changed'}"
        yield from (f"{sentence} To cancel it: %cancel {run}" for run, sentence in self.unfinished)

    def html(self) -> str:
        """Render the notices as static HTML. All text is escaped."""
        notices: list[str] = []
        if self.changes:
            rows = "".join(map(_row, self.changes))
            notices.append(f"<b>{CHANGED}</b>{rows}")
        notices += (escape(sentence) for _, sentence in self.unfinished)
        return "".join(f'<div class="ab-notice">{notice}</div>' for notice in notices)


def _row(change: Change) -> str:
    pieces = "".join(starmap(in_html, change.pieces)) or "changed"
    return f'<div class="ab-change"><bdi>{escape(change.part)}</bdi> <bdi>{pieces}</bdi></div>'


def changes_between(parts: Sequence[str], before: Mapping[str, str], after: Mapping[str, str]) -> tuple[Change, ...]:
    """Describe the `parts` that have changed, using the texts of the agent `before` and `after`.

    The texts are keyed by part, or by ``tool NAME`` for each member of the part ``tools``.
    """
    found: list[Change] = []
    for part in parts:
        labels = [label for label in {**before, **after} if part in (label, re.sub("^tool .*", "tools", label))]
        pairs = [Pair(label, before.get(label), after.get(label)) for label in labels]
        differing = [Change(visible(pair.label), tuple(marks(pair))) for pair in pairs if not pair.same]
        found += differing or [Change(visible(part))]
    return tuple(dict.fromkeys(found))
