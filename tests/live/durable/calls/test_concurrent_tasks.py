"""Errors in concurrent tasks: a group drops a finished result, or a sibling pays the fallback."""

import asyncio
import gc
from contextlib import suppress

import pytest
from support.bank_programs import Bank, in_block, invoice, outcome
from support.processes import wait_until

from agentbook import RetryPolicy, workflow

pytestmark = [pytest.mark.anyio]


@pytest.fixture(params=["workflow", "cell"])
def execute(request, book):
    async def execute(program):
        async def with_input(run, _):
            await program(run)

        await (in_block(book, program) if request.param == "cell" else book.start(workflow()(with_input)))

    return execute


async def task_group(*coroutines):
    async with asyncio.TaskGroup() as group:
        for coroutine in coroutines:
            group.create_task(coroutine)


def pay_then_fail(run, bank, once):
    """Return a payment, and a sibling that raises once the payment has finished."""
    paid = asyncio.Event()

    async def payment():
        await run.step("card", bank.charge, "card", once=once)
        paid.set()

    async def sibling():
        await paid.wait()
        await run.step("stock", int, "none", replay="safe")

    return payment(), sibling()


@pytest.mark.rule("plain-python", "one-effect-per-key")
@pytest.mark.parametrize("together", [asyncio.gather, task_group])
@pytest.mark.parametrize(("once", "payments"), [(None, 2), ("pay:1", 1)])
async def test_only_a_key_keeps_a_fallback_from_repeating_the_payment_of_a_failed_group(
    execute, together, once, payments
):
    bank = Bank()

    async def program(run):
        with suppress(ValueError, ExceptionGroup):
            await together(*pay_then_fail(run, bank, once))
        await run.step("second try", bank.charge, "card", once=once)

    await execute(program)
    assert bank.charged == ["card"] * payments


@pytest.mark.rule("a-fallback-pins-the-error")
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


def test_a_collected_generator_does_not_change_the_numbering_of_tasks(book):
    @workflow()
    async def program(run, _):
        closed = asyncio.Event()

        async def stream():
            try:
                yield
            finally:
                closed.set()

        cycle = [stream()]
        cycle.append(cycle)
        await anext(cycle[0])
        del cycle
        gc.collect()  # in a replay, this may happen at any other time
        await closed.wait()
        await asyncio.create_task(run.step("quote", int, replay="safe"))

    (run := book.start(program)).wait()
    assert [record.branch for record in run.journal() if record.kind == "step.value"] == [[1]]
