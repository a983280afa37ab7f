"""Quotes a stopped answer as text, for a loop whose history has a format of its own (internals/any-library.md)."""

from __future__ import annotations

import json
from collections.abc import Iterator

from agentbook.adapters.session.steps import SessionSteps
from agentbook.base import codec
from agentbook.base.errors import AnswerStopped
from agentbook.durable.journal.approval_requests import call_text
from agentbook.durable.journal.payloads import filled
from agentbook.durable.journal.reader import read_journal
from agentbook.durable.journal.records import InputPlaced
from agentbook.history.calls import Call
from agentbook.history.run_history import History
from agentbook.models.context_window import MAX_RESULT_CHARACTERS, truncated
from agentbook.models.plain_values import as_text, readable, without_attachments

_UNKNOWN = "has an unknown outcome, and may have taken effect"


async def quote_of(steps: SessionSteps, message: object) -> str:
    """Return a stopped answer's message, with its steers and its tool calls. Call it on the run's loop."""
    history = await _read_history(steps)
    items = [_user_said(message), *_steers_and_calls(steps, history)]
    lines = [f"> {line}" for item in items for line in item.splitlines()]
    return "\n".join([*lines, "", AnswerStopped.note])


async def _read_history(steps: SessionSteps) -> History:
    """Read the journal, because the loop's replay may end before its parallel branches have reached their calls."""
    writer = steps.run.journal.writer
    place = writer.place
    await writer.flush()
    history = History()
    for record in await read_journal(writer.connection, place.run, place.step):
        is_needed = record.iteration == place.iteration
        history.add(await filled(writer.connection, record) if is_needed else record)
    return history


def _steers_and_calls(steps: SessionSteps, history: History) -> Iterator[str]:
    facts = steps.run.facts
    steers = {placed.seq for placed in facts.placed if steps.names.owns(placed.before or "")}
    # A withdrawn message may be in the arguments of the safe calls that the loop has made before its first reply.
    withdrawn = {ruling.name: ruling.seq for ruling in facts.rulings if ruling.ruling == "withdrawn"}
    void = [range(call.events[0].seq, withdrawn[call.key]) for call in history.calls if call.key in withdrawn]
    for call in history.calls:
        first = call.events[0].record
        if isinstance(first, InputPlaced) and first.seq in steers:
            yield _user_said(codec.decode(first.content))
        is_own_tool = call.kind == "tool" and steps.names.owns(call.step or "") and not call.is_rejected
        if is_own_tool and not any(first.seq in span for span in void):
            yield f"Tool call: {call_text(call.name, call.input)} {_outcome_of(call)}"


def _user_said(message: object) -> str:
    return f"User: {as_text(without_attachments(readable(message), []))}"


def _outcome_of(call: Call) -> str:
    error = call.error
    if call.status == "completed":
        # As JSON, so that a result cannot start a line that looks like the user's.
        return f"returned {json.dumps(truncated(call.output, MAX_RESULT_CHARACTERS), ensure_ascii=False)}"
    if error is None or call.status == "unknown" or error.type == "OutcomeUnknown":
        return _UNKNOWN
    return f"failed: {json.dumps(error.message, ensure_ascii=False)}"
