"""An agent that fails after it has paid: the code that catches its error must not pay another way unasked."""

import asyncio
from contextlib import suppress

import pydantic_ai
import pytest
from live.durable.test_plain_python import result_or_halt
from live.durable.test_second_payments import outcome, reopened
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from agentbook import (
    Agent,
    Durable,
    Failure,
    RunHalted,
    ScriptedModel,
    StepMismatch,
    ToolCall,
    sub_agent,
    tool,
    workflow,
)

pytestmark = [pytest.mark.anyio]


class Shop:
    """Agents that pay the order at the end of their prompt. For order 1, their model then fails during an `outage`."""

    def __init__(self, kind):
        self.kind, self.paid, self.outage, self.declines, self.limit = kind, [], True, False, None

    def pay(self, order: int) -> str:
        if self.declines:
            raise Failure("declined")
        self.paid.append(order)
        return "paid"

    def invoice(self, order: int) -> str:
        self.paid.append(f"invoice {order}")
        return "invoiced"

    async def answer(self, order):
        if self.outage and order == 1:
            if self.limit is not None:
                self.limit.reschedule(asyncio.get_running_loop().time() + 0.05)
                await asyncio.Event().wait()
            raise Failure("outage")
        return "done"

    async def ask(self, run, prompt="Pay 1", name="clerk"):
        order = int(prompt.split()[-1])

        def model_calling(call):
            async def model(request):
                return call if request.messages[-1].role == "user" else await self.answer(order)

            return model

        async def reply(messages, _):
            is_first = len(messages) == 1
            return ModelResponse(
                [ToolCallPart("pay", {"order": order}) if is_first else TextPart(await self.answer(order))]
            )

        def pay(order: int) -> str:
            return self.pay(order)

        if self.kind in ("Durable", "Pydantic AI child"):
            durable = Durable(on_unknown="refuse")
            agent = pydantic_ai.Agent(FunctionModel(reply), name=name, tools=[pay], capabilities=[durable])
        else:
            tools = [tool(replay="unsafe", on_unknown="refuse")(pay)]
            agent = Agent(name, model=model_calling(ToolCall("pay", {"order": order})), tools=tools)
        if self.kind == "sub-agent":
            agent = Agent("junior", model=ScriptedModel([ToolCall("pay", {"order": order}), "done"]), tools=tools)
            tools = [sub_agent("delegate", "Pays.", agent)]
            agent = Agent(name, model=model_calling(ToolCall("delegate", {"input": prompt})), tools=tools)
        if self.kind == "Durable":
            return (await agent.run(prompt)).output
        return await run.agent(f"{name}: {prompt}", agent, prompt)

    async def fail(self, run):
        with suppress(Failure):
            await self.ask(run)

    async def falls_back(self, run):
        try:
            return await self.ask(run)
        except Failure:
            return await run.step("invoice", self.invoice, 1)


@pytest.fixture(params=["Agent", "sub-agent", "Pydantic AI child", "Durable"])
def shop(request):
    return Shop(request.param)


def start(book, program):
    @workflow()
    async def order(run, _):
        return await program(run)

    return book.start(order)


@pytest.mark.rule("no-fallback-after-a-paying-agent")
def test_a_workflow_halts_before_the_fallback_of_an_agent_that_has_paid(book, shop):
    run = start(book, shop.falls_back)
    assert (type(result_or_halt(run)), shop.paid) == (RunHalted, [1])
    run.resume()
    assert (type(result_or_halt(run)), shop.paid) == (RunHalted, [1])
    shop.outage = False
    run.resume()
    assert (result_or_halt(run), shop.paid) == ("done", [1])
    assert run.check(), run.check()


@pytest.mark.parametrize("host", ["workflow", "cell"])
async def test_added_allows_the_fallback(book, shop, host):
    run = start(book, shop.falls_back) if host == "workflow" else None

    def execute():
        return asyncio.to_thread(result_or_halt, run) if run else outcome(book, shop.falls_back)

    assert "run.added('invoice')" in str(await execute())
    await asyncio.to_thread((run or book.get("cell")).added, "invoice")
    assert (await execute(), shop.paid) == ("invoiced", [1, "invoice 1"])


