"""The options of a step: across the turns of a handler, in forks, and beside those of its tool."""

import asyncio
from functools import partial

import pytest
from support.deadlines import DEADLINE

from agentbook import (
    ConfigError,
    OutcomeUnknown,
    ResumeHalt,
    StepMismatch,
    ToolCall,
    handler,
    tool,
    workflow,
)


class Bank:
    def __init__(self):
        self.requests = []

    def charge(self):
        self.requests.append("charge")
        return len(self.requests)

    def time_out(self):
        self.requests.append("timeout")
        raise TimeoutError


def test_a_repeated_step_is_executed_in_each_turn_of_a_handler(book):
    bank = Bank()

    @handler("monthly")
    async def monthly(ctx):
        run = await ctx.workflow()
        receipt = await run.step("charge", bank.charge, repeat=True)
        if run.iteration < 2:
            return await ctx.continue_()
        return await ctx.complete(receipt)

    assert book.start(monthly).wait() == 3


def test_a_fork_copies_each_repetition_and_holds_a_further_one(book):
    bank = Bank()

    def subscription(months):
        @workflow()
        async def charges(run, _):
            return [await run.step("charge", bank.charge, repeat=True) for _ in range(months)]

        return charges

    original = book.start(subscription(2))
    assert original.wait() == [1, 2]
    fork = original.fork(code=subscription(3))
    (held,) = fork.pending(DEADLINE)
    assert len(bank.requests) == 2
    fork.approve(held.subject)
    assert fork.wait() == [1, 2, 3]


def test_a_fork_raises_an_unknown_outcome_again(book):
    bank = Bank()

    @workflow()
    async def checkout(run, _):
        try:
            return await run.step("pay", bank.time_out, on_unknown="raise")
        except OutcomeUnknown:
            return await run.step("report", str, "unknown", read_only=True)

    original = book.start(checkout)
    assert original.wait() == "unknown"
    assert original.fork(at="report", value="edited").wait(until="pause") == "edited"
    assert original.fork(at="pay", value="paid").wait(until="pause") == "paid"
    assert bank.requests == ["timeout"]


@pytest.mark.anyio
async def test_a_step_of_a_saga_refuses_on_unknown(book):
    bank = Bank()
    async with book.run("trip") as run, run.saga() as saga:
        with pytest.raises(ConfigError, match="on_unknown"):
            await saga.do("pay", bank.charge, on_unknown="raise")
    assert bank.requests == []


def run_step(book, function, *args, run_id=None, **options):
    """Start a workflow with one step, which returns the step's value or the name of its error."""

    @workflow("checkout")
    async def checkout(run, _):
        try:
            return await run.step("pay", function, *args, **options)
        except (ConfigError, OutcomeUnknown, TimeoutError) as error:
            return f"{type(error).__name__}: {error}"

    return book.start(checkout, run_id=run_id)


def test_a_step_keeps_its_own_options_over_those_of_its_tool(book):
    @tool(read_only=True, timeout=DEADLINE)
    async def look_up():
        await asyncio.Event().wait()

    run = run_step(book, look_up, replay="unsafe", timeout=0.01, on_unknown="raise")
    assert run.wait().startswith("OutcomeUnknown")


@pytest.mark.parametrize("options", [{"replay": "safe"}, {"read_only": True}])
def test_a_step_cannot_make_an_unsafe_tool_safe(book, options):
    bank = Bank()
    pay = tool(replay="unsafe")(bank.charge)
    assert run_step(book, pay, **options).wait().startswith("ConfigError: Step 'pay': the tool is unsafe")
    assert bank.requests == []


@pytest.mark.rule("at-most-once")
@pytest.mark.anyio
async def test_a_step_that_started_unsafe_stays_unsafe_when_its_tool_becomes_safe(book):
    bank = Bank()
    async with book.run("order") as run:
        assert await run.step("pay", tool(replay="unsafe")(bank.charge)) == 1
    pay = tool(replay="safe")(bank.charge)

    async def twice():
        async with book.run("order") as run:
            assert await run.step("pay", pay) == 1
            await run.step("pay", pay)

    with pytest.raises(StepMismatch, match="second time"):  # a safe step would be executed for each call
        await twice()
    assert bank.requests == ["charge"]


@pytest.mark.parametrize("on_unknown", ["ask", "refuse"])
def test_a_step_halts_where_a_model_could_not_repeat_its_tool(book, on_unknown):
    run = run_step(book, tool(replay="unsafe", on_unknown=on_unknown)(Bank().time_out))
    assert [item.kind for item in run.pending(DEADLINE)] == ["halt"]


@pytest.mark.anyio
async def test_a_tool_that_tells_its_model_tells_the_code_of_a_step_but_halts_a_saga(book):
    pay = tool(replay="unsafe", on_unknown="tell_model")(Bank().time_out)
    async with book.run("order") as run:
        with pytest.raises(OutcomeUnknown):
            await run.step("pay", pay)
    async with book.run("trip") as run:
        with pytest.raises(ResumeHalt):
            async with run.saga() as saga:
                await saga.do("pay", pay)


def test_a_function_receives_an_argument_that_has_the_name_of_an_option_only_if_it_declares_it(book):
    def review(*, approve):
        return approve

    assert run_step(book, review, approve=True).wait() is True
    assert "cannot apply approve=" in run_step(book, lambda **fields: fields, approve=True).wait()
    assert run_step(book, partial(dict, approve=True)).wait() == {"approve": True}


def test_a_copy_without_a_refused_option_keeps_the_effect_key(book):
    bank = Bank()

    @tool(once="refund:{order}", approve=True)
    def refund(order: int) -> int:
        return bank.charge()

    assert "`.with_options(approve=False)`" in run_step(book, refund, 42).wait()
    assert [run_step(book, refund.with_options(approve=False), 42).wait() for _ in range(2)] == [1, 1]
    assert refund.approve is True


@pytest.mark.parametrize("options", [{"replay": "unsafe"}, {"replay": "safe"}, {"once": "pay:{order}"}])
@pytest.mark.rule("an-option-applies-or-is-refused")
def test_a_tool_that_is_a_step_receives_its_call_with_the_key_of_the_step(book, options):
    @workflow()
    async def checkout(run, _):
        @tool(**options)
        def pay(order: int, *, call: ToolCall) -> list[object]:
            return [call.input, call.key == run.key("pay"), call.fencing_token == run.fencing_token]

        return await run.step("pay", pay, 42)

    assert book.start(checkout).wait() == [{"order": 42}, True, True]


@pytest.mark.anyio
async def test_a_tool_that_needs_an_approval_refuses_a_direct_call_inside_a_run(book):
    bank = Bank()
    charge = tool(replay="unsafe", approve=True)(bank.charge)

    refusal = await run_step(book, lambda: charge())
    assert refusal.startswith("ConfigError: Tool charge was not started: a direct call cannot ask for its approval.")
    async with book.run("trip") as run, run.saga() as saga:
        with pytest.raises(ConfigError, match="cannot be a compensation"):
            await saga.do("book", bank.charge, undo=charge)
    assert bank.requests == []
