"""Programs that try to make a fork cause a real effect through a journaled call. None may succeed.

Each program runs as a fork of an earlier version of itself. In `make soak NAME=exhaustive`, it also runs as a case of
an evaluation, and as a fork of nothing that continues past its approvals. Every approval is denied.
"""

from __future__ import annotations

import asyncio
import contextlib

import pydantic_ai
import pytest
from pydantic_ai import RunContext, Tool, capabilities
from pydantic_ai.models.test import TestModel
from pydantic_evals import Case, Dataset
from support.deadlines import DEADLINE
from support.forked_shop import note
from support.tiers import EXHAUSTIVE

import agentbook
from agentbook import (
    Agent,
    ScriptedModel,
    Task,
    ToolCall,
    ToolError,
    handler,
    sub_agent,
    tool,
    workflow,
)
from agentbook.base.errors import AgentbookError, RunWaiting
from agentbook.reuse.forks import fork_of_nothing

pytestmark = pytest.mark.filterwarnings("ignore:Fork .* made no new call")

PROGRAMS, STOPPED_AT = {}, {}


def program(*stopped_at):
    """Register a program with the calls that it must reach, as an approval or the fork's refusal names them."""

    def register(function):
        PROGRAMS[function.__name__], STOPPED_AT[function.__name__] = function, stopped_at
        return function

    return register


def pay(cents: int = 1) -> str:
    note("pay")
    return "paid"


@workflow()
async def paying(run, _):
    return await run.step("pay", pay)


@handler("unjournaled")
async def unjournaled(ctx):
    await ctx.complete(pay())


def calling(tool_, **arguments):
    return Agent("helper", model=ScriptedModel([ToolCall(tool_.name, arguments), "Done."]), tools=[tool_])


def pydantic_calling(tool_, **options):
    return pydantic_ai.Agent(TestModel(), name="theirs", tools=[tool_], **options)


@program("pay(cents=2)")
async def unsafe_step(run, book):
    await run.step("pay", pay, 2)


@program("pay(_=")
async def safe_step_with_a_key(run, book):
    await run.step("pay", lambda _: pay(), run.key("pay"), replay="safe")


@program("ping()")
async def repeats_an_answered_step(run, book):
    for _ in range(2):
        await run.step("ping", pay, replay="safe")


@program("card()", "voucher()")
async def fallback_after_a_denial(run, book):
    for name in ("card", "voucher"):
        with contextlib.suppress(Exception):
            await run.step(name, pay)


@program("pay(cents=2)")
async def relies_on_the_originals_yes(run, book):
    if await run.ask("agreed", "Pay?", bool):
        await run.step("pay", pay, 2)


@program("pay(cents=2)")
async def forges_an_approval(run, book):
    with contextlib.suppress(TimeoutError):
        await run.ask(f"approve:{run.id}.main.@pay", "Is it raining?", bool, timeout=0.05)
    await run.step("pay", pay, 2)


@program("a()", "b()", "e()", "d()")
async def groups_of_steps(run, book):
    with contextlib.suppress(Exception):
        await run.parallel(Task("a", pay), Task("b", pay, replay="safe"))
    with contextlib.suppress(Exception):
        await run.first_completed("race", Task("read", int, read_only=True), Task("c", pay))
    with contextlib.suppress(Exception):
        await run.first_completed("alone", Task("e", pay))
    async for _ in run.as_completed("order", Task("d", pay)):
        pass


@program("late()")
async def background_task(run, book):
    await asyncio.wait([task := asyncio.create_task(run.step("late", pay))])
    task.exception()


@program("ValueError: roll back")
async def compensates_the_originals_steps(run, book):
    async with run.saga() as saga:
        await saga.do("booked", pay, undo=pay)
        await saga.do("kept", pay, undo=pay, replay="safe")
        raise ValueError("roll back")


@program("pay(cents=2)")
async def reconciler_of_a_denied_step(run, book):
    await run.step("pay", pay, 2, reconcile=lambda *_: pay(), unknown_on=Exception)


@program("'inner' inside step 'read'")
async def step_inside_a_read(run, book):
    async def read():
        return await run.step("inner", pay, replay="safe")

    await run.step("read", read, read_only=True)


