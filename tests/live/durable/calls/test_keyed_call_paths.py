"""Each way of calling a function with an effect key either honors the key or refuses the call."""

from contextlib import suppress
from datetime import timedelta
from functools import partial

import pytest
from pydantic_evals import Case, Dataset
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import (
    Agent,
    ConfigError,
    SagaAborted,
    ScriptedModel,
    Task,
    ToolCall,
    ToolError,
    handler,
    sub_agent,
    tool,
    workflow,
)
from agentbook.durable.calls.gate import AskApproval
from agentbook.testing import assert_replays

pytestmark = [pytest.mark.anyio]

PAY = ToolCall("pay", {"order": 42})


@pytest.fixture
def paid():
    return []


@pytest.fixture
def pay(paid):
    @tool(once="pay:{order}", compensate=lambda order: paid.append(-order))
    def pay(order: int, currency: str = "EUR") -> str:
        paid.append(int(order))
        return f"receipt {len(paid)}"

    return pay


def calling(only_tool, arguments=PAY.input):
    """Return an agent that calls one tool, and answers with its output or the type of its error."""

    def answer(request):
        result = request.messages[-1]
        return result.error.type if result.error else result.output

    return Agent(only_tool.name, model=ScriptedModel([ToolCall(only_tool.name, arguments), answer]), tools=[only_tool])


@pytest.mark.rule("one-effect-per-key")
def test_every_journaled_call_of_a_tool_shares_its_key(book, pay, paid):
    @tool(replay="safe")
    async def checkout(order: int, *, call: ToolCall) -> str:
        return await call.step("pay", pay, order)

    @workflow()
    async def order(run, _):
        receipts = [await run.step("partial", partial(pay, "042"))]
        receipts += [await run.step("same key", pay, order=42, once="pay:42")]
        receipts += await run.parallel(Task("task", pay, 42, "EUR"))
        async with run.saga() as saga:
            receipts += [await saga.do("do", pay, 42)]
        return [*receipts, await run.agent("agent", calling(pay)), await run.agent("in a tool", calling(checkout))]

    assert (book.start(order).wait(), paid) == (["receipt 1"] * 6, [42])


async def test_an_event_keeps_the_key_of_its_tool(book, pay, paid):
    receipts = [await book.once(event, pay, 42) for event in ("event-1", "event-2")]
    assert (receipts, paid) == (["receipt 1"] * 2, [42])


def test_a_handler_passes_the_key_with_its_call(book, pay, paid):
    @handler("loop")
    async def loop(ctx):
        journal = await ctx.journal()
        outcome = await journal.tool(PAY, "unsafe", lambda call: pay.run(call.input, call), once=ctx.input)
        await ctx.complete(outcome.output or outcome.error.type)

    outputs = [book.start(loop, key).wait() for key in (None, "pay:42", "pay:42")]
    assert (outputs, paid) == (["ConfigError", "receipt 1", "receipt 1"], [42])


@pytest.mark.rule("one-effect-per-key")
async def test_a_direct_call_is_refused(book, pay, paid):
    @tool(replay="unsafe")
    def checkout(order: int) -> str:
        return pay(order)

    with suppress(ConfigError):
        pay(1)
    async with book.run("cell") as run:
        with suppress(ConfigError):
            pay(2)
        with suppress(ConfigError):
            await run.step("inside", lambda: pay(3))
        with suppress(ConfigError):
            await run.step("another key", pay, 4, once="other:4")
    assert (book.start(calling(checkout), "Pay.").wait(), paid) == ("ConfigError", [])


async def test_a_keyed_compensation_is_refused_before_its_step_starts(book, pay, paid):
    with pytest.raises(ConfigError, match="compensation"):
        tool(replay="unsafe", compensate=pay)(pay.function)
    async with book.run("cell") as run, run.saga() as saga:
        with suppress(ConfigError):
            await saga.do("book", paid.append, 1, undo=partial(pay, 42))
    assert paid == []


async def test_experiments_touch_a_key_only_with_a_live_call(book, pay, paid):
    agent, other = calling(pay), calling(pay, {"order": 43})
    run = book.start(agent, "Pay.")
    run.wait()
    assert run.fork(at=1, code=agent, live=["pay"]).wait() == "receipt 1"
    dataset = Dataset(name="orders", cases=[Case(inputs="Pay.")])
    report = await book.aevaluate(agent, dataset, name="orders", live=["pay"], progress=False)
    assert report.cases[0].output == "receipt 1"
    assert run.fork(at=1, code=other, pretend={"pay": "pretended"}).wait() == "pretended"
    assert (book.start(other, "Pay.").wait(), paid) == ("receipt 2", [42, 43])


def test_a_step_that_has_asked_follows_its_answer_although_its_key_is_done_since(new_book, intercept, pay, paid):
    @workflow()
    async def order(run, _):
        with suppress(ToolError):
            return await run.step("charge", pay, 42)
        return "denied"

    intercept("charge", AskApproval())
    with new_book() as first:
        (asked,) = first.start(order, run_id="r").pending(DEADLINE)
    book = new_book()
    book.start(calling(pay), "Pay.").wait()
    book.register(order)
    run = book.get("r")
    run.deny(asked.subject)
    assert (run.wait(), paid) == ("denied", [42])


def test_the_export_of_a_duplicate_replays(book, pay, paid, tmp_path):
    agent = calling(pay)
    book.start(agent, "Pay.").wait()
    duplicate = book.start(agent, "Pay.")
    duplicate.wait()
    assert_replays(duplicate.export(tmp_path / "run.jsonl"), agent)
    assert paid == [42]


@pytest.mark.parametrize(("confirms", "effects"), [(False, [42, -42, 42]), (True, [42])])
@pytest.mark.parametrize("delegates", [True, False])
def test_a_duplicate_waits_for_the_saga_around_an_agent(new_book, clock, pay, paid, confirms, effects, delegates):
    book = new_book(clock=clock)
    agent = calling(tool(once=pay.once, compensate=pay.compensation.undo, approve=True)(pay.function))
    if delegates:
        agent = calling(sub_agent("boss", "Pays.", agent), {"input": "Pay."})

    @workflow()
    async def trip(run, _):
        with suppress(SagaAborted):
            async with run.saga():
                await run.agent("book", agent, "Pay.")
                if not await run.ask("confirm", "Confirm?", bool):
                    raise ValueError("declined")
        await run.ask("stay open", "Anything else?")

    owner = book.start(trip)
    owner.approve(owner.pending(DEADLINE)[0].subject)
    wait_until(lambda: [item.subject for item in owner.pending()] == ["confirm"])
    clock.advance(timedelta(minutes=5))
    duplicate = book.start(calling(pay), "Pay.")
    wait_until(lambda: duplicate.status in ("waiting", "completed"))
    assert duplicate.status == "waiting"
    owner.answer("confirm", confirms)
    wait_until(lambda: [item.subject for item in owner.pending()] == ["stay open"])
    clock.advance(timedelta(minutes=2))
    assert (duplicate.wait(), paid) == (f"receipt {len(effects)}", effects)
