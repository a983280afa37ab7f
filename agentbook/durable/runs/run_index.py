"""Find and count runs without reading every snapshot (internals/runs.md, The index of runs).

Saving a snapshot removes the previous one and appends to the stream, so a range of old sequences can only lose
messages. The index summarizes such ranges, and readers add the snapshots after the last one. An outdated index
therefore costs time but misses no run, and a run writes nothing for it.
"""

from __future__ import annotations

import hashlib
import heapq
import logging
import math
import struct
import zlib
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from datetime import datetime
from functools import lru_cache
from itertools import groupby
from typing import NamedTuple

from pydantic import BaseModel, ValidationError

from agentbook.base import codec
from agentbook.base.errors import JournalError
from agentbook.durable.runs import storage
from agentbook.durable.runs.filters import RunFilter, place_of
from agentbook.durable.runs.snapshots import RunSnapshot, is_judge
from agentbook.durable.runs.status_words import STOPPED, is_stopped
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.refusals import PublishError, Stored
from agentbook.jetstream.client.streams import MEMO, RUNS

log = logging.getLogger(__name__)

SEGMENT_SIZE = 64
"""The number of snapshots in a new segment."""

_SEGMENTS = 500
"""A book with more segments gets larger ones, so that its index fits in one message."""

_SAVE_EVERY = 64
"""The number of new segments after which progress is saved, because a reader with a time limit may be cancelled."""

_FEW = 8
"""Up to this many snapshots are read one by one. For a page, the server also counts all that follow, which is slow."""

_LABEL_BYTES = 512
"""The size of a segment's Bloom filter. With 400 different labels, it causes a needless read once in 100 queries."""

_ALL = ">"  # the server matches this without examining the subjects, unlike ``run.*``

Report = Callable[[str, int, int], None]
"""Receives the progress of a long read: its activity, the number of runs that are done, and their total."""


def no_report(activity: str, done: int, total: int) -> None:
    """Ignore the progress of a read."""


class IndexEntry(NamedTuple):
    """A stored snapshot. If it cannot be decoded, `snapshot` is None and `error` says why."""

    run: str
    seq: int
    time: str
    snapshot: RunSnapshot | None
    error: JournalError | None = None

    @classmethod
    def of(cls, stored: Stored) -> IndexEntry:
        run = stored.subject.rpartition(".")[2]
        try:
            return cls(run, stored.seq, stored.time, storage.decode_snapshot(stored.data, run))
        except JournalError as error:
            return cls(run, stored.seq, stored.time, None, error)

    @property
    def unfinished(self) -> bool:
        return self.snapshot is None or self.snapshot.unfinished


class Traits(NamedTuple):
    """What the runs of a `Group` have in common.

    Attributes:
        is_auxiliary: True for a judgement, and for an earlier run of a batch's row.
        has_note: True for an error, a reason or a warning.
    """

    status: str
    agent: str
    batch: str
    unfinished: bool
    is_auxiliary: bool
    has_note: bool
    is_stopped: bool = False


class Group(NamedTuple):
    """Similar runs in one segment, without sub-agents. `oldest` and `newest` are start times."""

    traits: Traits
    size: int
    oldest: str
    newest: str


class Span(NamedTuple):
    """The sequences from `first` to `last`, which held `size` snapshots when they were read."""

    first: int
    last: int
    size: int


class Segment(NamedTuple):
    """The summary of a span.

    Attributes:
        anchor: the sequence and time of its last snapshot, which identify the stream's history up to there.
        unfinished: where its unfinished and unreadable runs are.
        labels: a Bloom filter of its runs' labels, each as ``name`` and as ``name=value``.
    """

    span: Span
    anchor: tuple[int, str] | None
    groups: list[Group]
    unfinished: list[Span]
    labels: bytes


class _Memo(BaseModel, defer_build=codec.DEFER_BUILD, ser_json_bytes="base64", val_json_bytes="base64"):
    segments: list[Segment]


