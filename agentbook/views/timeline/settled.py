"""The first rows of the slider's table, which the next record usually leaves as they are.

An export visits every record. It builds only the rows after these, so a stop costs as much in a long run as in a short.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

from agentbook.durable.journal.block_steps import TRY
from agentbook.history.calls import Call, Event
from agentbook.history.crash_prediction import Prediction
from agentbook.history.executions import is_shown
from agentbook.history.run_history import History
from agentbook.views.timeline.outline import REMARKS, Line
from agentbook.views.timeline.rows import Row


class _Cut(NamedTuple):
    """The first `rows` rows show exactly the records before `seq`. `ends_turn` is true if their turns are over."""

    seq: int
    rows: int
    ends_turn: bool


class SettledRows:
    """Keeps rows until a record may change them.

    A record of a call can change the rows from that call on. Any other record can change all rows of its turn.
    """

    def __init__(self) -> None:
        self.lines: list[Line] = []
        self.rows: list[Row] = []
        self._cuts = [_Cut(0, 0, ends_turn=True)]
        self._starts: list[int] = []  # the records after which no earlier call has a record
        self._is_amid_calls = False

    @property
    def until(self) -> int:
        """The sequence of the first record that the rows do not show."""
        return self._cuts[-1].seq

    def add(self, event: Event, history: History, *, is_root: bool) -> None:
        """Drop the rows that the next record may change."""
        start = _outermost_start(event, history)
        while self._starts and self._starts[-1] > start:
            self._starts.pop()
        if start == event.seq:
            self._starts.append(start)
        if is_root:
            self._is_amid_calls = _concerns_only_its_call(event)
        while self.until > start or not (self._is_amid_calls or self._cuts[-1].ends_turn):
            self._cuts.pop()
        del self.lines[self._cuts[-1].rows :], self.rows[self._cuts[-1].rows :]

    def extend(self, lines: Sequence[Line], rows: Sequence[Row], predictions: Mapping[Call, Prediction]) -> None:
        """Keep as many of the following rows as have settled."""
        seqs = [line.event.seq for line in lines]
        highest_before = list(accumulate(seqs, max))
        lowest_after = list(accumulate(reversed(seqs), min))[::-1]
        starts = set(self._starts[bisect_left(self._starts, self.until) :])
        # A heading may still take in the remarks that follow it.
        last = max((index for index, line in enumerate(lines) if line.is_top and line.kind not in REMARKS), default=0)
        kept = len(self.rows)
        are_final = self._is_amid_calls
        iterations = list(accumulate(map(_root_iteration, lines), max))
        for index, (previous, line) in enumerate(pairwise(lines[: last + 1]), 1):
            ends_turn = line.turn > previous.turn and iterations[index] > iterations[index - 1]
            are_final = self._is_amid_calls if ends_turn else are_final and _is_final(previous, predictions)
            is_in_order = highest_before[index - 1] < seqs[index] == lowest_after[index]
            if line.is_top and is_in_order and seqs[index] in starts and (ends_turn or are_final):
                self._cuts.append(_Cut(seqs[index], kept + index, ends_turn))
        self.lines += lines[: self._cuts[-1].rows - kept]
        self.rows += rows[: self._cuts[-1].rows - kept]


def _outermost_start(event: Event, history: History) -> int:
    """Return the sequence at which the row of an event's call, or of the outermost call around it, has appeared."""
    call = history.parent or event.call
    while call and (call.within or call.parent):
        call = call.within or call.parent
    events = call.events if call else []
    return next((own.seq for own in events if is_shown(own) and own.seq < event.seq), event.seq)


def _root_iteration(line: Line) -> int:
    return 0 if line.timeline.history.parent else line.event.record.iteration


def _concerns_only_its_call(event: Event) -> bool:
    return event.call is not None and not event.resolution and event.kind != "skipped" and TRY not in event.name


def _is_final(line: Line, predictions: Mapping[Call, Prediction]) -> bool:
    """Return whether the records of other calls leave a row of the current turn as it is."""
    call = line.call
    if call is None:
        return line.kind != "attempt"  # the next attempt's calls take over the steps of this one's
    is_replayed = call in predictions and predictions[call].fate == "from the journal"
    return call.status == "completed" and (is_replayed or bool(call.parent or call.within))
