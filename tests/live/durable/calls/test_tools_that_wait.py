"""Questions, sleeps and steps inside tools and handlers (internals/calls.md, Waiting)."""

import asyncio
import threading
import time
from datetime import timedelta

import pytest
from support.deadlines import DEADLINE, NEVER
from support.processes import wait_until

from agentbook import Agent, ScriptedModel, ToolCall, handler, sub_agent, tool, workflow
from agentbook.base.errors import Failure, NotStarted, RunHalted, UsageError
from agentbook.durable.journal.records import Answer, Pause, Question, StepValue, Timer, ToolIntent, ToolResult


def of(run, *kinds):
    return [record for record in run.journal() if isinstance(record, kinds)]


def agent(*tools, calls=None, name="a"):
    """Return an agent that calls these tools once, concurrently, and reports their results."""
    first = calls or [ToolCall(each.name, {}) for each in tools]
    return Agent(name, model=ScriptedModel([first, "done"]), tools=list(tools))


def outputs(run):
    return [record.output for record in of(run, ToolResult)]


def waiting(run, questions=1):
    wait_until(lambda: run.status == "waiting" and len(of(run, Question)) >= questions)
    return [question.id for question in of(run, Question)]


def test_three_parallel_tools_receive_their_own_answers_in_any_order(book):
    started = []

    @tool(replay="safe")
    async def ask(city: str, *, call: ToolCall) -> str:
        started.append(city)
        await call.emit(f"asking {city}")
        return f"{city}: {await call.ask(f'Which hotel in {city}?', str)}"

    cities = ["Rome", "Oslo", "Bern"]
    run = book.start(agent(ask, calls=[ToolCall("ask", {"city": city}) for city in cities]), run_id="r")
    ids = waiting(run, 3)
    assert ids == ["r.agent.0.1/question", "r.agent.0.2/question", "r.agent.0.3/question"]
    for id_, answer in reversed(list(zip(ids, ["Roma", "Bristol", "Bellevue"], strict=True))):
        run.answer(id_, answer, by="ada")
    run.wait()
    assert sorted(outputs(run)) == ["Bern: Bellevue", "Oslo: Bristol", "Rome: Roma"]
    assert [record.by for record in of(run, Answer)] == ["ada"] * 3
    assert set(started[:3]) == set(cities)
    assert len(of(run, ToolIntent)) == 3
    assert run.check()


def test_an_answer_is_kept_while_the_others_are_awaited(book):
    @tool(replay="safe")
    async def ask(*, call: ToolCall) -> list[str]:
        return [await call.ask("First?", str, name="one"), await call.ask("Second?", str, name="two")]

    run = book.start(agent(ask), run_id="r")
    assert waiting(run) == ["r.agent.0.1/one"]
    run.answer("r.agent.0.1/one", "1")
    assert waiting(run, 2)[1] == "r.agent.0.1/two"
    run.answer("r.agent.0.1/two", "2")
    run.wait()
    assert outputs(run) == [["1", "2"]]
    assert [record.id for record in of(run, Answer)] == ["r.agent.0.1/one", "r.agent.0.1/two"]
    assert run.check()


def test_two_questions_of_one_call_may_share_a_name(book):
    @tool(replay="safe")
    async def ask(*, call: ToolCall) -> list[str]:
        return [await call.ask("First?", str), await call.ask("Second?", str)]

    run = book.start(agent(ask), run_id="r")
    for count, answer in enumerate(("1", "2"), 1):
        run.answer(waiting(run, count)[-1], answer)
    run.wait()
    (result,) = of(run, ToolResult)
    assert result.output == ["1", "2"]
    assert [question.id for question in of(run, Question)] == ["r.agent.0.1/question", "r.agent.0.1/question·2"]


def test_questions_asked_at_once_by_one_tool_are_awaited_together(book):
    @tool(replay="safe")
    async def ask(*, call: ToolCall) -> list[str]:
        async with asyncio.TaskGroup() as group:
            asked = [group.create_task(call.ask(f"{name}?", str, name=name)) for name in ("a", "b")]
        return [each.result() for each in asked]

    run = book.start(agent(ask), run_id="r")
    waiting(run, 2)
    assert of(run, Pause)[-1].wait.questions == ["r.agent.0.1/a", "r.agent.0.1/b"]
    run.answer("r.agent.0.1/b", "2")
    run.answer("r.agent.0.1/a", "1")
    run.wait()
    assert outputs(run) == [["1", "2"]]


