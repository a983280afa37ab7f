"""Runs the tool calls of one model response together, and waits for those that are blocked.

The calls that use the run's state run one at a time, in the order of their positions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence

from agentbook.base.errors import Signal
from agentbook.durable.calls.holds import Hold
from agentbook.durable.calls.pausing import PauseCoordinator
from agentbook.durable.calls.positional.approvals import Settled
from agentbook.durable.calls.positional.tool_calls import ToolRunner
from agentbook.durable.calls.tool_call_types import PreparedCall, ToolOutcome

Place = tuple[int, PreparedCall]
"""A call with its position."""


class ToolBatch:
    """The tool calls of one `TurnJournal.tools`, whose arguments it takes. Blocked calls wait for one pause."""

    def __init__(
        self,
        runner: ToolRunner,
        pauses: Callable[[], PauseCoordinator],
        limit: int | None,
        failed: Callable[[], bool] | None,
        offered: Collection[str] | None,
    ) -> None:
        """Create a batch. `pauses` is a function, because a tool may give the run its first step."""
        self.offered = offered
        self._runner = runner
        self._pauses = pauses
        self._limit = limit
        self._failed = failed
        self._is_concurrent = False
        self._working = 0

    @property
    def busy(self) -> bool:
        """True while the run must not pause for this batch's sake."""
        if self._is_concurrent and self._failed is not None and self._failed():
            return True  # the run must not pause for a sibling that is about to be cancelled
        return self._tools_running

    @property
    def _tools_running(self) -> bool:
        return self._working > self._runner.waiting_tools

    async def run(self, places: Sequence[Place]) -> list[ToolOutcome]:
        decidable = places
        if self._runner.journal.services.copies is not None:
            # A fork or a try identifies a call by the state that it starts from, which the preceding call will leave.
            later = [position for position, prepared in places if prepared.policy.state][1:]
            decidable = [place for place in places if place[0] not in later]
        decisions = await self._runner.decide(decidable)
        while isinstance(decisions, Hold):
            await self._wait_for(decisions)
            decisions = await self._runner.decide(decidable)
        if len(places) == 1:
            return [await self._outcome(*places[0], decisions[0], asyncio.Semaphore())]
        positions = [position for position, _ in decidable]
        return await self._run_together(places, dict(zip(positions, decisions, strict=True)))

    async def _run_together(self, places: Sequence[Place], decisions: Mapping[int, Settled]) -> list[ToolOutcome]:
        running: dict[asyncio.Task[None], PreparedCall] = {}
        outcomes: dict[int, ToolOutcome] = {}
        slots = asyncio.Semaphore(self._limit or len(places) or 1)

        async def run_in_order(queue: Sequence[Place]) -> None:
            task = asyncio.current_task()
            assert task is not None, "it is a task of the group"
            for position, prepared in queue:
                running[task] = prepared
                outcomes[position] = await self._outcome(position, prepared, decisions.get(position), slots)
                if self._failed is not None and self._failed():
                    return

        self._is_concurrent = True
        try:
            async with asyncio.TaskGroup() as group:
                for queue in _queues(places):
                    group.create_task(run_in_order(queue))
                if self._failed is not None:
                    await self._cancel_on_failure(self._failed, running)
        except BaseExceptionGroup as errors:
            # A signal outranks what it caused in the siblings; either way the caller sees one cause.
            signals = [error for error in errors.exceptions if isinstance(error, Signal)]
            raise (signals or errors.exceptions)[0] from errors
        finally:
            self._is_concurrent = False
        if self._failed is None and len(outcomes) < len(places):
            raise asyncio.CancelledError  # a call's own task was cancelled
        return [outcomes[position] for position in sorted(outcomes)]

    async def _cancel_on_failure(
        self, failed: Callable[[], bool], calls: dict[asyncio.Task[None], PreparedCall]
    ) -> None:
        """Wait for the calls. After a failure, cancel those that only wait or have no effect: they delay a rollback."""
        await asyncio.sleep(0)  # let the calls start
        while True:
            pending = [call for task, call in calls.items() if not task.done()]
            if not pending:
                return
            has_effects = any(call.transactional or call.child for call in pending)
            if failed() and not (self._tools_running and has_effects):
                for task in calls:
                    task.cancel()
                return
            await self._pauses().next_change()

    async def _outcome(
        self, position: int, prepared: PreparedCall, decision: Settled | None, slots: asyncio.Semaphore
    ) -> ToolOutcome:
        self._working += 1
        try:
            while True:
                if decision is None:
                    decided = await self._runner.decide([(position, prepared)])
                    if isinstance(decided, Hold):
                        await self._rest_for(decided)
                        continue
                    (decision,) = decided
                async with slots:
                    result = await self._runner.run(position, prepared, decision, slots)
                if not isinstance(result, Hold):
                    return result
                await self._rest_for(result)
                decision = None
        finally:
            self._working -= 1
            self._pauses().changed()

    async def _rest_for(self, hold: Hold) -> None:
        self._working -= 1
        try:
            await self._wait_for(hold)
        finally:
            self._working += 1

    async def _wait_for(self, hold: Hold) -> None:
        """Pause for a blocked call once all other calls have finished or are blocked. Return when the run resumes."""
        journal = self._runner.journal
        signal = await self._pauses().pause_for(hold.as_signals(journal.writer.place.run))
        if signal is not None:
            await journal.suspend(signal)


def _queues(places: Sequence[Place]) -> list[list[Place]]:
    """Return one queue for all calls that use the run's state, and one for each other call."""
    queues: dict[int | None, list[Place]] = {}
    for position, prepared in places:
        queues.setdefault(None if prepared.policy.state else position, []).append((position, prepared))
    return list(queues.values())
