"""internals/calls.md, Late results: a function that returns after its timeout, `cancel()` or `close()` is recorded."""

import asyncio
import threading
import time

import pytest
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import Agent, ScriptedModel, ToolCall, sub_agent, tool, workflow
from agentbook.base.errors import ResumeHalt, RunHalted
from agentbook.durable.journal.records import Resolution, StepValue, ToolResult


class Bank:
    """A payment that blocks until it is released, and then takes `seconds`."""

    def __init__(self, release=None, seconds=0):
        self.started, self.paid, self.refunded = threading.Event(), [], []
        self.release = release or threading.Event()
        self.seconds = seconds

    def pay(self) -> str:
        self.started.set()
        self.release.wait(DEADLINE)
        time.sleep(self.seconds)  # gives a holder that does not wait the chance to interrupt the payment
        self.paid.append(1)
        return "receipt"

    async def pay_async(self) -> str:
        return await asyncio.to_thread(self.pay)

    def as_workflow(self, function="pay", **options):
        @workflow()
        async def checkout(run, _):
            return await run.step("pay", getattr(self, function), **options)

        return checkout

    def as_saga(self, function="pay"):
        @workflow()
        async def checkout(run, _):
            async with run.saga() as saga:
                await saga.do("pay", getattr(self, function), undo=self.refunded.append)

        return checkout

    def as_agent(self, function="pay", on_unknown="halt", **options):
        declare = tool(
            replay="unsafe",
            name="pay",
            description="Pay.",
            on_unknown=on_unknown,
            compensate=lambda result: self.refunded.append(result),
            **options,
        )
        model = ScriptedModel([ToolCall("pay", {}), "receipt"])
        return Agent("clerk", model=model, tools=[declare(getattr(self, function))])

    def as_parent(self, **options):
        model = ScriptedModel([ToolCall("clerk", {"input": "go"}), "receipt"])
        return Agent("boss", model=model, tools=[sub_agent("clerk", "Pays.", self.as_agent(**options))])


def resolutions(run):
    return [(each.by, each.value) for each in run.journal() if isinstance(each, Resolution)]


def halt_of(run):
    with pytest.raises(RunHalted) as halted:
        run.wait(DEADLINE)
    return halted.value.halt


@pytest.mark.rule("late-results-are-kept")
@pytest.mark.parametrize("host", [Bank.as_workflow, Bank.as_agent, Bank.as_parent])
def test_a_result_after_the_timeout_resolves_its_own_halt(book, host):
    bank = Bank()
    run = book.start(host(bank, timeout=0.05), "go")
    halt_of(run)
    bank.release.set()
    wait_until(lambda: run.status == "completed")
    assert (run.wait(), bank.paid) == ("receipt", [1])


@pytest.mark.rule("late-results-are-kept")
@pytest.mark.anyio
async def test_a_late_result_in_a_cell_is_recorded_without_fencing_the_cell(book):
    bank = Bank()
    async with book.run("r") as run:
        with pytest.raises(ResumeHalt):
            await run.step("pay", bank.pay, timeout=0.05)
        bank.release.set()
        await asyncio.to_thread(wait_until, lambda: resolutions(run.handle))
        assert await run.step("pay", bank.pay, timeout=0.05) == "receipt"
        await run.complete()
    assert bank.paid == [1]


@pytest.mark.rule("late-results-are-kept")
@pytest.mark.parametrize("host", [Bank.as_workflow, Bank.as_agent])
def test_a_result_after_cancel_is_recorded(book, host):
    bank = Bank()
    run = book.start(host(bank), "go")
    assert bank.started.wait(DEADLINE)
    run.cancel()
    wait_until(lambda: not book.core.worker.holding)
    bank.release.set()
    wait_until(lambda: resolutions(run))
    assert (resolutions(run), run.status) == ([("late result", "receipt")], "cancelled")


