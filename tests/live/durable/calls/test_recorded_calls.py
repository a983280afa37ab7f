"""A recorded call is not executed again, and no fallback follows if its result cannot be returned."""

from contextlib import suppress

import pydantic
import pytest
from support.bank_programs import (
    Bank,
    charges,
    in_block,
    invoice,
    outcome,
)

from agentbook import (
    Agent,
    AgentbookWarning,
    ScriptedModel,
    ToolCall,
    handler,
    tool,
    workflow,
)
from agentbook.base.errors import (
    ConfigError,
    JournalError,
    RunHalted,
    SagaAborted,
)

pytestmark = [pytest.mark.anyio]


def clerk(name, bank, replay="unsafe"):
    @tool(replay=replay)
    def pay() -> str:
        return bank.charge("order")

    return Agent(name, model=ScriptedModel([ToolCall("pay", {}), "Paid."]), tools=[pay])


@pytest.mark.rule("recorded-work-is-not-repeated")
async def test_a_cell_does_not_fall_back_if_a_recorded_payment_cannot_be_returned(book):
    bank = Bank()

    def pays(id_type):
        receipt = pydantic.create_model("Receipt", __module__=__name__, id=(id_type, ...))
        globals()["Receipt"] = receipt

        async def program(run):
            try:
                await run.step("card", lambda: receipt(id=bank.charge("card")))
            except JournalError:
                await invoice(bank)(run)

        return program

    await in_block(book, pays(str))
    refusal = await outcome(book, pays(int))
    assert bank.charged == ["card"]
    assert isinstance(refusal.__cause__, JournalError)
    await in_block(book, charges(bank, "later", name="later"))
    assert bank.charged == ["card", "later"]


async def test_a_result_of_the_wrong_type_names_its_step(book):
    def charge() -> dict:
        return "paid"

    with pytest.raises(JournalError, match="step 'card'"):
        await in_block(book, lambda run: run.step("card", charge))


@pytest.mark.rule("recorded-work-is-not-repeated")
def test_a_handler_does_not_fall_back_to_a_tool_if_a_payment_cannot_be_matched(book):
    bank = Bank()

    @handler("clerk")
    async def clerk(ctx):
        run = await ctx.workflow()
        try:
            await run.step("card", bank.charge, "card")
            await run.step("card", str, "card")  # another function under the same name
        except ConfigError:
            await (await ctx.journal()).tool(ToolCall("invoice", {}), "unsafe", lambda _: bank.charge("invoice"))
        await ctx.complete(None)

    with suppress(RunHalted):
        book.start(clerk).wait()
    assert bank.charged == ["card"]


@pytest.mark.rule("recorded-work-is-not-repeated")
@pytest.mark.parametrize("host", ["workflow", "cell"])
async def test_replayed_code_calls_an_unsafe_tool_only_in_a_step_or_a_compensation(book, host):
    paid = []

    @tool(replay="unsafe")
    def pay(what: str) -> str:
        paid.append(what)
        return "compensation"

    async def program(run, _=None):
        with suppress(ConfigError):
            pay("directly")
        with suppress(SagaAborted):
            async with run.saga() as saga:
                await saga.do("pay", pay, "step", undo=pay)
                raise ValueError("sold out")

    await (outcome(book, program) if host == "cell" else book.start(workflow()(program)))
    pay("outside of runs")
    assert paid == ["step", "compensation", "outside of runs"]


@pytest.mark.rule("recorded-work-is-not-repeated")
@pytest.mark.filterwarnings("error")
async def test_no_fallback_follows_a_warning_that_a_filter_raises_in_place_of_a_result(book):
    bank = Bank()
    async with book.run("cell") as run:
        await run.step("card", lambda by: bank.charged.append(by), "card")

    async def edited():
        async with book.run("cell") as run:
            try:
                await run.step("card", lambda by: bank.charged.append(by.upper()), "card")
            except AgentbookWarning:
                await run.step("invoice", bank.charge, "invoice")

    with pytest.raises(ConfigError):
        await edited()
    assert bank.charged == ["card"]
