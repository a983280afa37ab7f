"""The card of a batch or an evaluation: its progress, its scores, and its rows with the failures first.

The static card and the live one (`widgets/batch.js`) show the same HTML, in which all text is escaped.
"""

from __future__ import annotations

import math
import reprlib
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from html import escape
from typing import NamedTuple

from agentbook.base.notices import redacted
from agentbook.book.batches.batch import Batch, BatchRow, Score
from agentbook.views import tables, words
from agentbook.views.html import figure
from agentbook.views.untrusted_text import gist, sentence, visible
from agentbook.views.widget_sources import module
from agentbook.views.words import joined, plural

_STATIC_ROWS = 20
_CAUSES = 3
_LONGEST = 120
_LONGEST_REASON = 400

_brief = reprlib.Repr()
_brief.maxdict = _brief.maxlist = 20
_brief.maxstring = _brief.maxother = sys.maxsize  # a secret that is cut in half could not be redacted


class _Verdict(NamedTuple):
    """How a row has turned out. Rows of a lower `rank` come first, and `tone` names a CSS class."""

    rank: int
    word: str
    sign: str
    tone: str


class _Cell(NamedTuple):
    text: str
    style: str = "value"
    note: str = ""

    def to_html(self) -> str:
        html = ""
        if self.text:
            html += f'<bdi class="ab-{self.style}">{escape(self.text)}</bdi>'
        if self.note:
            html += f" <small><bdi>{escape(self.note)}</bdi></small>"
        return html

    def __str__(self) -> str:
        return joined(self.text, self.note)


