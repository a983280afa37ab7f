"""The card of a batch or an evaluation: its progress, its scores, and its rows with the failures first.

After an edit, and in a comparison, the rows that have changed come first, and the others are folded.

The static card and the live one (`widgets/batch.js`) show the same HTML, in which all text is escaped.
"""

from __future__ import annotations

import math
import re
import reprlib
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict
from datetime import date
from decimal import Decimal
from enum import Enum
from html import escape
from itertools import starmap
from typing import Literal, NamedTuple, cast, get_args

from agentbook.base.edited_parts import TryReason
from agentbook.base.notices import redacted
from agentbook.durable.runs.pending_items import ALLOW_EFFECTS, MAY_REPEAT
from agentbook.views import markdown, tables, words
from agentbook.views.batch.answer_columns import WHOLE, AnswerColumns, Fields, Path, columns_for, flattened
from agentbook.views.batch.results import BatchRow, Results, Score, question_of_batch
from agentbook.views.chat import asks
from agentbook.views.comparison import in_html, in_text, word_diff
from agentbook.views.html import breakable, figure
from agentbook.views.reads import ReadsLine, buttons_for, listed, question_line
from agentbook.views.tries import because, hint
from agentbook.views.untrusted_text import clipped, gist, sentence, visible
from agentbook.views.values import word_for_empty
from agentbook.views.widget_sources import module
from agentbook.views.words import joined, plural

_STATIC_ROWS = 20
_MOST_CAUSES = 3
_CELL_CHARS = 120
_REASON_CHARS = 400
_QUESTION_CHARS = 1_000
_COMPARED_CHARS = 2_000  # characters of two outputs that are searched for their difference
_CONTEXT_CHARS = 30
_MOST_PIECES = 13  # a word diff with more pieces is shown as the two whole texts
_MOST_ITEMS = _CELL_CHARS // 2  # so many items, with their separators, overfill a cell
_OWN_COLUMNS = ("case", "input", "output", "expected", "score", "status", "tools")

_brief = reprlib.Repr()
_brief.maxdict = _brief.maxlist = 20
_brief.maxstring = _brief.maxother = sys.maxsize  # a secret that is cut in half could not be redacted


class _Verdict(NamedTuple):
    """How a row has turned out. Rows of a lower `rank` come first, and `tone` names a CSS class."""

    rank: int
    word: str
    sign: str
    tone: str


_PASSED = _Verdict(3, "passed", "✓", "ok")
_NOT_JUDGED = _Verdict(3, "not judged", "○", "quiet")
_FINISHED = _Verdict(3, words.FINISHED, "✓", "ok")

_Change = Literal["worse", "better", "changed", "unfinished", "new", "unchanged"]
_CHANGES = get_args(_Change)  # in the order in which the rows are shown


class _Cell(NamedTuple):
    """A table cell. `style` names a CSS class, and `was` is the earlier text, against which `text` is diffed."""

    text: str
    style: str = "value"
    note: str = ""
    was: str | None = None

    def to_html(self) -> str:
        html = ""
        if self.was is not None:
            html += f'<bdi class="ab-{self.style}">{"".join(starmap(in_html, _diff_pieces(self.was, self.text)))}</bdi>'
        elif self.text:
            html += f'<bdi class="ab-{self.style}">{breakable(self.text)}</bdi>'
        if self.note:
            html += f" <small><bdi>{breakable(self.note)}</bdi></small>"
        return html

    def __str__(self) -> str:
        if self.was is None:
            return joined(self.text, self.note)
        return joined("".join(starmap(in_text, _diff_pieces(self.was, self.text))), self.note)


class _TableLayout(NamedTuple):
    """The columns that the rows of a batch need at the moment."""

    answer: AnswerColumns
    has_expected: bool


def _diff_pieces(old: str, new: str) -> list[tuple[str, str]]:
    """Return the pieces of a word diff if most of a text has stayed, and otherwise both texts."""
    diff = word_diff(old, new)
    kept = sum(len(left) for left, right in diff if left == right)
    if 2 * kept < max(len(old), len(new)) or len(diff) > _MOST_PIECES:
        diff = [(old, new)]
    pieces: list[tuple[str, str]] = []
    for left, right in diff:
        if left == right:
            pieces.append((_without_middle(left), ""))
            continue
        if left:
            pieces.append((clipped(left, _CELL_CHARS), "del"))
        if left and right:
            pieces.append((" ", ""))
        if right:
            pieces.append((clipped(right, _CELL_CHARS), "ins"))
    return pieces


