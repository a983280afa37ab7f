"""`Matcher`: finds a request's recorded exchange, or says what has changed (internals/adapters.md, Recordings)."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any, cast

from pydantic_core import from_json, to_json

from agentbook.base import codec
from agentbook.base.differences import first_difference
from agentbook.base.errors import NotRecorded
from agentbook.base.ids import AGENT_STEP, BOOK_PREFIX, root_of, row_of
from agentbook.base.notices import AFTER_RESTART, RESTARTED
from agentbook.durable.runs.snapshots import MAIN_STEP
from agentbook.models import AssistantMessage, Message, ModelReply, ModelRequest, ToolMessage
from agentbook.models.model import BlockCall, as_recorded, requesting_run
from agentbook.models.plain_values import as_read
from agentbook.recordings.exchanges import AnyExchange, BlockExchange, Exchange, Json

_QUOTED_NAN = re.compile(r'(?<=[:,\[])(\\*)"NaN\1"(?=[,}\]])')
"""An empty cell in the requests of older recordings, also within JSON that is sent as text."""

_RESTART_NOTICE = re.compile(rf"\\+n{re.escape(RESTARTED)}.*?{re.escape(AFTER_RESTART)}")

_MOST_POLLS = 20
"""How often a run is told that a job is unfinished. A recording that ends there must not make CI wait forever."""


class Matcher:
    """Answers the requests of agents and blocks from recorded exchanges. `source` and `advice` are used in errors."""

    def __init__(self, exchanges: Sequence[AnyExchange], source: str, advice: str, *, strict: bool = True) -> None:
        self.stored = [exchange for exchange in exchanges if isinstance(exchange, Exchange)]
        self._of_blocks = [exchange for exchange in exchanges if isinstance(exchange, BlockExchange)]
        self._outcomes = _by_request(self._of_blocks)
        self._source = source
        self._advice = advice
        self._strict = strict
        self._roots = list(dict.fromkeys(exchange.run.partition("~")[0] for exchange in exchanges))
        self._asked: dict[tuple[str, str], list[str]] = {}
        self._followed: dict[str, str] = {}
        self._polls = Counter[tuple[str, str]]()

    @cached_property
    @codec.untrusted()
    def _exchanges(self) -> list[Exchange]:
        """The exchanges in the form sent to a model. Lazy, because the classes of their values may be defined later."""
        return [
            replace(exchange, request=ModelRequest.model_validate(as_read(exchange.request).model_dump()))
            for exchange in self.stored
        ]

    @cached_property
    def _replies(self) -> dict[str, list[Exchange]]:
        return _by_request(self._exchanges)

    def _find[Found: AnyExchange](
        self, by_request: dict[str, list[Found]], request: Json, run: str, number: int = 0
    ) -> Found | None:
        """Return the exchange of an equal request, if there is one. `number` counts the run's earlier equal ones."""
        # Outside a run, the request may belong to any recorded run.
        keys = (_match_key(request, root) for root in ([run] if run else self._roots))
        key = next((key for key in keys if key in by_request), None)
        if key is None:
            return None
        equal = by_request[key]
        # A job that had finished at the first poll stays finished. Any other equal call is new work.
        if str(request.get("route")).startswith("GET "):
            number = min(number, max(map(_number_of, equal)))
        found = [exchange for exchange in equal if _number_of(exchange) == number]
        if not found:
            raise self._miss(
                f"ends too early: run {run} makes the same {_kind(request)} {number + 1} times, which is more often "
                "than was recorded"
            )
        return self._choose(found, key, run)

    def _choose[Found: AnyExchange](self, found: list[Found], key: str, run: str) -> Found:
        """Choose by run id, the recorded run that has answered before, another try, or sub-agent path and order."""
        for recorded_run in (run, self._followed.get(run)):
            own = [exchange for exchange in found if exchange.run == recorded_run]
            if own:
                return own[-1]
        near = [exchange for exchange in found if _child_path(exchange.run) == _child_path(run)] or found
        # The author may be at a later try than CI. Equal rows must keep their own replies, in whatever order they ask.
        tries = [exchange for exchange in near if row_of(root_of(exchange.run)) == row_of(root_of(run))]
        near = tries[-1:] or near
        asked = self._asked.setdefault((key, _child_path(run)), [])
        if run not in asked:
            asked.append(run)
        chosen = near[min(asked.index(run), len(near) - 1)]
        if run:
            self._followed[run] = chosen.run
        return chosen

    def _miss(self, problem: str) -> NotRecorded:
        return NotRecorded(f"{self._source} {problem}. {self._advice}")

    def _changed(self, problem: str, similar: Iterable[object], request: object) -> NotRecorded:
        """Return a miss that shows how a request differs from the nearest of some recorded ones."""
        changed = str(first_difference(similar, request))
        summary = f"{self._source} {problem}. The first field that differs (recorded → now):"
        return NotRecorded(f"{summary}\n{changed}\n{self._advice}", changed)

    def outcome_of(self, call: BlockCall) -> Json:
        """Return the outcome of a block's call, with the idempotency keys of its own run. Raises `NotRecorded`."""
        exchange = self._find(self._outcomes, call.request, call.run, call.number)
        if exchange is None:
            raise self._no_outcome(call)
        if "pending" in exchange.outcome:
            poll = (call.run, _match_key(call.request, call.run))
            self._polls[poll] += 1
            if self._polls[poll] > _MOST_POLLS:
                raise self._miss(f"ends before the job of {call.request['route']} has finished")
        book = _book_in(call.request, call.run)
        return cast("Json", from_json(renamed_keys(to_json(exchange.outcome).decode(), exchange.run, call.run, book)))

    def _no_outcome(self, call: BlockCall) -> NotRecorded:
        subject = _subject(call.request)
        similar = [_masked(other.call) for other in self._of_blocks if _subject(other.call.request) == subject]
        if not similar:
            return self._miss(f"has no {subject}")
        return self._changed(f"has no answer to this {subject}", similar, _masked(call))

    def reply_to(self, request: ModelRequest, run: str) -> ModelReply:
        request = as_recorded(request)
        exchange = self._exchange_for(request, run)
        return renamed(exchange.reply, exchange.run, run, _book_in(request, run))

    def result(self, request: ModelRequest | None, call: int | str | None, tool: str) -> ToolMessage:
        """Return the recorded result of the tool call that a `ToolOrigin` describes, or raise `NotRecorded`."""
        if request is not None:
            for index, result in enumerate(self._results(request)):
                if result.role == "tool" and call in (index, result.call_id):
                    return result
        raise NotRecorded(
            f"The recording has no result for this call of {tool}, because the model did not request it in this "
            "agent.run. Remove the tool from record(tools=…), so that it runs."
        )

    def _results(self, request: ModelRequest) -> Sequence[Message]:
        request = as_recorded(as_read(request))
        run = requesting_run()
        exchange = self._exchange_for(request, run)
        calls = exchange.reply.tool_calls
        start = len(exchange.after)
        for later, stored in zip(self._exchanges, self.stored, strict=True):
            if later.run == exchange.run and _prefix_length(exchange, later.request):
                messages = renamed(stored.request, stored.run, run, _book_in(request, run)).messages
                return messages[start : start + len(calls)]
        names = ", ".join(call.name for call in calls)
        raise self._miss(f"ends before the model received the result of {names}")

    def _exchange_for(self, request: ModelRequest, run: str) -> Exchange:
        exchange = self._find(self._replies, _fields(request), run)
        if exchange is None and not self._strict:
            exchange = self._next(request, run)
        if exchange is None:
            raise self._no_reply(request, run)
        return exchange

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

    def _no_reply(self, request: ModelRequest, run: str) -> NotRecorded:
        nearest = self._next(request, run)
        ended = max((_prefix_length(exchange, request) for exchange in self._as_in(run, request)), default=0)
        if nearest is None or ended > _similarity(nearest, request)[0]:
            needed = request.replies + 1
            return self._miss(f"ends too early: the conversation needs reply {needed}, which was not recorded")
        return self._changed("has no reply to this request", [_fields(nearest.request)], _fields(request))


