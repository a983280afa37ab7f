"""Arranges the entries of a chat, so that finished work takes little room and the answer is in sight.

Work in progress is shown in full. Once its exchange has finished, a call is one line, and a long stretch of routine
calls is one counted line. A call that was replayed, has failed or is unsafe is never hidden. The figures that the calls
have drawn follow the answer. An approval shares one line with its answer.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import groupby, pairwise
from typing import NamedTuple

from agentbook.views import words
from agentbook.views.call_words import describe
from agentbook.views.chat.types import Entry

_MANY = 7
_MOST = 100
"""The smallest number of calls, and the largest number of entries, in a counted line."""

_REMARK = 300
"""A text between two calls folds with them if it has at most this many characters. A longer one may be the answer."""

_MOST_FIGURES = 20
"""If more calls of an exchange have drawn, their figures stay with them, or the answer would be on an earlier page."""

_NAMED = 3
_COPIED = ("from an earlier try", "from the original")


class PlacedEntry(NamedTuple):
    """An entry, and where it is shown.

    Attributes:
        parent: the id of the sub-agent's row or the counted line that contains it.
        after: the id of the previous entry with that parent.
        is_finished: whether its exchange has finished.
        inside: the number of calls that are nested directly in it.
        is_folded: whether those calls are hidden until the user opens it.
        decision: the answer to the approval that it requests.
    """

    entry: Entry
    parent: str | None = None
    after: str | None = None
    is_finished: bool = False
    inside: int = 0
    is_folded: bool = False
    decision: Entry | None = None


def arrange(entries: Sequence[Entry], finished_at: int) -> list[PlacedEntry]:
    """Place entries from top to bottom, each after its parent.

    Args:
        finished_at: the sequence of the record that has ended the latest finished exchange.
    """
    ordered: list[Entry] = []
    for start, end in pairwise([0, *exchange_starts(entries), len(entries)]):
        ordered += _with_figures_last(entries[start:end], finished_at)
    return list(_Layout(ordered, finished_at).placed())


def exchange_starts(entries: Sequence[Entry]) -> list[int]:
    """Return the indexes of the messages that get their own answer. A steer does only after an answer."""
    messages = ((at, entry) for at, entry in enumerate(entries) if entry.request is not None)
    return [at for at, entry in messages if entry.is_follow_up or (at > 0 and entries[at - 1].kind == "agent")]


def _with_figures_last(exchange: Sequence[Entry], finished_at: int) -> Sequence[Entry]:
    finished = [entry for entry in exchange if entry.seq <= finished_at]
    drawn = {entry.id: entry for entry in finished if entry.panel and entry.panel.has_figures}
    if not 0 < len(drawn) <= _MOST_FIGURES:
        return exchange
    figures = [replace(entry, id=f"{entry.id}.figures", kind="figures", parent=None) for entry in drawn.values()]
    rows = [replace(entry, has_figures_below=True) if entry.id in drawn else entry for entry in exchange]
    end = exchange.index(finished[-1]) + 1
    return [*rows[:end], *figures, *rows[end:]]


class _Layout:
    def __init__(self, entries: Sequence[Entry], finished_at: int) -> None:
        self._finished_at = finished_at
        self._children: dict[str | None, list[Entry]] = defaultdict(list)
        self._decisions = _decisions(entries)
        self._beside_request = {decision.id for decision in self._decisions.values()}
        earlier = set[str]()
        for entry in entries:
            parent = entry.parent if entry.parent in earlier else None
            self._children[parent].append(entry)
            earlier.add(entry.id)

    def placed(self, parent: str | None = None) -> Iterator[PlacedEntry]:
        after = None
        for stretch in self._stretches(self._children[parent]):
            calls = [entry for entry in stretch if _is_call(entry)]
            if len(calls) < _MANY:
                yield from self._each(stretch, parent, after)
                after = stretch[-1].id
                continue
            line = _counted_line(calls)
            yield PlacedEntry(line, parent, after, is_finished=True, inside=len(calls), is_folded=True)
            yield from self._each(stretch, line.id, None)
            after = line.id

    def _each(self, entries: Sequence[Entry], parent: str | None, after: str | None) -> Iterator[PlacedEntry]:
        for entry in entries:
            is_finished = self._is_finished(entry)
            children = self._children.get(entry.id)
            if children:
                is_folded = not _is_open(entry) and self._has_only_routine(entry)
                yield PlacedEntry(entry, parent, after, is_finished, sum(map(_is_call, children)), is_folded)
                yield from self.placed(entry.id)
            elif entry.id in self._beside_request:
                yield PlacedEntry(replace(entry, is_hidden=True), parent, after, is_finished)
            else:
                yield PlacedEntry(entry, parent, after, is_finished, decision=self._decisions.get(entry.id))
            after = entry.id

    def _is_finished(self, entry: Entry) -> bool:
        return entry.seq <= self._finished_at

    def _stretches(self, entries: Sequence[Entry]) -> Iterator[Sequence[Entry]]:
        """Split siblings into stretches that may fold, and single entries."""
        for origin, group in groupby(self._with_origins(entries), key=lambda pair: pair[0]):
            stretch = [entry for _, entry in group]
            size = 1 if origin is None else _MOST
            for start in range(0, len(stretch), size):
                yield stretch[start : start + size]

    def _with_origins(self, entries: Sequence[Entry]) -> list[tuple[str | None, Entry]]:
        """Pair each entry with the origin of the stretch that it may join, or with None if it stays in sight."""
        pairs: list[tuple[str | None, Entry]] = []
        origin = None
        precedes_answer = False
        for entry in reversed(entries):
            joins_next_call = entry.is_hidden or (precedes_answer and _is_remark(entry))
            if not self._is_finished(entry):
                origin = None
            elif _is_call(entry):
                origin = _shared_origin(entry) if self._is_routine(entry) else None
            elif not joins_next_call:
                origin = None
            if entry.kind in ("agent", "person"):
                precedes_answer = entry.kind == "agent"
            pairs.append((origin, entry))
        return pairs[::-1]

    def _is_routine(self, entry: Entry) -> bool:
        if not _is_call(entry) or entry.panel is None:
            return False
        if entry.declared == "unsafe" or entry.past or entry.remark or entry.origin not in ("ran", *_COPIED):
            return False
        if entry.unfinished:
            return False
        if entry.panel.call.status != "completed" or (entry.panel.has_figures and not entry.has_figures_below):
            return False
        return self._has_only_routine(entry)

    def _has_only_routine(self, entry: Entry) -> bool:
        return all(child.is_hidden or self._is_routine(child) for child in self._children.get(entry.id, ()))


def _decisions(entries: Sequence[Entry]) -> dict[str, Entry]:
    """Return the answers to the approvals that are shown, by the id of the request's entry."""
    requests: dict[tuple[str | None, str], str] = {}
    decisions: dict[str, Entry] = {}
    for entry in entries:
        if entry.approval is None or entry.is_hidden:
            continue
        key = (entry.parent, entry.approval)
        if entry.kind == "question":
            requests[key] = entry.id
        elif key in requests:
            decisions[requests.pop(key)] = entry
    return decisions


