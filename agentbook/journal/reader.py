"""Reads a journal up to its tail: from this worker's cache, from a memo, or from the head.

The tail is that of the stream's leader, since a follower may answer late. If records that must be there are gone, the
run cannot go on safely (`JournalTruncated`): an empty journal would make every call a second time.
"""

from __future__ import annotations

import asyncio
from typing import Generic, TypeVar, cast
from weakref import WeakKeyDictionary

from pydantic_core import from_json

from agentbook.errors import JournalError, JournalTruncated, RunEnded
from agentbook.jetstream.connection import Connection
from agentbook.jetstream.refusals import ShortRead, Stored
from agentbook.jetstream.streams import JOURNAL, MEMO
from agentbook.journal import memo
from agentbook.journal.check import CheckReport, Violation, check
from agentbook.journal.fold import Fold
from agentbook.journal.payloads import fetch_value, filled, is_blob
from agentbook.journal.records import (
    Answer,
    Claim,
    Commit,
    Pause,
    Purged,
    Record,
    Resolution,
    StepError,
    StepRuling,
    StepValue,
    decode,
)

K = TypeVar("K")
V = TypeVar("V")

_LOST = "It cannot be resumed safely: restore a backup, or see what it has done and start it under another id."
_LONG = 50  # steps and questions
_LOOKED_AT = 4
_looked_at: WeakKeyDictionary[Connection, dict[str, tuple[Fold, Stored]]] = WeakKeyDictionary()
"""The folds of the long journals that were looked at last, each with the record that it ends at."""

_AT_ONCE = 500
"""Records that are worked on before the loop's other tasks have their turn."""

_CACHED_FOLDS = 256
_CACHED_WAITING = 32
_KEPT = (Commit, StepValue, StepError, Answer, Resolution)
"""Records whose values matter after their iteration has ended."""