def test_questions_wait_in_the_order_in_which_they_were_asked(book):
    """The first tool polls for its answer after half a second, and so blocks after the second."""

    @workflow()
    async def flow(run, _):
        async def later():
            await run.step("soon", asyncio.sleep, 0.3, replay="safe")
            return await run.ask("b", "b?", str)

        await asyncio.gather(run.ask("a", "a?", str), later(), run.step("slow", asyncio.sleep, 0.65, replay="safe"))

    run = book.start(flow, run_id="r")
    assert [each.subject for each in run.pending(DEADLINE)] == ["a", "b"]
    assert of(run, Pause)[-1].wait.questions == ["a", "b"]


@pytest.mark.parametrize("swallowed", [Exception, BaseException])
def test_a_tool_that_catches_every_exception_still_waits(book, swallowed):
    @tool(replay="safe")
    async def ask(*, call: ToolCall) -> str:
        try:
            return await call.ask("Really?", str)
        except swallowed:
            return "swallowed"

    run = book.start(agent(ask), run_id="r")
    run.answer(*waiting(run), "yes")
    run.wait()
    assert outputs(run) == ["yes"]


@pytest.mark.parametrize("does", ["ask", "sleep", "step"])
def test_an_unsafe_tool_cannot_wait_and_writes_nothing(book, does):
    effects = []

    @tool(replay="unsafe")
    async def charge(*, call: ToolCall) -> str:
        match does:
            case "ask":
                await call.ask("Really?")
            case "sleep":
                await call.sleep("a while", 1)
            case "step":
                await call.step("inner", lambda: effects.append(1))
        return "charged"

    run = book.start(agent(charge), run_id="r")
    run.wait()
    (result,) = of(run, ToolResult)
    assert (result.error.type, effects) == ("ConfigError", [])
    assert "'charge'" in result.error.message
    assert [record.kind for record in run.journal()][1:4] == ["model", "tool.intent", "tool.result"]


def test_a_safe_step_is_allowed_in_an_unsafe_tool(book):
    @tool(replay="unsafe")
    async def charge(*, call: ToolCall) -> str:
        return await call.step("look", lambda: "seen", replay="safe")

    run = book.start(agent(charge), run_id="r")
    run.wait()
    assert outputs(run) == ["seen"]


def test_a_sleep_in_a_tool_keeps_no_worker_and_its_instant_is_journaled_once(new_book, clock):
    book, starts = new_book(clock=clock, concurrency=1), []

    @tool(replay="safe")
    async def cool_off(*, call: ToolCall) -> str:
        starts.append(clock.now())
        await call.sleep("cool off", timedelta(minutes=1))
        assert clock.now() - starts[0] == timedelta(minutes=1)
        return "cooled"

    run = book.start(agent(cool_off), run_id="r")
    wait_until(lambda: run.status == "waiting" and book.status()["holding"] == [])
    run.resume()
    clock.advance(timedelta(minutes=1))
    run.wait()
    assert len(starts) == 1
    assert not of(run, ToolResult)[0].error
    (timer,) = of(run, Timer)
    assert timer.name == "r.agent.0.1/cool off"
    assert {pause.wait.until for pause in of(run, Pause)} == {timer.wake_at}
    assert run.check()


def test_a_tools_steps_belong_to_its_call_and_are_not_repeated_when_it_restarts(book):
    effects = []

    def pay(n: int) -> int:
        effects.append(n)
        return n * 10

    @tool(replay="safe")
    async def order(n: int, *, call: ToolCall) -> int:
        paid = await call.step("pay", pay, n)
        await call.ask("Send it?", bool)
        return paid

    run = book.start(agent(order, calls=[ToolCall("order", {"n": 1}), ToolCall("order", {"n": 2})]), run_id="r")
    for id_ in waiting(run, 2):
        run.answer(id_, True)
    run.wait()
    assert sorted(outputs(run)) == [10, 20]
    assert sorted(effects) == [1, 2]
    assert sorted(each.name for each in of(run, StepValue)) == ["r.agent.0.1/pay", "r.agent.0.2/pay"]
    assert run.check()


