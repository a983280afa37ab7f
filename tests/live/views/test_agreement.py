"""The lists, the dashboard and the tabs of a card say the same about a run."""

import asyncio
import threading
from contextlib import suppress

import pytest
from support.deadlines import DEADLINE
from support.processes import wait_until
from support.pydantic_ai_agents import Shop, no_answer

from agentbook import (
    Agent,
    Budget,
    RunHalted,
    RunWaiting,
    SagaAborted,
    ScriptedModel,
    ToolCall,
    crashlab,
    sub_agent,
    tool,
    workflow,
)
from agentbook.live_views.book_follower import LiveRuns
from agentbook.views.dashboard import RunQuery


@pytest.fixture
def row(book):
    """Return a function that reads the only row of a live dashboard, as its widget receives it."""
    live = LiveRuns(book)

    async def close():
        live.close()

    yield lambda: book.core.service.call(live.dashboard, 10, RunQuery()).lines[0].to_json()
    book.core.service.call(close)


def listed(book):
    return book.runs()._repr_mimebundle_()["text/plain"].splitlines()[-1]


def tabs(run):
    return [str(run.chat), str(run.timeline), run.graph().to_format("mermaid")]


def test_each_request_of_another_librarys_agent_is_a_turn(book, row):
    run = book.start(Shop("pay", "pay", "pay").agent, "go")
    assert run.result().turns == 4
    assert listed(book).partition("UTC")[2].split()[0] == "4"
    wait_until(lambda: row()["turns"] == 4)


def test_a_list_says_what_a_rollback_has_left(book, row):
    @workflow()
    async def trip(run, _):
        with suppress(SagaAborted):
            async with run.saga():
                await run.step("mail", lambda: "sent", replay="unsafe")
                raise ValueError("no hotel")

    book.start(trip, None).wait()
    assert listed(book).endswith("not compensated: mail")
    wait_until(lambda: row()["detail"] == "not compensated: mail")
    assert row()["turns"] is None


def test_a_conversation_that_waits_keeps_its_warning(book):
    shop = Shop("pay")
    shop.paying = no_answer
    run = book.start(shop.agent, "go", conversation=True)
    run.wait()
    assert run.timeline.head.check == run.info.warning == "check whether pay went through"
    assert listed(book).endswith(run.info.warning)


def test_the_dashboard_shows_an_answer_with_its_own_question(book, row):
    run = book.start(Agent("desk", model=ScriptedModel(["Paris", "Rome"])), "France?", conversation=True)
    run.wait()
    run.follow_up("Italy?")
    wait_until(lambda: (row()["asked"], row()["answer"]) == ("Italy?", "Rome"))


@pytest.mark.anyio
async def test_a_block_is_running_only_until_it_is_left(book, row):
    with suppress(ValueError):
        async with book.run("import") as run:
            await run.step("load", lambda: 1)
            assert run.handle.timeline.head.word == run.handle.info.status_text == "running"
            raise ValueError("a bug")
    assert run.handle.timeline.head.word == run.handle.info.status_text == "waiting"
    assert "◌ waiting" in listed(book)
    assert row()["status_label"] == "◌ waiting"


def test_each_view_states_a_denial_once(book):
    @tool(replay="unsafe", approve=True)
    def pay() -> None: ...

    run = book.start(Agent("desk", model=ScriptedModel([ToolCall("pay"), "Sorry."]), tools=[pay]), "Pay.")
    with pytest.raises(RunWaiting):
        run.wait(until="pause")
    run.deny("1.1", reason="too much")
    run.wait()
    for shown in tabs(run):
        assert (shown.lower().count("denied"), shown.count("too much")) == (1, 1)
    assert run.calls().find("pay").ms is None


@pytest.mark.parametrize("limit", [{"max_iterations": 1}, {"budget": Budget(max_model_calls=1)}])
def test_a_halt_names_a_sub_agent_without_its_id(book, limit):
    @tool(read_only=True)
    def look() -> None: ...

    clerk = Agent("clerk", model=ScriptedModel([ToolCall("look"), "Found."]), tools=[look], **limit)
    model = ScriptedModel([ToolCall("ask", {"input": "Look."})])
    run = book.start(Agent("desk", model=model, tools=[sub_agent("ask", "Ask the clerk.", clerk)]), "Go.")
    with pytest.raises(RunHalted, match="of agent clerk is 1") as halt:
        run.wait()
    assert "~" not in str(halt.value)


@pytest.mark.parametrize("command", ["stop", "cancel"])
def test_a_tool_that_is_ended_shows_how_long_it_has_run(book, command):
    has_worked = threading.Event()

    @tool(read_only=True)
    async def search() -> None:
        await asyncio.sleep(0.1)
        has_worked.set()
        await asyncio.Event().wait()

    agent = Agent("desk", model=ScriptedModel([ToolCall("search")]), tools=[search])
    run = book.start(agent, "Go.", conversation=True)
    assert has_worked.wait(DEADLINE)
    getattr(run, command)()
    wait_until(lambda: run.calls().find("search").end)
    assert run.calls().find("search").ms >= 90


def test_no_view_shows_the_step_in_which_an_adapter_notes_a_failure(book):
    run = book.start(Shop("unknown", "unknown").agent, "go")
    with pytest.raises(RunHalted):
        run.wait()
    assert not [shown for shown in tabs(run) if "failed-" in shown]


def test_a_run_whose_process_was_killed_is_interrupted_in_every_list(book, row):
    agent = Agent("desk", model=ScriptedModel(["Done."]))
    with crashlab.holder(agent, start="r", input="Go.", fault="after_model") as process:
        process.wait()
    wait_until(lambda: book.get("r").timeline.head.word == "interrupted")
    assert book.runs()._repr_mimebundle_()["text/plain"].startswith("runs · 1 interrupted")
    wait_until(lambda: row()["status_text"] == "interrupted")


@pytest.mark.anyio
async def test_the_totals_say_that_an_edited_block_may_not_have_replayed_every_step(new_book):
    for value, is_warned in (("old", False), ("new", True)):
        with new_book() as book:
            async with book.run("r") as run:
                await run.step("save", str, value, replay="safe")
            assert ("still calls" in run.handle.timeline.totals) == is_warned
