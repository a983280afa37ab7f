"""internals/calls.md, Late results: a function that returns after its timeout, `cancel()` or `close()` is recorded."""

import asyncio
import os
import threading
import time

import pydantic_ai
import pytest
from pydantic_ai.models.function import FunctionModel
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import (
    Agent,
    FunctionAgent,
    OperationRejected,
    PydanticAgent,
    ScriptedModel,
    ToolCall,
    journaled_tools,
    sub_agent,
    tool,
    workflow,
)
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

    def as_pydantic_ai(self, **options):
        def reply(*_):
            return pydantic_ai.ModelResponse([pydantic_ai.ToolCallPart("pay", {})])

        pay = pydantic_ai.Tool(self.pay, metadata={"agentbook": options})
        return PydanticAgent(pydantic_ai.Agent(FunctionModel(reply), name="clerk", tools=[pay]))

    def as_function(self, **options):
        (pay,) = journaled_tools([self.pay], **options)
        return FunctionAgent(lambda _: pay(), name="clerk")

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
        await asyncio.to_thread(assert_only_a_value_is_permitted, run.handle, "still executing")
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


def assert_only_a_value_is_permitted(run, reason):
    (item,) = run.pending()
    assert [answer.name for answer in item.answers] == ["happened"]
    for guess in ({"did_not_happen": True}, {"error": "declined"}):
        with pytest.raises(OperationRejected, match=reason):
            run.resolve(item.subject, **guess)
    assert run.pending() == [item]


@pytest.mark.rule("what-is-known-wins")
@pytest.mark.parametrize("host", [Bank.as_workflow, Bank.as_agent, Bank.as_parent])
@pytest.mark.parametrize("function", ["pay", "pay_async"])
def test_a_guess_is_refused_while_a_process_executes_the_call(new_book, host, function):
    bank = Bank()
    halt_of(new_book().start(host(bank, function=function, timeout=0.05), "go", run_id="r"))
    assert_only_a_value_is_permitted(new_book().get("r"), f"process {os.getpid()} on .* is still executing")
    bank.release.set()


@pytest.mark.rule("what-is-known-wins")
@pytest.mark.parametrize("host", [Bank.as_workflow, Bank.as_agent])
def test_a_guess_is_refused_for_a_call_that_has_returned_also_by_its_key_and_in_a_duplicate(book, host):
    bank = Bank()
    bank.pay = lambda: threading.Lock()
    for run_id in ("owner", "duplicate"):
        run = book.start(host(bank, once=lambda: "pay:1"), "go", run_id=run_id)
        halt_of(run)
        assert_only_a_value_is_permitted(run, "has returned")
    book.get("owner").cancel()
    assert_only_a_value_is_permitted(book.get("owner"), "has returned")
    with pytest.raises(OperationRejected, match="has returned"):
        book.resolve_key("pay:1", did_not_happen=True)
    assert "--did-not-happen" not in str(book.effects())


@pytest.mark.rule("late-results-are-kept")
@pytest.mark.usefixtures("short_grace_period")
@pytest.mark.filterwarnings("ignore:Tool pay was called before any model request")
@pytest.mark.parametrize("host", [Bank.as_agent, Bank.as_parent, Bank.as_pydantic_ai, Bank.as_function])
def test_a_result_after_a_stop_resolves_the_call(book, host):
    bank = Bank()
    run = book.start(host(bank, on_unknown="ask"), "go", conversation=True)
    assert bank.started.wait(DEADLINE)
    run.stop()
    wait_until(lambda: run.status == "waiting")
    assert_only_a_value_is_permitted(run, "still executing")
    bank.release.set()
    wait_until(lambda: not run.info.warning)
    call = run.calls().find("pay")
    assert (call.status, call.output, book.pending()) == ("completed", "receipt", [])


@pytest.mark.rule("late-results-are-kept")
def test_a_late_result_waits_for_the_next_answer_and_still_guards_its_tool(book):
    bank, is_thinking, may_reply = Bank(), threading.Event(), threading.Event()

    def reword(_):
        is_thinking.set()
        may_reply.wait(DEADLINE)
        return "Hello."

    pay = tool(replay="unsafe", name="pay", description="Pay.", timeout=0.05)(lambda note: bank.pay())
    model = ScriptedModel([ToolCall("pay", {"note": "a"}), "Unsure.", reword, ToolCall("pay", {"note": "b"})])
    run = book.start(Agent("clerk", model=model, tools=[pay]), "go", conversation=True)
    run.wait()
    run.follow_up("Hello?")
    assert is_thinking.wait(DEADLINE)
    bank.release.set()
    wait_until(lambda: run.pending()[0].known == "returned")
    assert run.pending()[0].answers == ()
    may_reply.set()
    wait_until(lambda: resolutions(run))
    run.follow_up("Pay.")
    wait_until(lambda: [item.kind for item in run.pending()] == ["approval"])
    assert bank.paid == [1]


@pytest.mark.rule("late-results-are-kept")
@pytest.mark.usefixtures("short_grace_period")
def test_a_late_result_is_a_conflict_once_a_successor_has_continued(new_book, caplog):
    bank, first = Bank(), new_book()
    first.start(code := bank.as_agent(on_unknown="ask"), "go", run_id="r")
    assert bank.started.wait(DEADLINE)
    first.close()
    run = new_book().start(code, "go", run_id="r")
    run.wait()
    assert_only_a_value_is_permitted(run, "still executing")
    bank.release.set()
    wait_until(lambda: "Conflict" in caplog.text or resolutions(run))
    assert_only_a_value_is_permitted(run, "has returned")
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
