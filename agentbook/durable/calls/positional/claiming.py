"""How a worker claims a run: read the journal, check the delivery, write a claim (internals/journal.md, Open).

A claim is an ordinary append at the tail that was read (`fenced_writer.py`). Its success has two consequences:

- Nothing was written between the read and the claim. So the new holder knows of every unsafe call that has started.
- The tail has moved. So every earlier holder is fenced, whether or not it is alive, and whether or not it knows.

Any worker that reads the tail could claim the run, even one with an outdated task, and would fence the rightful holder.
`check_delivery` prevents that. Start reading at `open_journal`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

from agentbook.base.errors import Committed, RestartLimit, Stale
from agentbook.base.failpoints import failpoint
from agentbook.base.halt_messages import handle_code
from agentbook.base.ids import NO_PREFIX, KeyPrefix, new_claim_id
from agentbook.durable.calls.call_policy import Reconcile
from agentbook.durable.calls.journal_services import WITHOUT_WORKER, JournalServices
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.calls.reconcilers import reconciled
from agentbook.durable.journal.approval_requests import denial_of
from agentbook.durable.journal.fenced_writer import Place, TailMoved, Writer, fenced_by
from agentbook.durable.journal.fold import DIED, Fold
from agentbook.durable.journal.idempotency_keys import escapes_keys
from agentbook.durable.journal.reader import FoldCache, only_user_records_since, read_fold
from agentbook.durable.journal.record_drafts import draft
from agentbook.durable.journal.records import Claim, Commit, ErrorInfo, Interruption, Pause, Resolution, ToolResult
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.journal.replay_by_position import open_before, resolved_before
from agentbook.durable.journal.state_store import initial_values
from agentbook.durable.journal.tool_results import append_result, denied_result, resolved_result
from agentbook.durable.journal.unknown_outcomes import Halted, halt_signal, pause_for, unpaused_halt
from agentbook.jetstream.client.connection import Connection


@dataclass(frozen=True, slots=True)
class JournalRequest:
    """A worker's request to claim a journal, for one delivery of one dispatch.

    Attributes:
        dispatch: the number of the dispatch. `delivery` counts its deliveries, from 1.
        worker: the display name of the worker's process, such as ``kernel 4188``.
        code: the digest of the code that will run.
        head: the sequence of the journal's first record, if the engine knows it.
        halting: the tools whose unknown outcomes halt the run. If None, each call's intent decides.
        reconcile: the reconcilers, by tool name.
        forced: True if an operator has ordered a takeover from a holder that may be alive.
        book: the id of the book that hosts the suspended code while the run waits.
        accepted: the sequence of the last record that the engine has processed.
        began_in: the prefix of the run's idempotency keys, if the run started in another book.
        remote: True for a remote worker. Its name is unique to this task, and it may outlive this process.
        on_open: called with the journal once it is claimed, and with those of its sub-agents.
        block_book: the id of the book whose block drives the run. It hosts no suspended code.
        changed: as `Claim.changed`.
        initial_state: as `RunSnapshot.initial_state`. The journal's first claim lists those values.
    """

    place: Place
    dispatch: int
    delivery: int
    worker: str
    code: str
    head: int | None = None
    halting: frozenset[str] | None = None
    reconcile: Mapping[str, Reconcile] = field(default_factory=dict[str, Reconcile])
    forced: bool = False
    book: str = ""
    accepted: int | None = None
    began_in: str | None = None
    remote: bool = False
    on_open: Callable[[TurnJournal], None] | None = None
    block_book: str = ""
    changed: str = ""
    initial_state: str | None = None

    @property
    def process(self) -> str:
        """As `Claim.process`. For a remote worker, it is the name without the suffix of this task."""
        return self.worker.rpartition(" ")[0] if self.remote else process_of(self.book or self.block_book)


def process_of(book: str) -> str:
    """Return the `Claim.process` of a book's claims."""
    return book[:8]


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of a journal.

    Attributes:
        append_deadline: seconds for which an append with an unknown result is retried.
        restart_limit: consecutive claims without another record after which the attempt fails; None for no limit.
        max_calls: the maximum number of calls in one turn.
    """

    append_deadline: float = 30.0
    restart_limit: int | None = 5
    max_calls: int = 256


async def open_journal(
    connection: Connection,
    request: JournalRequest,
    limits: Limits,
    *,
    cache: FoldCache | None = None,
    redactor: Redactor | None = None,
    held: Callable[[], Awaitable[bool]] | None = None,
    parent: Writer | None = None,
    services: Callable[[Writer], JournalServices] = lambda _: WITHOUT_WORKER,
) -> TurnJournal:
    """Claim a run's journal for one delivery.

    Args:
        cache: the folds of journals that this worker has recently written.
        held: returns whether a live holder has the run. It is asked before retrying if another claim came first.
        parent: for a sub-agent, the writer of its parent run.
        services: returns the journal's collaborators, once the claim is stored.

    Raises:
        Fenced: a later delivery of this dispatch has claimed the run, or a live holder's claim came first.
        Stale: a later turn, attempt or dispatch has started.
        Committed: the turn is already committed, or this dispatch has already paused.
        RestartLimit: there were too many consecutive claims. The failure is committed.
        ResumeHalt: a call of an earlier attempt has an unknown outcome.
        RunEnded, JournalTruncated: the run was purged, or required records are missing.
        JournalUnavailable: the server did not confirm the claim before the deadline.
    """
    if cache is None:
        cache = FoldCache()
    held = held or _never_held
    place = request.place
    expected = _expected_fold(request, cache)
    while True:
        # The fold is the state that the journal's records add up to (`fold.py`). Its tail comes from the stream's
        # leader. If it is outdated anyway, the claim fails, and the loop reads again.
        fold = expected or await read_fold(connection, place.run, place.step, request.head, cache, request.accepted)
        expected = None
        check_delivery(request, fold)
        # Delivery numbers cannot order two workers that have the same one, so ask whether the other is alive.
        previous = fold.holder if parent is None and fold.iteration == place.iteration else None
        if previous is not None and _has_same_delivery(request, previous) and await held():
            raise fenced_by(previous)
        # The id is random, because a stalled holder and its successor have the same task, and share all its
        # identifiers.
        claim_id = new_claim_id()
        writer = Writer(
            connection,
            place,
            claim_id,
            fold,
            deadline=limits.append_deadline,
            redactor=redactor or Redactor(),
            parent=parent,
        )
        if parent is not None:
            # Check the parent between reading the child's tail and claiming it. In the opposite order, a fenced holder
            # of the parent could fence its successor's child.
            await parent.confirm_tail()
        keys = await _keys_of_new_journal(writer, request)
        fields = _claim_fields(request, fold, in_place=_is_same_remote_worker(request, previous), keys=keys)
        if request.initial_state is not None and fold.head is None:
            fields["initial"] = await initial_values(connection, request.initial_state)
        claim = draft(Claim, fields)
        failpoint("before_claim", place.iteration)
        try:
            await writer.append_claim(claim)
        except TailMoved:
            # Another record came first. It may be a commit, or the intent of a call, so the decision above is void. If
            # its writer is alive, a second claim would fence it for no reason.
            if await held():
                raise await writer.fenced_signal() from None
            continue
        failpoint("after_claim", place.iteration)
        return await _begin_turn(writer, request, limits, services)


async def _never_held() -> bool:
    return False


def _is_same_remote_worker(request: JournalRequest, previous: Claim | None) -> bool:
    return request.remote and previous is not None and previous.worker == request.worker


def _has_same_delivery(request: JournalRequest, previous: Claim) -> bool:
    """Return True if another holder has this delivery's number. A server that failed to store its count repeats one."""
    is_same_number = (previous.dispatch, previous.delivery) == (request.dispatch, request.delivery)
    return is_same_number and not _is_same_remote_worker(request, previous)


