"""Runs the tool calls of one model response together, and waits for those that are blocked."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence

from agentbook.base.errors import Signal
from agentbook.durable.calls.holds import Hold
from agentbook.durable.calls.pausing import PauseCoordinator
from agentbook.durable.calls.positional.approvals import Settled
from agentbook.durable.calls.positional.tool_calls import ToolRunner
from agentbook.durable.calls.tool_call_types import PreparedCall, ToolOutcome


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

    async def run(self, places: Sequence[tuple[int, PreparedCall]]) -> list[ToolOutcome]:
        decisions = await self._runner.decide(places)
        while isinstance(decisions, Hold):
            await self._wait_for(decisions)
            decisions = await self._runner.decide(places)
        if len(places) == 1:
            return [await self._outcome(*places[0], decisions[0], asyncio.Semaphore())]
        return await self._run_together(places, decisions)

    async def _run_together(
        self, places: Sequence[tuple[int, PreparedCall]], decisions: Sequence[Settled]
    ) -> list[ToolOutcome]:
        failed = self._failed
        running: dict[asyncio.Task[ToolOutcome], PreparedCall] = {}
        slots = asyncio.Semaphore(self._limit or len(places) or 1)
        self._is_concurrent = True
        try:
            async with asyncio.TaskGroup() as group:
                for (position, prepared), decision in zip(places, decisions, strict=True):
                    task = group.create_task(self._outcome(position, prepared, decision, slots))
                    running[task] = prepared
                if failed is not None:
                    await self._cancel_on_failure(failed, running)
        except BaseExceptionGroup as errors:
            # A signal outranks what it caused in the siblings; either way the caller sees one cause.
            signals = [error for error in errors.exceptions if isinstance(error, Signal)]
            raise (signals or errors.exceptions)[0] from errors
        finally:
            self._is_concurrent = False
        return [task.result() for task in running if failed is None or not task.cancelled()]

    async def _cancel_on_failure(
        self, failed: Callable[[], bool], calls: dict[asyncio.Task[ToolOutcome], PreparedCall]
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
        self, position: int, prepared: PreparedCall, decision: Settled, slots: asyncio.Semaphore
    ) -> ToolOutcome:
        self._working += 1
        try:
            while True:
                async with slots:
                    result = await self._runner.run(position, prepared, decision, slots)
                if not isinstance(result, Hold):
                    return result
                while isinstance(result, Hold):
                    self._working -= 1
                    try:
                        await self._wait_for(result)
                    finally:
                        self._working += 1
                    result = await self._runner.decide([(position, prepared)])
                (decision,) = result
        finally:
            self._working -= 1
            self._pauses().changed()

    async def _wait_for(self, hold: Hold) -> None:
        """Pause for a blocked call once all other calls have finished or are blocked. Return when the run resumes."""
        journal = self._runner.journal
        signal = await self._pauses().pause_for(hold.as_signals(journal.writer.place.run))
        if signal is not None:
            await journal.suspend(signal)
