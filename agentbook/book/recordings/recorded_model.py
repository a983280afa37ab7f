"""`RecordedModel`: replays recorded replies without an API key or network. `Replies` matches requests to them."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Sequence
from dataclasses import replace
from functools import cached_property
from os import PathLike
from pathlib import Path
from typing import Any, TypeVar, cast

from pydantic import JsonValue
from pydantic_core import from_json, to_json

from agentbook.base import codec
from agentbook.base.differences import first_difference
from agentbook.base.errors import ConfigError, NotRecorded
from agentbook.base.ids import BOOK_PREFIX, root_of
from agentbook.base.notices import AFTER_RESTART, RESTARTED
from agentbook.book import LoadedRun, Run
from agentbook.book.reading.export import load
from agentbook.book.recordings.exchanges import RECORDING, AnyExchange, Exchange, read, recorded_in
from agentbook.models import AssistantMessage, Message, ModelReply, ModelRequest, ToolMessage
from agentbook.models.model import RECORDED, as_recorded, requesting_run
from agentbook.models.plain_values import as_read
from agentbook.models.scripted import words

Payload = TypeVar("Payload", ModelRequest, ModelReply)
Reply = TypeVar("Reply", ModelReply, AssistantMessage)
Found = TypeVar("Found", bound=AnyExchange)

_HOW_TO_RECORD = "To record again, run it once with the live model and export that run with `run.export(path)`."
_RESTART_NOTICE = re.compile(rf"\\+n{re.escape(RESTARTED)}.*?{re.escape(AFTER_RESTART)}")


class RecordedModel:
    """A model that replays the recorded replies of a run and its sub-agents.

    The reply depends only on the request, so the same conversation gets the same reply in every process. A request that
    was not recorded raises `NotRecorded`, which shows what changed.

    Args:
        source: A run, or a file written by `Run.export` or `agentbook.record`.
        strict: If False, return the next reply even if the request differs. Use this for non-deterministic tools.
        stream: Seconds between streamed words. None returns the whole text at once.
        name: The name in records and views. Defaults to the recorded model's name plus ``(recorded)``.

    Raises:
        ConfigError: The source contains no model reply of an agent.
        JournalError: The file is neither a recording nor an exported run.

    Example:
        >>> from agentbook import Agent, RecordedModel
        >>> agent = Agent("billing", model=RecordedModel("order-42.jsonl"))
    """

    def __init__(
        self,
        source: str | PathLike[str] | Run | LoadedRun,
        *,
        strict: bool = True,
        stream: float | None = None,
        name: str | None = None,
    ) -> None:
        if isinstance(source, Run | LoadedRun):
            self.source = f"run {source.id}"
            exchanges = recorded_in(source)
        else:
            file = Path(source)
            self.source = str(source)
            found = read(file) if RECORDING.matches(file) else recorded_in(load(file))
            exchanges = [exchange for exchange in found if isinstance(exchange, Exchange)]
        if not exchanges:
            raise ConfigError(f"Nothing to replay: {self.source} contains no model reply of an agent.")
        self.name = name or f"{exchanges[0].model.removesuffix(RECORDED)}{RECORDED}"
        self._replies = Replies(exchanges, self.source, _HOW_TO_RECORD, strict=strict)
        self._pace = stream

    async def respond(self, request: ModelRequest) -> ModelReply:
        """Return the recorded reply. Raises `NotRecorded`, with the changed field, if the request was not recorded."""
        return self._replies.reply_to(request, requesting_run())

    async def stream(self, request: ModelRequest) -> AsyncGenerator[str | ModelReply, None]:
        """Yield the recorded reply's text and then the reply. Raises the same errors as `respond`."""
        reply = self._replies.reply_to(request, requesting_run())
        if self._pace is not None and reply.text:
            for word in words(reply.text)[:-1]:
                yield word
                await asyncio.sleep(self._pace)
        yield reply

    def __repr__(self) -> str:
        return f"RecordedModel({self.source!r}, {len(self._replies.stored)} replies)"


