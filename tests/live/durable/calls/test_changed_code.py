"""Code that skips a recorded unsafe call halts before it starts a new one."""

import asyncio
import functools
from contextlib import suppress

import pytest
from support.bank_programs import (
    Bank,
    in_block,
    outcome,
    reopened,
)
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import (
    ToolCall,
    handler,
    workflow,
)
from agentbook.base.errors import (
    RunHalted,
    StepMismatch,
)

pytestmark = [pytest.mark.anyio]


@pytest.mark.rule("changed-code-halts")
async def test_a_cell_recognizes_a_renamed_step_by_its_function_and_arguments(book):
    bank = Bank()

    def pay(order):
        return bank.charge(order)

    def renamed(run):
        return run.step("charge", functools.partial(pay, "order"))

    first = await in_block(book, lambda run: run.step("pay", pay, "order"))
    assert await in_block(book, lambda run: run.step("ship", str.upper, "order")) == "ORDER"
    assert isinstance(await outcome(book, renamed), StepMismatch)
    await asyncio.to_thread(book.get("cell").override, "renamed", "pay", "charge")
    assert (await in_block(book, renamed), bank.charged) == (first, ["order"])


@pytest.mark.rule("one-effect-per-key")
async def test_a_key_holds_when_a_cell_changes_the_name_and_the_function_of_its_step(book):
    bank = Bank()
    first = await in_block(book, lambda run: run.step("pay", bank.charge, "visa", once="pay:1"))
    edited = await in_block(
        book, lambda run: run.step("bill", lambda card, takes=0.0: bank.charge(card, takes), card="visa", once="pay:1")
    )
    assert (edited, bank.charged) == (first, ["visa"])


@pytest.mark.rule("changed-code-halts")
async def test_a_paid_step_is_not_repeated_by_declaring_it_safe_with_other_arguments(book, new_book):
    bank = Bank()

    def version(arguments, replay):
        @workflow("shop")
        async def shop(run, _):
            await run.step("pay", bank.charge, *arguments, replay=replay)
            await run.ask("close", "Close?", bool)

        return shop

    await asyncio.to_thread((await book.astart(version(("card",), "unsafe"), run_id="order")).pending, DEADLINE)
    book = await reopened(book, new_book)
    run = await book.astart(version(("card", 0.0), "safe"), run_id="order")
    await asyncio.to_thread(run.answer, "close", True)
    with pytest.raises(RunHalted):
        await run
    assert bank.charged == ["card"]


@pytest.mark.rule("changed-code-halts")
@pytest.mark.parametrize("name", ["card", "invoice"])
def test_a_retry_does_not_let_a_handler_repeat_its_step_as_a_tool(new_book, name):
    bank, book = Bank(), new_book(catch_up_timeout=0.3)

    @handler("clerk")
    async def before(ctx):
        await (await ctx.workflow()).step("card", bank.charge, "card")
        raise KeyError("a typo")

    @handler("clerk")
    async def after(ctx):
        await (await ctx.journal()).tool(ToolCall(name, {}), "unsafe", lambda _: bank.charge("card"))
        await ctx.complete(None)

    for code in (before, after):
        with pytest.raises(RunHalted):
            (run := book.start(code, run_id="order")).wait()
    run.retry()
    with pytest.raises(RunHalted):
        run.wait()
    assert bank.charged == ["card"]


@pytest.mark.rule("changed-code-halts")
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("step", "tool"),
        ("tool", "step"),
    ],
)
async def test_a_handler_does_not_pay_again_after_its_payment_has_changed_its_kind(book, new_book, old, new):
    bank = Bank()

    def version(kind):
        @handler("clerk")
        async def clerk(ctx):
            journal = await ctx.journal()
            if kind == "tool":
                await journal.tool(ToolCall("pay", {}), "unsafe", lambda _: bank.charge("card"))
            else:
                await (await ctx.workflow()).step("pay", bank.charge, "card")
            await (ctx.pause() if kind == old else ctx.complete(None))

        return clerk

    run = await book.astart(version(old), run_id="order")
    await asyncio.to_thread(wait_until, lambda: run.status not in ("queued", "running"))
    book = await reopened(book, functools.partial(new_book, catch_up_timeout=0.3))
    run = await book.astart(version(new), run_id="order")
    await asyncio.to_thread(run.resume)
    with suppress(RunHalted):
        await run
    if new == "step":
        await asyncio.to_thread(run.retry)
        with suppress(RunHalted):
            await run
    assert (bank.charged, run.status) == (["card"], "halted")
