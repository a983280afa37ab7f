"""What becomes of a turn when the store's answers are refused, lost, late, doubled or out of order, by a seed."""

from __future__ import annotations

import asyncio
import random
from collections import Counter

import pytest
from support.faulty_network import FATES, faulty
from support.journal_steps import Step, outcome
from support.tool_calls import prepared_call

from agentbook.durable.calls.tool_call_types import ToolCall
from agentbook.durable.journal.records import Commit

pytestmark = [pytest.mark.anyio]

RUNS = 30
CALLS = ("plan", "look", "pay", "ship", "say")
"""Where a holder may die, in order."""


class Turn:
    """A turn of two requests and four tools, and what really happened of it."""

    def __init__(self, network) -> None:
        self.starts: Counter[str] = Counter()
        self.known: dict[str, object] = {}
        self.answered = 0
        self._network = network
        self._dies_in = ""

    async def run(self, journal, dies_in: str) -> None:
        """All its calls, in order; a holder dies in the call of that name, after its effect."""
        self._dies_in = dies_in
        await self._call("plan", journal.model(lambda: self._effect("plan")))
        await self._call("look", journal.tool(ToolCall("look", {"at": 1}), "safe", self._tool))
        await self._call("pay", journal.tool(ToolCall("pay", {"cents": 5}), "unsafe", self._tool))
        both = [prepared_call(ToolCall(name, {}), "unsafe", self._tool) for name in ("mail", "ship")]
        await self._call("mail ship", journal.tools(both))
        await self._call("say", journal.model(lambda: self._effect("say")))
        await journal.commit("complete", state=None, output="done")

    async def _call(self, name: str, call) -> None:
        """One that had ended gives the same again: the replay answers, and nothing below it is even asked."""
        sent, starts = len(self._network.sent), self.starts.total()
        value = await call
        plain = [(each.output, each.interrupted is not None) for each in value] if isinstance(value, list) else value
        plain = getattr(plain, "output", plain)
        if name in self.known:
            assert plain == self.known[name]
            assert self.starts.total() == starts, f"{name} ran again"
            assert len(self._network.sent) == sent, f"{name} was answered by a refused write, not by the replay"
            self.answered += 1
        self.known[name] = plain

    async def _tool(self, call):
        return await self._effect(call.name)

    async def _effect(self, name: str) -> str:
        self.starts[name] += 1
        if name == self._dies_in:
            raise asyncio.CancelledError  # the holder is gone, after the effect
        await asyncio.sleep(0)
        return f"{name} {self.starts[name]}"


async def test_a_turn_over_a_faulty_network_is_replayed_and_nothing_happens_twice(server, settings, connection):
    seed = random.SystemRandom().randrange(1_000_000)
    print(f"seed {seed}")
    rng = random.Random(seed)
    answered = 0
    async with faulty(server, settings, rng) as (network, lossy):
        for _ in range(RUNS):
            step = Step(lossy)
            turn = Turn(network)
            first, second = sorted(rng.sample(range(len(CALLS)), 2))
            for delivery, dies_in in enumerate((CALLS[first], CALLS[second]), 1):
                died = await outcome(turn.run(await step.open(delivery=delivery), dies_in))
                assert isinstance(died, asyncio.CancelledError)
            await turn.run(await step.open(delivery=3), "")
            assert {name: turn.starts[name] for name in ("pay", "mail", "ship")} == {"pay": 1, "mail": 1, "ship": 1}
            records = await step.over(connection).audit()
            assert sum(isinstance(record, Commit) for record in records) == 1
            answered += turn.answered
    print(f"{dict(network.met)}; {answered} calls answered by the replay")
    assert set(network.met) >= set(FATES), "a fault never came"
    assert answered > RUNS
