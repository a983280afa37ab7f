"""internals/calls.md, Sagas: every unsafe call started inside a saga is compensated or listed as uncompensated."""

import asyncio
from contextlib import suppress

import pytest
from support.bank_programs import Bank, outcome
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import Agent, AgentbookWarning, ScriptedModel, Task, ToolCall, handler, sub_agent, tool, workflow
from agentbook.base.errors import (
    ConfigError,
    ResumeHalt,
    RunCancelledError,
    RunHalted,
    SagaAborted,
    StepMismatch,
    UsageError,
)
from agentbook.durable.calls.positional.turn_journal import TurnJournal

FLIGHT, MAIL, SEAT = ToolCall("flight", {}), ToolCall("mail", {}), ToolCall("seat", {})


class World:
    """What is booked."""

    def __init__(self):
        self.held, self.undone = [], []

    def book(self, what):
        self.held.append(what)
        return what

    def undo(self, what):
        self.undone.append(what)

    def clerk(self, *script):
        @tool(replay="unsafe", compensate=lambda result: self.undo(result))
        def flight() -> str:
            """Book."""
            return self.book("flight")

        @tool(replay="unsafe")
        def mail() -> str:
            """Send."""
            return self.book("mail")

        @tool(replay="unsafe", compensate=lambda result: self.undo(result))
        def lost() -> str:
            """Time out."""
            raise TimeoutError

        @tool(replay="safe")
        async def seat(*, call: ToolCall) -> str:
            """Ask."""
            self.book("asked")
            return await call.ask("Which seat?", str)

        return Agent("clerk", model=ScriptedModel([*script, "Done."]), tools=[flight, mail, lost, seat])


@pytest.fixture
def world():
    return World()


def declined():
    raise ValueError("declined")


def aborted(run):
    with pytest.raises(SagaAborted) as raised:
        run.wait(DEADLINE)
    return raised.value


async def book_everything(run, world):
    await run.step("before", world.book, "before")
    async with run.saga() as saga:
        await saga.do("hotel", world.book, "hotel", undo=world.undo)
        await run.step("step", world.book, "step")
        await run.step("read", world.book, "read", replay="safe")
        await run.parallel(Task("parallel", world.book, "parallel"))
        await asyncio.create_task(run.step("task", world.book, "task"))
        async with run.saga("inner") as inner:
            await inner.do("nested", world.book, "nested", undo=world.undo)
        await run.agent("clerk", world.clerk(FLIGHT, MAIL), "go")
        await saga.do("card", declined)


def assert_accounted(error, world):
    assert world.undone == ["flight", "hotel"]
    assert list(error.compensated) == ["flight", "hotel"]
    assert list(error.uncompensated) == ["nested", "task", "parallel", "step", "mail"]


@pytest.mark.rule("sagas-account-for-every-call")
def test_a_workflows_saga_accounts_for_every_unsafe_call_inside_it(book, world):
    @workflow()
    async def trip(run, _):
        await book_everything(run, world)

    assert_accounted(aborted(book.start(trip, None, run_id="r")), world)


@pytest.mark.rule("sagas-account-for-every-call")
@pytest.mark.anyio
async def test_a_cells_saga_accounts_for_every_unsafe_call_inside_it_and_repeats_none(book, world):
    for _ in range(2):
        async with book.run("r") as run:
            with pytest.raises(SagaAborted) as raised:
                await book_everything(run, world)
        assert_accounted(raised.value, world)
    assert len(world.held) == len(set(world.held))


@pytest.mark.rule("sagas-account-for-every-call")
@pytest.mark.parametrize("names", [("clerk", "clerk"), ("try 1", "try 2")])
def test_an_agent_that_is_called_again_after_a_rollback_starts_from_the_beginning(book, world, names):
    @workflow()
    async def trip(run, _):
        for name in names:
            with suppress(SagaAborted):
                async with run.saga():
                    await run.agent(name, world.clerk(FLIGHT, MAIL), "go")
                    declined()

    book.start(trip, None).wait()
    assert world.held == ["flight", "mail"] * 2


