"""The data of a timeline: a block for each turn, a row for each holder, and a chip (a box) for each call.

A block is one attempt of a turn. Its columns are positions and its rows are holders, so a replayed call appears
directly below the original. All types are immutable values that `to_json` serializes for a widget.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, fields, is_dataclass, replace
from functools import cache
from itertools import compress, count
from operator import is_not
from typing import Any, Literal

from agentbook.journal.records import Replay
from agentbook.views.words import State, Tone

ChipKind = Literal["model", "tool", "agent", "input", "step", "wait", "timer", "question", "saga"]
RowState = Literal["live", "dead", "paused", "done", "ended", "operator"]
MarkKind = Literal["commit", "failed", "paused", "died", "gone", "cut", "fenced", "ended"]
Outcome = Literal[
    "running", "lost", "waiting", "halted", "settled", "committed", "completed", "aborted", "failed",
    "given up", "cut",
]  # fmt: skip
"""The state of a turn. `lost`: it has no holder. `settled`: its halt was resolved, and it waits for a holder."""


@dataclass(frozen=True, slots=True)
class Column:
    """A column of a turn's timeline grid. `position` is None for an entry with a name instead, such as a named step."""

    label: str
    position: int | None


@dataclass(frozen=True, slots=True)
class Chip:
    """A box in the timeline: a call, input, step or wait, as one holder executed or replayed it.

    Attributes:
        column: the index of the chip's column in its block.
        name: the call's name, free of control characters but not escaped for HTML.
        note: the state in words, with details.
        seq: the record that the chip shows; None if nothing is recorded.
        began: the call's intent, if that is a different record.
        child: the id of a sub-agent's run.
        cursor: whether the live holder is at this call.
        live: whether this is the first call that the holder executed after its replay.
        call: a tool's name and arguments, abbreviated.
        where: the line of user code that raised the error.
        since: when a running call started (RFC 3339).
        command: the shell command that answers an open question.
    """

    column: int
    kind: ChipKind
    name: str
    declared: Replay | None
    state: State
    note: str
    seq: int | None
    began: int | None = None
    ms: float | None = None
    key: str | None = None
    child: str | None = None
    cursor: bool = False
    live: bool = False
    call: str | None = None
    result: str | None = None
    where: str | None = None
    since: str | None = None
    command: str | None = None


@dataclass(frozen=True, slots=True)
class Mark:
    """The marker at the end of a timeline row, which shows how the holder's work on the turn ended.

    Attributes:
        column: the column after the row's last chip.
        seq: the record that ended the row, if any.
        waits: what the run waits for next, without times.
        remark: the text that a plain block shows instead; None if the block's headline is enough.
    """

    column: int
    kind: MarkKind
    text: str
    seq: int | None = None
    waits: str | None = None
    remark: str | None = None


@dataclass(frozen=True, slots=True)
class Fence:
    """The separator between two timeline rows, where the run passed from one holder to the next.

    Attributes:
        closed: whether the previous holder stopped voluntarily, for example to sleep. False for a takeover, which
            includes another process resuming a run that a cell left unfinished.
        seq: the claim or resolution that fenced the previous holder.
    """

    closed: bool
    text: str
    seq: int


@dataclass(frozen=True, slots=True)
class Row:
    """A timeline row: the work of one holder in a turn, or an operator's resolution or override.

    Attributes:
        holder: the holder's name, for example ``kernel 4188``.
        seq: the record with which the holder took over.
        fence: the separator above the row.
        write_behind: whether safe steps may have returned values that the holder did not store.
    """

    claim: str
    holder: str
    state: RowState
    note: str
    seq: int
    chips: tuple[Chip, ...]
    mark: Mark | None
    fence: Fence | None
    write_behind: bool = False

    @property
    def takeover(self) -> Fence | None:
        """The separator above the row, unless the previous holder stopped voluntarily."""
        return self.fence if self.fence and not self.fence.closed else None

    @property
    def executed(self) -> list[Chip]:
        return [chip for chip in self.chips if own(chip, self)]


@dataclass(frozen=True, slots=True)
class Block:
    """The timeline grid for one attempt of a turn. A block without rows summarizes a run that has no journal.

    Attributes:
        id: ``{iteration}.{attempt}``. An updated block replaces the one with the same id.
        story: after a takeover, which calls were not repeated and why.
        line: a one-line summary.
        quiet: whether the turn had one holder and no incident, so that it can be collapsed to `line`.
        plain: whether there was no takeover or code change, so that the turn can be shown as a simple list of calls.
    """

    id: str
    iteration: int
    attempt: int
    title: str
    headline: str
    line: str
    quiet: bool
    outcome: Outcome
    first: int
    last: int
    columns: tuple[Column, ...]
    rows: tuple[Row, ...]
    story: str | None = None
    plain: bool = True


def signs(blocks: Iterable[Block]) -> set[str]:
    """Return the legend keys that the blocks use: states, kinds of calls, and kinds of marks."""
    rows = [row for block in blocks for row in block.rows]
    shown = {sign for row in rows for chip in row.chips for sign in (chip.state, chip.kind)}
    return shown | {row.mark.kind for row in rows if row.mark is not None}


def outer_rows(block: Block, edge: int) -> tuple[Row, ...]:
    """Return the first and last `edge` rows of a turn, with the number of omitted rows in the separator."""
    hidden = len(block.rows) - 2 * edge
    if hidden < 2:
        return block.rows
    after, *rest = block.rows[-edge:]
    fence = after.fence or Fence(True, "", after.seq)
    fence = replace(fence, text=f"… resumed {hidden:,} more times … {fence.text}")
    return (*block.rows[:edge], replace(after, fence=fence), *rest)


def own(chip: Chip, row: Row) -> bool:
    """Return whether the holder of `row` executed the call that `chip` shows, as opposed to replaying it."""
    return chip.seq is None or chip.seq > row.seq or chip.state == "running"


def kept(old: Sequence[object], new: Sequence[object]) -> int:
    """Return the length of the common prefix of two sequences, compared by identity."""
    return next(compress(count(), map(is_not, old, new)), min(len(old), len(new)))


@cache
def _fields(kind: type) -> tuple[str, ...]:
    return tuple(field.name for field in fields(kind) if field.compare) if is_dataclass(kind) else ()


def to_json(value: Any) -> Any:
    """Serialize view data as JSON, omitting fields that are None or False."""
    if names := _fields(value.__class__):
        return {
            name: to_json(member)
            for name in names
            if (member := getattr(value, name)) is not None and member is not False
        }
    if isinstance(value, tuple):
        return [to_json(item) for item in value]  # pyright: ignore[reportUnknownVariableType]
    return value


@dataclass(frozen=True, slots=True)
class Head:
    """The status line of a run.

    Attributes:
        headline: the status in words, with what is running or awaited.
        detail: the totals: ``3 turns · 2 tools · 11 ms``.
        check: a warning about calls that failed or whose outcome is unknown, once the run has answered.
        since: when the current activity started (RFC 3339); None unless the run is running.
        journal: the number of records, and whether they were checked.
        spent: the tokens and cost of the run's own model requests, if any were reported.
    """

    run: str
    agent: str | None
    status: str
    headline: str
    detail: str
    check: str | None = None
    tone: Tone = "quiet"
    since: str | None = None
    journal: str = ""
    spent: str | None = None
    title: str = ""


@dataclass(frozen=True, slots=True)
class TimelineData:
    """The fields of a `Timeline`, without its display methods."""

    head: Head
    blocks: tuple[Block, ...]
