"""Tools and models that raise unusual exceptions, and holders that ignore cancellation."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time

import pytest
from support.deadlines import DEADLINE

from agentbook import Agent, RunCancelledError, RunHalted, ScriptedModel, ToolCall, ValueNotJournalable, tool
from agentbook.durable.runs.liveness import Holder

RAISED = [SystemExit, KeyboardInterrupt, GeneratorExit, type("Mine", (BaseException,), {})]


def agent_with(name, raises):
    return Agent(name, model=ScriptedModel([ToolCall(raises.name), "I saw an error."]), tools=[raises])


@pytest.mark.parametrize("kind", RAISED, ids=lambda kind: kind.__name__)
@pytest.mark.parametrize("plain", [False, True], ids=["async", "plain"])
def test_a_tool_exception_is_its_result_and_other_runs_continue(book, kind, plain):
    def in_thread():
        raise kind("enough")

    async def on_loop():
        raise kind("enough")

    raises = tool(replay="safe", name="raises")(in_thread if plain else on_loop)
    run = book.start(agent_with("breaks", raises), "go", run_id="breaks")
    assert run.wait() == "I saw an error."
    (result,) = [record for record in run.journal() if record.kind == "tool.result"]
    assert result.error.type == kind.__name__
    assert book.start(Agent("other", model=ScriptedModel(["fine"])), "go").wait() == "fine"


@pytest.mark.parametrize("kind", RAISED, ids=lambda kind: kind.__name__)
def test_a_model_exception_halts_only_its_run(book, kind):
    async def model(request):
        raise kind("enough")

    with pytest.raises(RunHalted, match=kind.__name__):
        book.start(Agent("breaks", model=model), "go", run_id="breaks").wait()
    assert book.start(Agent("other", model=ScriptedModel(["fine"])), "go").wait() == "fine"


def test_an_unprintable_exception_is_still_recorded(book):
    class Broken(Exception):
        def __str__(self):
            raise ValueError("no text")

    @tool(replay="unsafe")
    async def raises():
        raise Broken

    run = book.start(agent_with("breaks", raises), "go", run_id="breaks")
    assert run.wait() == "I saw an error."
    (result,) = [record for record in run.journal() if record.kind == "tool.result"]
    assert (result.error.type, result.error.message) == ("Broken", "<str() raised ValueError>")


def test_a_non_json_number_from_a_model_does_not_break_the_next_turn(book):
    @tool(replay="safe")
    async def raises(x: float) -> bool:
        return x != x

    agent = Agent("nan", model=ScriptedModel([ToolCall("raises", {"x": float("nan")}), "done"]), tools=[raises])
    run = book.start(agent, "go")
    assert run.wait() == "done"
    (result,) = [record for record in run.journal() if record.kind == "tool.result"]
    assert result.output is True  # NaN is what the tool saw


def test_plain_tools_that_wait_do_not_keep_others_from_starting(book):
    gate = threading.Barrier(40, timeout=DEADLINE)

    @tool(replay="safe")
    def meet() -> bool:
        gate.wait()
        return True

    model = ScriptedModel([[ToolCall("meet") for _ in range(40)], "met"])
    assert book.start(Agent("crowd", model=model, tools=[meet]), "go").wait() == "met"


@pytest.mark.rule("a-task-belongs-to-its-holder")
def test_a_holder_that_was_fenced_does_not_pass_for_a_live_one(new_book):
    running, release = threading.Event(), threading.Event()

    async def model(request):
        running.set()
        while not release.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(0.05)
        return "late"

    stubborn = new_book(concurrency=1, heartbeat=0.05)  # a heartbeat notices the fence
    stubborn.start(Agent("clerk", model=model), "go", run_id="r")
    assert running.wait(DEADLINE)
    holding = threading.Event()

    async def successor(request):
        holding.set()
        await asyncio.to_thread(release.wait, DEADLINE)
        return "answered"

    second = new_book()
    second.register(Agent("clerk", model=successor))
    run = second.attach("r", force=True)
    assert holding.wait(DEADLINE)
    newest = [record.claim for record in run.journal() if record.kind == "claim"][-1]
    end, alone = time.monotonic() + DEADLINE, 0
    while alone < 3:
        answers = second.core.service.call(
            second.core.connection.survey, second.core.connection.names.holder("r", "agent"), 0.2
        )
        alone = alone + 1 if [Holder.model_validate_json(each).claim for each in answers] == [newest] else 0
        assert time.monotonic() < end, "the fenced holder still answers for the run"
    release.set()
    assert run.wait() == "answered"


def test_a_worker_whose_loop_is_blocked_does_not_keep_new_runs_from_others(new_book):
    blocking, release = threading.Event(), threading.Event()

    async def model(request):
        if request.messages[0].content == "block":
            blocking.set()
            release.wait(DEADLINE)
        return "done"

    clerk = Agent("clerk", model=model)
    first = new_book(ack_wait=1)  # a task that the blocked worker has fetched returns after the ack wait
    stuck = first.start(clerk, "block", run_id="stuck")
    assert blocking.wait(DEADLINE)
    second = new_book()
    second.register(Agent("clerk", model=clerk.model))
    runs = [second.start(clerk, "go", run_id=f"r{number}") for number in range(10)]
    try:
        assert [run.wait() for run in runs] == ["done"] * 10
    finally:
        release.set()
    assert stuck.wait() == "done"


def test_secrets_are_in_no_title_label_or_reason(book):
    book.redact("hunter2-hunter2", "PASSWORD")
    run = book.start(
        Agent("clerk", model=ScriptedModel(["done"])),
        "go",
        run_id="r",
        title="with hunter2-hunter2",
        labels={"hunter2-hunter2": "x hunter2-hunter2"},
    )
    run.wait()
    assert "hunter2" not in str(run.info)
    assert run.info.title == "with «redacted: PASSWORD»"

    waits = threading.Event()

    async def model(request):
        waits.set()
        await asyncio.Event().wait()

    cut = book.start(Agent("waiter", model=model), "go", run_id="cut")
    assert waits.wait(DEADLINE)
    cut.cancel("it said hunter2-hunter2")
    with pytest.raises(RunCancelledError, match="it said «redacted: PASSWORD»"):
        cut.wait()


def test_a_title_that_no_record_can_carry_is_refused_by_name(book):
    with pytest.raises(ValueNotJournalable, match="title"):
        book.start(Agent("clerk", model=ScriptedModel(["done"])), "go", title="\ud800")
    assert book.runs() == []
