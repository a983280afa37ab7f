"""Read a journal up to its tail, starting from this worker's cache, a memo or the head.

The tail comes from the stream leader, because a follower may lag. Missing records raise `JournalTruncated`: resuming
from an empty journal would repeat every call.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from weakref import WeakKeyDictionary

from pydantic_core import from_json

from agentbook.base.errors import JournalError, JournalTruncated, RunEnded
from agentbook.base.ids import root_of
from agentbook.durable.journal import fold_cache
from agentbook.durable.journal.check import CheckReport, Violation, check
from agentbook.durable.journal.checkpoints import records_used_by
from agentbook.durable.journal.fold import Fold
from agentbook.durable.journal.payloads import fetch_value, filled, is_blob
from agentbook.durable.journal.records import (
    Answer,
    Claim,
    Commit,
    Pause,
    Purged,
    Record,
    Replaced,
    Resolution,
    StepError,
    StepRuling,
    StepValue,
    decode,
)
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.refusals import ShortRead, Stored
from agentbook.jetstream.client.streams import JOURNAL, MEMO

_LOST = "It cannot be resumed safely. Restore a backup, or check what it has done and start it under another id."
_LONG = 50  # steps and questions
_CACHED_VIEWED = 4
_viewed: WeakKeyDictionary[Connection, dict[str, tuple[Fold, Stored]]] = WeakKeyDictionary()
"""A cache of the derived state of recently viewed long journals, each with its last record."""

_DECODE_BATCH = 500

_CACHED_RUNS = 256
_CACHED_WAITING = 32
_CACHED_RECENT = 8
_KEPT = (Commit, StepValue, StepError, Answer, Resolution)
"""Records whose values are still needed after their turn has ended."""


class RunCache[K, V]:
    """A bounded cache with one entry per run, which evicts the oldest entry first.

    Waiting runs have a separate, smaller capacity, so that thousands of them cannot evict the active runs.
    """

    def __init__(self, size: int = _CACHED_RUNS) -> None:
        self._size = size
        self._working: dict[K, V] = {}
        self._waiting: dict[K, V] = {}

    def __contains__(self, key: K) -> bool:
        return key in self._working or key in self._waiting

    def put(self, key: K, value: V, *, waits: bool) -> None:
        self.pop(key)
        if waits:
            entries = self._waiting
            size = _CACHED_WAITING
        else:
            entries = self._working
            size = self._size
        entries[key] = value
        if len(entries) > size:
            del entries[next(iter(entries))]

    def pop(self, key: K) -> V | None:
        return self._working.pop(key) if key in self._working else self._waiting.pop(key, None)


class FoldCache(RunCache[tuple[str, str], Fold]):
    """Caches each run's `Fold` at this worker's last commit or pause. An entry is stale once the journal grows."""

    def keep(self, run: str, step: str, fold: Fold) -> None:
        self.put((run, step), fold, waits=isinstance(fold.closed_by, Pause))

    def peek(self, run: str, step: str) -> Fold | None:
        return self._working.get((run, step))

    def take(self, run: str, step: str, tail: int) -> Fold | None:
        """Remove and return the cached fold if it ends at `tail`. The caller then owns it."""
        fold = self.pop((run, step))
        return fold if fold is not None and fold.upto == tail else None

    def take_continued(self, run: str, step: str, commit: int | None) -> Fold | None:
        """Like `take`, but only for a fold that ends with the `commit` of a turn that another turn follows."""
        fold = self.peek(run, step)
        if fold is None:
            return None
        last = fold.closed_by
        if isinstance(last, Commit) and last.seq == commit and last.action == "continue":
            return self.take(run, step, last.seq)
        return None


class RecentReads[K, V]:
    """What each connection has read of its most recent runs, so that a conversation is not read for every message."""

    def __init__(self) -> None:
        self._caches = WeakKeyDictionary[Connection, RunCache[tuple[str, str], dict[K, V]]]()

    def of(self, connection: Connection, run: str) -> dict[K, V]:
        """Return the entries of a run and its sub-agents. A server that has restarted may have lost what was read."""
        cache = self._caches.setdefault(connection, RunCache(_CACHED_RECENT))
        key = (connection.server_instance, root_of(run))
        entries = cache.pop(key) or {}
        cache.put(key, entries, waits=False)
        return entries


_journals = RecentReads[object, tuple[Sequence[Record], Stored]]()


async def read_fold(
    connection: Connection, run: str, step: str, head: int | None, cache: FoldCache, accepted: int | None = None
) -> Fold:
    """Read a journal up to its last record on the stream leader, and return the derived state.

    Args:
        head: sequence of the first record, if known.
        accepted: sequence of the last record that the engine has accepted, if any.

    Raises:
        JournalTruncated: required records are missing.
        RunEnded: the run was purged.
    """
    subject = connection.names.journal(run, step)
    tail = await connection.last(JOURNAL, subject)
    if tail is None:
        if head is not None:
            raise JournalTruncated(
                f"Journal head missing: run {run} started at record {head}, but its journal is empty. {_LOST}"
            )
        return Fold()
    if isinstance(decode(tail.data, tail.seq), Purged):
        raise RunEnded(f"Run {run} was purged. To repeat its work and its effects, use another id.")
    if accepted is not None and tail.seq < accepted:
        raise JournalTruncated(
            f"Journal tail missing: run {run} had reached record {accepted}, but its last record is {tail.seq}. {_LOST}"
        )
    cached = cache.take(run, step, tail.seq)
    if cached is not None:
        return cached
    stored_memo = await _newest_memo(connection, run, step)
    fold = await _from_memo(connection, subject, run, step, stored_memo, tail)
    if fold is not None:
        return fold
    return await _from_head(connection, subject, run, tail, head)


async def look_at_fold(
    connection: Connection, run: str, step: str, head: int | None, accepted: int | None = None
) -> Fold:
    """Like `read_fold`, but for repeated read-only use. Long journals are cached and read incrementally.

    The fold is shared. Do not mutate it, and expect it to grow at any await.
    """
    cache = _viewed.setdefault(connection, {})
    subject = connection.names.journal(run, step)
    while entry := cache.get(subject):
        fold, last = entry
        tail = await connection.last(JOURNAL, subject)
        if tail is None or tail.seq < max(last.seq, accepted or 0):
            break
        rest = [tail] if tail.seq == last.seq else await _read(connection, subject, tail, last.seq)
        if rest[0].data != last.data or isinstance(decode(tail.data, tail.seq), Purged):
            break
        if cache.get(subject) is entry:  # otherwise another task has extended it
            del cache[subject]
            await _add(connection, fold, rest[1:], decode(last.data, last.seq))
            cache[subject] = entry if tail.seq == last.seq else (fold, tail)
            return fold
    cache.pop(subject, None)
    fold = await read_fold(connection, run, step, head, FoldCache(), accepted)
    if len(fold.facts.steps) + len(fold.facts.questions) > _LONG:
        last = await connection.at(JOURNAL, fold.upto)
        if last is not None:
            cache[subject] = fold, last
    while len(cache) > _CACHED_VIEWED:
        del cache[next(iter(cache))]
    return fold


async def read_journal(
    connection: Connection,
    run: str,
    step: str,
    *,
    start: int = 1,
    limit: int | None = None,
    matching: re.Pattern[bytes] | None = None,
) -> list[Record]:
    """Read a journal's records without claiming it, from sequence `start` to the tail, and at most `limit`.

    With `matching`, only the records whose JSON contains that pattern are decoded and returned.
    """
    stored = await read_stored(connection, connection.names.journal(run, step), start, limit)
    if matching is not None:
        stored = [message for message in stored if matching.search(message.data)]
    return await _decoded(stored)


async def look_at_journal(
    connection: Connection, run: str, step: str, matching: re.Pattern[bytes] | None = None
) -> Sequence[Record]:
    """Like `read_journal`, but download only the new records. The others are the objects that it returned before."""
    subject = connection.names.journal(run, step)
    tail = await connection.last(JOURNAL, subject)
    if tail is None:
        return []
    cache = _journals.of(connection, run)
    records, last = cache.get((subject, matching), ((), None))
    rest: list[Stored] = []
    if last is not None and last.seq <= tail.seq:
        rest = [tail] if last.seq == tail.seq else await _read(connection, subject, tail, last.seq)
    if last is not None and rest and rest[0].data == last.data:
        del rest[0]
    else:  # the run may have been purged
        records = ()
        rest = await _read(connection, subject, tail, 1)
    new = [stored for stored in rest if matching is None or matching.search(stored.data)]
    records = (*records, *await _decoded(new))
    if not isinstance(decode(tail.data, tail.seq), Purged):  # which is written before the other records are removed
        cache[subject, matching] = records, tail
    return records


async def read_stored(connection: Connection, subject: str, start: int = 1, limit: int | None = None) -> list[Stored]:
    """Like `read_journal`, but without decoding the records."""
    tail = await connection.last(JOURNAL, subject)
    if tail is None or tail.seq < start:
        return []
    return await _read(connection, subject, tail, start, limit)


async def _decoded(stored: list[Stored]) -> list[Record]:
    records: list[Record] = []
    for message in stored:
        records.append(decode(message.data, message.seq))
        if len(records) % _DECODE_BATCH == 0:
            await asyncio.sleep(0)
    return records


async def _from_memo(
    connection: Connection, subject: str, run: str, step: str, stored_memo: Stored | None, tail: Stored
) -> Fold | None:
    """Return the cached state in a memo plus all later records, or None if the memo does not match the journal."""
    found = await read_memo(connection, run, step, stored_memo)
    if found is None or found.upto > tail.seq:
        return None
    rest = await _read(connection, subject, tail, found.upto)
    last = decode(rest[0].data, rest[0].seq)
    if (last.seq, last.claim, last.n) != (found.upto, found.claim, found.n):
        return None
    await _add(connection, found.fold, rest[1:], last)
    return found.fold


async def _newest_memo(connection: Connection, run: str, step: str) -> Stored | None:
    """Read the newest memo from any replica. The leader's reply would be a third larger and no more useful."""
    found = [stored async for stored in connection.read(MEMO, connection.names.memo(run, step))]
    return found[-1] if found else None


