"""One delivery of a task message, from receipt to settlement, and its heartbeats.

When heartbeats stop, the server redelivers the task to another worker. A `TaskDelivery` sends them from the service
loop, while the turn runs on the user loop. User code that blocks its loop therefore delays no heartbeat.

One delivery executes turn after turn, until the run needs an engine (internals/runs.md, The holder continues).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from dataclasses import replace
from enum import Enum, auto
from functools import partial

from agentbook.agents.authoring import BaseAgent, Runnable
from agentbook.agents.worker.attempt import attempt, end_raised, how_to_restart
from agentbook.agents.worker.event_loops import Loops, enter_run
from agentbook.agents.worker.registry import Registration, registration_of, sub_agents_of
from agentbook.agents.worker.stopping import record_stop
from agentbook.agents.worker.time_limits import Stopwatch, end_if_overdue, grace_period, has_unsafe_call
from agentbook.agents.worker.turn import Turn
from agentbook.agents.worker.turn_claim import TurnClaim
from agentbook.agents.worker.turn_events import TurnEvents
from agentbook.agents.worker.turn_task import TurnTask
from agentbook.agents.worker.who_executes_a_run import ANY_MODULE, KnownCode, ask_owner, edits_in, find_successor
from agentbook.base import tracing
from agentbook.base.errors import (
    CancelSignal,
    Fenced,
    HaltSignal,
    JournalError,
    JournalFull,
    JournalUnavailable,
    Paused,
    ResumeHalt,
    RunEnded,
    Settled,
    Signal,
    Stale,
)
from agentbook.base.notices import notify
from agentbook.base.settings import Settings
from agentbook.durable.calls.positional.claiming import JournalRequest, Limits
from agentbook.durable.calls.provenance import provenance_of
from agentbook.durable.calls.replay.code_tasks import is_cancelled
from agentbook.durable.journal.fenced_writer import HOST, Place, Writer, fenced_by
from agentbook.durable.journal.records import Record
from agentbook.durable.runs import storage
from agentbook.durable.runs.consumer import SERVER_ERRORS
from agentbook.durable.runs.continuing import publish_applied, publish_missing_event, save_next_turn
from agentbook.durable.runs.dispatching import dispatch_of
from agentbook.durable.runs.events import Dispatch, StepEvent
from agentbook.durable.runs.liveness import (
    ASK_AGAIN,
    FencedNotice,
    Holder,
    Superseded,
    ask_holder,
    find_worker,
    missing_version,
    open_claim,
    superseded,
)
from agentbook.durable.runs.snapshots import OTHER_CODE, RunSnapshot, StopRequest
from agentbook.durable.runs.storage import Versioned, input_of
from agentbook.durable.runs.timers import now_of
from agentbook.durable.runs.transitions import continued_in_place, halted
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.messages import Message
from agentbook.jetstream.client.outages import be_patient
from agentbook.jetstream.client.reading import Delivery
from agentbook.jetstream.client.streams import JOURNAL
from agentbook.jetstream.client.transport import Subscription

log = logging.getLogger(__name__)

_MAX_DECLINE_DELAY = 1.0
"""Maximum seconds before a declined task is redelivered."""

_DELIVERIES_BEFORE_HALT = 5
"""A run halts after this many deliveries if no process has its code. One may still be starting or reconnecting."""

_HANDOVER_TIMEOUT = 0.5
"""Seconds for the process that hosts a run's suspended code to take the task. After that, the code is replayed here."""

_UNWIND = 0.05
"""Seconds that a cancelled turn takes to unwind."""

TAKEN = b"taken"
"""The reply of a book that accepts a handed-over task."""


class Settlement(Enum):
    """What a worker does with the task message after the turn has ended.

    JetStream settles a message by stream sequence, not by delivery. A fenced holder's ack would remove the delivery
    that its successor is working on, and a nak would redeliver it immediately. So a message is acknowledged only when
    its dispatch needs no more work. When in doubt, the worker leaves it to the ack wait.
    """

    ACK = auto()
    """The turn's event is published, or the dispatch is obsolete."""

    LEAVE = auto()
    """Another worker holds the run, or the server is unavailable."""

    NAK = auto()
    """This worker is stopping and there is no newer claim, so another worker can resume immediately."""

    DECLINE = auto()
    """The task belongs to another process, which cannot take it now."""