@pytest.mark.rule("no-fallback-after-a-paying-agent")
async def test_the_rules_hold_for_later_cells_in_a_new_book(book, new_book, shop):
    await outcome(book, shop.fail)
    book = await reopened(book, new_book)
    assert await outcome(book, lambda run: shop.ask(run, "Pay 2")) == "done"
    shop.outage = False
    assert (await outcome(book, lambda run: shop.ask(run, "Try again to pay 1")), shop.paid) == ("done", [1, 2])
    assert isinstance(await outcome(book, lambda run: run.step("invoice", shop.invoice, 1)), StepMismatch)


async def test_a_cell_continues_once_the_agent_has_answered(book, shop):
    assert isinstance(await outcome(book, shop.falls_back), StepMismatch)
    shop.outage = False
    assert await outcome(book, shop.ask) == "done"
    assert await outcome(book, lambda run: run.step("invoice", shop.invoice, 1)) == "invoiced"


@pytest.mark.rule("no-fallback-after-a-paying-agent")
def test_another_agent_does_not_replace_one_that_has_paid(book, shop):
    async def program(run):
        await shop.fail(run)
        shop.outage = False
        return await shop.ask(run, name="backup")

    assert (type(result_or_halt(start(book, program))), shop.paid) == (RunHalted, [1])


async def test_a_refusal_shows_the_agent_and_its_input(book):
    await outcome(book, (shop := Shop("Agent")).fail)
    assert '(agent="backup", input="Pay 1")' in str(await outcome(book, lambda run: shop.ask(run, name="backup")))


@pytest.mark.rule("no-fallback-after-a-paying-agent")
def test_the_same_agent_continues_with_other_work_but_does_not_repeat_its_payment(book, shop):
    async def program(run):
        await shop.fail(run)
        shop.outage = False
        return [await shop.ask(run, prompt) for prompt in ("Pay 2", "Try again to pay 1")]

    assert (result_or_halt(start(book, program)), shop.paid) == (["done", "done"], [1, 2])


def test_a_fallback_follows_an_agent_whose_payment_was_declined(book, shop):
    shop.declines = True
    assert (result_or_halt(start(book, shop.falls_back)), shop.paid) == ("invoiced", ["invoice 1"])


def test_a_sibling_task_is_not_affected(book, shop):
    async def program(run):
        failed = asyncio.Event()

        async def first():
            await shop.fail(run)
            failed.set()

        async def second():
            await failed.wait()
            return await run.step("invoice", shop.invoice, 2)

        return await asyncio.gather(first(), second())

    assert result_or_halt(start(book, program)) == [None, "invoiced"]


async def test_a_timeout_after_the_payment_of_a_durable_agent_refuses_the_fallback(book):
    shop = Shop("Durable")

    async def program(run):
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as shop.limit:
                await shop.ask(run)
        await run.step("invoice", shop.invoice, 1)

    assert (type(await outcome(book, program)), shop.paid) == (StepMismatch, [1])


@pytest.mark.rule("no-fallback-after-a-paying-agent")
async def test_a_cell_refuses_the_fallback_of_an_agent_that_has_halted(book):
    shop = Shop("Agent")
    model = ScriptedModel([ToolCall("pay", {"order": 1}), "done"])
    agent = Agent("clerk", model=model, tools=[tool(replay="unsafe")(shop.pay)], max_iterations=1)

    async def program(run):
        with suppress(RunHalted):
            await run.agent("clerk", agent, "Pay 1")
        await run.step("invoice", shop.invoice, 1)

    assert (type(await outcome(book, program)), shop.paid) == (StepMismatch, [1])


async def test_an_agent_that_only_reads_may_follow_and_a_refusal_shows_no_result(book, shop):
    writer = Agent("writer", model=ScriptedModel(["Sorry."]))
    assert "returned" not in str(await outcome(book, shop.falls_back))
    assert await outcome(book, lambda run: run.agent("apologize", writer, "Apologize.")) == "Sorry."


async def test_a_refusal_names_the_agents_failure_as_its_cause(book, shop):
    assert ": its agent stopped after an unsafe call. " in str(await outcome(book, shop.falls_back))


async def test_the_error_of_a_child_run_does_not_advise_a_new_run_id(book):
    async with book.run("cell") as run:
        with pytest.raises(Failure, match="outage") as raised:
            await Shop("Agent").ask(run)
    assert "new run id" not in str(raised.value)