async def read_memo(connection: Connection, run: str, step: str, stored_memo: Stored | None) -> fold_cache.Memo | None:
    data = b"" if stored_memo is None else fold_cache.expanded(stored_memo.data)
    stored = fold_cache.parse(data)
    if stored is None:
        return None
    if is_blob(stored["fold"]):
        try:
            blob = await fetch_value(connection, run, stored["fold"], name=fold_cache.memo_name(step))
            data = fold_cache.expanded(blob)
        except JournalTruncated:
            return None  # the blob was replaced or is missing: read the journal instead
        stored["fold"] = from_json(data)
    found = fold_cache.build(stored)
    if found is not None:
        found.fold.memo_size = len(data)
    return found


async def only_user_records_since(connection: Connection, run: str, step: str, paused: int) -> bool:
    """Return whether only resolutions and overrides were written after the pause at sequence `paused`."""
    since = await read_journal(connection, run, step, start=paused + 1)
    if any(isinstance(record, StepRuling) and record.ruling == "retried" for record in since):
        return False  # the suspended code has already received the error of that step
    return all(isinstance(record, Resolution | StepRuling) for record in since)


async def _from_head(connection: Connection, subject: str, run: str, tail: Stored, head: int | None) -> Fold:
    stored = await _read(connection, subject, tail, head or 1)
    first = decode(stored[0].data, stored[0].seq)
    named = head
    if named is None and isinstance(first, Claim):
        named = first.head
    if (named is not None and named != first.seq) or not isinstance(first, Claim | Replaced):
        raise JournalTruncated(
            f"Journal head missing: run {run} started at record {named or 'unknown'}, but its first record is "
            f"{first.seq}. {_LOST}"
        )
    fold = Fold()
    await _add(connection, fold, stored)
    return fold


