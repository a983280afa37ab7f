"""`TurnEvents`: tells the engine how a turn has ended."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Literal

from agentbook.agents.worker.run_warnings import report_warnings
from agentbook.agents.worker.turn_claim import TurnClaim
from agentbook.base import tracing
from agentbook.base.errors import HaltSignal, PayloadTooLarge
from agentbook.base.failpoints import failpoint
from agentbook.durable.calls.positional.claiming import JournalRequest
from agentbook.durable.journal.fold_cache import store_memo
from agentbook.durable.journal.records import Commit, Pause, decode
from agentbook.durable.journal.redaction_notices import announce, redactions_of
from agentbook.durable.runs import storage
from agentbook.durable.runs.events import StepEvent, StepEventType, event_of
from agentbook.durable.runs.storage import store
from agentbook.jetstream.client.streams import JOURNAL

ContinueHere = Callable[[Commit, StepEvent], Awaitable[bool]]
"""Is offered a turn's commit and its event first. Returns True if the holder's process applies and publishes it."""


class TurnEvents:
    """Publishes the event with which a turn commits or pauses.

    Attributes:
        ended: True once the turn's last record (a commit or a pause) is stored and its event published.
        outcome: The type of that event; empty until then.
        halted_by: The signal with which the turn halted the run, or None.
    """

    __slots__ = ("_claim", "_connection", "_continue_here", "ended", "halted_by", "outcome")

    def __init__(self, claim: TurnClaim, continue_here: ContinueHere | None = None) -> None:
        self.ended = False
        self.outcome: StepEventType | Literal[""] = ""
        self.halted_by: HaltSignal | None = None
        self._claim = claim
        self._connection = claim.connection
        self._continue_here = continue_here

    def leave_delivery(self) -> None:
        """Drop the reference to the delivery, which must not live as long as suspended code."""
        self._continue_here = None

    def resume(self, continue_here: ContinueHere | None) -> None:
        self.ended = False
        self.outcome = ""
        self._continue_here = continue_here

    async def conclude(self) -> bool:
        """Publish the event for the turn's last record, if needed. Return False if there is no such record yet.

        A timeout in user code may have cancelled the call that was writing the record.
        """
        journal = self._claim.journal
        if not self.ended and journal is not None:
            await journal.writer.flush()
            last = journal.writer.fold.closed_by
            if last is not None:
                await self.end(last)
        return self.ended

    async def end(self, record: Commit | Pause) -> None:
        """Publish the event for the record that has ended the turn."""
        journal = self._claim.journal
        assert journal is not None, "a record that ends a turn has a claim"
        await report_warnings(journal)
        event = event_of(record)
        if isinstance(record, Commit) and self._continue_here is not None and await self._continue_here(record, event):
            self.outcome = event.type
        else:
            await self._publish(event, event.encode())
            failpoint("after_event" if isinstance(record, Commit) else "after_pause_event", record.iteration)
        self.ended = True
        if not isinstance(record, Commit) or record.action in ("continue", "fail"):
            # Only an unfinished run's journal is opened again.
            self._claim.keep_fold()
            await store_memo(journal.writer)

    async def end_without_journal(self, request: JournalRequest, kind: StepEventType, **fields: object) -> None:
        place = request.place
        redactor = self._claim.redactor
        event = StepEvent.model_validate(
            {
                "type": kind,
                "run": place.run,
                "step": place.step,
                "iteration": place.iteration,
                "attempt": place.attempt,
                "dispatch": request.dispatch,
                **fields,
            }
        )
        data = redactor.encoded(event.encode())
        limit = self._connection.settings.loop_state_max_bytes
        # Only these events carry a state or output. A failure or pause must be published regardless of size.
        if kind in ("step.continue", "step.completed") and len(data) > limit:
            raise PayloadTooLarge(
                f"the state or output of run {place.run}",
                len(data),
                limit,
                "open the journal with `await ctx.journal()`, which has no such limit",
                by="loop_state_max_bytes",
            )
        redacted = redactions_of(redactor, "the run's state or result", [event.state, event.output])
        if redacted:
            announce(place.run, await storage.note_redactions(self._connection, place.run, redacted), redacted)
        await self._publish(event, data)
        self.ended = True

    async def publish_again(self, seq: int) -> None:
        """Publish the event for an earlier holder's last record, in case that holder died before it could."""
        stored = await self._connection.at(JOURNAL, seq)
        if not stored:
            return
        record = decode(stored.data, stored.seq)
        if isinstance(record, Commit | Pause):
            event = event_of(record)
            await self._publish(event, event.encode())

    async def _publish(self, event: StepEvent, data: bytes) -> None:
        await store(
            self._connection,
            self._connection.names.event(event.run),
            data,
            what=f"the event {event.type} of run {event.run}",
            msg_id=event.message_id,
            headers=tracing.headers(tracing.carried()),
        )
        self.outcome = event.type
