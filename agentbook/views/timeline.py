"""The timeline of a run, built from its records and `RunFacts` without I/O, and the messages of its widget.

| from the widget | reply |
|---|---|
| ``{type: "snapshot", id}`` when a view opens | ``{type: "snapshot", id, timeline, words, fresh}`` |
| ``{type: "record", id, seq}`` when a chip is selected | ``{type: "record", id, seq, record, call}`` |
| any request that fails | ``{type: "error", id, message}`` |

Every view also receives updates, which are idempotent: ``{type: "block", block}`` replaces or adds a block, ``{type:
"head", head}`` replaces the head, and ``{type: "select", seq}`` selects a record's chip. A reply carries the id of its
request, so the other views of the same widget ignore it.

To limit the size of a message, a long turn is sent without its middle columns, as ``left_out: [from, to]``.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from operator import attrgetter

from pydantic import JsonValue
from pydantic_core import from_json
from pydantic_core import to_json as json_bytes

from agentbook.history.calls import Event
from agentbook.history.run_history import History
from agentbook.journal.records import Commit, Record
from agentbook.models.messages import FINAL_ANSWER
from agentbook.runs.snapshots import TERMINAL, StepSnapshot
from agentbook.usage import Spent, spent_by
from agentbook.views import html, text, words
from agentbook.views.run_facts import RunFacts
from agentbook.views.timeline_turns import TurnBlock, waits_in_place
from agentbook.views.timeline_types import Block, Chip, Head, Outcome, TimelineData, outer_rows, to_json
from agentbook.views.untrusted_text import sentence, visible
from agentbook.views.words import plural, spans, vocabulary

_OUTCOMES: dict[str, Outcome] = {
    "waiting": "waiting", "halted": "halted", "completed": "completed", "failed": "failed",
    "aborted": "aborted", "cancelled": "cut", "purged": "cut",
}  # fmt: skip

Message = dict[str, JsonValue]

COLUMNS = 64
"""The maximum number of columns that are sent for a turn. Columns keep their indexes."""


@dataclass(frozen=True, slots=True, repr=False)
class Timeline(TimelineData):
    """A run's journal laid out for display: one grid of holders and calls per turn, and the `history` behind it."""

    history: History = field(default_factory=History, compare=False)
    facts: RunFacts = field(default_factory=RunFacts, compare=False)

    def chips(self) -> Iterator[Chip]:
        return (chip for block in self.blocks for row in block.rows for chip in row.chips)

    def holder_numbers(self) -> dict[str, int]:
        """Map each claim to the number of the process that made it, counted from 1 in order of appearance."""
        rows = [[row for row in block.rows if row.state != "operator"] for block in self.blocks]
        pairs = (pair for some in rows for pair in zip([None, *some], some, strict=False))
        numbers: dict[str, int] = {}
        named: dict[str, int] = {}
        for before, row in sorted(pairs, key=lambda pair: pair[1].seq):
            # The successor of a dead holder is a new process even if it has the same name, as in a container.
            died = numbers.get(before.claim) if before and before.mark and before.mark.kind == "died" else None
            if named.get(row.holder) in (None, died):
                named[row.holder] = max(named.values(), default=0) + 1
            numbers[row.claim] = named[row.holder]
        return numbers

    def to_json(self) -> dict[str, JsonValue]:
        return to_json(self)

    def __str__(self) -> str:
        return text.render(self)

    def __repr__(self) -> str:
        return f"<timeline of {self.head.run}: {plural(sum(bool(block.rows) for block in self.blocks), 'turn')}>"

    def _repr_mimebundle_(self, **_: object) -> dict[str, str]:
        return {"text/html": html.render(self), "text/plain": str(self)}


Child = Callable[[str], Timeline | None]
"""Returns a sub-agent's timeline by its run id; None if that run is not known."""


def build(records: Sequence[Record], facts: RunFacts | None = None) -> Timeline:
    """Return the timeline of a whole journal."""
    return TimelineBuilder(History(records)).build(facts or RunFacts())


