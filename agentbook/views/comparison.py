"""Differences between two texts, and the display of two runs side by side. `book/forks/compare.py` supplies the rows.

The text form needs no colour: it marks ``[-removed-]`` and ``{+added+}`` words, as ``git diff --word-diff`` does.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, replace
from difflib import SequenceMatcher
from html import escape
from itertools import groupby, starmap

from pydantic import JsonValue

from agentbook.views import markdown, values
from agentbook.views.html import breakable, figure
from agentbook.views.reads import with_code
from agentbook.views.untrusted_text import prose, visible
from agentbook.views.words import NOT_CALLS, plural

_WORD = re.compile(r"\w+(?:[.,]\d+)*|\s+|.", re.DOTALL)
_CONTEXT = 80
"""Characters of unchanged text that are shown on each side of a change."""
_MAX_CHANGE = 600
_MAX_PIECES = 80
_MORE = " … (more differences)"
_MAX_ROWS = 60
_MAX_ANSWER = 5_000
_MAX_MATCHED = 2_000
"""`difflib` takes quadratic time. Above this many items, it may ignore frequent ones when it looks for matches."""

_Piece = tuple[str, str]
"""The left and right versions of a part of a text. They are equal if that part is unchanged."""


def aligned(left: Sequence[Hashable], right: Sequence[Hashable]) -> Iterator[tuple[bool, range, range]]:
    """Split two sequences into corresponding blocks. Yield whether each is equal, and its indexes in both."""
    shorter = min(len(left), len(right))
    start = next((at for at in range(shorter) if left[at] != right[at]), shorter)
    end = next((at for at in range(shorter - start) if left[-1 - at] != right[-1 - at]), shorter - start)
    left_end = len(left) - end
    right_end = len(right) - end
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
    old = _WORD.findall(left)
    new = _WORD.findall(right)
    pieces: list[_Piece] = []
    for _, before, after in aligned(old, new):
        removed = "".join(old[before.start : before.stop])
        added = "".join(new[after.start : after.stop])
        if len(pieces) > 1 and _is_unchanged_space(pieces[-1]):  # a changed phrase is one piece
            space, _ = pieces.pop()
            removed_before, added_before = pieces.pop()
            removed = removed_before + space + removed
            added = added_before + space + added
        pieces.append((removed, added))
    if len(pieces) > _MAX_PIECES:
        pieces[_MAX_PIECES:] = [(_MORE, _MORE)]
    return pieces


def _is_unchanged_space(piece: _Piece) -> bool:
    left, right = piece
    return left == right and left.isspace()


def _shortened(text: str, *, changed: bool) -> str:
    limit = _MAX_CHANGE if changed else 2 * _CONTEXT
    if len(text) > limit + 20:
        text = f"{text[: limit // 2]} … {text[-limit // 2 :]}"
    return prose(text)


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
        omitted: a sentence about the further messages of one run, which the other attributes leave out.
        typed: each result that has fields or items, as plain data.
        why: a sentence on why the second run was started, if it is the first one's next try.
    """

    names: tuple[str, str]
    summary: str
    setup: Sequence[Pair]
    calls: Sequence[Pair]
    result: Pair
    totals: tuple[str, str]
    omitted: str = ""
    typed: tuple[JsonValue, JsonValue] = (None, None)
    why: str = ""

    @property
    def full_summary(self) -> str:
        return f"{self.summary} {self.omitted}".rstrip()

    def text(self) -> str:
        sides = zip("-+", self.names, self.totals, strict=True)
        lines = [f"{sign} {visible(name)}: {totals}" for sign, name, totals in sides]
        lines += [*_lines(self.result), "", *filter(None, [self.why, self._caption(), self.omitted])]
        lines += [f"{visible(pair.label)}: {_marked(pair, in_text, removed=True, added=True)}" for pair in self.setup]
        for folded, pairs in self._groups():
            if folded:
                lines.append(f"  {folded}")
                continue
            for pair in pairs:
                lines += _lines(pair)
        return "\n".join(line.replace("\n", "\n    ") for line in lines)

    def html(self) -> str:
        """Render a self-contained fragment without scripts. All text from the runs is escaped."""
        shown = f'<div class="ab-setup">{with_code(self.why, "`")}</div>' if self.why else ""
        shown += self._answers() + f'<div class="ab-setup"><b>{escape(self._caption())}</b></div>'
        if self.omitted:
            shown += f'<div class="ab-setup">{escape(self.omitted)}</div>'
        for pair in self.setup:
            change = _marked(pair, in_html, removed=True, added=True)
            shown += f'<div class="ab-setup"><div class="ab-dim">{escape(visible(pair.label))}</div>{change}</div>'
        for folded, pairs in self._groups():
            rows = "".join(map(_cells, pairs))
            if folded:
                rows = f'<details class="ab-same"><summary>{folded}</summary>{rows}</details>'
            shown += rows
        return figure("Comparison", shown, "chat", "comparison")

    def _answers(self) -> str:
        left = _answer(self.result.left or "", self.typed[0])
        right = '<div class="ab-dim">The same result.</div>'
        if not self.result.same:
            right = _answer(self.result.right or "", self.typed[1])
        sides = (
            f'<b>{escape(visible(name))}</b> <small class="ab-dim">{escape(totals)}</small>{answer}'
            for name, totals, answer in zip(self.names, self.totals, (left, right), strict=True)
        )
        return _row(*sides)

    def _before_answers(self) -> list[Pair]:
        """Return the calls without the final replies that differ, which `result` shows."""
        pairs = list(self.calls)
        for side in ("left", "right"):
            last = max((at for at, pair in enumerate(pairs) if getattr(pair, side) is not None), default=None)
            if last is None or pairs[last].label != "model" or pairs[last].same:
                continue
            if getattr(pairs[last], side) == getattr(self.result, side):
                pairs[last] = replace(pairs[last], **{side: None})
        return [pair for pair in pairs if (pair.left, pair.right) != (None, None)]

    def _caption(self) -> str:
        """Return the summary, unless it would only quote the answers again."""
        calls_differ = not all(pair.same for pair in self.calls)
        if calls_differ and not self.result.same and all(pair.same for pair in self._before_answers()):
            return "The runs make the same calls until the final reply, which differs."
        return self.summary

    def _groups(self) -> Iterator[tuple[str, Sequence[Pair]]]:
        """Yield stretches of rows. A stretch that is collapsed has a caption."""
        room = _MAX_ROWS
        for same, group in groupby(self._before_answers(), lambda pair: pair.same):
            pairs = list(group)
            if same:
                yield f"… {_count_identical(pairs)}", pairs[-_MAX_ROWS:]
                continue
            yield "", pairs[:room]
            room -= len(pairs)
            if room < 0:
                yield f"… only the first {_MAX_ROWS} differences are shown", ()
                return