class Replies:
    """Recorded exchanges, indexed by request. `source` and `advice` are used in error messages."""

    def __init__(self, exchanges: Sequence[Exchange], source: str, advice: str, *, strict: bool = True) -> None:
        self.stored = list(exchanges)
        self._source = source
        self._advice = advice
        self._strict = strict
        self._roots = list(dict.fromkeys(exchange.run.partition("~")[0] for exchange in exchanges))
        self._choice = RunChoice()

    @cached_property
    @codec.untrusted()
    def _exchanges(self) -> list[Exchange]:
        """The exchanges in the form sent to a model. Lazy, because the classes of their values may be defined later."""
        return [
            replace(exchange, request=ModelRequest.model_validate(as_read(exchange.request).model_dump()))
            for exchange in self.stored
        ]

    @cached_property
    def _by_key(self) -> dict[str, list[Exchange]]:
        found: dict[str, list[Exchange]] = {}
        for exchange in self._exchanges:
            found.setdefault(_match_key(exchange.request, exchange.run), []).append(exchange)
        return found

    def reply_to(self, request: ModelRequest, run: str) -> ModelReply:
        request = as_recorded(request)
        exchange = self._find(request, run)
        return renamed(exchange.reply, exchange.run, run, _book_in(request, run))

    def result(self, request: ModelRequest | None, call: int | str | None, tool: str) -> ToolMessage:
        """Return the recorded result of the tool call that a `ToolOrigin` describes, or raise `NotRecorded`."""
        if request is not None:
            for index, result in enumerate(self._results(request)):
                if result.role == "tool" and call in (index, result.call_id):
                    return result
        raise NotRecorded(
            f"The recording has no result for this call of {tool}, because the model did not request it in this "
            "agent.run. Remove the tool from record(tools=…) to run it for real."
        )

    def _results(self, request: ModelRequest) -> Sequence[Message]:
        request = as_recorded(as_read(request))
        run = requesting_run()
        exchange = self._find(request, run)
        calls = exchange.reply.tool_calls
        start = len(exchange.after)
        for later, stored in zip(self._exchanges, self.stored, strict=True):
            if later.run == exchange.run and _prefix_length(exchange, later.request):
                messages = renamed(stored.request, stored.run, run, _book_in(request, run)).messages
                return messages[start : start + len(calls)]
        names = ", ".join(call.name for call in calls)
        raise NotRecorded(f"{self._source} ends before the model received the result of {names}. {self._advice}")

    def _find(self, request: ModelRequest, run: str) -> Exchange:
        # Outside a run, the request may belong to any recorded run.
        roots = [run] if run else self._roots
        for root in roots:
            key = _match_key(request, root)
            if key in self._by_key:
                return self._choice.among(self._by_key[key], key, run)
        if not self._strict:
            exchange = self._next(request, run)
            if exchange is not None:
                return exchange
        raise self._not_recorded(request, run)

    def _next(self, request: ModelRequest, run: str) -> Exchange | None:
        reply_to = [exchange for exchange in self._as_in(run, request) if exchange.request.replies == request.replies]
        return max(
            reply_to,
            key=lambda exchange: (_child_path(exchange.run) == _child_path(run), _similarity(exchange, request)),
            default=None,
        )

    def _as_in(self, run: str, request: ModelRequest) -> list[Exchange]:
        book = _book_in(request, run)
        return [
            replace(
                exchange,
                request=renamed(exchange.request, exchange.run, run, book),
                reply=renamed(exchange.reply, exchange.run, run, book),
            )
            for exchange in self._exchanges
        ]

    def _not_recorded(self, request: ModelRequest, run: str) -> NotRecorded:
        nearest = self._next(request, run)
        ended = max((_prefix_length(exchange, request) for exchange in self._as_in(run, request)), default=0)
        if nearest is None or ended > _similarity(nearest, request)[0]:
            return NotRecorded(
                f"{self._source} ends too early: the conversation needs reply {request.replies + 1}, which was not "
                f"recorded. {self._advice}"
            )
        changed = str(first_difference([_fields(nearest.request)], _fields(request)))
        return changed_request(f"{self._source} has no reply to this request", changed, self._advice)


def changed_request(summary: str, changed: str, advice: str) -> NotRecorded:
    return NotRecorded(f"{summary}. The first field that differs (recorded → now):\n{changed}\n{advice}", changed)


