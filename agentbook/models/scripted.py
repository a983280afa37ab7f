"""`ScriptedModel`: a model with predefined replies, for tests, demos and teaching."""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from typing import cast

from agentbook.base.errors import ConfigError
from agentbook.durable.calls.code_fingerprints import DeclaredModel
from agentbook.durable.calls.tool_call_types import ToolCall
from agentbook.models.messages import ModelReply, ModelRequest
from agentbook.models.model import Answer, as_reply, collect_reply

Scripted = str | ToolCall | Sequence[ToolCall] | ModelReply | Exception
Item = Scripted | Callable[[ModelRequest], object]

_ITEMS = (
    "a string, a ToolCall, a list of ToolCalls, a ModelReply, an exception, or a function that takes the request and "
    "returns one of these or yields strings"
)


class ScriptedModel(DeclaredModel):
    """A model that returns predefined replies.

    The reply depends only on the request: a conversation with n assistant messages gets reply n, counted from 0. A
    retried request therefore gets the same reply, and a process that takes over a run continues the script.

    An exception in the script fails the first request for the reply that follows it, once per instance.
    ``[ConnectionError("down"), "Hello."]`` fails once and then replies "Hello.".

    Args:
        replies: Each item is a string (a final answer), a ToolCall, a list of ToolCalls, a ModelReply, an exception, or
            a function that takes the ModelRequest and returns one of these. An async generator function can stream
            text.
        delay: The duration of each request, in seconds.
        stream: The delay between streamed words, in seconds. None disables streaming.
        name: The name shown in the journal and in views.

    Raises:
        ConfigError: An item has an unsupported type.

    Example:
        >>> model = ScriptedModel([ToolCall("search", {"query": "order 42"}), "It was delivered."])
        >>> model.requests
        0
    """

    def __init__(
        self, replies: Sequence[Item], *, delay: float = 0.0, stream: float | None = None, name: str = "scripted"
    ) -> None:
        self.name = name
        self.delay = delay
        self._pace = stream
        self._received: list[ModelRequest] = []
        self._replies: list[Item] = []
        self._failures: dict[int, list[Exception]] = {}
        if isinstance(replies, str):
            raise ConfigError('ScriptedModel takes a list of replies: ScriptedModel(["…"])')
        for number, item in enumerate(replies):
            _check(number, item)
            if isinstance(item, Exception):
                self._failures.setdefault(len(self._replies), []).append(item)
            else:
                self._replies.append(item)

    @property
    def script(self) -> list[object]:
        """The replies, excluding the exceptions."""
        return list(self._replies)

    @property
    def made_of(self) -> list[object]:
        """What decides the replies. An edit of it starts a new try.

        :meta private:
        """
        return [self.name, *map(_comparable, self._replies)]

    @property
    def requests(self) -> int:
        """The number of requests that this instance has received. Replayed calls do not count."""
        return len(self._received)

    def received(self) -> list[ModelRequest]:
        """Return the requests that this instance has received, oldest first."""
        return list(self._received)

    async def respond(self, request: ModelRequest) -> ModelReply:
        """Return the next reply for this conversation, or raise a scripted exception.

        Raises:
            ConfigError: The script has run out of replies.
        """
        return await collect_reply(self._generate(request, None), request.replies, self.name)

    async def stream(self, request: ModelRequest) -> AsyncGenerator[Answer]:
        """Like `respond`, but yield the text word by word before the reply."""
        async with aclosing(self._generate(request, self._pace)) as pieces:
            async for piece in pieces:
                yield piece

    async def _generate(self, request: ModelRequest, pace: float | None) -> AsyncGenerator[Answer]:
        index = request.replies
        self._received.append(request)
        failure = self._failures[index].pop(0) if self._failures.get(index) else None
        await asyncio.sleep(self.delay)
        if failure is not None:
            raise failure
        if index >= len(self._replies):
            raise ConfigError(
                f"ScriptedModel {self.name!r} has {len(self._replies)} replies, but the conversation needs reply "
                f"{index + 1}. Add a reply, or end the script with a string (a final answer)."
            )
        answer: object = self._replies[index]
        if callable(answer):
            answer = answer(request)
            if inspect.isasyncgen(answer):
                async with aclosing(cast("AsyncGenerator[Answer]", answer)) as pieces:
                    async for piece in pieces:
                        yield piece
                return
            if inspect.isawaitable(answer):
                answer = await answer
            if isinstance(answer, Exception):
                raise answer
        reply = as_reply(answer, index, self.name)
        if pace is not None and reply.text:
            for word in words(reply.text)[:-1]:
                yield word
                await asyncio.sleep(pace)
        yield reply

    def __repr__(self) -> str:
        return f"ScriptedModel({len(self._replies)} replies)"


def words(text: str) -> list[str]:
    """Split a string into words with their trailing whitespace. The last item is always empty."""
    return re.findall(r"\S*\s*", text)


def _comparable(item: Item) -> object:
    """Return a function of the script unchanged, and any other reply as text."""
    if isinstance(item, ModelReply):
        return repr(item.model_dump(exclude_defaults=True))
    return item if callable(item) else repr(item)


def _check(number: int, item: object) -> None:
    if isinstance(item, str | ToolCall | ModelReply | Exception):
        return
    if isinstance(item, list | tuple):
        calls = cast(Sequence[object], item)
        if calls and all(isinstance(call, ToolCall) for call in calls):
            return
    elif callable(item) and not inspect.isclass(item):
        return
    raise ConfigError(f"Invalid item {number} in the script: {item!r}. Expected {_ITEMS}.")