@dataclass(slots=True)
class RunIndex:
    """The segments of a book and the snapshots after them, for one query. Create it with `read`.

    Attributes:
        recent: the snapshots after the last segment, by run id. They replace those in segments.
        reached: the sequence up to which the stream has been read.
    """

    connection: Connection
    segments: list[Segment]
    report: Report
    recent: dict[str, IndexEntry] = field(default_factory=dict[str, IndexEntry])
    reached: int = 0

    @classmethod
    async def read(cls, connection: Connection, report: Report = no_report) -> RunIndex:
        """Load the index and bring it up to date. Save it for the next reader if it has changed."""
        saved = await _load(connection)
        segments = await recount(connection, await _anchored(connection, saved))
        index = cls(connection, segments, report)
        state = await connection.state(RUNS)
        size = max(SEGMENT_SIZE, state["messages"] // _SEGMENTS)
        await index._merge(size)
        await index._extend(state["last_seq"], state["messages"], size)
        if index.segments != saved:
            await index._save()
        return index

    def counts(self, *, stopped_apart: bool = False) -> Counter[str]:
        """Count the runs by the status that is shown. With `stopped_apart`, a stopped one counts as ``stopped``."""
        groups = _groups(self.recent.values())
        for segment in self.segments:
            groups += segment.groups
        counts = Counter[str]()
        for group in groups:
            name = STOPPED if stopped_apart and group.traits.is_stopped else group.traits.status
            counts[name] += group.size
        return counts

    async def unfinished(self) -> list[IndexEntry]:
        """Return the unfinished and unreadable runs, including sub-agents, in the order in which they were saved."""
        spans = [span for segment in self.segments for span in segment.unfinished]
        found = await read_spans(self.connection, spans)
        if spans:
            await self._catch_up()
        return [entry for entry in self._with_recent(found) if entry.unfinished]

    async def newest(self, wanted: RunFilter, limit: int) -> list[RunSnapshot]:
        """Return the `limit` matching runs that started last, newest first."""
        candidates = _candidates(self.segments, wanted)
        found: list[IndexEntry] = []
        runs = _matching(self.recent.values(), wanted)
        total = _runs_in(candidates)
        taken = 0
        while candidates and not _is_complete(runs, limit, candidates[-1].newest):
            self.report("Searching", total - _runs_in(candidates), total)
            count = max(taken, 1)  # doubles, so that a long list needs few requests
            spans = [span for candidate in candidates[-count:] for span in candidate.spans]
            del candidates[-count:]
            taken += count
            entries = await read_spans(self.connection, spans)
            found += [entry for entry in entries if entry.snapshot and wanted.matches(entry.snapshot)]
            await self._catch_up()
            runs = _matching(self._with_recent(found), wanted)
        return heapq.nlargest(limit, runs, key=place_of)

    def _with_recent(self, older: Iterable[IndexEntry]) -> list[IndexEntry]:
        entries = {entry.run: entry for entry in older} | self.recent
        return sorted(entries.values(), key=lambda entry: entry.seq)

    async def _catch_up(self) -> None:
        """Read the newest snapshots. This must follow the reading of a segment, which a run may just have left."""
        last_seq = (await self.connection.state(RUNS))["last_seq"]
        if last_seq <= self.reached:
            return
        async for stored in storage.scan(self.connection, _ALL, self.reached + 1, last_seq):
            self._add(stored)

    def _add(self, stored: Stored) -> None:
        entry = IndexEntry.of(stored)
        self.recent[entry.run] = entry
        self.reached = entry.seq

    async def _extend(self, last_seq: int, messages: int, size: int) -> None:
        if self.segments:
            self.reached = self.segments[-1].span.last
        first = self.reached + 1
        async for stored in storage.scan(self.connection, _ALL, first, last_seq):
            self._add(stored)
            if len(self.recent) < size:
                continue
            self.segments.append(_summarize(first, self.reached, self._with_recent(())))
            self.recent = {}
            first = self.reached + 1
            self.report("Indexing", min(_size(self.segments), messages), messages)
            if len(self.segments) % _SAVE_EVERY == 0:
                await self._save()

    async def _merge(self, size: int) -> None:
        known = {segment.span: segment for segment in self.segments}
        spans = _joined(known, size)
        self.segments = [known.get(span) or await _read_segment(self.connection, span) for span in spans]

    async def _save(self) -> None:
        # Any index is valid, so it does not matter which of several readers writes last.
        data = zlib.compress(_Memo(segments=self.segments).model_dump_json().encode())
        try:
            await self.connection.publish(_subject(self.connection), data, timeout=1.0)
        except PublishError as error:
            log.info("Failed to save the index of runs, so the next listing reads more: %s", error)


async def unfinished_runs(
    connection: Connection, unreadable: dict[str, JournalError] | None = None
) -> list[RunSnapshot]:
    """Return the unfinished runs and sub-agents. Collect the errors of unreadable ones in `unreadable`, by run id."""
    index = await RunIndex.read(connection)
    entries = await index.unfinished()
    if unreadable is not None:
        unreadable.update({entry.run: entry.error for entry in entries if entry.error is not None})
    return [entry.snapshot for entry in entries if entry.snapshot is not None]


async def read_spans(connection: Connection, spans: Iterable[Span]) -> list[IndexEntry]:
    """Return the snapshots that are still in these spans, in the order in which they were saved."""
    entries: list[IndexEntry] = []
    for span in _joined(sorted(spans), math.inf):
        async with aclosing(_messages_from(connection, span)) as messages:
            async for stored in messages:
                if stored.seq <= span.last:
                    entries.append(IndexEntry.of(stored))
                if stored.seq >= span.last:
                    break
    return entries


def _messages_from(connection: Connection, span: Span) -> AsyncGenerator[Stored]:
    if span.size > _FEW:
        return storage.scan(connection, _ALL, span.first, span.last, batch=span.size + 1)
    return _one_by_one(connection, span.first)


async def _one_by_one(connection: Connection, start: int) -> AsyncGenerator[Stored]:
    stored = await connection.next(RUNS, _ALL, start)
    while stored is not None:
        yield stored
        stored = await connection.next(RUNS, _ALL, stored.seq + 1)


def _joined(spans: Iterable[Span], most: float) -> list[Span]:
    """Join adjacent spans, as long as the result has at most `most` snapshots."""
    joined: list[Span] = []
    for span in spans:
        is_adjacent = bool(joined) and joined[-1].last + 1 == span.first
        if is_adjacent and joined[-1].size + span.size <= most:
            joined[-1] = Span(joined[-1].first, span.last, joined[-1].size + span.size)
        else:
            joined.append(span)
    return joined


async def recount(connection: Connection, segments: list[Segment]) -> list[Segment]:
    """Summarize again those of consecutive segments whose size has changed. They are found by bisection."""
    if not segments:
        return []
    size = await _size_now(connection, segments)
    if size == _size(segments):
        return segments
    if len(segments) == 1:
        return [await _read_segment(connection, segments[0].span)]
    middle = len(segments) // 2
    older = segments[:middle]
    newer = await recount(connection, segments[middle:])
    if size != _size(older + newer):
        older = await recount(connection, older)
    return older + newer


def _size(segments: Iterable[Segment]) -> int:
    return sum(segment.span.size for segment in segments)


async def _size_now(connection: Connection, segments: Sequence[Segment]) -> int:
    """Ask the server how many snapshots consecutive segments have.

    Runs that start between the requests blur the answer. In doubt the recorded size stands, and a later reader corrects
    it. Otherwise every listing of a busy book would read all of its segments.
    """
    recorded = _size(segments)
    end = segments[-1].span.last + 1
    following = await connection.count_from(RUNS, end)
    total = await connection.count_from(RUNS, segments[0].span.first)
    at_most = total - following
    if at_most <= recorded:
        return at_most
    at_least = total - await connection.count_from(RUNS, end)
    return max(at_least, recorded)


def _subject(connection: Connection) -> str:
    return connection.names.memo("$book", "runs")


async def _load(connection: Connection) -> list[Segment]:
    stored = await connection.last(MEMO, _subject(connection))
    if stored is None:
        return []
    return list(_decode(stored.data))


@lru_cache(maxsize=1)  # the index rarely changes between two listings
def _decode(data: bytes) -> Sequence[Segment]:
    try:
        return _Memo.model_validate_json(zlib.decompress(data)).segments
    except (zlib.error, ValidationError):
        return []  # an index that is damaged, or has another layout, is rebuilt


async def _anchored(connection: Connection, saved: Sequence[Segment]) -> list[Segment]:
    """Return the segments up to the last one whose anchor is still stored.

    A stream that has lost its end in a power failure, or was recreated, uses the same sequences for other snapshots.
    """
    segments = list(saved)
    while segments:
        segment = segments.pop()
        if segment.anchor is None:
            continue
        seq, time = segment.anchor
        stored = await connection.at(RUNS, seq)
        if stored is not None and datetime.fromisoformat(stored.time) == datetime.fromisoformat(time):
            verified = segment.span._replace(last=seq)
            return [*segments, segment._replace(span=verified)]
    return []


async def _read_segment(connection: Connection, span: Span) -> Segment:
    return _summarize(span.first, span.last, await read_spans(connection, [span]))


def _summarize(first: int, last: int, entries: Sequence[IndexEntry]) -> Segment:
    unfinished: list[Span] = []
    for is_unfinished, neighbors in groupby(entries, key=lambda entry: entry.unfinished):
        if is_unfinished:
            sequences = [entry.seq for entry in neighbors]
            unfinished.append(Span(sequences[0], sequences[-1], len(sequences)))
    anchor = (entries[-1].seq, entries[-1].time) if entries else None
    return Segment(Span(first, last, len(entries)), anchor, _groups(entries), unfinished, _label_filter(entries))


def _label_filter(entries: Iterable[IndexEntry]) -> bytes:
    labels: set[str] = set()
    for entry in entries:
        if entry.snapshot is not None:
            for name, value in entry.snapshot.labels.items():
                labels.update((name, f"{name}={value}"))
    return _bits_of(labels).to_bytes(_LABEL_BYTES)


def _bits_of(labels: Iterable[str]) -> int:
    """Return the bits that labels set in a Bloom filter: four each, which are the same in every process."""
    bits = 0
    for label in labels:
        digest = hashlib.sha256(label.encode(errors="surrogatepass")).digest()
        for number in struct.unpack_from(">4H", digest):
            bits |= 1 << number % (8 * _LABEL_BYTES)
    return bits


def _groups(entries: Iterable[IndexEntry]) -> list[Group]:
    members: dict[Traits, list[RunSnapshot]] = {}
    for entry in entries:
        run = entry.snapshot
        if run is not None and run.parent is None:
            members.setdefault(_traits(run), []).append(run)
    groups: list[Group] = []
    for traits, runs in members.items():
        starts = [run.created for run in runs]
        groups.append(Group(traits, len(runs), min(starts), max(starts)))
    return groups


def _traits(run: RunSnapshot) -> Traits:
    cause = run.final and (run.final.error or run.final.reason)
    has_note = bool(cause or run.step.doubts or run.skipped or run.redacted)
    is_auxiliary = run.superseded or is_judge(run.run, run.title)
    return Traits(run.shown.status, run.shown_type, run.batch, run.unfinished, is_auxiliary, has_note, is_stopped(run))


class _Candidate(NamedTuple):
    newest: str
    spans: list[Span]


def _candidates(segments: Iterable[Segment], wanted: RunFilter) -> list[_Candidate]:
    """Return where matching runs may be. The place with the newest run comes last."""
    candidates: list[_Candidate] = []
    label_bits = 0 if wanted.label is None else _bits_of([wanted.label])
    for segment in segments:
        if int.from_bytes(segment.labels) & label_bits != label_bits:
            continue
        groups = [group for group in segment.groups if _may_match(group, wanted)]
        if not groups:
            continue
        spans = [segment.span]
        if all(group.traits.unfinished for group in groups):
            spans = segment.unfinished
        candidates.append(_Candidate(max(group.newest for group in groups), spans))
    return sorted(candidates)


def _runs_in(candidates: Iterable[_Candidate]) -> int:
    return sum(span.size for candidate in candidates for span in candidate.spans)


def _may_match(group: Group, wanted: RunFilter) -> bool:
    traits = group.traits
    return wanted.accepts(traits.status, traits.agent, traits.batch) and wanted.overlaps(group.oldest, group.newest)


def _matching(entries: Iterable[IndexEntry], wanted: RunFilter) -> list[RunSnapshot]:
    return [entry.snapshot for entry in entries if entry.snapshot and wanted.matches(entry.snapshot)]


def _is_complete(runs: Iterable[RunSnapshot], limit: int, newest_unread: str) -> bool:
    return sum(run.created > newest_unread for run in runs) >= limit
