"""A payment inside other work: an error that leaves that work does not mean that nothing was paid."""

import asyncio
from contextlib import suppress

import pytest
from deadlines import DEADLINE
from live.adapters.test_pydantic_ai_durable import Shop
from live.durable.test_plain_python import asked, result_or_halt
from live.durable.test_replay_guards import outcome, reopened
from pydantic_ai.capabilities import ProcessHistory
from pydantic_ai.messages import ModelRequest, UserPromptPart
from pydantic_evals import Case, Dataset

from agentbook import (
    Agent,
    ConfigError,
    Durable,
    ResumeHalt,
    RunHalted,
    ScriptedModel,
    ToolCall,
    ToolError,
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
        elif self.way == "map":
            await self.book.amap(in_child, [1], name="cards", progress=False)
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

    async def falls_back(self, run):
        try:
            await self.by_card()
        except ValueError:
            await self.by_invoice(run)


@pytest.mark.rule("no-second-payment")
@pytest.mark.parametrize("way", [*OTHER_RUNS, "synchronous"])
async def test_a_cell_refuses_the_fallback_of_another_run_that_has_paid(book, new_book, way):
    shop = Checkout(book, way)
    await outcome(book, shop.falls_back)
    assert shop.paid == [5]
    shop.book = await reopened(book, new_book)
    await outcome(shop.book, shop.by_invoice)
    assert shop.paid == [5]
    shop.fails = None
    await outcome(shop.book, shop.falls_back)
    await outcome(shop.book, shop.by_invoice)
    assert shop.paid == [5, "invoice"], "the cell has received the result, so this is no fallback"


@pytest.mark.rule("no-second-payment")
@pytest.mark.parametrize("way", OTHER_RUNS)
@pytest.mark.parametrize(("fails", "paid"), [("before", ["invoice"]), ("after", [5])])
def test_a_replayed_error_of_another_run_allows_a_fallback_only_if_nothing_was_paid(new_book, way, fails, paid):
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
    assert (isinstance(result_or_halt(run), RunHalted), shop.paid) == (fails == "after", paid)


@pytest.mark.rule("no-second-payment")
@pytest.mark.parametrize("way", [*OTHER_RUNS, "Durable()", "start", "map"])
async def test_a_step_that_raises_after_a_nested_payment_has_an_unknown_outcome(book, way):
    shop = Checkout(book, way, fails=None)

    async def pay_and_file():
        await shop.by_card()
        raise ValueError("no receipt")

    with suppress(ResumeHalt):
        async with book.run("cell") as run:
            with suppress(ValueError):
                await run.step("pay", pay_and_file)
            await shop.by_invoice(run)
    assert shop.paid == [5]


def test_a_tool_that_raises_after_a_nested_payment_is_not_repeated(book):
    shop = Checkout(book, "Durable()", fails=None)

    @tool(replay="unsafe", on_unknown="refuse")
    async def delegate() -> None:
        await shop.by_card()
        raise ValueError("no receipt")

    model = ScriptedModel([ToolCall("delegate", {}), ToolCall("delegate", {}), "done"])
    book.start(Agent("clerk", model=model, tools=[delegate]), "Pay.").wait()
    assert shop.paid == [5]


@pytest.mark.rule("no-second-payment")
@pytest.mark.parametrize(("name", "paid"), [({}, [5]), ({"name": "clerk"}, [5, "invoice"])])
async def test_only_a_name_shows_that_a_block_is_the_agent_that_has_failed(book, name, paid):
    shop = Checkout(book, "journaled")

    async def program(_):
        for pay in journaled_tools([shop.card, shop.invoice]):
            with suppress(ValueError):
                async with journaled(**name):
                    await asyncio.to_thread(pay)
                    shop.reach("after")

    await outcome(book, program)
    assert shop.paid == paid


@pytest.mark.rule("no-second-payment")
@pytest.mark.parametrize(("drops", "paid"), [(True, [5]), (False, [5, 5])])
async def test_a_call_whose_result_a_history_processor_has_dropped_needs_an_approval(book, drops, paid):
    def shorten(messages):
        is_dropped = drops and len(messages) == 3
        return [*messages[:-1], ModelRequest([UserPromptPart("Continue.")])] if is_dropped else messages

    shop = Shop("pay", "pay", capabilities=[ProcessHistory(shorten)])
    await shop.run(durable=Durable("order", on_unknown="refuse"))
    assert shop.paid == paid


@pytest.mark.rule("no-second-payment")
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
        async with book.run("cell"), journaled():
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
    [("Durable()", "another event loop"), ("Durable", "ValueError: outage"), ("start", "without an id")],
)
def test_a_workflows_thread_neither_hangs_nor_pays_unrecorded(book, way, cause):
    shop = Checkout(book, way, fails=None if way == "start" else "before")

    @workflow()
    async def order(run, _):
        await (shop.by_card() if way == "start" else asyncio.to_thread(asyncio.run, shop.by_card()))

    assert cause in str(result_or_halt(book.start(order)))