def _without_middle(text: str) -> str:
    if len(text) <= 3 * _CONTEXT_CHARS:
        return text
    start = text[:_CONTEXT_CHARS].rsplit(" ", 1)[0]
    end = text[-_CONTEXT_CHARS:].split(" ", 1)[-1]
    return f"{start} … {end}"


class BatchCard:
    """Renders the current state of a batch. Any thread may use it while the batch runs.

    Args:
        tries: the number of the batch's tries, if `batch` is an earlier one.
        is_comparison: True if the rows are compared with those of another batch.
    """

    def __init__(self, batch: Results, tries: int = 1, *, is_comparison: bool = False) -> None:
        self._batch = batch
        self._tries = tries
        self._is_comparison = is_comparison
        self._is_evaluation = batch.is_evaluation
        self._noun = "case" if self._is_evaluation else "row"
        self.title = visible(redacted(batch.name))

    def progress(self) -> str:
        """Return the size and cost of the batch and, while it runs, the time that is left."""
        batch = self._batch
        tally = batch.tally
        done = tally.counts.total()
        total = len(batch.rows)
        size = plural(total, self._noun)
        if done != total:
            size = f"{done:,} of {size}"
        if tally.unchecked and not tally.is_over:
            return joined(plural(total, self._noun), f"checking the recorded answers, {tally.unchecked:,} left")
        if tally.doubts:
            return joined(plural(total, self._noun), words.NEEDS_YOU)
        parts = [size]
        if tally.counts["earlier"] and not self._is_compared and self._tries == 1:
            parts.append(f"{tally.counts['earlier']:,} from before")
        if tally.counts["skipped"]:
            parts.append(f"{tally.counts['skipped']:,} skipped")
        parts.append(words.spent("", tally.usage.cost))
        if tally.is_over and done < total:
            parts.append("interrupted")
        elif tally.executed >= batch.limit and done < total:
            seconds_per_row = (time.monotonic() - tally.started) / tally.executed
            parts.append(_time_left(math.ceil(seconds_per_row * (total - done))))
        return joined(*parts)

    def headline(self) -> str:
        return joined(self.progress(), self._try_label(), *map(str, self._counts()))

    @property
    def _is_compared(self) -> bool:
        # A later try may have no earlier rows: a script does not read them, and they may have been purged.
        return self._is_comparison or (self._batch.number > 1 and any(row.before for row in self._batch.rows))

    def _try_label(self) -> str:
        number = self._batch.number
        count = max(number, self._tries)
        return f"try {number} of {count}" if count > 1 else ""

    def _why_it_ran(self) -> str:
        """Return the line about the batch's try. Each name from the code stands between two null characters."""
        batch = self._batch
        lead = f"This is an earlier try. The newest is try {self._tries}." if batch.number < self._tries else ""
        rows = [row for row in batch.rows if row.number == batch.number]
        reasons: list[TryReason] = [reason for row in rows if row.as_try for reason in row.as_try.changes]
        if not reasons:
            return lead
        ran = "Ran again" if any(row.is_started and row.is_new for row in rows) else f"Try {batch.number} ran"
        line = f"{lead} {ran} because {because(reasons)}.".lstrip()
        reused = sum(row.reused for row in rows)
        if reused:
            line += f" {plural(reused, 'call')} {'was' if reused == 1 else 'were'} reused."
        return " ".join([line, *hint(reasons)])

    def _change(self, row: BatchRow) -> _Change:
        """Return how a row of compared results differs."""
        if row.status in (None, "waiting", "halted") and not row.differs:
            return "unfinished"
        if row.number != self._batch.number:
            return "unchanged"
        if row.before is None:
            return "new"
        if not row.differs:
            return "unchanged"
        now = self._verdict(row)
        before = self._verdict(row.before)
        if before.tone == "ok" and now.rank < before.rank:
            return "worse"
        if now.tone == "ok" and before.rank < now.rank:
            return "better"
        return "changed"

    def folded(self, rows: Sequence[BatchRow], *, is_rest: bool = False) -> str:
        """Count compared rows: ``2 more changed · 26 unchanged``. `is_rest` means that other rows are shown."""
        counts = Counter(map(self._change, rows))
        counts["changed"] += counts["worse"] + counts["better"]
        more = "more " if is_rest else ""
        labels: dict[_Change, str] = {
            "changed": f"{more}changed",
            "unfinished": f"{more}unfinished",
            "new": "new",
            "unchanged": "unchanged",
        }
        return joined(*(f"{counts[change]:,} {label}" for change, label in labels.items() if counts[change]))

    def _count_unfolded(self, rows: Sequence[BatchRow], limit: int) -> int:
        """Return how many of the sorted rows are shown at first."""
        if not self._is_compared:
            return limit
        return sum(self._change(row) != "unchanged" for row in rows[:limit])

    def causes(self) -> list[str]:
        """Return one line for each of the most frequent reasons for which rows have not completed."""
        by_cause = self._batch.tally.causes.copy()  # the batch's thread may add to it
        causes = sorted(by_cause.items(), key=lambda cause: -cause[1][0])
        lines: list[str] = []
        for (status, error), (number, run) in causes[:_MOST_CAUSES]:
            example = "run" if number == 1 else "for example, run"
            lines.append(f"{number:,} {status}: {gist(error or status, 200)} ({example} {run})")
        others = sum(number for _, (number, _) in causes[_MOST_CAUSES:])
        if others:
            lines.append(f"{others:,} more for other reasons")
        return lines

    def to_message(self, limit: int, text: str, opened: Collection[str], *, is_folded: bool) -> dict[str, object]:
        """Return the live card, with the first `limit` rows that contain the words of `text`.

        The rows of the `opened` runs stay, so that new failures do not displace a run that the user is reading.
        If `is_folded`, unchanged rows are left out.
        """
        layout = self._layout()
        found = self._rows(layout, text)
        if is_folded and not text:
            limit = self._count_unfolded(found, limit)
        shown = found[:limit] + [row for row in found[limit:] if row.run in opened]
        hidden = [row for row in found[limit:] if row.run not in opened]
        doubts = self._batch.tally.all_doubts
        lines: list[object] = []
        for row in shown:
            cells = [cell.to_html() for cell in self._cells(row, layout)]
            lines.append({"run": row.run, "name": _row_name(row), "cells": cells})
        return {
            "type": "snapshot",
            "title": self.title,
            "head": self._head(""),
            "summary": self._summary(),
            "question": asdict(buttons_for(doubts)) if doubts else None,
            "allow_effects": f"{ALLOW_EFFECTS} ({MAY_REPEAT})" if self._batch.other_book else "",
            "fraction": self._fraction(),
            "columns": self._headings(layout),
            "lines": lines,
            "more": len(hidden),
            "fold": self.folded(hidden, is_rest=True) if self._is_compared else "",
            "number": self._batch.number,
            "tries": max(self._batch.number, self._tries),
            "text": text,
        }

    def to_bundle(self, graph: str = "") -> dict[str, str]:
        """Return the static card as HTML and text. `graph` is the HTML of the batch's graph, if it has been drawn."""
        layout = self._layout()
        found = self._rows(layout)
        rows = found[: self._count_unfolded(found, _STATIC_ROWS)]
        hidden = found[len(rows) :]
        parts = [f'<div class="ab-top">{self._head(self._try_label())}</div>']
        if not self._batch.tally.is_over:
            parts.append(f'<progress value="{self._fraction()}" aria-label="Progress"></progress>')
        parts += [self._summary(), self._table(rows, layout)]
        if hidden and self._is_compared:
            omitted = self.folded(hidden, is_rest=True)
            inside = self._table(hidden[:_STATIC_ROWS], layout) + _bar(self._more_rows_note(len(hidden) - _STATIC_ROWS))
            parts.append(f'<details class="ab-fold"><summary>{omitted}</summary>{inside}</details>')
        else:
            omitted = self._more_rows_note(len(hidden))
            parts.append(_bar(omitted))
        html = figure(self.title, "".join(parts) + graph, "chat", "graph")

        cells = [[_row_name(row), *map(str, self._cells(row, layout))] for row in rows]
        table = tables.text(self._headings(layout), cells) if rows else ""
        averages = [joined(f"{name} {value}", remark) for name, value, remark in self._averages()]
        named = joined(self.title, _text(self._batch.about)) if self._is_comparison else self.title
        why = self._why_it_ran().replace("\0", "`")
        question = self._question()
        lines = [
            joined(named, self.headline()),
            question and question.text,
            self._batch.other_book and _text(question_of_batch(self._batch.other_book), _QUESTION_CHARS),
            why,
            *averages,
            *self._notes(),
            table,
            omitted,
        ]
        return {
            "text/html": f"<style>{' '.join(module('run_table.css').split())}</style>{html}",
            "text/plain": "\n".join(filter(None, lines)),
        }

    def sorted_rows(self) -> list[BatchRow]:
        return self._rows(self._layout())

    def to_page(self, chats: Mapping[str, str], note: str) -> str:
        """Return the static card with the rows whose runs have `chats`. Each opens to that HTML."""
        found = self.sorted_rows()
        rows = [row for row in found if row.run in chats]
        top = f'<div class="ab-top">{self._head("")}</div>'
        table = self._table(rows, self._layout(), chats)
        bottom = _bar(joined(self._more_rows_note(len(found) - len(rows)), escape(note)))
        html = figure(self.title, top + self._summary() + table + bottom, "chat")
        return f"<style>{module('run_table.css')}</style>{html}"

    def _more_rows_note(self, number: int) -> str:
        return "… and " + plural(number, f"more {self._noun}") if number > 0 else ""

    def _fraction(self) -> float | None:
        """Return the share of the work that is done, or None once the call has ended. Judging counts for half."""
        batch = self._batch
        if batch.tally.is_over:
            return None
        total = len(batch.rows)
        if self._is_evaluation:
            total *= 2
        return round((batch.tally.counts.total() + batch.tally.judged) / max(total, 1), 3)

    def _head(self, position: str) -> str:
        about = escape(joined(_text(self._batch.about), self.progress()))
        named = f'<b><bdi>{escape(self.title)}</bdi></b> <span class="ab-quiet">{about}</span>'
        counts = " ".join(count.to_html() for count in self._counts())
        if position:
            counts = f'<span class="ab-quiet">{position}</span> {counts}'
        return f'<div class="ab-about">{named}</div> <div class="ab-counts">{counts}</div>'

    def _counts(self) -> list[_Cell]:
        counts = Counter(map(self._verdict, self._started_rows()))
        good = _PASSED if self._is_evaluation else _FINISHED
        was = self._good_before(good)
        if was:
            counts.setdefault(good, 0)  # "0 passed (was 26)" must not go missing
        cells: list[_Cell] = []
        for verdict in sorted(counts, key=lambda verdict: (verdict.tone != "ok", verdict)):
            number = counts[verdict]
            text = plural(number, "error") if verdict.word == "error" else f"{number:,} {verdict.word}"
            if verdict == good and was is not None and (self._is_evaluation or was != number):
                text += f" (was {was:,})"
            cells.append(_Cell(text, verdict.tone if number else "quiet"))
        return cells

    def _good_before(self, good: _Verdict) -> int | None:
        """Return how many of the rows had this verdict before, or None if that is unknown."""
        rows = self._earlier_rows()
        is_unjudged = self._is_evaluation and any(row.status == "completed" and not row.scores for row in rows)
        if not rows or is_unjudged:
            return None
        return sum(self._verdict(row) == good for row in rows)

    def _earlier_rows(self) -> list[BatchRow]:
        """Return the rows that the results are compared with, once they are complete."""
        batch = self._batch
        if not (batch.tally.is_over and self._is_compared) or any(row.status is None for row in batch.rows):
            return []
        rows = (row.before if row.number == batch.number else row for row in batch.rows)
        return [row for row in rows if row is not None]

    def _summary(self) -> str:
        question = self._question()
        parts = [] if question is None else [f"<div>{question.html}</div>"]
        other_book = self._batch.other_book
        if other_book is not None:
            asked = f"⚠ {other_book.other_book} So the rows wait before their effects."
            parts.append(f'<div><b class="ab-stale">{escape(asked)}</b>{asks.hint(other_book.hint)}</div>')
        why = escape(self._why_it_ran())
        if why:
            named = re.sub("\0(.*?)\0", r"<code><bdi>\1</bdi></code>", why)
            parts.append(f"<div>{named}</div>")
        for name, value, about in self._averages():
            remark = f"(<bdi>{escape(about)}</bdi>)" if about else ""
            parts.append(f"<span><bdi>{escape(name)}</bdi> <b><bdi>{escape(value)}</bdi></b> {remark}</span>")
        parts += [f"<div><bdi>{escape(note)}</bdi></div>" for note in self._notes()]
        if not parts:
            return ""
        return f'<div class="ab-averages">{" ".join(parts)}</div>'

    def _question(self) -> ReadsLine | None:
        tally = self._batch.tally
        subject = f"The answers of {plural(len(tally.doubts), self._noun)}" if len(tally.doubts) > 1 else "One answer"
        if not tally.doubts:
            return None
        names = listed(_row_name(row) for row in self._batch.rows if row.run in tally.doubts)
        return question_line(tally.all_doubts, f"{subject} ({names})")

    def _notes(self) -> list[str]:
        tally = self._batch.tally
        incomplete = sum(number for number, _ in tally.causes.copy().values())
        # A few failures explain themselves in the first rows.
        causes = self.causes() if incomplete > _MOST_CAUSES else []
        return [*causes, *map(_text, tally.notes), *(_text(line, _REASON_CHARS) for line in tally.reuse)]

    def _averages(self) -> list[tuple[str, str, str]]:
        """Return the name and the value of each average, with its earlier value and how many rows it omits."""
        rows = self._batch.rows
        earlier = {name: _average(values) for name, values in _scores_by_name(self._earlier_rows()).items()}
        averages: list[tuple[str, str, str]] = []
        for name, values in _scores_by_name(rows).items():
            value = _average(values)
            was = "" if earlier.get(name, value) == value else f"was {earlier[name]}"
            averages.append((_text(name), value, joined(was, self._omits_note(len(rows) - len(values)))))

        completed = [row for row in rows if row.status == "completed"]
        if any(row.reused for row in completed):
            return averages  # the means would make the edit seem faster and cheaper
        tokens = [row.tokens for row in completed if row.tokens is not None]
        if tokens:
            averages.append(
                ("mean tokens", f"{sum(tokens) / len(tokens):,.0f}", self._omits_note(len(rows) - len(tokens)))
            )
        times = [row.seconds * 1000 for row in completed if row.seconds is not None]
        if times:
            mean = words.duration(sum(times) / len(times))
            averages.append(("mean time", mean, self._omits_note(len(rows) - len(times))))
        return averages

    def _omits_note(self, number: int) -> str:
        return f"omits {plural(number, self._noun)}" if number else ""

    def _started_rows(self) -> list[BatchRow]:
        return [row for row in self._batch.rows if row.status not in (None, "skipped") or row.is_started]

    def _rows(self, layout: _TableLayout, text: str = "") -> list[BatchRow]:
        """Return the started rows that contain the words of `text`: first by their change, then worst first."""
        rows = self._started_rows()
        wanted = text.casefold().split()
        if wanted:
            rows = [row for row in rows if self._contains(row, layout, wanted)]
        rows.sort(key=lambda row: self._verdict(row).rank)
        if self._is_compared:
            rows.sort(key=lambda row: _CHANGES.index(self._change(row)))
        return rows

    def _contains(self, row: BatchRow, layout: _TableLayout, wanted: Sequence[str]) -> bool:
        texts = [f"{cell.was or ''} {cell.text} {cell.note}" for cell in self._cells(row, layout)]
        shown = " ".join([_row_name(row), *texts]).casefold()
        return all(word in shown or word == row.run.casefold() for word in wanted)

    def _verdict(self, row: BatchRow) -> _Verdict:
        if row.status is None:
            word = "left running" if self._batch.tally.is_over else "running"
            return _Verdict(3, word, "●", "replayed")
        if self._is_evaluation:
            return _verdict_of_case(row)
        if row.status in ("waiting", "halted"):
            return _Verdict(1, row.status, "!", "again")
        if row.status != "completed":
            return _Verdict(0, words.status(row.status), "✕", "bad")
        if row.error:
            return _Verdict(2, "with a warning", "!", "again")
        return _FINISHED

    def _layout(self) -> _TableLayout:
        rows = self._batch.rows
        answers = [flattened(row.output) for row in rows if row.output is not None]
        earlier = (flattened(row.before.output) for row in rows if row.before and row.has_other_result)
        answer = columns_for(answers, earlier)
        if not answer.paths:
            return _TableLayout(answer, self._is_evaluation)
        return _TableLayout(answer, any(row.expected is not None and not _expected_fields(row) for row in rows))

    def _headings(self, layout: _TableLayout) -> list[str]:
        columns = ["case" if self._is_evaluation else "input", *map(_heading, layout.answer.paths)]
        if layout.answer.has_rest:
            columns.append("other output" if layout.answer.paths else "output")
        if layout.has_expected:
            columns.append("expected")
        columns.append("score" if self._is_evaluation else "status")
        return columns if self._is_comparison else [*columns, "tools"]

    def _cells(self, row: BatchRow, layout: _TableLayout) -> list[_Cell]:
        """Return the cells that follow a row's name."""
        verdict = self._verdict(row)
        is_current = row.number == self._batch.number
        before = row.before if is_current else None
        replaced = before if row.has_other_result else None
        cells = _field_cells(row, replaced, layout.answer) if layout.answer.paths else [_output_cell(row, replaced)]
        remark = _remark(row, replaced, cells)
        earlier = row.other_scores if before else {}
        described = [score for score in row.scores if score.value is not True]
        notes = [_describe_score(score, earlier.get(score.name)) for score in described]
        if row.changed:
            notes.append(f"changed since: {_text(row.changed)}")
        word = verdict.word
        if before is not None and row.differs:
            word = self._word_of_change(verdict, self._verdict(before))
        elif is_current and before is None and row.status and self._has_earlier_rows:
            notes.append("new")
        if layout.answer.paths:
            notes.insert(0, remark)  # it is about no single field
        else:
            cells[0] = cells[0]._replace(note=joined(cells[0].note, remark))
        if layout.has_expected:
            cells.append(_expected_cell(row))
        cells.append(_Cell(f"{verdict.sign} {word}", verdict.tone, joined(*notes)))
        if not self._is_comparison:
            calls = [_with_count(name, count) for name, count in row.tools.items()]
            cells.append(_Cell(_text(", ".join(calls)), "position"))
        return cells

    @property
    def _has_earlier_rows(self) -> bool:
        return self._is_comparison or self._batch.number > 1

    def _word_of_change(self, now: _Verdict, before: _Verdict) -> str:
        if now == before or _NOT_JUDGED in (now, before):
            return now.word
        if self._is_evaluation and now.word in ("passed", "failed"):
            return "now passes" if now == _PASSED else "now fails"
        return f"{now.word} (was {before.word})"

    def _table(self, rows: Sequence[BatchRow], layout: _TableLayout, chats: Mapping[str, str] | None = None) -> str:
        if not rows:
            return ""
        columns = list(map(escape, self._headings(layout)))
        head = "".join(f'<th scope="col" data-name="{column}">{column}</th>' for column in columns)
        body = ""
        for row in rows:
            name = f"<summary><bdi>{escape(_row_name(row))}</bdi></summary><small>run {escape(row.run)}</small>"
            labeled = zip(columns[1:], self._cells(row, layout), strict=True)
            cells = "".join(f'<td data-name="{column}">{cell.to_html()}</td>' for column, cell in labeled)
            body += f'<tr class="ab-line"><th scope="row"><details>{name}</details></th>{cells}</tr>'
            if chats:
                body += f'<tr class="ab-below"><td colspan="{len(columns)}">{chats[row.run]}</td></tr>'
        return f'<div class="ab-runs"><table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table></div>'


