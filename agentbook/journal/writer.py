"""The only way to write a journal, and the fence: of two processes that hold one step, only one can write.

Every record is published with the sequence of the last record that its writer saw. The server stores it only if that is
still the tail. So a holder that stood still cannot write once another holder's claim is stored (journal/README.md,
Append).
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Generator
from contextlib import contextmanager
from dataclasses import dataclass

from agentbook.errors import (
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
from agentbook.failpoints import failpoint
from agentbook.jetstream.connection import Connection
from agentbook.jetstream.outages import impatiently, is_patient
from agentbook.jetstream.refusals import (
    ApiError,
    PermissionDenied,
    PublishError,
    Stored,
    StreamFull,
    TooLarge,
    Undecided,
    WrongLastSequence,
)
from agentbook.jetstream.streams import JOURNAL
from agentbook.journal.fold import Fold
from agentbook.journal.memo import Memo, memo_name
from agentbook.journal.payloads import spill, store_value
from agentbook.journal.records import (
    Claim,
    Commit,
    Pause,
    Purged,
    Record,
    Resolution,
    StepDraft,
    StepRuling,
    StepValue,
    StepValues,
    decode,
    timestamp,
)
from agentbook.journal.redaction import Redactor

log = logging.getLogger(__name__)

KEEPER = "Agentbook-Keeper"
"""The header of a pause that names the book whose process keeps the run's code: it is asked first to go on."""

SERVER = "Agentbook-Server"
"""The header of a claim that tells whether the server has been started again since (`Connection.server_life`)."""

_OUTCOMES = frozenset({"model", "tool.partial", "tool.result", "step.value", "step.error", "saga.compensated"})
"""The kinds of records that tell of work which is done."""

_RESULTS = _OUTCOMES - {"tool.partial"}

_KNOWN_HERE_ONLY = _RESULTS | {"tool.intent", "step.attempt"}
"""While such a record is on its way, only this process knows how its call ended, or that it has not begun."""

_SMALLEST_MEMO = 32 * 1024
"""Bytes that an open reads in less time than a memo takes to be read and believed."""

_JUST_NOW = 0.0005
"""Seconds in which no other process can have read the journal and claimed it."""

GROUP = 16
"""The limit on values that a `write_behind` workflow has received and are not stored (journal/README.md, Groups)."""

_SMALL = 4096
"""Bytes of a value that may join a group."""

_HEADERS = 1024
"""Bytes that a message has left for them."""


@dataclass(frozen=True, slots=True)
class Place:
    """What a writer writes for: the step of a run, its iteration and attempt."""

    run: str
    step: str
    iteration: int
    attempt: int


@dataclass(slots=True)
class _Pending:
    """A record that was sent, and may or may not be stored.

    Attributes:
        record: as it was given.
        n: its number within the claim.
        data: what is stored.
        read: as a replay will read it, with its large values in place.
        what: whose record it is, for errors.
        ttl: for how long it is kept, None for ever.
        queued: how many values it takes from the queue.
    """

    record: Record | StepDraft
    n: int
    data: bytes
    read: Record
    what: str
    ttl: str | None
    queued: int = 0


class TailMoved(Exception):
    """Another claim's record is at the tail: this writer is fenced, or its claim came too late."""