def _count_identical(pairs: Sequence[Pair]) -> str:
    counts = Counter(NOT_CALLS.get(pair.label, "call") for pair in pairs)
    return ", ".join(plural(count, f"identical {noun}") for noun, count in sorted(counts.items()))


def _answer(text: str, typed: JsonValue) -> str:
    if typed is not None:
        return markdown.render_typed(typed, values.MESSAGE)
    return f'<div class="ab-md">{markdown.render(prose(text, _MAX_ANSWER))}</div>'


def in_text(text: str, change: str) -> str:
    return {"": "{}", "del": "[-{}-]", "ins": "{{+{}+}}"}[change].format(text)


def in_html(text: str, change: str) -> str:
    if not change:
        return breakable(text)
    return f"<{change}>{breakable(text)}</{change}>"


def marks(pair: Pair, *, removed: bool = True, added: bool = True) -> Iterator[tuple[str, str]]:
    """Yield the shortened pieces of a word diff, each with its change: ``del``, ``ins``, or "" if it is unchanged."""
    removal = "" if pair.moved else "del"
    addition = "" if pair.moved else "ins"
    for old, new in word_diff(pair.left or "", pair.right or ""):
        if old == new:
            if old:
                yield _shortened(old, changed=False), ""
            continue
        if removed and old:
            yield _shortened(old, changed=True), removal
        if added and new:
            yield _shortened(new, changed=True), addition


def _marked(pair: Pair, mark: Callable[[str, str], str], *, removed: bool = False, added: bool = False) -> str:
    return "".join(starmap(mark, marks(pair, removed=removed, added=added)))


def _lines(pair: Pair) -> Iterator[str]:
    if pair.same:
        yield f"  {pair.label}: {_marked(pair, in_text)}"
        return
    for sign, text, note in zip("-+", (pair.left, pair.right), pair.notes, strict=True):
        if text is not None:
            marked = _marked(pair, in_text, removed=sign == "-", added=sign == "+")
            label = f"{pair.label} {note}" if note else pair.label
            yield f"{sign} {label}: {marked}"


def _cells(pair: Pair) -> str:
    def cell(text: str | None, note: str, side: str) -> str:
        if text is None:
            return ""
        marked = _marked(pair, in_html, removed=side == "left", added=side == "right")
        return f'<small class="ab-dim">{escape(f"{pair.label} {note}".strip())}</small><bdi>{marked}</bdi>'

    return _row(*map(cell, (pair.left, pair.right), pair.notes, ("left", "right")))


def _row(left: str, right: str) -> str:
    return f'<div class="ab-sides"><div>{left}</div><div>{right}</div></div>'
