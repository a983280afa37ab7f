"""One program means the same in a workflow, a tool, a sub-agent's tool and a cell, and again in a replay."""

import asyncio
import functools
import time
from dataclasses import dataclass, field
from datetime import timedelta

import pytest
from support.bank_programs import result_or_halt
from support.code_timeouts import LIMIT, calling_executions, expire_timeouts, outlast_timeout
from support.deadlines import DEADLINE, NEVER
from support.processes import wait_until

from agentbook import Agent, ScriptedModel, Task, ToolCall, handler, sub_agent, tool, workflow
from agentbook.base.errors import AgentbookError

pytestmark = [pytest.mark.anyio]

NAMES = ["ada", "ben", "cleo"]
PLACES = ("workflow", "cell", "tool", "sub-agent")
PROGRAMS = []


def pays(*whom, places=PLACES):
    def declare(program):
        PROGRAMS.append(pytest.param(program, list(whom), places, id=program.__name__))
        return program

    return declare


@dataclass
class Bank:
    """A serializable object that outlives an execution, and that its own method changes."""

    paid: list = field(default_factory=list)
    payments: int = 0

    def pay(self, whom):
        self.paid.append(whom)
        self.payments += 1
        return whom


class Row:
    """An object that cannot be serialized."""

    def __init__(self, name):
        self.name = name


class Declined(Exception):
    __slots__ = ("by",)

    def __init__(self, *, by):
        self.by = by


@pays(*NAMES)
async def dictionaries_in_a_closure(run, pay):
    events = [{"name": name} for name in NAMES]
    return [await run.step("pay", lambda event=event: pay(event["name"])) for event in events]


@pays(*NAMES)
async def unserializable_objects_with_an_id(run, pay):
    return await asyncio.gather(*(run.step("pay", lambda row, _: pay(row.name), Row(name), name) for name in NAMES))


@pays(*NAMES)
async def partials_with_a_connection_at_once(run, pay):
    by = functools.partial(lambda _, name: pay(name), Row("connection"))
    return await asyncio.gather(*(run.step("pay", functools.partial(by, name)) for name in NAMES))


@pays(*NAMES)
async def a_step_that_counts_and_a_method_that_does(run, pay):
    count = 0

    def counted(name):
        nonlocal count
        count += 1
        return pay(name)

    return [await run.step(f"pay {name}", pay if name == "cleo" else counted, name) for name in NAMES]


@pays("ben")
async def an_error_with_slots(run, pay):
    def declines():
        raise Declined(by="ben")

    try:
        return await run.step("try", declines)
    except Declined as error:
        return await run.step("pay", pay, error.by)


async def or_late(run, pay, seconds, work):
    try:
        async with asyncio.timeout(seconds):
            return await work
    except TimeoutError:
        return await run.step("late", pay, "late")


@pays("ada", "ben", "late")
async def a_time_out_that_came_in_a_plain_sleep(run, pay):
    got = []

    async def slowly():
        for name, rest in zip(NAMES, (0.01, NEVER, 0), strict=True):
            got.append(await run.step("pay", pay, name))
            if rest == NEVER:
                expire_timeouts(calling_executions())
            await asyncio.sleep(rest)

    return [await or_late(run, pay, LIMIT, slowly()), got]


@pays("ada")
async def a_time_out_that_never_came(run, pay):
    async def in_time():
        await asyncio.to_thread(time.sleep, 0.1)
        return await run.step("pay", pay, "ada")

    return await or_late(run, pay, LIMIT, in_time())


@pays("late")
async def a_safe_step_that_took_too_long(run, pay):
    return await or_late(run, pay, LIMIT, run.step("look", outlast_timeout, replay="safe"))


@pays("late")
async def a_sleep_that_took_too_long(run, pay):
    return await or_late(run, pay, 0.1, run.sleep("a while", NEVER))


def past_the_timeout(pay, payments=1):
    """Return a function like `pay`. The timeout fires once that many `payments` are in flight."""
    together = asyncio.Barrier(payments)

    async def pay_late(whom):
        if await together.wait() == 0:
            await outlast_timeout()
        await together.wait()
        return pay(whom)

    return pay_late


@pays("ada", "late")
async def a_time_out_during_one_of_several_payments(run, pay):
    async def each():
        return [await run.step("pay", past_the_timeout(pay), name) for name in NAMES]

    return await or_late(run, pay, LIMIT, each())


@pays("ada", "ben", places=PLACES[:2])
async def a_time_out_during_payments_side_by_side(run, pay):
    slowly = past_the_timeout(pay, payments=2)
    return await or_late(run, pay, LIMIT, run.parallel(Task("ada", slowly, "ada"), Task("ben", slowly, "ben")))


@pays("ada", places=PLACES[:2])
async def a_time_out_during_a_payment_of_a_saga(run, pay):
    async with run.saga() as saga:
        return await or_late(run, pay, LIMIT, saga.do("pay", past_the_timeout(pay), "ada"))


@pytest.mark.rule("steps-are-identified-by-name-and-arguments", "timeouts-are-replayed")
@pytest.mark.parametrize(("program", "whom", "places"), PROGRAMS)
@pytest.mark.usefixtures("repeated_timeouts")
async def test_every_host_pays_the_same_people_once_and_replays_the_same_results(new_book, program, whom, places):
    book = new_book(replay_waits=True)

    async def at(place):
        bank, seen = Bank(), []

        async def code(run, _=None):
            seen.append(await program(run, bank.pay))
            await run.sleep("until the replay", 0.3)

        try:
            await run_at(book, place, code)
        except AgentbookError as error:
            return str(error)
        return sorted(bank.paid), [each for each in seen if each != seen[0]]

    assert await asyncio.gather(*map(at, places)) == [(whom, [])] * len(places)


