"""Differences between two texts, and the display of two runs side by side. `experiments/compare.py` supplies the rows.

The text form needs no colour: it marks ``[-removed-]`` and ``{+added+}`` words, as ``git diff --word-diff`` does.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass
from difflib import SequenceMatcher
from html import escape
from itertools import groupby, starmap

from agentbook.views.html import figure
from agentbook.views.untrusted_text import prose, visible
from agentbook.views.words import plural

_WORD = re.compile(r"\w+(?:[.,]\d+)*|\s+|.", re.DOTALL)
_CONTEXT = 80
"""Characters of unchanged text that are shown on each side of a change."""
_MAX_CHANGE = 600
_MAX_PIECES = 80
_MORE = " … (more differences)"
_MAX_ROWS = 60
_MAX_MATCHED = 2_000
"""`difflib` takes quadratic time. Above this many items, it may ignore frequent ones when it looks for matches."""

_Piece = tuple[str, str]
"""The left and right versions of a part of a text. They are equal if that part is unchanged."""


def aligned(left: Sequence[Hashable], right: Sequence[Hashable]) -> Iterator[tuple[bool, range, range]]:
    """Split two sequences into corresponding blocks. Yield whether each is equal, and its indexes in both."""
    shorter = min(len(left), len(right))
    start = next((at for at in range(shorter) if left[at] != right[at]), shorter)
    end = next((at for at in range(shorter - start) if left[-1 - at] != right[-1 - at]), shorter - start)
    left_end, right_end = len(left) - end, len(right) - end
    if start:
        yield True, range(start), range(start)
    matcher = SequenceMatcher(None, left[start:left_end], right[start:right_end], right_end - start > _MAX_MATCHED)
    for tag, *bounds in matcher.get_opcodes():
        left_from, left_to, right_from, right_to = (start + bound for bound in bounds)
        yield tag == "equal", range(left_from, left_to), range(right_from, right_to)
    if end:
        yield True, range(left_end, len(left)), range(right_end, len(right))


def word_diff(left: str, right: str) -> list[_Piece]:
    """Split two texts into changed and unchanged pieces. The number of pieces is bounded."""
    old, new = (_WORD.findall(text) for text in (left, right))
    pieces: list[_Piece] = []
    for _, before, after in aligned(old, new):
        piece = "".join(old[before.start : before.stop]), "".join(new[after.start : after.stop])
        if len(pieces) > 1 and pieces[-1][0] == pieces[-1][1] and pieces[-1][0].isspace():
            (space, _), (removed, added) = pieces.pop(), pieces.pop()  # a changed phrase is one piece
            piece = removed + space + piece[0], added + space + piece[1]
        pieces.append(piece)
    if len(pieces) > _MAX_PIECES:
        pieces[_MAX_PIECES:] = [(_MORE, _MORE)]
    return pieces


def _shortened(text: str, *, changed: bool) -> str:
    limit = _MAX_CHANGE if changed else 2 * _CONTEXT
    return prose(text if len(text) <= limit + 20 else f"{text[: limit // 2]} … {text[-limit // 2 :]}")


@dataclass(frozen=True, slots=True)
class Pair:
    """One row of a comparison: a label, and a text for each run. A text is None if that run lacks the item.

    Attributes:
        notes: a remark on each side that is not compared, such as the call's number.
        moved: whether the other run makes the same call at another position.
    """

    label: str
    left: str | None
    right: str | None
    notes: tuple[str, str] = ("", "")
    moved: bool = False

    @property
    def same(self) -> bool:
        return self.left == self.right


@dataclass(frozen=True, slots=True)
class SideBySide:
    """Two runs, ready to display.

    Attributes:
        setup: the differences in input, model, settings, instructions and tools.
        calls: all calls of both runs, aligned.
        result: the output of each run, or the reason why it has none.
        totals: the status, tokens, cost and duration of each run.
    """

    names: tuple[str, str]
    summary: str
    setup: Sequence[Pair]
    calls: Sequence[Pair]
    result: Pair
    totals: tuple[str, str]

    def text(self) -> str:
        lines = [self.summary, *map("{} {}: {}".format, "-+", map(visible, self.names), self.totals), ""]
        lines += [f"{visible(pair.label)}: {_marked(pair, in_text, removed=True, added=True)}" for pair in self.setup]
        for folded, pairs in self._groups():
            lines += [f"  {folded}"] if folded else [line for pair in pairs for line in _lines(pair)]
        return "\n".join(line.replace("\n", "\n    ") for line in [*lines, *_lines(self.result)])

    def html(self) -> str:
        """Render a self-contained fragment without scripts. All text from the runs is escaped."""
        shown = f'<div class="ab-head"><b>{escape(self.summary)}</b></div>'
        for pair in self.setup:
            change = _marked(pair, in_html, removed=True, added=True)
            shown += f'<div class="ab-setup"><span class="ab-dim">{escape(visible(pair.label))}</span>{change}</div>'
        shown += _row(*(f"<b>{escape(visible(name))}</b>" for name in self.names))
        for folded, pairs in self._groups():
            rows = "".join(map(_cells, pairs))
            shown += f'<details class="ab-same"><summary>{folded}</summary>{rows}</details>' if folded else rows
        shown += _cells(self.result) + _row(*(f'<span class="ab-dim">{escape(total)}</span>' for total in self.totals))
        return figure("Comparison", shown, "comparison")

    def _groups(self) -> Iterator[tuple[str, Sequence[Pair]]]:
        """Yield stretches of rows. A stretch that is collapsed has a caption."""
        room = _MAX_ROWS
        for same, group in groupby(self.calls, lambda pair: pair.same):
            pairs = list(group)
            if same:
                yield f"… {plural(len(pairs), 'identical call')}", pairs[-_MAX_ROWS:]
                continue
            yield "", pairs[:room]
            if (room := room - len(pairs)) < 0:
                yield f"… only the first {_MAX_ROWS} differences are shown", ()
                return


def in_text(text: str, change: str) -> str:
    return {"": "{}", "del": "[-{}-]", "ins": "{{+{}+}}"}[change].format(text)


def in_html(text: str, change: str) -> str:
    return f"<{change}>{escape(text)}</{change}>" if change else escape(text)


def marks(pair: Pair, *, removed: bool = True, added: bool = True) -> Iterator[tuple[str, str]]:
    """Yield the shortened pieces of a word diff, each with its change: ``del``, ``ins``, or "" if it is unchanged."""
    for old, new in word_diff(pair.left or "", pair.right or ""):
        changes = [(old, "")] if old == new else [(old, "del")] * removed + [(new, "ins")] * added
        for text, change in changes:
            if text:
                yield _shortened(text, changed=bool(change)), "" if pair.moved else change


def _marked(pair: Pair, mark: Callable[[str, str], str], *, removed: bool = False, added: bool = False) -> str:
    return "".join(starmap(mark, marks(pair, removed=removed, added=added)))


def _lines(pair: Pair) -> Iterator[str]:
    if pair.same:
        yield f"  {pair.label}: {_marked(pair, in_text)}"
        return
    for sign, text, note in zip("-+", (pair.left, pair.right), pair.notes, strict=True):
        if text is not None:
            marked = _marked(pair, in_text, removed=sign == "-", added=sign == "+")
            yield f"{sign} {pair.label}{f' {note}' if note else ''}: {marked}"


def _cells(pair: Pair) -> str:
    def cell(text: str | None, note: str, side: str) -> str:
        if text is None:
            return ""
        marked = _marked(pair, in_html, removed=side == "left", added=side == "right")
        return f'<small class="ab-dim">{escape(f"{pair.label} {note}".strip())}</small><bdi>{marked}</bdi>'

    return _row(*map(cell, (pair.left, pair.right), pair.notes, ("left", "right")))


def _row(left: str, right: str) -> str:
    return f'<div class="ab-sides"><div>{left}</div><div>{right}</div></div>'
