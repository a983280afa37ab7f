"""Memos: cached copies of the state derived from a journal (`Fold`), so that opening it need not read every record.

A stale or missing memo only costs time. A memo names its last record, and is discarded if the journal has a different
record at that sequence (internals/journal.md, Memo).
"""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Any, cast

from pydantic import TypeAdapter
from pydantic_core import from_json, to_json

from agentbook.base import codec
from agentbook.base.errors import JournalError, JournalUnavailable, PayloadTooLarge
from agentbook.base.ids import KeyPrefix
from agentbook.base.usage import Spent, Usage
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.fold import Facts, Fold, PastAttempt, PastCall
from agentbook.durable.journal.payloads import store_value
from agentbook.durable.journal.records import ModelResponse, Record, from_fields
from agentbook.durable.journal.state_fold import NO_STATE, StateFold
from agentbook.jetstream.client.outages import impatiently
from agentbook.jetstream.client.refusals import ApiError, PublishError
from agentbook.jetstream.client.streams import REPLACE

log = logging.getLogger(__name__)

VERSION = 3

_SMALLEST_MEMO = 32 * 1024
"""Below this many bytes, reading the records is faster than reading and verifying a memo."""

_SMALLEST_COMPRESSED = 64 * 1024

_HEADERS = 1024
"""Bytes of the server's message limit that a memo leaves for its headers."""

Json = dict[str, Any]

_RUN_STATE = TypeAdapter(StateFold, config={"defer_build": codec.DEFER_BUILD})

_PLAIN = (
    "upto",
    "head",
    "began",
    "fence",
    "claims_in_row",
    "iteration",
    "state",
    "snapshot",
    "parts",
    "purged",
    "replaced",
    "answered",
    "sources",
)
"""The fields of `Fold` that are plain JSON and need no conversion."""


@dataclass(frozen=True, slots=True)
class Memo:
    """A journal's derived state, cached up to sequence `upto`. `n` numbers that record within its claim."""

    upto: int
    claim: str
    n: int
    fold: Fold

    def encode(self, fold: bytes = b"") -> bytes:
        """Serialize the memo. `fold` is the result of `encode_fold`, or a reference to it in the object store."""
        place = to_json({"v": VERSION, "upto": self.upto, "claim": self.claim, "n": self.n})
        return b'%s,"fold":%s}' % (place[:-1], fold or self.encode_fold())

    def encode_fold(self) -> bytes:
        # Facts dominate a long run's memo. Encoding them as records is ten times faster than building dicts.
        facts = b",".join([b"[%d,%s]" % (record.seq, record.encode()) for record in self.fold.facts.records()])
        return b'%s,"facts":[%s]}' % (to_json(_dump(self.fold))[:-1], facts)


def memo_name(step: str) -> str:
    return f"memo.{step}"


async def store_memo(writer: Writer) -> None:
    """Cache the writer's fold as a memo, once the records since the last memo exceed that memo's size.

    That threshold bounds the total cost of memos. Failures are ignored: they only make the next open slower.
    """
    fold = writer.fold
    if fold.bytes_since_memo <= max(fold.memo_size, _SMALLEST_MEMO):
        return
    connection = writer.connection
    place = writer.place
    memo = Memo(fold.upto, writer.claim, writer.last_number, fold)
    encoded = memo.encode_fold()  # before any await, because the next turn may take the fold over
    fold.memo_size = len(encoded)
    fold.bytes_since_memo = 0
    try:
        data = await _compressed(memo.encode(encoded))
        if len(data) > connection.max_payload - _HEADERS:
            large = await _compressed(encoded)
            with impatiently():
                blob = await store_value(connection, place.run, large, "a memo", name=memo_name(place.step))
            data = memo.encode(to_json({"$blob": blob}))
        await connection.publish(connection.names.memo(place.run, place.step), data, headers=REPLACE)
    except (ApiError, PublishError, PayloadTooLarge, JournalUnavailable) as error:
        log.debug("Failed to store a memo of run %s: %s", place.run, error)


async def _compressed(data: bytes) -> bytes:
    """Compress a large memo, which mostly repeats the text of a conversation."""
    if len(data) < _SMALLEST_COMPRESSED:
        return data
    return await asyncio.to_thread(zlib.compress, data, 4)


def expanded(data: bytes) -> bytes:
    try:
        return zlib.decompress(data)
    except zlib.error:
        return data  # it is not compressed, or `parse` rejects it


def parse(data: bytes) -> Json | None:
    try:
        stored: object = from_json(data)
    except ValueError:
        return None
    fields = cast("Json", stored) if isinstance(stored, dict) else {}
    return fields if fields.get("v") == VERSION else None


def build(stored: Json) -> Memo | None:
    try:
        return Memo(stored["upto"], stored["claim"], stored["n"], _load(stored["fold"]))
    except (JournalError, LookupError, TypeError, AttributeError):
        return None


