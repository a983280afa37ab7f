"""Replay a turn without effects, for `assert_replays` and the checks of `check.py`.

The turn is executed as a worker would execute it after a crash, with two differences: it writes to a scratch book, and
each call that would start is held forever (`Writer.before_call`). A fork could not do this job. It starts with an empty
journal, so it never meets the rules that halt changed code.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager, suppress

from agentbook.agents.authoring import Runnable
from agentbook.agents.worker.attempt import attempt
from agentbook.agents.worker.event_loops import enter_run
from agentbook.agents.worker.registry import registration_of, sub_agents_of
from agentbook.agents.worker.turn import Turn
from agentbook.agents.worker.turn_claim import TurnClaim
from agentbook.agents.worker.turn_task import ReplayLog, TurnTask
from agentbook.base.concurrency import discard_error
from agentbook.base.errors import Paused
from agentbook.durable.calls.positional.claiming import JournalRequest, Limits
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.calls.provenance import provenance_of
from agentbook.durable.calls.watched_data import RunWatch
from agentbook.durable.journal.fenced_writer import Place
from agentbook.durable.journal.reader import FoldCache
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.runs import storage
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.reuse.earlier_runs import EarlierRuns
from agentbook.reuse.scratch_book import ScratchBook

_PATIENCE = 1.0
"""Seconds for a replay to catch up in its other tasks, once one of its calls is held."""

_POLL = 0.01


class DryRun:
    """One replay of a run's current turn, including its open sub-agents. Use it on a `UserLoop`.

    Attributes:
        held: the names of the calls that a worker would have started, in order.
        error: the exception that has left the run's code, if any.
        cache: may be given the journal's fold beforehand, which saves reading the journal.
    """

    def __init__(self, book: ScratchBook, redactor: Redactor, run: RunSnapshot, code: Runnable) -> None:
        self.run = run
        self.held: list[str] = []
        self.error: Exception | None = None
        self.log = ReplayLog()
        self.cache = FoldCache()
        self.earlier = EarlierRuns(is_dry=True)
        self._connection = book.connection
        self._redactor = redactor
        self._registration = registration_of(code)

    @asynccontextmanager
    async def replayed(self, is_conclusive: Callable[[], bool]) -> AsyncGenerator[None]:
        """Replay until the turn ends or is stuck. Inspect the outcome in the block: leaving it cancels the held calls.

        Args:
            is_conclusive: once a call is held, returns True if the other tasks need no time to catch up.
        """
        turn = await self._new_turn()
        self._enter_run()
        work = asyncio.create_task(attempt(turn, self._call_code))
        try:
            await self._until_settled(work, is_conclusive)
            if work.done():
                with suppress(Paused):
                    work.result()
            yield
        finally:
            work.cancel()
            await asyncio.wait([work], timeout=_PATIENCE)
            work.add_done_callback(discard_error)

    def _enter_run(self) -> None:
        enter_run("", self.run.run)
        self.earlier.enter(self.run)

    async def _new_turn(self) -> Turn:
        step = self.run.step
        request = JournalRequest(
            Place(self.run.run, self.run.step_name, step.iteration, step.attempt),
            dispatch=step.dispatch + 1,
            delivery=1,
            worker="dry run",
            code=self._registration.code,
            head=step.head,
            halting=frozenset(),
            accepted=step.accepted_seq,
            on_open=self._watch,
        )
        limits = Limits(restart_limit=None, max_calls=self._connection.settings.max_calls)
        run_input = await storage.input_of(self._connection, self.run)
        task = TurnTask(request, limits, self.run, run_input, step.woken, step.stop, self.log, reuse=self.earlier)
        return Turn(task, TurnClaim(self._connection, self.cache, self._redactor), make_sub_agents=sub_agents_of)

    async def _call_code(self, turn: Turn) -> None:
        handler = self._registration.undo if self.run.rolling_back else self._registration.handler
        reach = provenance_of(self._registration.task).reach
        try:
            with RunWatch(reach.of_others, reach.of_tools):
                await handler(turn)
        except Exception as error:
            self.error = error
            raise

    def _watch(self, journal: TurnJournal) -> None:
        journal.writer.before_call = self._hold

    async def _hold(self, name: str, key: str) -> None:
        del key
        self.held.append(name)
        await asyncio.Event().wait()

    async def _until_settled(self, work: asyncio.Task[None], is_conclusive: Callable[[], bool]) -> None:
        now = asyncio.get_running_loop().time
        deadline = now() + 2 * self._connection.settings.catch_up_timeout
        while not work.done() and now() < deadline:
            if self.held:
                if is_conclusive():
                    return
                deadline = min(deadline, now() + _PATIENCE)
            await asyncio.wait([work], timeout=_POLL)
