"""What a fleet of processes works on."""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import suppress
from pathlib import Path

from agentbook import Agent, RetryPolicy, ScriptedModel, ToolCall, handler, tool, workflow
from agentbook.base import system
from support.deadlines import NEVER

PAUSE = 1.5
"""Seconds that the waits of the crash tests take."""


def note(what: str, run: str) -> None:
    """Write down an effect outside the journal; one short append is whole or not there."""
    ledger = os.open(os.environ["FLEET_LEDGER"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(ledger, f"{what} {run}\n".encode())
    os.close(ledger)


@tool(replay="safe")
async def look(what: str) -> str:
    """Look something up."""
    await asyncio.sleep(0.3)
    return f"saw {what}"


@tool(replay="unsafe")
async def pay(cents: int, *, call: ToolCall) -> str:
    """Pay."""
    note("pay", call.run)
    await asyncio.sleep(0.5)
    return "receipt"


payer = Agent(
    "payer",
    model=ScriptedModel(
        [
            ToolCall("look", {"what": "order"}),
            ToolCall("pay", {"cents": 5}),
            ToolCall("look", {"what": "balance"}),
            "paid",
        ],
        delay=0.3,
    ),
    tools=[look, pay],
)


@handler("waiter")
async def waiter(ctx) -> None:
    """Two waits, then an answer."""
    await ctx.journal()
    seen = (await ctx.load_checkpoint() or 0) + 1
    ctx.checkpoint(seen)
    await (ctx.complete(f"waited {seen - 1} times") if seen == 3 else ctx.continue_(delay=0.4))


@handler("flaky", retry=RetryPolicy(max_attempts=3, delay=0.1, jitter=0.5))
async def flaky(ctx) -> None:
    """Fails once, after a payment that must not be made twice."""
    journal = await ctx.journal()

    async def charge(call: ToolCall) -> str:
        note("charge", call.run)
        await asyncio.sleep(0.5)
        return "receipt"

    await journal.tool(ToolCall("charge", {"cents": 7}), "unsafe", charge)
    if ctx.attempt == 1:
        raise RuntimeError("the first attempt fails")
    await ctx.complete("charged")


async def charged(journal) -> object:
    """What a payment gave that must not be made twice."""

    async def charge(call: ToolCall) -> str:
        note("charge", call.run)
        return "receipt"

    return (await journal.tool(ToolCall("charge", {"cents": 7}), "unsafe", charge)).output


@handler("pauser")
async def pauser(ctx) -> None:
    """A payment, a pause inside the turn, and an answer."""
    paid = await charged(await ctx.journal())
    if ctx.woken is None:
        await ctx.pause(PAUSE)
    else:
        await ctx.complete([paid, ctx.woken])


@handler("sleeper")
async def sleeper(ctx) -> None:
    """One wait between two turns."""
    await ctx.journal()
    if ctx.iteration == 0:
        await ctx.continue_(delay=PAUSE)
    else:
        note("woken", ctx.run)
        await ctx.complete(ctx.woken)


@handler("late", timeout=3.0, retry=RetryPolicy(max_attempts=100, delay=0))
async def late(ctx) -> None:
    """Its first attempt takes too long. After a stall a later one may too, so each attempt has its own effect."""
    await ctx.journal()
    if ctx.attempt == 1:
        await asyncio.Event().wait()
    note(f"late-{ctx.attempt}", ctx.run)
    await ctx.complete("late")


@handler("hurried", timeout=NEVER, retry=RetryPolicy(max_attempts=3, delay=0))
async def hurried(ctx) -> None:
    """A turn that ends when it is told to, whatever cuts it short, and one more."""
    await ctx.journal()
    if ctx.iteration == 0:
        note("worked", ctx.run)
        go = Path(os.environ["FLEET_LEDGER"]).with_name("go")
        while not go.exists():  # noqa: ASYNC110 - another process makes it
            await asyncio.sleep(0.01)
        await ctx.continue_()
    else:
        await ctx.complete(ctx.attempt)


@handler("clumsy")
async def clumsy(ctx) -> None:
    """A payment, and then a mistake until somebody has mended it."""
    await charged(await ctx.journal())
    note("mistake", ctx.run)
    prices = {"order": 7} if Path(os.environ["FLEET_LEDGER"]).with_name("mended").exists() else {}
    await ctx.complete(prices["order"])


@handler("reader")
async def reader(ctx) -> None:
    """Reads what it is told, turn by turn, until it is told to end."""
    await ctx.journal()
    read = [*(await ctx.load_checkpoint() or []), *[each.content for each in await ctx.place_inputs("steer")]]
    ctx.checkpoint(read)
    await (ctx.complete(read) if "end" in read else ctx.continue_(delay=0.05))


def sell(run: str) -> str:
    """Take the money."""
    note("do", f"{run}/sell")
    return f"{run}/sell"


@workflow("seller")
async def seller(run, _) -> str:
    """Hold a seat while people decide: the first question is given up, the second one answered."""
    note("hold", run.id)
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(PAUSE):
                await run.ask("gift", "Is it a gift?")
        await run.ask("agreed", "Take it?", bool)
        return await run.step("sell", sell, run.id)
    finally:
        note("release", run.id)


def doze(run: str) -> None:
    """Stand still, if nobody has yet; once woken, block the loop until the news of the run's end waits for it."""
    if not Path(os.environ["FLEET_LEDGER"]).read_text():
        note("doze", run)
        system.suspend_self()
        time.sleep(PAUSE)  # nothing public shows what waits for a loop


@workflow("dozer")
async def dozer(run, _) -> str:
    """Its first holder stands still, and makes its next call just as it has heard that the run has ended."""
    try:
        doze(run.id)
        await asyncio.sleep(0)
        return await run.step("sell", sell, run.id)
    finally:
        note("release", run.id)


async def echo(request):
    """Answers at once, and says how much it was told."""
    return f"told {[message.content for message in request.messages if message.role == 'user']}"


listener = Agent("listener", model=echo)


EXPECTED = {
    "payer": "paid", "waiter": "waited 2 times", "flaky": "charged",
    "pauser": ["receipt", "timer"], "sleeper": "timer", "late": "late", "hurried": 1,
}  # fmt: skip
KINDS = {"payer": payer, "waiter": waiter, "flaky": flaky}
WAITS = {"pauser": pauser, "sleeper": sleeper}
TIMED = {"late": late, "hurried": hurried}
INPUTS = {"reader": reader, "listener": listener}
HALTED = {"clumsy": clumsy}

SERVED = tuple(f"{__name__}:{name}" for name in (*KINDS, *WAITS, *TIMED, *INPUTS, *HALTED))
"""Where a child process finds all of it."""