class RunCache(Generic[K, V]):
    """Something of each run that was here lately; the oldest go first.

    Runs that wait have a few places of their own: there may be thousands, and they must not push out those that work.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._working: dict[K, V] = {}
        self._waiting: dict[K, V] = {}

    def __contains__(self, key: K) -> bool:
        return key in self._working or key in self._waiting

    def put(self, key: K, value: V, *, waits: bool) -> None:
        self.pop(key)
        kept, size = (self._waiting, _CACHED_WAITING) if waits else (self._working, self._size)
        kept[key] = value
        if len(kept) > size:
            del kept[next(iter(kept))]

    def pop(self, key: K) -> V | None:
        return self._working.pop(key) if key in self._working else self._waiting.pop(key, None)


class FoldCache(RunCache[tuple[str, str], Fold]):
    """The folds this worker's own commits and pauses left, by step.

    One is used only if the journal's tail is still the record it ends at.
    """

    def __init__(self, size: int = _CACHED_FOLDS) -> None:
        super().__init__(size)

    def keep(self, run: str, step: str, fold: Fold) -> None:
        self.put((run, step), fold, waits=isinstance(fold.closed_by, Pause))

    def take(self, run: str, step: str, tail: int) -> Fold | None:
        """The fold up to `tail`, if it is here; it is handed over, not shared."""
        fold = self.pop((run, step))
        return fold if fold is not None and fold.upto == tail else None


async def read_fold(
    connection: Connection, run: str, step: str, head: int | None, cache: FoldCache, accepted: int | None = None
) -> Fold:
    """The fold of a step's journal up to the tail that the stream's leader names.

    Args:
        head: the sequence of its first record, if that is known.
        accepted: that of the last record that the engine has heard of, if there is one.

    Raises:
        JournalTruncated: records that must be there are gone.
        RunEnded: the run was purged.
    """
    subject = connection.names.journal(run, step)
    tail = await connection.last(JOURNAL, subject)
    if tail is None:
        if head is not None:
            raise JournalTruncated(
                f"journal head missing: run {run} began at record {head}, but its journal is empty. {_LOST}"
            )
        return Fold()
    if isinstance(decode(tail.data, tail.seq), Purged):
        raise RunEnded(f"run {run} was purged; start it under another id")
    if accepted is not None and tail.seq < accepted:
        raise JournalTruncated(
            f"journal tail missing: run {run} had come to record {accepted}, the last one there is {tail.seq}. {_LOST}"
        )
    cached = cache.take(run, step, tail.seq)
    if cached is not None:
        return cached
    remembered = await _remembered(connection, run, step)
    fold = await _from_memo(connection, subject, run, step, remembered, tail)
    return fold if fold is not None else await _from_head(connection, subject, run, tail, head)


async def look_at_fold(
    connection: Connection, run: str, step: str, head: int | None, accepted: int | None = None
) -> Fold:
    """The fold of a step, for somebody who only looks, again and again: of a long journal, only what is new is read.

    It is shared: nothing may change it, and it may grow at any await. Arguments and errors as for `read_fold`.
    """
    known = _looked_at.setdefault(connection, {})
    subject = connection.names.journal(run, step)
    while (kept := known.get(subject)) is not None:
        fold, last = kept
        tail = await connection.last(JOURNAL, subject)
        if tail is None or tail.seq < max(last.seq, accepted or 0):
            break
        rest = [tail] if tail.seq == last.seq else await _read(connection, subject, tail, last.seq)
        if rest[0].data != last.data or isinstance(decode(tail.data, tail.seq), Purged):
            break
        if known.get(subject) is kept:  # else somebody has added to it meanwhile
            del known[subject]
            await _add(connection, fold, rest[1:], decode(last.data, last.seq))
            known[subject] = kept if tail.seq == last.seq else (fold, tail)
            return fold
    known.pop(subject, None)
    fold = await read_fold(connection, run, step, head, FoldCache(), accepted)
    long = len(fold.facts.steps) + len(fold.facts.questions) > _LONG
    if long and (last := await connection.at(JOURNAL, fold.upto)) is not None:
        known[subject] = fold, last
    while len(known) > _LOOKED_AT:
        del known[next(iter(known))]
    return fold


async def read_journal(
    connection: Connection, run: str, step: str, *, start: int = 1, limit: int | None = None
) -> list[Record]:
    """Read a step's journal up to its present tail, without a claim.

    Args:
        start: the first sequence wanted.
        limit: at most so many records.
    """
    subject = connection.names.journal(run, step)
    tail = await connection.last(JOURNAL, subject)
    if tail is None or tail.seq < start:
        return []
    return await _decoded(await _read(connection, subject, tail, start, limit))


async def _decoded(stored: list[Stored]) -> list[Record]:
    records: list[Record] = []
    for message in stored:
        records.append(decode(message.data, message.seq))
        if len(records) % _AT_ONCE == 0:
            await asyncio.sleep(0)
    return records


async def _from_memo(
    connection: Connection, subject: str, run: str, step: str, remembered: Stored | None, tail: Stored
) -> Fold | None:
    """The memo's fold and what came after it; None if the journal holds another record where the memo ends."""
    found = await read_memo(connection, run, step, remembered)
    if found is None or found.upto > tail.seq:
        return None
    rest = await _read(connection, subject, tail, found.upto)
    last = decode(rest[0].data, rest[0].seq)
    if (last.seq, last.claim, last.n) != (found.upto, found.claim, found.n):
        return None
    await _add(connection, found.fold, rest[1:], last)
    return found.fold


async def _remembered(connection: Connection, run: str, step: str) -> Stored | None:
    """The newest memo any replica holds; the leader's own answer would be a third longer, and no better."""
    found = [stored async for stored in connection.read(MEMO, connection.names.memo(run, step))]
    return found[-1] if found else None


async def read_memo(connection: Connection, run: str, step: str, remembered: Stored | None) -> memo.Memo | None:
    """A stored memo with its fold; None if there is none that can be read."""
    stored = memo.parse(remembered.data) if remembered is not None else None
    if remembered is None or stored is None:
        return None
    if is_blob(stored["fold"]):
        try:
            blob = cast("dict[str, object]", stored["fold"])
            stored["fold"] = from_json(await fetch_value(connection, run, blob, name=memo.memo_name(step)))
        except JournalTruncated:
            return None  # a newer memo has taken its place, or none is there: read the journal instead
    found = memo.build(stored)
    if found is not None:
        found.fold.memo_size = len(remembered.data)
    return found


async def only_said(connection: Connection, run: str, step: str, paused: int) -> bool:
    """True if nothing was written since a pause but what people say: how a call ended, or how changed code goes on."""
    since = await read_journal(connection, run, step, start=paused + 1)
    return all(isinstance(each, Resolution | StepRuling) for each in since)


