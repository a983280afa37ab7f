"""The Gantt chart of a run: when each call ran, which calls overlapped, and which process held the run.

The chart is built from the chips of a timeline, so both describe a call in the same way. Timestamps come from the
clocks of different machines, so they position bars but never determine order. Long idle periods are compressed, because
an hour's wait would make everything else invisible.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from heapq import nlargest
from html import escape
from itertools import accumulate, groupby, pairwise
from typing import NamedTuple

from agentbook.views import tables
from agentbook.views.card import CALLS
from agentbook.views.html import SCOPE, legend, stylesheet
from agentbook.views.timeline import Child, Timeline
from agentbook.views.timeline_types import Block, Chip, ChipKind, Row, own
from agentbook.views.untrusted_text import clipped, visible
from agentbook.views.words import KINDS, STATES, State, duration, joined, plural

MOST_LINES = 160
"""In a run with more calls than this, only the first, last, slowest and failed calls get their own chart row."""

_ALONE = 12  # the number of calls in each of those four categories
_GROUPS = 30
_MOST_SPANS = 8
_MOST_CUTS = 40

_OPEN = 1 << 62
_INCIDENTS: frozenset[State] = frozenset({"error", "unknown", "interrupted", "reran"})

_LEFT, _WIDTH, _ROW, _TOP = 210, 760, 22, 26
_RIGHT = 110
_CUT = 96
_APART = 8.0
_LABEL = 28
_TICK = 72.0
_STEPS = [base * 10**power for power in range(8) for base in (1, 2, 5)]  # between ticks, in milliseconds
_NOTE = 6.2  # the approximate width of a character

_COLOURS = {
    "ran": "ran", "reran": "ran", "recorded": "ran", "replayed": "rep", "running": "rep", "interrupted": "int",
    "unknown": "unk", "error": "unk",
}  # fmt: skip
_FALLBACK = {"ran": "#0b6e4f", "rep": "#2557a7", "int": "#8f5200", "unk": "#9a1f4d", "fen": "#666d76", "fg": "#1b1f24",
             "dim": "#5f6770", "line": "#d7dce2"}  # fmt: skip

_BESIDE = 3
_MOST = 24


@dataclass(frozen=True, slots=True)
class Span:
    """A bar of the Gantt chart: one holder's execution or replay of a call.

    Attributes:
        begin: milliseconds since the run's first record.
        end: the same for the end. If the call has no result, the time at which its holder was last seen.
        holder: the holder's number, from 1.
        began: the call's intent, if that is a different record from `seq`.
        estimated: whether `begin` is the time of the previous record, because a safe step records no start.
    """

    begin: float
    end: float
    state: State
    note: str
    holder: int
    seq: int | None
    began: int | None = None
    estimated: bool = False


@dataclass(frozen=True, slots=True)
class CallLine:
    """A row of the Gantt chart: one call or, in a long run, a group of consecutive calls.

    Attributes:
        depth: the number of sub-agents above the call.
        beside: the names of the calls that were in flight at the same time, judging by the order of the records.
    """

    name: str
    kind: ChipKind
    declared: str | None
    turn: str
    spans: tuple[Span, ...]
    depth: int = 0
    beside: tuple[str, ...] = ()
    calls: int = 1

    @property
    def took(self) -> float:
        return sum(span.end - span.begin for span in self.spans)


@dataclass(frozen=True, slots=True)
class ClaimSpan:
    """The period during which a process held the run, from its claim until it committed, paused or was lost.

    Attributes:
        number: the holder's number, from 1.
        ended: ``committed``, ``paused``, ``lost``, or ``working`` while the claim still holds the run.
    """

    number: int
    turn: str
    name: str
    begin: float
    end: float
    ended: str


@dataclass(frozen=True, slots=True, repr=False)
class Gantt:
    """The Gantt chart of a run. Displays as a picture in a notebook, and as text with ``print``.

    Attributes:
        lines: the calls in order, with those of a sub-agent below the call that started it.
        holdings: the periods during which the run had a holder.
        calls: the number of calls, excluding those of sub-agents.
        worked: the sum of their durations, in milliseconds.
        at_once: the largest number of them that ran concurrently.

    Example:
        >>> print(run.gantt())  # doctest: +SKIP
    """

    run: str
    agent: str | None
    lines: tuple[CallLine, ...]
    holdings: tuple[ClaimSpan, ...]
    calls: int
    worked: float
    at_once: int

    @property
    def total(self) -> float:
        return max((held.end for held in self.holdings), default=0.0)

    @property
    def rested(self) -> float:
        return sum(max(0.0, after.begin - before.end) for before, after in pairwise(self.holdings))

    @property
    def holders(self) -> int:
        return max((held.number for held in self.holdings), default=0)

    def text(self, *, times: bool = True) -> str:
        """Return the chart as text. With ``times=False`` it omits durations, and so is reproducible for short runs."""
        lines = [joined(self.run, self.agent, _summary(self, times=times))]
        lines += [f"  holder {number}{_held(self, number, times)}" for number in range(1, min(self.holders, _MOST) + 1)]
        if self.holders > _MOST:
            lines.append(f"  … {plural(self.holders - _MOST, 'more holder')}")
        turn = ""
        for line in self.lines:
            if line.turn != turn and not line.depth:
                turn = line.turn
                lines.append(turn)
            executions = joined(_executions(line, times=times), _beside(line))
            lines.append(f"  {'  ' * line.depth}{_named(line):<30} {executions}".rstrip())
        return "\n".join(lines)

    def to_svg(self) -> str:
        """Return the chart as an SVG element."""
        return _draw(self)

    def __str__(self) -> str:
        return self.text()

    def __repr__(self) -> str:
        return f"<gantt of {self.run}: {sum(line.calls for line in self.lines)} calls, {self.holders} holders>"

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        return {"text/html": _render_html(self), "text/plain": self.text(times=False)}


def gantt(timeline: Timeline, child: Child = lambda _: None, *, now: str | None = None) -> Gantt:
    """Return the Gantt chart of a run and its sub-agents.

    Args:
        child: returns the timeline of a sub-agent, or None to omit it.
        now: the end time for calls in flight. Defaults to the time of the run's last record.
    """
    layout = _Layout(timeline, now=now)
    calls = list(layout.calls(child))
    its_own = [call.line for call in calls if not call.line.depth]
    return Gantt(
        timeline.head.run, timeline.head.agent, tuple(_shown(calls)), tuple(layout.holdings.values()),
        calls=len(its_own), worked=sum(line.took for line in its_own),
        at_once=_most_at_once([span for line in its_own for span in line.spans]),
    )  # fmt: skip


class _Call(NamedTuple):
    """A call's chart row, with the calls of the same turn that it may overlap."""

    line: CallLine
    lasting: Sequence[tuple[int, int, int, CallLine]]  # holder, first record, last record, call