def test_an_unknown_step_in_a_tool_halts_the_run_and_the_tool_continues_with_its_resolution(book):
    @tool(replay="safe")
    async def order(*, call: ToolCall) -> str:
        return await call.step("pay", no_answer)

    async def no_answer() -> str:
        raise TimeoutError("the bank does not answer")

    run = book.start(agent(order), run_id="r")
    with pytest.raises(RunHalted) as caught:
        run.wait()
    assert caught.value.halt.subject == "r.agent.@r.agent.0.1/pay"
    run.resolve(caught.value.halt.subject, value="receipt 7")
    run.wait()
    assert outputs(run) == ["receipt 7"]
    assert run.check()


def test_siblings_of_a_tool_that_asks_are_kept_and_not_run_again(book):
    starts = []

    @tool(replay="safe")
    async def ask(*, call: ToolCall) -> str:
        return await call.ask("Go on?", str)

    @tool(replay="unsafe")
    async def charge() -> str:
        starts.append("charge")
        return "charged"

    @tool(replay="safe")
    async def fails() -> str:
        starts.append("fails")
        raise NotStarted("no")

    run = book.start(agent(ask, charge, fails), run_id="r")
    run.answer(*waiting(run), "yes")
    run.wait()
    assert sorted(starts) == ["charge", "fails"]
    assert run.check()


def test_a_step_that_a_tool_did_not_await_is_still_part_of_its_call(book):
    left = []

    @tool(replay="safe")
    async def order(*, call: ToolCall) -> str:
        left.append(asyncio.create_task(call.step("late", lambda: time.sleep(0.1) or "late")))
        left.append(call)
        await asyncio.sleep(0)
        return "done"

    run = book.start(agent(order), run_id="r")
    run.wait()
    kinds = [record.kind for record in run.journal()]
    assert kinds.index("step.value") < kinds.index("tool.result")

    async def too_late():
        with pytest.raises(UsageError, match="already returned"):
            await left[1].step("more", lambda: 1)

    book.core.user.call(too_late)


def test_an_unbound_call_cannot_ask():
    async def ask():
        await ToolCall("x").ask("?")

    with pytest.raises(UsageError, match="while the tool runs"):
        asyncio.run(ask())


def test_a_sub_agents_question_is_answered_at_its_root_by_its_own_id(book):
    @tool(replay="safe")
    async def ask(*, call: ToolCall) -> str:
        return await call.ask("Which?", str)

    clerk = agent(ask, name="clerk")
    run = book.start(
        Agent(
            "boss",
            model=ScriptedModel([ToolCall("hand", {"input": "x"}), "done"]),
            tools=[sub_agent("hand", "Hands it on.", clerk)],
        ),
        run_id="r",
    )
    wait_until(lambda: run.status == "waiting")
    (id_,) = of(run, Pause)[-1].wait.questions
    assert id_ == "r~agent~0~1.agent.0.1/question"
    run.answer(id_, "that one")
    assert run.wait() == "done"
    assert run.check()


def test_a_handler_uses_named_and_positional_calls_side_by_side(book):
    effects = []

    async def pay() -> str:
        effects.append("pay")
        return "receipt"

    async def note(call: ToolCall) -> str:
        effects.append(call.name)
        return "noted"

    @handler("mixed")
    async def mixed(ctx):
        run, journal = await ctx.workflow(), await ctx.journal()
        assert await ctx.workflow() is run
        paid, noted = await asyncio.gather(run.step("pay", pay), journal.tool(ToolCall("note"), "unsafe", note))
        ok = await run.ask("ok", "Send it?", bool)
        await run.sleep("a moment", 0.2)
        await ctx.complete([paid, noted.value(), ok])

    run = book.start(mixed, run_id="r")
    assert waiting(run) == ["ok"]
    run.answer("ok", True)
    assert run.wait() == ["receipt", "noted", True]
    assert sorted(effects) == ["note", "pay"]
    assert run.check()


