"""Reduces the chat of an edited `journaled` block to its latest try. See `durable/journal/block_steps.py`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from operator import attrgetter

from agentbook.durable.journal.block_steps import BlockTry
from agentbook.history.calls import Call
from agentbook.history.run_history import History
from agentbook.views import words
from agentbook.views.call_words import describe
from agentbook.views.chat.types import YOU, Entry
from agentbook.views.values import written


def latest_try(entries: tuple[Entry, ...], history: History) -> tuple[Entry, ...]:
    """Return the entries of the latest try, after the unsafe calls of earlier tries, whose effects remain."""
    latest = history.tries.latest()
    if latest is None:
        return entries
    effects: list[Entry] = []
    replayed: list[tuple[tuple[int, int], Entry]] = []
    new: list[Entry] = []
    nested: dict[str | None, list[Entry]] = defaultdict(list)
    for entry in entries:
        nested[entry.parent].append(entry)
    for entry in nested[None]:
        if entry.seq > latest.seq:
            new.append(entry)
            continue
        event = history.event_at(entry.seq)
        call = event.call if event else None
        if call is None or call.kind == "question":  # it would read as if it had been asked again
            continue
        place = latest.replayed.get(_step_of(call))
        if place is not None:
            replayed.append((place, _as_replayed(entry, call, place[0], latest)))
        elif entry.declared == "unsafe":
            effects.append(_as_earlier(entry, call))
    replayed.sort(key=lambda placed: placed[0])
    own = sorted([entry for _, entry in replayed] + new, key=attrgetter("seq"))
    return tuple(_with_nested([*effects, *_opening(latest), *own], nested))


def _with_nested(entries: Sequence[Entry], nested: Mapping[str | None, Sequence[Entry]]) -> Iterator[Entry]:
    for entry in entries:
        yield entry
        yield from _with_nested(nested.get(entry.id, ()), nested)


def _step_of(call: Call) -> str:
    """Return the name of a call's step. A denial belongs to the step of its tool call."""
    return call.key.partition(".@")[2].partition("/")[0]


def _as_replayed(entry: Entry, call: Call, seq: int, latest: BlockTry) -> Entry:
    moved = replace(entry, seq=seq)
    if entry.panel is None or call.status != "completed" or call.seqs[-1] > latest.seq:
        return moved
    status = describe(call, "from the journal").status
    return replace(moved, origin="from the journal", tone=status.tone, note=status.text)


def _as_earlier(entry: Entry, call: Call) -> Entry:
    if call.status == "completed" and call.source is None:
        return replace(entry, origin="ran", tone="quiet", note="ran in an earlier try")
    return replace(entry, note=words.joined(entry.note, "in an earlier try"))


def _opening(latest: BlockTry) -> list[Entry]:
    seq = latest.seq
    line = Entry(f"{seq}.try", seq, "handover", "", "", "Latest try. The timeline has the calls of all tries.")
    if not latest.prompt:
        return [line]
    return [line, Entry(f"{seq}.prompt", seq, "person", YOU, "", written(latest.prompt))]
