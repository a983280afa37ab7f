"""The engine: applies events to run snapshots and performs the resulting effects.

Any number of engines share three streams: events from holders, fired timers, and inputs. Each engine also runs a
periodic repair.

Engines have no leader and take no lock. For each message, `Engine._advance` does the same four things in order:

1. It computes the next snapshot with a pure function (`transitions.py`).
2. It saves that snapshot by compare-and-swap, so only one of several engines succeeds.
3. It performs the effects, such as the next dispatch. They are derived from the snapshot, and are idempotent.
4. Its caller acknowledges the message.

After a crash at any point, the message is redelivered, and the next engine either saves the snapshot or finds it saved
and completes the effects.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta
from functools import partial
from typing import cast

from pydantic import ValidationError

from agentbook.base.concurrency import nap
from agentbook.base.failpoints import failpoint
from agentbook.base.settings import Settings
from agentbook.durable.journal.reader import RunCache
from agentbook.durable.journal.records import Commit, timestamp
from agentbook.durable.runs import control, early_answers, storage
from agentbook.durable.runs.consumer import SERVER_ERRORS, Consumer, ConsumerSource
from agentbook.durable.runs.dispatching import ensure
from agentbook.durable.runs.events import StepEvent, event_of
from agentbook.durable.runs.events import decode as decode_event
from agentbook.durable.runs.inputs import EARLY, StoredInput, is_read_or_withdrawn, settle_late, waking_input
from agentbook.durable.runs.periodic_repair import PeriodicRepair
from agentbook.durable.runs.retention import Ages
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.durable.runs.storage import Versioned, store, unaccepted_event
from agentbook.durable.runs.timers import arm_all, cancel_wait, now_of, waker_of
from agentbook.durable.runs.transitions import Accepted, Again, Dropped, advance
from agentbook.durable.runs.wake_conditions import Arrival, Wake, later, timer_is_due
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.messages import header_text
from agentbook.jetstream.client.reading import Delivery
from agentbook.jetstream.client.streams import HISTORY, INPUTS, TIMERS

log = logging.getLogger(__name__)

DURABLE = "engine"
"""Name of the event consumer, and prefix of the timer and input consumers."""

MAX_DELIVERED = 8
"""Number of deliveries after which a failing message becomes a dead letter."""

RECONCILE_SECONDS = 60.0

_ACK_WAIT = 5.0
_RETRY_SECONDS = 0.5
_CACHE_SIZE = 1024


class Engine:
    """Advances runs in response to events, timers and inputs, until stopped.

    Attributes:
        counts: messages by outcome: ``accepted``, ``again``, ``lost`` (a compare-and-swap conflict), ``refused``,
            ``dead``, and ``dropped.`` followed by the reason.
        repair: finishes work that crashed processes left incomplete. It has its own counts.
    """

    def __init__(
        self,
        connection: Connection,
        settings: Settings,
        *,
        reconcile_every: float | None = None,
        on_end: Callable[[Connection, str], Awaitable[None]] | None = None,
    ) -> None:
        """Create an engine.

        Args:
            reconcile_every: the seconds between two periodic repairs; None for `RECONCILE_SECONDS`.
            on_end: called with the id of each ended run, at least once among all engines.
        """
        self._on_end = on_end
        self._connection = connection
        self._reconcile_every = reconcile_every or RECONCILE_SECONDS
        self._legacy = settings.legacy_step_events
        self._ack_wait = min(_ACK_WAIT, settings.ack_wait)
        self._stopping = asyncio.Event()
        self._ended = asyncio.Event()
        self._running = False
        self._error: BaseException | None = None
        self._consumers: list[Consumer] = []
        self._cache = RunCache[str, Versioned](_CACHE_SIZE)
        self.counts: Counter[str] = Counter()
        self.repair = PeriodicRepair(connection, self._handle, settings.retention, Counter())
        if self._legacy:
            log.warning(
                "legacy_step_events is on: an event without identity is accepted, and a duplicate of it can advance "
                "a run twice. Turn it off once every worker is upgraded."
            )

    @property
    def healthy(self) -> bool:
        serving = bool(self._consumers) and all(consumer.serving for consumer in self._consumers)
        return serving and self._connection.connected and self.error is None

    @property
    def error(self) -> BaseException | None:
        if self._error is not None:
            return self._error
        for consumer in self._consumers:
            for error in consumer.trouble.values():
                return error
        return None

    async def run(self) -> None:
        """Process messages until `stop` is called or the task is cancelled. Failures are reported in `error`."""
        self._running = True
        try:
            while not self._stopping.is_set():
                try:
                    await self._serve()
                except Exception as error:
                    # Survive any error: without this loop, no run makes progress.
                    self._error = _unwrap(error)
                    log.warning("The engine failed and is restarting", exc_info=error)
                    await nap(self._stopping, _RETRY_SECONDS)
        except BaseException as error:
            self._error = error
            raise
        finally:
            self._running = False
            self._ended.set()

    async def stop(self) -> None:
        """Stop `run`. Messages that do not finish in time are redelivered."""
        self._stopping.set()
        if self._running:
            await self._ended.wait()

    async def _serve(self) -> None:
        subject = self._connection.names.subject
        sources = {
            ConsumerSource(HISTORY, DURABLE, self._connection.names.event("*"), -2): self._on_event,
            ConsumerSource(TIMERS, f"{DURABLE}-timers", subject("wake", ">"), -2): self._on_timer,
            ConsumerSource(INPUTS, f"{DURABLE}-inputs", subject("input", ">"), -3): self._on_input,
        }
        self._consumers = [
            Consumer(self._connection, source, self._ack_wait, process, self._stopping)
            for source, process in sources.items()
        ]
        async with asyncio.TaskGroup() as group:
            for consumer in self._consumers:
                group.create_task(consumer.serve(self._fetched))
            group.create_task(self._reconcile())

    async def _reconcile(self) -> None:
        if not waker_of(self._connection).durable:
            await arm_all(self._connection)
        ages = Ages(self._connection, self.repair.retention)
        # Add jitter, in case many engines start together.
        await self._sleep(random.uniform(0.5, 1.0) * self._reconcile_every)  # noqa: S311 - no secret
        while not self._stopping.is_set():
            try:
                now = await self._connection.read_clock()
                await self.repair.look(now, await ages.old_enough(now))
            except SERVER_ERRORS as error:
                log.warning("The periodic repair hit a server error and will retry: %s", error)
            await self._sleep(self._reconcile_every)

    async def _sleep(self, seconds: float) -> None:
        """Sleep between periodic repairs. Time in system suspend counts, because timers are overdue after it."""
        clock = self._connection.server_clock
        until = clock.now() + timedelta(seconds=seconds)
        waits = [nap(self._stopping, seconds), clock.wait_until(until)]
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(wait) for wait in waits]
            _, others = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for other in others:
                other.cancel()

    def _fetched(self) -> None:
        self._error = None

    def _is_poison(self, delivery: Delivery) -> bool:
        """Return whether a message was delivered too often, for reasons other than a server outage."""
        outages = self._connection.outages
        return delivery.delivered > MAX_DELIVERED and not (outages.seen or outages.recent)

    async def _on_event(self, run: str, delivery: Delivery) -> None:
        if self._is_poison(delivery):
            await self._dead_letter(run, delivery, "it was delivered too many times without being acknowledged")
            return
        try:
            event = decode_event(delivery.data)
        except ValidationError as error:
            await self._dead_letter(run, delivery, f"it is not an event: {error}")
            return
        except Exception as error:  # noqa: BLE001 - of another version, perhaps: another engine may read it
            await self._redeliver(run, delivery, error)
            return
        try:
            if isinstance(event, StepEvent):
                await self._advance(event, again=delivery.delivered > 1)
            elif self._on_end is not None:
                await self._on_end(self._connection, run)
        except SERVER_ERRORS:
            raise
        except Exception as error:  # noqa: BLE001 - whatever it is, one event must not stop the others
            await self._redeliver(run, delivery, error)
            return
        await delivery.ack()

    async def _on_timer(self, run: str, delivery: Delivery) -> None:
        if self._is_poison(delivery):
            await self._dead_letter(run, delivery, "it was delivered too many times without being acknowledged")
            return
        try:
            wake = Wake.decode(delivery.data)
            while wake.purpose in ("timeout", "duration") and self._connection.outages.recent:  # noqa: ASYNC110
                await asyncio.sleep(_RETRY_SECONDS)  # the holder may have finished in time: let it report that
            await self._handle(wake, again=delivery.delivered > 1)
            failpoint("after_wake", subject=wake.step)
        except SERVER_ERRORS:
            raise
        except Exception as error:  # noqa: BLE001 - whatever it is, one timer must not stop the others
            await self._redeliver(run, delivery, error)
            return
        await delivery.ack()

    async def _handle(self, trigger: StepEvent | Wake | Arrival, *, again: bool = False) -> None:
        """Apply an event, timer or input to its run. A turn that finished in time wins over its timeout."""
        if isinstance(trigger, Wake):
            await self._catch_up_before(trigger)
        await self._advance(trigger, again=again)

    async def _catch_up_before(self, wake: Wake) -> None:
        overtaken = await self._preceding_event(wake)
        if overtaken is not None:
            await self._advance(overtaken)
        if self._connection.clock is not self._connection.server_clock:
            return
        if wake.until > now_of(self._connection):
            await self._connection.read_clock()  # the server fired the timer, so our clock is behind
        if wake.purpose == "timeout":
            await control.change(self._connection, wake.run, partial(self._extend_timeout, wake))

    def _extend_timeout(self, wake: Wake, run: RunSnapshot) -> RunSnapshot:
        step = run.step
        if step.times_out is None or step.timeout is None or not timer_is_due(run, wake):
            return run
        since = datetime.fromisoformat(step.times_out.put_off_at or later(wake.until, -step.timeout))
        deadline = datetime.fromisoformat(wake.until)
        until = timestamp(self._connection.server_clock.extend(deadline, since))
        now = now_of(self._connection)
        if until <= now:
            return run
        times_out = step.times_out.model_copy(update={"until": until, "put_off_at": now})
        return run.with_step(times_out=times_out)

    async def _on_input(self, run: str, delivery: Delivery) -> None:
        """Wake a run for a new input. The stored input is the trigger, so there is no notification to lose."""
        try:
            stored = StoredInput.decode(delivery.data, delivery.seq)
            if stored.unread and stored.mode == EARLY:
                await early_answers.deliver_if_asked(self._connection, stored)
            if stored.unread:
                arrival = Arrival(run, stored.step, stored.mode, stored.request_id)
                await self._advance(arrival, again=delivery.delivered > 1)
        except SERVER_ERRORS:
            raise
        except Exception as error:
            # Only this wake-up is dropped. The input stays queued, and is checked again when the run starts to wait.
            log.warning("Failed to process the wake-up for input %s of run %s", delivery.seq, run, exc_info=error)
            self.counts["refused"] += 1
        await delivery.ack()

    async def _preceding_event(self, wake: Wake) -> StepEvent | None:
        """Return the event of a turn that finished before its deadline, if its holder crashed before publishing it."""
        if wake.purpose not in ("timeout", "duration"):
            return None
        current = await storage.load(self._connection, wake.run)
        if current is None:
            return None
        return await unaccepted_event(self._connection, current.snapshot)

    async def _advance(self, trigger: StepEvent | Wake | Arrival, *, again: bool = False) -> None:
        """Apply the transition, save the snapshot and perform the effects.

        `again` marks a redelivery: another engine may have crashed between its save and the effects.
        """
        cached = self._cache.pop(trigger.run)
        while True:
            current = cached or await storage.load(self._connection, trigger.run)
            if current is None:
                self.counts["dropped.unknown_run"] += 1
                return
            outcome = advance(current.snapshot, trigger, at=now_of(self._connection), legacy=self._legacy)
            if cached is not None and not isinstance(outcome, Accepted):
                cached = None  # the cached snapshot may be stale, and only a successful save proves otherwise
                continue
            match outcome:
                case Dropped(reason):
                    self.counts[f"dropped.{reason}"] += 1
                    if isinstance(trigger, Arrival) and not again:
                        if current.snapshot.ended:  # the sender may have crashed before settling the input
                            await settle_late(self._connection, trigger)
                    elif again or reason == "run_ended":
                        # The process that saved the snapshot may have crashed before the effects.
                        await ensure(self._connection, current)
                    return
                case Again():
                    self.counts["again"] += 1
                    # A running turn can receive thousands of inputs, so do not repeat the effects for each.
                    if again or not isinstance(trigger, Arrival):
                        await ensure(self._connection, current)
                        await self._wake_if_input_queued(current)
                    return
                case Accepted(snapshot):
                    # Check after the run is seen to be waiting, so that no turn can read the input after the check.
                    if isinstance(trigger, Arrival) and await is_read_or_withdrawn(self._connection, trigger):
                        self.counts["dropped.input_over"] += 1
                        return
                    # The save precedes the effects. If it loses to another engine or to a cancellation, nothing has
                    # been dispatched for a state that never existed, and the loop decides again.
                    saved = await storage.save(self._connection, snapshot, current.seq)
                    if saved is None:
                        self.counts["lost"] += 1
                        cached = None
                        continue
                    self.keep(saved)
                    self.counts["accepted"] += 1
                    failpoint("after_save", current.snapshot.step.iteration)
                    await self._effects(current, saved, trigger)
                    return

    async def complete(self, current: Versioned, commit: Commit, trace: str | None) -> None:
        """Complete a run for a holder in this process, without waiting for the delivery of its event.

        The holder must keep its task until this returns, so that a crash leads to a redelivery. If the engine is not
        running, or the run has changed since `current`, the event is published for any engine.
        """
        event = event_of(commit)
        self._cache.pop(event.run)
        outcome = advance(current.snapshot, event, at=now_of(self._connection))
        saved = None
        with storage.sharing_commit(self._connection, commit):
            if self._running and isinstance(outcome, Accepted):
                saved = await storage.save(self._connection, outcome.snapshot, current.seq)
            if saved is not None:
                self.counts["accepted"] += 1
                failpoint("after_save", event.iteration)
            await storage.publish_event(self._connection, event, trace, applied=saved is not None)
        failpoint("after_event", event.iteration)
        if saved is not None:
            await self._effects(current, saved, event)

    def keep(self, saved: Versioned) -> None:
        """Cache a snapshot that this process has just saved, to spare a read at the run's next event."""
        if not saved.snapshot.ended:
            self._cache.put(saved.snapshot.run, saved, waits=saved.snapshot.status != "running")

    async def _effects(self, before: Versioned, saved: Versioned, trigger: StepEvent | Wake | Arrival) -> None:
        await ensure(self._connection, saved, new=True)
        # After the save. An input that came earlier found the run still running and woke nothing, so it is looked for
        # here. One that comes later finds the run waiting.
        await self._wake_if_input_queued(saved)
        if isinstance(trigger, Arrival) and not saved.snapshot.ended:
            await cancel_wait(self._connection, before.snapshot)
        if saved.snapshot.ended and self._on_end is not None:
            # Do not wait for the end's event: a script may close its book before that is delivered.
            await self._on_end(self._connection, trigger.run)

    async def _wake_if_input_queued(self, entered: Versioned) -> None:
        """Wake a run that has just started to wait, if a matching input arrived while its turn was running."""
        arrival = await waking_input(self._connection, entered.snapshot)
        if arrival is not None:
            await self._advance(arrival)

    async def _redeliver(self, run: str, delivery: Delivery, error: Exception) -> None:
        log.warning("Failed to process message %s (delivery %s)", delivery.seq, delivery.delivered, exc_info=error)
        if delivery.delivered >= MAX_DELIVERED:
            await self._dead_letter(run, delivery, f"{type(error).__name__}: {error}")
            return
        self.counts["refused"] += 1
        await delivery.nak(min(0.05 * 2**delivery.delivered, self._ack_wait))

    async def _dead_letter(self, run: str, delivery: Delivery, reason: str) -> None:
        await store(
            self._connection,
            self._connection.names.dead(run),
            delivery.data,
            what=f"the dead letter of event {delivery.seq}",
            # Events and timers have separate sequences, so the id includes the subject.
            msg_id=f"dead.{delivery.subject}.{delivery.seq}",
            headers={
                "Agentbook-Error": header_text(reason),
                "Agentbook-Subject": delivery.subject,
                "Agentbook-Sequence": str(delivery.seq),
            },
        )
        self.counts["dead"] += 1
        await delivery.ack()


def _unwrap(error: Exception) -> Exception:
    if isinstance(error, ExceptionGroup):
        group = cast("ExceptionGroup[Exception]", error)
        return _unwrap(group.exceptions[0]) if len(group.exceptions) == 1 else group
    return error
