"""The messages of the live timeline: one page of its table, as it is now or as it was at a record.

`timeline.js` sends ``{type: "table", id, record, page}``. Without `record` it gets the present, and without `page` the
page with the newest record. The slider counts the records of the run together with those of its sub-agents.
Only a run with variables or files gets ``variables``, the HTML of its state.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import groupby, pairwise

from pydantic import BaseModel

from agentbook.durable.journal.state_fold import NO_STATE
from agentbook.history.calls import Call, Event
from agentbook.history.crash_prediction import Prediction, Recovery, predict_calls
from agentbook.history.run_history import History
from agentbook.views import state, words
from agentbook.views.call_words import Mark
from agentbook.views.messages import Message
from agentbook.views.timeline import html as timeline_html
from agentbook.views.timeline.outline import Line, outline
from agentbook.views.timeline.rows import Row, row_of
from agentbook.views.timeline.run_timeline import Timeline, TimelineBuilder
from agentbook.views.timeline.settled import SettledRows
from agentbook.views.timeline.table import CRASH, Column, Section, rows_of, sections
from agentbook.views.untrusted_text import visible

PAGE = 50
"""The number of rows on a page. The last page also takes the remainder, so that the newest row never stands alone."""

_CRASH_COLUMN = Column(CRASH, "if the process died here", fence=True)
_COMMITTED = "not visited again"


class TableRequest(BaseModel):
    """Which table a view asks for."""

    id: str | None = None
    record: int | None = None
    page: int | None = None


def present_stop(timeline: Timeline) -> Message:
    """Return what `slider.js` shows for the present. A table and a graph both carry these fields."""
    return {"records": sum(len(part.history.records) for part in timeline.tree()), "caption": timeline.totals}


def present(timeline: Timeline, page: int | None = None) -> Message:
    """Return a page of the current table."""
    return next(present_pages(timeline, page))


def present_pages(timeline: Timeline, first: int | None = None) -> Iterator[Message]:
    """Yield the page that `present` returns, and then the other pages."""
    table: Message = {"type": "table", **present_stop(timeline)}
    if timeline.history.state is not NO_STATE:
        table["variables"] = state.at_slider(timeline.history, is_present=True, is_marked=False)
    lines = outline(timeline)
    for shown, paging in _pages(lines, first, len(lines)):
        yield {**table, **paging, "html": timeline_html.render(sections(rows_of(lines[shown]), timeline), live=True)}


class Past:
    """A copy of a run's records, from which another thread can build the table while the run continues.

    A later record continues the histories of the previous request. So read one table's pages before the next table's.
    """

    def __init__(self, timeline: Timeline) -> None:
        self._run = timeline.facts.run
        parts = {self._run: timeline}
        for part in timeline.tree():
            parts |= part.children
        self._facts = {run: part.facts for run, part in parts.items()}
        self._records = {run: list(part.history.records.values()) for run, part in parts.items()}
        self._with_state = {run for run, part in parts.items() if part.history.state is not NO_STATE}
        self._rewind()

    def _rewind(self) -> None:
        self._number = 0
        self._builders = {run: TimelineBuilder(History()) for run in self._records}
        self._parts: dict[str, Timeline] = {}
        self._recovery = Recovery()
        self._settled = SettledRows()

    @cached_property
    def stops(self) -> list[tuple[int, str]]:
        """The sequence and the run of each record, in the slider's order."""
        return sorted((record.seq, run) for run, records in self._records.items() for record in records)

    def at(self, number: int, page: int | None = None) -> Message:
        """Return a page of the table after the slider's record `number`, with what a crash would do to each call."""
        return next(self.pages_at(number, page))

    def timeline_at(self, number: int) -> tuple[Timeline, Message]:
        """Return the run as it was after the slider's record `number`, and what `slider.js` shows there."""
        timeline, stop = self._move_to(number)
        return timeline.adopt(self._parts.get), stop

    def _move_to(self, number: int) -> tuple[Timeline, Message]:
        stops = self.stops
        if not stops:
            timeline = self._advance(0, 0)
            return timeline, present_stop(timeline)
        number = min(max(number, 1), len(stops))
        seq, writer = stops[number - 1]
        timeline = self._advance(number, seq)
        history = self._builders[writer].history
        whose = "record" if writer == self._run else "sub-agent's record"
        counted = f"{whose} {len(history.records):,} of {len(self._records[writer]):,}"
        handover = history.handovers[-1] if history.handovers and writer == self._run else None
        return timeline, {
            "record": number,
            "records": len(stops),
            "caption": words.joined(counted, history.records[seq].kind),
            "position": _newest_position(history.events),
            "is_fence": handover is not None and handover.claim.seq == seq and handover.ended != "released",
        }

    def pages_at(self, number: int, first: int | None = None) -> Iterator[Message]:
        """Yield the page that `at` returns, and then the other pages of that table."""
        timeline, stop = self._move_to(number)
        if not self.stops:
            yield present(timeline)
            return
        _, writer = self.stops[self._number - 1]
        histories = {run: builder.history for run, builder in self._builders.items()}
        current = histories[writer].events[-1]
        table: Message = {"type": "table", **stop, **self._variables(histories, writer)}
        settled = self._settled
        predictions = predict_calls(timeline.history.events_since(settled.until), self._recovery, None, histories.get)
        turn = settled.lines[-1].turn if settled.lines else 1
        new_lines, folded = _fold_committed_turns(outline(timeline, settled.until, turn), timeline, predictions)
        lines = settled.lines + new_lines
        kept = len(settled.rows)
        newest = next((index for index, line in enumerate(new_lines, kept) if _shows(line, current)), len(lines))
        new_rows: dict[Line, Row] = {}
        for shown, paging in _pages(lines, first, newest):
            unsettled = lines[max(shown.start, kept) : shown.stop]
            new_rows |= {line: _predicted(line, folded.get(line), predictions, current) for line in unsettled}
            rows = settled.rows[shown] + [new_rows[line] for line in unsettled]
            found = _sections(rows, timeline, is_last=shown.stop == len(lines))
            yield {**table, **paging, "html": timeline_html.render(found, live=True)}
        settled.extend(new_lines, [new_rows[line] for line in new_lines], predictions)

    def _variables(self, histories: Mapping[str, History], writer: str) -> Message:
        """Return the state of the run that has written the record. A sub-agent without one shows the root's."""
        if not self._with_state:
            return {}
        run = writer if writer in self._with_state else self._run
        owner = "" if run == self._run else f"sub-agent {visible(self._facts[run].agent or '')}"
        return {"variables": state.at_slider(histories[run], is_present=False, is_marked=run == writer, owner=owner)}

    def _advance(self, number: int, seq: int) -> Timeline:
        """Read the records up to the slider's record `number`, whose sequence is `seq`, and return the timeline."""
        if number < self._number:
            self._rewind()
        added: list[tuple[str, Event]] = []
        for _, run in self.stops[self._number : number]:
            history = self._builders[run].history
            added.append((run, history.add(self._records[run][len(history.records)])))
            self._parts.pop(run, None)
        self._number = number
        for run, facts in self._facts.items():
            if run not in self._parts or facts.refused:
                refused = tuple(write for write in facts.refused if write.after is not None and write.after < seq)
                then = replace(facts, status=None, cause="", no_holder=False, silent=False, refused=refused)
                self._parts[run] = self._builders[run].build(then)
        timeline = self._parts[self._run].link(self._parts.get)
        for run, event in added:
            self._settled.add(event, self._builders[run].history, is_root=run == self._run)
            if run == self._run:
                self._recovery.add(event.record)
        return timeline