@pytest.mark.rule("sagas-account-for-every-call")
@pytest.mark.anyio
@pytest.mark.parametrize(("call", "held"), [(FLIGHT, ["flight", "flight"]), (MAIL, ["mail"])])
async def test_changed_code_halts_for_a_rolled_back_agent_only_if_a_call_is_uncompensated(book, world, call, held):
    with suppress(SagaAborted):
        async with book.run("r") as run, run.saga():
            await run.agent("clerk", world.clerk(call), "go")
            declined()
    with suppress(StepMismatch):
        async with book.run("r") as run:
            await run.agent("clerk", world.clerk(call), "Please go.")
    assert world.held == held


def test_cancelling_a_saga_compensates_an_agent_that_waits_for_an_answer(book, world):
    @workflow()
    async def trip(run, _):
        async with run.saga():
            await run.agent("clerk", world.clerk(FLIGHT, MAIL, SEAT), "go")

    run = book.start(trip, None, run_id="r")
    wait_until(lambda: run.status == "waiting")
    run.cancel()
    with pytest.raises(RunCancelledError, match=r"not compensated: mail$"):
        run.wait()
    assert world.undone == ["flight"]


def test_a_timeout_around_a_saga_warns_about_uncompensated_steps(book, world):
    @workflow()
    async def trip(run, _):
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit, run.saga():
                await run.step("mail", world.book, "mail")
                limit.reschedule(0)
                await asyncio.Event().wait()

    with pytest.warns(AgentbookWarning, match="not compensated: mail"):
        book.start(trip, None).wait()


def test_a_rollback_does_not_wait_for_an_agents_question_in_another_task(book, world):
    async def declined_after_the_question():
        await asyncio.to_thread(wait_until, lambda: "asked" in world.held)
        declined()

    @workflow()
    async def trip(run, _):
        try:
            async with run.saga() as saga:
                clerk = run.agent("clerk", world.clerk(FLIGHT, SEAT), "go")
                await asyncio.gather(clerk, saga.do("card", declined_after_the_question))
        except SagaAborted:
            return "stayed at home"

    assert (book.start(trip, None).wait(), world.undone) == ("stayed at home", ["flight"])


def test_a_rollback_cancels_an_agent_that_is_storing_its_pause(book, world, monkeypatch):
    block, stored = TurnJournal.block, asyncio.Event()

    async def slow_to_confirm(journal, signals):
        signal = await block(journal, signals)
        stored.set()
        await asyncio.to_thread(wait_until, journal.services.host._task.cancelling)
        return signal

    async def declined_during_the_pause():
        await stored.wait()
        declined()

    @workflow()
    async def trip(run, _):
        async with run.saga() as saga:
            clerk = run.agent("clerk", world.clerk(FLIGHT, SEAT), "go")
            await asyncio.gather(clerk, saga.do("card", declined_during_the_pause))

    monkeypatch.setattr(TurnJournal, "block", slow_to_confirm)
    aborted(book.start(trip, None))
    assert world.undone == ["flight"]


def test_a_failed_saga_aborts_its_workflow_although_a_sibling_asks_a_question(book, world):
    @workflow()
    async def trip(run, _):
        async with run.saga() as saga:
            await saga.do("hotel", world.book, "hotel", undo=world.undo)
            await asyncio.gather(run.ask("seat", "Which seat?", str), saga.do("card", declined))

    aborted(book.start(trip, None))
    assert world.undone == ["hotel"]


def test_an_agents_unknown_call_halts_the_rollback_until_it_is_resolved(book, world):
    @workflow()
    async def trip(run, _):
        async with run.saga() as saga:
            await saga.do("hotel", world.book, "hotel", undo=world.undo)
            await run.agent("clerk", world.clerk(ToolCall("lost", {})), "go")
            declined()

    run = book.start(trip, None)
    with pytest.raises(RunHalted) as halted:
        run.wait()
    assert isinstance(halted.value.halt, ResumeHalt)
    assert world.undone == []
    run.resolve(halted.value.halt.subject, value="car")
    aborted(run)
    assert world.undone == ["car", "hotel"]


