"""Where a message belongs in the history of a request, although the library that sends it has never seen it. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple

from agentbook.adapters.any_library.formats import Json, merged, text_of
from agentbook.adapters.any_library.loop_turns import LoopTurn
from agentbook.adapters.any_library.wire import INSTRUCTION_ROLES, WireRequest
from agentbook.adapters.api import digest


class Insertion(NamedTuple):
    """An item for a request's history. It goes before the library's item `at`."""

    at: int
    item: Json


class Spoken(NamedTuple):
    """A neutral message, and the index of its first item in a request's history."""

    at: int
    message: Json

    @property
    def role(self) -> str:
        return self.message["role"]

    @property
    def text(self) -> str:
        return text_of(self.message.get("content") or self.message.get("text")).strip()


def with_insertions(items: Sequence[Json], insertions: Iterable[Insertion]) -> list[Json]:
    """Return a longer history. Insertions at one place keep their order."""
    result = list(items)
    ordered = sorted(insertions, key=lambda insertion: insertion.at)
    for insertion in reversed(ordered):
        result.insert(insertion.at, insertion.item)
    return result


class Places:
    """The history of one request, as the library has written it."""

    def __init__(self, request: WireRequest) -> None:
        self.request = request
        self._conversations: dict[int, str] = {}  # of the history's first items, by their number

    @cached_property
    def spoken(self) -> list[Spoken]:
        """The messages without instructions. A reply is one message, even if it has several items."""
        spoken: list[Spoken] = []
        for index, item in enumerate(self.request.items):
            if item.get("role") in INSTRUCTION_ROLES:
                continue
            for message in self.request.format.messages(item):
                if spoken and spoken[-1].role == message["role"] == "assistant":
                    first = spoken.pop()
                    spoken.append(Spoken(first.at, *merged([first.message, message])))
                else:
                    spoken.append(Spoken(index, message))
        return spoken

    @property
    def repeats_message(self) -> bool:
        """True if the last message of the user is an earlier one again. Some libraries merge several into one."""
        texts = [spoken.text for spoken in self.spoken if spoken.role == "user" and spoken.text]
        return any(not texts[-1].replace(earlier, "").strip() for earlier in texts[:-1])

    def before_replies_of(self, turns: Iterable[LoopTurn]) -> int:
        """Return the place at which the first of some turns has continued this history, or else its end.

        A turn is recognized by its request or, if the library has trimmed or summarized that, by its reply.
        """
        end = len(self.request.items)
        for turn in turns:
            length = turn.summary["length"]
            if 0 < length <= end and self._conversation_until(length) == turn.summary["conversation"]:
                return self._before_prefill(length)
            for key in _keys_of(turn):
                if key in self._replies:
                    return self._replies[key]
        return self._before_prefill(end)

    def _conversation_until(self, length: int) -> str:
        if length not in self._conversations:
            self._conversations[length] = self.request.with_items(self.request.items[:length]).conversation
        return self._conversations[length]

    def _before_prefill(self, end: int) -> int:
        """Return the end of a history, but before a reply that the model is to continue."""
        last = next((spoken for spoken in reversed(self.spoken) if spoken.at < end), None)
        return last.at if last is not None and last.role == "assistant" else end

    @cached_property
    def _replies(self) -> dict[str, int]:
        places: dict[str, int] = {}
        for spoken in self.spoken:
            if spoken.role == "assistant":
                for key in map(_key_of_call, spoken.message["tool_calls"]):
                    places.setdefault(key, spoken.at)
                places.setdefault(spoken.text, spoken.at)
        return places


def _keys_of(turn: LoopTurn) -> list[str]:
    """Return what a turn's reply may look like in a history. Some formats have no ids for calls."""
    if turn.reply is None:
        return []
    calls = turn.reply.tool_calls
    if calls:
        return [_key_of_call(call) for call in (*calls, *({**call, "id": ""} for call in calls))]
    text = (turn.reply.text or "").strip()
    return [text] if text else []


def _key_of_call(call: Mapping[str, Any]) -> str:
    return call["id"] or digest([call["name"], call["input"]])
