"""In a cell too, another run counts as an unsafe call: no fallback follows an unrecorded wait without a result."""

import asyncio
import threading
from contextlib import suppress
from functools import partial

import pytest
from support.bank_programs import Bank, fallback, halted, in_block
from support.deadlines import DEADLINE, NEVER
from support.processes import wait_until

from agentbook import workflow
from agentbook.base.errors import AgentbookError, ResumeHalt, SagaAborted, StepMismatch

pytestmark = [pytest.mark.anyio]


@pytest.fixture
def book(new_book):
    return new_book(catch_up_timeout=NEVER)


@pytest.mark.filterwarnings("ignore:No model request was recorded")
@pytest.mark.parametrize("way", ["once", "block", "session", "journaled"])
async def test_a_timeout_around_an_unrecorded_wait_refuses_a_cells_fallback(book, way):
    bank, ended, loop, limit = Bank(), threading.Event(), asyncio.get_running_loop(), asyncio.timeout(None)

    async def time_out():
        loop.call_soon_threadsafe(limit.reschedule, 0)
        await asyncio.to_thread(ended.wait, DEADLINE)

    async def checkout(run):
        with suppress(TimeoutError):
            async with limit:
                await fallback(way, book, bank, then=time_out)(run)
        await run.step("wallet", bank.charge, "wallet")

    with suppress(StepMismatch):
        await in_block(book, checkout)
    ended.set()
    assert bank.charged == ["invoice"]


async def test_a_cells_fallback_is_refused_after_the_halt_of_an_event(book):
    bank = Bank()

    def card():
        bank.charge("card")
        raise ConnectionResetError

    with suppress(AgentbookError):
        async with book.run("cell") as run:
            with suppress(ResumeHalt):
                await book.once("card", card)
            await run.step("wallet", bank.charge, "wallet")
    assert bank.charged == ["card"]


async def test_cells_start_other_runs_beside_their_steps_and_after_the_run_has_completed(book):
    bank = Bank()

    def deliver(order):
        bank.charge(order)
        wait_until(lambda: order.upper() in bank.charged)

    for order in ("a", "b", "a"):
        async with book.run("cell") as run:
            event = asyncio.create_task(book.once(order, deliver, order))
            await asyncio.to_thread(wait_until, partial(bank.charged.count, order))
            with suppress(StepMismatch):
                await run.step(order, bank.charge, order.upper())
            assert order.upper() in bank.charged
            await event
    async with book.run("cell") as run:
        await run.complete()
        await book.once("c", bank.charge, "c")
    assert sorted(bank.charged) == ["A", "B", "a", "b", "c"]
    assert book.get("cell").check()


async def test_a_cells_saga_lists_another_run_as_uncompensated(book):
    with pytest.raises(SagaAborted) as aborted:  # noqa: PT012 - the saga's block raises
        async with book.run("cell") as run, run.saga():
            await book.once("card", Bank().charge, "card")
            raise ValueError("no room")
    assert [subject.rpartition("@")[2] for subject in aborted.value.uncompensated] == ["start of another run"]


@pytest.mark.rule("a-fallback-pins-the-error")
@pytest.mark.parametrize("way", ["once", "block"])
@pytest.mark.parametrize("falls_back", [True, False])
async def test_a_failed_run_is_not_entered_again_after_a_fallback_in_another_block(book, way, falls_back):
    bank = Bank("card")

    async def by_card(_):
        if way == "once":
            return await book.once("card", bank.charge, "card")
        async with book.run("card") as other:
            return await other.step("card", bank.charge, "card")

    with pytest.raises(ValueError, match="declined"):
        await in_block(book, by_card)
    if falls_back:
        await in_block(book, lambda run: run.step("wallet", bank.charge, "wallet"))
    with suppress(StepMismatch):
        await in_block(book, by_card)
    assert bank.charged == ["wallet" if falls_back else "card"]
    book.get("cell").override("added", "error 1 of run card" if way == "block" else "error 1 of run once-card")
    assert await in_block(book, by_card) == "receipt for card"


def test_a_failed_run_is_not_entered_again_after_a_fallback_in_another_task(book):
    bank = Bank("card", "mail")

    async def by_card(declined):
        try:
            await book.once("card", bank.charge, "card")
        except ValueError:
            declined.set()

    @workflow()
    async def checkout(run, _):
        declined = asyncio.Event()
        paying = asyncio.create_task(by_card(declined))
        await declined.wait()
        await run.step("wallet", bank.charge, "wallet")
        await paying
        await run.step("mail", bank.charge, "mail", replay="safe")

    run = book.start(checkout)
    halted(run, "mail is declined")
    run.resume()
    run.wait()
    assert bank.charged == ["wallet", "mail"]


async def test_a_run_can_be_purged_as_soon_as_its_event_is_handled(book):
    for number in range(10):
        await book.once(f"event-{number}", str, number)
        book.purge(f"once-event-{number}")
        assert book.get(f"once-event-{number}").status == "purged"
