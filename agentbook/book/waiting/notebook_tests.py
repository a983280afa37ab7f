"""A wait under ``pytest --agentbook``, where no user can answer: it approves a recorded call, or else fails.

The notebook's own code may answer too. So the wait first gives time to whatever it can see running beside it.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import sys
import threading
import time
import traceback
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from types import FrameType
from typing import NoReturn

from agentbook.agents.worker.event_loops import within_run
from agentbook.base import system
from agentbook.base.errors import AgentbookError, OperationRejected, UsageError
from agentbook.base.ids import root_of
from agentbook.base.notices import redacted
from agentbook.base.user_files import is_user_file
from agentbook.book.commands import operations
from agentbook.book.reading.interventions import for_user
from agentbook.book.runtime.core import Core
from agentbook.book.runtime.front_end import KernelCell
from agentbook.durable.calls.gate import BY_TEST
from agentbook.durable.runs import storage
from agentbook.durable.runs.pending import waiting_in
from agentbook.durable.runs.pending_items import ASKING, Waiting
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.models.model import current_answering
from agentbook.reuse.recorded_calls import UNDER_TEST

_POLL_SECONDS = 0.2
_GRACE_SECONDS = 1.0  # for code that has just been told of the question, by `pending` or by a stream
_OTHER_CODE_SECONDS = 20.0
_DEADLINE_SECONDS = 60.0  # a question that times out sooner is left to do so

_ADVICE = (
    "Answer in code before the cell waits: start the run without --wait, and call run.pending(60), which returns once "
    "the run asks. In a `journaled`, `Durable(ID)` or `book.run` block, answer from a book.on_pending hook."
)
_ADVICE_FOR_TOOL = (
    "The test approves a call of {tool} by itself only if a recording supplies its result: select one with "
    "`%agentbook record FILE`. That does not apply to a live tool, nor to a read that is not named in --tools."
)

_watches: set[_QuestionWatch] = set()


@contextmanager
def failing_if_unanswered(core: Core, run: str, *, has_timeout: bool = False) -> Generator[None]:
    """Enclose a task's wait for a run. Like `asyncio.timeout`, this cancels the task and raises its own error.

    Args:
        has_timeout: True if the caller has limited the wait. It may expect the timeout, or another process's answer.

    Raises:
        UsageError: the run has a question that nothing answers.
    """
    task = asyncio.current_task()
    if not os.environ.get(UNDER_TEST) or not system.is_kernel() or task is None:
        yield
        return
    watch = _QuestionWatch(core, root_of(run), has_timeout=has_timeout)
    watching = core.service.submit(watch.until_unanswered())
    is_waiting = True
    failure: BaseException | None = None

    def end_wait() -> None:
        nonlocal failure
        if is_waiting:
            failure = watching.exception()
            task.cancel()

    def on_done(_: object) -> None:
        if not watching.cancelled():
            task.get_loop().call_soon_threadsafe(end_wait)

    watching.add_done_callback(on_done)
    try:
        yield
    except asyncio.CancelledError:
        if failure is None or task.uncancel():
            raise
        raise failure from None
    finally:
        is_waiting = False
        watching.cancel()


class _QuestionWatch:
    """The open questions of one wait. It is created by the code that waits, and runs on the service loop."""

    def __init__(self, core: Core, run: str, *, has_timeout: bool) -> None:
        self._core = core
        self._run = run
        self._has_timeout = has_timeout
        self._cell = KernelCell()
        within = within_run(core.id)
        self._calling_run = within and within.run
        self._first_seen: dict[str, float] = {}
        self._has_seen_other_code = False

    async def until_unanswered(self) -> NoReturn:
        """Approve the recorded calls, and raise `UsageError` at the first other question that stays open."""
        unanswered: list[Waiting] = []
        _watches.add(self)
        try:
            while not unanswered:
                await asyncio.sleep(_POLL_SECONDS)
                with suppress(AgentbookError):  # the wait itself reports it
                    unanswered = await self._check()
        finally:
            _watches.discard(self)
        raise UsageError(_message(self._run, unanswered))

    def _blocks_cell(self) -> bool:
        """Return False for a wait that has outlived its cell, or whose questions the wait for its caller reports."""
        is_nested = any(self._is_within(watch) for watch in list(_watches))
        return self._cell.is_latest_request and not is_nested

    def _is_within(self, other: _QuestionWatch) -> bool:
        """Return True if the code that waits belongs to the run for which `other` waits."""
        return self._core is other._core and self._calling_run == other._run != self._run

    async def _check(self) -> list[Waiting]:
        connection = self._core.connection
        snapshot = (await storage.require(connection, self._run)).snapshot
        items = await self._blocking(snapshot) if self._blocks_cell() else []
        now = time.monotonic()
        self._first_seen = {_identity(item): self._first_seen.get(_identity(item), now) for item in items}
        if not items:
            self._has_seen_other_code = False
            return []
        self._has_seen_other_code |= bool(self._core.hooks) or _has_own_thread() or _has_own_task(self._cell)
        overdue = [item for item in items if now - self._first_seen[_identity(item)] >= self._patience(snapshot, item)]
        recorded = list(filter(_is_recorded, overdue))
        for item in recorded:
            with suppress(OperationRejected):  # it has just been answered
                await operations.decide(self._core, item.run, item.subject, True, by=BY_TEST)
        if recorded:
            return []
        return await for_user(connection, overdue)

    async def _blocking(self, run: RunSnapshot) -> list[Waiting]:
        """Return the questions of a run and of the runs that it awaits, or what blocks the owner of its effect key."""
        connection = self._core.connection
        wait = run.step.wait
        if run.status == "waiting" and wait is not None and wait.busy_key is not None:
            owner = await storage.require(connection, wait.busy_key.owner)
            return [item async for item in waiting_in(connection, owner.snapshot)]
        items = [item async for item in waiting_in(connection, run) if item.kind in ASKING]
        for inner in list(_watches):
            if inner._is_within(self):
                awaited = await storage.require(connection, inner._run)
                items += await inner._blocking(awaited.snapshot)
        return items

    def _patience(self, run: RunSnapshot, item: Waiting) -> float:
        """Return the seconds for which a question may stay open."""
        is_recorded = _is_recorded(item)
        now = self._core.connection.clock.now()
        wait = run.step.wait
        timer = wait.until if wait is not None and wait.busy_key is None else None  # that of a key only checks it again
        deadlines = filter(None, [item.until, timer])
        seconds_left = [(datetime.fromisoformat(deadline) - now).total_seconds() for deadline in deadlines]
        if not is_recorded and any(seconds <= _DEADLINE_SECONDS for seconds in seconds_left):
            return _DEADLINE_SECONDS + _OTHER_CODE_SECONDS
        if self._has_seen_other_code or (self._has_timeout and not is_recorded):
            return _OTHER_CODE_SECONDS
        return _GRACE_SECONDS


def _identity(item: Waiting) -> str:
    return f"{item.run} {item.subject}"


def _is_recorded(item: Waiting) -> bool:
    return item.kind == "approval" and (item.subject, item.tool) in current_answering().asked_calls


def _message(run: str, items: list[Waiting]) -> str:
    lines = [f"Run {run} cannot continue, because no user can answer under `pytest --agentbook`."]
    for item in items:
        lines.append(str(item))
        lines += [f"  {line}" for line in item.code_lines]
    lines.append(_ADVICE)
    tools = sorted({item.tool for item in items if item.takes_result and not item.runs_code} - {""})
    if tools:
        lines.append(_ADVICE_FOR_TOOL.format(tool=tools[0]))
    return redacted("\n".join(lines))


def _has_own_thread() -> bool:
    """Return True if a timer is set, or if a thread executes the notebook's code outside of any run or wait."""
    stacks = sys._current_frames()  # pyright: ignore[reportPrivateUsage] - documented
    for thread in threading.enumerate():
        innermost = stacks.get(thread.ident or 0)
        if innermost is None:
            continue
        if isinstance(thread, threading.Timer):
            return True
        is_joining = thread is threading.main_thread() and innermost.f_code.co_filename == threading.__file__
        if not is_joining and _is_own_code([frame for frame, _ in traceback.walk_stack(innermost)]):
            return True
    return False


def _has_own_task(cell: KernelCell) -> bool:
    """Return True if a task that the notebook has created is outside of any wait, or if the cell itself sleeps."""
    for task in asyncio.all_tasks(cell.loop):
        frames = list(_awaiting_frames(task.get_coro()))
        if _is_own_code(frames):
            is_sleeping = frames[-1].f_code is asyncio.sleep.__code__
            if is_sleeping or is_user_file(frames[0].f_code.co_filename):
                return True
    return False


def _awaiting_frames(awaitable: object) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine and of what it awaits, outermost first."""
    while True:
        if inspect.iscoroutine(awaitable):
            frame, awaitable = awaitable.cr_frame, awaitable.cr_await
        elif inspect.isgenerator(awaitable):
            frame, awaitable = awaitable.gi_frame, awaitable.gi_yieldfrom
        else:
            return
        if frame is not None:
            yield frame


def _is_own_code(frames: list[FrameType]) -> bool:
    has_user_frame = any(is_user_file(frame.f_code.co_filename) for frame in frames)
    packages = {str(frame.f_globals.get("__name__")).partition(".")[0] for frame in frames}
    return has_user_frame and "agentbook" not in packages
