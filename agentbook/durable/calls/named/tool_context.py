"""`ToolContext`: the steps, sleeps and questions of one tool call."""

from __future__ import annotations

import asyncio
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import cached_property

from agentbook.base.errors import UsageError
from agentbook.durable.calls.named.workflow_context import WorkflowContext
from agentbook.durable.calls.named.workflow_runtime import WorkflowRuntime
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.calls.run_services import RunServices
from agentbook.durable.journal.records import Replay


class ToolContext:
    """The durable operations of one execution of a tool. `slot` is its concurrency slot, released while it waits."""

    def __init__(self, journal: TurnJournal, services: RunServices, key: str, name: str, declared: Replay) -> None:
        self.slot: asyncio.Semaphore | None = None
        self._journal = journal
        self._services = services
        self._key = key
        self._name = name
        self._declared = declared
        self._calling: list[asyncio.Task[object] | None] = []
        self._over = False

    @cached_property
    def _runtime(self) -> WorkflowRuntime:
        # Created lazily: most tools make no durable call.
        unsafe_tool = "" if self._declared == "safe" else self._name
        services = replace(self._services, prefix=f"{self._key}/", unsafe_tool=unsafe_tool)
        runtime = WorkflowRuntime(self._journal, services)
        runtime.pausing.slot = self.slot
        return runtime

    @property
    def only_waits(self) -> bool:
        return "_runtime" in self.__dict__ and self._runtime.pausing.only_waits

    def code(self) -> AbstractContextManager[None]:
        return self._runtime.code() if self._declared == "safe" else nullcontext()

    async def finish(self, *, cancel: bool) -> None:
        """Wait for the tool's durable calls, cancelling them first if `cancel` is set. Reject all later calls."""
        if "_runtime" in self.__dict__:
            if cancel:
                for task in self._calling:
                    if task is not None and task is not asyncio.current_task():
                        task.cancel()
                await self._runtime.cancel()
            else:
                await self._runtime.note_skipped_steps()
            then = "" if cancel else "next reply"
            await self._runtime.idle(ends=False, then=then)
            self._runtime.pausing.close()
        self._over = True

    async def invoke(self, method: str, /, *args: object, **kwargs: object) -> object:
        if self._over:
            raise UsageError(f"Tool {self._name} has already returned, so it cannot make further durable calls.")
        task = asyncio.current_task()
        self._calling.append(task)
        try:
            return await getattr(WorkflowContext(self._runtime), method)(*args, **kwargs)
        finally:
            self._calling.remove(task)