async def _add(connection: Connection, fold: Fold, stored: list[Stored], before: Record | None = None) -> None:
    records = await _decoded(stored)
    commits = [record for record in records if record.kind == "commit" and record.advancing]
    last_full_state = 0
    last_ended_turn = -1
    if commits:
        last = commits[-1]
        last_full_state = last.snapshot or last.seq
        last_ended_turn = last.iteration
    # A later full state replaces the earlier ones, so only the newer commits are loaded.
    current = {commit.seq: await filled(connection, commit) for commit in commits if commit.seq >= last_full_state}
    needed = {record.seq for record in records if record.iteration > last_ended_turn or isinstance(record, _KEPT)}
    for commit in current.values():
        needed.update(records_used_by(commit))
    for record, message in zip(records, stored, strict=True):
        if record.n and before is not None and (before.claim, before.n + 1) != (record.claim, record.n):
            raise JournalTruncated(f"Records of run {record.run} are missing before record {record.seq}. {_LOST}")
        before = record
        if record.seq < last_full_state and isinstance(record, Commit):
            record = record.model_copy(update={"state": None, "snapshot": None})
        elif record.seq in current:
            record = current[record.seq]
        elif record.seq in needed and b'"$blob"' in message.data:
            record = await filled(connection, record)
        fold.add(record, len(message.data))


