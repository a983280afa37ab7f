"""What the card of a batch shows: its rows, their scores, and its progress. `book/batches/` fills them in."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from pydantic_core import to_jsonable_python

from agentbook.base import codec
from agentbook.base.edited_parts import TryReason
from agentbook.base.effect_markers import Effects
from agentbook.base.errors import ValueNotJournalable
from agentbook.base.usage import NO_USAGE, Usage
from agentbook.durable.calls.rereads import AnswerDoubt
from agentbook.durable.runs.pending_items import Waiting
from agentbook.durable.runs.snapshots import Try

_FAILURES_TO_STOP = 5


class Score(NamedTuple):
    """An evaluator's result for one case: an assertion, a number or a label. `value` is None if it has raised."""

    name: str
    value: bool | float | str | None
    reason: str | None


class Saved(NamedTuple):
    usage: Usage = NO_USAGE
    seconds: float = 0


class AsPassed(NamedTuple):
    """A row before its empty cells became None. Earlier versions have started its run with this id and input."""

    run: str = ""
    input: object = None


@dataclass(slots=True)
class BatchRow:
    """One run of a batch. It has the columns that `Book.map` documents; `status` is None until it is known.

    Attributes:
        is_new: False if an earlier call has started the row, or the try of it that this call shows.
        earlier: The row's runs before `run`, oldest first.
        outdated: Why the row needs its next try, until that has started.
        number: The number of the batch's try in which `run` started.
        as_try: What the snapshot of `run` says about its try.
        before: The row with which this one is compared. Set it with `compare_with`.
        tools: The number of calls of each tool or step. It is read only in a notebook, like `reused`.
        reused: The number of calls that came from earlier tries.
        effects: Its real effects, for the marker of a saved card. They too are read only in a notebook.
        other_book: Its call that asks about another book's effects, if it waits for one.
        saved: For a case, what its reused calls took when they were made.
        held_tool: For a case, the tool whose call has ended it, because that needed an approval.
        case: The name of an evaluation's case, whose expected output is `expected`.
        label: The row's label in the table of inputs, or the name of its case.
    """

    run: str
    input: object
    repetition: int
    status: str | None = None
    output: object = None
    error: str | None = None
    usage: Usage = NO_USAGE
    seconds: float | None = None
    changed: str | None = None
    is_new: bool = True
    earlier: Sequence[str] = ()
    outdated: Sequence[TryReason] = ()
    is_started: bool = False
    tools: Mapping[str, int] = field(default_factory=dict[str, int])
    effects: Effects | None = None
    other_book: Waiting | None = None
    held_tool: str | None = None
    case: str | None = None
    expected: object = None
    scores: Sequence[Score] = ()
    number: int = 1
    as_try: Try | None = None
    reused: int = 0
    saved: Saved = field(default_factory=Saved)
    before: BatchRow | None = None
    has_other_result: bool = False
    as_passed: AsPassed = field(default_factory=AsPassed)
    label: object = None
    is_empty: bool = False

    @property
    def tokens(self) -> int | None:
        return self.usage.whole_tokens

    @property
    def cost(self) -> float | None:
        return self.usage.cost

    def compare_with(self, before: BatchRow) -> None:
        """Set `before`, once both rows have their results."""
        errors = [(row.error or "").replace(row.run, "") for row in (self, before)]
        is_same = self.status == before.status and errors[0] == errors[1] and _is_same(self.output, before.output)
        self.has_other_result = not is_same
        self.before = before

    @property
    def other_scores(self) -> dict[str, bool | float | str | None]:
        """The earlier value of each score that differs. A score that only one of the rows has does not count."""
        if self.before is None or not self.before.scores:
            return {}
        earlier = {score.name: score.value for score in self.before.scores}
        return {name: earlier[name] for name, value, _ in self.scores if earlier.get(name, value) != value}

    @property
    def differs(self) -> bool:
        return self.has_other_result or bool(self.other_scores)


def _is_same(left: object, right: object) -> bool:
    if type(left) is str and type(right) is str:
        return left == right
    return digest_of(left) == digest_of(right)


def digest_of(value: object) -> str:
    """Return a digest that is equal in every process, unless the value has no serialized form and no stable `repr`."""
    try:
        return codec.digest(codec.encode(value))
    except ValueNotJournalable:
        return codec.digest(to_jsonable_python(value, fallback=repr))


