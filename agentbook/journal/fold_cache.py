"""Memos: cached copies of the state derived from a journal (`Fold`), so that opening it need not read every record.

A stale or missing memo only costs time. A memo names its last record, and is discarded if the journal has a different
record at that sequence (journal/README.md, Memo).
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, cast

from pydantic_core import from_json, to_json

from agentbook.errors import JournalError
from agentbook.journal.fold import Facts, Fold, PastAttempt, PastCall
from agentbook.journal.records import (
    Claim,
    Commit,
    FailedRequest,
    InputPlaced,
    ModelResponse,
    Pause,
    Record,
    Resolution,
    ToolIntent,
    ToolResult,
    from_fields,
)
from agentbook.usage import Spent

VERSION = 2

_SMALLEST_COMPRESSED = 64 * 1024

Json = dict[str, object]

_PLAIN = (
    "upto", "head", "began", "book", "fence", "claims_in_row", "iteration", "state", "snapshot",
    "parts", "purged", "answered", "sources",
)  # fmt: skip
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


async def compressed(data: bytes) -> bytes:
    """Compress a large memo, which mostly repeats the text of a conversation."""
    return data if len(data) < _SMALLEST_COMPRESSED else await asyncio.to_thread(zlib.compress, data, 4)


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
        fold = _load(cast("Json", stored["fold"]))
        return Memo(cast("int", stored["upto"]), cast("str", stored["claim"]), cast("int", stored["n"]), fold)
    except (JournalError, KeyError, TypeError, AttributeError):
        return None


def _dump(fold: Fold) -> Json:
    return {
        **{name: getattr(fold, name) for name in _PLAIN},
        "holder": _record(fold.holder),
        "closed_by": _record(fold.closed_by),
        "advancing": _record(fold.last_commit),
        "spent": fold.spent.model_dump(),
        "below": fold.below.model_dump(),
        "stood_on": sorted(fold.facts.pinned_errors),
        "retried": sorted(fold.facts.retried),
        "tried": fold.facts.tried,
        "tried_at": fold.facts.tried_at,
        "refused_fallbacks": fold.facts.refused_fallbacks,
        "intents": [_call(call) for call in fold.intents.values()],
        "uncertain": [seq if seq in fold.intents else _call(call) for seq, call in fold.unknown_calls.items()],
        "unmatched": [_call(call) for call in fold.left_unmatched],
        "step_owners": [_record(intent) for intent in fold.step_owners.values()],
        "failed_calls": sorted(fold.failed_calls),
        "children": sorted(fold.children),
        "attempts": {str(number): _attempt(attempt) for number, attempt in fold.attempts.items()},
    }


def _load(stored: Json) -> Fold:
    intents = [_as_call(cast("Json", call)) for call in cast("list[object]", stored["intents"])]
    by_seq = {call.intent.seq: call for call in intents if call.intent is not None}
    attempts = cast("dict[str, Json]", stored["attempts"])
    facts = Facts.of(cast("Record", _as_record(record)) for record in cast("list[object]", stored["facts"]))
    # These are stored separately, because the records that they derive from may have been replaced in the facts.
    facts.pinned_errors, facts.retried = (set(cast("list[int]", stored[name])) for name in ("stood_on", "retried"))
    facts.refused_fallbacks = cast("dict[str, str]", stored["refused_fallbacks"])
    facts.tried, facts.tried_at = cast("int", stored["tried"]), cast("str", stored["tried_at"])
    uncertain = [
        by_seq[entry] if isinstance(entry, int) else _as_call(cast("Json", entry))
        for entry in cast("list[object]", stored["uncertain"])
    ]
    unknown = {call.intent.seq: call for call in uncertain if call.intent is not None}
    unmatched = [_as_call(call) for call in cast("list[Json]", stored["unmatched"])]
    owners = [cast("ToolIntent", _as_record(intent)) for intent in cast("list[object]", stored["step_owners"])]
    return Fold(
        **{name: cast("Any", stored[name]) for name in _PLAIN},
        holder=cast("Claim | None", _as_record(stored["holder"])),
        closed_by=cast("Pause | Commit | None", _as_record(stored["closed_by"])),
        attempts={int(number): _as_attempt(attempt, by_seq) for number, attempt in attempts.items()},
        last_commit=cast("Commit | None", _as_record(stored["advancing"])),
        intents=by_seq,
        unknown_calls=unknown,
        # A call in both collections must be one object, so that a later resolution updates both.
        left_unmatched=[unknown.get(call.intent.seq, call) for call in unmatched if call.intent is not None],
        step_owners={intent.key: intent for intent in owners},
        failed_calls=set(cast("list[str]", stored["failed_calls"])),
        children=set(cast("list[str]", stored["children"])),
        spent=Spent.model_validate(stored["spent"]),
        below=Spent.model_validate(stored["below"]),
        facts=facts,
    )


def _record(record: Record | None) -> list[object] | None:
    if record is None:
        return None
    return [record.seq, record.model_dump(mode="json", exclude_unset=True, by_alias=True, exclude={"seq"})]


def _as_record(stored: object) -> Record | None:
    if stored is None:
        return None
    seq, fields = cast("tuple[int, Json]", stored)
    return from_fields(fields, seq)


def _call(call: PastCall) -> Json:
    return {
        "position": call.position,
        "intent": _record(call.intent),
        "result": _record(call.result),
        "resolution": _record(call.resolution),
        "partial": call.partial,
    }


def _as_call(stored: Json) -> PastCall:
    return PastCall(
        position=cast("int", stored["position"]),
        intent=cast("ToolIntent | None", _as_record(stored["intent"])),
        result=cast("ToolResult | None", _as_record(stored["result"])),
        resolution=cast("Resolution | None", _as_record(stored["resolution"])),
        partial=stored["partial"],  # pyright: ignore[reportArgumentType] - JSON as it was stored
    )


def _attempt(attempt: PastAttempt) -> Json:
    return {
        "calls": [
            _record(call)
            if isinstance(call, ModelResponse)
            else call.intent.seq
            if call.intent is not None
            else _call(call)
            for call in attempt.calls.values()
        ],
        "placed": [_record(placed) for placed in attempt.placed],
        "failed": [_record(failed) for failed in attempt.failed],
        "commit": _record(attempt.commit),
    }


def _as_attempt(stored: Json, intents: Mapping[int, PastCall]) -> PastAttempt:
    calls: dict[int, ModelResponse | PastCall] = {}
    for entry in cast("list[object]", stored["calls"]):
        match entry:
            case int():
                call: ModelResponse | PastCall = intents[entry]
            case list():
                call = cast("ModelResponse", _as_record(cast("object", entry)))
            case _:
                call = _as_call(cast("Json", entry))
        calls[call.position] = call
    return PastAttempt(
        calls=calls,
        placed=[cast("InputPlaced", _as_record(placed)) for placed in cast("list[object]", stored["placed"])],
        failed=[cast("FailedRequest", _as_record(failed)) for failed in cast("list[object]", stored["failed"])],
        commit=cast("Commit | None", _as_record(stored["commit"])),
    )