def _newest_position(events: Sequence[Event]) -> str | None:
    calls = (event.call for event in reversed(events) if event.call and not event.hidden)
    return next((call.position for call in calls if call.kind != "input"), None)


def _fold_committed_turns(
    outlined: list[Line], timeline: Timeline, predictions: Mapping[Call, Prediction]
) -> tuple[list[Line], dict[Line, list[Call]]]:
    """Return the outline with one line for each committed turn, and the calls that each such line stands for."""
    lines: list[Line] = []
    folded: dict[Line, list[Call]] = {}
    for _, grouped in groupby(outlined, key=lambda line: line.turn):
        turn = list(grouped)
        calls = list(dict.fromkeys(line.call for line in turn if line.call and line.call in predictions))
        is_committed = calls and all(predictions[call].fate == _COMMITTED for call in calls)
        if is_committed and turn[0].event.record.iteration < timeline.history.events[-1].record.iteration:
            folded[turn[0]] = calls
            turn = turn[:1]
        lines += turn
    return lines, folded


def _predicted(line: Line, folded: list[Call] | None, predictions: Mapping[Call, Prediction], current: Event) -> Row:
    row = _folded(line, folded) if folded else row_of(line)
    row.took = ""
    row.is_current = _shows(line, current)
    call = folded[0] if folded else line.call
    is_repeated_below = not folded and line.execution and not line.execution.is_latest
    if call and call in predictions and not is_repeated_below:
        fate, reason = predictions[call]
        word = words.FATES[fate]
        text = f"{word.sign} {fate}"
        if reason and not folded:
            text += f": {reason}"
        row.cells[CRASH] = Mark(text, word.tone)
    return row


def _sections(rows: list[Row], timeline: Timeline, *, is_last: bool) -> list[Section]:
    if is_last and any(process.ended is None for process in timeline.history.processes):
        cells = {CRASH: Mark("runs, even if it was in flight")}
        turn = rows[-1].turn if rows else 1
        rows = [*rows, Row("an unrecorded model request or safe step", cells=cells, turn=turn)]
    return [Section([*section.columns, _CRASH_COLUMN], section.rows) for section in sections(rows, timeline)]


def _shows(line: Line, event: Event) -> bool:
    if event.call:
        return line.execution is event.execution
    return line.event is event


def _folded(first: Line, calls: Sequence[Call]) -> Row:
    own_calls = [call for call in calls if call.parent is None]
    last_process = list(own_calls[-1].origins)[-1:]
    cells = dict.fromkeys(last_process, Mark("committed"))
    return Row(f"turn {first.turn} · {words.plural(len(calls), 'call')}", cells=cells, turn=first.turn)


def _pages(lines: Sequence[Line], page: int | None, newest: int) -> Iterator[tuple[slice, Message]]:
    """Yield `page`, which defaults to that of the line `newest`, and then the other pages."""
    count = max(len(lines) // PAGE, 1)
    bounds = [*range(0, count * PAGE, PAGE), len(lines)]
    pages = [slice(start, stop) for start, stop in pairwise(bounds)]
    wanted = newest // PAGE if page is None else page
    first = min(max(wanted, 0), count - 1)
    titles: Message = {"pages": [_title(lines[span]) for span in pages]}
    for index in dict.fromkeys([first, *range(count)]):
        yield pages[index], {"page": index, **titles}


def _title(lines: Sequence[Line]) -> str:
    first = next((line.call.position for line in lines if line.call), "…")
    title = f"from {visible(first, 30)}"
    if any(line.kind == "fence" for line in lines):
        title += " · fence"
    return title
