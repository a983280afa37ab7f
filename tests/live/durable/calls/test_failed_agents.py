"""An agent that fails after it has paid: its error is an ordinary exception, and a key guards the fallback."""

from contextlib import suppress

import pydantic_ai
import pytest
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from support.bank_programs import outcome, result_or_halt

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

    def __init__(self, kind, once=None):
        self.kind = kind
        self.once = once
        self.paid = []
        self.outage = True
        self.declines = False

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

        if self.kind == "Pydantic AI child":
            durable = Durable(on_unknown="refuse")
            agent = pydantic_ai.Agent(FunctionModel(reply), name=name, tools=[pay], capabilities=[durable])
        else:
            tools = [tool(replay="unsafe", on_unknown="refuse", once=self.once)(pay)]
            agent = Agent(name, model=model_calling(ToolCall("pay", {"order": order})), tools=tools)
        if self.kind == "sub-agent":
            agent = Agent("junior", model=ScriptedModel([ToolCall("pay", {"order": order}), "done"]), tools=tools)
            tools = [sub_agent("delegate", "Pays.", agent)]
            agent = Agent(name, model=model_calling(ToolCall("delegate", {"input": prompt})), tools=tools)
        return await run.agent(f"{name}: {prompt}", agent, prompt)

    async def falls_back(self, run):
        try:
            return await self.ask(run)
        except Failure:
            return await run.step("invoice", self.invoice, 1, once=self.once and self.once.format(order=1))


@pytest.fixture(params=["Agent", "sub-agent", "Pydantic AI child"])
def shop(request):
    return Shop(request.param)


def start(book, program):
    @workflow()
    async def order(run, _):
        return await program(run)

    return book.start(order)


@pytest.mark.rule("errors-are-ordinary-exceptions")
def test_a_workflow_catches_the_error_of_an_agent_that_has_paid(book, shop):
    assert (result_or_halt(start(book, shop.falls_back)), shop.paid) == ("invoiced", [1, "invoice 1"])


@pytest.mark.rule("a-fallback-pins-the-error")
@pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")
async def test_a_rerun_of_a_cell_takes_the_same_fallback_after_the_outage(book, shop):
    assert await outcome(book, shop.falls_back) == "invoiced"
    shop.outage = False
    assert (await outcome(book, shop.falls_back), shop.paid) == ("invoiced", [1, "invoice 1"])


@pytest.mark.rule("one-effect-per-key")
@pytest.mark.parametrize("kind", ["Agent", "sub-agent"])
def test_a_fallback_with_the_key_of_the_agents_payment_gets_its_result(book, kind):
    shop = Shop(kind, once="pay:{order}")
    assert (result_or_halt(start(book, shop.falls_back)), shop.paid) == ("paid", [1])


def test_a_fallback_follows_an_agent_whose_payment_was_declined(book, shop):
    shop.declines = True
    assert (result_or_halt(start(book, shop.falls_back)), shop.paid) == ("invoiced", ["invoice 1"])


@pytest.mark.rule("no-fallback-after-an-abandoned-call")
async def test_a_cell_refuses_the_fallback_of_an_agent_that_has_halted(book):
    shop = Shop("Agent")
    model = ScriptedModel([ToolCall("pay", {"order": 1}), "done"])
    agent = Agent("clerk", model=model, tools=[tool(replay="unsafe")(shop.pay)], max_iterations=1)

    async def program(run):
        with suppress(RunHalted):
            await run.agent("clerk", agent, "Pay 1")
        await run.step("invoice", shop.invoice, 1)

    assert (type(await outcome(book, program)), shop.paid) == (StepMismatch, [1])


async def test_the_error_of_a_child_run_does_not_advise_a_new_run_id(book):
    async with book.run("cell") as run:
        with pytest.raises(Failure, match="outage") as raised:
            await Shop("Agent").ask(run)
    assert "new run id" not in str(raised.value)
