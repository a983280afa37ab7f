"""A workflow that does what a made-up program says, and waits in the middle of it."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

from agentbook import workflow
from agentbook.durable.calls.reconcilers import did_not_happen, happened
from support.agents.ledger import Ledger, note
from support.made_up_programs import perform


async def does(run: str, name: str, safe: bool, fails: int, takes: int, *_: object) -> str:
    """One step. One that may fail does so each time."""
    await asyncio.sleep(takes / 100)
    if fails:
        raise ValueError(f"{name} failed")
    if not safe:
        note("step", name, run)
    return f"{name} done"


async def tells(given, key):
    """Say truthfully whether a step happened."""
    run, name, *_ = given["args"]
    happens = (name, run) in Ledger(Path(os.environ["LEDGER"])).starts()
    return happened(f"{name} done") if happens else did_not_happen


async def half(program, do, run=None) -> object:
    """Do one half of a program; what it returned, or why it failed."""
    try:
        return await perform(program, do, [], run, 0.1)
    except ValueError as error:
        return str(error)


@workflow("made-up")
async def made_up(run, program):
    """Both halves, with a wait that is given up, a sleep and a question between them."""

    async def do(name, safe, *more):
        how = {"replay": "safe"} if safe else {"reconcile": tells}
        return await run.step(name, does, run.id, name, safe, *more, **how)

    _, first, second = program
    said = await half(first, do, run)
    try:
        async with asyncio.timeout(0.3):
            gift = await run.ask("gift", "Is it a gift?")
    except TimeoutError:
        gift = await run.sleep("a moment", 0.1)
    return [said, gift, await run.ask("send", "Send it?"), await half(second, do, run)]