class TaskDelivery:
    """One delivery of a task message. `Worker` creates one for each message that it takes."""

    remote = False
    _code: Runnable
    _registration: Registration

    def __init__(
        self,
        loops: Loops,
        settings: Settings,
        worker: str,
        known: KnownCode,
        message: Delivery,
        may_continue: Callable[[TaskDelivery, Runnable, RunSnapshot], Awaitable[bool]] | None = None,
    ) -> None:
        """Prepare a delivery. After each turn, `may_continue` says whether the worker can keep the run."""
        self.dispatch = Dispatch.decode(message.data)
        self._loops = loops
        self._settings = settings
        self._worker = worker
        self._known = known
        self._message = message
        self._may_continue = may_continue
        self._next_turn: Versioned | None = None
        self._publishing: asyncio.Task[None] | None = None
        self._since = now_of(loops.service)
        self._stopwatch = Stopwatch(loops.service)
        self._changed = ""
        self._turn: Turn | None = None
        self._work: asyncio.Task[None] | None = None
        self._graceful: asyncio.Task[None] | None = None
        self._signal: Signal | None = None
        self._stopping = False
        self._stop: StopRequest | None = None
        self._follows_other_holder = False
        self._probing = False
        self._probes: Subscription | None = None

    @property
    def run(self) -> str:
        return self.dispatch.run

    def writers(self) -> list[Writer]:
        return [] if self._turn is None else self._turn.writers()

    async def execute(self, heartbeat: float, *, handed: bool = False) -> Settlement:
        be_patient()
        try:
            settlement = await self._outcome(heartbeat, handed)
        finally:
            await self._ignore_probes()
        return await self._settle(settlement)

    def stop(self, grace: float = 0) -> None:
        """Release the task to another worker: cancel the handler, after up to `grace` seconds for its unsafe calls."""
        self._stopping = True
        self._interrupt(None, grace)

    def cancel(self) -> None:
        """Cancel the handler because its run has ended."""
        self._interrupt(CancelSignal(f"Run {self.run} was cancelled or has ended."))

    async def supersede(self, later: Superseded) -> None:
        if (later.iteration, later.attempt) > (self.dispatch.iteration, self.dispatch.attempt):
            stale = Stale(f"Run {self.run} has moved on to turn {later.iteration + 1}, attempt {later.attempt}.")
            grace = self._settings.grace_period if later.rolling_back else 0
            self._interrupt(stale, grace)
        elif later.stopping:
            current = await storage.load(self._loops.service, self.run)
            if current is not None:
                self._release_for_stop(current.snapshot)  # the notice alone may belong to an earlier answer

    def _release_for_stop(self, run: RunSnapshot) -> None:
        """Release the task if the user has stopped the answer since it was taken. The next delivery ends the answer."""
        if run.step.stop and self._stop is None and run.step.dispatch == self.dispatch.dispatch and not self.remote:
            self._stop = run.step.stop
            self.stop(self._settings.grace_period)

    async def _outcome(self, heartbeat: float, handed: bool) -> Settlement:
        is_redelivery = self._message.delivered > 1
        if not is_redelivery:
            if not handed and await self._host_takes_it():
                return Settlement.LEAVE
            # No flush is needed: the reply to the following read confirms the subscription.
            await self._answer_probes(wait=False)

        current = await storage.load(self._loops.service, self.run)
        if current is None or self._is_done(current.snapshot):
            return Settlement.ACK
        self._catch_up_with(current.snapshot)

        code = await self._code_for(current, handed)
        if isinstance(code, Settlement):
            return code
        current = await self._use_code(code, current)

        if is_redelivery:
            if await self._held_elsewhere(self._loops.service):
                # A stopping worker did not wait for the probe, so the next worker must probe again.
                return Settlement.NAK if self._stopping else Settlement.LEAVE
            await self._answer_probes(wait=True)
        elif current.snapshot.rolling_back:
            await self._wait_for_previous_holder()

        settlement = await self._with_heartbeats(current, heartbeat)
        if settlement is Settlement.ACK and await self._has_later_turn():
            return Settlement.LEAVE
        return settlement

    def _catch_up_with(self, run: RunSnapshot) -> None:
        """Take the turn from the snapshot, because the task names only the first turn of its dispatch."""
        step = run.step
        has_continued = step.dispatch == self.dispatch.dispatch and step.iteration > self.dispatch.iteration
        if has_continued:
            self.dispatch = dispatch_of(run)
        self._follows_other_holder = has_continued or step.supersedes
        self._stop = self._stop or step.stop

    async def _use_code(self, code: Runnable, current: Versioned) -> Versioned:
        run = current.snapshot
        edited = self._known.switch_if_due(run)
        self._code = edited or code
        self._registration = registration_of(self._code)
        if run.by_name:
            return current
        return await self._note_code(current, self._code, is_edited=edited is not None)

    async def _has_later_turn(self) -> bool:
        """Return True if this dispatch has or may get a turn after this holder's, so that its task is still needed."""
        turn = self._turn
        if turn is None or self.remote:
            return False
        # Only the writer of a commit continues from it. This one has not, unless a save that it tried was stored.
        has_tried_to_continue = self.dispatch.iteration > turn.iteration
        if turn.ended and not has_tried_to_continue:
            return False
        now = await storage.load(self._loops.service, self.run)
        if now is None or self._is_done(now.snapshot):
            return False
        # The holder that committed this turn may be alive, and about to save the next one.
        committed_by_other = turn.events.outcome == "step.continue" and not turn.ended
        return committed_by_other or now.snapshot.step.iteration > turn.iteration

    async def _with_heartbeats(self, current: Versioned, every: float) -> Settlement:
        beating = asyncio.create_task(self._heartbeats(every), name=f"heartbeat {self.run}")
        try:
            return await self._run_turns(current)
        finally:
            # Stop heartbeats first: one sent after the outcome could extend a successor's delivery.
            beating.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await beating
            # Without a journal, the engine may drop that event: an earlier one can have ended the turn.
            if self._turn is not None and self._turn.journaled and self._turn.events.outcome == "step.completed":
                self._known.runs.pop(self.run, None)

    async def _note_code(self, current: Versioned, task: Runnable, *, is_edited: bool) -> Versioned:
        """Record in the snapshot which code executes the run. Return the snapshot to execute it from."""
        run = current.snapshot
        made_by = provenance_of(task)
        changes = made_by.changes(run.made_by)
        if run.what == "agent":
            self._changed = edits_in(changes)
        is_served = self._known.serves_all(task)
        moves = is_edited or run.pin is None or (is_served and task.code != run.digest)
        if moves:
            self._known.report_change(task, run)
        elif not (changes or (is_served and run.exported is None)):
            return current
        noted: dict[str, object] = {"made_by": made_by.stored}
        if is_served:
            noted["exported"] = ANY_MODULE

        def note(now: RunSnapshot) -> RunSnapshot:
            if now.pin != run.pin:
                return now  # the user has just chosen other code
            pin = task.pin if moves else now.pin
            return now.with_code(pin).model_copy(update=noted)

        saved = await storage.change(self._loops.service, self.run, note)
        if saved is None or saved.snapshot != note(run):
            return current  # any other change must make the save of the next turn fail
        return saved

    async def _code_for(self, current: Versioned, handed: bool) -> Runnable | Settlement:
        run = current.snapshot
        service = self._loops.service
        owner = "gone" if run.book == self._loops.book else await ask_owner(service, run)
        taker = run.book
        if owner == "gone":
            task, taker = await self._successor(run)
        elif owner == "busy" or self.run in self._loops.waiting:
            task = self._known.own(run) or self._known.serving(run)
        else:
            task = None
        if task is not None:
            return task
        await self._ignore_probes()
        if taker is None:
            return await self._halt_for_code(current)
        if owner == "busy" or handed or not taker:  # never hand over twice, or the task could circulate forever
            return Settlement.DECLINE
        try:
            is_taken = await self._hand_over(taker)
        except TimeoutError:
            return Settlement.LEAVE  # the other book may still take it
        return Settlement.LEAVE if is_taken else Settlement.DECLINE

    async def _successor(self, run: RunSnapshot) -> tuple[Runnable | None, str | None]:
        """Return this process's code for a run whose book is gone, or else the book that has it (see `find_worker`)."""
        service = self._loops.service
        task = self._known.successor(run)
        if task is not None:
            return task, None
        task = self._known.exported_for(run)
        if task is not None:
            # A worker with the run's own code comes first, or a rolling deploy would move the run back and forth.
            taker = await find_worker(service, run.type, run.digest)
            may_reply = taker == "" and self._message.delivered < _DELIVERIES_BEFORE_HALT
            if taker or may_reply:
                return None, taker
            return task, None
        if run.version is not None and await find_worker(service, run.type, run.version) is None:
            return None, None
        return None, await find_successor(service, self.run)

    async def _halt_for_code(self, current: Versioned) -> Settlement:
        """Halt a run whose code no process has, unless such a process is still expected."""
        run = current.snapshot
        if await self._may_be_taken_soon(run):
            return Settlement.DECLINE
        if await self._waits_for_its_process(run):
            return Settlement.LEAVE
        if not await self._save_halted(current, _explain_missing_code(run)):
            return Settlement.DECLINE
        notify(log, f"Run {self.run} is halted: no process has its code. Run `agentbook pending` for next steps.")
        return Settlement.ACK

    async def _may_be_taken_soon(self, run: RunSnapshot) -> bool:
        service = self._loops.service
        if run.by_name and run.pin is None:
            return True  # a remote worker may poll at any time
        may_be_connecting = self._message.delivered < _DELIVERIES_BEFORE_HALT or service.outages.recent
        return may_be_connecting or await self._held_elsewhere(service)

    async def _waits_for_its_process(self, run: RunSnapshot) -> bool:
        """Return True if the missing code is no error, because the run waits for its script, its cell or a worker."""
        is_pinned_to_workers = run.version and run.exported
        if is_pinned_to_workers or await missing_version(self._loops.service, run):
            return True
        is_served_here = run.type in self._known.registered and not self._known.is_foreign(run)
        is_requested_here = run.origin is None and self._known.is_named(run)
        return not (is_served_here or is_requested_here)

    async def _hand_over(self, book: str) -> bool:
        """Offer the task to another book. Raises `TimeoutError` if that book does not reply."""
        service = self._loops.service
        return await service.request(service.names.book(book), self._message.encode(), _HANDOVER_TIMEOUT) == TAKEN

    async def _host_takes_it(self) -> bool:
        """Offer the task to the process that hosts the run's suspended code, which can resume without a replay."""
        dispatch = self.dispatch
        service = self._loops.service
        if dispatch.woken is None or dispatch.journal_seq is None or self.run in self._loops.waiting:
            return False
        paused = await service.at(JOURNAL, dispatch.journal_seq)
        if paused is None:
            return False
        host = paused.headers.get(HOST, self._loops.book)
        if host == self._loops.book:
            return False
        try:
            return await self._hand_over(host)
        except TimeoutError:
            return False

    def _is_done(self, snapshot: RunSnapshot) -> bool:
        step = snapshot.step
        if snapshot.ended or snapshot.suspended:
            return True
        return step.status != "running" or step.dispatch > self.dispatch.dispatch

    async def _wait_for_previous_holder(self) -> None:
        """Before claiming a run to roll it back, give the previous holder the grace period to record its calls."""
        assert self._probes is not None, "a first delivery answers from the start"
        await self._probes.close()  # our own silence would look like a stalled holder
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._settings.grace_period):
                while isinstance(await ask_holder(self._loops.service, self.run, self.dispatch.step), Holder):
                    await self._message.in_progress()
                    await asyncio.sleep(_UNWIND)
        await self._answer_probes(wait=True)

    async def _held_elsewhere(self, connection: Connection) -> bool:
        """Return True if a live worker holds the run, so that claiming for this late delivery would fence it.

        The probe is advisory: a holder that does not reply is fenced, and fencing alone guarantees exclusion. After an
        outage the holder gets time to reconnect, because it may have unsaved results.
        """
        self._probing = True  # our own reply would hide the other holder's
        try:
            return await self._holder_shows_up(connection)
        finally:
            self._probing = False

    async def _holder_shows_up(self, connection: Connection) -> bool:
        outages = connection.outages
        waited = False
        while not self._stopping:
            doubted = outages.recent or outages.newcomer
            answer = await ask_holder(connection, self.run, self.dispatch.step)
            if isinstance(answer, Holder):
                log.info(
                    "Run %s: skipped delivery %d because %s holds the run",
                    self.run,
                    self._message.delivered,
                    answer.worker,
                )
                return True
            doubted = doubted or outages.recent
            if not (doubted or waited):
                return False
            if not await self._is_in_progress(connection):
                return waited  # if we waited, the holder has reconnected and ended its turn
            if not doubted:
                return False
            waited = True
            await self._message.in_progress()  # or several workers would wait, and then claim all at once
            await asyncio.sleep(min(ASK_AGAIN, self._settings.heartbeat_every))
        return True

    async def _is_in_progress(self, connection: Connection) -> bool:
        """Return True if a worker may be executing this dispatch, even a handler that has not claimed the run."""
        current = await storage.load(connection, self.run)
        if current is None or self._is_done(current.snapshot):
            return False
        run = current.snapshot
        if connection.outages.recent and not run.step.self_timed and run.step.head is None:
            return True
        return await open_claim(connection, run) is not None

    async def _run_turns(self, current: Versioned) -> Settlement:
        finished = asyncio.run_coroutine_threadsafe(self._on_user_loop(current), self._loops.user_loop)
        try:
            await asyncio.wrap_future(finished)
        except (Fenced, JournalUnavailable, JournalFull) as outcome:
            if isinstance(outcome, Fenced):
                await self._announce_fenced(outcome)
            log.info("run %s: %s", self.run, outcome)
            return Settlement.LEAVE
        except (Settled, Paused, RunEnded) as ended:
            if isinstance(ended, HaltSignal | ResumeHalt):
                _log_halt(ended)
            elif not isinstance(ended, Paused):
                log.info("Run %s: the holder has stopped: %r", self.run, ended)
            ended.__traceback__ = None  # suspended code keeps the signal, which would keep all these frames alive
            return Settlement.ACK
        except JournalError as error:
            await self._halt(error)
            return Settlement.ACK
        except asyncio.CancelledError:
            if not self._stopping or is_cancelled():
                raise
            if self._claim() is None:
                return Settlement.NAK  # nothing has started
            # After that a nak is only safe under our own claim: it would redeliver a successor's task at once.
            tail = await self._tail()
            ours = tail is not None and tail.claim == self._claim()
            return Settlement.NAK if ours else Settlement.LEAVE
        return Settlement.ACK

    async def _on_user_loop(self, current: Versioned) -> None:
        enter_run(self._loops.book, self.run, current.snapshot.fork)
        work = asyncio.current_task()
        if work is not None:
            work.add_done_callback(_take_exception)
        if self._follows_other_holder and not self.remote:
            await publish_missing_event(self._loops.user, current.snapshot)
        try:
            await self._execute_turns(current)
        finally:
            if self._publishing is not None:
                self._publishing.cancel()  # if the event is still missing, a successor publishes it

    async def _execute_turns(self, current: Versioned) -> None:
        """Execute turns, until one of them leaves its event to an engine."""
        while True:
            await self._execute_turn(current)
            if self._next_turn is None:
                return
            current = self._next_turn
            self._next_turn = None
            self._work = None  # an interruption now stops the next turn before its claim
            self._changed = ""

    async def _continue_here(self, current: Versioned, event: StepEvent) -> bool:
        """Move the run to its next turn and publish the event. Return False if the event needs an engine."""
        if self._next_turn is not None:
            return True  # a handler has cancelled an earlier call at its very end
        if self._publishing is not None:
            await asyncio.shield(self._publishing)  # a successor republishes only the latest event
        self._next_turn = await self._save_next_turn(current, event)
        if self._next_turn is None:
            self._share_with_engine(current)
            return False
        # The event leaves now, but the next claim does not wait for its confirmation.
        self._publishing = asyncio.create_task(publish_applied(self._loops.user, event, tracing.carried()))
        self._publishing.add_done_callback(_take_exception)
        await asyncio.sleep(0)
        return True

    def _share_with_engine(self, current: Versioned) -> None:
        """Spare the engine a read of the snapshot that this holder has saved. If it is outdated, its save fails."""
        has_saved = self._publishing is not None
        if has_saved and self._loops.share_snapshot is not None:
            self._loops.share_snapshot(current)

    async def _save_next_turn(self, current: Versioned, event: StepEvent) -> Versioned | None:
        if self._may_continue is None or self._signal is not None or self._stopping:
            return None
        following = continued_in_place(current.snapshot, event, now_of(self._loops.user))
        if following is None or not await self._may_continue(self, self._code, following):
            return None
        self._stopwatch = Stopwatch(self._loops.user)  # a heartbeat must not charge this turn's time to the next
        # Before the save: once that is stored, a heartbeat that reads the next turn must not supersede this delivery.
        self.dispatch = dispatch_of(following)
        return await save_next_turn(self._loops.user, current, following)

    async def _execute_turn(self, current: Versioned) -> None:
        task = await self._task(current.snapshot)
        turn = self._loops.waiting.pop(self.run, None)
        continue_here = partial(self._continue_here, current)
        if turn is None or not await turn.resume(task, continue_here):
            loops = self._loops
            claim = TurnClaim(loops.user, loops.cache, loops.redactor, partial(self._held_elsewhere, loops.user))
            turn = Turn(task, claim, TurnEvents(claim, continue_here), make_sub_agents=sub_agents_of)
        stopwatch = Stopwatch(self._loops.user, turn)
        self._turn = turn
        self._stopwatch = stopwatch
        self._work = asyncio.current_task()
        if self._signal is not None:
            turn.stop(self._signal)
        elif self._stopping:
            raise asyncio.CancelledError
        with traced(self._registration, self.dispatch, self._message.delivered, self._worker, turn, self._loops):
            await self._attempt(turn)
        if turn.events.outcome in ("step.continue", "step.completed"):
            turn.unlink()
        elif turn.events.halted_by is not None:
            _log_halt(turn.events.halted_by)

    async def _attempt(self, turn: Turn) -> None:
        try:
            handler = self._registration.handler if turn.task.undoing is None else self._registration.undo
            await attempt(turn, handler)
        except (asyncio.CancelledError, CancelSignal) as error:
            if self._signal is None and not self._stopping and isinstance(error, asyncio.CancelledError):
                await self._cancelled_itself(turn, error)
                return
            self._work = None  # every heartbeat cancels it again, which must not interrupt the writes below
            # A handler that swallowed the cancellation ends by the signal of its next call.
            if self._signal is None:
                await turn.record_known()
                if self._stop is not None and turn.claim.id is not None:
                    await record_stop(turn, self._stop)
                raise
            if isinstance(self._signal, CancelSignal):
                await turn.close_interrupted_calls()
            elif isinstance(self._signal, Stale):
                with contextlib.suppress(Signal):  # the next attempt has claimed first
                    await turn.record_known()
            raise self._signal from None
        except Paused:
            suspended = turn.code.suspended
            if suspended:
                self._loops.waiting[self.run] = turn
            await turn.publish_pause(rest=suspended)
            raise

    async def _cancelled_itself(self, turn: Turn, error: asyncio.CancelledError) -> None:
        task = asyncio.current_task()
        while task is not None and task.cancelling():
            task.uncancel()
        await end_raised(turn, error)

    async def _task(self, snapshot: RunSnapshot) -> TurnTask:
        settings = self._settings
        request = self._journal_request()
        if snapshot.began_in:
            request = replace(request, began_in=snapshot.began_in)
        if snapshot.rolling_back:
            # An unknown outcome halts the rollback only when the rollback reaches that call.
            request = replace(request, halting=frozenset())
        elif snapshot.saga:
            request = replace(request, halting=self._registration.transactional)
        limits = Limits(settings.append_deadline, settings.restart_limit, settings.max_calls)
        run_input = await input_of(self._loops.user, snapshot)
        stop = None if self.remote else snapshot.step.stop
        return TurnTask(request, limits, snapshot, run_input, self.dispatch.woken, stop)

    def _journal_request(self) -> JournalRequest:
        dispatch = self.dispatch
        return JournalRequest(
            Place(dispatch.run, dispatch.step, dispatch.iteration, dispatch.attempt),
            dispatch=dispatch.dispatch,
            delivery=self._message.delivered,
            worker=self._worker,
            code=self._registration.code,
            changed=self._changed,
            head=dispatch.head,
            accepted=dispatch.journal_seq,
            halting=self._registration.halting,
            reconcile=self._registration.reconcile,
            forced=dispatch.forced,
            book=self._loops.book,
        )

    async def _heartbeats(self, every: float) -> None:
        while True:
            await asyncio.sleep(every)
            try:
                await self._heartbeat()
            except SERVER_ERRORS as error:
                # No reply proves nothing, so send no heartbeat and let the ack wait decide.
                log.info("run %s: heartbeat missed: %s", self.run, error)

    async def _heartbeat(self) -> None:
        """Extend the delivery, but only while the journal's last record has this holder's claim.

        After a newer claim, a heartbeat would extend the successor's delivery, even if the successor is dead. This
        check is also how a holder reliably learns that it was fenced or that its run has ended.
        """
        versioned = await storage.load(self._loops.service, self.run)
        journaled = self._turn is None or self._turn.journaled
        if versioned is not None:
            signal = superseded(versioned.snapshot, self._journal_request(), journaled=journaled)
            if signal is not None:
                grace = self._settings.grace_period if versioned.snapshot.rolling_back else 0
                self._interrupt(signal, grace)
                return
        if self._turn is None:
            return  # the user loop is blocked, so let the ack wait redeliver the task
        if versioned is not None:
            self._release_for_stop(versioned.snapshot)
            await end_if_overdue(self._loops.service, versioned.snapshot, self.dispatch, self._stopwatch)
        turn = self._turn
        if self._delays_next_turn(turn):
            self.stop()
            return
        tail = await self._tail()
        # This holder may have started its next turn during the read.
        if tail is None or tail.claim == self._claim() or self._turn is not turn:
            await self._message.in_progress()
        else:
            self._interrupt(fenced_by(tail))
            # The code may ignore cancellation, and must not look like a live holder meanwhile.
            if self._probes is not None:
                await self._probes.close()

    def _delays_next_turn(self, turn: Turn) -> bool:
        """Return True if a handler has not returned after `continue_`. The next turn must not wait for it."""
        is_handler = not isinstance(self._code, BaseAgent)
        return is_handler and turn.code.unfinished and turn.ended and self.dispatch.iteration > turn.iteration

    async def _tail(self) -> Record | None:
        if self._claim() is None:
            return None
        return await storage.last_record(self._loops.service, self.run, self.dispatch.step)

    def _claim(self) -> str | None:
        return None if self._turn is None else self._turn.claim.id

    async def _answer_probes(self, *, wait: bool) -> None:
        """Subscribe to liveness probes. Do this before claiming, because readers of the claim may probe immediately."""
        subject = self._loops.service.names.holder(self.run, self.dispatch.step)
        self._probes = await self._loops.service.subscribe(subject, self._answer, wait=wait)

    async def _ignore_probes(self) -> None:
        if self._probes is not None:
            await self._probes.close()
            self._probes = None

    async def _answer(self, question: Message) -> None:
        """Reply to a liveness probe (internals/runs.md, Liveness is advice)."""
        if self._probing or self._turn is None:
            return  # not started, so another worker may take the run
        journal = self._turn.claim.journal
        answer = Holder(
            worker=self._worker,
            claim=self._claim() or "",
            position=0 if journal is None else journal.counts.latest,
            since=self._since,
            dispatch=self.dispatch.dispatch,
        )
        await self._loops.service.respond(question, answer.encode())

    def _interrupt(self, signal: Signal | None, grace: float = 0) -> None:
        """Cancel the user's coroutine from the service loop, after up to `grace` seconds for its unsafe calls."""
        self._signal = self._signal or signal

        def cancel() -> None:
            if self._turn is not None:
                self._turn.stop(signal)
                self._turn.hold_code()
            if self._work is not None:
                self._work.cancel()

        async def cancel_gracefully() -> None:
            async with grace_period(self.writers(), grace):
                cancel()
                await asyncio.sleep(_UNWIND)  # a call that was held back must not start before it is cancelled

        def on_user_loop() -> None:
            if grace and has_unsafe_call(self.writers()):
                self._graceful = self._graceful or asyncio.create_task(cancel_gracefully())
            else:
                cancel()

        self._loops.user_loop.call_soon_threadsafe(on_user_loop)

    async def _halt(self, error: JournalError) -> None:
        while versioned := await storage.load(self._loops.service, self.run):
            if self._is_done(versioned.snapshot) or await self._save_halted(versioned, str(error)):
                return

    async def _save_halted(self, current: Versioned, why: str) -> bool:
        return await storage.save(self._loops.service, halted(current.snapshot, why), current.seq) is not None

    async def _announce_fenced(self, fenced: Fenced) -> None:
        """Notify watchers that this holder was fenced. The journal cannot show that, since the holder cannot write."""
        claim = self._claim()
        if self._turn is None or claim is None:
            return
        what = self._loops.redactor.text(fenced.refused or self._turn.claim.writer.unwritten)
        notice = FencedNotice(run=self.run, worker=self._worker, claim=claim, what=what)
        await self._loops.service.send(self._loops.service.names.refused(self.run), notice.encode())

    async def _settle(self, settlement: Settlement) -> Settlement:
        if settlement is Settlement.ACK:
            await self._message.ack()
        elif settlement is Settlement.NAK:
            await self._message.nak()
        elif settlement is Settlement.DECLINE:
            # Jitter keeps two books that decline each other's tasks from missing each other forever.
            pause = min(0.05 * 2 ** min(self._message.delivered, 10), _MAX_DECLINE_DELAY)
            await self._message.nak(pause * random.uniform(0.2, 1.0))  # noqa: S311 - no secret
        return settlement


