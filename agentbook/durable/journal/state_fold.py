"""`StateFold`: a run's variables and files, as its records leave them (internals/state.md). This module is pure.

The first claim lists the initial values. **Only the record of a call's outcome changes them.** A new attempt
starts again from the state before its turn, except for the changes of steps, which no attempt repeats.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from agentbook.base import codec
from agentbook.base.state.values import Changes, StoredValue, Values
from agentbook.durable.journal.records import Claim, Commit, Record, StepValue, ToolResult


class StateFold(NamedTuple):
    """The state of a journal up to one record. It is immutable, so a view can keep one for each record.

    Attributes:
        settled: the values from which another attempt of the current turn would start.
        attempt: the attempt that has made the changes from `settled` to `values`.
        results: the changes of the current turn's tool calls, by the sequence of the result, which may be reused.
    """

    initial: Values
    values: Values
    settled: Values
    attempt: int
    results: dict[int, Changes]

    def after(self, record: Record) -> StateFold:
        """Return the fold with the journal's next record, which is this fold if the record has no effect on it."""
        if type(record) is StepValue and record.changed:
            changed = record.changed
            return self._replace(values=applied(self.values, changed), settled=applied(self.settled, changed))
        if type(record) is ToolResult:
            return self._after_result(record)
        if type(record) is Claim and record.initial:
            return StateFold(record.initial, record.initial, record.initial, record.attempt, {})
        if not self.results:
            return self
        if type(record) is Claim and record.attempt != self.attempt:
            return self._replace(values=self.settled, attempt=record.attempt)
        if type(record) is Commit and record.advancing:
            return self._replace(settled=self.values, results={})
        return self

    def _after_result(self, record: ToolResult) -> StateFold:
        changed = record.changed if record.reused is None else self.results.get(record.reused)
        if not changed:
            return self
        results = {**self.results, record.seq: changed}
        return self._replace(values=applied(self.values, changed), attempt=record.attempt, results=results)


NO_STATE = StateFold({}, {}, {}, 1, {})


def state_fold(records: Iterable[Record]) -> StateFold:
    """Fold the records of one journal."""
    state = NO_STATE
    for record in records:
        state = state.after(record)
    return state


def applied(values: Mapping[str, StoredValue], changes: Changes) -> Values:
    """Return a state after some changes, sorted by name."""
    merged = {**values, **changes}
    return {name: value for name, value in sorted(merged.items()) if value is not None}


def changes_between(before: Mapping[str, StoredValue], after: Mapping[str, StoredValue]) -> Changes:
    names = sorted(before.keys() | after.keys())
    return {name: after.get(name) for name in names if _content(before.get(name)) != _content(after.get(name))}


def identity_of(values: Mapping[str, StoredValue]) -> str:
    """Return a digest of a state. Two calls are equal only if they start from equal states."""
    return codec.digest({name: value.sha256 for name, value in values.items()})


def values_in(changes: Changes | None) -> list[StoredValue]:
    return [value for value in (changes or {}).values() if value is not None]


def stored_values_in(records: Iterable[Record]) -> Iterator[StoredValue]:
    """Yield every value that some records name, including those that were rolled back or replaced."""
    for record in records:
        if isinstance(record, Claim):
            yield from (record.initial or {}).values()
        elif isinstance(record, ToolResult | StepValue):
            yield from values_in(record.changed)


def _content(value: StoredValue | None) -> tuple[str, str] | None:
    return None if value is None else (value.form, value.sha256)
