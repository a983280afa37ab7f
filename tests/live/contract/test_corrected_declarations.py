"""An interrupted tool starts again only if both its recorded and its current declaration are safe, on every route."""

import asyncio
from functools import partial

import pydantic_ai
import pytest
from pydantic_ai.models.function import FunctionModel
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import (
    Agent,
    FunctionAgent,
    PydanticAgent,
    ResumeHalt,
    RunHalted,
    ScriptedModel,
    Task,
    ToolCall,
    did_not_happen,
    handler,
    happened,
    journaled_tools,
    tool,
    workflow,
)

pytestmark = pytest.mark.filterwarnings("ignore::agentbook.AgentbookWarning")  # the code changes on purpose


class Carrier:
    """Takes parcels. While it `hangs`, it takes them and never answers."""

    def __init__(self):
        self.parcels = []
        self.hangs = True

    def tool(self, **options):
        async def ship(order: int) -> str:
            """Hand a parcel to the carrier."""
            self.parcels.append(order)
            if self.hangs:
                await asyncio.Event().wait()
            return "shipped"

        return tool(**options)(ship)

    def interrupt(self, book, code, parcels=1):
        """Start a run, and close its book while the carrier has not answered."""
        book.start(code, "Ship.", run_id="r")
        wait_until(lambda: len(self.parcels) == parcels)
        book.close()
        self.hangs = False


def of_agent(ship):
    return Agent("shop", model=ScriptedModel([ToolCall("ship", {"order": 7}), "Done."]), tools=[ship])


def of_handler(ship):
    @handler("shop")
    async def shop(ctx):
        journal = await ctx.journal()
        await journal.tool(ToolCall("ship", {"order": 7}), ship.replay, ship)
        return await ctx.complete("Done.")

    return shop


def of_pydantic_ai(ship):
    async def reply(messages, _):
        if len(messages) == 1:
            return pydantic_ai.ModelResponse([pydantic_ai.ToolCallPart("ship", {"order": 7})])
        return pydantic_ai.ModelResponse([pydantic_ai.TextPart("Done.")])

    return PydanticAgent(pydantic_ai.Agent(FunctionModel(reply), name="shop", tools=[ship]))


def in_workflow(call):
    @workflow("shop")
    async def shop(run, _):
        await call(run)
        return "Done."

    return shop


def as_step(ship):
    return in_workflow(lambda run: run.step("ship", ship, 7))


def as_task(ship):
    return in_workflow(lambda run: run.parallel(Task("ship", partial(ship, order=7))))


def as_saga_step(ship):
    async def call(run):
        async with run.saga() as saga:
            await saga.do("ship", ship, 7)

    return in_workflow(call)


def in_loop(ship):
    (wrapped,) = journaled_tools([ship])

    async def shop(_):
        await wrapped(order=7)
        return "Done."

    return FunctionAgent(shop)


ROUTES = [of_agent, of_handler, of_pydantic_ai, as_step, as_task, as_saga_step, in_loop]
every_route = pytest.mark.parametrize("route", ROUTES, ids=lambda route: route.__name__)


def outcome_of(run):
    """Return a run's answer, or the halt of its unknown call."""
    try:
        return run.wait(DEADLINE)
    except RunHalted as halted:
        return halted.halt


@pytest.mark.rule("both-declarations-must-be-safe")
@every_route
def test_a_tool_that_is_corrected_to_unsafe_does_not_start_again(new_book, route):
    carrier = Carrier()
    carrier.interrupt(new_book(), route(carrier.tool(replay="safe")))
    run = new_book().start(route(carrier.tool(replay="unsafe", on_unknown="halt")), "Ship.", run_id="r")
    halt = outcome_of(run)
    assert carrier.parcels == [7]
    run.resolve(halt.subject, value="shipped")
    assert (run.wait(), carrier.parcels) == ("Done.", [7])


@every_route
def test_a_tool_that_stays_safe_starts_again(new_book, route):
    carrier = Carrier()
    code = route(carrier.tool(replay="safe"))
    carrier.interrupt(new_book(), code)
    run = new_book().start(code, "Ship.", run_id="r")
    assert (run.wait(), carrier.parcels) == ("Done.", [7, 7])
    assert run.calls().find("ship").origin == "ran again"


@pytest.mark.parametrize("route", [as_step, of_pydantic_ai], ids=lambda route: route.__name__)
@pytest.mark.parametrize(("verdict", "parcels"), [(happened("shipped"), [7]), (did_not_happen, [7, 7])])
def test_the_reconciler_of_a_corrected_tool_decides(new_book, route, verdict, parcels):
    carrier = Carrier()
    asked = []

    def look_up(arguments, key):
        asked.append(arguments)
        return verdict

    carrier.interrupt(new_book(), route(carrier.tool(read_only=True)))
    corrected = carrier.tool(once="ship:{order}", reconcile=look_up)
    run = new_book().start(route(corrected), "Ship.", run_id="r")
    assert (run.wait(), carrier.parcels, asked) == ("Done.", parcels, [{"order": 7}])


def test_only_the_interrupted_one_of_several_steps_with_one_name_is_unknown(new_book):
    def shipping(ship, orders):
        async def call(run):
            for order in orders:
                await run.step("ship", ship, order)

        return in_workflow(call)

    carrier = Carrier()
    carrier.interrupt(new_book(), shipping(carrier.tool(replay="safe"), [7, 8]))
    run = new_book().start(shipping(carrier.tool(replay="unsafe"), [8, 7]), "Ship.", run_id="r")
    halt = outcome_of(run)
    assert carrier.parcels == [7, 8]
    assert (halt.name, "while it was declared safe" in halt.cause) == ("ship", True)


@pytest.mark.anyio
async def test_a_cell_does_not_start_a_corrected_tool_again(new_book):
    carrier = Carrier()

    async def cell(book, replay):
        async with book.run("r") as run:
            await run.step("ship", carrier.tool(replay=replay), 7)

    first = new_book()
    running = asyncio.create_task(cell(first, "safe"))
    await asyncio.to_thread(wait_until, lambda: carrier.parcels)
    running.cancel()
    await asyncio.wait([running])
    await asyncio.to_thread(first.close)
    carrier.hangs = False
    with pytest.raises(ResumeHalt, match="while it was declared safe"):
        await cell(new_book(), "unsafe")
    assert carrier.parcels == [7]


@pytest.mark.rule("changed-code-halts")
def test_a_step_that_is_renamed_and_declared_safe_does_not_run_again(new_book):
    done = []

    def ship(order):
        done.append("ship")

    def log(order):
        done.append("log")

    async def old(run):
        await run.step("ship", ship, 7)
        await run.ask("arrived", "Has it arrived?", bool)

    async def new(run):
        await run.step("log", log, 7, replay="safe")
        await run.step("send", ship, 7, replay="safe")
        await run.ask("arrived", "Has it arrived?", bool)

    book = new_book()
    book.start(in_workflow(old), "Ship.", run_id="r").pending(DEADLINE)
    book.close()
    run = new_book().start(in_workflow(new), "Ship.", run_id="r")
    run.answer("arrived", True)
    with pytest.raises(RunHalted, match="'ship' is recorded, and this code asks for 'send'"):
        run.wait()
    assert done == ["ship", "log"]
    run.override("renamed", "ship", "send")
    assert (run.wait(), done) == ("Done.", ["ship", "log"])