class Writer:
    """Writes one claim's records, in order, and folds each one that is stored.

    Attributes:
        claimed_at: the sequence of its claim; 0 until it is stored.
        book: as `Fold.book`; known while the code waits without its fold, too.
        fold: the fold of everything up to the writer's tail.
        parent: the writer of the run whose sub-agent this one is; None for a root.
        settled: the signal that ended this writer; it is raised again by every later append.
        keeper: the id of the book that keeps the code of a run that pauses; empty for none.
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
        self.redactor = redactor
        self.claim = claim
        self.claimed_at = 0
        self.book = fold.book
        self.fold = fold
        self.ended_by: Signal | None = None
        self.keeper = ""
        self.clock = connection.clock
        self._connection = connection
        self._subject = connection.names.journal(place.run, place.step)
        self._deadline = deadline
        self._next = 0
        self._stored_at = -math.inf
        self._ended = ""
        self._pending: _Pending | None = None
        self._left: tuple[tuple[Record | StepDraft, str], ...] = ()
        self._queue: tuple[StepValue, ...] = ()
        self._sending: asyncio.Task[None] | None = None
        self._telling = 0
        self._lock = asyncio.Lock()
        self._closing: asyncio.Event | None = None
        self._folded: asyncio.Event | None = None

    @property
    def tail(self) -> int:
        return self.fold.upto

    @property
    def unwritten(self) -> str:
        return "" if self._pending is None else self._pending.what

    @property
    def knows_more(self) -> bool:
        """True while it knows something of a call that the journal does not hold yet. May be asked on any thread."""
        pending = self._pending
        undecided = pending is not None and pending.record.kind in _KNOWN_HERE_ONLY
        return self.ended_by is None and bool(self._telling or self._left or self._queue or undecided)

    @property
    def writes_behind(self) -> bool:
        """True if its claim allows the values of safe steps to be stored behind the run."""
        return self.fold.holder is not None and self.fold.holder.write_behind

    @property
    def behind(self) -> bool:
        return bool(self._queue)

    def end(self, signal: Signal) -> Signal:
        """Keep the first signal that ends this writer; later calls raise it again."""
        self.ended_by = self.ended_by or signal
        return self.ended_by

    async def append(self, record: Record | StepDraft, *, what: str = "a record") -> Record:
        """Store a record after everything this writer saw. A patient task waits for an answer, and for room.

        Args:
            record: the record's own fields; its envelope is stamped here.
            what: whose record it is, for errors about its size.

        Returns:
            The record as it is stored.

        Raises:
            Fenced: a newer claim has the journal.
            JournalTruncated: the journal's subject is empty.
            JournalUnavailable: the server did not decide before the deadline.
            JournalFull: the stream has no room.
            PayloadTooLarge: the server does not accept a message of that size.
        """
        if (self._closing or self.parent) and record.kind not in _OUTCOMES:
            await self.held_back()
        self._telling += (tells := record.kind in _KNOWN_HERE_ONLY)
        try:
            async with self._lock:
                try:
                    await self._begin()
                    return await self._append(record, what)
                except TailMoved:
                    raise self.end(await self.fenced_signal()) from None
        except asyncio.CancelledError:
            self._keep(record, what)
            raise
        finally:
            self._telling -= tells

    async def append_behind(self, record: Record | StepDraft, *, what: str) -> Record:
        """Queue the value of a safe step if the queue has room, else store it now. Raises as `append`.

        Returns:
            The record as a replay will read it; its sequence is 0 if it is not stored yet.
        """
        if self._may_queue and isinstance(record, StepDraft):
            data = self.redactor.encoded(record.after({"at": timestamp(self.clock.now())}))
            if len(data) <= min(_SMALL, self._connection.max_payload // (2 * GROUP)):
                value = StepValue.read_back(data, 0)
                self._queue += (value,)
                self.fold.facts.add(value)
                self._sending = self._sending or asyncio.create_task(self._send(), name=f"values of {self.place.run}")
                return value
        return await self.append(record, what=what)

    async def confirm_soon(self) -> None:
        """Do as `confirm_held`, unless values are on their way and one more has room: their answer will tell."""
        if not (self._sending and self._may_queue):
            await self.confirm_held()

    @property
    def _may_queue(self) -> bool:
        ending = self._closing or self._ended or self.ended_by
        return len(self._queue) < GROUP and not (ending or self._left or self._telling)

    async def _send(self) -> None:
        """Store the queue. The lock is given up after each group, so that a time limit can end any series of steps."""
        try:
            while self._queue and not self._ended:
                await self.decide_pending()
        except (Signal, AgentbookError, ApiError, PublishError) as error:
            # The values stay queued, so the writer's next caller stores them or is given the error.
            log.debug("values of run %s are not stored: %r", self.place.run, error)
        finally:
            self._sending = None

    def _keep(self, record: Record | StepDraft, what: str) -> None:
        """Keep a result whose caller was cancelled before it was sent: the next use of the writer stores it."""
        if record.kind in _RESULTS and (self._pending is None or self._pending.record is not record):
            self._left += ((record, what),)

    @contextmanager
    def closing(self) -> Generator[None]:
        """Within this block, store only how calls end. Other records wait, so that no call begins and no turn ends.

        The same holds for the writers of its sub-agents.
        """
        closing = self._closing = asyncio.Event()
        try:
            yield
        finally:
            self._closing = None
            closing.set()

    async def held_back(self) -> None:
        """Wait while this writer, or one above it, is `closing`. Raises the signal that has ended it meanwhile."""
        if self.parent is not None:
            await self.parent.held_back()
        if self._closing is not None:
            await self._closing.wait()
            if self.ended_by is not None:
                raise self.ended_by

    async def settled(self) -> None:
        """Wait for the records that are on their way."""
        async with self._lock:
            pass

    async def unsafe_calls_ended(self) -> None:
        """Wait until the end of each unsafe call of this claim is recorded."""
        while self.fold.unsafe_under_way():
            self._folded = self._folded or asyncio.Event()
            self._folded.clear()
            await self._folded.wait()

    async def append_last(self, record: Commit | Pause) -> Commit | Pause | None:
        """End the turn over the head of its code, whose later records raise `Committed`. Raises as `append`.

        Returns:
            The record as it is stored; None if the turn has its last record already.
        """
        async with self._lock:
            try:
                if not self._ended:
                    await self._ready()
                if self._ended:
                    return None
                stored = await self._append(record, "a time-out")
            except TailMoved:
                raise self.end(await self.fenced_signal()) from None
            self.end(Committed(stored.seq))
            return self.fold.closed_by

    async def append_claim(
        self, claim: Claim | Resolution | StepRuling | Purged, *, what: str = "the claim", ttl: str | None = None
    ) -> Record:
        """Store this writer's first record, which fences all others.

        Raises:
            TailMoved: another record came first, so the caller reads it and decides again.
        """
        async with self._lock:
            record = await self._append(claim, what, ttl)
        self._tell_parent()
        return record

    async def claim_again(self, claim: Claim, claim_id: str) -> None:
        """Store the first record of another claim, for code that has waited in this process.

        Raises as `append_claim`.
        """
        async with self._lock:
            self.claim, self.ended_by, self._next, self._ended = claim_id, None, 0, ""
            await self._append(claim, "the claim")
        self._tell_parent()

    def _tell_parent(self) -> None:
        """Invalidate what the parent has cached about this sub-agent, which can make calls from now on."""
        if self.parent is not None:
            self.parent.fold.child_claims[self.place.run] += 1
            self.parent.fold.checked_children.discard(self.place.run)

    async def confirm_held(self) -> None:
        """Make sure that no newer claim has the journal: a fenced holder must not spend a model call.

        A writer whose last record was stored just now need not read: the leader has told it the same.

        Raises:
            Fenced, JournalTruncated: as `confirm_tail`.
        """
        await self.held_back()
        if self.parent is not None:
            await self.parent.confirm_held()
        if self._queue:
            await self.decide_pending()
        just_heard = asyncio.get_running_loop().time() - self._stored_at <= _JUST_NOW
        if not just_heard or self._pending or self._ended or self.ended_by:
            await self._confirm()

    async def confirm_tail(self) -> None:
        """Read the tail from the leader. Of a sub-agent, also those of the runs above it, whose holders fence its own.

        Raises:
            Fenced: a newer claim has the journal.
            JournalTruncated: the journal's subject is empty.
        """
        if self.parent is not None:
            await self.parent.confirm_tail()
        await self._confirm()

    async def _confirm(self) -> None:
        async with self._lock:
            try:
                await self._begin()
                await self._own_tail()
            except TailMoved:
                raise self.end(await self.fenced_signal("a request to the model")) from None

    async def remember(self) -> None:
        """Store a memo of the fold, if the records since the last one outweigh it: all memos together stay a share.

        A cache: whatever goes wrong costs the next open some time, and nothing else.
        """
        fold, place = self.fold, self.place
        if fold.bytes_since_memo <= max(fold.memo_size, _SMALLEST_MEMO):
            return
        found = Memo(fold.upto, self.claim, self._next - 1, fold)
        data = found.encode()
        fold.memo_size, fold.bytes_since_memo = len(data), 0
        try:
            if len(data) > self._connection.max_payload - _HEADERS:
                with impatiently():
                    blob = await store_value(
                        self._connection, place.run, found.encode_fold(), "a memo", name=memo_name(place.step)
                    )
                data = found.encode(blob)
            await self._connection.publish(self._connection.names.memo(place.run, place.step), data)
        except (ApiError, PublishError, PayloadTooLarge, JournalUnavailable) as error:
            log.debug("no memo of run %s: %s", place.run, error)

    async def decide_pending(self) -> None:
        """Store the queued values, and decide what a cancelled caller left undecided, so that the fold holds it.

        Raises as `append`.
        """
        async with self._lock:
            try:
                await self._ready()
            except TailMoved:
                raise self.end(await self.fenced_signal()) from None

    async def _begin(self) -> None:
        await self._ready()
        # Not before: what a cancelled caller left undecided may have been the last record.
        if self._ended:
            raise UsageError(
                f"run {self.place.run}: this holder wrote its {self._ended}, which is its last record: "
                "return from the handler after it"
            )

    async def _ready(self) -> None:
        if self.ended_by is not None:
            raise self.ended_by
        if self._pending is not None:
            # A cancelled caller left it undecided: its number belongs to it until it is decided.
            await self._decide(self._pending)
        if self._queue and not self._ended:
            await self._append_group(list(self._queue))
        while self._left and not self._ended:
            left = self._left[0]
            try:
                await self._append(*left)
            except asyncio.CancelledError:
                self._keep(*left)
                raise
            finally:
                self._left = self._left[1:]

    def _encoded(self, record: Record | StepDraft, at: str) -> bytes:
        place = self.place
        return record.stamped(
            run=place.run, step=place.step, iteration=place.iteration, attempt=place.attempt,
            claim=self.claim, n=self._next, at=at,
        ).encode()  # fmt: skip

    async def _append_group(self, values: list[StepValue]) -> None:
        """Store values as the code was given them: they are redacted already, and too small to be spilled."""
        record = StepValues(values=values) if len(values) > 1 else values[0]
        data = self._encoded(record, values[-1].at)
        what = f"the value of step {values[0].name}" + (f" and {len(values) - 1} more" if len(values) > 1 else "")
        self._pending = _Pending(record, self._next, data, record.read_back(data, 0), what, None, len(values))
        await self._decide(self._pending)
        for value in values:
            failpoint("after_step_value", self.place.iteration, value.name)

    async def _append(self, record: Record | StepDraft, what: str, ttl: str | None = None) -> Record:
        whole = self.redactor.encoded(self._encoded(record, timestamp(self.clock.now())))
        read = record.read_back(whole, 0)  # first, so that nothing is stored that cannot be read
        data = await spill(self._connection, self.place.run, whole, what)
        self._pending = _Pending(record, self._next, data, read, what, ttl)
        return await self._decide(self._pending)

    async def _decide(self, pending: _Pending) -> Record:
        try:
            seq = await self._publish(pending)
        except (JournalFull, PayloadTooLarge, ConfigError):
            self._pending = None  # refused before it was stored: its number is free again
            raise
        self._pending = None
        self._next = pending.n + 1
        self._queue = self._queue[pending.queued :]
        stored = pending.read.stored_at(seq)
        self.fold.add(stored, len(pending.data))
        if self._folded is not None:
            self._folded.set()
        if pending.n == 0:
            self.claimed_at, self.book = seq, self.fold.book
        self._ended = stored.kind if isinstance(stored, Commit | Pause) else ""
        failpoint("after_append", stored.iteration, stored.kind)
        return stored

    async def _publish(self, pending: _Pending) -> int:
        """Send one record until it is decided; its sequence, or `TailMoved`."""
        last: PublishError | None = None
        headers = {KEEPER: self.keeper} if self.keeper and isinstance(pending.record, Pause) else None
        if pending.n == 0:
            headers = {SERVER: life} if (life := self._connection.server_life) else None
        async for left in (tries := self._connection.api.tries(self._deadline)):
            try:
                ack = await self._connection.publish(
                    self._subject,
                    pending.data,
                    expect=self.tail,
                    msg_id=f"{self.claim}.{pending.n}",
                    ttl=pending.ttl,
                    headers=headers,
                    timeout=min(5.0, left),
                )
                self._stored_at = asyncio.get_running_loop().time()
                return ack.seq
            except WrongLastSequence as error:
                last = tries.error = error
                seq = await self._own_record(pending)
                if seq is not None:
                    return seq
            except Undecided as error:
                last = tries.error = error
            except TooLarge as error:
                raise PayloadTooLarge(pending.what, error.size, error.limit) from None
            except PublishError as error:
                tries.error = self._refusal(pending, error)
                # Who may not even claim has nothing to lose, and leaves the task to a process that may.
                if not is_patient() or (pending.n == 0 and isinstance(error, PermissionDenied)):
                    raise tries.error from None
        last = last or Undecided("the connection is closed")
        code = f" (code {last.code})" if last.code else ""
        raise JournalUnavailable(
            f"the server did not decide {pending.what} of run {self.place.run} within {self._deadline:g} s{code}: "
            f"{last}. Nothing is guessed; the run is tried again when the server answers."
        )

    def _refusal(self, pending: _Pending, error: PublishError) -> Exception:
        if isinstance(error, StreamFull):
            return JournalFull(
                f"the journal has no room for {pending.what} of run {self.place.run} "
                f"({len(pending.data):,} bytes): purge ended runs (`agentbook purge RUN`) or raise the stream's "
                f"limit. The run goes on from here once there is room. The server said: {error}"
            )
        if isinstance(error, PermissionDenied):
            return ConfigError(
                f"this connection may not publish to {self._subject}: give its user that permission. {error}"
            )
        return error

    async def _own_record(self, pending: _Pending) -> int | None:
        """After a refusal: the sequence if our own record is the tail, None to try again, or `TailMoved`."""
        tail = await self._tail()
        if tail is None:
            # On R3 another record can be proposed and not yet applied: the tail is still what we expect.
            return None
        if (tail.claim, tail.n) == (self.claim, pending.n):
            return tail.seq
        raise TailMoved

    async def _own_tail(self) -> None:
        if await self._tail() is not None:
            raise TailMoved

    async def _tail(self) -> Record | None:
        stored = await self._connection.last(JOURNAL, self._subject)
        if stored is None and self.tail:
            raise JournalTruncated(
                f"the journal of run {self.place.run} is empty, but record {self.tail} was there: it was purged or "
                "its stream was replaced. The run cannot go on safely; start it under another id."
            )
        if stored is None or stored.seq <= self.tail:
            return None
        return decode(stored.data, stored.seq)

    async def fenced_signal(self, refused: str = "") -> Signal:
        """Return the signal that says who took the journal: the first fencing record after this writer's tail.

        Args:
            refused: what this writer may not do because of it, and is no record.
        """
        signal = await self._taken()
        signal.refused = refused
        return signal

    async def _taken(self) -> Fenced:
        tail = await self._connection.last(JOURNAL, self._subject)
        async for stored in self._since(tail):
            record = decode(stored.data, stored.seq)
            if record.claim != self.claim:
                return fenced_by(record)
        return Fenced(self.place.run, "a newer claim", tail.seq if tail else 0, "unknown")

    async def _since(self, tail: Stored | None) -> AsyncIterator[Stored]:
        if tail is not None:
            async for stored in self._connection.read(JOURNAL, self._subject, start=self.tail + 1, upto=tail.seq):
                yield stored


def fenced_by(record: Record) -> Fenced:
    match record:
        case Claim():
            who = record.worker
        case Resolution():
            who = f"a resolution by {record.by}"
        case Purged():
            who = "a purge"
        case _:
            who = f"claim {record.claim[:4]}"
    return Fenced(record.run, who, record.seq, record.at)