class BatchTally:
    """The progress of a batch. The service loop writes it, and a progress display reads it.

    Attributes:
        counts: The rows that have a result: ``earlier`` (completed before this call), or else by status.
        causes: The number of rows for each status and error, except completed ones, with one such run.
        notes: What an evaluation reports about its cases as a whole.
        reuse: Sentences about the recorded results that this call has used without a check.
        doubts: By run id, why a finished row's answer is in doubt. The call has then raised, and has started nothing.
        unchecked: The number of finished rows that the check in progress has yet to compare.
        fatal_row: The first row that has met a tool without its wrapper. Each further row could have a real effect.
        is_over: Whether the call has returned or raised.
        executed: The number of rows that this call has started or resumed, and that have a result.
        judged: The number of rows that an evaluation has scored.
    """

    def __init__(self) -> None:
        self.counts = Counter[str]()
        self.causes: dict[tuple[str, str], tuple[int, str]] = {}
        self.notes: list[str] = []
        self.reuse: list[str] = []
        self.doubts: dict[str, Sequence[AnswerDoubt]] = {}
        self.unchecked = 0
        self.started = time.monotonic()
        self.is_over = False
        self.executed = 0
        self.judged = 0
        self.usage = NO_USAGE
        self.fatal_row: BatchRow | None = None
        self._error_types = Counter[str | None]()  # of the new rows; None for those that have not failed

    def uncounted(self) -> BatchTally:
        """Return a tally that says the same about the call, but has counted no row."""
        tally = BatchTally()
        tally.notes, tally.reuse, tally.doubts = self.notes, self.reuse, self.doubts
        tally.judged, tally.is_over = self.judged, self.is_over
        return tally

    @property
    def is_failing(self) -> bool:
        """True after a `fatal_row`, or if enough new rows have a result, and all have failed with one type of error."""
        if self.fatal_row is not None:
            return True
        types = self._error_types
        return len(types) == 1 and None not in types and types.total() >= _FAILURES_TO_STOP

    @property
    def all_doubts(self) -> list[AnswerDoubt]:
        return [doubt for doubts in list(self.doubts.values()) for doubt in doubts]

    def count(self, row: BatchRow, *, earlier: bool) -> None:
        """Add a row's result to the progress. `earlier` means that the row had ended before this call."""
        assert row.status is not None
        self.usage += row.usage
        if not earlier:
            self.executed += 1
            error_type = _error_type(row)
            if error_type == "UnwrappedTool" and self.fatal_row is None:
                self.fatal_row = row
            if row.is_new:
                self._error_types[error_type] += 1
        if earlier and row.status == "completed":
            self.counts["earlier"] += 1
        else:
            self.counts[row.status] += 1
        if row.status != "completed" and row.other_book is None:  # the batch asks that once, for all rows
            first_line = (row.error or "").partition("\n")[0]
            cause = (row.status, first_line.replace(row.run, "…"))
            number, example = self.causes.get(cause, (0, row.run))
            self.causes[cause] = number + 1, example


class Results:
    """What a card shows: the rows of a batch in one of its tries, or those of two batches that are compared.

    Attributes:
        about: The agent's name, or what the rows are compared with.
        number: The number of the batch's try: 1, and one more for each edit that has made rows run again.
        limit: The number of rows in flight.
    """

    limit = 1

    def __init__(self, name: str, about: str, rows: list[BatchRow], *, is_evaluation: bool, number: int = 1) -> None:
        self.name = name
        self.about = about
        self.rows = rows
        self.is_evaluation = is_evaluation
        self.number = number
        self.tally = BatchTally()

    @property
    def other_book(self) -> Waiting | None:
        """A call that stands for all those that ask about another book's effects."""
        return next((row.other_book for row in self.rows if row.other_book), None)

    def finish(self) -> None:
        """Count rows that all have their results."""
        for row in self.rows:
            self.tally.count(row, earlier=True)
        self.tally.is_over = True


def question_of_batch(call: Waiting) -> str:
    """Word the question about another book's effects once for all rows, with the code that answers it."""
    answer = next(answer for answer in call.answers if answer.name == "allow_effects")
    return f"{call.other_book} So the rows wait before their effects. To run them here too: {answer.code}"


def _error_type(row: BatchRow) -> str | None:
    if row.status not in ("halted", "failed", "aborted"):
        return None
    first_line = (row.error or "").replace(row.run, "").partition("\n")[0]
    return first_line.partition(":")[0]