class BatchCard:
    """Renders the current state of a batch. Any thread may use it while the batch runs."""

    def __init__(self, batch: Batch) -> None:
        self._batch = batch
        self._is_evaluation = batch.fork is not None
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
        parts = [size]
        if tally.counts["earlier"]:
            parts.append(f"{tally.counts['earlier']:,} from before")
        if tally.counts["skipped"]:
            parts.append(f"{tally.counts['skipped']:,} skipped")
        parts.append(words.spent("", tally.cost))
        if tally.is_over and done < total:
            parts.append("interrupted")
        elif tally.executed >= batch.limit and done < total:
            seconds_per_row = (time.monotonic() - tally.started) / tally.executed
            parts.append(_time_left(math.ceil(seconds_per_row * (total - done))))
        return joined(*parts)

    def headline(self) -> str:
        return joined(self.progress(), *map(str, self._counts()))

    def causes(self) -> list[str]:
        """Return one line for each of the most frequent reasons for which rows have not completed."""
        causes = sorted(self._batch.tally.causes.copy().items(), key=lambda cause: -cause[1][0])
        lines: list[str] = []
        for (status, error), (number, run) in causes[:_CAUSES]:
            example = "run" if number == 1 else "for example, run"
            lines.append(f"{number:,} {status}: {gist(error or status, 200)} ({example} {run})")
        others = sum(number for _, (number, _) in causes[_CAUSES:])
        if others:
            lines.append(f"{others:,} more for other reasons")
        return lines

    def to_message(self, limit: int, text: str, opened: Collection[str]) -> dict[str, object]:
        """Return the live card, with the first `limit` rows that contain the words of `text`.

        The rows of the `opened` runs stay, so that new failures do not displace a run that the user is reading.
        """
        found = self._rows(text)
        shown = found[:limit] + [row for row in found[limit:] if row.run in opened]
        lines: list[object] = []
        for row in shown:
            cells = [cell.to_html() for cell in self._cells(row)]
            lines.append({"run": row.run, "name": _name(row), "cells": cells})
        return {
            "type": "snapshot",
            "title": self.title,
            "head": self._head(),
            "summary": self._summary(),
            "fraction": self._fraction(),
            "columns": self._columns(),
            "lines": lines,
            "more": len(found) - len(shown),
            "text": text,
        }

    def to_bundle(self, graph: str = "") -> dict[str, str]:
        """Return the static card as HTML and text. `graph` is the HTML of the batch's graph, if it has been drawn."""
        found = self._rows()
        rows = found[:_STATIC_ROWS]
        omitted = ""
        if len(found) > len(rows):
            omitted = "… and " + plural(len(found) - len(rows), f"more {self._noun}")
        parts = [f'<div class="ab-top">{self._head()}</div>']
        if not self._batch.tally.is_over:
            parts.append(f'<progress value="{self._fraction()}" aria-label="Progress"></progress>')
        parts += [self._summary(), self._table(rows)]
        if omitted:
            parts.append(f'<div class="ab-bar">{omitted}</div>')
        html = figure(self.title, "".join(parts) + graph, "chat", "graph")

        cells = [[_name(row), *map(str, self._cells(row))] for row in rows]
        table = tables.text(self._columns(), cells) if rows else ""
        averages = [joined(f"{name} {value}", omits) for name, value, omits in self._averages()]
        lines = [joined(self.title, self.headline()), *averages, *self._notes(), table, omitted]
        return {
            "text/html": f"<style>{' '.join(module('run_table.css').split())}</style>{html}",
            "text/plain": "\n".join(filter(None, lines)),
        }

    def _fraction(self) -> float | None:
        """Return the share of the work that is done, or None once the call has ended. Judging counts for half."""
        batch = self._batch
        if batch.tally.is_over:
            return None
        total = len(batch.rows)
        if self._is_evaluation:
            total *= 2
        return round((batch.tally.counts.total() + batch.tally.judged) / max(total, 1), 3)

    def _head(self) -> str:
        about = escape(joined(visible(self._batch.what.name), self.progress()))
        named = f'<b><bdi>{escape(self.title)}</bdi></b> <span class="ab-quiet">{about}</span>'
        counts = " ".join(count.to_html() for count in self._counts())
        return f'<div class="ab-about">{named}</div> <div class="ab-counts">{counts}</div>'

    def _counts(self) -> list[_Cell]:
        counts = Counter(map(self._verdict, self._started()))
        cells: list[_Cell] = []
        for verdict in sorted(counts, key=lambda verdict: (verdict.tone != "ok", verdict)):
            number = counts[verdict]
            text = plural(number, "error") if verdict.word == "error" else f"{number:,} {verdict.word}"
            cells.append(_Cell(text, verdict.tone))
        return cells

    def _summary(self) -> str:
        parts: list[str] = []
        for name, value, omits in self._averages():
            remark = f"({omits})" if omits else ""
            parts.append(f"<span><bdi>{escape(name)}</bdi> <b><bdi>{escape(value)}</bdi></b> {remark}</span>")
        parts += [f"<div><bdi>{escape(note)}</bdi></div>" for note in self._notes()]
        if not parts:
            return ""
        return f'<div class="ab-averages">{" ".join(parts)}</div>'

    def _notes(self) -> list[str]:
        # A few failures explain themselves in the first rows.
        incomplete = sum(number for number, _ in self._batch.tally.causes.copy().values())
        causes = self.causes() if incomplete > _CAUSES else []
        return [*causes, *map(_text, self._batch.tally.notes)]

    def _averages(self) -> list[tuple[str, str, str]]:
        """Return the name and the value of each average, and how many rows it omits."""
        rows = self._batch.rows
        scores = defaultdict[str, list[float | str]](list)
        for row in rows:
            for score in row.scores:
                if score.value is not None:
                    scores[score.name].append(score.value)
        averages = [(_text(name), _average(values), len(values)) for name, values in scores.items()]

        completed = [row for row in rows if row.status == "completed"]
        tokens = [row.tokens for row in completed if row.tokens is not None]
        if tokens:
            averages.append(("mean tokens", f"{sum(tokens) / len(tokens):,.0f}", len(tokens)))
        times = [row.seconds * 1000 for row in completed if row.seconds is not None]
        if times:
            averages.append(("mean time", words.duration(sum(times) / len(times)), len(times)))
        return [(name, value, self._omits(len(rows) - counted)) for name, value, counted in averages]

    def _omits(self, number: int) -> str:
        return f"omits {plural(number, self._noun)}" if number else ""

    def _started(self) -> list[BatchRow]:
        return [row for row in self._batch.rows if row.status not in (None, "skipped") or row.is_started]

    def _rows(self, text: str = "") -> list[BatchRow]:
        rows = self._started()
        wanted = text.casefold().split()
        if wanted:
            rows = [row for row in rows if self._contains(row, wanted)]
        return sorted(rows, key=lambda row: self._verdict(row).rank)

    def _contains(self, row: BatchRow, wanted: Sequence[str]) -> bool:
        shown = " ".join([_name(row), *map(str, self._cells(row))]).casefold()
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
        return _Verdict(3, words.FINISHED, "✓", "ok")

    def _columns(self) -> list[str]:
        if self._is_evaluation:
            return ["case", "output", "expected", "score", "tools"]
        return ["input", "output", "status", "tools"]

    def _cells(self, row: BatchRow) -> list[_Cell]:
        """Return the cells that follow a row's name."""
        verdict = self._verdict(row)
        output = _Cell(_text(row.output))
        if row.error:
            output = output._replace(note=gist(row.error, 200))
        notes = [_describe(score) for score in row.scores if score.value is not True]
        if row.changed:
            notes.append(f"changed since: {_text(row.changed)}")
        score = _Cell(f"{verdict.sign} {verdict.word}", verdict.tone, joined(*notes))
        calls = [_with_count(name, count) for name, count in row.tools.items()]
        tools = _Cell(_text(", ".join(calls)), "position")
        if self._is_evaluation:
            return [output, _expected(row), score, tools]
        return [output, score, tools]

    def _table(self, rows: Sequence[BatchRow]) -> str:
        if not rows:
            return ""
        columns = self._columns()
        head = "".join(f'<th scope="col">{column}</th>' for column in columns)
        body = ""
        for row in rows:
            name = f"<summary><bdi>{escape(_name(row))}</bdi></summary><small>run {escape(row.run)}</small>"
            labeled = zip(columns[1:], self._cells(row), strict=True)
            cells = "".join(f'<td data-name="{column}">{cell.to_html()}</td>' for column, cell in labeled)
            body += f'<tr class="ab-line"><th scope="row"><details>{name}</details></th>{cells}</tr>'
        return f'<div class="ab-runs"><table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table></div>'