def _bar(text: str) -> str:
    return f'<div class="ab-bar">{text}</div>' if text else ""


def _diff_cell(value: object, earlier: object) -> _Cell:
    """Return the cell of a value, with the earlier one if that reads differently."""
    old = _text(earlier, _COMPARED_CHARS)
    new = _text(value, _COMPARED_CHARS)
    return _Cell(_text(value)) if old == new else _Cell(new, was=old)


def _output_cell(row: BatchRow, replaced: BatchRow | None) -> _Cell:
    """Return the cell of an answer without columns. Next to a value that differs from it, an answer is literal."""
    cell = _diff_cell(row.output, replaced.output) if replaced else _Cell(_text(row.output))
    is_compared = cell.was is not None or row.expected is not None
    return cell if is_compared or row.output is None else _answer_cell(row.output)


def _readable_change(value: object, earlier: object) -> _Cell | None:
    """Return a diff of the `_readable` forms of a field, or None if those might not show what has changed."""
    old, new = _readable(earlier), _readable(value)
    is_whole = max(len(_literal(earlier)), len(_literal(value))) <= 2 * _CELL_CHARS
    return _Cell(new, was=old) if is_whole and old != new else None


def _answer_cell(value: object) -> _Cell:
    """Return the cell of a value that is not compared with another. A list that does not fit says how long it is."""
    if word_for_empty(value):
        return _Cell(word_for_empty(value), "quiet")
    line = _readable(value)
    is_cut_list = isinstance(value, list | tuple) and len(line) > _CELL_CHARS
    return _Cell(_text(line), note=plural(len(cast("Sequence[object]", value)), "item") if is_cut_list else "")


