"""A run's variables and files in batches, evaluations, recordings and dry runs, and the routes that refuse them."""

import pytest
from pydantic_evals import Case, Dataset
from support import planned_agents
from support.deadlines import DEADLINE
from support.planned_agents import log, logged
from support.stateful_agents import note, note_taker, recall, stored_bytes

import agentbook
from agentbook import Agent, ConfigError, RunHalted, ToolCall, ValueNotJournalable, handler, tool
from agentbook.testing import assert_replays


@pytest.fixture
def book(new_book):
    planned_agents.reset()
    return new_book()


def test_each_row_has_its_own_state_and_the_values_are_stored_once(book):
    agent = note_taker("note $", "recall")
    table = bytes(range(256)) * 4000

    def rows(*notes, **options):
        state = {"notes": list(notes), "./table": table}
        return book.map(agent, ["a", "b"], name="notes", state=state, times=2, **options)

    first = rows("old")
    assert [book.get(run).state["notes"] for run in first["run"]] == [["old", text] for text in "aabb"]
    assert len(table) < stored_bytes(book) < 1.1 * len(table)
    log.clear()

    assert list(rows("old")["run"]) == list(first["run"])
    assert "request" not in log
    log.clear()
    assert set(rows("new", keep_old=True)["changed"]) == {"variable notes"}
    assert log == []

    assert list(rows("new")["output"]) == [f"noted; new {text}" for text in "aabb"]
    assert stored_bytes(book) < 1.1 * len(table)


def test_a_failed_row_starts_again_from_the_initial_values(book):
    async def model(request):
        if len(request.messages) > 1 and "failed" not in log:
            log.append("failed")
            raise agentbook.Failure("once")
        return "done" if len(request.messages) > 1 else [ToolCall("note", {"text": "a"})]

    agent = Agent("clerk", model=model, tools=[note])
    tables = [book.map(agent, ["a"], name="notes", state={"notes": ["start"]}) for _ in range(2)]

    assert [table["status"][0] for table in tables] == ["failed", "completed"]
    assert book.get(tables[1]["run"][0]).state["notes"] == ["start", "a"]


def test_a_batch_with_an_invalid_state_starts_nothing(book):
    book.core.redactor.add("hunter2hunter2", "PASSWORD")
    agent = note_taker("mail a + ask", more=[tool(name="ask", read_only=True, approve=True)(planned_agents.read)])
    (run,) = book.map(agent, ["a"], name="notes")["run"]
    records = book.get(run).journal()

    with pytest.raises(ValueNotJournalable, match="PASSWORD"):
        book.map(agent, ["a"], name="notes", state={"key": "hunter2hunter2"})
    with pytest.raises(ConfigError, match="state= needs an agent"):
        book.map(handler("idle")(idle), ["a"], name="idle", state={"n": 1})

    assert (book.get(run).status, book.get(run).journal()) == ("waiting", records)


async def idle(ctx):
    await ctx.complete()


def test_an_evaluation_runs_the_tools_that_only_use_the_state(book):
    dataset = Dataset(name="notes", cases=[Case(inputs="a"), Case(inputs="b")])

    report = book.evaluate(note_taker("note $", "recall"), dataset, name="notes", state={"notes": ["start"]})

    assert [case.output for case in report.cases] == ["noted; start a", "noted; start b"]
    assert book.get(report.cases[0].attributes["run"]).state["notes"] == ["start", "a"]


def test_an_evaluation_says_how_to_allow_the_python_tool(book):
    model = agentbook.ScriptedModel([ToolCall("python", {"code": "n"})])
    analyst = Agent("analyst", model=model, tools=[agentbook.python_tool(n=1)])

    with pytest.warns(agentbook.AgentbookWarning, match=r"python_tool\(approve=False\)"):
        book.evaluate(analyst, Dataset(name="sums", cases=[Case(inputs="a")]), name="sums")


def test_a_dry_run_enters_a_sub_agent_and_executes_and_stores_nothing(book, tmp_path):
    boss = note_taker("note a", "helper x", "recall", helper=note_taker("note $", "mail m", approve=True))
    run = book.start(boss, "go", state={"notes": ["start"]})
    (approval,) = run.pending(DEADLINE)
    size = stored_bytes(book)
    log.clear()

    assert_replays(run.export(tmp_path / "waiting.jsonl"), boss)
    assert (log, stored_bytes(book)) == ([], size)

    run.approve(approval.subject)
    run.wait(DEADLINE)
    log.clear()
    assert_replays(run.export(tmp_path / "finished.jsonl"), boss)
    assert log == []


def test_a_recording_runs_the_tools_that_use_the_state_and_cannot_replace_them(book, tmp_path):
    agent = note_taker("note a", "recall")
    try:
        agentbook.record(tmp_path / "answers.jsonl")
        book.start(agent, "go", state={"notes": ["start"]}).wait(DEADLINE)
        log.clear()

        agentbook.record(tmp_path / "answers.jsonl", recorded=True)
        replayed = book.start(agent, "go", state={"notes": ["start"]})
        assert (replayed.wait(DEADLINE), logged("request")) == ("noted; start a", [])

        agentbook.record(tmp_path / "answers.jsonl", recorded=True, tools=["note"])
        with pytest.raises(RunHalted, match=r"Remove it from agentbook\.record"):
            book.start(agent, "go", state={"notes": ["start"]}).wait(DEADLINE)
    finally:
        agentbook.record(None)


@pytest.mark.anyio
async def test_a_call_outside_an_agent_is_refused_before_it_runs(book):
    with pytest.raises(ConfigError, match="a direct call has no run"):
        recall("")
    with pytest.raises(ConfigError, match="Only the tools of an agent"):
        await book.once("event", recall, "")
    with pytest.raises(ConfigError, match="cannot be a compensation"):
        tool(replay="unsafe", compensate=recall)(planned_agents.mail)

    assert log == []
