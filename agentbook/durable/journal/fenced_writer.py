"""The only way to write a journal. It implements fencing: of two processes that hold a run, only one can write.

Every record is published with the sequence of the last record that its writer knows, and the server stores it only if
that is still the journal's last record, its *tail* (internals/journal.md, Append). Suppose that worker A stalls, and
worker B takes the run over:

    A appends `tool.intent`, expecting tail 7      stored as 8
    A stalls, and its task is delivered to B
    B appends `claim`, expecting tail 8            stored as 9
    A wakes up, and appends `tool.result`,
        expecting tail 8                           refused: the tail is 9, so A raises `Fenced`

No lock, lease or clock takes part, so the length of the stall does not matter. A cannot catch up either: under one
claim, a writer learns a new tail only from its own stored records. The fence protects the journal and nothing else.
A's tool may still have its effect, so B starts that call again only if the tool is safe (`replay_by_position.py`).

Read `Writer.append`, and follow it through `_append` and `_store_pending` to `_publish`, which has the fence.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import cast

from agentbook.base.errors import (
    AgentbookError,
    Committed,
    ConfigError,
    Fenced,
    JournalFull,
    JournalTruncated,
    JournalUnavailable,
    PayloadTooLarge,
    Signal,
    UsageError,
)
from agentbook.base.failpoints import failpoint
from agentbook.durable.journal.fold import Fold
from agentbook.durable.journal.payloads import spill
from agentbook.durable.journal.record_drafts import RecordDraft
from agentbook.durable.journal.records import (
    Claim,
    Commit,
    KeyRevoked,
    Pause,
    Purged,
    Record,
    Replaced,
    Resolution,
    StepRuling,
    StepSkipped,
    decode,
    timestamp,
)
from agentbook.durable.journal.redaction import LocalRedactor, Redactor
from agentbook.durable.journal.redaction_notices import announce, with_redactions
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.outages import is_patient
from agentbook.jetstream.client.refusals import (
    ApiError,
    PermissionDenied,
    PublishError,
    StreamFull,
    TooLarge,
    Undecided,
    WrongLastSequence,
)
from agentbook.jetstream.client.streams import JOURNAL

log = logging.getLogger(__name__)


Before = Callable[[], Awaitable[None]] | None
"""Awaited just before a record is sent, when no other record of its writer can come between."""

HOST = "Agentbook-Host"
"""Header of a pause record: the id of the book whose process holds the suspended code and gets first try to resume."""

SERVER = "Agentbook-Server"
"""Header of a claim, used to detect a server restart since the claim (`Connection.server_instance`)."""

TAKEOVER = "Agentbook-Takeover"
"""Header of a claim that continues an interrupted attempt of a root run. The metrics count such claims."""

_OUTCOMES = frozenset({"model", "tool.partial", "tool.result", "step.value", "step.error", "saga.compensated"})
"""Record kinds that report work that has already happened."""

_RESULTS = _OUTCOMES - {"tool.partial"}

_LOCAL_KNOWLEDGE = _RESULTS | {"tool.intent", "step.attempt"}
"""While a record of these kinds is unconfirmed, only this process knows whether and how its call has run."""

_JUST_NOW = 0.0005
"""Seconds after a confirmed write in which no other process can have read the journal and claimed it."""

_AFTER_CLAIM = 0.005
"""The same limit after a claim. It is longer, so that the holder can build a request, and ends at its first await."""


@dataclass(frozen=True, slots=True)
class Place:
    run: str
    step: str
    iteration: int
    attempt: int


@dataclass(slots=True)
class _Pending:
    """A record that was sent and is not confirmed yet.

    Attributes:
        record: the record as the caller passed it.
        n: its number within the claim.
        read: the record as a replay will read it, including its large values.
        what: its description, for error messages.
        found: the sequence of another writer's record at the tail, once the server has refused this one.
    """

    record: Record | RecordDraft[Record]
    n: int
    data: bytes
    read: Record
    what: str
    ttl: str | None
    found: int | None = None


@dataclass(frozen=True, slots=True)
class Unwritten:
    """A record that was sent with the tail `expected`, and is not confirmed. The rest is as in `_Pending`."""

    record: Record
    what: str
    expected: int
    found: int | None


class TailMoved(Exception):
    """Another writer has appended to the journal: this writer is fenced, or lost the race to claim the run."""


class Writer:
    """Appends records to a journal under one claim, and applies each stored record to `fold`.

    Attributes:
        claimed_at: sequence of the claim, or 0 until it is stored.
        book: a copy of `Fold.book`, because a paused run releases its fold.
        fold: the run's state, derived from all records up to this writer's last one.
        parent: the parent run's writer for a sub-agent, otherwise None.
        ended_by: the signal that ended this writer. Every later append raises it again.
        host: the id of the book that hosts the code of a paused run, or "".
        before_call: set in a dry run, where it never returns. Await it, with a name and a key, before any call starts.
        on_stored: called with each record that this writer has stored.
    """

    def __init__(
        self,
        connection: Connection,
        place: Place,
        claim: str,
        fold: Fold,
        *,
        deadline: float,
        redactor: Redactor,
        parent: Writer | None = None,
    ) -> None:
        self.place = place
        self.parent = parent
        self._redactor = redactor if isinstance(redactor, LocalRedactor) else LocalRedactor(redactor)
        self.claim = claim
        self.claimed_at = 0
        self.book = fold.book
        self.fold = fold
        self.ended_by: Signal | None = None
        self.host = ""
        self.before_call: Callable[[str, str], Awaitable[None]] | None = None
        self.on_stored: Callable[[Record], None] | None = None
        self.clock = connection.clock
        self._connection = connection
        self._subject = connection.names.journal(place.run, place.step)
        self._deadline = deadline
        self._next_number = 0
        self._stored_at = -math.inf
        self._has_just_claimed = False
        # "commit" or "pause", once this claim's last record is stored. Writing on is then a bug, and not a signal.
        self._final_kind = ""
        self._pending: _Pending | None = None
        self._queued: tuple[tuple[Record | RecordDraft[Record], str, LocalRedactor], ...] = ()
        self._sending: asyncio.Task[None] | None = None
        self._outcomes_in_flight = 0
        self._lock = asyncio.Lock()
        self._closing: asyncio.Event | None = None
        self._record_stored: asyncio.Event | None = None

    async def append[R: Record](
        self, record: R | RecordDraft[R], *, what: str = "a record", before: Before = None
    ) -> R:
        """Add the envelope to a record, append it at this writer's tail, and return it as stored.

        A patient task (internals/journal.md, Outages) waits out an unavailable server or a full stream.

        Raises:
            Fenced: a newer claim holds the journal.
            JournalTruncated: the journal is unexpectedly empty.
            JournalUnavailable: the server did not confirm the write before the deadline.
            JournalFull: the stream is full.
            PayloadTooLarge: the message exceeds the server's size limit.
        """
        # While the worker gives the run up, no new call may start. The outcome of a call in flight is still stored, or
        # the successor would have to treat it as unknown.
        if (self._closing or self.parent) and record.kind not in _OUTCOMES:
            await self.wait_while_closing()
        is_local_only = record.kind in _LOCAL_KNOWLEDGE
        self._outcomes_in_flight += is_local_only
        try:
            # One record at a time. Two concurrent appends would expect the same tail, and the loser would take its
            # sibling's record for a successor's.
            async with self._lock:
                try:
                    await self._check_writable()
                    if before is not None:
                        await before()
                    return cast("R", await self._append(record, what))
                except TailMoved:
                    # `end` makes the signal permanent. Code that catches it gets it again at its next call, without a
                    # request to the server.
                    raise self.end(await self.fenced_signal()) from None
        except asyncio.CancelledError:
            # The caller was cancelled, perhaps by a timeout, but its call has happened. Losing the result would turn a
            # known outcome into an unknown one.
            self._queue_result(record, what)
            raise
        finally:
            self._outcomes_in_flight -= is_local_only

    async def _append(self, record: Record | RecordDraft[Record], what: str, ttl: str | None = None) -> Record:
        redactor = self.redactor
        plain = self._encoded(record, timestamp(self.clock.now()))
        whole = redactor.encoded(plain)
        read = record.read_back(whole)  # validate first, so that nothing unreadable is stored
        if whole is not plain:
            whole = with_redactions(read, plain, whole, redactor, self.fold)
            read = record.read_back(whole)
        # Large values go to the object store first, so that no stored record refers to a missing value. A crash in
        # between leaves only an unused object.
        data = await spill(self._connection, self.place.run, whole, what)
        # Keep the record before sending it. If the caller is cancelled during the send, `_catch_up` finds it here.
        self._pending = _Pending(record, self._next_number, data, read, what, ttl)
        return await self._store_pending(self._pending)

    async def _store_pending(self, pending: _Pending) -> Record:
        """Publish the pending record, and apply it to the fold once the server has confirmed it."""
        try:
            seq = await self._publish(pending)
        except (JournalFull, PayloadTooLarge, ConfigError):
            self._pending = None  # definitely not stored, so its number can be reused
            raise
        self._pending = None
        self._next_number = pending.n + 1
        stored = pending.read.stored_at(seq)
        if stored.redacted:
            announce(self.place.run, self.fold.redacted, stored.redacted)
        # Only now does the record count, and move `tail`. So the fold never has more than a successor would read.
        self.fold.add(stored, len(pending.data))
        if self.on_stored is not None:
            self.on_stored(stored)
        if self._record_stored is not None:
            self._record_stored.set()
        if pending.n == 0:
            self.claimed_at = seq
            self.book = self.fold.book
        self._final_kind = stored.kind if stored.kind in ("commit", "pause") else ""
        failpoint("after_append", stored.iteration, stored.kind)
        return stored

    async def _publish(self, pending: _Pending) -> int:
        """Publish a record until it is confirmed, and return its sequence. Raises `TailMoved` if fenced."""
        last: PublishError | None = None
        headers = {HOST: self.host} if self.host and isinstance(pending.record, Pause) else None
        if pending.n == 0:
            instance = self._connection.server_instance
            headers = {SERVER: instance} if instance else {}
            if self._takes_over(pending.read):
                headers[TAKEOVER] = "1"
        tries = self._connection.api.tries(self._deadline)
        async for remaining in tries:
            try:
                # This is the fence. `expect` becomes the header `Nats-Expected-Last-Subject-Sequence`, and the server
                # compares and stores in one step. A check in this process could not replace that, because the process
                # may stall between its check and its write.
                ack = await self._connection.publish(
                    self._subject,
                    pending.data,
                    expect=self.tail,
                    msg_id=f"{self.claim}.{pending.n}",
                    ttl=pending.ttl,
                    headers=headers,
                    timeout=min(5.0, remaining),
                )
                self._stored_at = asyncio.get_running_loop().time()
                return ack.seq
            except WrongLastSequence as error:
                # This need not be a takeover. If the acknowledgement of an earlier send was lost, the new tail is this
                # very record.
                last = tries.error = error
                seq = await self._own_record(pending)
                if seq is not None:
                    return seq
            except Undecided as error:
                # The record may or may not be stored. Sending it again is safe: if it is, the expected tail no longer
                # matches, so it cannot be stored twice.
                last = tries.error = error
            except TooLarge as error:
                raise PayloadTooLarge(pending.what, error.size, error.limit) from None
            except PublishError as error:
                tries.error = self._refusal(pending, error)
                # A writer that may not even claim has no results to lose, and leaves the task to another process.
                if not is_patient() or (pending.n == 0 and isinstance(error, PermissionDenied)):
                    raise tries.error from None
        last = last or Undecided("the connection is closed")
        code = f" (code {last.code})" if last.code else ""
        raise JournalUnavailable(
            f"The server did not confirm {pending.what} of run {self.place.run} within {self._deadline:g} s{code}: "
            f"{last}. The run is retried when the server is available."
        )

    async def _own_record(self, pending: _Pending) -> int | None:
        """Return the sequence if a rejected append was stored anyway, or None to retry. Raise `TailMoved` if fenced."""
        tail = await self._newer_tail()
        if tail is None:
            # With replication, a competing record can be proposed but not yet applied, so the tail looks unchanged.
            return None
        # Only the claim id tells this writer from its successor, which has the same run, turn and attempt.
        if (tail.claim, tail.n) == (self.claim, pending.n):
            return tail.seq
        pending.found = tail.seq
        raise TailMoved

    async def _newer_tail(self) -> Record | None:
        """Return the journal's last record at the stream leader, or None if this writer knows it already."""
        stored = await self._connection.last(JOURNAL, self._subject)
        # An empty journal would look like a new run, whose calls would all be executed again.
        if stored is None and self.tail:
            raise JournalTruncated(
                f"The journal of run {self.place.run} is empty, but it had a record {self.tail}: the run was purged "
                "or the stream was replaced. The run cannot resume safely, and another id would repeat its effects."
            )
        if stored is None or stored.seq <= self.tail:
            return None
        return decode(stored.data, stored.seq)

    @property
    def connection(self) -> Connection:
        return self._connection

    @property
    def redactor(self) -> LocalRedactor:
        """The run's redactor or, for a caller inside one of the run's blocks, that of the block."""
        return self._redactor.for_caller()

    @property
    def tail(self) -> int:
        """The sequence of the last record that this writer has read before its claim, or has stored since."""
        return self.fold.upto

    @property
    def last_number(self) -> int:
        """The number, within this claim, of the last record that this writer has stored."""
        return self._next_number - 1

    @property
    def unwritten(self) -> Unwritten | None:
        """The record that is sent but not confirmed. A fenced writer keeps the one that the server has refused."""
        pending = self._pending
        if pending is None:
            return None
        return Unwritten(pending.read, pending.what, self.tail, pending.found)

    @property
    def has_unsaved_outcomes(self) -> bool:
        """True while the writer has information about a call that is not in the journal yet. Thread-safe."""
        pending = self._pending
        undecided = pending is not None and pending.record.kind in _LOCAL_KNOWLEDGE
        return self.ended_by is None and bool(self._outcomes_in_flight or self._queued or undecided)

    def end(self, signal: Signal) -> Signal:
        """Stop the writer, so that later appends raise `signal`. Return the signal in effect: the first one wins."""
        self.ended_by = self.ended_by or signal
        return self.ended_by

    def append_soon(self, record: Record) -> None:
        """Queue a record without waiting for it. It is stored at once, and before any later call starts."""
        if not self._final_kind:
            self._queued += ((record, "a record", self.redactor),)
            self._sending = self._sending or asyncio.create_task(
                self._store_queued(), name=f"records of {self.place.run}"
            )

    async def _store_queued(self) -> None:
        """Store the queued records.

        The lock is released after each batch, so that a time limit can interrupt a series of steps.
        """
        try:
            while self._queued and not self._final_kind:
                await self.flush()
        except (Signal, AgentbookError, ApiError, PublishError) as error:
            # The values stay queued. The writer's next caller either stores them or gets the error.
            log.debug("Failed to store the queued values of run %s: %r", self.place.run, error)
        finally:
            self._sending = None

    def _queue_result(self, record: Record | RecordDraft[Record], what: str) -> None:
        """Queue a result whose caller was cancelled before sending it. The writer's next operation stores it."""
        if record.kind in _RESULTS and (self._pending is None or self._pending.record is not record):
            self._queued += ((record, what, self.redactor),)

    @contextmanager
    def closing(self) -> Generator[None]:
        """Within this block, append only call outcomes. This also applies to the writers of sub-agents.

        Other records wait, so that no call starts and no turn ends.
        """
        closing = self._closing = asyncio.Event()
        try:
            yield
        finally:
            self._closing = None
            closing.set()

    async def wait_while_closing(self) -> None:
        """Wait while this writer or an ancestor is in a `closing` block. Raise if the writer was stopped meanwhile."""
        if self.parent is not None:
            await self.parent.wait_while_closing()
        if self._closing is not None:
            await self._closing.wait()
            if self.ended_by is not None:
                raise self.ended_by

    async def wait_for_append(self) -> None:
        """Wait until the append that is in flight, if any, has ended."""
        async with self._lock:
            pass

    async def wait_for_unsafe_calls(self) -> None:
        """Wait until every unsafe call of this claim has a recorded outcome."""
        while self.fold.has_unsafe_in_flight():
            self._record_stored = self._record_stored or asyncio.Event()
            self._record_stored.clear()
            await self._record_stored.wait()

    async def append_last(self, record: Commit | Pause) -> Commit | Pause | None:
        """Append a commit or pause from outside the run's code, as on a timeout. Later appends raise `Committed`.

        Returns the stored record, or None if the turn already has its last record. Raises as `append` does.
        """
        async with self._lock:
            try:
                if not self._final_kind:
                    await self._catch_up()
                if self._final_kind:
                    return None
                stored = await self._append(record, "a timeout")
            except TailMoved:
                raise self.end(await self.fenced_signal()) from None
            self.end(Committed(stored.seq))
            return self.fold.closed_by

    async def append_claim(
        self,
        claim: Claim | RecordDraft[Claim] | Resolution | StepRuling | StepSkipped | KeyRevoked | Replaced | Purged,
        *,
        what: str = "the claim",
        ttl: str | None = None,
    ) -> Record:
        """Append this writer's first record, which fences all other writers.

        Raises:
            TailMoved: another record was written first. The caller must read it and decide again.
        """
        async with self._lock:
            record = await self._append(claim, what, ttl)
        self._invalidate_parent_cache()
        self._has_just_claimed = True
        asyncio.get_running_loop().call_soon(self._holder_has_waited)
        return record

    def _holder_has_waited(self) -> None:
        self._has_just_claimed = False

    async def claim_again(self, claim: Claim | RecordDraft[Claim], claim_id: str) -> None:
        """Append a new claim for code that has been waiting in this process. Raises as `append_claim` does."""
        async with self._lock:
            self.claim = claim_id
            self.ended_by = None
            self._next_number = 0
            self._final_kind = ""
            await self._append(claim, "the claim")
        self._invalidate_parent_cache()

    def _invalidate_parent_cache(self) -> None:
        """Mark this sub-agent as unchecked in `Fold.checked_children` of its parent, since it can now make calls."""
        if self.parent is not None:
            self.parent.fold.child_claims[self.place.run] += 1
            self.parent.fold.checked_children.discard(self.place.run)

    async def confirm_held(self) -> None:
        """Check that no newer claim holds the journal, so that a fenced holder sends no model request.

        The read is skipped if the leader has just confirmed a write. Raises as `confirm_tail` does.
        """
        if self._closing or self.parent:
            await self.wait_while_closing()
        if self.parent is not None:
            await self.parent.confirm_held()
        if self._queued:
            await self.flush()
        # This check only saves a request. If a takeover comes just after it, the append of the response is refused.
        age = asyncio.get_running_loop().time() - self._stored_at
        just_confirmed = age <= (_AFTER_CLAIM if self._has_just_claimed else _JUST_NOW)
        if not just_confirmed or self._pending or self._final_kind or self.ended_by:
            await self._confirm_own_tail()

    async def confirm_tail(self) -> None:
        """Check the tail at the stream leader. For a sub-agent, also check its ancestors, whose new holders fence it.

        Raises:
            Fenced: a newer claim holds the journal.
            JournalTruncated: the journal is unexpectedly empty.
        """
        if self.parent is not None:
            await self.parent.confirm_tail()
        await self._confirm_own_tail()

    async def _confirm_own_tail(self) -> None:
        async with self._lock:
            try:
                await self._check_writable()
                if await self._newer_tail() is not None:
                    raise TailMoved
            except TailMoved:
                raise self.end(await self.fenced_signal()) from None

    async def flush(self) -> None:
        """Flush queued values and any append that a cancelled caller left unconfirmed. Raises as `append` does."""
        async with self._lock:
            try:
                await self._catch_up()
            except TailMoved:
                raise self.end(await self.fenced_signal()) from None

    async def _check_writable(self) -> None:
        await self._catch_up()
        # Check after `_catch_up`: the append that a cancelled caller left pending may have been the last record.
        if self._final_kind:
            raise UsageError(
                f"Run {self.place.run} cannot write another record after its {self._final_kind}. Return from the "
                "handler after that call."
            )

    async def _catch_up(self) -> None:
        """Store the unconfirmed record and the queued ones, so that the next record can name its expected tail."""
        if self.ended_by is not None:
            raise self.ended_by
        if self._pending is not None:
            # A cancelled caller left this record unconfirmed, so it may be the tail by now. The next record can name
            # neither the expected tail nor its own number until that is settled.
            await self._store_pending(self._pending)
        while self._queued and not self._final_kind:
            record, what, redactor = self._queued[0]
            with redactor.activated():  # the caller may be in another block than the record's author
                try:
                    await self._append(record, what)
                except asyncio.CancelledError:
                    self._queue_result(record, what)
                    raise
                finally:
                    self._queued = self._queued[1:]

    def _encoded(self, record: Record | RecordDraft[Record], at: str) -> bytes:
        place = self.place
        envelope = {
            "run": place.run,
            "step": place.step,
            "iteration": place.iteration,
            "attempt": place.attempt,
            "claim": self.claim,
            "n": self._next_number,
            "at": at,
        }
        return record.encode_with(envelope)

    def _takes_over(self, record: Record) -> bool:
        holder = self.fold.holder
        interrupted = holder is not None and self.fold.closed_by is None and holder.attempt == self.place.attempt
        return interrupted and self.parent is None and isinstance(record, Claim) and not record.in_place

    def _refusal(self, pending: _Pending, error: PublishError) -> Exception:
        if isinstance(error, StreamFull):
            return JournalFull(
                f"The journal has no room for {pending.what} of run {self.place.run} ({len(pending.data):,} bytes). "
                "Purge ended runs (`agentbook control purge RUN`) or raise the stream's limit. The run continues once "
                f"there is room. Server error: {error}"
            )
        if isinstance(error, PermissionDenied):
            return ConfigError(
                f"This connection may not publish to {self._subject}. Grant its NATS user that permission. {error}"
            )
        return error

    async def fenced_signal(self) -> Fenced:
        """Return a `Fenced` signal that names the first fencing record after this writer's tail."""
        tail = await self._connection.last(JOURNAL, self._subject)
        if tail is None:
            return Fenced(self.place.run, "a newer claim", 0, "unknown")
        async for stored in self._connection.read(JOURNAL, self._subject, start=self.tail + 1, upto=tail.seq):
            record = decode(stored.data, stored.seq)
            if record.claim != self.claim:
                return fenced_by(record)
        return Fenced(self.place.run, "a newer claim", tail.seq, "unknown")


def fenced_by(record: Record) -> Fenced:
    match record:
        case Claim():
            owner = record.worker
        case Resolution():
            owner = f"a resolution by {record.by}"
        case KeyRevoked():
            owner = "another call with the same effect key"
        case Replaced():
            owner = "a newer run"
        case Purged():
            owner = "a purge"
        case _:
            owner = f"claim {record.claim[:4]}"
    return Fenced(record.run, owner, record.seq, record.at)
