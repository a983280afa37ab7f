"""Adds the user's steers and earlier answers to the requests of a loop (internals/any-library.md#steers)."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator

from agentbook.adapters import api
from agentbook.adapters.any_library.follow_ups import Conversation, Steps, as_note
from agentbook.adapters.any_library.formats import Json
from agentbook.adapters.any_library.loop_turns import LoopTurn, LoopTurns
from agentbook.adapters.any_library.places import Insertion, Places, with_insertions
from agentbook.adapters.any_library.wire import WireRequest
from agentbook.adapters.api import AgentSession


class Steering:
    """Knows the messages of a run that its library does not know.

    A turn's request carries the steers that were placed before that turn or an earlier one. So the journal alone says
    which request had which steer, and a replay keeps each at its place.
    """

    def __init__(self, session: AgentSession, turns: LoopTurns, conversation: Conversation | None) -> None:
        self._session = session
        self._turns = turns
        self._conversation = conversation
        self._has_tools = conversation is not None and conversation.has_tools
        self._placing = asyncio.Lock()
        self._latest: tuple[LoopTurn, Places] | None = None

    def accepts(self, request: WireRequest) -> bool:
        """Return True if a steer can be added to a request."""
        return request.takes_messages and (self._conversation is None or self._conversation.is_steerable)

    async def insertions(self, turn: LoopTurn, request: WireRequest, *, offers_tools: bool) -> list[Insertion]:
        """Return what to add to a request. Call it as soon as the turn has started, so that turns keep their order."""
        if not request.takes_messages:
            return []
        self._has_tools |= offers_tools
        # Beside an agent with tools, a request without any is a summary, a guardrail or a title. If that were the only
        # one to read a steer, the steer would be lost.
        is_agents = offers_tools or not self._has_tools or turn.previous is not None
        places = Places(request)
        if not (is_agents or request.on_server or any(spoken.role == "assistant" for spoken in places.spoken)):
            return []
        is_newest = turn.number == max(self._turns.by_number)
        async with self._placing:
            if is_agents and is_newest and self.accepts(request):
                await self._session.inputs(turn.number, "steer")
        earlier: list[Insertion] = []
        if is_agents:
            self._latest = turn, places
        if is_agents and self._conversation is not None:
            earlier = self._conversation.missing_from(places, places.before_replies_of(self._turns_from(1)))
        steers = [
            Insertion(places.before_replies_of(self._turns_from(first)), request.format.item("user", text))
            for first, text in self._steers()
            if first <= turn.number and not self._is_on_server(turn, request, first)
        ]
        return earlier + steers

    def _steers(self) -> list[tuple[int, str]]:
        """Return the first turn and the text of each steer. Providers reject a message without text."""
        texts = [(turn, api.as_prompt(content)) for turn, content in self._session.placed_inputs()]
        return [(turn, text) for turn, text in texts if text.strip()]

    def _turns_from(self, first: int) -> list[LoopTurn]:
        return [turn for number, turn in sorted(self._turns.by_number.items()) if number >= first]

    def _is_on_server(self, turn: LoopTurn, request: WireRequest, first: int) -> bool:
        """Return True if the provider holds the history of a request, and has had a steer since turn `first`."""
        if request.on_server is None:
            return False
        if any(ancestor.number >= first for ancestor in turn.ancestors()):
            return True
        replies = (earlier.reply for earlier in self._turns_from(first) if earlier.is_conversation)
        return any(reply and json.dumps(request.on_server) in json.dumps(reply.payload) for reply in replies)

    def steps(self) -> Steps | None:
        """Return what a follow-up needs to know of this answer; None if no request could take messages."""
        if self._latest is None:
            return None
        turn, places = self._latest
        request = places.request
        format_ = request.format
        # Where the provider holds the history, a request has only the latest results, without their calls.
        start = len(request.items) if request.on_server else places.before_replies_of(self._turns_from(1))
        steers: list[tuple[int, str]] = []
        insertions: list[Insertion] = []
        for first, text in self._steers():
            at = max(start, places.before_replies_of(self._turns_from(first)))
            steers.append((sum(each.role == "assistant" and start <= each.at < at for each in places.spoken), text))
            insertions.append(Insertion(at, format_.item("user", text)))
        items = [format_.as_history(item) for item in with_insertions(request.items, insertions)[start:]]
        unsent = [turn, *turn.ancestors()] if request.on_server else [turn]
        calls = [message for earlier in reversed(unsent) for message in _calls_with_results(earlier)]
        if calls:
            items.append(format_.item("user", as_note(calls)))
        kept = [item for item in items if item is not None]
        # Without tools, the last request may as well be a judge's.
        is_answer = self._has_tools and turn.reply is not None and not turn.calls
        reply = turn.reply.text if turn.reply and is_answer else None
        return Steps(
            format=format_.name, reply=(reply or "").strip(), items=kept, steers=steers, has_tools=self._has_tools
        )


def _calls_with_results(turn: LoopTurn) -> Iterator[Json]:
    for position, result in sorted(turn.results.items()):
        if result is not None:
            call = turn.calls[position - 1]
            yield {"role": "assistant", "tool_calls": [{"name": call.name, "input": call.input}]}
            yield {"role": "tool", "output": result.output if result.error is None else str(result.error)}
