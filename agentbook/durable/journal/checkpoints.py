"""Store a run's state in full or as a delta, to avoid rewriting a long conversation on every turn.

A commit holds either the full state (``snapshot`` is null), or a delta against the commit at ``base``. The delta is the
new state, in which a marker stands for each part that the old state has too::

    old     {"history": [a, b, c], "notes": long, "answer": "No."}
    new     {"history": [b, c, d], "notes": long, "answer": "Yes."}
    delta   {"base": 7, "state": {"history": [{"$kept": [1, 3]}, d], "notes": {"$kept": true}, "answer": "Yes."}}

A new item refers to a long result or reply of its turn instead of repeating it (internals/journal.md, State).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from operator import is_
from types import MappingProxyType
from typing import Any, cast

from pydantic import JsonValue
from pydantic_core import from_json, to_json

from agentbook.base.errors import JournalTruncated
from agentbook.durable.journal.model_requests import Values, references_in, resolved, with_references
from agentbook.durable.journal.records import Commit, Record

_KEPT = "$kept"
"""The key of a marker. The codec escapes user keys that start with ``$``."""

_SHORTEST_KEPT = 32
"""The size in bytes from which a value is longer than a marker."""

_NONE: Mapping[Any, Any] = MappingProxyType({})


@dataclass(frozen=True, slots=True)
class StoredState:
    state: JsonValue
    snapshot: int | None


def store(
    old: JsonValue, new: JsonValue, *, base: int | None, snapshot: int | None, values: Values = _NONE
) -> StoredState:
    """Return `new` as a delta against `old`, or in full if it keeps nothing of `old`.

    Args:
        old: the serialized state of the commit at `base`.
        base: sequence of the last advancing commit, or None.
        snapshot: sequence of the last full state, or None.
        values: references to the values in the turn's records, by key.
    """
    if base is None or snapshot is None:
        return StoredState(new, None)
    differ = _Differ()
    delta = differ.delta(old, new)
    if not differ.has_kept:
        return StoredState(new, None)
    delta = _map_items(delta, partial(with_references, values=values))
    return StoredState({"base": base, "state": delta}, snapshot)


def restore(old: JsonValue, commit: Commit, records: Mapping[int, Record] = _NONE) -> JsonValue:
    """Apply a commit to the previous state. `records` are the results and replies of its turn, by sequence.

    Raises:
        JournalTruncated: the delta's base is missing, or a record that it refers to.
    """
    if commit.snapshot is None:
        return commit.state
    stored = cast("dict[str, Any]", commit.state)
    try:
        stored = _map_items(stored, partial(resolved, records=records))
    except LookupError as error:
        raise _lacks_record(commit, error) from None
    try:
        if "append" in stored:
            return _appended(old, stored["at"], stored["append"])
        return _expanded(old, stored["state"])
    except _WrongBase:
        raise _lacks_record(commit, stored["base"]) from None


def _lacks_record(commit: Commit, seq: object) -> JournalTruncated:
    return JournalTruncated(
        f"The state of run {commit.run} at record {commit.seq} depends on record {seq}, which is missing."
    )


def records_used_by(commit: Commit) -> list[int]:
    """Return the sequences of the records whose values a commit's state refers to."""
    if commit.snapshot is None:
        return []
    return [seq for item in _list_items(commit.state) for _, seq, _ in references_in(item)]


def copied(value: JsonValue) -> JsonValue:
    """Return a deep copy, so that user code cannot mutate the state derived from the journal."""
    if not isinstance(value, dict | list):
        return value
    return cast("JsonValue", from_json(to_json(value)))


