"""The code of a block: what a process runs, dies in, and runs again.

As a program it takes one JSON argument: the settings, the run's id, and the fault that strikes it.
"""

from __future__ import annotations

import asyncio
import json
import sys

from pydantic import TypeAdapter

from agentbook import Task
from agentbook.base.settings import Settings
from agentbook.book import open as open_book
from agentbook.crashlab.faults import Fault, install
from support.agents.ledger import note


async def look(what: str) -> str:
    """Look something up."""
    note("step", f"look {what}")
    return f"saw {what}"


async def pay(cents: int) -> str:
    """Pay."""
    note("step", "pay")
    return f"receipt for {cents}"


def book_flight() -> str:
    """Book a flight, in a thread."""
    note("step", "flight")
    return "flight 7"


async def cancel_flight(flight: str) -> None:
    """Give it back."""
    note("step", f"undo {flight}")


UNSAFE = ("pay", "flight", "note")


async def block(book, run_id: str) -> object:
    """The block: whatever happens, it is simply run again."""
    async with book.run(run_id) as run:
        order = await run.step("look", look, "order", replay="safe")
        receipt = await run.step("pay", pay, 5)
        async with run.saga() as trip:
            await trip.do("flight", book_flight, undo=cancel_flight)
        await run.sleep("nap", 0.05)
        await run.parallel(Task("stock", look, "stock", replay="safe"), Task("note", note_down))
        await run.complete([order, receipt])
    return await run.handle


async def note_down() -> str:
    """Write it down."""
    note("step", "note")
    return "noted"


def main() -> None:
    order = json.loads(sys.stdin.readline())
    install(Fault(**order["fault"]))
    with open_book(settings=TypeAdapter(Settings).validate_python(order["settings"])) as book:
        asyncio.run(block(book, order["run"]))
