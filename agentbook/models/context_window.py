"""Keep a conversation within a model's context window: truncate large tool results, and trim old messages."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from itertools import takewhile

from agentbook.models.files import Attachment, File
from agentbook.models.messages import AssistantMessage, Message, ToolMessage, UserMessage
from agentbook.models.plain_values import as_text, without_attachments

HistoryHook = Callable[[list[Message]], Sequence[Message | str] | Awaitable[Sequence[Message | str]]]
"""Receives the conversation before each model request, and returns the messages to keep. A string is a note."""

MAX_RESULT_CHARACTERS = 100_000
"""The default limit for one tool result: about 25,000 tokens."""

TRUNCATED = (
    "Incomplete result: it is too long, so only its start and its end are shown.\n{start}\n"
    "[… {omitted:,} characters omitted …]\n{end}\nThe result is incomplete. Tell the user, or request a smaller part."
)
"""A small model overlooks a single notice more often than one at each end."""

REMOVED = "[Earlier messages were removed to fit the context window.]"

_CHARACTERS_PER_TOKEN = 3  # cautious: English prose has about 4, and JSON about 3
_IMAGE_TOKENS = 1_600
_PAGE_TOKENS = 2_500  # a provider reads a page both as text and as a picture
_BYTES_PER_TOKEN = 200  # compressed speech has about 500
_PDF_PAGE = re.compile(rb"/Type\s*/Page\b")
_MESSAGE_CHARACTERS = 24  # the role and delimiters that a chat template adds


def truncated(value: object, limit: int) -> object:
    """Return a `readable` value itself, or its first and last characters if it exceeds `limit`. Files are kept."""
    attachments: list[Attachment] = []
    text = as_text(without_attachments(value, attachments))
    if len(text) <= limit:
        return value
    tail = limit // 4
    short = TRUNCATED.format(start=text[: limit - tail], omitted=len(text) - limit, end=text[len(text) - tail :])
    return [short, *attachments] if attachments else short


def paired(messages: Sequence[Message]) -> list[Message]:
    """Drop each tool call that lacks its result, and each result that lacks its call. Providers reject both."""
    kept: list[Message] = []
    for index, message in enumerate(messages):
        if isinstance(message, AssistantMessage) and message.tool_calls:
            following = takewhile(lambda later: later.role == "tool", messages[index + 1 :])
            wanted = {call.id for call in message.tool_calls}
            results = [later for later in following if isinstance(later, ToolMessage) and later.call_id in wanted]
            answered = {result.call_id for result in results}
            calls = [call for call in message.tool_calls if call.id in answered]
            if len(calls) == len(message.tool_calls):
                kept += [message, *results]
            elif calls or message.text:  # without the provider's data, which refers to all of the calls
                kept += [AssistantMessage(text=message.text, tool_calls=calls), *results]
        elif not isinstance(message, ToolMessage):
            kept.append(message)
    return kept


@dataclass(frozen=True)
class KeepRecent:
    """The hook that `Agent.keep_recent` returns."""

    max_tokens: int

    def __call__(self, messages: list[Message]) -> Sequence[Message | str]:
        sizes = [_size(message) for message in messages]
        limit = self.max_tokens * _CHARACTERS_PER_TOKEN
        if sum(sizes) <= limit:
            return messages
        sources = {index: message.source for index, message in enumerate(messages) if isinstance(message, UserMessage)}
        asked = max((index for index, source in sources.items() if source in ("input", "follow_up")), default=0)
        replies = [index for index, message in enumerate(messages) if message.role == "assistant"]
        newest = max([asked, *replies])
        kept = set(range(newest, len(messages)))
        for index, source in sources.items():
            if index == asked or (index > asked and source == "steer"):
                kept.add(index)

        room = limit * 3 // 4 - len(REMOVED) - sum(sizes[index] for index in kept)
        for index in reversed(range(newest)):
            if index in kept:
                continue
            if sizes[index] > room:
                break
            room -= sizes[index]
            kept.add(index)

        recent = _with_results_within([messages[index] for index in sorted(kept)], limit)
        if len(recent) < len(messages):
            return [REMOVED, *recent]
        return recent


def _with_results_within(messages: list[Message], limit: int) -> list[Message]:
    results = [message for message in messages if isinstance(message, ToolMessage) and message.output is not None]
    if not results:
        return messages
    total = sum(map(_size, messages))
    if total <= limit:
        return messages
    room = limit * 3 // 4 - total + sum(map(_size, results))
    share = max(0, room // len(results) - len(TRUNCATED))
    shortened: list[Message] = []
    for message in messages:
        if isinstance(message, ToolMessage) and _size(message) > share + len(TRUNCATED):
            message = message.model_copy(update={"output": truncated(message.output, share)})
        shortened.append(message)
    return shortened


def _size(message: Message) -> int:
    attachments: list[Attachment] = []
    match message:
        case UserMessage():
            parts = [message.content]
        case AssistantMessage():
            parts = [message.text, *([call.name, call.input] for call in message.tool_calls)]
        case ToolMessage():
            parts = [message.output, message.error, message.interrupted]
    characters = sum(len(as_text(without_attachments(part, attachments))) for part in parts if part is not None)
    return characters + _MESSAGE_CHARACTERS + sum(map(_tokens_of, attachments)) * _CHARACTERS_PER_TOKEN


def _tokens_of(attachment: Attachment) -> int:
    data = attachment.data if isinstance(attachment, File) else None
    if data is None:
        return _IMAGE_TOKENS
    pages = len(_PDF_PAGE.findall(data))  # none are found if a PDF compresses its objects
    return pages * _PAGE_TOKENS or max(_IMAGE_TOKENS, len(data) // _BYTES_PER_TOKEN)
