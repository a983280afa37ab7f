"""Keeps finished work that runs again from repeating a write that no tool wraps (internals/any-library.md)."""

from __future__ import annotations

from agentbook.adapters.session.steps import SessionSteps
from agentbook.base.errors import UsageError
from agentbook.base.ids import root_of
from agentbook.durable.calls.rereads import Checking
from agentbook.durable.runs import storage
from agentbook.reuse import unwrapped


class UnwrappedWrites:
    """Marks a session's run before each such write, and refuses those that an earlier answer has made.

    Attributes:
        answered_with: for a block that has answered before, the marks that its run had when the block was entered.
    """

    def __init__(self, steps: SessionSteps) -> None:
        self.answered_with: frozenset[str] = frozenset()
        self._steps = steps
        self._checking = Checking.innermost()
        self._noted: set[str] = set()

    async def admit_request(self, method: str, host: str, work: object) -> None:
        """Return if a request that is not journaled may be sent. The caller has no `work` to do.

        Raises:
            UsageError: The request would be a repetition, and the user has not allowed its host.
        """
        del work
        mark = unwrapped.host_mark(host)
        if mark in self._noted:
            return
        if not await self._steps.on_run_loop(self._admit, mark):
            raise UsageError(
                f"A {method} request to {host} was not sent, because an earlier execution has sent one outside any "
                f"tool. {unwrapped.HOW_TO_WRAP} {unwrapped.how_to_allow(host)}"
            )
        self._noted.add(mark)

    async def note_bypass(self, tool: str) -> None:
        """Note that the loop has probably run the original of a wrapped tool."""
        mark = unwrapped.tool_mark(tool)
        if mark not in self._noted:
            await self._steps.on_run_loop(self._admit, mark)
            self._noted.add(mark)

    async def note_failure(self) -> None:
        """Note that the loop has raised an error, so that running it again does not repeat its requests."""
        if self._noted and self._checking is None:
            run = self._steps.run
            await self._steps.on_run_loop(unwrapped.note_failure, run.journal.writer.connection, root_of(run.id))

    async def _admit(self, mark: str) -> bool:
        run = self._steps.run
        turn = run.place.iteration
        checking = self._checking
        if checking is not None:
            if checking.book is not None and not await unwrapped.not_allowed(checking.book, [mark]):
                return True
            checking.unwrapped[mark] = turn
            return False
        connection = run.journal.writer.connection
        current = await storage.load(connection, root_of(run.id))
        if current is None:
            return True
        root = current.snapshot
        if root.as_try is None and self._steps.block is None:
            return True  # only recovery runs this code again
        of_earlier_tries = root.as_try.unwrapped if root.as_try else {}
        earlier = unwrapped.merged(root.failed_after, of_earlier_tries)
        is_repeated = mark in self.answered_with or turn <= earlier.get(mark, -1)
        if is_repeated and not unwrapped.tools_in([mark]) and await unwrapped.not_allowed(connection, [mark]):
            return False
        await unwrapped.note(connection, root_of(run.id), {mark: turn})
        return True