def _readable(value: object, depth: int = 0) -> str:
    """Return the start of an answer on one line, without the marks of Markdown, and without outer brackets.

    `depth` is 0 for the answer, 1 for an item of a list, and 2 for a field. Deeper values keep their brackets.
    """
    if word_for_empty(value):
        return word_for_empty(value)
    if isinstance(value, str):
        start = clipped(redacted(str(_plain(value))), 3 * _CELL_CHARS)
        return _literal(markdown.field_excerpt(start))
    fields = flattened(value)
    if WHOLE not in fields and depth < 2:
        return _fields_text(fields, list(fields)[:_MOST_ITEMS], lambda field: _readable(field, 2))
    if depth == 0 and isinstance(value, list | tuple):
        items = cast("Sequence[object]", value)[:_MOST_ITEMS]
        separator = ", " if all(isinstance(item, int | float) for item in items) else " • "
        return separator.join(_readable(item, 1) for item in items)
    return _literal(value)


def _remark(row: BatchRow, replaced: BatchRow | None, cells: Sequence[_Cell]) -> str:
    """Return a row's error, or else a difference from the `replaced` row that the output cells do not show."""
    if row.error:
        return gist(row.error, 200)
    if replaced is None:
        return ""
    if replaced.error:
        return f"before: {gist(replaced.error, 200)}"
    if replaced.status == row.status == "completed" and all(cell.was is None for cell in cells):
        return "differs in its type, its spaces or a part that is not shown"
    return ""


