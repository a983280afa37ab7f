"""Liveness probes: how a delivery shows that it holds a run, and finds out whether another worker does."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable
from functools import partial

from agentbook.agents.worker.task_message import TaskMessage
from agentbook.agents.worker.turn import Turn
from agentbook.base.settings import Settings
from agentbook.durable.runs import storage
from agentbook.durable.runs.liveness import ASK_AGAIN, Holder, ask_holder, open_claim
from agentbook.durable.runs.timers import now_of
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.messages import Message
from agentbook.jetstream.client.transport import Subscription

log = logging.getLogger(__name__)

UNWIND = 0.05
"""Seconds that a cancelled turn takes to unwind."""


class HolderProbes:
    """Answers and sends the probes for the run of one task."""

    def __init__(self, service: Connection, settings: Settings, worker: str, message: TaskMessage) -> None:
        self._service = service
        self._settings = settings
        self._worker = worker
        self._message = message
        self._since = now_of(service)
        self._probing = False
        self._subscription: Subscription | None = None

    async def answer(self, current_turn: Callable[[], Turn | None], *, wait: bool) -> None:
        """Subscribe to liveness probes. Do this before claiming, because readers of the claim may probe immediately."""
        subject = self._service.names.holder(self._message.run, self._message.dispatch.step)
        self._subscription = await self._service.subscribe(subject, partial(self._reply, current_turn), wait=wait)

    async def ignore(self) -> None:
        if self._subscription is not None:
            await self._subscription.close()
            self._subscription = None

    async def _reply(self, current_turn: Callable[[], Turn | None], question: Message) -> None:
        """Reply to a liveness probe (internals/runs.md, Liveness is advice)."""
        turn = current_turn()
        if self._probing or turn is None:
            return  # not started, so another worker may take the run
        journal = turn.claim.journal
        answer = Holder(
            worker=self._worker,
            claim=turn.claim.id or "",
            position=0 if journal is None else journal.counts.latest,
            since=self._since,
            dispatch=self._message.dispatch.dispatch,
        )
        await self._service.respond(question, answer.encode())

    async def wait_for_previous_holder(self) -> None:
        """Before claiming a run to roll it back, give the previous holder the grace period to record its calls."""
        task = self._message.dispatch
        await self.ignore()  # our own silence would look like a stalled holder
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._settings.grace_period):
                while isinstance(await ask_holder(self._service, task.run, task.step), Holder):
                    await self._message.delivery.in_progress()
                    await asyncio.sleep(UNWIND)

    async def held_elsewhere(self, connection: Connection) -> bool:
        """Return True if a live worker holds the run, so that claiming for this late delivery would fence it.

        The probe is advisory: a holder that does not reply is fenced, and fencing alone guarantees exclusion. After an
        outage the holder gets time to reconnect, because it may have unsaved results.
        """
        if self._message.is_assigned:
            return False
        self._probing = True  # our own reply would hide the other holder's
        try:
            return await self._holder_shows_up(connection)
        finally:
            self._probing = False

    async def _holder_shows_up(self, connection: Connection) -> bool:
        outages = connection.outages
        waited = False
        while not self._message.is_released:
            doubted = outages.recent or outages.newcomer
            answer = await ask_holder(connection, self._message.run, self._message.dispatch.step)
            if isinstance(answer, Holder):
                log.info(
                    "Run %s: skipped delivery %d because %s holds the run",
                    self._message.run,
                    self._message.delivery.delivered,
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
            await self._message.delivery.in_progress()  # or several workers would wait, and then claim all at once
            await asyncio.sleep(min(ASK_AGAIN, self._settings.heartbeat_every))
        return True

    async def _is_in_progress(self, connection: Connection) -> bool:
        """Return True if a worker may be executing this dispatch, even a handler that has not claimed the run."""
        current = await storage.load(connection, self._message.run)
        if current is None or self._message.is_done(current.snapshot):
            return False
        run = current.snapshot
        if connection.outages.recent and not run.step.self_timed and run.step.head is None:
            return True
        return await open_claim(connection, run) is not None