async def _from_head(connection: Connection, subject: str, run: str, tail: Stored, head: int | None) -> Fold:
    stored = await _read(connection, subject, tail, head or 1)
    first = decode(stored[0].data, stored[0].seq)
    named = head if head is not None else first.head if isinstance(first, Claim) else None
    if (named is not None and named != first.seq) or not isinstance(first, Claim):
        raise JournalTruncated(
            f"journal head missing: run {run} began at record {named or 'unknown'}, the first one there is "
            f"{first.seq}. {_LOST}"
        )
    fold = Fold()
    await _add(connection, fold, stored)
    return fold


async def _add(connection: Connection, fold: Fold, stored: list[Stored], before: Record | None = None) -> None:
    """Fold records, with the large values of those that still matter."""
    records = await _decoded(stored)
    commits = [record for record in records if record.kind == "commit" and record.advancing]
    last = commits[-1] if commits else None
    full = (last.snapshot or last.seq) if last is not None else 0
    done = last.iteration if last is not None else -1
    for record, message in zip(records, stored, strict=True):
        if record.n and before is not None and (before.claim, before.n + 1) != (record.claim, record.n):
            raise JournalTruncated(f"records of run {record.run} are missing before record {record.seq}. {_LOST}")
        before = record
        if record.seq < full and isinstance(record, Commit):
            # A later full state stands for it.
            record = record.model_copy(update={"state": None, "snapshot": None})
        elif b'"$blob"' in message.data and (
            record.iteration > done or isinstance(record, _KEPT) or is_blob(getattr(record, "preamble", None))
        ):
            record = await filled(connection, record)
        fold.add(record, len(message.data))


async def _read(
    connection: Connection, subject: str, tail: Stored, start: int, limit: int | None = None
) -> list[Stored]:
    found: list[Stored] = []
    try:
        async for stored in connection.read(JOURNAL, subject, start=start, upto=tail.seq):
            found.append(stored)
            if len(found) == limit:
                break
    except ShortRead as error:
        raise JournalTruncated(f"{subject} could not be read up to record {tail.seq}: {error}") from None
    return found


async def audit(
    connection: Connection, run: str, step: str, *, turns: int | None = None, settled: bool = True
) -> tuple[CheckReport, list[Record]]:
    """Audit the journal of one step: its records, its large values and its memo.

    Args:
        turns: how many iterations the engine has counted, if known; read it before calling.

    Returns:
        The report, and the records that it is about.
    """
    remembered = await connection.last(MEMO, connection.names.memo(run, step))
    stored = await read_journal(connection, run, step)
    records: list[Record] = []
    missing: list[Violation] = []
    for record in stored:
        try:
            records.append(await filled(connection, record))
        except JournalTruncated as error:
            records.append(record)
            missing.append(Violation("large values present", record.seq, str(error), (record,)))
    report = await asyncio.to_thread(check, records, turns=turns, settled=settled)
    if not report or missing:
        # What a memo says of a broken journal proves nothing.
        found = tuple(sorted((*missing, *report.violations), key=lambda violation: violation.seq))
        return CheckReport(report.records, found), records
    memo = await read_memo(connection, run, step, remembered)
    found = () if memo is None else await asyncio.to_thread(_memo, records, memo.upto, memo.claim, memo.n, memo.fold)
    return CheckReport(report.records, found), records


def _memo(records: list[Record], upto: int, claim: str, n: int, fold: Fold) -> tuple[Violation, ...]:
    """A memo of this journal must fold on to what the whole journal folds to."""
    last = next((record for record in records if record.seq == upto), None)
    if last is None or (last.claim, last.n) != (claim, n):
        return ()  # of another journal, or newer than what was read: never used
    whole = Fold()
    try:
        for record in records:
            whole.add(record)
            if record.seq > upto:
                fold.add(record)
    except JournalError as error:
        return (Violation("memo and rest fold to the whole", upto, str(error), (last,)),)
    # The bytes since the last whole state only decide on cost, and are not counted here.
    fold.bytes_since = whole.bytes_since
    if fold == whole:
        return ()
    names = [name for name in Fold.__slots__ if getattr(fold, name) != getattr(whole, name)]
    return (Violation("memo and rest fold to the whole", upto, f"it differs in {', '.join(names)}", (last,)),)
