"""How a holder applies the events of its own commits (internals/runs.md, The holder continues).

The writes follow the commit in a fixed order: the inputs, the snapshot, the event.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future

from agentbook.agents.worker.event_loops import Loops
from agentbook.agents.worker.task_message import TaskMessage
from agentbook.base import tracing
from agentbook.base.failpoints import failpoint
from agentbook.durable.journal.records import Commit
from agentbook.durable.runs import storage
from agentbook.durable.runs.dispatching import dispatch_of
from agentbook.durable.runs.events import StepEvent
from agentbook.durable.runs.inputs import settle_committed
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.durable.runs.storage import Versioned
from agentbook.durable.runs.timers import now_of
from agentbook.durable.runs.transitions import continued_in_place

MayContinue = Callable[[RunSnapshot], Awaitable[bool]]
"""Is given the snapshot of the next turn, and returns True if this holder is to execute that turn."""


class Continuation:
    """Saves the snapshots of the turns that follow one another in a delivery, and that of the completed run.

    Create it and await `completed` on the service loop. Use the other methods on the user loop.
    """

    def __init__(self, loops: Loops, message: TaskMessage) -> None:
        self._loops = loops
        self._service_loop = asyncio.get_running_loop()
        self._message = message
        self._next_turn: Versioned | None = None
        self._publishing: asyncio.Task[None] | None = None
        self._completing: Future[None] | None = None

    async def offer(self, current: Versioned, may_continue: MayContinue, commit: Commit, event: StepEvent) -> bool:
        """Move the run to its next turn or its end. Return False if the caller must publish the event for an engine."""
        if self._next_turn is not None:
            return True  # a handler has cancelled an earlier call at its very end
        if self._publishing is not None:
            await asyncio.shield(self._publishing)  # a successor republishes only the latest event
        engine = self._loops.engine
        if commit.action == "complete" and engine is not None and not current.snapshot.by_name:
            completing = engine.complete(current, commit, tracing.carried())
            self._completing = asyncio.run_coroutine_threadsafe(completing, self._service_loop)
            return True
        self._next_turn = await self._save_next_turn(current, may_continue, event)
        if self._next_turn is None:
            self._share_with_engine(current)
            return False
        # The event leaves now, but the next claim does not wait for its confirmation.
        publishing = storage.publish_event(self._loops.user, event, tracing.carried(), applied=True)
        self._publishing = asyncio.create_task(publishing)
        self._publishing.add_done_callback(take_exception)
        await asyncio.sleep(0)
        failpoint("after_event", event.iteration)
        return True

    async def completed(self) -> None:
        """Wait until the run's end is stored with all its effects, if `offer` has started that."""
        if self._completing is not None:
            await asyncio.wrap_future(self._completing)

    def _share_with_engine(self, current: Versioned) -> None:
        """Spare the engine a read of the snapshot that this holder has saved. If it is outdated, its save fails."""
        has_saved = self._publishing is not None
        if has_saved and self._loops.engine is not None:
            self._service_loop.call_soon_threadsafe(self._loops.engine.keep, current)

    async def _save_next_turn(
        self, current: Versioned, may_continue: MayContinue, event: StepEvent
    ) -> Versioned | None:
        following = continued_in_place(current.snapshot, event, now_of(self._loops.user))
        if following is None or not await may_continue(following):
            return None
        # Before the save: once that is stored, a heartbeat that reads the next turn must not supersede this delivery.
        self._message.dispatch = dispatch_of(following)
        # First, because a successor that finds the next turn in the snapshot no longer looks at this turn's inputs.
        await settle_committed(self._loops.user, following)
        has_answered = following.step.answered > current.snapshot.step.answered
        saved = await storage.save(self._loops.user, following, current.seq, quiet=not has_answered)
        if saved is not None:
            failpoint("after_save", event.iteration)
        return saved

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