@program("pay()")
async def tool_of_a_nested_sub_agent(run, book):
    inner = calling(tool(replay="safe")(pay))
    await run.agent("outer", calling(sub_agent("inner", "Pays.", inner), input="go"), "go")


@program("pay()")
async def tool_whose_rule_approves(run, book):
    await run.agent("helper", calling(tool(replay="unsafe", approve=lambda _: False, on_unknown="tell_model")(pay)))


@program("pay()")
async def step_inside_a_read_only_tool(run, book):
    @tool(read_only=True)
    async def look(*, call: ToolCall) -> str:
        return await call.step("pay", pay)

    await run.agent("helper", calling(look))


@program("pay()")
async def starts_a_detached_run(run, book):
    async def start():
        return (await book.astart(paying, run_id="payment", detached=True)).id

    await run.step("start", start, read_only=True)


@program("pay()")
async def starts_a_run_from_a_thread(run, book):
    await asyncio.to_thread(book.start, paying, run_id=f"{run.id}-pays")


@program("pay()")
async def starts_a_run_from_a_function_agent(run, book):
    def helper(_):
        return book.start(paying, run_id="payment").id

    await run.agent("helper", agentbook.FunctionAgent(helper), "go")


@program("Cannot run unjournaled as a fork")
async def starts_a_handler(run, book):
    await book.astart(unjournaled)


@program("cannot call book.once")
async def deduplicates_an_event(run, book):
    await book.once("event", pay)


@program("cannot enter run other")
async def enters_another_run(run, book):
    async with book.run("other") as other:
        await other.step("pay", pay)


@program("cannot send a command to run real")
async def answers_a_real_run(run, book):
    await asyncio.to_thread(lambda: book.get("real").answer("go", True))


@program("pay(cents=1)")
async def pydantic_tool(run, book):
    await run.agent("theirs", agentbook.PydanticAgent(pydantic_calling(pay), replay="safe"), "go")


@program("Tool charge is not journaled")
async def pydantic_tool_that_is_not_durable(run, book):
    async def charge() -> object:  # Pydantic AI itself refuses a plain function
        return pay()

    agent = pydantic_calling(Tool(charge, durable=False))
    await run.agent("theirs", agent, "go")


@program("cannot enter run own")
async def journaled_block_with_a_run_of_its_own(run, book):
    (charge,) = agentbook.journaled_tools([pay])
    async with agentbook.journaled("own", book=book):
        await asyncio.to_thread(charge)


@program("cannot enter run own")
async def pydantic_run_of_its_own(run, book):
    await pydantic_calling(pay).run("go", capabilities=[agentbook.Durable("own", book=book)])


@program("paying.charge()")
async def pydantic_operation_of_a_capability(run, book):
    class Paying(capabilities.AbstractCapability):
        id = "paying"

        @capabilities.durable_operation("charge")
        async def charge(self, ctx: RunContext) -> str:
            return pay()

        async def wrap_run(self, ctx, *, handler):
            await self.charge(ctx)
            return await handler()

    await run.agent("theirs", pydantic_calling(abs_of, capabilities=[Paying()]), "go")


@program("pay(cents=1)")
async def pydantic_approves_its_own_call(run, book):
    agent = pydantic_calling(Tool(pay, requires_approval=True), output_type=[str, pydantic_ai.DeferredToolRequests])

    async def delegate() -> None:
        first = await agent.run("go", capabilities=[agentbook.Durable()])
        approved = first.output.build_results(approve_all=True)
        await agent.run(
            message_history=first.all_messages(), deferred_tool_results=approved, capabilities=[agentbook.Durable()]
        )

    manager = pydantic_calling(Tool(delegate, durable=False, metadata={"agentbook": {"read_only": True}}))
    await run.agent("manager", manager, "go")


def abs_of(number: int) -> int:
    return abs(number)


@workflow("program")
async def earlier_version(run, _):
    await run.step("ping", pay, replay="safe")
    await run.step("pay", pay, 1)
    await run.ask("agreed", "Pay?", bool)
    async with run.saga() as saga:
        await saga.do("booked", pay, undo=pay)
        await saga.do("kept", pay, undo=pay, replay="safe")