def _field_cells(row: BatchRow, replaced: BatchRow | None, columns: AnswerColumns) -> list[_Cell]:
    """Return a cell for each field of a typed answer, with the expected value below one that differs from it."""
    fields = flattened(row.output)
    earlier = flattened(replaced.output) if replaced else fields
    expected = _expected_fields(row) or fields
    cells: list[_Cell] = []
    for path in columns.paths:
        cell = _diff_cell(_plain(fields.get(path)), _plain(earlier.get(path)))
        if _differs(path, fields, expected):
            cell = cell._replace(note=f"expected {_text(_plain(expected.get(path))) or 'nothing'}")
        elif cell.was is None and path in fields:
            cell = _answer_cell(fields[path])
        elif path in fields and path in earlier:
            cell = _readable_change(fields[path], earlier[path]) or cell
        cells.append(cell)
    if columns.has_rest:
        cells.append(_rest_cell(*map(columns.rest, (fields, earlier, expected))))
    return cells


def _rest_cell(fields: Fields, earlier: Fields, expected: Fields) -> _Cell:
    """Return the cell of all values without a column. If some have changed, it has only these."""
    changed = [path for path in {**fields, **earlier} if _differs(path, fields, earlier)]
    shown = changed or list(fields)
    wrong = [path for path in expected if _differs(path, fields, expected)]
    if not changed and not wrong:
        return _Cell(_text(_fields_text(fields, shown[:_MOST_ITEMS], _readable)))
    cell = _diff_cell(_fields_text(fields, shown), _fields_text(earlier, shown))
    return cell._replace(note=f"expected {_text(_fields_text(expected, wrong))}") if wrong else cell


