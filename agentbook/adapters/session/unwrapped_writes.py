"""Keeps code that runs again from repeating a write that no tool wraps (internals/any-library.md)."""

from __future__ import annotations

import asyncio
from functools import cached_property

from agentbook.adapters.session.steps import SessionSteps
from agentbook.base import codec
from agentbook.base.errors import UsageError
from agentbook.base.ids import root_of
from agentbook.durable.calls.rereads import Checking
from agentbook.durable.journal.block_steps import ANSWER, UNWRAPPED
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.runs import storage
from agentbook.reuse import unwrapped
from agentbook.reuse.scratch_book import ScratchBook


class UnwrappedWrites:
    """Records each host before a session's first such request to it, and refuses the hosts of earlier executions."""

    def __init__(self, steps: SessionSteps) -> None:
        self._steps = steps
        self._checking = Checking.innermost()
        self._admitted: set[str] = set()
        self._admitting = asyncio.Lock()

    async def admit_request(self, method: str, host: str, work: object) -> None:
        """Return if a request that is not journaled may be sent. The caller has no `work` to do.

        Raises:
            UsageError: The request may be a repetition, and the user has not allowed its host.
        """
        del work
        mark = unwrapped.host_mark(host)
        async with self._admitting:
            if mark in self._admitted:
                return
            was_sent = mark in self._earlier_marks or self._has_answered_without_marks
            is_allowed = await self._steps.on_run_loop(self._is_allowed, mark)
            is_refused = await self._steps.on_run_loop(self._is_refused, mark, was_sent=was_sent, is_allowed=is_allowed)
            if was_sent or not (is_refused or self._is_in_memory):
                await self._steps.record(f"{UNWRAPPED}{codec.digest(mark)[:8]}", mark)
            if is_refused and self._is_in_memory and self._checking is None:
                raise UsageError(
                    f"A {method} request to {host} was not sent, because no tool wraps it, and this is only a replay. "
                    f'{_advice(host)} In assert_replays, pass allow_hosts=["{host}"].'
                )
            if is_refused:
                raise UsageError(
                    f"A {method} request to {host} was not sent, because no tool wraps it, and an earlier execution "
                    f"may have sent it. {_advice(host)}"
                )
            self._admitted.add(mark)
        if not is_allowed:
            warn(
                f"A {method} request to {host} is not journaled, so this code cannot run again, or recover from a "
                f"crash. {_advice(host)}"
            )

    def note_original(self, tool: str) -> None:
        """Let a check know that the recorded execution has run the original of a wrapped tool."""
        if self._checking is not None:
            self._checking.unwrapped[unwrapped.tool_mark(tool)] = self._steps.run.place.iteration

    async def may_be_repeated(self) -> bool:
        """Return True if a new call may repeat an earlier execution's request, whose function is wrapped now."""
        if self._is_in_memory:
            return False
        marks = self._earlier_marks - self._admitted
        return not all([await self._steps.on_run_loop(self._is_allowed, mark) for mark in marks])

    @property
    def _is_in_memory(self) -> bool:
        return isinstance(self._steps.run.journal.writer.connection, ScratchBook)

    @property
    def _has_answered_without_marks(self) -> bool:
        """True for a finished block of a version up to 0.3.0, which may have sent any request."""
        run = self._steps.run
        has_answered = f"{self._steps.names.scope}{ANSWER}1" in run.facts.steps
        return has_answered and not (run.journal.writer.book.escapes or self._is_in_memory)

    @cached_property
    def _earlier_marks(self) -> set[str]:
        """The marks of earlier executions. This one records none before it has read them."""
        prefix = self._steps.names.scope + UNWRAPPED
        steps = list(self._steps.run.facts.steps.items())
        return {str(step.value.value) for name, step in steps if step.value and name.startswith(prefix)}

    async def _is_allowed(self, mark: str) -> bool:
        book = self._steps.run.journal.writer.connection if self._checking is None else self._checking.book
        if isinstance(book, ScratchBook):
            return mark in map(unwrapped.host_mark, book.allowed_hosts)
        return book is not None and not await unwrapped.not_allowed(book, [mark])

    async def _is_refused(self, mark: str, *, was_sent: bool, is_allowed: bool) -> bool:
        """Decide about a request, and mark a try that sends it."""
        run = self._steps.run
        turn = run.place.iteration
        if self._checking is not None and not is_allowed:
            self._checking.unwrapped[mark] = turn
            return True
        if self._is_in_memory:  # a test, or the recording of a finished run, has no effects
            return not is_allowed
        connection = run.journal.writer.connection
        current = await storage.load(connection, root_of(run.id))
        if current is None:
            return False
        root = current.snapshot
        if root.as_try is None:
            return not is_allowed and (was_sent or root.fork is not None)
        earlier = max(root.as_try.unwrapped.get(each, -1) for each in (mark, unwrapped.ANY_HOST))
        await unwrapped.note(connection, root.run, {mark: turn})  # even if refused, so that the wrapped request asks
        return not is_allowed and (was_sent or turn <= earlier)


def _advice(host: str) -> str:
    return f"{unwrapped.HOW_TO_WRAP} {unwrapped.how_to_allow(host)}"