class _Differ:
    """Builds one delta. `has_kept` becomes True with its first marker."""

    def __init__(self) -> None:
        self.has_kept = False

    def delta(self, old: JsonValue, new: JsonValue) -> JsonValue:
        if isinstance(old, list) and isinstance(new, list):
            return self._list_delta(old, new)
        if isinstance(old, dict) and isinstance(new, dict):
            return {key: self._field_delta(old.get(key), field) for key, field in new.items()}
        return new

    def _field_delta(self, old: JsonValue, new: JsonValue) -> JsonValue:
        if old is not None and not isinstance(new, list):
            data = to_json(new)
            if len(data) >= _SHORTEST_KEPT and data == to_json(old):
                return self._marker(True)
        return self.delta(old, new)

    def _list_delta(self, old: list[JsonValue], new: list[JsonValue]) -> list[JsonValue]:
        if old and _starts_with(new, old):
            return [self._marker([0, len(old)]), *new[len(old) :]]

        # The list was trimmed, compacted or edited, so its remaining items are looked up.
        old_data = [to_json(item) for item in old]
        starts = {data: index for index, data in reversed([*enumerate(old_data)]) if len(data) >= _SHORTEST_KEPT}
        items: list[JsonValue] = []
        span: list[Any] = []
        for position, item in enumerate(new):
            data = to_json(item)
            if span and span[1] < len(old) and old_data[span[1]] == data:
                span[1] += 1
            elif data in starts:
                span = [starts[data], starts[data] + 1]
                items.append(self._marker(span))
            else:
                span = []
                items.append(self.delta(_item_at(old, position), item))
        return items

    def _marker(self, kept: JsonValue) -> JsonValue:
        self.has_kept = True
        return {_KEPT: kept}


def _starts_with(new: list[JsonValue], old: list[JsonValue]) -> bool:
    start = new[: len(old)]
    if len(start) < len(old):
        return False
    # User code never receives the objects of the old state, so identical ones are unchanged.
    return all(map(is_, old, start)) or to_json(old) == to_json(start)  # `==` would confuse 1, 1.0 and True


def _item_at(items: JsonValue, position: int) -> JsonValue:
    return items[position] if isinstance(items, list) and position < len(items) else None


class _WrongBase(Exception):
    """The old state lacks a part that a delta keeps."""


def _expanded(old: JsonValue, delta: JsonValue) -> JsonValue:
    """Return the value that a delta stands for. `old` is the value at the same place in the old state, or None."""
    if isinstance(delta, list):
        return _expanded_list(old, delta)
    if not isinstance(delta, dict):
        return delta
    if _KEPT not in delta:
        fields = old if isinstance(old, dict) else {}
        return {key: _expanded(fields.get(key), field) for key, field in delta.items()}
    if old is None:
        raise _WrongBase
    return old


def _expanded_list(old: JsonValue, delta: list[JsonValue]) -> list[JsonValue]:
    items: list[JsonValue] = []
    for item in delta:
        if isinstance(item, dict) and _KEPT in item:
            start, end = cast("list[int]", item[_KEPT])
            if not isinstance(old, list) or len(old) < end:
                raise _WrongBase
            items += old[start:end]
        else:
            before = _item_at(old, len(items))
            items.append(item if before is None else _expanded(before, item))
    return items


def _appended(old: JsonValue, at: str, items: list[JsonValue]) -> JsonValue:
    """Apply a delta of version 0.2.0 or older, which appends to the state, or to its list at ``/key``."""
    if at == "" and isinstance(old, list):
        return [*old, *items]
    if isinstance(old, dict):
        key = at[1:]
        kept = old.get(key)
        if isinstance(kept, list):
            return {**old, key: [*kept, *items]}
    raise _WrongBase


def _list_items(value: JsonValue) -> Iterator[JsonValue]:
    """Yield the items of a value's outermost lists. Only these hold references to other records."""
    if isinstance(value, list):
        yield from value
    elif isinstance(value, dict):
        for field in value.values():
            yield from _list_items(field)


def _map_items(value: JsonValue, change: Callable[[JsonValue], JsonValue]) -> Any:
    """Return a copy of a value, with `change` applied to each of its `_list_items`."""
    if isinstance(value, list):
        return [change(item) for item in value]
    if isinstance(value, dict):
        return {key: _map_items(field, change) for key, field in value.items()}
    return value