def test_a_pause_of_one_kind_of_call_waits_for_the_other(book):
    """A pause is the holder's last record, so calls of the other kind must be recorded first."""
    asked, effects = threading.Event(), []

    async def slow(_=None) -> str:
        while not asked.is_set():  # noqa: ASYNC110 - another thread sets it
            await asyncio.sleep(0.005)
        effects.append("slow")
        return "slow"

    async def asks(call: ToolCall) -> bool:
        return await call.ask("Go on?", bool)

    @handler("tool-asks")
    async def tool_asks(ctx):
        run, journal = await ctx.workflow(), await ctx.journal()
        await asyncio.gather(run.step("slow", slow), journal.tool(ToolCall("asks"), "safe", asks))
        await ctx.complete("done")

    @handler("run-asks")
    async def run_asks(ctx):
        run, journal = await ctx.workflow(), await ctx.journal()
        await asyncio.gather(run.ask("ok", "Go on?", bool), journal.tool(ToolCall("slow"), "unsafe", slow))
        await ctx.complete("done")

    for what in (tool_asks, run_asks):
        asked.clear()
        effects.clear()
        run = book.start(what)
        wait_until(lambda run=run: of(run, Question))
        time.sleep(0.2)  # no pause may be written meanwhile, so there is nothing to await
        assert not of(run, Pause)
        asked.set()
        run.answer(*waiting(run), True)
        assert run.wait() == "done"
        assert effects == ["slow"]
        assert run.check()


def test_a_turn_ends_only_after_its_steps_have_finished(book):
    @handler("hasty")
    async def hasty(ctx):
        run = await ctx.workflow()
        task = asyncio.create_task(run.step("late", asyncio.sleep, 0.1))
        await asyncio.sleep(0)
        await ctx.complete("done")
        await task

    run = book.start(hasty, run_id="r")
    assert run.wait() == "done"
    assert [record.kind for record in run.journal()] == ["claim", "step.attempt", "step.value", "commit"]


@pytest.mark.parametrize("kind", ["handler", "workflow"])
def test_a_turn_does_not_end_while_one_of_its_calls_waits(book, kind):
    async def left(run):
        asyncio.create_task(run.ask("ok", "Go on?", bool))  # noqa: RUF006 - what is left behind
        await asyncio.sleep(0)

    @handler("h")
    async def h(ctx):
        await left(await ctx.workflow())
        await ctx.complete("done")

    @workflow("w")
    async def w(run, _):
        await left(run)
        return "done"

    run = book.start({"handler": h, "workflow": w}[kind], run_id="r")
    assert waiting(run) == ["ok"]
    run.answer("ok", True)
    assert run.wait() == "done"


def test_a_step_in_flight_is_recorded_before_its_handlers_failure(book):
    @handler("fails")
    async def fails(ctx):
        run = await ctx.workflow()
        asyncio.create_task(run.step("pay", asyncio.sleep, NEVER))  # noqa: RUF006 - it is cut
        while not (await ctx.journal())._target.writer.fold.facts.steps:  # noqa: ASYNC110 - no event exists
            await asyncio.sleep(0.005)
        raise Failure("no")

    run = book.start(fails, run_id="r")
    with pytest.raises(Exception, match="Failure: no"):
        run.wait()
    kinds = [record.kind for record in run.journal() if record.kind != "timer.fired"]  # of the sleeps above
    assert kinds[1:] == ["step.attempt", "step.error", "commit"]


def test_a_step_in_flight_is_recorded_when_its_run_is_cancelled(book):
    @handler("long")
    async def long(ctx):
        run = await ctx.workflow()
        task = asyncio.create_task(run.step("pay", asyncio.sleep, NEVER))
        await asyncio.wait({task}, timeout=None)

    run = book.start(long, run_id="r")
    wait_until(lambda: "step.attempt" in [record.kind for record in run.journal()])
    run.cancel()
    wait_until(lambda: "step.error" in [record.kind for record in run.journal()])
    assert run.check()


def test_a_handlers_own_run_used_within_one_of_its_tools_pauses_the_turn_and_does_not_hang(book):
    @handler("inner")
    async def inner(ctx):
        run, journal = await ctx.workflow(), await ctx.journal()

        async def asks(call):
            return await run.ask("ok", "Go on?", bool)

        safe = await journal.tool(ToolCall("asks"), "safe", asks)
        unsafe = await journal.tool(ToolCall("sleeps"), "unsafe", lambda call: run.sleep("x", 60))
        await ctx.complete([safe.value(), unsafe.error.type])

    run = book.start(inner, run_id="r")
    run.answer(*waiting(run), True)
    assert run.wait() == [True, "ConfigError"]
