"""In a cell, a fallback and the call that it replaces never both take effect."""

import asyncio
from contextlib import suppress

import pytest
from support.deadlines import NEVER

from agentbook.base.errors import StepMismatch

pytestmark = [pytest.mark.anyio]


class Bank:
    """Counts payments. A payment by card lasts until `responds` is set."""

    def __init__(self):
        self.paid, self.started, self.responds = [], [], []

    async def pay(self, method):
        self.started.append(method)
        while method == "card" and not self.responds:  # noqa: ASYNC110 - it is set on another loop
            await asyncio.sleep(0.005)
        self.paid.append(method)

    async def time_out(self, limit):
        """Let a timeout fire during the payment by card, which responds a moment later."""
        while "card" not in self.started:  # noqa: ASYNC110 - as above
            await asyncio.sleep(0.005)
        limit.reschedule(0)
        asyncio.get_running_loop().call_later(0.3, self.responds.append, True)


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
async def test_a_fallback_does_not_start_while_the_payment_that_timed_out_is_still_in_flight(book):
    bank = Bank()
    with suppress(StepMismatch):
        async with book.run("r") as run:
            try:
                async with asyncio.timeout(None) as limit:
                    await asyncio.gather(run.step("card", bank.pay, "card"), bank.time_out(limit), asyncio.sleep(NEVER))
            except TimeoutError:
                await run.step("voucher", bank.pay, "voucher")
    assert bank.started == ["card"]


async def test_another_task_continues_once_the_late_result_is_delivered(book):
    bank, limit = Bank(), asyncio.timeout(None)

    async def by_card(run):
        async with limit:
            await run.step("card", bank.pay, "card")

    async def tip(run):
        await bank.time_out(limit)
        await asyncio.sleep(0.05)
        await run.step("tip", bank.pay, "tip")

    async with book.run("r") as run:
        await asyncio.gather(by_card(run), tip(run))
    assert bank.paid == ["card", "tip"]


@pytest.mark.rule("a-fallback-pins-the-error")
async def test_a_failed_step_with_new_arguments_waits_for_its_recorded_fallback(book):
    paid = []

    async def pay(card, amount):
        if (card, amount) == ("visa", 10):
            raise ValueError("declined")
        paid.append(card)

    for amount in (10, 9):
        with suppress(StepMismatch):
            async with book.run("r") as run:
                try:
                    await run.step("visa", pay, "visa", amount)
                except ValueError:
                    await run.step("amex", pay, "amex", amount)
    assert paid == ["amex"]