class TimelineBuilder:
    """Builds the timeline of a run as its journal grows, without rebuilding finished turns."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._read = 0
        self._work = _Work()
        self._turns: dict[tuple[int, int], TurnBlock] = {}
        self._attempts: dict[int, int] = {}
        self._finished: dict[tuple[int, int], Block] = {}
        self._built_for: object = None

    def build(self, facts: RunFacts) -> Timeline:
        """Return the timeline of the records so far."""
        history = self._history
        for event in history.events[self._read :]:
            self._add(event)
        self._read = len(history.events)
        if (live := facts.live) is not None:
            claim, position = history.cursor(live.claim, live.position)
            facts = replace(facts, live=replace(live, claim=claim, position=position))
        built_for = (facts.status in TERMINAL, facts.refused, facts.saga, facts.step.max_attempts, facts.step.timeout)
        if self._built_for != built_for:
            self._built_for = built_for
            self._finished.clear()
        blocks = [self._finished.get(turn) or self._block(turn, facts) for turn in sorted(self._turns)]
        if not blocks and not self._work.purged and (facts.step.unjournaled or facts.step.status == "failed"):
            blocks = [_summary(facts)]
        return Timeline(_head(history, blocks, self._work, facts), tuple(blocks), history, facts)

    def _add(self, event: Event) -> None:
        self._work.add(event, self._history.records[event.seq].at)
        if not event.hidden and event.record.kind != "purged":
            iteration, attempt = turn = event.turn
            (self._turns.get(turn) or self._turns.setdefault(turn, TurnBlock(self._history))).add(event)
            self._attempts[iteration] = max(attempt, self._attempts.get(iteration, 1))

    def _block(self, turn: tuple[int, int], facts: RunFacts) -> Block:
        block = self._turns[turn].block(facts, self._attempts[turn[0]])
        if self._history.fence_after(block.last):  # the current holder no longer affects this turn
            self._finished[turn] = block
        return block


class _Work:
    """The totals shown in the status line of a timeline.

    Attributes:
        tools: the keys of the tool calls; a call that ran again has one key.
        failed: the tools that failed since the latest follow-up.
        ms: the time for which holders worked on the run, without its waits.
        requests: the model replies that are steps, which the number of turns does not include.
    """

    def __init__(self) -> None:
        self.tools: set[str] = set()
        self.skipped: dict[str, str | None] = {}
        self.failed: list[str] = []
        self.ms = 0.0
        self.requests = 0
        self.spent = Spent()
        self.purged = False
        self._wrote: dict[str, datetime] = {}

    def add(self, event: Event, stored_at: str) -> None:
        record, call = event.record, event.call
        self.purged |= record.kind == "purged"
        if event.usage:
            self.spent += spent_by(event.usage)
        if stored_at and not event.resolution and record.kind != "step.ruling":
            at = datetime.fromisoformat(stored_at)
            if record.kind != "answer":  # a cell keeps its claim while it waits for an answer
                self.ms += max(0.0, (at - self._wrote.get(event.claim, at)).total_seconds()) * 1000
            self._wrote[event.claim] = at
        if (event.of, event.name) == ("input", "follow_up") or (isinstance(record, Commit) and not record.advancing):
            self.failed.clear()
        elif call is None or event.resolution or event.reuses:
            return
        elif event.kind == "skipped":
            self.skipped[event.name] = call.source
        elif call.kind == "model":
            self.requests += call.step is not None and event.kind == "returned"
        elif call.kind == "tool" and event.name != FINAL_ANSWER:
            self.tools.add(call.key)
            if event.kind in ("failed", "not_started") and event.error and event.error.type != "Denied":
                self.failed.append(event.name)


def delta(old: Timeline, new: Timeline) -> tuple[Block, ...]:
    known = {block.id: block for block in old.blocks}
    return tuple(block for block in new.blocks if (before := known.get(block.id)) is not block and before != block)


def _head(history: History, blocks: Sequence[Block], work: _Work, facts: RunFacts) -> Head:
    status = facts.status or ("purged" if work.purged else _status(blocks))
    events = history.events
    run = facts.run or (events[0].record.run if events else "")
    details = [words.fork(facts.fork.of, facts.fork.at)] if facts.fork else []
    turns = [block for block in blocks if block.rows]
    if turns:
        details.append(plural(len({block.iteration for block in turns}), "turn"))
    if status == "failed" and facts.step.attempt > 1:  # an attempt that never got a holder has no row of its own
        details.append(words.attempt(facts.step.attempt, facts.step.max_attempts))
    details += [plural(work.requests, "model call")] if work.requests else []
    details += [plural(len(work.tools), "tool")] if work.tools else []
    label = words.status(status, facts.step.wait)
    if facts.in_cell and turns and turns[-1].outcome == "running" and waits_in_place(turns[-1].rows[-1].chips):
        label = words.NEEDS_ANSWER
    details += [words.duration(work.ms)] if work.ms and (status != "running" or label == words.NEEDS_ANSWER) else []
    journaled = events or not facts.step.unjournaled
    journal = plural(len(history.records), "record") if journaled else "not journaled"
    details += [f"check ✗ {plural(facts.violations, 'violation')}"] if facts.violations else []
    agent = facts.agent
    if facts.in_cell and history.agents:
        agent = ", ".join(dict.fromkeys(name for _, name in history.agents))
    check = None
    if label in (words.FINISHED, words.YOUR_TURN):
        names = words.counted(visible(name, 60) for name in work.failed)
        failed = names and f"{plural(len(work.failed), 'tool')} failed: {names}"
        check = words.joined(words.calls_to_check(history.unknown_calls()), failed) or None
    elif status == "cancelled" or (facts.in_cell and status == "waiting"):
        check = words.calls_to_check(history.unknown_calls())
    check = words.joined(check, words.skipped_steps(work.skipped)) or None
    left = status == "running" and bool(turns) and (turns[-1].outcome == "lost" or facts.silent)
    since = None
    if status == "running" and turns and not left and label != words.NEEDS_ANSWER:
        since = min((chip.since for chip in _running(turns[-1]) if chip.since), default=events[-1].at) or None
    return Head(
        run=visible(run, 600),
        agent=None if agent is None else visible(agent),
        status=status,
        headline=_headline(status, label, turns, facts),
        detail=" · ".join(details),
        check=check,
        tone="bad" if facts.violations else "you" if left or check else words.TONES.get(label, "quiet"),
        since=since,
        journal=f"{journal} · journal checked ✓" if facts.violations == 0 else journal,
        spent=words.spent(f"{work.spent.tokens:,.0f}" * bool(work.spent.tokens), work.spent.cost) or None,
        title=facts.title and visible(facts.title, 600),
    )


def _running(block: Block) -> list[Chip]:
    return [chip for chip in block.rows[-1].chips if chip.state == "running" and chip.name != words.NEXT_CALL]


def _status(blocks: Sequence[Block]) -> str:
    reached = blocks[-1].outcome if blocks else "lost"
    return reached if reached in ("waiting", "halted", "failed", "completed", "aborted") else "running"


def _headline(status: str, known: str, blocks: Sequence[Block], facts: RunFacts) -> str:
    if known in (words.NEEDS_ANSWER, words.YOUR_TURN, words.FINISHED):
        wait = facts.step.wait
        return f"{known} · until {words.instant(wait.until)}" if wait and wait.questions and wait.until else known
    if status == "waiting" and (waits := words.waiting(facts.step, in_cell=facts.in_cell)):
        return f"{known} · {waits}"
    halted_by_engine = status == "halted" and (not blocks or blocks[-1].outcome not in ("halted", "settled"))
    if facts.cause and (halted_by_engine or status in ("failed", "cancelled", "aborted")):
        return f"{known} · {sentence(facts.cause, 200)}"
    if not blocks:
        return known
    block = blocks[-1]
    row = block.rows[-1]
    if facts.live is not None and row.state == "live" and row.claim == facts.live.claim:
        doing = f"{known} {words.counted(chip.name for chip in _running(block))}".rstrip()
        return doing if block.plain else f"{doing} · {_replay(block, facts.live.position)}"
    if block.outcome == "lost":
        return f"interrupted · {words.NO_HOLDER}"
    if facts.silent and row.state == "live":
        return f"{known} · {row.holder} is not responding"
    if block.outcome == status and row.mark is not None and row.mark.kind == "paused":
        _, halted, why = block.headline.partition("halted: ")
        return f"{known} · {why if halted else block.headline.rpartition(' · ')[2]}"
    return known


def _replay(block: Block, cursor: int) -> str:
    chips = block.rows[-1].chips
    if any(chip.state == "next" for chip in chips):
        return f"replaying, now at position {cursor}"
    positions = [block.columns[chip.column].position for chip in chips if chip.state in ("replayed", "interrupted")]
    replayed = spans(position for position in positions if position is not None)
    return f"replayed {replayed}, now live at position {cursor}" if replayed else f"live at position {cursor}"


def _summary(facts: RunFacts) -> Block:
    step, line = facts.step, _status_line(facts)
    return Block(
        id="summary",
        iteration=-1,
        attempt=1,
        title=plural(step.turns, "turn"),
        headline=line if not step.turns else " · ".join(_unjournaled(step)),
        line=line,
        quiet=False,
        outcome=_OUTCOMES.get(step.status, "running"),
        first=0,
        last=0,
        columns=(),
        rows=(),
    )


def _status_line(facts: RunFacts) -> str:
    step = facts.step
    parts = [f"{words.status(step.status)} {words.waiting(step)}".rstrip()]
    if step.turns:
        parts.append(plural(step.turns, "turn"))
    if step.attempt > 1 and step.status in ("failed", "running"):
        parts.append(words.attempt(step.attempt, step.max_attempts))
    if step.status == "failed" and facts.cause:
        parts.append(f"✗ {sentence(facts.cause, 90)}")
    elif step.failure is not None:
        parts.append(f"✗ {words.in_short(step.failure)}")
    return " · ".join([*parts, *_unjournaled(step)])


def _unjournaled(step: StepSnapshot) -> list[str]:
    if not step.unjournaled:
        return []
    state = [] if step.state is None else [f"state {len(json_bytes(step.state)):,} bytes"]
    return ["not journaled: a crash repeats the whole turn", *state]


def snapshot(timeline: Timeline, request: str, fresh: int | None = None) -> Message:
    """Return the initial state for a timeline widget. Takeovers at sequence `fresh` or later are animated."""
    data: Message = {**replace(timeline, blocks=()).to_json(), "blocks": [_sent(block) for block in timeline.blocks]}
    reply: Message = {"type": "snapshot", "id": request, "timeline": data, "words": vocabulary()}
    return reply if fresh is None else {**reply, "fresh": fresh}


def changes(old: Timeline, new: Timeline) -> list[Message]:
    """Return the update messages that turn `old` into `new`."""
    messages: list[Message] = [{"type": "block", "block": _sent(block)} for block in delta(old, new)]
    if old.head != new.head:
        messages.append({"type": "head", "head": to_json(new.head)})
    return messages


def _sent(block: Block) -> JsonValue:
    if len(block.rows) > COLUMNS:
        block = replace(block, rows=outer_rows(block, COLUMNS // 2 + 1))  # a question is answered in the next row
    start, end = COLUMNS // 2, len(block.columns) - COLUMNS // 2
    if end <= start:
        return to_json(block)
    rows = [replace(row, chips=_outside(row.chips, start, end)) for row in block.rows]
    short = replace(block, columns=block.columns[:start] + block.columns[end:], rows=tuple(rows))
    return {**to_json(short), "left_out": [start, end]}


def _outside(chips: tuple[Chip, ...], start: int, end: int) -> tuple[Chip, ...]:
    column = attrgetter("column")
    return chips[: bisect_left(chips, start, key=column)] + chips[bisect_left(chips, end, key=column) :]


def record(stored: Record, request: str, call: Sequence[tuple[str, str]] = ()) -> Message:
    """Return the details of a record selected in the timeline: the record, and its call as (label, text) pairs."""
    parts: JsonValue = [[*part] for part in call]
    return {"type": "record", "id": request, "seq": stored.seq, "record": from_json(stored.encode()), "call": parts}


def error(request: str, message: str) -> Message:
    return {"type": "error", "id": request, "message": message}
