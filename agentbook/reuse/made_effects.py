"""Count the effects of a run for the marker of a saved output (`base/effect_markers.py`)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from agentbook.base.effect_markers import Effects, Shown
from agentbook.base.ids import first_try, text_token
from agentbook.durable.journal.records import Record, StepAttempt, StepError, StepValue
from agentbook.history.calls import Call
from agentbook.history.run_history import History
from agentbook.reuse.try_ledger import Ledger, effects_in, has_sent_key


def stamp_of(record: Record) -> str:
    return text_token(record.at)[:6]


def effects_of(histories: Iterable[History], earlier: Ledger | None = None) -> Effects | None:
    """Count the effects that have started for real, and those of `earlier` tries. `as_work` then names them."""
    histories = list(histories)
    calls = [call for history in histories for call in history.calls if call.kind in ("tool", "step")]
    effects = [call for call in effects_in(calls) if call.replay == "unsafe" or has_sent_key(call)]
    effects += filter(_is_safe_effect, calls)
    counts = Counter(map(_name_of, effects))
    if earlier is not None:  # a try repeats most of them, so they do not add up
        counts |= Counter(call.signature[1] for call in earlier.earlier if call.guards)
    events = [call.events[0] for call in effects] or histories[0].events[:1]
    if not (counts and events):
        return None
    last = max(events, key=lambda event: event.seq)
    return Effects("", last.seq, stamp_of(last.record), counts)


def as_work(book: str, name: str, parts: Iterable[Effects | None]) -> Shown:
    """Add up the effects of some runs under the name of a run or a batch. All tries of a run have one name."""
    found = [part for part in parts if part is not None]
    if not found:
        return {}
    calls = Counter[str]()
    for part in found:
        calls.update(part.calls)
    work = f"{book}:{text_token(first_try(name))[:8]}"
    return {work: max(found, key=lambda part: part.seq)._replace(work=work, calls=calls)}


def _is_safe_effect(call: Call) -> bool:
    record = call.events[-1].record
    is_marked = isinstance(record, StepValue | StepError) and record.is_effect
    return is_marked and call.kind == "step" and call.source is None


def _name_of(call: Call) -> str:
    """Return the name of a tool or a step. A step's name often contains its data, which a marker must not have."""
    if call.kind == "tool" or call.name.isidentifier():
        return call.name
    start = call.events[0].record
    function = (start.function or "").rpartition(".")[2] if isinstance(start, StepAttempt) else ""
    return function if function.isidentifier() else ""
