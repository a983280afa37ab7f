"""Builds the timeline grid of one turn: a row for each holder, the separators between rows, and the turn's outcome."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter

from agentbook.history.calls import Event
from agentbook.history.run_history import History
from agentbook.journal.records import Record, SagaFailed
from agentbook.views import words
from agentbook.views.run_facts import RunFacts
from agentbook.views.timeline_chips import ORDER, Order, Slot, Slots, Visit, chip_of
from agentbook.views.timeline_lanes import Lane, paused
from agentbook.views.timeline_types import Block, Chip, Column, Fence, Outcome, Row
from agentbook.views.untrusted_text import visible
from agentbook.views.words import STATES, State, duration, plural

_QUIET = ("ran", "replayed", "recorded")
_NOTHING_REACHED = (-2, 0, 0)
_LAST_IN_ORDER = 1 << 62
_COLUMN = attrgetter("column")
_EDGE = 12  # the number of calls at each end of a long turn that its summary line names

_REPLAYED = 30_000
"""The approximate limit on replayed calls shown in a turn. Each takeover may replay all, so the newest are kept."""


@dataclass(frozen=True, slots=True)
class _ShownRow:
    """A timeline row as it was last built, cached so that its unchanged chips (call boxes) can be reused.

    Attributes:
        made_from: everything besides the records that the chips depend on.
        wrote: the last column in which the holder had written.
    """

    made_from: object
    wrote: Order
    cursor: int | None
    chips: tuple[Chip, ...]

    def unchanged(self, wrote: Order, cursor: int | None, places: Sequence[Slot]) -> int:
        """Return how many leading columns of the row can be reused, given the holder's latest write and cursor."""
        if (self.wrote, self.cursor) == (wrote, cursor):
            return len(places)
        at = [(position, 1, 0) for position in (self.cursor, cursor) if position is not None]
        return bisect_left(places, min(self.wrote, wrote, *at), key=ORDER)


