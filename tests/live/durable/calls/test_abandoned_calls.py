"""An unsafe step finishes although its caller is cancelled, and no fallback without a key follows it."""

import asyncio
import threading
from contextlib import suppress

import anyio
import pytest
from support.bank_programs import (
    Bank,
    charges,
    gathered,
    in_block,
    invoice,
    left_running,
    outcome,
    reopened,
)
from support.code_timeouts import LIMIT, outlast_cancellation, outlast_timeout
from support.compose_runs import until
from support.deadlines import NEVER
from support.processes import wait_until

from agentbook import (
    Agent,
    ScriptedModel,
    Task,
    ToolCall,
    handler,
    sub_agent,
    tool,
    workflow,
)
from agentbook.base.errors import (
    RunHalted,
    RunWaiting,
)

pytestmark = [pytest.mark.anyio]


def times_out(bank, under_timeout):
    async def program(run):
        with suppress(TimeoutError):
            await under_timeout(lambda: run.step("card", bank.charge_after(outlast_timeout), "card"))

    return program


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
async def test_a_new_book_refuses_a_fallback_again_if_the_sibling_fails_again(book, new_book):
    bank = Bank()

    def look_up():
        wait_until(lambda: bank.asked)
        raise LookupError

    async def sells(run):
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(run.step("card", bank.charge_after(outlast_cancellation), "card"))
                group.create_task(run.step("look up", look_up, replay="safe"))
        except* LookupError:
            failed = True
        assert failed
        await invoice(bank)(run)

    await outcome(book, sells)
    await outcome(await reopened(book, new_book), sells)
    assert bank.charged == ["card"]


def test_a_timeout_reaches_the_workflow_while_the_sub_agent_of_its_agent_pays(book):
    bank, paying, tasks = Bank(), asyncio.Event(), []

    @tool(replay="unsafe")
    async def pay():
        paying.set()
        await until(tasks[0].cancelling)
        return await asyncio.to_thread(bank.charge, "card", 0.3)

    clerk = Agent("clerk", model=ScriptedModel([ToolCall("pay", {}), "Paid."]), tools=[pay])
    replies = [ToolCall("clerk", {"input": "Pay."}), "Done."]
    manager = Agent("manager", model=ScriptedModel(replies), tools=[sub_agent("clerk", "Pays.", clerk)])

    @workflow()
    async def sells(run, _):
        working = asyncio.create_task(run.agent("pay", manager, "Pay."))
        tasks.append(working)
        await paying.wait()
        with suppress(TimeoutError):
            await asyncio.wait_for(working, 0.05)
        await invoice(bank)(run)

    run = book.start(sells)
    with suppress(RunHalted):
        run.wait()
    assert (bank.charged, run.status) == (["card"], "halted")


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
@pytest.mark.parametrize("host", ["workflow", "cell"])
async def test_a_timeout_around_as_completed_does_not_start_a_fallback(book, host):
    bank, iterating = Bank(), threading.Event()

    async def time_out():
        await until(iterating.is_set)
        await outlast_timeout()

    async def sells(run, _=None):
        tasks = Task("card", bank.charge_after(time_out), "card"), Task("look up", str, replay="safe")
        try:
            async with asyncio.timeout(LIMIT):
                async for _ in run.as_completed("all", *tasks):
                    iterating.set()
        except TimeoutError:
            await invoice(bank)(run)

    with suppress(RunHalted):
        await (outcome(book, sells) if host == "cell" else await book.astart(workflow()(sells)))
    assert bank.asked == ["card"]


def test_a_cancel_scope_of_anyio_halts_the_run_before_a_fallback(book):
    bank = Bank()

    @workflow()
    async def sells(run, _):
        with anyio.move_on_after(NEVER) as scope:
            async with anyio.create_task_group() as group:
                group.start_soon(run.step, "card", bank.charge_after(outlast_cancellation), "card")
                await asyncio.to_thread(wait_until, lambda: bank.asked)
                scope.deadline = anyio.current_time() + 0.05
        await invoice(bank)(run)

    with pytest.raises(RunHalted, match="abandon"):
        book.start(sells).wait()
    assert bank.charged == ["card"]


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
def test_a_handler_needs_an_approval_to_fall_back_after_it_has_cancelled_a_payment(book):
    bank, limit = Bank(), asyncio.Timeout(None)

    async def slowly(_):
        bank.charge("card")
        limit.reschedule(0)
        await asyncio.sleep(NEVER)

    @handler("clerk")
    async def clerk(ctx):
        journal = await ctx.journal()
        try:
            async with limit:
                await journal.tool(ToolCall("card", {}), "unsafe", slowly)
        except TimeoutError:
            await journal.tool(ToolCall("invoice", {}), "unsafe", lambda _: bank.charge("invoice"))
        await ctx.complete(None)

    with suppress(RunWaiting):
        book.start(clerk).wait(until="pause")
    assert (bank.asked, "approval" in [each.kind for each in book.pending()]) == (["card"], True)


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
def test_no_fallback_starts_while_a_task_group_passes_on_a_cancellation(book):
    bank = Bank()

    @workflow()
    async def sells(run, _):
        async def in_group():
            async with asyncio.TaskGroup() as group:
                group.create_task(run.step("card", bank.charge_after(outlast_timeout), "card"))

        await asyncio.wait([paying := asyncio.create_task(in_group())], timeout=LIMIT)
        paying.cancel()
        await invoice(bank)(run)

    with suppress(RunHalted):
        book.start(sells).wait()
    assert bank.asked == ["card"]


@pytest.mark.parametrize("times_out_too", [False, True])
def test_a_task_that_a_gather_has_left_continues_unless_it_abandons_a_payment_itself(book, times_out_too):
    bank = Bank("voucher")

    @workflow()
    async def program(run, _):
        failed, ended = asyncio.Event(), asyncio.Event()

        async def sibling():
            await failed.wait()
            await (times_out(bank, gathered) if times_out_too else charges(bank, "card"))(run)
            await invoice(bank)(run)
            ended.set()

        with suppress(ValueError):
            await asyncio.gather(run.step("voucher", bank.charge, "voucher"), sibling())
        failed.set()
        await ended.wait()

    with suppress(RunHalted):
        book.start(program).wait()
    assert bank.charged == (["card"] if times_out_too else ["card", "invoice"])


@pytest.mark.rule("one-effect-per-key")
@pytest.mark.parametrize("under_timeout", [gathered, left_running])
async def test_a_fallback_in_the_next_block_gets_the_result_of_the_late_step_with_its_key(book, under_timeout):
    bank = Bank()
    async with book.run("cell") as run:
        with pytest.raises(TimeoutError):
            await under_timeout(lambda: run.step("card", bank.charge_after(outlast_timeout), "ada", once="pay:1"))
    receipt = await in_block(book, lambda run: run.step("invoice", lambda card: bank.charge(card), "ada", once="pay:1"))
    assert (receipt, bank.asked) == ("receipt for ada", ["ada"])


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
@pytest.mark.parametrize(("key", "effects"), [("pay:1", ["ada", "parcel"]), ("alert:1", ["ada", "ada"])])
def test_a_run_continues_once_a_fallback_with_the_same_key_has_received_the_result(book, key, effects):
    bank = Bank()

    @workflow()
    async def sells(run, _):
        try:
            await gathered(lambda: run.step("card", bank.charge_after(outlast_timeout), "ada", once="pay:1"))
        except TimeoutError:
            await run.step("invoice", lambda card: bank.charge(card), "ada", once=key)
        await run.step("ship", bank.charge, "parcel")

    with suppress(RunHalted):
        book.start(sells).wait()
    assert bank.asked == effects
