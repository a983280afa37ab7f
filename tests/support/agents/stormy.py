"""What the fleet works on while it is struck: every kind of run, each unsafe effect written down where it happens.

A line of the ledger is ``do RUN/NAME`` for what must happen at most once, and ``undo RUN/NAME`` for what may be
repeated. Each run is given its own id as input.
"""

from __future__ import annotations

import asyncio
import random

from agentbook import (
    Agent,
    InputsQueued,
    RetryPolicy,
    ScriptedModel,
    Task,
    ToolCall,
    WorkflowContext,
    handler,
    sub_agent,
    tool,
    workflow,
)
from support.agents.fleet import note

PACE = 0.1
"""Seconds that each effect takes."""


class NoRoom(Exception):
    """The last step of each saga fails."""


async def do(run: str, name: str) -> str:
    """An effect that must not happen twice."""
    note("do", f"{run}/{name}")
    await asyncio.sleep(PACE)
    if name == "full":
        raise NoRoom("no room is left")
    return f"{run}/{name}"


async def undo(done: str) -> None:
    note("undo", done)


async def read(what: str) -> str:
    await asyncio.sleep(PACE)
    return f"saw {what}"


@tool(replay="unsafe", on_unknown="tell_model")  # the scripts pay different bills with this one tool
async def pay(name: str, *, call: ToolCall) -> str:
    """Pay."""
    return await do(call.run, f"{name}-{call.iteration}")


@tool(replay="safe")
async def look(what: str) -> str:
    """Look something up."""
    return await read(what)


ROUND = [ToolCall("look", {"what": "bill"}), ToolCall("pay", {"name": "rent"}), ToolCall("look", {"what": "account"})]

payer = Agent(
    "payer",
    model=ScriptedModel([ROUND, ToolCall("look", {"what": "mail"}), ToolCall("pay", {"name": "tax"}), "paid"]),
    tools=[look, pay],
)
"""Three calls at once in its first turn, one of them unsafe."""

clerk = Agent("clerk", model=ScriptedModel([ROUND[:2], "filed"]), tools=[look, pay])
desk = Agent(
    "desk",
    model=ScriptedModel([[ToolCall("clerk", {"input": "a"}), ToolCall("clerk", {"input": "b"})], ROUND[1], "closed"]),
    tools=[pay, sub_agent("clerk", "Files a bill.", clerk)],
)
"""Two sub-agents at once, then a payment of its own."""


@handler("reader", timeout=3600)  # only a clock that jumps comes to it
async def reader(ctx) -> None:
    """Reads what it is told until it is told to end."""
    await ctx.journal()
    told = [*(await ctx.load_checkpoint() or []), *[each.content for each in await ctx.place_inputs("steer")]]
    ctx.checkpoint(told)
    if "end" in told:
        await ctx.complete(told)
        return
    try:
        await ctx.continue_(until_input=True)
    except InputsQueued:
        await ctx.continue_()


@handler("flaky", retry=RetryPolicy(max_attempts=3, delay=0.1, jitter=0.5), timeout=3600)
async def flaky(ctx) -> None:
    """Fails once, after a payment that must not be made twice, and pauses in its second attempt."""
    journal = await ctx.journal()
    await journal.tool(ToolCall("charge", {"cents": 7}), "unsafe", lambda call: do(call.run, "charge"))
    if ctx.attempt == 1:
        raise RuntimeError("the first attempt fails")
    await (ctx.pause(0.5) if ctx.woken is None else ctx.complete("charged"))


@workflow("order")
async def order(run: WorkflowContext, id_: str) -> object:
    """Parallel steps, a sleep, and one more."""
    seen, paid = await run.parallel(
        Task("look", read, "stock", replay="safe"),
        Task("pay", do, id_, "pay"),
    )
    await run.sleep("a while", 0.5)
    return [seen, paid, await run.step("ship", do, id_, "ship")]


@workflow("trip")
async def trip(run: WorkflowContext, id_: str) -> None:
    """A saga whose last step fails."""
    async with run.saga("trip") as saga:
        for name in ("flight", "hotel", "full"):
            await saga.do(name, do, id_, name, undo=undo)


@workflow("refund")
async def refund(run: WorkflowContext, id_: str) -> list[str]:
    """Two steps race for one effect key, and a third comes late. The last word of a step's name is its effect."""
    key = f"refund:{id_}"
    card, wire = await run.parallel(
        Task("card/refund", do, id_, "refund", once=key),
        Task("wire/refund", do, id_, "refund", once=key),
    )
    await run.step("mail", do, id_, "mail", once=f"mail:{id_}")
    return [card, wire, await run.step("cash/refund", do, id_, "refund", once=key)]


DRAWS = 150


async def draw(before: int) -> int:
    """Quick, and something else each time."""
    await asyncio.sleep(0.001 if random.random() < 0.3 else 0)
    return before + random.randrange(1, 1_000_000)


@workflow("tally")
async def tally(run: WorkflowContext, id_: str) -> str:
    """Rows of safe steps. Each effect is named after the sum that it stands on."""
    total = 0
    for _ in range(3):
        for _ in range(DRAWS):
            total = await run.step("draw", draw, total, replay="safe")
        await run.step(f"book-{total}", do, id_, f"book-{total}")
    return "booked"


def booked(records) -> list[str]:
    """The effects of a tally, by the draws that its journal holds."""
    draws = [each for each in records if each.kind == "step.value" and each.name.startswith("draw")]
    return [f"book-{each.value}" for each in draws[DRAWS - 1 :: DRAWS]]


def _roll_call(number: int):
    @workflow(f"roll-call-{number}")
    async def roll_call(run: WorkflowContext, id_: str) -> str:
        return await run.step("look", read, id_, replay="safe")

    return roll_call


roll_call_2, roll_call_3, roll_call_4 = map(_roll_call, (2, 3, 4))
"""Only the member with that number serves each, so a completed run shows that this worker works."""

KINDS = {each.name: each for each in (payer, desk, reader, flaky, order, trip, refund, tally)}
SERVED = tuple(f"{__name__}:{name}" for name in KINDS)
TOLD = ["one", "two", "three", "end"]
"""What readers are told, in this order."""


def expected(kind: str, run: str) -> object:
    """The answer of a run that completes; a trip never does."""
    return {
        "payer": "paid",
        "desk": "closed",
        "reader": TOLD,
        "flaky": "charged",
        "order": ["saw stock", f"{run}/pay", f"{run}/ship"],
        "trip": None,
        "refund": [f"{run}/refund"] * 3,
        "tally": "booked",
    }[kind]


EFFECTS = {
    "payer": ["rent-0", "tax-2"],
    "desk": ["rent-0", "rent-0", "rent-1"],
    "reader": [],
    "flaky": ["charge"],
    "order": ["pay", "ship"],
    "trip": ["flight", "hotel", "full"],
    "refund": ["refund", "mail"],
}
"""The effects of a run and its sub-agents. Those of a tally depend on its draws."""

UNRESOLVED = ("payer", "desk", "flaky")
"""These continue after an unknown outcome without an operator, so a crash may leave one of their effects out."""