async def test_the_halt_of_a_step_says_how_to_resume_the_run_inside_it(book):
    shop = Checkout(book, "Durable")
    async with book.run("cell") as run:
        with pytest.raises(ResumeHalt, match=r"ValueError: outage.*did_not_happen=True resumes") as halt:
            await run.step("pay", shop.by_card)
        run.resolve(halt.value.subject, did_not_happen=True)
        shop.fails = None
        await run.step("pay", shop.by_card)
    assert shop.paid == [5]


def test_a_synchronous_tool_is_refused_where_it_would_deadlock_the_book(book):
    @workflow()
    async def order(run, _):
        async with journaled("card"):
            journaled_tools([Checkout(book, "").card])[0]()

    assert "Cannot block" in str(result_or_halt(book.start(order)))


class LostResponse(Checkout):
    """Pays in another run, which returns normally. If `is_lost`, the payment has timed out."""

    def __init__(self, book, way, is_lost):
        super().__init__(book, way, fails=None)
        self.is_lost = is_lost

    async def paying(self):
        if self.is_lost:
            raise TimeoutError

    def card(self) -> None:
        asyncio.run(self.pay(5))

    async def by_card(self):
        model = ScriptedModel([ToolCall("card", {}), "That has failed."])
        clerk = Agent("clerk", model=model, tools=[tool(replay="unsafe")(self.card)])
        (card,) = journaled_tools([self.card])

        @workflow()
        async def delegates(run, prompt):
            return await run.agent("clerk", clerk, prompt)

        if self.way == "Durable":
            await super().by_card()
        elif self.way == "map":
            self.book.map(clerk, ["Pay."], name="cards", progress=False)
        elif self.way == "amap":
            await self.book.amap(clerk, ["Pay."], name="cards", progress=False)
        elif self.way == "evaluate":
            dataset = Dataset(name="cards", cases=[Case(inputs="Pay.")])
            await self.book.evaluate("cards", dataset, clerk, live=["card"], progress=False)
        elif self.way == "block":
            async with self.book.run("card") as other:
                with suppress(ResumeHalt):
                    await other.step("card", self.card)
        elif self.way == "journaled":
            async with journaled("card"):
                with suppress(ToolError):
                    await asyncio.to_thread(card)
        elif self.way == "synchronous":
            with journaled("card"), suppress(ToolError):
                await asyncio.to_thread(card)
        else:
            other = await self.book.astart(delegates if self.way == "sub-agent" else clerk, "Pay.", run_id="card")
            await (asyncio.to_thread(other.wait, DEADLINE) if self.way == "wait" else other)
            assert self.way != "status" or other.status == "completed"


@pytest.mark.rule("no-second-payment")
@pytest.mark.parametrize(
    "way", [*OTHER_RUNS, "synchronous", "await", "wait", "status", "sub-agent", "map", "amap", "evaluate"]
)
@pytest.mark.parametrize(("is_lost", "paid"), [(True, [5]), (False, [5, "invoice"])])
async def test_no_fallback_follows_the_result_of_a_run_with_an_unknown_outcome(book, way, is_lost, paid):
    shop = LostResponse(book, way, is_lost)

    async def program(run):
        await shop.by_card()
        await shop.by_invoice(run)

    await outcome(book, program)
    assert shop.paid == paid


@pytest.mark.parametrize("way", ["Durable", "await"])
def test_a_workflow_continues_after_a_run_with_an_unknown_outcome_only_with_an_override(book, way):
    shop = LostResponse(book, way, is_lost=True)

    @workflow()
    async def order(run, _):
        await shop.by_card()
        await shop.by_invoice(run)

    run = book.start(order)
    assert "unknown outcome" in str(result_or_halt(run))
    run.resume()
    assert (type(result_or_halt(run)), shop.paid) == (RunHalted, [5])
    run.added("invoice")
    assert (run.wait(), shop.paid) == (None, [5, "invoice"])


@pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")
def test_another_librarys_agent_refuses_to_continue_the_run_of_an_agent(book, new_book):
    run = book.start(Agent("shop", model=ScriptedModel(["Hello."])), "Hi.", run_id="r", conversation=True)
    run.wait()
    book.close()
    run = new_book().start((shop := Shop("pay")).agent, "Hi.", run_id="r", conversation=True)
    run.follow_up("Pay.")
    assert "another kind of agent" in str(result_or_halt(run))
    assert shop.paid == []