@pytest.mark.rule("timeouts-are-replayed")
@pytest.mark.parametrize("place", ["workflow", "tool", "sub-agent"])
@pytest.mark.parametrize(
    ("program", "whom"), [(a_time_out_that_never_came, "ada"), (a_sleep_that_took_too_long, "late")]
)
def test_a_replay_takes_the_same_path_although_every_timer_is_overdue(new_book, clock, place, program, whom):
    book, bank, seen = new_book(clock=clock, replay_waits=True), Bank(), []

    async def code(run, _=None):
        seen.append(await program(run, bank.pay))
        await run.sleep("until the replay", timedelta(days=1))

    def sleeps_until_the_replay():
        clock.advance(timedelta(seconds=0.05))
        return seen and run.status == "waiting"

    run = book.start(workflow(place)(code) if place == "workflow" else agent_of(place, code), "go")
    wait_until(sleeps_until_the_replay)
    clock.advance(timedelta(days=2))
    result_or_halt(run)
    assert (bank.paid, seen) == ([whom], [whom, whom])


@pytest.mark.rule("timeouts-are-replayed")
@pytest.mark.usefixtures("repeated_timeouts")
async def test_a_cell_times_out_again_although_its_sleep_is_overdue(new_book, clock):
    book, bank = new_book(clock=clock), Bank()
    async with book.run("cell") as run:
        sleeping = asyncio.create_task(or_late(run, bank.pay, LIMIT, run.sleep("a while", NEVER)))
        await asyncio.to_thread(wait_until, lambda: run.handle.journal()[-1].kind == "timer")
        await run.step("expire", outlast_timeout, replay="safe")
        assert await sleeping == "late"
    clock.advance(timedelta(days=1))
    async with book.run("cell") as run:
        sleeping = asyncio.create_task(or_late(run, bank.pay, LIMIT, run.sleep("a while", NEVER)))
        assert await sleeping == "late"
    assert bank.paid == ["late"]


async def run_at(book, place, code):
    if place == "cell":
        for _ in range(2):
            async with book.run(place) as run:
                await code(run)
    else:
        await (await book.astart(workflow(place)(code) if place == "workflow" else agent_of(place, code), "go"))


def agent_of(place, code):
    @tool(replay="safe")
    async def work(*, call: ToolCall) -> None:
        await code(call)

    agent = Agent(place, model=ScriptedModel([ToolCall("work"), "done"]), tools=[work])
    asks = ScriptedModel([ToolCall("below", {"input": "go"}), "done"])
    return agent if place == "tool" else Agent("above", model=asks, tools=[sub_agent("below", "Works.", agent)])


@pytest.mark.rule("waiting-code-stays-suspended")
@pytest.mark.parametrize("end", ["answered", "cancelled"])
def test_a_sub_agents_tool_is_suspended_while_it_waits_and_cleans_up_once(book, end):
    seat = []

    async def holds(call):
        seat.append("held")
        try:
            await call.sleep("a moment", 0.1)
            await call.ask("Take it?", bool)
        finally:
            seat.append("released")

    run = book.start(agent_of("sub-agent", holds), "go")
    wait_until(run.pending)
    assert seat == ["held"]
    if end == "answered":
        run.answer(run.pending(DEADLINE)[0].subject, True)
        assert run.wait() == "done"
    else:
        run.cancel()
    wait_until(lambda: "released" in seat)
    assert seat == ["held", "released"]


@pytest.mark.rule("timeouts-are-replayed")
def test_a_tools_timers_count_from_when_it_sets_them(book):
    async def model(request):
        await asyncio.sleep(0 if request.replies else 0.3)
        return str(request.messages[-1].output) if request.replies else ToolCall("naps")

    @tool(replay="safe")
    async def naps(*, call: ToolCall) -> float:
        began = time.monotonic()
        await asyncio.sleep(0.15)
        await asyncio.sleep(0.15)
        return time.monotonic() - began

    assert float(book.start(Agent("slow", model=model, tools=[naps]), "go").wait()) > 0.29


@pytest.mark.rule("timeouts-are-replayed")
def test_a_timeout_of_one_handler_turn_does_not_fire_in_the_next(book):
    @handler("twice")
    async def twice(ctx):
        run = await ctx.workflow()
        try:
            async with asyncio.timeout(NEVER if ctx.iteration else 0.1):
                said = await run.step(
                    f"look {ctx.iteration}", asyncio.sleep, 0.2 if ctx.iteration else NEVER, "seen", replay="safe"
                )
        except TimeoutError:
            said = "late"
        await (ctx.complete(said) if ctx.iteration else ctx.continue_())

    assert book.start(twice).wait() == "seen"


@pytest.mark.parametrize("replay_waits", [False, True])
@pytest.mark.parametrize("place", ["workflow", "sub-agent"])
@pytest.mark.parametrize(("limit", "paid"), [(600, ["late"]), (5400, [])])
def test_the_earlier_of_a_timeout_and_its_sleep_wins_if_both_are_overdue(
    new_book, clock, replay_waits, place, limit, paid
):
    book, bank = new_book(clock=clock, replay_waits=replay_waits), Bank()

    async def code(run, _=None):
        await or_late(run, bank.pay, limit, run.sleep("an hour", 3600))

    run = book.start(workflow(place)(code) if place == "workflow" else agent_of(place, code), "go")
    wait_until(lambda: run.status == "waiting")
    clock.advance(timedelta(hours=2))
    run.wait()
    assert bank.paid == paid