def _is_call(entry: Entry) -> bool:
    return entry.kind in ("call", "model") and not entry.is_hidden


def _is_open(entry: Entry) -> bool:
    return entry.panel is not None and entry.panel.call.status == "open"


def _is_remark(entry: Entry) -> bool:
    return entry.kind == "agent" and len(entry.text) <= _REMARK and not (entry.attachments or entry.unfinished)


def _shared_origin(entry: Entry) -> str:
    """Return the origin that a counted line states for all its calls. That of calls that simply ran is empty."""
    if entry.origin not in _COPIED or entry.panel is None:
        return ""
    return describe(entry.panel.call, entry.origin).origin.text


def _counted_line(calls: Sequence[Entry]) -> Entry:
    first = calls[0]
    counts = Counter("model" if entry.kind == "model" else entry.who for entry in calls)
    names = [name if count == 1 else f"{name} ×{count}" for name, count in counts.most_common(_NAMED)]
    if len(counts) > _NAMED:
        names.append("…")
    origin = _shared_origin(first)
    return Entry(
        id=f"{first.id}.stretch",
        seq=first.seq,
        kind="stretch",
        who=", ".join(names),
        where=f"{first.shown_position} to {calls[-1].shown_position}",
        text=words.plural(len(calls), "call"),
        tone="replayed" if origin else "quiet",
        note=origin,
    )