def _dump(fold: Fold) -> Json:
    # A call of the current turn is stored among the intents, so its sequence is enough here.
    unknown = [seq if seq in fold.intents else _call(call) for seq, call in fold.unknown_calls.items()]
    return {
        **{name: getattr(fold, name) for name in _PLAIN},
        "book": fold.book.book,
        "escapes_keys": fold.book.escapes,
        "holder": _record(fold.holder),
        "closed_by": _record(fold.closed_by),
        "advancing": _record(fold.last_commit),
        "spent": asdict(fold.spent),
        "below": fold.below.model_dump(),
        "stood_on": sorted(fold.facts.pinned_errors),
        "retried": list(fold.facts.retried.items()),
        "escaped": list(fold.facts.escaped.items()),
        "tried": fold.facts.tried,
        "tried_at": fold.facts.tried_at,
        "code_changed": fold.facts.code_changed,
        "refused_fallbacks": fold.facts.refused_fallbacks,
        "intents": [_call(call) for call in fold.intents.values()],
        "uncertain": unknown,
        "unmatched": [_call(call) for call in fold.left_unmatched],
        "step_owners": [_record(intent) for intent in fold.step_owners.values()],
        "children": sorted(fold.children),
        "run_state": None if fold.run_state == NO_STATE else _RUN_STATE.dump_python(fold.run_state, mode="json"),
        "attempts": {str(number): _attempt(attempt) for number, attempt in fold.attempts.items()},
    }


def _load(stored: Json) -> Fold:
    intents = _by_intent(map(_as_call, stored["intents"]))
    unknown = _by_intent(intents[call] if isinstance(call, int) else _as_call(call) for call in stored["uncertain"])
    unmatched = [_as_call(call) for call in stored["unmatched"]]
    facts = Facts.of(map(_as_record, stored["facts"]))
    # These are stored separately, because the records that they derive from may have been replaced in the facts.
    facts.pinned_errors = set(stored["stood_on"])
    facts.retried = dict(stored["retried"])
    facts.escaped = dict(stored["escaped"])
    facts.refused_fallbacks = stored["refused_fallbacks"]
    facts.code_changed = stored["code_changed"]
    facts.tried = stored["tried"]
    facts.tried_at = stored["tried_at"]
    return Fold(
        **{name: stored[name] for name in _PLAIN},
        book=KeyPrefix(stored["book"], stored.get("escapes_keys", False)),
        holder=_as_record(stored["holder"]),
        closed_by=_as_record(stored["closed_by"]),
        attempts={int(number): _as_attempt(attempt, intents) for number, attempt in stored["attempts"].items()},
        last_commit=_as_record(stored["advancing"]),
        intents=intents,
        unknown_calls=unknown,
        # A call in both collections must be one object, so that a later resolution updates both.
        left_unmatched=[unknown.get(call.intent.seq, call) for call in unmatched if call.intent is not None],
        step_owners={intent.key: intent for intent in map(_as_record, stored["step_owners"])},
        children=set(stored["children"]),
        run_state=_RUN_STATE.validate_python(stored["run_state"]) if stored.get("run_state") else NO_STATE,
        spent=Usage(**stored["spent"]),
        below=Spent.model_validate(stored["below"]),
        facts=facts,
    )


def _by_intent(calls: Iterable[PastCall]) -> dict[int, PastCall]:
    return {call.intent.seq: call for call in calls if call.intent is not None}


def _record(record: Record | None) -> list[object] | None:
    if record is None:
        return None
    return [record.seq, record.model_dump(mode="json", exclude_unset=True, by_alias=True, exclude={"seq"})]


def _as_record(stored: tuple[int, Json] | None) -> Any:
    return None if stored is None else from_fields(stored[1], seq=stored[0])


def _call(call: PastCall) -> Json:
    return {
        "position": call.position,
        "intent": _record(call.intent),
        "result": _record(call.result),
        "resolution": _record(call.resolution),
        "partial": call.partial,
    }


def _as_call(stored: Json) -> PastCall:
    intent, result, resolution = (_as_record(stored[name]) for name in ("intent", "result", "resolution"))
    return PastCall(stored["position"], intent, result, resolution, stored["partial"])


def _attempt(attempt: PastAttempt) -> Json:
    def entry(call: ModelResponse | PastCall) -> object:
        if isinstance(call, ModelResponse):
            return _record(call)
        return _call(call) if call.intent is None else call.intent.seq

    return {
        "calls": [entry(call) for call in attempt.calls.values()],
        "placed": [_record(placed) for placed in attempt.placed],
        "failed": [_record(failed) for failed in attempt.failed],
        "commit": _record(attempt.commit),
    }


def _as_attempt(stored: Json, intents: Mapping[int, PastCall]) -> PastAttempt:
    def call_of(entry: Any) -> ModelResponse | PastCall:
        if isinstance(entry, int):
            return intents[entry]
        return _as_call(entry) if "position" in entry else _as_record(entry)

    return PastAttempt(
        calls={call.position: call for call in map(call_of, stored["calls"])},
        placed=[_as_record(placed) for placed in stored["placed"]],
        failed=[_as_record(failed) for failed in stored["failed"]],
        commit=_as_record(stored["commit"]),
    )
