"""`TurnClaim`: a turn's claim on its run's journal, from the first claim through each pause."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace

from agentbook.agents.worker.turn_task import TurnTask
from agentbook.base.errors import AgentbookError, Signal
from agentbook.durable.calls.journal_services import JournalServices
from agentbook.durable.calls.positional.claiming import JournalRequest, open_journal, reopen_journal
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.journal.fenced_writer import Place, Writer
from agentbook.durable.journal.fold import Fold
from agentbook.durable.journal.reader import FoldCache
from agentbook.durable.journal.records import Pause, Question
from agentbook.durable.journal.redaction import LocalRedactor, Redactor
from agentbook.durable.journal.repeated_calls import EarlierCall, earlier_calls
from agentbook.durable.runs.control import resume_early
from agentbook.jetstream.client.connection import Connection


class TurnClaim:
    """Claims a journal for one turn, and claims it again when the turn's suspended code resumes.

    Attributes:
        connection: The user loop's connection.
        redactor: That of the run, which also learns the run's own secrets.
        journal: None until the claim is stored.
    """

    __slots__ = ("_cache", "_held_elsewhere", "_parent", "_paused", "_searching", "connection", "journal", "redactor")

    def __init__(
        self,
        connection: Connection,
        cache: FoldCache,
        redactor: Redactor,
        held_elsewhere: Callable[[], Awaitable[bool]] | None = None,
        parent: Writer | None = None,
    ) -> None:
        """Prepare a claim, without writing anything.

        Args:
            cache: The folds of journals that this worker wrote recently.
            held_elsewhere: Returns whether a live worker holds the run. Called if another claim precedes this one.
            parent: For a sub-agent, the writer of its parent run.
        """
        self.connection = connection
        self.redactor = LocalRedactor(redactor.of_book)
        self.journal: TurnJournal | None = None
        self._cache = cache
        self._held_elsewhere = held_elsewhere
        self._parent = parent
        self._paused = 0, ""
        self._searching = asyncio.Lock()

    def question(self, id_: str) -> Question | None:
        """Return a question that the claimed journal has recorded."""
        return None if self.journal is None else self.journal.writer.fold.facts.questions.get(id_)

    def for_sub_agent(self) -> TurnClaim:
        writer = self.writer

        async def held_elsewhere() -> bool:
            # Workers claim the parent before its sub-agents, so this raises if another worker has taken over.
            await writer.confirm_tail()
            return False

        return TurnClaim(self.connection, self._cache, self.redactor, held_elsewhere, writer)

    @property
    def id(self) -> str | None:
        return None if self.journal is None else self.journal.writer.claim

    @property
    def writer(self) -> Writer:
        assert self.journal is not None, "the journal is claimed"
        return self.journal.writer

    async def open(self, task: TurnTask, services: Callable[[Writer], JournalServices]) -> TurnJournal:
        """Claim the journal. Raises as `open_journal`."""
        request = task.request
        if request.head is None and task.snapshot.initial_state is not None:
            request = replace(request, initial_state=task.snapshot.initial_state)
        self.journal = await open_journal(
            self.connection,
            request,
            task.limits,
            cache=self._cache,
            redactor=self.redactor,
            held=self._held_elsewhere,
            parent=self._parent,
            services=services,
        )
        self.journal.writer.host = task.request.book
        return self.journal

    def keep_fold(self) -> None:
        """Spare the next claim in this process a read of the journal."""
        writer = self.writer
        self._cache.keep(writer.place.run, writer.place.step, writer.fold)

    def kept_fold(self, place: Place) -> Fold | None:
        """Return the fold that the previous turn has kept in this process. The claim may find it outdated."""
        return self._cache.peek(place.run, place.step)

    def rest(self) -> None:
        """Remember only where the journal has paused."""
        assert self.journal is not None, "it has paused"
        fold = self.journal.writer.fold
        reason = fold.closed_by.reason if isinstance(fold.closed_by, Pause) else ""
        self._paused = fold.upto, reason
        self._held_elsewhere = None
        self.journal.release_memory()

    async def reopen(self, request: JournalRequest) -> bool:
        """Claim the journal again after `rest`. Return False if the code must be replayed instead."""
        upto, reason = self._paused
        if self.journal is None or reason in ("", "parked"):
            return False
        try:
            if not await reopen_journal(self.connection, self.journal, request, upto, self._cache):
                return False
        except Signal:
            return False  # the replay gets the same signal and handles it
        self._paused = 0, ""
        return True

    def resume_early(self) -> asyncio.Task[None]:
        """Ask the engine to end the run's pause, because its code has work to do."""
        pause = self._paused[0] or self.writer.fold.upto
        return asyncio.create_task(resume_early(self.connection, self.writer.place.run, pause))

    async def is_confirmed(self) -> bool:
        """Return True if no other worker has claimed the run. Cancelling the caller does not end the check."""
        confirmation = asyncio.create_task(self.writer.confirm_tail())
        while not confirmation.done():
            with suppress(asyncio.CancelledError):  # each heartbeat repeats the cancellation that led here
                await asyncio.wait({confirmation})
        try:
            confirmation.result()
        except (AgentbookError, Signal):
            return False
        return True

    async def earlier_calls(self, writers: Callable[[], list[Writer]]) -> list[EarlierCall]:
        """Return the calls in the run's tree that a new call could repeat. `writers` returns those of the tree."""
        async with self._searching:  # one search at a time: each fills the cache for the next
            open_writers = [writer for writer in writers() if not (writer.ended_by or writer.fold.closed_by)]
            live = {writer.place.run: writer.fold for writer in open_writers}
            return await earlier_calls(self.connection, self.writer.fold, live)

    def unlink(self) -> None:
        assert self.journal is not None, "it has committed"
        self.journal.unlink()
        self._held_elsewhere = None
