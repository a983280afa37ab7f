"""The workloads `tries` and `cell`: an original, its check, and a try that reuses its replies and effects."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

import agentbook
from agentbook import Agent, ToolCall, tool


@tool(read_only=True)
async def look_up(order: int) -> str:
    """Return the state of an order."""
    return f"order {order} was delivered. " * 10


@tool(replay="unsafe")
async def refund(order: int) -> str:
    """Refund an order."""
    return "refunded"


async def model(request):
    """Look up an order in each turn and refund every fifth, until the turn that the message names."""
    turn = request.replies + 1
    if turn == request.messages[0].content:
        return "Done."
    return ToolCall("refund" if turn % 5 == 2 else "look_up", {"order": turn})


def _agent(version: int) -> Agent:
    @tool(read_only=True)
    async def unused() -> int:
        """Return a number."""
        return number[0]

    number = (version,)
    return Agent("support", model=model, tools=[look_up, refund, unused])


def try_seconds(folder: Path, turns: Sequence[int], rounds: int) -> dict[int, dict[str, list[float]]]:
    """Return, for each number of turns, the seconds of each original, check and try. A first round warms up."""
    seconds: dict[int, dict[str, list[float]]] = {count: {"original": [], "check": [], "try": []} for count in turns}
    with agentbook.open(dir=folder) as book:
        for number in range(rounds + 1):
            for count, measured in seconds.items():
                for name, values in measured.items():
                    agent = _agent(version=int(name == "try"))
                    started = time.perf_counter()
                    run = book.start(agent, count, cell=f"cell-{count}-{number}")
                    run.wait()
                    if number:
                        values.append(time.perf_counter() - started)
                    assert {call.is_copied for call in run.calls() if call.name != "look_up"} == {name == "try"}
    return seconds


def cell_seconds(folder: Path, turns: int, rounds: int) -> dict[str, list[float]]:
    """Return this process's CPU seconds for runs with ``cell=`` and with ``run_id=``. A first round warms up."""
    seconds: dict[str, list[float]] = {"cell": [], "run_id": []}
    agent = _agent(version=0)
    with agentbook.open(dir=folder) as book:
        for number in range(rounds + 1):
            for option, values in seconds.items():
                started = time.process_time()
                book.start(agent, turns, **{option: f"{option}-{number}"}).wait()
                if number:
                    values.append(time.process_time() - started)
    return seconds
