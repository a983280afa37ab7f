"""`BlockRuns`: the runs that a book holds for `book.run` blocks and `book.once` events."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from dataclasses import replace
from typing import Any
from weakref import WeakValueDictionary

from agentbook.agents.worker.event_loops import Loops
from agentbook.base.errors import Committed, Fenced, RunEnded, Stale
from agentbook.base.settings import Settings
from agentbook.blocks.claims import (
    EndedRun,
    HeldRun,
    acquire,
    claim_run,
    first_snapshot_of_block,
    keep_head,
    leave,
    open_ended_run,
)
from agentbook.blocks.own_steps import Block
from agentbook.blocks.runtime import BlockRuntime
from agentbook.book.initial_state import InitialState
from agentbook.book.proofs.seals import seal_ended
from agentbook.cell_identity.origin import warn_if_foreign
from agentbook.durable.calls.replay.code_execution import CodeExecution
from agentbook.durable.calls.replay.code_tasks import CodeTask, code_of
from agentbook.durable.journal.fold import NamedStep
from agentbook.durable.journal.records import StepRuling
from agentbook.durable.journal.resolutions import StatedOutcome
from agentbook.durable.runs import storage
from agentbook.durable.runs.pending_items import Waiting
from agentbook.durable.runs.snapshots import Origin
from agentbook.durable.runs.timers import now_of
from agentbook.models.api_keys import redact_environment
from agentbook.reuse.replayed_runs import lacks_replay_mark, mark_replay, refuse_replayed_run

log = logging.getLogger(__name__)


Handled = tuple[object, NamedStep]


Event = Callable[[BlockRuntime], Awaitable[Handled]]


class BlockRuns:
    """The runs that one book holds. Use it on the user loop.

    Attributes:
        held: The held runs by id, including some that have since ended.
        visits: For each run in a `visit`, a future that completes when the visit ends. Thread-safe.
        refused: By run, the call that was refused in the latest block, which no record holds. An override clears its
            `mismatch`, and the next block removes the entry.
    """

    def __init__(self, loops: Loops, settings: Settings, worker: str) -> None:
        self.held: dict[str, HeldRun] = {}
        self._loops = loops
        self._settings = settings
        self._worker = worker
        self._events: dict[str, asyncio.Task[Handled]] = {}
        self._entering: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self.visits: dict[str, Future[None]] = {}
        self.refused: dict[str, Waiting] = {}

    async def enter(
        self,
        run: str,
        *,
        title: str | None = None,
        takeover: bool = False,
        origin: Origin | None = None,
        agent: str | None = None,
        initial: InitialState | None = None,
    ) -> HeldRun | EndedRun:
        redact_environment(self._loops.redactor)  # a cell may have set a key since the book was opened
        async with self._entering.setdefault(run, asyncio.Lock()):
            held = self.held.get(run)
            if held is not None and not held.lost and not held.turn.ended:
                return held
            if held is not None:
                await held.stopped()
            self.held.pop(run, None)
            return await self._entered(run, title, takeover, origin, agent, initial)

    async def begin_block(
        self,
        run: str,
        origin: Origin | None,
        code: Block | None,
        *,
        takeover: bool,
        agent: str | None,
        initial: InitialState | None,
    ) -> tuple[HeldRun | EndedRun, CodeExecution]:
        """Enter a run at the start of a `book.run` block. The block will retry steps that failed earlier."""
        claim = await self.enter(run, takeover=takeover, origin=origin, agent=agent, initial=initial)
        await refuse_replayed_run(self._loops.user, claim.snapshot)
        if isinstance(claim, HeldRun) and lacks_replay_mark(claim.snapshot):
            claim.snapshot = await mark_replay(self._loops.user, claim.snapshot)
        self.refused.pop(run, None)
        block = claim.runtime.new_try(code)
        if isinstance(claim, HeldRun):
            claim.note_block(block)
        return claim, block

    async def _entered(
        self,
        run: str,
        title: str | None,
        takeover: bool,
        origin: Origin | None,
        agent: str | None,
        initial: InitialState | None,
    ) -> HeldRun | EndedRun:
        loops = self._loops
        while True:
            first = first_snapshot_of_block(
                run, book=loops.book, created=now_of(loops.user), title=title, origin=origin, agent=agent
            )
            if initial is not None and await storage.load(loops.user, run) is None:
                first = first.model_copy(update={"initial_state": await initial.store(loops.user, run, loops.redactor)})
            snapshot = (await acquire(loops.user, first, takeover=takeover)).snapshot
            if title is None:  # an event belongs to the book, whichever notebook has delivered it
                warn_if_foreign(snapshot, origin)
            if snapshot.ended:
                return await open_ended_run(loops, snapshot)
            try:
                held = await claim_run(loops, self._settings, self._worker, snapshot)
            except (Stale, Fenced):
                takeover = False  # another process claimed later, so probe it instead of fencing it
                continue
            except Committed:
                return await open_ended_run(loops, snapshot)
            if held.turn.task.request.head is None:
                await keep_head(loops.user, run, held.head)
            self.held[run] = held
            return held

    async def once(self, run: str, title: str, event: Event, origin: Origin | None, *, takeover: bool) -> Handled:
        """Run a `book.once` event, or await it if already in flight here. Cancelling the caller does not stop it."""
        handling = self._events.get(run)
        if handling is None:
            handling = asyncio.create_task(self._once(run, title, event, origin, takeover), name=f"once {run}")
            self._events[run] = handling
            handling.add_done_callback(lambda done: self._forget_event(run, done))
        return await asyncio.shield(handling)

    def _forget_event(self, run: str, handling: asyncio.Task[Handled]) -> None:
        del self._events[run]
        if not handling.cancelled():
            handling.exception()  # marks it as retrieved, because every caller may have stopped waiting

    async def _once(self, run: str, title: str, event: Event, origin: Origin | None, takeover: bool) -> Handled:
        claim = await self.enter(run, title=title, takeover=takeover, origin=origin)
        try:
            caller = claim.runtime.new_try().root
            value, step = await claim.call(as_task(caller, event, claim.runtime))
            if isinstance(claim, HeldRun):
                await claim.complete(value)
            return value, step
        finally:
            await self.release(run)

    async def resolve(self, run: str, subject: str, answer: StatedOutcome, min_age: float | None) -> None:
        await self._under_claim(run, lambda runtime: runtime.resolve(subject, answer, min_age=min_age))

    async def rule(self, run: str, ruling: StepRuling) -> None:
        await self._under_claim(run, lambda runtime: runtime.record_override(ruling))
        if run in self.refused:
            self.refused[run] = replace(self.refused[run], mismatch=None)

    async def _under_claim(self, run: str, action: Callable[[BlockRuntime], Coroutine[Any, Any, None]]) -> None:
        before = self.held.get(run)
        stored = await storage.load(self._loops.user, run)
        claim = await self.enter(run)
        if isinstance(claim, EndedRun) or claim.turn.ended:
            raise RunEnded(f"Run {run} has already ended.")
        if stored is not None and stored.snapshot.finished:
            claim.finished = True  # an override or a resolution does not execute the block
        try:
            await claim.call(action(claim.runtime))
        finally:
            if claim is not before:
                await self.release(run)

    async def release(self, run: str) -> None:
        """Release a run, so that another process can enter it without waiting."""
        async with self._entering.setdefault(run, asyncio.Lock()):
            held = self.held.pop(run, None)
            if held is None:
                return
            pause = await held.release()
            if pause is None:
                return
            dispatch = held.turn.task.request.dispatch
            await leave(self._loops.user, run, dispatch, pause, finished=held.finished)
            if held.finished:
                await seal_ended(self._loops.user, run)  # a seal without an end may be extended

    async def close(self) -> None:
        await self.leave(*self.held)

    async def leave(self, *held: str) -> None:
        """Release runs, and only log errors: another process can still take over a run that was not released."""
        outcomes = await asyncio.gather(*(self.release(run) for run in held), return_exceptions=True)
        for run, outcome in zip(held, outcomes, strict=True):
            if isinstance(outcome, BaseException):
                log.info("Could not release run %s: %s", run, outcome)


async def as_task[**P, T](
    caller: CodeTask, method: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
) -> T:
    with code_of(caller):
        return await method(*args, **kwargs)
