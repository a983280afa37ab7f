"""Translates the messages of the chat and the dashboard into commands. Runs on the service loop."""

from __future__ import annotations

from collections.abc import Mapping
from typing import cast

from pydantic import JsonValue

from agentbook.base.errors import OperationRejected, UsageError
from agentbook.book import Book, Run, tries
from agentbook.book.commands import operations
from agentbook.book.commands.options import ResumeFilters
from agentbook.book.commands.typed_answers import NO_RESULT, TypedText, current_user
from agentbook.book.reading.live_facts import items_of
from agentbook.durable.journal.approval_requests import approval_id, arguments_of
from agentbook.durable.runs import answers, storage
from agentbook.durable.runs.pending_items import Waiting
from agentbook.views.chat.buttons import answer_in
from agentbook.views.chat.forms import read_changes
from agentbook.views.messages import Message


async def act(run: Run, message: Mapping[str, object], by: str | None = None, *, only: str | None = None) -> bool:
    """Execute the command in a message. Return False if the message is not a command.

    Args:
        by: the name of a remote user; None for the book's owner.
        only: the run to which that user's token, or a visitor of an application, is restricted.

    Raises:
        AgentbookError: the command was rejected.
    """
    book = run.book
    subject = _text(message, "subject")
    text = _text(message, "text")
    item = await _item_to_answer(run, message) if subject else None
    match message.get("type"):
        case "say":
            mode = _text(message, "mode")
            sent = await operations.send(book.core, run.id, mode, _nonempty(text), _text(message, "request"), by)
            if sent.warning:
                raise UsageError(sent.warning)
        case "withdraw":
            await _withdraw(run, _text(message, "request"), by)
        case "withdraw_and_resume":
            for request_id in _unread_messages(run, item):
                await _withdraw(run, request_id, by)
            await operations.resume(book.core, run.id, remote=by is not None)
        case "answer":
            answer = _answer(message)
            await operations.answer(book.core, run.id, subject, answer, by=by)
        case "approve" | "deny" as decision:
            await operations.decide(
                book.core, run.id, subject, decision == "approve", by=by, reason=text.strip() or None
            )
        case "approve_for_run":
            await operations.decide(book.core, run.id, subject, True, by=by, for_run=True)
        case "edit_arguments":
            arguments = await _edited_arguments(run, subject, message)
            await operations.decide(book.core, run.id, subject, True, by=by, arguments=arguments)
        case "pretend":
            await operations.decide(book.core, run.id, subject, True, by=by, value=TypedText(text))
        case "allow_effects":
            await operations.allow_effects(book.core, run.id, subject, by=by)
        case "keep":
            await operations.keep(book.core, run.id, subject, by=by)
        case "resolve":
            value = TypedText(text) if text.strip() else NO_RESULT
            outcome = operations.outcome_arguments(message.get("outcome"), value, text.strip())
            await operations.resolve(book.core, run.id, subject, **outcome, by=by, only=only)
        case "rule":
            change = _text(message, "ruling")
            steps = _steps(run, item, change)
            await operations.override(book.core, run.id, change, steps, by)
        case "dismiss":
            await tries.dismiss(book.core.connection, run.id, _text(message, "source"))
        case "raise":
            await operations.resume(book.core, run.id, {subject: _nonempty(text)}, remote=by is not None)
        case "resume":
            await operations.resume(book.core, run.id, remote=by is not None)
        case "retry":
            step = item.in_doubt.id if item and item.in_doubt else None
            await operations.retry(book.core, run.id, step, remote=by is not None, by=by)
        case "stop":
            await operations.stop(book.core, run.id, by=by)
        case "fail":
            await operations.fail(book.core, run.id)
        case "cancel":
            cancelled = await operations.cancel(book.core, run.id, by=by or current_user())
            if cancelled.value == "halted":
                raise UsageError(f"Run {run.id} is halted in its rollback, which cannot be cancelled. Resume it.")
        case _:
            return False
    return True


async def act_on_book(book: Book, message: Mapping[str, object], by: str | None = None) -> Message | None:
    """Execute a dashboard's command for many runs, and return the reply. Return None for any other message.

    Without `runs`, all runs are resumed, and none is cancelled. All other fields are the command's options.
    """
    runs = message.get("runs")
    only = None
    if isinstance(runs, list):
        only = {str(run) for run in cast("list[object]", runs)}
    options = {name: value for name, value in message.items() if name not in ("type", "id", "runs")}
    match message.get("type"):
        case "resume_all":
            result = await operations.resume_all(
                book.core, ResumeFilters.parse(options), only=only, remote=by is not None
            )
        case "cancel_all":
            result = await operations.cancel_halted(book.core, only or (), by=by or current_user())
        case _:
            return None
    return {"type": "done", "id": str(message.get("id")), "report": str(result)}


async def _withdraw(run: Run, request_id: str, by: str | None) -> None:
    result = await operations.withdraw(run.book.core, run.id, request_id, by=by)
    if not result.ok:
        raise UsageError(result.text)


def _unread_messages(run: Run, item: Waiting | None) -> list[str]:
    """Return the ids of the messages to withdraw, read from the halt instead of from the client's message."""
    if item is None or not isinstance(item.without, list):
        raise OperationRejected(f"Run {run.id} is no longer halted for that message. Check its state.", "moved_on")
    return item.without


async def _edited_arguments(run: Run, subject: str, message: Mapping[str, object]) -> dict[str, JsonValue]:
    """Read a form's changes by the recorded question, which a repeated message finds too."""
    changes = message.get("changes")
    asked = await answers.recorded_question(run.book.core.connection, run.id, approval_id(subject))
    if not isinstance(changes, dict) or asked is None:
        raise OperationRejected(f"Run {run.id} has not asked to approve these arguments. Check its state.", "moved_on")
    texts = {name: str(text) for name, text in cast("dict[str, object]", changes).items()}
    return read_changes(texts, arguments_of(asked), asked.parameters)


def _steps(run: Run, item: Waiting | None, change: str) -> tuple[str, ...]:
    """Return the step names to override, read from the halt instead of from the client's message."""
    if item is None or item.mismatch is None:
        raise OperationRejected(f"Run {run.id} is no longer halted for that call. Check its state.", "moved_on")
    return item.mismatch.rulings[change]


def _answer(message: Mapping[str, object]) -> object:
    """Return an answer. A button sends JSON as its `value`, and a box sends `text`."""
    if "value" in message:
        return TypedText(_text(message, "value"))
    return TypedText(_nonempty(_text(message, "text")), keeps_quotes=True)


async def _item_to_answer(run: Run, message: Mapping[str, object]) -> Waiting | None:
    """Return the open item that a message answers. Without one, the command tells a repetition from a late answer.

    Raises:
        OperationRejected: the item is not the one that the user saw, or does not permit the answer.
    """
    core = run.book.core
    current = await storage.load(core.connection, run.id)
    if current is None:
        return None
    items = await items_of(core, current.snapshot)
    item = next((item for item in items if item.subject == _text(message, "subject")), None)
    if item is None:
        return None
    if _text(message, "since") not in ("", item.since) or (item.needs_rerun and not item.answers):
        raise OperationRejected(f"Run {run.id} has changed since it asked. Check it, then decide.", "moved_on")
    item.refuse_unless_permitted(answer_in(message))
    return item


def _nonempty(text: str) -> str:
    if not text.strip():
        raise UsageError("The text box is empty.")
    return text


def _text(message: Mapping[str, object], name: str) -> str:
    value = message.get(name, "")
    return value if isinstance(value, str) else ""