def _verdict_of_case(row: BatchRow) -> _Verdict:
    values = [score.value for score in row.scores]
    assertions = [value for value in values if isinstance(value, bool)]
    if not all(assertions):
        return _Verdict(0, "failed", "✕", "bad")
    if row.status != "completed" or None in values:
        return _Verdict(1, "error", "!", "again")
    if assertions:
        return _Verdict(3, "passed", "✓", "ok")
    if values:
        return _Verdict(3, "scored", "○", "quiet")
    return _Verdict(3, "not judged", "○", "quiet")


def _time_left(seconds: int) -> str:
    if seconds < 90:
        return f"about {seconds} s left"
    return f"about {round(seconds / 60):,} min left"


def _with_count(name: str, count: int) -> str:
    if count == 1:
        return name
    return f"{name} ×{count:,}"


def _name(row: BatchRow) -> str:
    name = _text(row.case or row.input) or repr(row.input)
    return name if row.repetition == 1 else f"{name} #{row.repetition}"


def _expected(row: BatchRow) -> _Cell:
    text = _text(row.expected)
    expected_type = type(row.expected).__name__
    output_type = type(row.output).__name__
    # Otherwise, "590" would seem to have failed against 590 for no reason.
    if text and text == _text(row.output) and expected_type != output_type:
        return _Cell(text, note=f"{expected_type}, not {output_type}")
    return _Cell(text)


def _text(value: object, limit: int = _LONGEST) -> str:
    if value is None:
        return ""
    text = value if isinstance(value, str) else _brief.repr(value)
    line = " ".join(redacted(text).split())
    if not line:
        return ""
    return sentence(line, limit)


def _describe(score: Score) -> str:
    text = score.name
    if isinstance(score.value, str):
        text += f" {score.value}"
    elif score.value is not None and not isinstance(score.value, bool):
        text += f" {score.value:.4g}"
    if score.reason:
        text += f": {score.reason}"
    return _text(text, _LONGEST_REASON)


def _average(values: Sequence[float | str]) -> str:
    """Summarize an evaluator's results: the assertions that hold, the mean of scores, or the counts of labels."""
    numbers = [value for value in values if not isinstance(value, str)]
    if len(numbers) < len(values):
        return words.counted(map(_text, values))
    if all(isinstance(number, bool) for number in numbers):
        # Rounded down, so that one failure in a thousand does not read as 100%.
        return f"{1000 * sum(numbers) // len(numbers) / 10:g}%"
    return f"{sum(numbers) / len(numbers):.4g}"
