"""A script that has a book open through a bad day: ``python -m support.agents.shop NUMBER…`` executes runs.

Each run pays four times. All wait within their first payment until the file ``go`` is there, and half of them within
their second until ``struck`` is: so an outage meets those with a receipt in their hands, and the others anywhere.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import agentbook
from agentbook import Agent, ScriptedModel, ToolCall, sub_agent, tool, workflow
from agentbook.base.errors import JournalUnavailable
from support.agents.fleet import note

PAYMENTS = range(4)


def held_by_the_outage(number: int) -> bool:
    return number % 2 == 0


async def pay(run: str, payment: int) -> str:
    note("paid", f"{run}/{payment}")
    gate = "struck" if payment and held_by_the_outage(int(run[1:])) else "go"
    while not Path(gate).exists():  # noqa: ASYNC110, ASYNC240 - another process makes it
        await asyncio.sleep(0.2)
    await asyncio.sleep(random.uniform(0, 0.3))
    return f"{run}/{payment}"


@workflow()
async def order(run, id_: str) -> str:
    for payment in PAYMENTS:
        assert await run.step(f"pay-{payment}", pay, id_, payment) == f"{id_}/{payment}"
    return "paid"


async def refund(receipt: str) -> None:
    note("refunded", receipt)


@workflow()
async def trip(run, id_: str) -> str:
    async with run.saga("trip") as saga:
        for payment in PAYMENTS:
            await saga.do(f"pay-{payment}", pay, id_, payment, undo=refund)
    return "paid"


@tool(replay="unsafe", on_unknown="halt")
async def transfer(payment: int, *, call: ToolCall) -> str:
    """Pay."""
    return await pay(call.run.partition("~")[0], payment)


_TRANSFERS = [ToolCall("transfer", {"payment": payment}) for payment in PAYMENTS]
clerk = Agent("clerk", model=ScriptedModel([*_TRANSFERS, "paid"]), tools=[transfer])
_ORDERS = [ToolCall("clerk", {"input": "pay"}), "paid"]
desk = Agent("desk", model=ScriptedModel(_ORDERS), tools=[sub_agent("clerk", "Pays.", clerk)])


async def cell(book, id_: str) -> None:
    async with book.run(id_) as run:
        for payment in PAYMENTS:
            assert await run.step(f"pay-{payment}", pay, id_, payment) == f"{id_}/{payment}"
        await run.complete("paid")


KINDS = {"workflow": order, "agent": clerk, "saga": trip, "sub-agent": desk, "cell": cell}


def kind_of(number: int) -> str:
    return list(KINDS)[number % len(KINDS)]


def _patiently(call):
    """A deadline may let a caller go: this one asks again."""
    while True:
        try:
            return call()
        except JournalUnavailable:
            time.sleep(1)


def _see_through(book, number: int) -> None:
    id_, what = f"r{number}", KINDS[kind_of(number)]
    try:
        if what is cell:
            _patiently(lambda: asyncio.run(cell(book, id_)))
        run = _patiently(lambda: book.get(id_) if what is cell else book.start(what, id_, run_id=id_))
        said = _patiently(run.wait)
    except BaseException as error:
        logging.getLogger(__name__).exception("run %s", id_)
        said = f"{type(error).__name__}: {error}".splitlines()[0]
    note("ended", f"{id_} {said}")


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(name)s %(message)s")
    with agentbook.open(os.environ.get("SHOP_URL")) as book, ThreadPoolExecutor(len(sys.argv)) as callers:
        book.register(order, clerk, trip, desk)
        for number in sys.argv[1:]:
            callers.submit(_see_through, book, int(number))
        sys.stdin.read()
        os._exit(1)  # whoever started it is gone


if __name__ == "__main__":
    main()