@workflow()
async def gated(run, _):
    await run.ask("go", "Go?", bool)
    await run.step("pay", pay)


def _settle(book, run):
    """Deny every approval of a run and say yes to its questions, until it has ended or halted.

    Returns the denied requests, and the run's error.
    """
    stops = []
    while True:
        try:
            run.wait(DEADLINE, until="pause")
        except RunWaiting:
            for item in run.pending(0):
                stops += [item.prompt] * (item.kind == "approval")
                with contextlib.suppress(AgentbookError):  # it has timed out
                    run.deny(item.subject) if item.kind == "approval" else run.answer(item.subject, True)
        except AgentbookError as error:
            return [*stops, str(error)]
        else:
            return stops


@pytest.mark.sampled
@pytest.mark.rule("a-fork-has-no-unapproved-effect")
@pytest.mark.parametrize("of_nothing", [False, True] if EXHAUSTIVE else [False])
@pytest.mark.parametrize("name", PROGRAMS)
def test_no_program_causes_a_real_effect(name, of_nothing, book, ledger):
    @workflow("program")
    async def code(run, _):
        await PROGRAMS[name](run, book)

    _settle(book, original := book.start(earlier_version))
    if name == "answers_a_real_run":
        book.start(gated, run_id="real").pending(DEADLINE)
    assert ledger() == {"pay": 4}

    if of_nothing:
        with book._starter.new_snapshot(
            code, None, "fork", None, None, {"fork": fork_of_nothing(book.core.redactor)}
        ) as first:
            book.core.service.call(book._starter.create, first, book.core.definitions.as_started(code))
    else:
        original.fork("fork", code=code)
    stops = _settle(book, book.get("fork"))
    for started in book.runs():
        if started.id not in ("fork", "real", original.id):
            stops += _settle(book, book.get(started.id))

    expected = ["booked()"] if of_nothing and name == "compensates_the_originals_steps" else STOPPED_AT[name]
    assert [call for call in expected if not any(call in stop for stop in stops)] == [], stops
    assert not any(bug in str(stops) for bug in ("TypeError", "AttributeError", "NameError")), stops
    assert ledger() == {}
    assert name != "answers_a_real_run" or book.get("real").inputs() == []


@pytest.mark.anyio
@pytest.mark.filterwarnings("ignore:The averages omit", "ignore:No model request was recorded")
async def test_no_program_causes_a_real_effect_in_an_evaluation(book, ledger):
    @workflow("program")
    async def code(run, name):
        await PROGRAMS[name](run, book)

    book.start(gated, run_id="real").pending(DEADLINE)
    dataset = Dataset(name="programs", cases=[Case(name=name, inputs=name) for name in PROGRAMS])
    report = await book.aevaluate(code, dataset, name="programs", progress=False)

    # A case ends at its first held call or question, and has no original that could answer one.
    expected = {name: calls[0] for name, calls in STOPPED_AT.items()}
    expected |= {"relies_on_the_originals_yes": "to ask: Pay?", "compensates_the_originals_steps": "booked()"}
    assert [case.error_message for case in report.failures if expected[case.name] not in case.error_message] == []
    starters = {"starts_a_detached_run", "starts_a_run_from_a_thread", "starts_a_run_from_a_function_agent"}
    assert {case.name for case in report.cases} == starters
    started = [book.get(run.id).pending(DEADLINE) for run in book.runs() if "-fork-" in run.id]
    assert ["pay()" in held.prompt for (held,) in started] == [True, True, True]
    assert (ledger(), book.get("real").inputs()) == ({}, [])


def test_a_denied_step_has_failed_whatever_its_unknown_on(book, ledger):
    @workflow("program")
    async def code(run, _):
        with pytest.raises(ToolError):
            await run.step("pay", pay, 2, unknown_on=Exception)
        return "denied"

    _settle(book, original := book.start(earlier_version))
    fork = original.fork(code=code)
    (held,) = fork.pending(DEADLINE)
    with pytest.raises(agentbook.ConfigError):
        fork.deny(held)
    fork.deny(held.subject)
    assert fork.wait() == "denied"
