"""Builds the timeline grid of one turn: a row for each holder, the separators between rows, and the turn's outcome."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter

from agentbook.history.calls import Event
from agentbook.history.run_history import History
from agentbook.journal.records import Claim, Commit, Pause, Record, Resolution, SagaFailed, StepRuling, Stopped
from agentbook.runs.snapshots import TERMINAL, StepSnapshot
from agentbook.views import words
from agentbook.views.run_facts import RunFacts
from agentbook.views.timeline_chips import ORDER, Order, Slot, Slots, Visit, chip_of
from agentbook.views.timeline_types import Block, Chip, Column, Fence, Mark, Outcome, Row, RowState
from agentbook.views.untrusted_text import visible
from agentbook.views.words import STATES, State, duration, plural

_QUIET = ("ran", "replayed", "recorded")
_NOTHING_REACHED = (-2, 0, 0)
_LAST_IN_ORDER = 1 << 62
_COLUMN = attrgetter("column")
_EDGE = 12  # the number of calls at each end of a long turn that its summary line names

_REPLAYED = 30_000
"""The approximate limit on replayed calls shown in a turn. Each takeover may replay all, so the newest are kept."""

_COMMITTED = {"continue": "✓ commit", "complete": "✓ commit: final answer", "abort": "✓ commit: rolled back"}
_OUTCOMES: dict[str, Outcome] = {
    "continue": "committed", "complete": "completed", "abort": "aborted", "fail": "failed"
}  # fmt: skip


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
        lanes = [lane(claim, own, history, facts) for claim, own in self._claims.items()]
        places, same = self._slots.shown(lanes[-1].cursor(facts))
        self._columns = (*self._columns[:same], *(slot.column for slot in places[same:]))
        replaying = [entry.claim for entry in lanes if _may_replay(entry)]
        in_full = set(replaying[-max(2, _REPLAYED // (len(places) + 1)) :])
        for entry in lanes:
            wrote = self._slots.reached.get(entry.claim, _NOTHING_REACHED)
            only = None if entry.claim in in_full else self._slots.written.get(entry.claim, set[Order]())
            shown = self._shown.get(entry.claim)
            self._shown[entry.claim] = _row_chips(entry, shown, places, same, wrote, only, history, facts)
        rows = tuple(
            _row(entry, above, self._shown[entry.claim].chips, self._columns, history, facts)
            for entry, above in zip(lanes, _fences(lanes, history), strict=True)
        )
        iteration, attempt = records[0].iteration, records[0].attempt
        last = _deciding(lanes)
        reached = outcome(last, superseded=attempt < attempts)
        known = facts.step
        again = attempt < attempts or (known.iteration, known.attempt) > (iteration, attempt)
        tries = [_attempt(attempt, known)] if attempts > 1 or (again and reached == "failed") else []
        return Block(
            id=f"{iteration}.{attempt}",
            iteration=iteration,
            attempt=attempt,
            title=" · ".join([f"turn {iteration + 1}", *tries]),
            headline=_failed(records) if again and reached == "failed" else headline(rows, last, reached, facts),
            line=_line(rows),
            quiet=attempts == 1 and _quiet(rows),
            outcome=reached,
            first=records[0].seq,
            last=records[-1].seq,
            columns=self._columns,
            rows=rows,
            story=story(rows),
            plain=all(_plain(row, history) for row in rows),
        )


def _may_replay(lane: Lane) -> bool:
    """Return whether a timeline row may show replayed calls. A holder that waited without suspending replays none."""
    halted = isinstance(lane.ending, Pause) and lane.ending.reason == "halt"
    return lane.decision is None and (not lane.in_place or halted or lane.state == "live")


def _failed(records: Sequence[Record]) -> str:
    undone = any(isinstance(record, SagaFailed) and record.saga is None for record in records)
    return "failed, rolled back" if undone else "failed, retried"


def _attempt(attempt: int, step: StepSnapshot) -> str:
    # A manual retry or a rollback can exceed the policy's limit.
    most = step.max_attempts if attempt <= (step.max_attempts or 0) else None
    return words.attempt(attempt, most)


def _row(
    lane: Lane,
    above: Fence | None,
    chips: tuple[Chip, ...],
    columns: Sequence[Column],
    history: History,
    facts: RunFacts,
) -> Row:
    if facts.in_cell and lane.state == "live" and waits_in_place(chips):
        chips = tuple(chip for chip in chips if chip.seq is not None)
    first = next((at for at, chip in enumerate(chips) if _executed_here(chip, lane)), len(chips))
    begins = ""
    if any(chip.state == "replayed" for chip in chips[:first]) and first < len(chips):
        chips = (*chips[:first], replace(chips[first], live=True), *chips[first + 1 :])
        begins = f" · live from {columns[chips[first].column].label}"
    return Row(
        claim=lane.claim,
        holder=lane.holder,
        state=lane.state,
        note=row_note(lane, history, facts) + begins,
        seq=lane.seq,
        chips=chips,
        mark=mark(lane, chips, facts),
        fence=above,
        write_behind=lane.taken is not None and lane.taken.write_behind,
    )


def waits_in_place(chips: Sequence[Chip]) -> bool:
    """Return whether the live holder has an open question and no recorded call in flight."""
    return {chip.state for chip in chips if chip.seq is not None} & {"waiting", "running"} == {"waiting"}


def _executed_here(chip: Chip, lane: Lane) -> bool:
    return chip.state not in ("replayed", "next", "interrupted", "recorded", "unanswered") and (
        chip.seq is None or chip.seq > lane.seq or chip.cursor
    )


def _row_chips(
    lane: Lane, shown: _ShownRow | None, places: Sequence[Slot], same: int, wrote: Order,
    only: Collection[Order] | None, history: History, facts: RunFacts,
) -> _ShownRow:  # fmt: skip
    """Build the chips (call boxes) in one holder's timeline row, reusing those that have not changed.

    Args:
        shown: the result of the previous build.
        same: the number of leading columns that have not changed since then.
        wrote: the last column in which the holder has written.
        only: the columns to consider; None for all.
    """
    cursor = lane.cursor(facts)
    reach = wrote if cursor is None else max(wrote, (cursor, 0, _LAST_IN_ORDER))
    pause = lane.ending.reason if isinstance(lane.ending, Pause) else None
    spent = isinstance(lane.ending, Pause) and lane.ending.over is not None
    live, halted, asleep = lane.state == "live", pause == "halt", spent or pause in ("sleep", "question")
    over = facts.status in TERMINAL
    made_from = (live, halted, asleep, over, lane.ending is None, cursor is None, only is None)
    start, chips = 0, list[Chip]()
    if shown is not None and shown.made_from == made_from:
        start = min(same, shown.unchanged(wrote, cursor, places))
        chips += shown.chips[: bisect_left(shown.chips, start, key=_COLUMN)]
    if only is None:
        columns = range(start, len(places))
    else:
        new = [order for order in only if order >= places[start].order] if start < len(places) else []
        columns = sorted(bisect_left(places, order, key=ORDER) for order in new)
    for column in columns:
        slot = places[column]
        here = cursor is not None and slot.position == cursor
        # A holder that committed or paused has replayed everything. The cursor counts positions, so it does not show
        # which named steps were reached.
        reached = lane.ending is not None or slot.order <= (wrote if slot.kind == "step" else reach)
        call = facts.live.call if facts.live is not None and here else None
        first = here and bool(chips) and all(chip.state != "ran" for chip in chips)
        made_of = (column, len(slot.events), slot.overtaken, reached, live, halted, asleep, over, here, call, first)
        made = slot.chips.get(lane.claim)
        if made is None or made[0] != made_of:
            own = [event for event in slot.events if event.claim == lane.claim]
            before = [event for event in slot.events if event.seq < lane.seq and event.claim != lane.claim]
            visit = Visit(
                slot=slot, column=column, history=history, own=own, before=before, reached=reached, live=live,
                halted=halted, asleep=asleep, over=over, cursor=here, call=call, first=first, in_place=lane.in_place,
                claimed=lane.records[0].at, in_cell=facts.in_cell,
            )  # fmt: skip
            made = slot.chips[lane.claim] = made_of, chip_of(visit)
        if (chip := made[1]) is not None:
            chips.append(chip)
    return _ShownRow(made_from, wrote, cursor, tuple(chips))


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
    return row.state != "dead" and (row.fence is None or row.fence.closed) and row.claim not in history.changed_code


def _quiet(rows: Sequence[Row]) -> bool:
    row = rows[0]
    return (
        len(rows) == 1
        and row.mark is not None
        and row.mark.kind == "commit"
        and all(chip.state in _QUIET for chip in row.chips)
    )


@dataclass(frozen=True, slots=True)
class Lane:
    """The records that one holder wrote in a turn under a single claim. They become one timeline row.

    Attributes:
        taken: the claim record; None for a resolution or an override.
        decision: the resolution or override, if an operator wrote it without holding the run.
        ending: the commit or pause with which the holder ended.
        lost_to: the record that fenced the holder before it ended.
    """

    claim: str
    taken: Claim | None
    holder: str
    seq: int
    records: Sequence[Record]
    decision: Resolution | StepRuling | None
    ending: Commit | Pause | None
    lost_to: Record | None
    state: RowState

    @property
    def in_place(self) -> bool:
        return self.taken is not None and self.taken.in_place

    def cursor(self, facts: RunFacts) -> int | None:
        """Return the position of the replay cursor, if this is the live holder."""
        if self.state != "live" or facts.live is None or facts.live.claim != self.claim:
            return None
        return facts.live.position


def lane(claim: str, own: Sequence[Record], history: History, facts: RunFacts) -> Lane:
    taken = history.claims.get(claim)
    first = own[0]
    decision = first if taken is None and isinstance(first, Resolution | StepRuling) else None
    # An operator's resolution does not change how the claim ended.
    newest = next((record for record in reversed(own) if not isinstance(record, Resolution)), None)
    ending = newest if isinstance(newest, Commit | Pause) else None
    released = isinstance(newest, Stopped)
    lost_to = None if ending is not None or decision is not None or released else history.fence_after(own[-1].seq)
    return Lane(
        claim=claim,
        taken=taken,
        holder=_holder(taken) if decision is None else visible(decision.by, 40),
        seq=first.seq if taken is None else taken.seq,
        records=own,
        decision=decision,
        ending=ending,
        lost_to=lost_to,
        state="done" if released else _state(decision, ending, lost_to, facts),
    )


def _holder(claim: Claim | None) -> str:
    return "unknown holder" if claim is None else visible(claim.worker, 40)


def _state(decision: Record | None, ending: Commit | Pause | None, lost_to: Record | None, facts: RunFacts) -> RowState:
    if decision is not None:
        return "operator"
    if ending is not None:
        return "paused" if isinstance(ending, Pause) else "done"
    if lost_to is not None:
        return "dead"
    if facts.status not in (None, "running", "rolling_back"):
        return "ended"
    return "dead" if facts.no_holder else "live"


def row_note(lane: Lane, history: History, facts: RunFacts) -> str:
    if lane.decision is not None:
        return f"{'resolution' if isinstance(lane.decision, Resolution) else 'override'} · record {lane.seq}"
    activity = "now" if facts.live is not None else "not responding" if facts.silent else "newest"
    condition = {"live": activity, "dead": "dead", "paused": "paused"}.get(lane.state)
    if _was_abandoned(lane):
        condition = "abandoned"
    if any(refused.claim == lane.claim for refused in facts.refused):
        condition = "stalled"
    code = ""
    if lane.claim in history.changed_code:
        code = f" · the code of {visible(facts.agent or 'the agent')} has changed"
        if notebook := facts.taken_by.get(history.claims[lane.claim].code or ""):
            code = f" · by {visible(notebook, 80)}, which has different code for `{visible(facts.agent or 'agent')}`"
    return f"claim {lane.claim[:4]} · record {lane.seq}{code}" + (f" · {condition}" if condition else "")


def mark(lane: Lane, chips: Sequence[Chip], facts: RunFacts) -> Mark | None:
    column = chips[-1].column + 1 if chips else 0
    if (ending := lane.ending) is not None:
        if isinstance(ending, Pause):
            # The other reasons already name what they wait for.
            waits = words.and_waits(ending.wait) if ending.reason == "requested" else ""
            kind, text = "paused", f"‖ {words.paused(ending, _unknown(chips))}{waits}"
        else:
            if facts.finishes and ending.wait is not None:
                ending = ending.model_copy(update={"action": "complete", "wait": None})
            kind = "failed" if ending.action == "fail" else "commit"
            text = (_COMMITTED.get(ending.action) or f"✗ {words.failure(ending)}") + words.and_waits(ending.wait)
        awaited = words.waits_for(ending.wait, times=False) or None
        return Mark(column, kind, f"{text} · record {ending.seq}", ending.seq, awaited, words.remark(ending))
    if isinstance(stopped := lane.records[-1], Stopped):
        return Mark(column, "ended", f"■ {words.stopped(stopped.by)} · record {stopped.seq}", stopped.seq)
    for refused in facts.refused:
        if refused.claim == lane.claim:
            what = f": {visible(refused.what, 60)} rejected by the fence" if refused.what else ", already fenced"
            return Mark(column, "fenced", f"⊘ woke up{what}")
    if _was_abandoned(lane):
        timeout = None if facts.saga else facts.step.timeout
        return Mark(column, "cut", f"✗ timed out after {timeout:g} s" if timeout else "✗ abandoned for a new attempt")
    if lane.state == "dead":
        # The same task was delivered again: its holder died, or returned it on shutdown.
        successor = lane.lost_to
        redelivered = lane.taken and isinstance(successor, Claim) and successor.dispatch == lane.taken.dispatch
        text = f"† {'left or died' if redelivered else 'died'} {'here' if column else 'before recording anything'}"
        return Mark(column, "gone" if redelivered else "died", text if successor else f"{text}: the run has no holder")
    return Mark(column, "ended", f"‖ ended: the run is {facts.status}") if lane.state == "ended" else None


def _was_abandoned(lane: Lane) -> bool:
    """Return whether the engine started a new attempt while the holder, which may be alive, was working."""
    return lane.lost_to is not None and lane.lost_to.attempt > lane.records[0].attempt


def _fences(lanes: Sequence[Lane], history: History) -> Iterator[Fence | None]:
    """Yield the separator above each row. Resuming a run that another process released counts as a takeover."""
    left_by: str | None = None
    for at, current in enumerate(lanes):
        above = fence(current, lanes[at - 1] if at else None, history)
        if not _only_decides(current):
            if above is not None and left_by not in (None, current.holder):
                above = replace(above, closed=False)
            left_by = current.holder if isinstance(current.ending, Pause) and current.ending.reason == "left" else None
        yield above


def _only_decides(lane: Lane) -> bool:
    decision = Resolution | StepRuling
    return all(isinstance(record, decision | Claim | Pause) for record in lane.records) and any(
        isinstance(record, decision) for record in lane.records
    )


def fence(lane: Lane, above: Lane | None, history: History) -> Fence | None:
    if (taken := lane.taken) is None or taken.seq != lane.records[0].seq:
        return None
    direct = history.claim_before(taken)
    waited = words.after_wait(history.endings.get(direct.claim), taken) if direct is not None else ""
    claimed = f"claim {lane.claim[:4]} at record {lane.seq}"
    if above is not None and above.lost_to is None:
        return Fence(True, " · ".join(filter(None, (waited, f"{claimed}: {lane.holder} continues"))), lane.seq)
    if above is None and (direct is None or direct.claim in history.endings):
        return Fence(True, waited, lane.seq) if waited else None
    claim = above.claim if above is not None else direct.claim if direct is not None else ""
    older = _holder(history.claims.get(claim))
    if older == lane.holder:
        older = f"its older claim {claim[:4]}"
    return Fence(False, f"fence · {claimed}: {older} can no longer write to this run, even if it wakes up", lane.seq)


def _deciding(lanes: Sequence[Lane]) -> Lane:
    """Return the row that determines the turn's outcome. An operator's resolution cannot replace a commit or a wait."""
    holder = next((candidate for candidate in reversed(lanes) if candidate.decision is None), lanes[-1])
    halted = isinstance(holder.ending, Pause) and holder.ending.reason == "halt"
    return lanes[-1] if halted or holder.ending is None else holder


def outcome(lane: Lane, superseded: bool) -> Outcome:
    match lane.ending:
        case Commit() as commit:
            return _OUTCOMES[commit.action]
        case _ if superseded:
            return "given up"
        case Pause() as pause:
            return "halted" if pause.reason in ("halt", "parked") else "waiting"
        case None:
            pass
    outcomes: dict[str, Outcome] = {"operator": "settled", "live": "running", "dead": "lost"}
    return outcomes.get(lane.state, "cut")


def headline(rows: Sequence[Row], last: Lane, reached: Outcome, facts: RunFacts) -> str:
    takers = [row.holder for row in rows[1:] if row.fence is not None and not row.fence.closed]
    parts: list[str] = []
    if takers:
        parts.append(words.taken_over(takers))
    if isinstance(last.ending, Pause) and reached in ("waiting", "halted"):
        error = last.ending.error  # the full error is shown at the end of the row
        parts.append(f"halted: {visible(error.type)}" if error else words.paused(last.ending, _unknown(rows[-1].chips)))
    elif facts.in_cell and reached == "running" and waits_in_place(rows[-1].chips):
        parts.append(words.WAITS_FOR_ANSWER)
    else:
        parts.append(words.TURN_OUTCOMES.get(reached) or facts.status or "over")
    return " · ".join(parts)


def _unknown(chips: Sequence[Chip]) -> list[str]:
    return [chip.name for chip in chips if chip.state == "unknown"]


def story(rows: Sequence[Row]) -> str | None:
    """Explain which calls a takeover did not repeat; None if the turn was not taken over."""
    row = rows[-1]
    if len(rows) < 2 or row.fence is None or row.fence.closed:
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
