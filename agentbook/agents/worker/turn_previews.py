"""`TurnPreviews`: the text that a turn streams to its viewers."""

from __future__ import annotations

from agentbook.agents.worker.turn_claim import TurnClaim
from agentbook.agents.worker.turn_task import TurnTask
from agentbook.history.previews import Preview, PreviewSender, UnrecordedReply


class TurnPreviews:
    """Streams the text of one dispatch of a turn, and keeps what a conversation needs if its answer is stopped."""

    __slots__ = ("_claim", "_request", "_sender", "_streamed")

    def __init__(self, claim: TurnClaim, task: TurnTask) -> None:
        connection = claim.connection
        self._claim = claim
        self._request = task.request
        self._sender = PreviewSender(connection, connection.names.tokens(task.place.run, task.place.step))
        self._streamed = UnrecordedReply() if task.snapshot.conversation else None

    def write(self, text: str, name: str) -> None:
        """Stream text from the step `name`, or from the current call if the name is empty. Thread-safe."""
        self._sender.write(self._place(name), text, self._claim.redactor.for_caller())
        if self._streamed is not None and self._claim.journal is not None:
            self._streamed.add(self._claim.writer.fold.upto, name, text)

    def unrecorded_text(self) -> str:
        """Return the text that a conversation has streamed since the journal's last record."""
        if self._streamed is None or self._claim.journal is None:
            return ""
        return self._streamed.since(self._claim.writer.fold.upto)

    def _place(self, name: str) -> Preview:
        """Return an empty preview for the step `name`, or for the current call if the name is empty."""
        request = self._request
        journal = self._claim.journal
        claimed = after = position = upto = 0
        if journal is not None:
            fold = journal.writer.fold
            position = journal.positions.current
            if fold.holder is not None:
                claimed = fold.holder.seq
            failed = journal.requests.failures()
            after = failed[-1].seq if failed else claimed
            if name:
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
        )
