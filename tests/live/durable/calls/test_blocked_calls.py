"""Blocked tool calls: their siblings finish first, and one pause covers them all (internals/calls.md, Waiting)."""

import asyncio
from datetime import timedelta

import pytest
from support.journal_steps import Step, outcome
from support.processes import wait_until
from support.tool_calls import prepared_call

from agentbook import Agent, ScriptedModel, ToolCall, handler, tool
from agentbook.base.errors import CancelSignal, Fenced, OutcomeUnknown, QuestionPending, ResumeHalt, Sleeping
from agentbook.durable.journal.records import ToolResult, timestamp

SOON, LATER = "2026-03-01T09:30:00.000Z", "2026-03-01T10:30:00.000Z"


@pytest.fixture
async def step(connection):
    step = Step(connection)
    yield step
    await step.audit()


def ends(name, end, replay="safe", on_unknown="tell_model"):
    """Return a tool call with the given outcome."""

    async def run(call):
        if isinstance(end, BaseException):
            raise end
        return end

    return prepared_call(ToolCall(name), replay, run, on_unknown=on_unknown)


def asks(name):
    return ends(name, QuestionPending("r", f"{name}?", "Really?"))


def sleeps(name, until):
    return ends(name, Sleeping("r", name, until))


async def paused(step, *executions):
    """Return the signal that a turn with these calls raises, and the pause that it records."""
    journal = await step.open()
    raised = await outcome(journal.tools(executions))
    return raised, (await step.records())[-1], journal


@pytest.mark.anyio
async def test_a_blocked_safe_call_pauses_the_run_and_runs_again_afterwards(step):
    raised, pause, journal = await paused(step, asks("a"))
    assert isinstance(raised, QuestionPending)
    assert (pause.kind, pause.reason, pause.wait.questions, pause.wait.until) == ("pause", "question", ["a?"], None)
    assert raised.seq == pause.seq
    assert await outcome(journal.tool(ToolCall("b"), "safe", ends("b", 1).run)) is raised
    again = await step.open(dispatch=2)
    assert [each.value() for each in await again.tools([ends("a", "done")])] == ["done"]
    assert (await step.kinds()).count("tool.intent") == 1


@pytest.mark.anyio
async def test_siblings_finish_and_are_recorded_before_the_pause(step):
    slow = asyncio.Event()

    async def last(call):
        await slow.wait()
        return "slow"

    turn = asyncio.create_task(paused(step, asks("a"), prepared_call(ToolCall("b"), "unsafe", last), sleeps("c", SOON)))
    await asyncio.sleep(0.05)  # the blocked calls must have no effect meanwhile, so there is nothing to await
    assert "pause" not in await step.kinds()
    slow.set()
    raised, pause, _ = await turn
    assert isinstance(raised, QuestionPending)
    records = await step.records()
    assert [record.output for record in records if isinstance(record, ToolResult)] == ["slow"]
    assert records[-1] == pause


@pytest.mark.anyio
async def test_several_questions_and_sleeps_share_one_pause_that_any_of_them_ends(step):
    raised, pause, _ = await paused(step, sleeps("late", LATER), asks("a"), sleeps("soon", SOON), asks("b"))
    assert (pause.reason, pause.wait.until, pause.wait.questions) == ("question", SOON, ["a?", "b?"])
    assert (type(raised), raised.question) == (QuestionPending, "a?")


@pytest.mark.anyio
async def test_a_pause_for_several_sleeps_ends_with_the_earliest(step):
    raised, pause, _ = await paused(step, sleeps("late", LATER), sleeps("soon", SOON))
    assert (pause.reason, pause.wait.until, pause.wait.questions) == ("sleep", SOON, None)
    assert (type(raised), raised.name) == (Sleeping, "soon")


@pytest.mark.anyio
async def test_a_halt_outranks_questions_and_sleeps(step):
    child = f"{step.run}~1"
    unknown = ends("charge", OutcomeUnknown("no answer"), "unsafe", "halt")
    inner = ends("child", ResumeHalt(child, f"{child}.agent.0.0", "pay", "the line\nbroke"))
    raised, pause, _ = await paused(step, asks("a"), sleeps("s", SOON), inner, unknown)
    assert (pause.reason, pause.wait) == ("halt", None)
    assert pause.subjects == [f"{child}.agent.0.0", f"{step.run}.agent.0.3"]
    assert pause.cause.splitlines() == [
        f"pay may or may not have happened ({child}.agent.0.0): the line broke",
        f"charge may or may not have happened ({step.run}.agent.0.3): no answer",
    ]
    assert (type(raised), raised.run, raised.subject, raised.seq) == (
        ResumeHalt,
        child,
        f"{child}.agent.0.0",
        pause.seq,
    )


@pytest.mark.anyio
@pytest.mark.parametrize("dies", ["fenced", "cancelled"])
async def test_a_signal_that_ends_the_holder_outranks_blocked_calls(step, dies):
    journal = await step.open()

    async def ended(call):
        if dies == "cancelled":
            journal.stop(CancelSignal("it was cancelled"))
        else:
            await step.open(dispatch=2, worker="kernel 2")
        return 1

    kind = {"fenced": Fenced, "cancelled": CancelSignal}[dies]
    assert isinstance(await outcome(journal.tools([asks("a"), prepared_call(ToolCall("b"), "safe", ended)])), kind)
    assert "pause" not in await step.kinds()


@pytest.mark.anyio
async def test_the_run_never_pauses_for_an_unsafe_call(step):
    journal = await step.open()
    outcome = await journal.tool(ToolCall("a"), "unsafe", asks("a").run)
    assert "only a safe tool" in outcome.interrupted.cause
    assert await step.kinds() == ["claim", "tool.intent", "tool.result"]


def test_a_sleeping_tool_occupies_no_worker_and_wakes_up(new_book, clock):
    book, wakes = new_book(clock=clock), []

    @tool(replay="safe")
    async def wait(*, call: ToolCall) -> str:
        now = clock.now()
        if not wakes:
            wakes.append(now + timedelta(minutes=1))
            raise Sleeping(call.run, "cool off", timestamp(wakes[0]))
        return "awake" if now >= wakes[0] else "too early"

    model = ScriptedModel([ToolCall("wait", {}), "done"])
    run = book.start(Agent("waits", model=model, tools=[wait]), run_id="r")
    wait_until(lambda: run.status == "waiting")
    clock.advance(timedelta(seconds=61))
    assert run.wait() == "done"
    assert [record.output for record in run.journal() if isinstance(record, ToolResult)] == ["awake"]
    assert [record.reason for record in run.journal() if record.kind == "pause"] == ["sleep"]
    assert run.check()


def test_a_handlers_own_tool_call_pauses_for_a_question_too(book):
    answered = []

    @handler("asks")
    async def asks(ctx):
        journal = await ctx.journal()

        async def ask(call):
            if not answered:
                raise QuestionPending(call.run, "ok", "Go on?")
            return answered[0]

        await ctx.complete((await journal.tool(ToolCall("ask"), "safe", ask)).value())

    run = book.start(asks, run_id="r")
    wait_until(lambda: run.status == "waiting")
    answered.append("yes")
    run.answer("ok", "yes")
    assert run.wait() == "yes"
    assert run.check()