async def _read(
    connection: Connection, subject: str, tail: Stored, start: int, limit: int | None = None
) -> list[Stored]:
    found: list[Stored] = []
    size = 4096 if limit and limit <= 4 else None
    try:
        async for stored in connection.read(JOURNAL, subject, start=start, upto=tail.seq, size=size):
            found.append(stored)
            if len(found) == limit:
                break
    except ShortRead as error:
        raise JournalTruncated(f"Cannot read {subject} up to record {tail.seq}: {error}") from None
    return found


async def audit(
    connection: Connection, run: str, step: str, *, turns: int | None = None, settled: bool = True
) -> tuple[CheckReport, list[Record]]:
    """Audit a journal's records, large values and memo. Read `turns`, the engine's count, before calling."""
    stored_memo = await connection.last(MEMO, connection.names.memo(run, step))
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
        # Comparing a memo with a broken journal proves nothing.
        found = tuple(sorted((*missing, *report.violations), key=lambda violation: violation.seq))
        return CheckReport(report.records, found), records
    memo = await read_memo(connection, run, step, stored_memo)
    if memo is None:
        return CheckReport(report.records, ()), records
    found = await asyncio.to_thread(_memo, records, memo.upto, memo.claim, memo.n, memo.fold)
    return CheckReport(report.records, found), records


def _memo(records: list[Record], upto: int, claim: str, n: int, fold: Fold) -> tuple[Violation, ...]:
    """Check that the cached state (memo) plus the later records gives the same state as reading the whole journal."""
    last = next((record for record in records if record.seq == upto), None)
    if last is None or (last.claim, last.n) != (claim, n):
        return ()  # the memo is from another journal, or newer than this read, and would not be used
    whole = Fold()
    try:
        for record in records:
            whole.add(record)
            if record.seq > upto:
                fold.add(record)
    except JournalError as error:
        return (Violation("the memo agrees with the journal", upto, str(error), (last,)),)
    if fold == whole:
        return ()
    names = [name for name in Fold.__slots__ if getattr(fold, name) != getattr(whole, name)]
    return (Violation("the memo agrees with the journal", upto, f"it differs in {', '.join(names)}", (last,)),)