def test_a_late_result_after_an_operators_resolution_is_a_conflict(book, caplog):
    bank = Bank()
    run = book.start(bank.as_workflow(timeout=0.05), "go")
    run.resolve(halt_of(run).subject, value="typed in")
    assert run.wait() == "typed in"
    bank.release.set()
    wait_until(lambda: "has already resolved the call" in caplog.text)
    assert [value for _, value in resolutions(run)] == ["typed in"]


@pytest.mark.rule("late-results-are-kept")
def test_a_late_result_is_a_conflict_once_the_model_has_seen_the_interruption(book, caplog):
    bank = Bank()

    @tool(replay="safe")
    async def confirm(*, call: ToolCall) -> str:
        """Ask."""
        return await call.ask("Sure?", str)

    tools = [*bank.as_agent(on_unknown="tell_model", timeout=0.05).toolbox.values(), confirm]
    model = ScriptedModel([ToolCall("pay", {}), ToolCall("confirm", {}), "done"])
    run = book.start(Agent("clerk", model=model, tools=tools), "go")
    wait_until(lambda: run.status == "waiting")
    bank.release.set()
    wait_until(lambda: "Conflict" in caplog.text or resolutions(run))
    assert resolutions(run) == []
    assert "pay returned 'receipt' late" in caplog.text


@pytest.mark.rule("late-results-are-kept")
@pytest.mark.parametrize("function", ["pay", "pay_async"])
@pytest.mark.parametrize("host", [Bank.as_workflow, Bank.as_agent])
@pytest.mark.usefixtures("endless_grace_period")
def test_close_gives_an_unsafe_call_a_grace_period(new_book, turn_closing, host, function):
    bank, first = Bank(turn_closing, seconds=0.2), new_book()
    first.start(code := host(bank, function), "go", run_id="r")
    assert bank.started.wait(DEADLINE)
    first.close()
    records = (second := new_book()).get("r").journal()
    assert any(isinstance(each, StepValue | ToolResult) for each in records)
    assert (second.start(code, "go", run_id="r").wait(), bank.paid) == ("receipt", [1])


@pytest.mark.anyio
@pytest.mark.usefixtures("endless_grace_period")
async def test_close_gives_a_cells_unsafe_step_a_grace_period(new_book, turn_closing):
    bank, first = Bank(turn_closing, seconds=0.2), new_book()
    async with first.run("r") as run:
        paying = asyncio.create_task(run.step("pay", bank.pay_async))
        await asyncio.to_thread(bank.started.wait, DEADLINE)
        await asyncio.to_thread(first.close)
        await asyncio.gather(paying, return_exceptions=True)
    async with new_book().run("r") as run:
        assert await run.step("pay", bank.pay_async) == "receipt"
    assert bank.paid == [1]


@pytest.mark.rule("late-results-are-kept")
@pytest.mark.usefixtures("short_grace_period")
def test_a_result_after_the_grace_period_is_recorded_although_the_book_is_closed(new_book):
    bank, first = Bank(), new_book()
    first.start(code := bank.as_workflow(), "go", run_id="r")
    assert bank.started.wait(DEADLINE)
    first.close()
    bank.release.set()
    second = new_book()
    wait_until(lambda: resolutions(second.get("r")))
    assert (second.start(code, "go", run_id="r").wait(), bank.paid) == ("receipt", [1])


@pytest.mark.rule("late-results-are-kept")
@pytest.mark.parametrize("function", ["pay", "pay_async"])
@pytest.mark.parametrize("host", [Bank.as_saga, Bank.as_agent])
@pytest.mark.usefixtures("endless_grace_period")
def test_the_rollback_of_a_cancelled_saga_waits_for_unsafe_calls_in_flight(new_book, turn_closing, host, function):
    bank = Bank(seconds=0.2)
    run = new_book().start(host(bank, function), "go", saga=host is Bank.as_agent)
    assert bank.started.wait(DEADLINE)
    run.cancel()
    wait_until(lambda: turn_closing.is_set() or run.status == "halted")
    bank.release.set()
    wait_until(lambda: run.status in ("cancelled", "halted"))
    assert (bank.refunded, resolutions(run)) == (["receipt"], [])
