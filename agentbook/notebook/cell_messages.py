"""Send the message of a ``%steer``, ``%followup`` or ``%%turn --run`` cell once, and build the card that shows it."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass
from typing import Any

from pydantic import JsonValue

from agentbook.agents.worker.forks import fork_id
from agentbook.base import codec
from agentbook.base.ids import CELL_REQUEST
from agentbook.book import Book, Run
from agentbook.book.runtime.notebook_origin import acting_for
from agentbook.durable.runs import control, inputs, storage
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.history.calls import Call
from agentbook.models.messages import FINAL_ANSWER
from agentbook.notebook.cell_requests import CellRequest
from agentbook.notebook.widgets import Edit, RunCard
from agentbook.views import words
from agentbook.views.chat.exchanges import OPENING
from agentbook.views.chat.types import Mode


@dataclass(frozen=True, slots=True)
class CellMessage:
    """A cell's message to a run. `content` is its text with the variables inserted."""

    request: CellRequest
    run: Run
    mode: Mode
    content: object

    def recorded(self) -> RunCard | None:
        """Return the card of this message if the run already has it, or if the user must decide about an edit."""
        run = self.run
        book = run.book
        snapshot = book.core.service.call(storage.require, book.core.connection, run.id).snapshot
        receipt = self.request.receipt(run.id)
        if snapshot.status == "purged":
            return RunCard(run, found="purged") if receipt else None

        received = book.core.service.call(inputs.received, book.core.connection, run.id, snapshot.step_name)
        message = receipt.result if receipt else self.request.id_for(run.id)
        if message in received and differs(book, self.content, received[message]):
            return self.offer(message, words.VARIABLE_CHANGED)
        if message in received and receipt is None and snapshot.fork is None:
            self.request.record(run.id, message)  # the kernel died between the two writes
        # Only the receipt remains of a message that was withdrawn a week ago.
        if receipt or message in received:
            return RunCard(run, found="finished", message=message)
        return self._offer_if_edited(snapshot, received)

    def _offer_if_edited(self, snapshot: RunSnapshot, received: Container[str]) -> RunCard | None:
        """Return an offer to fork if the cell has sent another text before, and the conversation has continued."""
        if self.mode == "steer":
            return None

        earlier = [message for message in self.request.earlier_results() if message in received]
        origin = snapshot.origin
        opening_cell = origin.cell if origin and origin.turn else None
        if opening_cell and opening_cell == self.request.origin.cell:
            earlier.append(OPENING)
        if earlier and self._has_continued_after(earlier[0]):
            return self.offer(earlier[0], words.MESSAGE_EDITED)
        return None

    def send(self, *, again: bool = False) -> RunCard:
        """Send the message, and return its card."""
        message = self.request.id_for(self.run.id, again=again)
        send = self.run.steer if self.mode == "steer" else self.run.follow_up
        with acting_for(self.request.origin):
            send(self.content, request_id=message)
        self.request.record(self.run.id, message)
        return RunCard(self.run, found="new", message=message)

    def _has_continued_after(self, message: str) -> bool:
        later = {call.key for call in _calls_after(self.run, message) if _is_follow_up(call)}
        return bool(later - self.request.results_of_cell())

    def offer(self, message: str, notice: str) -> RunCard:
        """Return the card of a recorded message, with the buttons that replace it by this one or send this one."""
        edit = Edit(notice, fork=lambda: self._fork(message), send=lambda: self.send(again=True))
        return RunCard(self.run, found="finished", message=message, edit=edit)

    def _fork(self, message: str) -> RunCard:
        """Fork the run with this content in place of a recorded message, and continue the conversation there."""
        run = self.run
        name = fork_id(run.id, self.request.id_for(run.id, again=True))
        with acting_for(self.request.origin):
            if message == OPENING:
                fork = run.book.fork(run, name, input=self.content)
            else:
                fork = run.book.fork(run, name, at=message, value=self.content)
        self.request.move_conversation(run.id, fork.id)
        self.request.record(fork.id, message)
        return RunCard(fork, found="new", message=message, visited=(run.id, fork.id))


def differs(book: Book, content: object, recorded: JsonValue) -> bool:
    """Return whether a message differs from a stored one, apart from secrets."""
    return book.core.redactor.value(codec.encode(content, "content")) != book.core.redactor.value(recorded)


def continue_here(run: Run, *, even_if_halted: bool = False) -> None:
    """Continue an unfinished run that an earlier kernel has left. A live holder keeps its run."""
    book = run.book
    snapshot = book.core.snapshot_of(run.id)
    if snapshot is None or snapshot.shown.ended or snapshot.suspended or snapshot.driver != "worker":
        return
    if snapshot.status == "halted":
        if not even_if_halted:
            return
    elif run.id in book.core.worker.known.runs:
        return
    book.core.definitions.renew(run.id, resumed=True, begin=True)
    if snapshot.status != "waiting":
        book.core.service.call(control.resume, book.core.connection, run.id)


def has_moved_on(run: Run, message: str) -> bool:
    """Return whether a run has read another cell's follow-up after this message."""
    return any(_is_follow_up(call) and call.key.startswith(CELL_REQUEST) for call in _calls_after(run, message))


def answer_to(run: Run, message: str, latest_answer: object = None) -> object:
    """Return the answer to a message. That is `latest_answer`, unless a follow-up has come after the answer."""
    calls = _calls_after(run, message)
    for index, call in enumerate(calls):
        if _is_follow_up(call) and any(earlier.kind != "input" for earlier in calls[:index]):
            return _answer_in(calls[:index])
    return latest_answer


def _answer_in(calls: list[Call]) -> object:
    """Return the last answer that these calls gave."""
    for call in reversed(calls):
        output: Any = call.output
        if call.name == FINAL_ANSWER:
            return output
        if call.kind == "model":
            if isinstance(call.output, dict):
                return output.get("text")
            return output
    return None


def _calls_after(run: Run, message: str) -> list[Call]:
    calls = [call for call in run.calls() if call.parent is None]
    if message == OPENING:
        return calls
    keys = [call.key for call in calls]
    if message in keys:
        return calls[keys.index(message) + 1 :]
    return []


def _is_follow_up(call: Call) -> bool:
    return call.kind == "input" and call.name == "follow_up"