class RunChoice:
    """Chooses among the exchanges of several recorded runs that have made the same request."""

    def __init__(self) -> None:
        self._asked: dict[tuple[str, str], list[str]] = {}
        self._followed: dict[str, str] = {}

    def among(self, found: list[Found], key: str, run: str) -> Found:
        """Choose by run id, then the recorded run that has answered before, then by sub-agent path and order."""
        for recorded_run in (run, self._followed.get(run)):
            own = [exchange for exchange in found if exchange.run == recorded_run]
            if own:
                return own[-1]
        near = [exchange for exchange in found if _child_path(exchange.run) == _child_path(run)] or found
        asked = self._asked.setdefault((key, _child_path(run)), [])
        if run not in asked:
            asked.append(run)
        chosen = near[min(asked.index(run), len(near) - 1)]
        if run:
            self._followed[run] = chosen.run
        return chosen


def _child_path(run: str) -> str:
    return run.partition("~")[2]


def _match_key(request: ModelRequest, run: str) -> str:
    """Serialize a request for comparison, masking the book and run ids in idempotency keys."""
    text = codec.canonical(codec.encode(without_times(request).model_dump(), "request")).decode(
        "utf-8", "surrogatepass"
    )
    return comparable(text, run)


def comparable(request: str, run: str) -> str:
    """Leave out of a request's JSON what differs between equal runs: their ids, and when a kernel was restarted."""
    return masked_keys(_RESTART_NOTICE.sub("", request), run)


def without_time(reply: Reply) -> Reply:
    """Return a reply without the time at which it arrived."""
    if reply.provider is None:
        return reply
    response = {name: value for name, value in reply.provider.response.items() if name != "timestamp"}
    return reply.model_copy(update={"provider": reply.provider.model_copy(update={"response": response})})


def without_times(request: ModelRequest) -> ModelRequest:
    messages = [without_time(message) if message.role == "assistant" else message for message in request.messages]
    return request.model_copy(update={"messages": messages})


def masked_keys(text: str, run: str) -> str:
    return _keys_of(run).sub("<run>", text) if run else text


def renamed_keys(text: str, old: str, new: str, book: str) -> str:
    """Give the idempotency keys of run `old` the id of run `new`, and the prefix `book` if they have one."""

    def new_prefix(key: re.Match[str]) -> str:
        if key[1]:  # the recorded key names its book
            return book + root_of(new)
        return root_of(new)

    return _keys_of(old).sub(new_prefix, text)


def book_in(text: str, run: str) -> str:
    return max(_keys_of(run).findall(text), default="")


def renamed(payload: Payload, old: str, new: str, book: str) -> Payload:
    if not old or not new:
        return payload
    text = to_json(payload).decode()
    changed = renamed_keys(text, old, new, book)
    if changed == text:
        return payload
    return type(payload).model_validate(from_json(changed))


def _book_in(request: ModelRequest, run: str) -> str:
    return book_in(to_json(request).decode(), run)


def _keys_of(run: str) -> re.Pattern[str]:
    return re.compile(rf"(?:({BOOK_PREFIX})|(?<![\w~-])){re.escape(root_of(run))}(?=[.~])")


def _similarity(exchange: Exchange, request: ModelRequest) -> tuple[int, bool, bool]:
    recorded = exchange.request
    common_messages = 0
    for old, new in zip(recorded.messages, request.messages, strict=False):
        if old != new:
            break
        common_messages += 1
    return common_messages, recorded.system == request.system, recorded.tools == request.tools


def _prefix_length(exchange: Exchange, request: ModelRequest) -> int:
    """Return the length of the exchange's conversation if the request continues it, otherwise 0."""
    after = exchange.after
    return len(after) if request.messages[: len(after)] == after else 0


def _fields(request: ModelRequest) -> JsonValue:
    """Return a request as an error compares it: the tools by name, so that a new one does not shift the others."""
    fields = cast("dict[str, Any]", codec.encode(without_times(request).model_dump(), "request"))
    messages = fields.pop("messages")
    by_name = {tool["name"]: tool for tool in fields["tools"]}
    return {**fields, "tools": by_name, "messages": messages, "order of tools": list(by_name)}
