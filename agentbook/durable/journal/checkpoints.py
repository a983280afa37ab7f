"""Store a run's state as a full copy or as a delta, to avoid rewriting a long conversation on every turn.

A commit holds either the full state (``snapshot`` is null), or the delta ``{"base": sequence, "at": "" or "/key",
"append": [...]}`` against the commit at ``base``. An appended item refers to a long result or reply of its turn instead
of repeating it (internals/journal.md, State).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from operator import is_
from types import MappingProxyType
from typing import Any, cast

from pydantic import JsonValue
from pydantic_core import from_json, to_json

from agentbook.base.errors import JournalTruncated
from agentbook.durable.journal.model_requests import Values, references_in, resolved, with_references
from agentbook.durable.journal.records import Commit, Record

_NONE: Mapping[Any, Any] = MappingProxyType({})


@dataclass(frozen=True, slots=True)
class StoredState:
    state: JsonValue
    snapshot: int | None


def store(
    old: JsonValue, new: JsonValue, *, base: int | None, snapshot: int | None, values: Values = _NONE
) -> StoredState:
    """Return `new` as a full state, or as a delta against `old`.

    Args:
        old: the serialized state of the commit at `base`.
        base: sequence of the last advancing commit, or None.
        snapshot: sequence of the last full state, or None.
        values: references to the values in the turn's records, by key.
    """
    if base is None or snapshot is None:
        return StoredState(new, None)
    grown = _find_append(old, new)
    if grown is None:
        return StoredState(new, None)
    at, appended = grown
    items = [with_references(item, values) for item in appended]
    return StoredState({"base": base, "at": at, "append": items}, snapshot)


def restore(old: JsonValue, commit: Commit, records: Mapping[int, Record] = _NONE) -> JsonValue:
    """Apply a commit to the previous state. `records` are the results and replies of its turn, by sequence.

    Raises:
        JournalTruncated: the delta's base is missing, or a record that it refers to.
    """
    if commit.snapshot is None:
        return commit.state
    delta = cast("dict[str, JsonValue]", commit.state)
    try:
        appended = [resolved(item, records) for item in cast("list[JsonValue]", delta["append"])]
    except LookupError as error:
        raise JournalTruncated(
            f"The state of run {commit.run} at record {commit.seq} depends on record {error}, which is missing."
        ) from None
    at = str(delta["at"])
    if at == "" and isinstance(old, list):
        return [*old, *appended]
    if isinstance(old, dict):
        key = at[1:]
        items = old.get(key)
        if isinstance(items, list):
            return {**old, key: [*items, *appended]}
    raise JournalTruncated(
        f"The state of run {commit.run} at record {commit.seq} depends on record {delta['base']}, which is missing."
    )


def records_used_by(commit: Commit) -> list[int]:
    """Return the sequences of the records whose values a commit's state refers to."""
    if commit.snapshot is None:
        return []
    delta = cast("dict[str, list[JsonValue]]", commit.state)
    used: list[int] = []
    for item in delta["append"]:
        used.extend(seq for _, seq, _ in references_in(item))
    return used


def copied(value: JsonValue) -> JsonValue:
    """Return a deep copy, so that user code cannot mutate the state derived from the journal."""
    if not isinstance(value, dict | list):
        return value
    return cast("JsonValue", from_json(to_json(value)))


def _find_append(old: JsonValue, new: JsonValue) -> tuple[str, list[JsonValue]] | None:
    """Return the path and new items if the only change is an append to one list, otherwise None."""
    at = ""
    if isinstance(old, dict) and isinstance(new, dict) and old.keys() == new.keys():
        changed = [key for key in new if not _is_same(old[key], new[key])]
        if not changed:
            # Represent an unchanged state as an empty append.
            lists = [key for key in new if isinstance(new[key], list)]
            changed = lists[:1]
        if len(changed) != 1:
            return None
        key = changed[0]
        at = f"/{key}"
        old = old[key]
        new = new[key]
    if isinstance(old, list) and isinstance(new, list) and _is_same(old, new[: len(old)]):
        return at, new[len(old) :]
    return None


def _is_same(old: JsonValue, new: JsonValue) -> bool:
    if isinstance(old, list) and isinstance(new, list):
        if len(old) != len(new):
            return False
        # User code never receives the objects of the old state, so identical ones are unchanged.
        if all(map(is_, old, new)):
            return True
    return to_json(old) == to_json(new)  # `==` would confuse 1, 1.0 and True