def _differs(path: Path, left: Fields, right: Fields) -> bool:
    if left.get(path) is right.get(path):
        return False
    return _literal(left.get(path)) != _literal(right.get(path))


def _literal(value: object) -> str:
    return _text(_plain(value), _COMPARED_CHARS)


def _fields_text(fields: Fields, paths: Sequence[Path], as_text: Callable[[object], str] = _literal) -> str:
    parts: list[str] = []
    for path in paths:
        if path in fields:
            text = as_text(fields[path])
            parts.append(text if path == WHOLE else f"{'.'.join(path)}: {text}")
    return joined(*parts)


def _plain(value: object) -> object:
    """Return a field's value as a table shows it, without the name of its class."""
    if isinstance(value, Enum):
        return value.value
    return str(value) if isinstance(value, date | Decimal) else value


def _heading(path: Path) -> str:
    name = visible(redacted(".".join(path)), 40)
    return f"output.{name}" if name.casefold() in _OWN_COLUMNS else name  # a field must not pose as the verdict


def _expected_fields(row: BatchRow) -> Fields:
    """Return the fields of the expected output, if they can be compared with those of the output."""
    fields = flattened(row.expected)
    is_alike = row.output is None or type(row.output).__name__ == type(row.expected).__name__
    return fields if is_alike and WHOLE not in fields else {}


