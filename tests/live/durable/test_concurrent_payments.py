"""Payments in concurrent tasks: a group drops a finished result, or a sibling pays the fallback."""

import asyncio
import gc
from contextlib import suppress

import pytest
from live.durable.test_plain_python import Bank
from live.durable.test_second_payments import invoice, outcome
from processes import wait_until

from agentbook import RetryPolicy, RunHalted, SagaAborted, workflow

pytestmark = [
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


async def fail_after_card(run, book):
    """Raise once the step "card" has returned: results are released in the order of the journal."""

    def is_stored():
        return any(record.kind == "step.value" and record.name == "card" for record in book.get(run.id).journal())

    await run.step("wait", lambda: wait_until(is_stored), replay="safe")
    raise ValueError("sold out")


@pytest.mark.rule("no-second-payment")
@pytest.mark.parametrize("together", [asyncio.gather, task_group, nested])
@pytest.mark.parametrize(("then", "charged"), [("card", ["card"]), ("refund", ["card", "refund"])])
async def test_the_payment_of_a_failed_group_is_not_repeated_under_another_name(execute, together, then, charged):
    bank = Bank()

    async def program(run):
        with suppress(ValueError, ExceptionGroup):
            await together(*pay_then_fail(run, bank))
        await together(run.step("second try", bank.charge, then), asyncio.sleep(0))

    with suppress(ExceptionGroup):
        await execute(program)
    assert bank.charged == charged


@pytest.mark.parametrize("together", [asyncio.gather, task_group])
async def test_the_payment_of_a_group_that_times_out_is_not_repeated(execute, together):
    bank = Bank()

    async def program(run):
        async def payment():
            await run.step("card", bank.charge, "card")
            limit.reschedule(asyncio.get_running_loop().time() + 0.05)

        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:
                await together(payment(), asyncio.Event().wait())
        await run.step("second try", bank.charge, "card")

    await execute(program)
    assert bank.charged == ["card"]


@pytest.mark.rule("no-second-payment")
@pytest.mark.parametrize("keeps", ["nothing", "the task", "all results"])
async def test_no_fallback_follows_a_result_that_only_a_failed_gather_had(book, execute, keeps):
    bank = Bank()

    async def program(run):
        payment = run.step("card", bank.charge, "card")
        payment = asyncio.create_task(payment) if keeps == "the task" else payment
        with suppress(ValueError):
            await asyncio.gather(payment, fail_after_card(run, book), return_exceptions=keeps == "all results")
        if keeps == "the task":
            await payment
        await invoice(bank)(run)

    await execute(program)
    assert bank.charged == (["card"] if keeps == "nothing" else ["card", "invoice"])


@pytest.mark.rule("no-second-payment")
async def test_a_retry_whose_gather_fails_again_does_not_repeat_the_payment_in_flight(execute):
    bank = Bank()

    async def program(run):
        tasks = []
        for attempt in range(2):
            tasks.append(asyncio.create_task(run.step(f"card {attempt}", bank.charge, "card", 0.5)))
            with suppress(ValueError):
                await asyncio.gather(tasks[-1], run.step("stock", int, "none", replay="safe"))
        await run.step("pack", asyncio.sleep, 1, replay="safe")
        await tasks[-1]

    await execute(program)
    assert bank.charged == ["card"]


async def test_a_retry_continues_once_a_slow_sibling_has_received_the_payment(book, execute):
    bank = Bank()

    async def program(run):
        async def slow():
            await run.step("look up", asyncio.sleep, 0.3, replay="safe")
            await run.step("card", bank.charge, "card")

        with suppress(ValueError):
            await asyncio.gather(run.step("card", bank.charge, "card"), fail_after_card(run, book))
        await asyncio.gather(slow(), invoice(bank)(run))

    await execute(program)
    assert bank.charged == ["card", "invoice"]


@pytest.mark.parametrize("seconds", [0, 0.6], ids=["finished", "in flight"])
async def test_the_failed_gather_of_one_item_does_not_stop_the_others(execute, seconds):
    bank = Bank("voucher")

    async def program(run):
        failed = asyncio.Event()

        async def item(fails):
            if not fails:
                await failed.wait()
                return await invoice(bank)(run)
            with suppress(ValueError):
                card = run.step("card", bank.charge, "card", seconds)
                await asyncio.gather(card, run.step("voucher", bank.charge, "voucher", 0.3))
            return failed.set()

        await asyncio.gather(item(True), item(False))

    await execute(program)
    assert "invoice" in bank.charged


async def test_a_compensated_payment_may_be_repeated(book, execute):
    bank = Bank()

    async def program(run):
        with suppress(SagaAborted):
            async with run.saga() as saga:
                payment = saga.do("card", bank.charge, "card", undo=lambda _: bank.charge("refund"))
                await asyncio.gather(payment, fail_after_card(run, book))
        await run.step("second try", bank.charge, "card")

    await execute(program)
    assert bank.charged == ["card", "refund", "card"]


@pytest.mark.rule("no-second-payment")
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
