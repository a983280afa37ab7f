"""Payments in concurrent tasks: a group drops a finished result, or a sibling pays the fallback."""

import asyncio
from contextlib import suppress

import pytest
from live.durable.test_plain_python import Bank
from live.durable.test_second_payments import invoice, outcome
from processes import wait_until

from agentbook import RetryPolicy, RunHalted, SagaAborted, workflow

pytestmark = [
    pytest.mark.live,
    pytest.mark.anyio,
    pytest.mark.filterwarnings("ignore:Step .* is recorded with equal arguments"),
]


@pytest.fixture(params=["workflow", "cell"])
def execute(request, book):
    async def execute(program):
        async def with_input(run, _):
            await program(run)

        with suppress(RunHalted):
            await (outcome(book, program) if request.param == "cell" else book.start(workflow()(with_input)))

    return execute


async def task_group(*coroutines):
    async with asyncio.TaskGroup() as group:
        for coroutine in coroutines:
            group.create_task(coroutine)


async def nested(payment, sibling):
    await asyncio.gather(task_group(payment), sibling)


def pay_then_fail(run, bank):
    """Return a payment, and a sibling that raises once the payment has finished."""
    paid = asyncio.Event()

    async def payment():
        await run.step("card", bank.charge, "card")
        paid.set()

    async def sibling():
        await paid.wait()
        await run.step("stock", int, "none", replay="safe")

    return payment(), sibling()


@pytest.mark.parametrize("together", [asyncio.gather, task_group, nested])
@pytest.mark.parametrize("then", ["retries under another name", "falls back"])
async def test_a_group_that_raises_abandons_its_finished_payment(execute, together, then):
    bank = Bank()

    async def program(run):
        with suppress(ValueError, ExceptionGroup):
            await together(*pay_then_fail(run, bank))
        await (invoice(bank)(run) if then == "falls back" else asyncio.gather(run.step("again", bank.charge, "card")))

    await execute(program)
    assert bank.charged == ["card"]


@pytest.mark.parametrize("together", [asyncio.gather, task_group])
async def test_a_group_that_times_out_abandons_its_finished_payment(execute, together):
    bank = Bank()

    async def program(run):
        async def payment():
            await run.step("card", bank.charge, "card")
            limit.reschedule(asyncio.get_running_loop().time() + 0.05)

        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:
                await together(payment(), asyncio.Event().wait())
        await invoice(bank)(run)

    await execute(program)
    assert bank.charged == ["card"]


async def test_a_gather_that_returns_its_exceptions_abandons_nothing(execute):
    bank = Bank()

    async def program(run):
        await asyncio.gather(*pay_then_fail(run, bank), return_exceptions=True)
        await invoice(bank)(run)

    await execute(program)
    assert bank.charged == ["card", "invoice"]


async def test_a_retry_continues_once_a_slow_sibling_has_received_the_payment(execute):
    bank = Bank()

    async def program(run):
        async def slow():
            await run.step("look up", asyncio.sleep, 0.3, replay="safe")
            await run.step("card", bank.charge, "card")

        with suppress(ValueError):
            await asyncio.gather(*pay_then_fail(run, bank))
        await asyncio.gather(invoice(bank)(run), slow())

    await execute(program)
    assert bank.charged == ["card", "invoice"]


async def test_a_task_that_has_received_its_payment_may_refund_it_when_its_group_fails(execute):
    bank = Bank()

    async def program(run):
        payment, sibling = pay_then_fail(run, bank)

        async def refunded():
            try:
                await payment
                await asyncio.Event().wait()
            finally:
                await run.step("refund", bank.charge, "refund")

        with suppress(ExceptionGroup):
            await task_group(refunded(), sibling)

    await execute(program)
    assert bank.charged == ["card", "refund"]


async def test_a_compensated_payment_is_not_abandoned(execute):
    bank = Bank()

    async def program(run):
        async def order(saga):
            await saga.do("card", bank.charge, "card", undo=lambda _: bank.charge("refund"))
            raise ValueError("sold out")

        with suppress(SagaAborted):
            async with run.saga() as saga:
                await asyncio.gather(order(saga))
        await invoice(bank)(run)

    await execute(program)
    assert bank.charged == ["card", "refund", "invoice"]


@pytest.mark.parametrize(("host", "in_subtask"), [("workflow", False), ("workflow", True), ("cell", False)])
@pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")
async def test_a_caught_error_is_not_retried_after_the_fallback_of_another_task(book, host, in_subtask):
    bank, mail = Bank("card"), Bank("receipt")

    async def program(run, _=None):
        receipts = []

        async def by_card():
            with suppress(ValueError):
                payment = run.step("card", bank.charge, "card")
                receipts.append(await (asyncio.create_task(payment) if in_subtask else payment))

        async def by_invoice():
            await run.step("pack", lambda: wait_until(first.done), replay="safe")
            if not receipts:
                await invoice(bank)(run)

        await asyncio.gather(first := asyncio.create_task(by_card()), by_invoice())
        await run.step("mail", mail.charge, "receipt", replay="safe")

    if host == "workflow":
        await book.start(workflow(retry=RetryPolicy(max_attempts=2, delay=0.01))(program))
    else:
        with pytest.raises(ValueError, match="receipt"):
            await outcome(book, program)
        await outcome(book, program)
    assert (bank.charged, mail.charged) == (["invoice"], ["receipt"])