async def _keys_of_new_journal(writer: Writer, request: JournalRequest) -> KeyPrefix:
    """Return what a journal's first claim records about its idempotency keys, or `NO_PREFIX` for a later claim."""
    if writer.fold.head is not None:
        return NO_PREFIX
    connection = writer.connection
    if writer.parent is None:
        book = request.began_in
        escapes = await escapes_keys(connection, request.place.run, request.place.step)
    else:
        book, escapes = writer.parent.book
    return KeyPrefix(book or await connection.book_id(), escapes)


async def _begin_turn(
    writer: Writer, request: JournalRequest, limits: Limits, services: Callable[[Writer], JournalServices]
) -> TurnJournal:
    """Deal with what earlier holders have left in a claimed journal, and return the journal."""
    # The limit is checked after the claim, because only a holder can commit the failure.
    if not _has_open_sub_agent(writer.fold):
        # An open sub-agent records its progress in its own journal, so consecutive claims here prove nothing.
        await _enforce_restart_limit(writer, limits.restart_limit)
    journal = TurnJournal(writer, services(writer), max_calls=limits.max_calls)
    if request.on_open is not None:
        request.on_open(journal)
    # Before any code runs. A retry could otherwise repeat an unsafe call whose outcome is still open.
    await _close_earlier_attempts(writer, request)
    return journal