class TurnBlock:
    """Builds the timeline grid for one attempt of a turn, updating only the calls that changed."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._records: list[Record] = []
        self._claims: dict[str, list[Record]] = {}
        self._slots = Slots()
        self._columns: tuple[Column, ...] = ()
        self._shown: dict[str, _ShownRow] = {}

    def add(self, event: Event) -> None:
        self._records.append(event.record)
        self._claims.setdefault(event.claim, []).append(event.record)
        self._slots.add(event)

    def block(self, facts: RunFacts, attempts: int) -> Block:
        """Return the timeline grid of this attempt. `attempts` is the turn's total number of attempts."""
        records, history = self._records, self._history
        lanes = [Lane(claim, own, history, facts) for claim, own in self._claims.items()]
        places, same = self._slots.shown(lanes[-1].cursor)
        self._columns = (*self._columns[:same], *(slot.column for slot in places[same:]))
        replaying = [lane for lane in lanes if lane.may_replay]
        in_full = set(replaying[-max(2, _REPLAYED // (len(places) + 1)) :])
        rows = tuple(
            self._row(lane, self._chips(lane, places, same, in_full=lane in in_full), above)
            for lane, above in zip(lanes, _fences(lanes), strict=True)
        )
        iteration, attempt = records[0].iteration, records[0].attempt
        last = _deciding(lanes)
        reached = last.outcome(superseded=attempt < attempts)
        known = facts.step
        again = attempt < attempts or (known.iteration, known.attempt) > (iteration, attempt)
        # A manual retry or a rollback can exceed the policy's limit.
        most = known.max_attempts if attempt <= (known.max_attempts or 0) else None
        tries = words.attempt(attempt, most) if attempts > 1 or (again and reached == "failed") else ""
        return Block(
            id=f"{iteration}.{attempt}",
            iteration=iteration,
            attempt=attempt,
            title=words.joined(f"turn {iteration + 1}", tries),
            headline=_failed(records) if again and reached == "failed" else _headline(rows, last, reached),
            line=_line(rows),
            quiet=attempts == 1 and len(rows) == 1 and _quiet(rows[0]),
            outcome=reached,
            first=records[0].seq,
            last=records[-1].seq,
            columns=self._columns,
            rows=rows,
            story=_story(rows),
            plain=all(_plain(row, history) for row in rows),
        )

    def _chips(self, lane: Lane, places: Sequence[Slot], same: int, *, in_full: bool) -> tuple[Chip, ...]:
        """Build the chips in one holder's row, reusing those that have not changed.

        Args:
            same: the number of leading columns that have not changed since the previous build.
            in_full: False to show only the columns in which the holder has written.
        """
        cursor, wrote = lane.cursor, self._slots.reached.get(lane.claim, _NOTHING_REACHED)
        reach = wrote if cursor is None else max(wrote, (cursor, 0, _LAST_IN_ORDER))
        condition = (lane.live, lane.halted, lane.asleep, lane.over)
        made_from = (condition, lane.ending is None, cursor is None, in_full)
        start, chips = 0, list[Chip]()
        if (shown := self._shown.get(lane.claim)) is not None and shown.made_from == made_from:
            start = min(same, shown.unchanged(wrote, cursor, places))
            chips += shown.chips[: bisect_left(shown.chips, start, key=_COLUMN)]
        columns = range(start, len(places))
        if columns and not in_full:
            new = (order for order in self._slots.written.get(lane.claim, ()) if order >= places[start].order)
            columns = sorted(bisect_left(places, order, key=ORDER) for order in new)
        for column in columns:
            slot = places[column]
            here = cursor is not None and slot.position == cursor
            # A holder that committed or paused has replayed everything. The cursor counts positions, so it does not
            # show which named steps were reached.
            reached = lane.ending is not None or slot.order <= (wrote if slot.kind == "step" else reach)
            call = lane.facts.live.call if lane.facts.live is not None and here else None
            first = here and bool(chips) and all(chip.state != "ran" for chip in chips)
            made_of = (column, len(slot.events), slot.overtaken, reached, condition, here, call, first)
            made = slot.chips.get(lane.claim)
            if made is None or made[0] != made_of:
                visit = Visit(lane, slot, column, reached=reached, cursor=here, call=call, first=first)
                made = slot.chips[lane.claim] = made_of, chip_of(visit)
            if (chip := made[1]) is not None:
                chips.append(chip)
        shown = self._shown[lane.claim] = _ShownRow(made_from, wrote, cursor, tuple(chips))
        return shown.chips

    def _row(self, lane: Lane, chips: tuple[Chip, ...], above: Fence | None) -> Row:
        if lane.facts.in_cell and lane.live and waits_in_place(chips):
            chips = tuple(chip for chip in chips if chip.seq is not None)
        first = next((at for at, chip in enumerate(chips) if _executed_here(chip, lane)), len(chips))
        note = lane.note()
        if any(chip.state == "replayed" for chip in chips[:first]) and first < len(chips):
            chips = (*chips[:first], replace(chips[first], live=True), *chips[first + 1 :])
            note += f" · live from {self._columns[chips[first].column].label}"
        write_behind = lane.taken is not None and lane.taken.write_behind
        return Row(lane.claim, lane.holder, lane.state, note, lane.seq, chips, lane.mark(chips), above, write_behind)


def _failed(records: Sequence[Record]) -> str:
    undone = any(isinstance(record, SagaFailed) and record.saga is None for record in records)
    return "failed, rolled back" if undone else "failed, retried"


def waits_in_place(chips: Sequence[Chip]) -> bool:
    """Return whether the live holder has an open question and no recorded call in flight."""
    return {chip.state for chip in chips if chip.seq is not None} & {"waiting", "running"} == {"waiting"}


def _executed_here(chip: Chip, lane: Lane) -> bool:
    return chip.state not in ("replayed", "next", "interrupted", "recorded", "unanswered") and (
        chip.seq is None or chip.seq > lane.seq or chip.cursor
    )


def _line(rows: Sequence[Row]) -> str:
    woken, row = rows[0].fence, rows[-1]
    if len(rows) > 1 and row.fence is not None and row.fence.closed:
        # After a wait, the last row may contain only the later calls.
        newest = {chip.column: chip for other in rows for chip in other.chips}
        row = replace(row, chips=tuple(sorted(newest.values(), key=_COLUMN)))
    pieces = [woken.text] if woken is not None and woken.closed else []
    start, left_out = _EDGE - len(pieces), len(pieces) + len(row.chips) - 2 * _EDGE
    if left_out > 0:
        pieces += map(_piece, row.chips[:start])
        pieces.append(f"… {plural(left_out, 'more call')} …")
        pieces += map(_piece, row.chips[-_EDGE:])
    else:
        pieces += map(_piece, row.chips)
    if row.mark is not None and row.mark.remark is not None:
        pieces.append(row.mark.remark)
    return " → ".join(pieces)


def _piece(chip: Chip) -> str:
    if chip.state not in _QUIET:
        return f"{STATES[chip.state].sign} {chip.name}"
    return (chip.call or chip.name) + (f" {duration(chip.ms)}" if chip.ms is not None else "")


def _plain(row: Row, history: History) -> bool:
    return row.state != "dead" and not row.takeover and row.claim not in history.changed_code


def _quiet(row: Row) -> bool:
    return row.mark is not None and row.mark.kind == "commit" and all(chip.state in _QUIET for chip in row.chips)


def _fences(lanes: Sequence[Lane]) -> Iterator[Fence | None]:
    """Yield the separator above each row. Resuming a run that another process released counts as a takeover."""
    left_by: str | None = None
    for at, current in enumerate(lanes):
        above = current.fence(lanes[at - 1] if at else None)
        if not current.only_decides:
            if above is not None and left_by not in (None, current.holder):
                above = replace(above, closed=False)
            left_by = current.holder if current.pause and current.pause.reason == "left" else None
        yield above


def _deciding(lanes: Sequence[Lane]) -> Lane:
    """Return the row that determines the turn's outcome. An operator's resolution cannot replace a commit or a wait."""
    holder = next((candidate for candidate in reversed(lanes) if candidate.decision is None), lanes[-1])
    return lanes[-1] if holder.halted or holder.ending is None else holder


def _headline(rows: Sequence[Row], last: Lane, reached: Outcome) -> str:
    if last.pause is not None and reached in ("waiting", "halted"):
        error = last.pause.error  # the full error is shown at the end of the row
        state = f"halted: {visible(error.type)}" if error else paused(last.pause, rows[-1].chips)
    elif last.facts.in_cell and reached == "running" and waits_in_place(rows[-1].chips):
        state = words.WAITS_FOR_ANSWER
    else:
        state = words.TURN_OUTCOMES.get(reached) or last.facts.status or "over"
    takers = [row.holder for row in rows[1:] if row.takeover]
    return f"{words.taken_over(takers)} · {state}" if takers else state


def _story(rows: Sequence[Row]) -> str | None:
    """Explain which calls a takeover did not repeat; None if the turn was not taken over."""
    row = rows[-1]
    if len(rows) < 2 or not row.takeover:
        return None
    # An input is replayed with the call that read it, so it is never repeated by itself.
    chips = [chip for chip in row.chips if chip.kind != "input"]
    unsafe = [chip for chip in chips if chip.declared == "unsafe"]
    skipped = {
        "already in the journal": _named(chips, "replayed"),
        "outcome resolved": _named(unsafe, "recorded"),
        "unsafe to repeat, outcome unknown: check whether it went through": _named(chips, "interrupted"),
    }
    repeated = {
        "safe to repeat": _named([chip for chip in chips if chip.declared != "unsafe"], "reran"),
        "had not happened": _named(unsafe, "reran"),
    }
    sentences = [
        f"{title}: {'; '.join(f'{calls} ({why})' for why, calls in groups.items() if calls)}."
        for title, groups in (("Not repeated", skipped), ("Ran again", repeated))
        if any(groups.values())
    ]
    return " ".join(sentences) or None


def _named(chips: Sequence[Chip], state: State) -> str:
    return words.counted(
        "the model call" if chip.kind == "model" else chip.name for chip in chips if chip.state == state
    )
