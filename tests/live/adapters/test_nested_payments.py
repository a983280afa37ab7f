"""A payment inside other work, such as another run, a step or a thread."""

import asyncio
from contextlib import suppress

import pytest
from support.bank_programs import asked, result_or_halt
from support.deadlines import DEADLINE
from support.delegation import delegating
from support.pydantic_ai_agents import Shop

from agentbook import (
    Agent,
    ConfigError,
    Durable,
    ScriptedModel,
    UsageError,
    journaled,
    journaled_tools,
    tool,
    workflow,
)

pytestmark = [pytest.mark.anyio, pytest.mark.filterwarnings("ignore:.*model request was recorded")]

OTHER_RUNS = ["Durable", "journaled", "block"]


class Checkout(Shop):
    """Pays 5 cents in one of several ways, and raises ValueError at the point `fails`: "before" or "after" that."""

    def __init__(self, book, way, fails="after"):
        super().__init__("pay")
        self.book, self.way, self.fails = book, way, fails

    def reach(self, point):
        if self.fails == point:
            raise ValueError("outage")

    async def reply(self, messages, info):
        self.reach("before" if len(messages) == 1 else "after")
        return await super().reply(messages, info)

    def card(self) -> None:
        self.reach("before")
        self.paid.append(5)

    async def by_card(self):
        @workflow()
        async def in_child(run, _):
            await run.step("card", self.card)

        (card,) = journaled_tools([self.card])
        if self.way.startswith("Durable"):
            await self.run(durable=Durable() if self.way == "Durable()" else Durable("card"))
        elif self.way == "start":
            await asyncio.get_running_loop().run_in_executor(None, lambda: self.book.start(in_child).wait(DEADLINE))
        elif self.way == "block":
            async with self.book.run("card") as other:
                await other.step("card", self.card)
                self.reach("after")
        elif self.way == "journaled":
            async with journaled("card"):
                await asyncio.to_thread(card)
                self.reach("after")
        else:
            with journaled("card"):
                card()
                self.reach("after")

    def invoice(self) -> None:
        self.paid.append("invoice")

    async def by_invoice(self, run):
        await run.step("invoice", self.invoice)


@pytest.mark.sampled
@pytest.mark.rule("errors-are-ordinary-exceptions")
@pytest.mark.parametrize("way", OTHER_RUNS)
@pytest.mark.parametrize(("fails", "paid"), [("before", ["invoice"]), ("after", [5, "invoice"])])
def test_the_error_of_another_run_is_replayed(new_book, way, fails, paid):
    shop = Checkout(new_book(replay_waits=True), way, fails)

    @workflow()
    async def order(run, _):
        with suppress(ValueError):
            await shop.by_card()
        await run.ask("invoice?", "Send an invoice?")
        await shop.by_invoice(run)

    run = shop.book.start(order)
    asked(run)
    shop.fails = None
    run.answer("invoice?", True)
    assert (result_or_halt(run), shop.paid) == (None, paid)


@pytest.mark.rule("recorded-work-is-not-repeated")
@pytest.mark.parametrize("kind", ["tool", "wrapped"])
@pytest.mark.parametrize("in_thread", [False, True])
async def test_a_cell_calls_an_unsafe_tool_only_where_the_call_is_recorded(book, kind, in_thread):
    shop = Checkout(book, "", fails=None)
    card = tool(replay="unsafe")(shop.card) if kind == "tool" else journaled_tools([shop.card])[0]
    async with book.run("cell") as run:
        with suppress(ConfigError):
            await asyncio.to_thread(card) if in_thread else card()
        assert shop.paid == []
        await run.step("card", card)
    assert shop.paid == [5]


async def test_a_wrapped_tool_in_a_cell_may_call_an_unsafe_tool(book):
    shop = Checkout(book, "", fails=None)
    card = tool(replay="unsafe")(shop.card)

    async def pay() -> None:
        card()

    with suppress(ConfigError):
        async with book.run("cell"), journaled("card"):
            await journaled_tools([pay])[0]()
    assert shop.paid == [5]


async def test_a_synchronous_block_is_refused_where_it_would_deadlock_the_book(book):
    async with book.run("cell") as run:
        with pytest.raises(UsageError, match="async with"):
            await run.step("pay", Checkout(book, "synchronous").by_card)


@pytest.mark.rule("approvals-come-first")
async def test_a_step_does_not_bypass_the_approval_of_a_tool(book):
    shop = Checkout(book, "", fails=None)
    with suppress(ConfigError):
        async with book.run("cell") as run:
            await run.step("card", tool(replay="unsafe", approve=True)(shop.card))
    assert shop.paid == []


@pytest.mark.parametrize(
    ("way", "cause"),
    [("Durable", "ValueError: outage"), ("start", "without an id")],
)
def test_a_workflows_thread_neither_hangs_nor_pays_unrecorded(book, way, cause):
    shop = Checkout(book, way, fails=None if way == "start" else "before")

    @workflow()
    async def order(run, _):
        await (shop.by_card() if way == "start" else asyncio.to_thread(asyncio.run, shop.by_card()))

    assert cause in str(result_or_halt(book.start(order)))


def test_an_agent_in_a_tools_thread_neither_hangs_nor_pays_unrecorded(book):
    shop = Checkout(book, "Durable()", fails=None)
    run = book.start(delegating(lambda: asyncio.to_thread(asyncio.run, shop.by_card())), "go")
    run.wait(DEADLINE)
    assert "another event loop" in run.calls().find("delegate").error.message
    assert shop.paid == []


def test_a_synchronous_tool_is_refused_where_it_would_deadlock_the_book(book):
    @workflow()
    async def order(run, _):
        async with journaled("card"):
            journaled_tools([Checkout(book, "").card])[0]()

    assert "Cannot block" in str(result_or_halt(book.start(order)))


@pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")
def test_another_librarys_agent_refuses_to_continue_the_run_of_an_agent(book, new_book):
    run = book.start(Agent("shop", model=ScriptedModel(["Hello."])), "Hi.", run_id="r", conversation=True)
    run.wait()
    book.close()
    run = new_book().start((shop := Shop("pay")).agent, "Hi.", run_id="r", conversation=True)
    run.follow_up("Pay.")
    assert "another kind of agent" in str(result_or_halt(run))
    assert shop.paid == []
