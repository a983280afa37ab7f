"""`TaskMessage`: a task that a worker has taken from the queue, and the ways to settle it."""

from __future__ import annotations

import random
from enum import Enum, auto

from agentbook.base.errors import JournalError
from agentbook.durable.runs import storage
from agentbook.durable.runs.events import Dispatch
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.durable.runs.storage import Versioned
from agentbook.durable.runs.timers import now_of
from agentbook.durable.runs.transitions import halted, waiting
from agentbook.jetstream.client.connection import Connection
from agentbook.jetstream.client.reading import Delivery

_MAX_DECLINE_DELAY = 1.0
"""Maximum seconds before a declined task is redelivered."""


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


class TaskMessage:
    """A delivered task, and the dispatch for which it stands.

    Attributes:
        dispatch: Names the turn that is being executed. It moves on when the holder continues with the next turn.
        is_released: True once this worker has decided to leave the task to another.
        is_assigned: True if a remote worker has received the task before, so that it is the holder.
    """

    is_assigned = False

    def __init__(self, connection: Connection, delivery: Delivery) -> None:
        """Decode the task. Raises ValueError or `FormatVersion` if that is not possible."""
        self.delivery = delivery
        self.dispatch = Dispatch.decode(delivery.data)
        self.run = self.dispatch.run
        self.is_released = False
        self._connection = connection

    def is_done(self, snapshot: RunSnapshot) -> bool:
        """Return True if the dispatch needs no more work."""
        step = snapshot.step
        if snapshot.ended or snapshot.suspended:
            return True
        return step.status != "running" or step.dispatch > self.dispatch.dispatch

    async def halt(self, error: JournalError) -> None:
        while versioned := await storage.load(self._connection, self.run):
            if self.is_done(versioned.snapshot) or await self.save_halted(versioned, str(error)):
                return

    async def save_halted(self, current: Versioned, why: str, *, lacks_code: bool = False) -> bool:
        snapshot = halted(current.snapshot, why).with_step(lacks_code=lacks_code)
        return await storage.save(self._connection, snapshot, current.seq) is not None

    async def wait_for_user(self, current: Versioned) -> Settlement:
        """Let a paused run wait instead of executing it. If the run has changed meanwhile, the task comes again."""
        snapshot = waiting(current.snapshot, None, now_of(self._connection))
        saved = await storage.save(self._connection, snapshot, current.seq)
        return Settlement.NAK if saved is None else Settlement.ACK

    async def settle(self, settlement: Settlement) -> None:
        if settlement is Settlement.ACK:
            await self.delivery.ack()
        elif settlement is Settlement.NAK:
            await self.delivery.nak()
        elif settlement is Settlement.DECLINE:
            # Jitter keeps two books that decline each other's tasks from missing each other forever.
            pause = min(0.05 * 2 ** min(self.delivery.delivered, 10), _MAX_DECLINE_DELAY)
            await self.delivery.nak(pause * random.uniform(0.2, 1.0))  # noqa: S311 - no secret
