"""Describes a run's variables and files, and what a record has changed in them. It never loads a value.

Every field of a `StoredValue` is untrusted, and in a loaded file the fields may contradict each other.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from heapq import nsmallest
from html import escape
from typing import NamedTuple

from agentbook.base.media_types import size_in_words
from agentbook.base.state.folders import FILE, without_internal
from agentbook.base.state.values import StoredValue
from agentbook.history.calls import Call, StateChange
from agentbook.history.run_history import History
from agentbook.views import tables
from agentbook.views.untrusted_text import sentence, visible
from agentbook.views.words import joined, plural

_ON_A_LINE = 6
_LISTED = 4
_AT_THE_SLIDER = 30
_IN_A_DISPLAY = 100

_COLUMNS = ("name", "kind", "content", "size")
_UNITS = {"str": "character", "bytes": "byte", "list": "item", "tuple": "item", "set": "item", "dict": "key"}
_TABLES = ("DataFrame", "Table", "RecordBatch")
_DEFINITION = re.compile(
    r"(\w+\.)?(module|type|class|function|builtin_function_or_method|ufunc|\w+(Meta|Metaclass)|EnumType|_ArrayFunction\w+)"
)
_BETWEEN_COLUMNS = re.compile(r"(?<=\)), ")


class Phrase(NamedTuple):
    """One part of the line below a call, such as ``changed``, ``df``, ``1,461 → 1,402 rows``. It is safe to print."""

    verb: str
    name: str = ""
    detail: str = ""


def phrases_of(call: Call) -> tuple[Phrase, ...]:
    """Say what a call has changed. Empty if there is nothing to say."""
    last = call.events[-1]
    if not last.state_changes:
        is_undone = call.status in ("failed", "unknown") and not last.changed  # a kernel keeps what precedes an error
        return (Phrase("no variable or file was changed"),) if is_undone and call.uses_state else ()
    values: list[StateChange] = []
    definitions: list[StateChange] = []
    for change in last.state_changes:
        is_quiet = _is_definition(change.after) and (change.before is None or _is_definition(change.before))
        (definitions if is_quiet else values).append(change)
    first = nsmallest(_ON_A_LINE, values, key=lambda change: _rank(change.name, change.after))
    phrases = [Phrase(_verb(change), _shown_name(change.name), _difference(change)) for change in first]
    if len(values) > len(first):
        phrases.append(Phrase(f"and {len(values) - len(first):,} more"))
    imported = [change.name for change in definitions if change.after and change.after.kind == "module"]
    defined = [change.name for change in definitions if change.after and change.after.kind != "module"]
    for verb, names in (("imported", imported), ("defined", defined)):
        if names:
            phrases.append(Phrase(f"{verb} {listed(names)}"))
    if last.is_rolled_back:
        phrases.append(Phrase("rolled back by the next attempt"))
    return tuple(phrases)


def line_text(phrases: Sequence[Phrase]) -> str:
    return joined(*(" ".join(filter(None, phrase)) for phrase in phrases))


def line_html(phrases: Sequence[Phrase]) -> str:
    parts: list[str] = []
    for verb, name, detail in phrases:
        part = f'<bdi class="ab-dim">{escape(verb)}</bdi>'
        if name:
            part += f" <code><bdi>{escape(name)}</bdi></code>"
        if detail:
            part += f' <span class="ab-extent">{escape(detail)}</span>'
        parts.append(part)
    return f'<div class="ab-state-line">{" · ".join(parts)}</div>'


def listed(names: Sequence[str], most: int = _LISTED) -> str:
    """List the first of some untrusted names: ``a, b and 3 more``."""
    text = ", ".join(visible(name, 40) for name in names[:most])
    if len(names) > most:
        text += f" and {len(names) - most:,} more"
    return text


def _verb(change: StateChange) -> str:
    if change.after is None:
        return "deleted"
    return "new" if change.before is None else "changed"


def _shown_name(name: str) -> str:
    return visible(name, 60)


def _is_definition(value: StoredValue | None) -> bool:
    """Return True for a module, a function or a class."""
    return value is not None and value.form == "pickle" and _DEFINITION.fullmatch(value.kind) is not None


def _rank(name: str, value: StoredValue | None) -> tuple[bool, bool, bool, str]:
    """Sort tables first, and then other variables, files and definitions."""
    return _is_definition(value), name.startswith(FILE), value is None or not _is_table(value), name


def _is_table(value: StoredValue) -> bool:
    return len(value.shape) == 2 and value.kind.endswith(_TABLES)


def _difference(change: StateChange) -> str:
    """Describe a new value, or how it differs from the old one. Empty if their records do not show that."""
    _, before, after = change
    if after is None:
        return ""
    if before is None:
        return f"= {_summary(after)}" if after.text else _summary(after)
    if _is_table(before) and _is_table(after):
        return ", ".join(_table_differences(before, after))
    old = _summary(before)
    new = _summary(after)
    if old == new:
        return "" if before.kind == after.kind else f"{_kind(before)} → {_kind(after)}"
    if before.kind == after.kind and len(before.shape) == len(after.shape) == 1 and not (before.text or after.text):
        old = f"{before.shape[0]:,}"
    return f"{old} → {new}"


def _table_differences(before: StoredValue, after: StoredValue) -> Iterator[str]:
    if before.shape[0] != after.shape[0]:
        yield f"{before.shape[0]:,} → {plural(after.shape[0], 'row')}"
    old = _column_types(before)
    new = _column_types(after)
    if old is None or new is None:
        if before.shape[1] != after.shape[1]:
            yield f"{before.shape[1]:,} → {plural(after.shape[1], 'column')}"
        return
    groups = {
        "added": [name for name in new if name not in old],
        "removed": [name for name in old if name not in new],
        "converted": [name for name in new if name in old and old[name] != new[name]],
    }
    for verb, names in groups.items():
        if names:
            yield f"{verb} {'column' if len(names) == 1 else 'columns'} {listed(names)}"


def _column_types(table: StoredValue) -> dict[str, str] | None:
    """Return the type of each column, or None if the record's list is truncated or ambiguous."""
    columns = [column.rpartition(" (") for column in _BETWEEN_COLUMNS.split(table.columns)]
    types = {name: dtype for name, _, dtype in columns}
    is_whole = len(types) == len(columns) == table.shape[1] and table.columns.endswith(")")
    return types if is_whole else None