def _by_request[Found: AnyExchange](exchanges: Iterable[Found]) -> dict[str, list[Found]]:
    found: dict[str, list[Found]] = {}
    for exchange in exchanges:
        found.setdefault(_match_key(_request_of(exchange), exchange.run), []).append(exchange)
    return found


def _request_of(exchange: AnyExchange) -> Json:
    return _fields(exchange.request) if isinstance(exchange, Exchange) else exchange.call.request


def _number_of(exchange: AnyExchange) -> int:
    """Return how many equal requests its run had made before. An agent's conversation grows, so it repeats none."""
    return 0 if isinstance(exchange, Exchange) else exchange.call.number


def _kind(request: Json) -> str:
    return "call" if "tool" in request else "request"


def _subject(request: Json) -> str:
    return f"call of {request['tool']}" if "tool" in request else f"request to {request['route']}"


def _child_path(run: str) -> str:
    return run.partition("~")[2]


def _match_key(request: Json, run: str) -> str:
    text = codec.canonical(request).decode("utf-8", "surrogatepass")
    return _comparable(_QUOTED_NAN.sub("null", text), run)


def _masked(call: BlockCall) -> object:
    return from_json(_comparable(to_json(call.request).decode(), call.run))


def _comparable(request: str, run: str) -> str:
    """Leave out of a request's JSON what differs between equal runs: their ids, and when a kernel was restarted."""
    return masked_keys(_RESTART_NOTICE.sub("", request), run)


def without_time[Reply: (ModelReply, AssistantMessage)](reply: Reply) -> Reply:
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


def renamed[Payload: (ModelRequest, ModelReply)](payload: Payload, old: str, new: str, book: str) -> Payload:
    if not old or not new:
        return payload
    text = to_json(payload).decode()
    changed = renamed_keys(text, old, new, book)
    if changed == text:
        return payload
    return type(payload).model_validate(from_json(changed))


def _book_in(request: ModelRequest | Json, run: str) -> str:
    return max(_keys_of(run).findall(to_json(request).decode()), default="")


def _keys_of(run: str) -> re.Pattern[str]:
    """Match a run's id where it starts a key or a sub-agent's id. The id may also be a word that ends a sentence."""
    start = rf"(?:({BOOK_PREFIX})|(?<![\w~-]))"
    return re.compile(rf"{start}{re.escape(root_of(run))}(?=[.~](?:{AGENT_STEP}|{MAIN_STEP})[.~])")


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


def _fields(request: ModelRequest) -> Json:
    """Return a request as it is compared: the tools by name, so that a new one does not shift the others."""
    fields = cast("dict[str, Any]", codec.encode(without_times(request).model_dump(), "request"))
    messages = fields.pop("messages")
    by_name = {tool["name"]: tool for tool in fields["tools"]}
    return {**fields, "tools": by_name, "messages": messages, "order of tools": list(by_name)}
