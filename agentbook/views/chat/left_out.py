"""The steers, stops and typed follow-ups of earlier runs that a try or a fork lacks, and the sentence that says so.

`book/reading/interventions.py` finds the earlier runs. The rules are in internals/tries.md.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from pydantic import JsonValue

from agentbook.base.edited_parts import EditedPart
from agentbook.base.ids import CELL_REQUEST, OPENING
from agentbook.durable.journal.call_sources import source_of_copy
from agentbook.durable.journal.payloads import is_blob
from agentbook.durable.journal.records import InputPlaced, StepRuling, Stopped
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.history.calls import Call
from agentbook.history.exchanges import Exchanges, by_message, counterpart, is_follow_up
from agentbook.history.run_history import History
from agentbook.views.chat.utterances import message_text
from agentbook.views.untrusted_text import sentence

_QUOTED = 120  # characters of a message
_MOST_NAMED = 3
_IN_FIRST_REQUEST = {"message", EditedPart("setting", "instructions"), EditedPart("setting", "model")}


@dataclass(frozen=True, slots=True)
class Intervention:
    """A steer, a stop, or a follow-up that no cell has sent.

    Attributes:
        message: the request id of the message whose exchange it belongs to.
        replies: the names by which a `Call.source` may refer to the replies before it in that exchange.
        is_recent: whether it is from the previous try, or from the fork's original.
    """

    kind: Literal["steer", "stop", "follow-up"]
    message: str
    seq: int
    replies: frozenset[str]
    request_id: str | None = None
    content: JsonValue = None
    is_recent: bool = True

    @property
    def text(self) -> str:
        return "(a large message)" if is_blob(self.content) else message_text(self.content)

    def repeats(self, other: Intervention) -> bool:
        if self.request_id is None or other.request_id is None:
            return self.kind == other.kind
        return self.request_id == other.request_id or self.content == other.content


@dataclass(frozen=True, slots=True)
class EarlierRun:
    """A run before a try or a fork.

    Attributes:
        name: how a sentence names the run, such as ``Try 1``.
        copied_to: the sequence of the record up to which a fork copies the run; 0 if the fork has no such point.
    """

    name: str
    exchanges: Exchanges
    interventions: Sequence[Intervention]
    copied_to: int = 0


LeftOut = Mapping[str, Sequence[tuple[str, Intervention]]]
"""For each of a run's messages, in order: the interventions that the run lacks, each with its source run's name."""


def interventions_in(history: History) -> Iterator[Intervention]:
    """Yield what has entered a run's conversation. A message that was withdrawn has left it."""
    rulings = (event.record for event in history.events if isinstance(event.record, StepRuling))
    withdrawn = {ruling.name for ruling in rulings if ruling.ruling == "withdrawn"}
    message = OPENING
    replies: set[str] = set()
    for event in history.events:
        record, call = event.record, event.call
        if isinstance(record, Stopped):
            yield Intervention("stop", message, event.seq, frozenset())
        elif call is not None and event.is_reply:
            replies.add(source_of_copy(call.run, call.position))
            if call.is_copied:
                replies.add(str(call.source))
        elif call is not None and is_follow_up(call) and call.key.startswith(CELL_REQUEST):
            message = call.key
            replies = set()
        elif isinstance(record, InputPlaced) and record.request_id not in withdrawn:
            kind = "steer" if record.mode == "steer" else "follow-up"
            yield Intervention(kind, message, event.seq, frozenset(replies), record.request_id, record.content)


def left_out(run: RunSnapshot, history: History, earlier_runs: Sequence[EarlierRun]) -> LeftOut:
    """Return what `earlier_runs`, the newest first, have read and a run has not, unless the run may still copy it."""
    if not earlier_runs or not history.events:
        return {}
    exchanges = by_message(history.calls)
    start = (run.as_try and run.as_try.starts_at) or OPENING
    if start not in exchanges:  # the try is still copying the answers before that message
        return {}
    found: dict[str, list[tuple[str, Intervention]]] = {message: [] for message in exchanges}
    seen = [(own.message, own) for own in interventions_in(history)]
    for earlier in earlier_runs:
        for item in earlier.interventions:
            message = counterpart(item.message, earlier.exchanges, exchanges)
            if message is None:  # its cell has not run yet
                continue
            if item.seq > history.events[0].seq:  # a fork's original has continued
                continue
            if any(place == message and other.repeats(item) for place, other in seen):
                continue
            seen.append((message, item))
            if item.seq > earlier.copied_to and not _may_be_copied(item, run, exchanges[message]):
                found[message].append((earlier.name, item))
    return found


def _may_be_copied(item: Intervention, run: RunSnapshot, calls: Sequence[Call]) -> bool:
    """Return True while a run is reusing the replies that have led to a message, which it then receives too."""
    if item.kind == "stop" or (run.fork is not None and run.fork.at is not None):
        return False
    replies = [call for call in calls if call.kind == "model"]
    if replies:
        return replies[-1].source in item.replies
    changes = run.as_try.changes if run.as_try else ()
    return not item.replies or _IN_FIRST_REQUEST.isdisjoint(changes)


def in_words(items: Sequence[tuple[str, Intervention]], consequence: str) -> str:
    """Say what earlier runs had. `consequence` starts the second sentence, as in ``This try does not have``."""
    if not items:
        return ""
    phrases: dict[str, list[str]] = {}
    steers_first = sorted(items, key=lambda named: named[1].kind != "steer")
    for name, item in steers_first[:_MOST_NAMED]:
        phrases.setdefault(name, []).append(_phrase(item))
    sentences = [f"{name} {' and '.join(said)}." for name, said in phrases.items()]
    what = f"that {items[0][1].kind}" if len(items) == 1 else "them"
    if len(items) > _MOST_NAMED:
        what = f"these and {len(items) - _MOST_NAMED:,} more"
    return " ".join([*sentences, f"{consequence} {what}."])


def for_approval(found: LeftOut) -> str:
    """Return the warning in an open approval. It stays true while the steer that the user has sent again is queued."""
    return in_words(next(reversed(list(found.values())), ()), "This call was proposed without")


def _phrase(item: Intervention) -> str:
    if item.kind == "stop":
        return "was stopped"
    # A closing quotation mark would let the text pass for the card's own words.
    text = " ".join(item.text.replace("”", '"').split())
    verb = "was steered with" if item.kind == "steer" else "had the follow-up"
    return f"{verb} “{sentence(text, _QUOTED)}”"
