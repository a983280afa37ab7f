"""Apply an agent's `history` hook to its conversation, and journal the result.

The hook runs at most once for a model request that has a reply: a replay uses the recorded result, or none if the hook
changed nothing. A halt before the reply discards the result, so that a changed hook can fix a rejected request.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import takewhile
from typing import cast

from pydantic import JsonValue

from agentbook.agents.authoring.agents import Agent, may_be_unsafe
from agentbook.base import codec
from agentbook.base.errors import UsageError
from agentbook.durable.calls.named import step_functions
from agentbook.durable.calls.positional.turn_journal import TurnJournal
from agentbook.durable.journal.records import HistoryEdited
from agentbook.models import AssistantMessage, Message, ModelRequest, ToolMessage, UserMessage
from agentbook.models.context_window import REMOVED, KeepRecent, paired
from agentbook.models.messages import restored, stored
from agentbook.models.plain_values import as_read, readable


async def edited_history(agent: Agent, journal: TurnJournal, messages: list[Message], *, live: bool) -> list[Message]:
    """Return the conversation for the turn's request. `live` is True if that request is about to be sent."""
    place = journal.writer.place
    facts = journal.writer.fold.facts
    record = facts.edited
    if record is not None and (record.iteration, record.attempt) != (place.iteration, place.attempt):
        record = None
    needs_hook = agent.history is not None
    if record is not None:
        needs_hook = record.seq < facts.tried  # a halt has discarded the result
    if live and needs_hook:
        await journal.writer.confirm_held()  # the hook may ask a model for a summary
        if journal.writer.before_call:
            await journal.writer.before_call("history", "")
        copies = None if isinstance(agent.history, KeepRecent) else journal.services.copies  # that one costs nothing
        copied = None if copies is None else copies.hook_result(len(messages))
        result = copied or await _call_hook(agent, messages)
        if record is not None or result != list(range(len(messages))):
            edit = HistoryEdited(length=len(messages), value=result)
            record = await journal.writer.append(edit, what="the result of the history hook")
    if record is None:
        return messages
    kept: list[Message] = []
    for item in cast("list[JsonValue]", record.value):
        if isinstance(item, int):
            # Indices beyond the end belong to messages that were withdrawn during a halt.
            kept += messages[item : item + 1]
        else:
            kept += restored([codec.decode(item)])
    return kept + messages[record.length :]


async def _call_hook(agent: Agent, messages: list[Message]) -> list[JsonValue]:
    """Return the hook's messages in the form of `HistoryEdited.value`."""
    if agent.history is None:
        return [*range(len(messages))]
    # Copies, because later requests reuse the converted messages.
    copies = [message.model_copy(deep=True) for message in as_read(ModelRequest(messages=messages)).messages]
    returned = await step_functions.call(agent.history, (list(copies),), {})
    result = _as_messages(returned)
    if result is None:
        raise UsageError(
            f"The history hook of agent {agent.name} returned {returned!r:.200}. Return a list of messages and strings."
        )
    result = paired(result)
    if not result or result[-1].role == "assistant":
        raise UsageError(
            f"The history hook of agent {agent.name} left nothing to reply to. Keep the newest user message, or the "
            "newest tool results with the message that called them."
        )
    for name in _unread_results(copies) - _unread_results(result):
        if name in agent.toolbox and may_be_unsafe(agent.toolbox[name]):
            raise UsageError(
                f"The history hook of agent {agent.name} dropped the result of {name} before the model has read it, so "
                "the model might repeat that call. Keep the newest assistant message and the tool results after it."
            )
    if result[0].role != "user":  # some providers require that
        result.insert(0, UserMessage(content=REMOVED, source="note"))
    indices = {id(message): index for index, message in enumerate(copies)}
    return [indices[id(message)] if id(message) in indices else _serialized(message) for message in result]


def _as_messages(returned: object) -> list[Message] | None:
    """Convert a hook's return value, or return None if it is not a list of messages and strings."""
    if not isinstance(returned, list | tuple):
        return None
    messages: list[Message] = []
    for item in cast("Sequence[object]", returned):
        if isinstance(item, str):
            messages.append(UserMessage(content=item, source="note"))
        elif isinstance(item, UserMessage | AssistantMessage | ToolMessage):
            messages.append(item)
        else:
            return None
    return messages


def _unread_results(messages: Sequence[Message]) -> Counter[str]:
    """Count the results of each tool after the model's newest reply."""
    unread = takewhile(lambda message: message.role != "assistant", reversed(messages))
    return Counter(message.name for message in unread if isinstance(message, ToolMessage))


def _serialized(message: Message) -> JsonValue:
    field = {"user": "content", "tool": "output"}.get(message.role)
    if field is not None:  # a conversation holds these values in serialized form
        message = message.model_copy(update={field: codec.encode(readable(getattr(message, field)), "history")})
    return codec.encode(stored([message])[0], "history")