def _scores_by_name(rows: Sequence[BatchRow]) -> dict[str, list[float | str]]:
    scores = defaultdict[str, list[float | str]](list)
    for row in rows:
        for score in row.scores:
            if score.value is not None:
                scores[score.name].append(score.value)
    return scores


def _verdict_of_case(row: BatchRow) -> _Verdict:
    values = [score.value for score in row.scores]
    assertions = [value for value in values if isinstance(value, bool)]
    if not all(assertions):
        return _Verdict(0, "failed", "✕", "bad")
    if row.status != "completed" or None in values:
        return _Verdict(1, "error", "!", "again")
    if assertions:
        return _PASSED
    if values:
        return _Verdict(3, "scored", "○", "quiet")
    return _NOT_JUDGED


def _time_left(seconds: int) -> str:
    if seconds < 90:
        return f"about {seconds} s left"
    return f"about {round(seconds / 60):,} min left"


def _with_count(name: str, count: int) -> str:
    if count == 1:
        return name
    return f"{name} ×{count:,}"


def _row_name(row: BatchRow) -> str:
    name = _text(row.case or row.input) or repr(row.input)
    return name if row.repetition == 1 else f"{name} #{row.repetition}"


def _expected_cell(row: BatchRow) -> _Cell:
    text = _text(row.expected)
    expected_type = type(row.expected).__name__
    output_type = type(row.output).__name__
    # Otherwise, "590" would seem to have failed against 590 for no reason.
    if text and text == _text(row.output) and expected_type != output_type:
        return _Cell(text, note=f"{expected_type}, not {output_type}")
    return _Cell(text)