def _has_open_sub_agent(fold: Fold) -> bool:
    if any(call.open and call.intent and call.intent.child for call in fold.intents.values()):
        return True
    return bool(fold.facts.open_children())


def _expected_fold(request: JournalRequest, cache: FoldCache) -> Fold | None:
    """Return the journal's state if a first delivery can assume it without a read. A wrong guess fails the claim."""
    if request.delivery > 1:
        return None
    if request.head is None:
        return Fold() if request.dispatch == 1 else None
    return cache.take_continued(request.place.run, request.place.step, request.accepted)


async def reopen_journal(
    connection: Connection, journal: TurnJournal, request: JournalRequest, paused: int, cache: FoldCache
) -> bool:
    """Claim a journal again for code that has been suspended in this process since the pause at sequence `paused`.

    Return False if the code must be replayed instead, because records other than user decisions follow the pause.
    Raises as `open_journal`.
    """
    writer = journal.writer
    place = request.place
    while True:
        writer.fold = await read_fold(connection, place.run, place.step, request.head, cache, request.accepted)
        if writer.fold.upto != paused and not await only_user_records_since(connection, place.run, place.step, paused):
            return False
        check_delivery(request, writer.fold)
        failpoint("before_claim", place.iteration)
        try:
            await writer.claim_again(draft(Claim, _claim_fields(request, writer.fold, in_place=True)), new_claim_id())
        except TailMoved:
            # If that record is another worker's claim, the next pass returns False, and `open_journal` decides.
            continue
        failpoint("after_claim", place.iteration)
        journal.resume()
        return True


def check_delivery(request: JournalRequest, fold: Fold) -> None:
    """Reject an outdated delivery with `Stale`, `Committed` or `Fenced`, before anything is written."""
    place = request.place
    holder = fold.holder
    if fold.replaced:
        raise Stale(f"A newer run has replaced run {place.run}.")
    if holder is None:
        return
    newest = (holder.iteration, holder.attempt)
    # The server may deliver a task long after the run has moved on. Its claim would fence the holder of newer work.
    if newest > (place.iteration, place.attempt) or holder.dispatch > request.dispatch:
        raise Stale(f"Run {place.run} has already reached turn {newest[0] + 1}, attempt {newest[1]}.")
    # A holder may have died between its commit and its event. The turn must not be executed again, so the caller only
    # publishes that event (`Turn.journal`).
    if fold.last_commit is not None and fold.last_commit.iteration >= place.iteration:
        raise Committed(fold.last_commit.seq)
    closed = fold.closed_by
    # The same applies to a failed attempt and to a pause. Only the engine's next dispatch may continue after them.
    if isinstance(closed, Commit) and (closed.iteration, closed.attempt) == (place.iteration, place.attempt):
        raise Committed(closed.seq)
    if isinstance(closed, Pause) and holder.dispatch == request.dispatch:
        raise Committed(closed.seq)
    if (
        newest == (place.iteration, place.attempt)
        and holder.dispatch == request.dispatch
        and holder.delivery > request.delivery
    ):
        # This delivery timed out while its process was stalled, and the holder of the next one may be alive.
        raise fenced_by(holder)


