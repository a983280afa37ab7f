"""Keep a conversation within a model's context window: truncate large tool results, and trim old messages."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from itertools import takewhile

from agentbook.models.messages import AssistantMessage, Image, Message, ToolMessage, UserMessage
from agentbook.models.plain_values import as_text, without_images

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
_IMAGE_CHARACTERS = 1_600 * _CHARACTERS_PER_TOKEN
_MESSAGE_CHARACTERS = 24  # the role and delimiters that a chat template adds


def truncated(value: object, limit: int) -> object:
    """Return a `readable` value itself, or its first and last characters if it exceeds `limit`. Images are kept."""
    images: list[Image] = []
    text = as_text(without_images(value, images))
    if len(text) <= limit:
        return value
    tail = limit // 4
    short = TRUNCATED.format(start=text[: limit - tail], omitted=len(text) - limit, end=text[len(text) - tail :])
    return [short, *images] if images else short


def paired(messages: Sequence[Message]) -> list[Message]:
    """Drop each tool call that lacks its result, and each result that lacks its call. Providers reject both."""
    kept: list[Message] = []
    for index, message in enumerate(messages):
        if isinstance(message, AssistantMessage) and message.tool_calls:
            following = takewhile(lambda each: each.role == "tool", messages[index + 1 :])
            wanted = {call.id for call in message.tool_calls}
            results = [each for each in following if isinstance(each, ToolMessage) and each.call_id in wanted]
            calls = [call for call in message.tool_calls if any(each.call_id == call.id for each in results)]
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
        sizes, limit = [_size(message) for message in messages], self.max_tokens * _CHARACTERS_PER_TOKEN
        if sum(sizes) <= limit:
            return messages
        sources = {index: each.source for index, each in enumerate(messages) if isinstance(each, UserMessage)}
        asked = max((index for index, source in sources.items() if source in ("input", "follow_up")), default=0)
        request = {
            index for index, source in sources.items() if index == asked or (index > asked and source == "steer")
        }
        newest = max([asked, *(index for index, each in enumerate(messages) if each.role == "assistant")])
        kept = request.union(range(newest, len(messages)))
        room, start = limit * 3 // 4 - len(REMOVED) - sum(sizes[index] for index in kept), newest
        while start > 0 and (size := 0 if start - 1 in kept else sizes[start - 1]) <= room:
            room, start = room - size, start - 1
        recent = [messages[index] for index in sorted(kept.union(range(start, newest)))]
        return [*([REMOVED] if len(recent) < len(messages) else []), *_with_results_within(recent, limit)]


def _with_results_within(messages: list[Message], limit: int) -> list[Message]:
    results = [each for each in messages if isinstance(each, ToolMessage) and each.output is not None]
    if not results or (total := sum(map(_size, messages))) <= limit:
        return messages
    share = max(0, (limit * 3 // 4 - total + sum(map(_size, results))) // len(results) - len(TRUNCATED))
    return [
        each.model_copy(update={"output": truncated(each.output, share)})
        if isinstance(each, ToolMessage) and _size(each) > share + len(TRUNCATED)
        else each
        for each in messages
    ]


def _size(message: Message) -> int:
    images: list[Image] = []
    match message:
        case UserMessage():
            parts = [message.content]
        case AssistantMessage():
            parts = [message.text, *([call.name, call.input] for call in message.tool_calls)]
        case ToolMessage():
            parts = [message.output, message.error, message.interrupted]
    characters = sum(len(as_text(without_images(part, images))) for part in parts if part is not None)
    return characters + _MESSAGE_CHARACTERS + len(images) * _IMAGE_CHARACTERS