def _shown(calls: Sequence[_Call]) -> Iterator[CallLine]:
    places = range(len(calls))
    alone = set(places)
    if len(calls) > MOST_LINES:
        wrong = [at for at in places if any(span.state in _INCIDENTS for span in calls[at].line.spans)]
        slowest = nlargest(_ALONE, places, key=lambda at: calls[at].line.took)
        alone = {*places[:_ALONE], *places[-_ALONE:], *wrong[-_ALONE:], *slowest}
    for _, together in groupby(places, lambda at: -1 - at if at in alone else at * _GROUPS // len(calls)):
        group = [calls[at] for at in together]
        yield _alone(group[0]) if len(group) == 1 else _as_one([call.line for call in group])


def _alone(call: _Call) -> CallLine:
    line, spans = call.line, call.line.spans
    if len(spans) > _MOST_SPANS:
        spans = (*spans[: _MOST_SPANS // 2], *spans[-_MOST_SPANS // 2 :])
    mine = [(span.holder, _first(span), _last(span)) for span in spans if _first(span) < _last(span)]
    others = {
        id(other): other.name
        for holder, first, last, other in call.lasting
        for my_holder, my_first, my_last in mine
        if holder == my_holder and first < my_last and my_first < last and other is not line
    }
    return replace(line, spans=spans, beside=tuple(others.values()))


def _as_one(lines: Sequence[CallLine]) -> CallLine:
    first, last = lines[0], lines[-1]
    spans = [span for line in lines for span in line.spans if span.state != "replayed"] or first.spans
    states = Counter[State](span.state for span in spans)
    note = ", ".join(f"{count:,} {STATES[state].word}" for state, count in states.items())
    begin, end = min(span.begin for span in spans), max(span.end for span in spans)
    span = Span(begin, end, states.most_common(1)[0][0], note, spans[0].holder, None)
    turn = first.turn if first.turn == last.turn else f"{first.turn} to {last.turn}"
    depth = min(line.depth for line in lines)
    return CallLine(f"{first.name} … {last.name}", first.kind, None, turn, (span,), depth, calls=len(lines))


class _Layout:
    """Places the holders and calls of one run on the time axis, in milliseconds since `origin`."""

    def __init__(self, timeline: Timeline, now: str | None, origin: datetime | None = None) -> None:
        records = [record for record in timeline.history.records.values() if record.at]
        self._timeline, self._now = timeline, now
        self._origin = origin or min((datetime.fromisoformat(record.at) for record in records), default=None)
        self._at: dict[int | None, float] = {record.seq: self._since(record.at) for record in records}
        # A safe step records no start, so it is drawn from the previous event on. The key is its sequence and name.
        ends = [(event, self._since(event.at)) for event in timeline.history.events if event.at]
        self._steps: dict[tuple[int | None, str], tuple[float, float]] = {
            (event.seq, visible(event.name)): (begin, end) for (_, begin), (event, end) in pairwise(ends)
        }
        self.holdings = dict(self._holdings())

    def _since(self, at: str | None) -> float:
        if at is None or self._origin is None:
            return 0.0
        return max(0.0, (datetime.fromisoformat(at) - self._origin).total_seconds() * 1000)

    def _holdings(self) -> Iterator[tuple[str, ClaimSpan]]:
        rows = [(row, block) for block in self._timeline.blocks for row in block.rows if row.state != "operator"]
        numbers = self._timeline.holder_numbers()
        for row, block in sorted(rows, key=lambda pair: pair[0].seq):
            begin = self._at.get(row.seq, 0.0)
            if row.mark is not None and row.mark.seq is not None:
                end, ended = self._at.get(row.mark.seq, begin), "paused" if row.mark.kind == "paused" else "committed"
            elif row.state == "live":
                end, ended = max([self._since(self._now), *self._at.values()]), "working"
            else:
                end, ended = self._at.get(max([row.seq, *(chip.seq or 0 for chip in row.executed)]), begin), "lost"
            yield row.claim, ClaimSpan(numbers[row.claim], block.title, row.holder, begin, max(begin, end), ended)

    def calls(self, child: Child, depth: int = 0) -> Iterator[_Call]:
        """Yield the calls in order, with those of a sub-agent after the call that started it."""
        for block in self._timeline.blocks:
            lines = list(self._lines(block, depth))
            spans = ((span.holder, _first(span), _last(span), line) for line, _ in lines for span in line.spans)
            lasting = [entry for entry in spans if entry[1] < entry[2]]
            for line, run in lines:
                yield _Call(line, lasting)
                if run is not None and (below := child(run)) is not None:
                    yield from _Layout(below, self._now, self._origin).calls(child, depth + 1)

    def _lines(self, block: Block, depth: int) -> Iterator[tuple[CallLine, str | None]]:
        """Yield the chart row of each call in a turn, with the id of its sub-agent's run."""
        columns: list[list[tuple[Chip, Row]]] = [[] for _ in block.columns]
        for row in block.rows:
            for chip in row.chips:
                if chip.kind in CALLS:
                    columns[chip.column].append((chip, row))
        for visits in columns:
            if spans := tuple(self._span(chip, row) for chip, row in visits if row.claim in self.holdings):
                chip = visits[-1][0]
                run = next((other.child for other, _ in visits if other.child is not None), None)
                yield CallLine(chip.name, chip.kind, chip.declared, block.title, spans, depth), run

    def _span(self, chip: Chip, row: Row) -> Span:
        holding = self.holdings[row.claim]
        if not own(chip, row):
            return Span(holding.begin, holding.begin, chip.state, chip.note, holding.number, chip.seq)
        end, estimated = self._at.get(chip.seq, holding.end), False
        began = chip.began if chip.began is not None and chip.began > row.seq else None
        if chip.state in ("unknown", "running"):
            begin, end = end, holding.end
        elif chip.state == "interrupted":
            begin = end
        elif began is not None:
            begin = self._at.get(began, end)
        elif estimated := chip.kind == "step" and chip.declared == "safe":
            begin, end = self._steps.get((chip.seq, chip.name), (end, end))
        else:
            begin = max(holding.begin, end - (chip.ms or 0.0))
        return Span(min(begin, end), end, chip.state, chip.note, holding.number, chip.seq, began, estimated)


def _first(span: Span) -> int:
    return span.began or span.seq or 0


def _last(span: Span) -> int:
    # A call without a result counts as in flight for the rest of its holder's records.
    return _OPEN if span.state in ("unknown", "running") else span.seq or 0


def _most_at_once(spans: Sequence[Span]) -> int:
    lasting = [span for span in spans if span.end > span.begin]
    edges = sorted(edge for span in lasting for edge in ((span.begin, 1), (span.end, -1)))
    return max(accumulate(change for _, change in edges), default=0)


def _render_html(gantt: Gantt) -> str:
    agent = "" if gantt.agent is None else f' <span class="ab-dim"><bdi>{escape(gantt.agent)}</bdi></span>'
    return (
        f'<div class="{SCOPE}" role="figure" aria-label="Gantt chart of run {escape(gantt.run)}">'
        f"<style>{stylesheet('lists')}</style>"
        f'<div class="ab-head"><b><bdi>{escape(gantt.run)}</bdi></b>{agent}<span class="ab-push"></span>'
        f' <span class="ab-dim">{escape(_summary(gantt))}</span></div>'
        f"{legend({span.state for line in gantt.lines for span in line.spans})}"
        f'<div class="ab-turn"><div class="ab-scroll">{_draw(gantt)}</div></div>{_table(gantt)}</div>'
    )


def _draw(gantt: Gantt) -> str:
    """Draw the chart as SVG: a row for the holders, then a row for each call."""
    scale = _Scale(gantt)
    y, picture = _TOP, [_band(scale, held, _TOP) for held in _merged(gantt, scale)]
    if picture:
        picture.append(_words(0, _TOP + 15, "holders", "dim"))
        y += _ROW
    turn = ""
    for line in gantt.lines:
        if line.turn != turn and not line.depth:
            turn = line.turn
            picture.append(f'<path d="M0 {y}H{_LEFT + _WIDTH}" {_paint(stroke="line")}/>')
            picture.append(_words(0, y + 15, turn, "dim"))
            y += _ROW
        picture += _line(scale, line, y)
        y += _ROW
    height = y + 4
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_LEFT + _WIDTH + _RIGHT} {height}" role="img"'
        f' width="{_LEFT + _WIDTH + _RIGHT}" height="{height}" style="max-width:100%;height:auto"'
        f' font-family="system-ui,sans-serif" font-size="11.5">{"".join(scale.axis(height))}{"".join(picture)}</svg>'
    )


class _Scale:
    """Maps milliseconds to x coordinates. `cuts` are the idle periods, which are compressed."""

    def __init__(self, gantt: Gantt) -> None:
        busy = sorted(
            [(span.begin, span.end) for line in gantt.lines for span in line.spans]
            + [(edge, edge) for held in gantt.holdings for edge in (held.begin, held.end)]
        )
        gaps: list[tuple[float, float]] = []
        seen = busy[0][1] if busy else 0.0
        for begin, end in busy:
            if begin > seen:
                gaps.append((seen, begin))
            seen = max(seen, end)
        self.total = max(gantt.total, seen, 1.0)
        work = self.total - sum(end - begin for begin, end in gaps)
        longest = nlargest(_MOST_CUTS, gaps, key=lambda gap: gap[1] - gap[0])
        self.cuts = sorted(gap for gap in longest if gap[1] - gap[0] > max(work, 200.0))
        shown = self.total - sum(end - begin for begin, end in self.cuts)
        room = max(_WIDTH - _CUT * len(self.cuts), _WIDTH / 4)
        self.cut = (_WIDTH - room) / len(self.cuts) if self.cuts else 0.0
        self.per_ms = room / max(shown, 1.0)

    def x(self, at: float) -> float:
        place = at * self.per_ms
        for begin, end in self.cuts:
            if at <= begin:
                break
            inside = min(at, end) - begin
            place += inside / (end - begin) * self.cut - inside * self.per_ms
        return _LEFT + place

    def axis(self, height: int) -> Iterator[str]:
        for begin, end in self.cuts:
            x = self.x(begin)
            lasted = duration(end - begin)
            label = _words(x + self.cut / 2, 12, f"⋯ {lasted}" if self.cut > _CUT / 2 else "⋯", "dim", anchor="middle")
            yield (
                f"<g><title>nothing ran for {lasted}</title>"
                f'<rect x="{x:.1f}" y="16" width="{self.cut:.1f}" height="{height - 18}" {_paint("line", 0.35)}/>'
                f"{label}</g>"
            )
        edges = [0.0, *(edge for cut in self.cuts for edge in cut), self.total]
        free = 0.0
        step = next((step for step in _STEPS if step * self.per_ms > _TICK), _STEPS[-1])
        for begin, end in list(pairwise(edges))[::2]:
            until = self.x(end) - (_TICK if end < self.total else 0)
            for number in range(int((end - begin) / step) + 1):
                x = self.x(begin + number * step)
                yield f'<path d="M{x:.1f} 16V{height - 2}" {_paint(stroke="line")}/>'
                if x >= free and (x <= until or (not number and not begin)):
                    yield _words(x + 3, 12, f"+{duration(begin + number * step)}" if begin or number else "0", "dim")
                    free = x + _TICK


def _merged(gantt: Gantt, scale: _Scale) -> list[ClaimSpan]:
    """Return the periods in which the run was held, merging those of one holder that are too close to draw apart."""
    merged: list[ClaimSpan] = []
    for held in gantt.holdings:
        before = merged[-1] if merged else None
        is_alike = before and before.number == held.number and before.ended == held.ended != "lost"
        if before and is_alike and scale.x(held.end) - scale.x(before.end) < _APART:
            merged[-1] = replace(before, end=held.end, turn=f"{before.turn.partition(' to ')[0]} to {held.turn}")
        else:
            merged.append(held)
    return merged


def _band(scale: _Scale, held: ClaimSpan, y: int) -> str:
    x, end = scale.x(held.begin), scale.x(held.end)
    width = max(end - x, 3.0)
    lost = held.ended == "lost"
    text = f"{held.number} · {held.name}{' †' if lost else ''}"
    colour = "unk" if lost else "fen"
    label = _words(x + 4, y + 15, text, colour) if len(text) * _NOTE < width else ""
    if not label and width > 2 * _NOTE:
        label = _words(x + 4, y + 15, str(held.number), colour)
    title = f"holder {held.number}: {held.name}, {held.ended} after {duration(held.end - held.begin)}"
    return (
        f'<g><title>{escape(title)}</title><rect x="{x:.1f}" y="{y + 3}" width="{width:.1f}" height="{_ROW - 6}" rx="3"'
        f" {_paint(colour, 0.16, colour)}/>{label}</g>"
    )


def _line(scale: _Scale, line: CallLine, y: int) -> Iterator[str]:
    label = _named(line)
    short = clipped(label, _LABEL - 2 * line.depth)
    yield f"<g><title>{escape(f'{label} · {line.turn}')}</title>{_words(10 + 12 * line.depth, y + 15, short, 'fg')}</g>"
    for at, span in enumerate(line.spans):
        # A label that would overlap the next bar is shown only in the tooltip.
        room = scale.x(line.spans[at + 1].begin) if at + 1 < len(line.spans) else _LEFT + _WIDTH + _RIGHT
        yield _svg_span(scale, span, line, y, room)


def _svg_span(scale: _Scale, span: Span, line: CallLine, y: int, room: float) -> str:
    colour = _COLOURS.get(span.state, "fen")
    x, end = scale.x(span.begin), scale.x(span.end)
    lasted = span.end - span.begin
    width = max(end - x, 2.5)
    sign = STATES[span.state].sign
    took = duration(lasted) if lasted >= 1 and span.state not in ("replayed", "interrupted") else ""
    took = took and "≈ " * span.estimated + took
    note = took if span.state == "ran" and took else f"{sign} {took}".rstrip()
    if x + width + 4 + len(note) * _NOTE > room:
        note = sign if x + width + 14 < room else ""
    dash = ' stroke-dasharray="3 2"' if span.state in ("unknown", "running", "replayed") else ""
    opacity = 0.25 if dash else 0.8 if line.calls == 1 else 0.4
    title = joined(f"{line.name}: {_span_text(span)} · {span.note}", _beside(line))
    return (
        f'<g><title>{escape(title)}</title><rect x="{x:.1f}" y="{y + 4}" width="{width:.1f}" height="{_ROW - 8}" rx="2"'
        f" {_paint(colour, opacity, colour)}{dash}/>{_words(x + width + 4, y + 15, note, colour)}</g>"
    )


def _table(gantt: Gantt) -> str:
    """Repeat the chart as a table, for screen readers and for front ends that strip SVG."""
    rows = [
        (line.turn, "\xa0" * 3 * line.depth + _named(line), _executions(line), _beside(line)) for line in gantt.lines
    ]
    grouped = sum(line.calls for line in gantt.lines if line.calls > 1)
    more = f"<p>{grouped:,} calls are grouped. See run.frame() for all of them.</p>" if grouped else ""
    table = tables.table(("turn", "call", "execution", "concurrency"), rows)
    return f'<details class="ab-words"><summary>Table</summary>{more}{table}</details>'


def _executions(line: CallLine, *, times: bool = True) -> str:
    notes = (_span_text(span, times=times) for span in line.spans)
    return "; ".join(notes) + (f" ({line.spans[0].note})" if line.calls > 1 else "")


def _words(x: float, y: float, text: str, colour: str, anchor: str = "start") -> str:
    return f'<text x="{x:.1f}" y="{y}" text-anchor="{anchor}" {_paint(colour)}>{escape(text)}</text>' if text else ""


def _paint(fill: str | None = None, opacity: float = 1.0, stroke: str | None = None) -> str:
    # Use a style, because not all renderers accept variables in attributes. The fallbacks serve a standalone SVG.
    parts = [f"fill:var(--ab-{fill},{_FALLBACK[fill]});fill-opacity:{opacity:g}"] if fill is not None else []
    parts += [f"stroke:var(--ab-{stroke},{_FALLBACK[stroke]})"] if stroke is not None else []
    return f'style="{";".join(parts)}"'


def _summary(gantt: Gantt, *, times: bool = True) -> str:
    calls, holders = plural(gantt.calls, "call"), plural(gantt.holders, "holder")
    if not times:
        return joined(calls, holders)
    worked = f"{duration(gantt.worked)} of work in {duration(gantt.total)}"
    rested = f"{duration(gantt.rested)} without a holder" if gantt.rested >= 1 else ""
    return joined(calls, worked, rested, f"up to {gantt.at_once} concurrent" if gantt.at_once > 1 else "", holders)


def _named(line: CallLine) -> str:
    if line.calls > 1:
        return f"{line.calls:,} × {line.name}"
    return KINDS.get(line.kind, "") + line.name + (f" {line.declared}" if line.declared else "")


def _beside(line: CallLine) -> str:
    if not line.beside:
        return ""
    more = len(line.beside) - _BESIDE
    names = ", ".join(line.beside[:_BESIDE])
    return f"concurrent with {names} and {plural(more, 'more call')}" if more > 0 else f"concurrent with {names}"


def _span_text(span: Span, *, times: bool = True) -> str:
    word = STATES[span.state]
    lasted = span.end - span.begin
    took = f" {'≈ ' * span.estimated}{duration(lasted)}" if times and span.state != "replayed" and lasted else ""
    return f"holder {span.holder} {word.sign} {word.word}{took}"


def _held(gantt: Gantt, number: int, times: bool) -> str:
    held = [claim for claim in gantt.holdings if claim.number == number]
    lost = [claim.turn for claim in held if claim.ended == "lost"]
    pieces = [f": {held[0].name}", duration(sum(claim.end - claim.begin for claim in held))] if times else [""]
    pieces += [f"lost in {lost[-1]}"] if lost else []
    return " · ".join(pieces)