def _claim_fields(
    request: JournalRequest, fold: Fold, *, in_place: bool, keys: KeyPrefix = NO_PREFIX
) -> dict[str, object]:
    fields: dict[str, object] = {
        "worker": request.worker,
        "dispatch": request.dispatch,
        "delivery": request.delivery,
        "code": request.code,
        "prev": fold.last_commit.seq if fold.last_commit else None,
        "head": fold.head,
    }
    optional = {"forced": request.forced, "in_place": in_place, "process": request.process}
    optional |= {"book": keys.book, "escapes_keys": keys.escapes}
    if not in_place:
        optional["changed"] = request.changed
    return fields | {name: value for name, value in optional.items() if value}  # stored only if set


async def _enforce_restart_limit(writer: Writer, limit: int | None) -> None:
    """Fail the attempt if the journal ends with `limit` consecutive claims. If no retry is left, the run halts.

    Each of those holders died before making progress. Without a limit, the run would crash workers forever.
    """
    row = writer.fold.claims_in_row
    # The first claim is a start, not a restart, whatever the limit.
    if limit is None or row < max(limit, 2):
        return
    message = (
        f"The run was claimed {row} times in a row without recording anything (restart_limit is {limit}).\n"
        "Its workers keep crashing. Check the output of those processes, and fix the cause.\n"
        f"Then call {handle_code(writer.place.run)}.resume()."
    )
    commit = await writer.append(
        Commit(
            action="fail",
            error=ErrorInfo(type="RestartLimit", message=message),
            retriable=True,
            reason="restart_limit",
            head=writer.fold.head or 0,
        )
    )
    raise RestartLimit(commit.seq, limit)


async def _close_earlier_attempts(writer: Writer, request: JournalRequest) -> None:
    """Record a result for each call that an earlier attempt left open. Raise `ResumeHalt` if one must be resolved."""
    attempt = writer.place.attempt
    for call in resolved_before(writer.fold, attempt):
        assert call.intent is not None
        await append_result(writer, resolved_result(call), call.intent.name)
    halted: list[Halted] = []
    for call in open_before(writer.fold, attempt):
        assert call.intent is not None
        denied = denial_of(writer.fold.facts, call.intent)
        if denied is not None:
            await append_result(writer, denied_result(call.position, call.intent.seq, denied), call.intent.name)
            continue
        unknown = "attempt ended"
        if call.intent.replay == "unsafe":
            verdict = await reconciled(writer, call, request.reconcile.get(call.intent.name), call.intent.input)
            if isinstance(verdict, Resolution):
                if verdict.outcome == "happened":
                    await append_result(writer, resolved_result(call), call.intent.name)
                continue
            detail = f"; {verdict}" if verdict else ""
            must_halt = call.intent.on_unknown == "halt"
            if request.halting is not None:
                must_halt = call.intent.name in request.halting
            if must_halt:
                halted.append(Halted(call, DIED + detail))
                continue
            unknown = f"its holder died{detail}"
        why = Interruption(partial=call.partial, cause=unknown)
        closing = ToolResult(position=call.position, intent=call.intent.seq, interrupted=why)
        await append_result(writer, closing, call.intent.name)
    if halted:
        halts = tuple(unpaused_halt(halt) for halt in halted)
        pause = await writer.append(pause_for(halts, writer.fold.head or 0))
        raised = halt_signal(pause, halted[0].call, writer.fold.book)
        raised.together = halts
        raise raised