def _text(value: object, limit: int = _CELL_CHARS) -> str:
    """Return a value as one redacted line of at most `limit` characters."""
    if value is None:
        return ""
    text = value if isinstance(value, str) else _brief.repr(value)
    line = " ".join(redacted(text).split())
    if not line:
        return ""
    return sentence(line, limit)


def _score_text(value: bool | float | str | None) -> str:
    """Return a number or a label. An assertion has no text, because the row's verdict shows its value."""
    if value is None or isinstance(value, bool):
        return ""
    return value if isinstance(value, str) else f"{value:.4g}"


def _describe_score(score: Score, earlier: bool | float | str | None) -> str:
    text = f"{score.name} {_score_text(score.value)}".rstrip()
    if _score_text(earlier):
        text += f" (was {_score_text(earlier)})"
    if score.reason:
        text += f": {score.reason}"
    return _text(text, _REASON_CHARS)


def _average(values: Sequence[float | str]) -> str:
    """Summarize an evaluator's results: the assertions that hold, the mean of scores, or the counts of labels."""
    numbers = [value for value in values if not isinstance(value, str)]
    if len(numbers) < len(values):
        return words.counted(map(_text, values))
    if all(isinstance(number, bool) for number in numbers):
        # Rounded down, so that one failure in a thousand does not read as 100%.
        return f"{1000 * sum(numbers) // len(numbers) / 10:g}%"
    return f"{sum(numbers) / len(numbers):.4g}"