def _summary(value: StoredValue) -> str:
    if value.form == "file":
        return size_in_words(value.size)
    return _content(value) or _kind(value)


def _content(value: StoredValue) -> str:
    if value.text:
        return sentence(value.text, 64)
    if _is_table(value):
        return f"{plural(value.shape[0], 'row')} × {plural(value.shape[1], 'column')}"
    if len(value.shape) == 1:
        return plural(value.shape[0], _UNITS.get(value.kind, "value"))
    if value.shape:
        return sentence(" × ".join(f"{length:,}" for length in value.shape), 40) + " values"
    return ""


def _kind(value: StoredValue) -> str:
    return visible(value.kind, 60)


def _cells(name: str, value: StoredValue | None) -> list[str]:
    if value is None:
        return [_shown_name(name), "", "", ""]
    kind = f"{_kind(value)} (pickle)" if value.form == "pickle" else _kind(value)
    return [_shown_name(name), kind, _content(value), size_in_words(value.size)]


def _first_names(values: Mapping[str, StoredValue], most: int) -> list[str]:
    return nsmallest(most, values, key=lambda name: _rank(name, values[name]))


def _counts(values: Mapping[str, StoredValue]) -> str:
    files = sum(name.startswith(FILE) for name in values)
    counts = ((len(values) - files, "variable"), (files, "file"))
    return " and ".join(plural(count, noun) for count, noun in counts if count) or "no variables or files"


def display(values: Mapping[str, StoredValue]) -> tuple[str, str]:
    """Return the table of a state, as text and as self-contained HTML."""
    rows = [_cells(name, values[name]) for name in _first_names(values, _IN_A_DISPLAY)]
    notes: list[str] = []
    if len(values) > len(rows):
        notes.append(f"{len(values) - len(rows):,} more: list(state) has all names.")
    if any(value.form == "pickle" for value in values.values()):
        notes.append("Only state.unpickle(name) loads a pickle, which can run any code.")
    lines = [f"State: {_counts(values)}"]
    if rows:
        lines += [tables.text(_COLUMNS, rows), *notes]
    return "\n".join(lines), tables.html("State", _counts(values), _COLUMNS, rows, note=" ".join(notes))


def table_html(changes: Sequence[StateChange], values: Mapping[str, StoredValue], most: int) -> str:
    """Render some changes, and below them the other names of `values`, in at most `most` rows."""
    rows = ""
    first = nsmallest(most, changes, key=lambda change: _rank(change.name, change.after))
    for change in first:
        how = " ".join(filter(None, [_verb(change), _difference(change) if change.before else ""]))
        rows += _row([*_cells(change.name, change.after), how], ' class="ab-touched"' if values else "")
    changed = {change.name for change in changes}
    others = {name: value for name, value in values.items() if name not in changed}
    for name in _first_names(others, most - len(first)):
        rows += _row([*_cells(name, others[name]), ""])
    if not rows:
        return ""
    head = "".join(f'<th scope="col">{column}</th>' for column in (*_COLUMNS, "change"))
    table = f'<table class="ab-names"><thead><tr>{head}</tr></thead><tbody>{rows}</tbody></table>'
    omitted = len(changes) + len(others) - most
    if omitted > 0:
        table += f'<div class="ab-dim">and {omitted:,} more</div>'
    return table


def _row(cells: Sequence[str], attributes: str = "") -> str:
    shown = "".join(f"<td>{escape(cell)}</td>" for cell in cells)
    return f"<tr{attributes}>{shown}</tr>"


def at_slider(history: History, *, is_present: bool, is_marked: bool, owner: str = "") -> str:
    """Render the state after the last record of a history, and the code that loads it.

    Args:
        is_marked: whether to mark what that record has changed.
        owner: whose state it is, unless it is the displayed run's.
    """
    values = without_internal(history.state.values)
    changes = history.events[-1].state_changes if is_marked else ()
    heading = f"<b>State{escape(owner and f' of {owner}')}</b> {_counts(values)}"
    source = "run.state" if is_present else _source(history)
    if source and values:
        loadable = {change.name: change.after for change in changes if change.after} or values
        heading += f" <code>{escape(_lookup(source, loadable))}</code>"
    return f'<div class="ab-state-head">{heading}</div>{table_html(changes, values, _AT_THE_SLIDER)}'


def _source(history: History) -> str:
    """Return the code for the state after a history's last record. Empty if no call has returned in that state."""
    for event in reversed(history.events):
        if event.call and event.kind == "returned" and event.of != "input" and not event.hidden:
            return f"run.state_at({_literal(event.call.position)})"
        if event.state_changes:
            break
    return ""


def _lookup(source: str, values: Mapping[str, StoredValue]) -> str:
    data = {name: value for name, value in values.items() if value.form != "pickle"}
    if not data:
        return source
    return f"{source}[{_literal(_first_names(data, 1)[0])}]"


def _literal(text: str) -> str:
    return visible(json.dumps(text, ensure_ascii=False), 300)
