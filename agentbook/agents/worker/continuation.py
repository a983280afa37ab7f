"""How a holder moves its run to the next turn without an engine (internals/runs.md, The holder continues)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from agentbook.agents.worker.event_loops import Loops
from agentbook.agents.worker.task_message import TaskMessage
from agentbook.base import tracing
from agentbook.durable.runs.continuing import publish_applied, save_next_turn
from agentbook.durable.runs.dispatching import dispatch_of
from agentbook.durable.runs.events import StepEvent
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.durable.runs.storage import Versioned
from agentbook.durable.runs.timers import now_of
from agentbook.durable.runs.transitions import continued_in_place

MayContinue = Callable[[RunSnapshot], Awaitable[bool]]
"""Is given the snapshot of the next turn, and returns True if this holder is to execute that turn."""


class Continuation:
    """Saves the snapshots of the turns that follow one another in a delivery. Use it on the user loop."""

    def __init__(self, loops: Loops, message: TaskMessage) -> None:
        self._loops = loops
        self._message = message
        self._next_turn: Versioned | None = None
        self._publishing: asyncio.Task[None] | None = None

    async def offer(self, current: Versioned, may_continue: MayContinue, event: StepEvent) -> bool:
        """Move the run to its next turn and publish the event. Return False if the event needs an engine."""
        if self._next_turn is not None:
            return True  # a handler has cancelled an earlier call at its very end
        if self._publishing is not None:
            await asyncio.shield(self._publishing)  # a successor republishes only the latest event
        self._next_turn = await self._save_next_turn(current, may_continue, event)
        if self._next_turn is None:
            self._share_with_engine(current)
            return False
        # The event leaves now, but the next claim does not wait for its confirmation.
        self._publishing = asyncio.create_task(publish_applied(self._loops.user, event, tracing.carried()))
        self._publishing.add_done_callback(take_exception)
        await asyncio.sleep(0)
        return True

    def _share_with_engine(self, current: Versioned) -> None:
        """Spare the engine a read of the snapshot that this holder has saved. If it is outdated, its save fails."""
        has_saved = self._publishing is not None
        if has_saved and self._loops.share_snapshot is not None:
            self._loops.share_snapshot(current)

    async def _save_next_turn(
        self, current: Versioned, may_continue: MayContinue, event: StepEvent
    ) -> Versioned | None:
        following = continued_in_place(current.snapshot, event, now_of(self._loops.user))
        if following is None or not await may_continue(following):
            return None
        # Before the save: once that is stored, a heartbeat that reads the next turn must not supersede this delivery.
        self._message.dispatch = dispatch_of(following)
        return await save_next_turn(self._loops.user, current, following)

    def take_next_turn(self) -> Versioned | None:
        """Return the snapshot that `offer` has saved for the next turn, or None if an engine gets the event."""
        following = self._next_turn
        self._next_turn = None
        return following

    def close(self) -> None:
        if self._publishing is not None:
            self._publishing.cancel()  # if the event is still missing, a successor publishes it


def take_exception(work: asyncio.Task[None]) -> None:
    """Retrieve the exception to avoid asyncio's warning: a task that outlives its book is never awaited."""
    if not work.cancelled():
        work.exception()
