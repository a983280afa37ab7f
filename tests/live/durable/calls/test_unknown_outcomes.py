"""An unsafe call with an unknown outcome is not restarted, and no other call takes its place."""

import asyncio
import imaplib
import queue
import threading

import pytest
import zmq
from aiohttp import WSMessageTypeError
from support.bank_programs import (
    Bank,
    in_block,
    invoice,
    outcome,
)
from support.compose_runs import until
from support.processes import wait_until

from agentbook import (
    workflow,
)
from agentbook.base.errors import (
    OutcomeUnknown,
    ResumeHalt,
    RunHalted,
)

pytestmark = [pytest.mark.anyio]


def loses_response(bank):
    def charge():
        bank.charge("card")
        raise OutcomeUnknown("no response")

    return lambda run: run.step("card", charge)


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
@pytest.mark.parametrize("happened", [False, True])
async def test_a_cell_that_catches_a_halt_cannot_pay_another_way(book, happened):
    bank = Bank()

    async def falls_back(run):
        try:
            return await loses_response(bank)(run)
        except ResumeHalt:
            return await invoice(bank)(run)

    halt = await outcome(book, falls_back)
    assert (type(halt), bank.charged) == (ResumeHalt, ["card"])
    resolution = {"value": "paid"} if happened else {"did_not_happen": True}
    await asyncio.to_thread(book.get("cell").resolve, halt.subject, **resolution)
    if happened:
        assert await in_block(book, falls_back) == "paid"
    assert await outcome(book, invoice(bank)) == ["receipt for invoice"]


@pytest.mark.rule("at-most-once")
async def test_a_step_that_was_in_flight_in_a_lost_book_blocks_other_steps(book, new_book):
    bank, taken_over = Bank(), threading.Event()
    async with book.run("cell") as run:
        paying = asyncio.create_task(run.step("card", bank.charge_after(lambda: until(taken_over.is_set)), "card"))
        await asyncio.to_thread(wait_until, lambda: bank.asked)
    successor = await asyncio.to_thread(new_book)
    ended = await outcome(successor, invoice(bank), takeover=True)
    taken_over.set()
    await asyncio.gather(paying, return_exceptions=True)
    assert isinstance(ended, ResumeHalt)


def test_a_halted_step_of_a_workflow_is_resolved_by_its_name(book):
    def charge():
        raise TimeoutError

    @workflow()
    async def sells(run, _):
        return await run.step("card", charge)

    with pytest.raises(RunHalted):
        (run := book.start(sells)).wait()
    run.resolve("card", value="receipt")
    assert run.wait() == "receipt"


class DatabaseError(Exception):
    def __init__(self):
        self.connection_invalidated = True  # as SQLAlchemy reports a lost connection


@pytest.mark.parametrize(
    "kind",
    [queue.Empty, zmq.Again, imaplib.IMAP4.abort, WSMessageTypeError, DatabaseError, type("TIMEOUT", (Exception,), {})],
)
async def test_a_timeout_with_an_unusual_name_leaves_the_outcome_unknown(book, kind):
    def charge():
        raise kind

    with pytest.raises((kind, ResumeHalt)) as raised:
        await in_block(book, lambda run: run.step("card", charge))
    assert raised.type is ResumeHalt
