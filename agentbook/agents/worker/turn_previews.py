"""`TurnPreviews`: what a turn and its calls stream to their viewers."""

from __future__ import annotations

import asyncio
from contextvars import Context
from datetime import datetime
from functools import partial

from agentbook.agents.worker.turn_claim import TurnClaim
from agentbook.agents.worker.turn_task import TurnTask
from agentbook.base.ids import root_of
from agentbook.durable.calls.call_previews import PartialCalls, PreviewKind
from agentbook.durable.journal.records import timestamp
from agentbook.history.previews import MOMENT_SECONDS, Preview, PreviewSender, UnrecordedReply


class TurnPreviews:
    """Streams the previews of a turn, and keeps what a conversation needs if its answer is stopped."""

    __slots__ = ("_claim", "_open", "_request", "_sender", "_streamed", "_unannounced")

    def __init__(self, claim: TurnClaim, task: TurnTask) -> None:
        self._claim = claim
        self._open: dict[int | str, dict[PreviewKind, Preview]] = {}
        self._unannounced: dict[int | str, asyncio.TimerHandle] = {}
        self.resume(task)

    def resume(self, task: TurnTask) -> None:
        """Stream for a new dispatch of the turn."""
        connection = self._claim.connection
        subject = connection.names.tokens(root_of(task.place.run), task.place.step)
        for call in list(self._open):
            self.end(call)
        self._request = task.request
        self._sender: PreviewSender | None = PreviewSender(connection, subject, partial(_is_held, self._claim))
        self._streamed = UnrecordedReply() if task.snapshot.conversation else None

    def rest(self) -> None:
        """Stream nothing while the code is suspended."""
        for call in list(self._open):
            self.end(call)
        self._sender = self._streamed = None

    def write(self, text: str, name: str) -> None:
        """Stream the answer of the step `name`, or of the current call if the name is empty. Thread-safe."""
        sender, streamed = self._sender, self._streamed
        if sender is None:
            return
        sender.write(self._place(name, "text"), text, self._claim.redactor.for_caller())
        if streamed is not None and self._claim.journal is not None:
            streamed.add(self._claim.writer.fold.upto, name, text)

    def announce(self, call: int | str) -> None:
        since = self._claim.connection.clock.now()
        # Use a new context: this timer is not part of the run's code.
        self._unannounced[call] = asyncio.get_running_loop().call_later(
            MOMENT_SECONDS, self.show, call, "request", "", since, context=Context()
        )

    def show(
        self, call: int | str, kind: PreviewKind, content: str | PartialCalls, since: datetime | None = None
    ) -> None:
        sender = self._sender
        if sender is None:
            return
        streams = self._open.setdefault(call, {})
        if kind not in streams:
            streams[kind] = self._place(call, kind, since)
        sender.write(streams[kind], content, self._claim.redactor.for_caller())

    def end(self, call: int | str) -> None:
        timer = self._unannounced.pop(call, None)
        if timer is not None:
            timer.cancel()
        for stream in list(self._open.pop(call, {}).values()):
            if self._sender is not None:
                self._sender.end(stream)

    def unrecorded_text(self) -> str:
        """Return the text that a conversation has streamed since the journal's last record."""
        if self._streamed is None or self._claim.journal is None:
            return ""
        return self._streamed.since(self._claim.writer.fold.upto)

    def _place(self, call: int | str, kind: PreviewKind, since: datetime | None = None) -> Preview:
        """Return an empty preview for a position or a step, or for the current call if `call` is ""."""
        request = self._request
        journal = self._claim.journal
        name = call if isinstance(call, str) else ""
        claimed = after = position = upto = 0
        if journal is not None:
            fold = journal.writer.fold
            position = call if isinstance(call, int) else journal.positions.current
            if fold.holder is not None:
                claimed = fold.holder.seq
            failed = journal.requests.failures()
            after = failed[-1].seq if failed else claimed
            if name or kind == "printed":
                upto = fold.upto
            step = fold.facts.steps.get(name)
            if step and step.error:
                after = step.error.seq
        return Preview(
            run=request.place.run,
            step=request.place.step,
            iteration=request.place.iteration,
            attempt=request.place.attempt,
            position=position,
            claim=self._claim.id or "",
            holder=(claimed, request.dispatch, request.delivery),
            after=after,
            at=0,
            text="",
            name=name,
            upto=upto,
            kind=kind,
            since=timestamp(since or self._claim.connection.clock.now()),
        )


def _is_held(claim: TurnClaim) -> bool:
    return not (claim.writer.ended_by or claim.writer.fold.closed_by)