@pytest.mark.rule("sagas-account-for-every-call")
@pytest.mark.anyio
async def test_a_run_with_an_open_saga_does_not_complete(book, world):
    async def trip(run, limit):
        async with run.saga() as saga:
            await saga.do("hotel", world.book, "hotel", undo=world.undo)
            if limit is not None:
                limit.reschedule(0)
                await asyncio.Event().wait()

    async with book.run("r") as run:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(None) as limit:
                await trip(run, limit)
        with pytest.raises(UsageError, match=r"saga 'saga' is still open.*: hotel"):
            await run.complete()
    async with book.run("r") as run:
        await trip(run, None)
        await run.complete()
    assert (world.held, world.undone) == (["hotel"], [])


@pytest.mark.rule("sagas-account-for-every-call")
@pytest.mark.parametrize("sibling", ["seat", "slow", "clerk"])
def test_an_agents_rollback_waits_for_unsafe_siblings_only(book, world, sibling):
    @tool(replay="unsafe")
    def card() -> None:
        """Decline."""
        declined()

    @tool(replay="unsafe", compensate=lambda result: world.undo(result))
    async def car() -> str:
        """Book slowly."""
        await asyncio.sleep(0.1)
        return "car"

    @tool(replay="safe")
    async def slow() -> None:
        """Never return."""
        await asyncio.Event().wait()

    clerk = world.clerk(SEAT)
    tools = [*clerk.toolbox.values(), card, car, slow, sub_agent("clerk", "Asks.", clerk)]
    calls = [
        ToolCall("card", {}),
        ToolCall("car", {}),
        ToolCall(sibling, {"input": "go"} if sibling == "clerk" else {}),
    ]
    run = book.start(Agent("trip", model=ScriptedModel([FLIGHT, calls]), tools=tools), "go", saga=True)
    wait_until(lambda: run.status in ("waiting", "aborted"))
    assert world.undone == ["car", "flight"]


def test_an_error_beside_a_saga_does_not_interrupt_its_step_in_flight(book):
    world = World()

    @workflow()
    async def trip(run, _):
        started = asyncio.Event()

        async def hotel():
            started.set()
            await asyncio.sleep(0.2)
            return world.book("hotel")

        async def stay():
            async with run.saga() as saga:
                await saga.do("hotel", hotel, undo=world.undo)
                await run.ask("agreed", "Keep it?")

        async def fails():
            await started.wait()
            raise ValueError("no visa")

        await asyncio.gather(stay(), fails())

    run = book.start(trip)
    wait_until(lambda: run.info.ended or run.status == "halted")
    assert (run.status, world.undone) == ("aborted", ["hotel"])


@pytest.mark.rule("sagas-account-for-every-call")
def test_a_handler_cannot_call_an_unsafe_tool_inside_a_saga(book):
    bank = Bank()

    @handler("clerk")
    async def books(ctx):
        journal, run = await ctx.journal(), await ctx.workflow()
        async with run.saga("first"):
            await journal.tool(ToolCall("look", {}), "safe", lambda _: None)
        await journal.tool(ToolCall("pay", {}), "unsafe", lambda _: bank.charge("outside"))
        async with run.saga("second"):
            with suppress(ConfigError):
                await journal.tool(ToolCall("pay", {}), "unsafe", lambda _: bank.charge("inside"))
        await ctx.complete(None)

    book.start(books).wait()
    assert bank.charged == ["outside"]


@pytest.mark.rule("sagas-account-for-every-call")
@pytest.mark.anyio
async def test_a_cell_does_not_pay_again_while_its_rollback_is_unfinished(book):
    bank = Bank("hotel", "refund")

    async def tries_twice(run):
        for number in range(2):
            with suppress(SagaAborted):
                async with run.saga() as saga:
                    await saga.do(f"card {number}", bank.charge, "card", undo=lambda: bank.charge("refund"))
                    await saga.do("hotel", bank.charge, "hotel")

    await outcome(book, tries_twice)
    assert bank.charged == ["card"]
