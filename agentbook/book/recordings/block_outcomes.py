"""`BlockOutcomes`: finds the recorded outcome of a block's request or tool call, or says what has changed."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import cast

from pydantic_core import from_json, to_json

from agentbook.base import codec
from agentbook.base.differences import first_difference
from agentbook.base.errors import NotRecorded
from agentbook.book.recordings.exchanges import BlockExchange, Json
from agentbook.book.recordings.recorded_model import RunChoice, book_in, changed_request, comparable, renamed_keys
from agentbook.models.model import BlockCall

_MOST_POLLS = 20
"""How often a run is told that a job is unfinished. A recording that ends there must not make CI wait forever."""


class BlockOutcomes:
    """The exchanges of blocks, indexed by request. `source` and `advice` are used in error messages."""

    def __init__(self, exchanges: Sequence[BlockExchange], source: str, advice: str) -> None:
        self._calls = [exchange.call for exchange in exchanges]
        self._source = source
        self._advice = advice
        self._by_key: dict[str, list[BlockExchange]] = {}
        for exchange in exchanges:
            self._by_key.setdefault(_match_key(exchange.call), []).append(exchange)
        self._choice = RunChoice()
        self._polls = Counter[tuple[str, str]]()

    def outcome_of(self, call: BlockCall) -> Json:
        """Return the outcome of a call, with the idempotency keys of its own run. Raises `NotRecorded`."""
        key = _match_key(call)
        equal = self._by_key.get(key, [])
        if not equal:
            raise self._not_recorded(call)
        exchange = self._choose(call, key, equal)
        if "pending" in exchange.outcome:
            self._count_poll(call, key)
        book = book_in(to_json(call.request).decode(), call.run)
        return cast("Json", from_json(renamed_keys(to_json(exchange.outcome).decode(), exchange.run, call.run, book)))

    def _choose(self, call: BlockCall, key: str, equal: list[BlockExchange]) -> BlockExchange:
        most = max(exchange.call.number for exchange in equal)
        # A job that had finished at the first poll stays finished. Any other equal call is new work.
        number = min(call.number, most) if _is_read(call) else call.number
        found = [exchange for exchange in equal if exchange.call.number == number]
        if not found:
            raise NotRecorded(
                f"{self._source} ends too early: run {call.run} makes the same {_kind(call)} {call.number + 1} times, "
                f"which is more often than was recorded. {self._advice}"
            )
        return self._choice.among(found, key, call.run)

    def _count_poll(self, call: BlockCall, key: str) -> None:
        self._polls[call.run, key] += 1
        if self._polls[call.run, key] > _MOST_POLLS:
            raise NotRecorded(
                f"{self._source} ends before the job of {call.request['route']} has finished. {self._advice}"
            )

    def _not_recorded(self, call: BlockCall) -> NotRecorded:
        similar = [other for other in self._calls if _subject(other) == _subject(call)]
        if not similar:
            return NotRecorded(f"{self._source} has no {_kind(call)} {_subject(call)}. {self._advice}")
        changed = str(first_difference((from_json(_masked(other)) for other in similar), from_json(_masked(call))))
        summary = f"{self._source} has no answer to this {_kind(call)} {_subject(call)}"
        return changed_request(summary, changed, self._advice)


def _is_read(call: BlockCall) -> bool:
    return str(call.request.get("route")).startswith("GET ")


def _kind(call: BlockCall) -> str:
    return "call" if "tool" in call.request else "request"


def _subject(call: BlockCall) -> str:
    if "tool" in call.request:
        return f"of {call.request['tool']}"
    return f"to {call.request['route']}"


def _masked(call: BlockCall) -> str:
    return comparable(to_json(call.request).decode(), call.run)


def _match_key(call: BlockCall) -> str:
    return comparable(codec.canonical(call.request).decode("utf-8", "surrogatepass"), call.run)