async def end_waiting(loops: Loops, run: str) -> None:
    """Drop a finished run's suspended code. If the run was cancelled, let the code clean up. Call on the user loop."""
    turn = loops.waiting.pop(run, None)
    current = await storage.load(loops.user, run)
    if turn is not None and current is not None and current.snapshot.status == "cancelled":
        await turn.cancel_waiting(CancelSignal(f"run {run} was cancelled"))


def _explain_missing_code(run: RunSnapshot) -> str:
    how = how_to_restart(run, f"call book.start(…, run_id={run.run!r}), or rerun its cell")
    return (
        f"{OTHER_CODE} {run.type!r} than any running process has.\n"
        "The code or its captured values differ, and the process that started it is gone.\n"
        f"To finish it with the code that your workers have now: `agentbook resume {run.run}`\n"
        f"Without workers, {how}."
    )


def _log_halt(halt: Paused) -> None:
    log.warning("%s (see `agentbook pending`)", str(halt).partition("\n")[0].removesuffix("."))


def _take_exception(work: asyncio.Task[None]) -> None:
    """Retrieve the exception to avoid asyncio's warning: a task that outlives its book is never awaited."""
    if not work.cancelled():
        work.exception()


@contextmanager
def traced(
    registration: Registration, dispatch: Dispatch, delivery: int, worker: str, turn: Turn, loops: Loops
) -> Generator[None]:
    # A handler may not use a model at all, so its turn is traced as message processing.
    operation = "invoke_agent" if isinstance(registration.task, BaseAgent) else "process"
    attributes: dict[str, tracing.Attribute] = {
        "messaging.system": "nats",
        "messaging.operation.type": "process",
        "agentbook.run": dispatch.run,
        "agentbook.step": dispatch.step,
        "agentbook.iteration": dispatch.iteration,
        "agentbook.attempt": dispatch.attempt,
        "agentbook.dispatch": dispatch.dispatch,
        "agentbook.delivery": delivery,
        "agentbook.worker": worker,
    }
    if isinstance(registration.task, BaseAgent):
        attributes |= tracing.of_model(registration.task.model_name) | {
            "gen_ai.operation.name": operation,
            "gen_ai.agent.name": registration.type,
            "gen_ai.conversation.id": dispatch.run,
        }
    with tracing.span(
        f"{operation} {registration.type}",
        attributes,
        loops.redactor.text,
        kind=tracing.SpanKind.CONSUMER,
        under=tracing.context(dispatch.trace),
    ) as opened:
        turn.traced.span = opened
        tracing.turn.set(turn.traced)
        outcome = ""
        try:
            yield
        except BaseException as error:
            outcome = type(error).__name__
            raise
        finally:
            if turn.ended:
                outcome = turn.events.outcome
            opened.set_attribute("agentbook.outcome", outcome)
            if turn.claim.id is not None:
                opened.set_attribute("agentbook.claim", turn.claim.id)
