"""`book.calls()` has the rows of `run.calls()` for every kind of run, and the CLI exports them."""

from datetime import timedelta

import pandas as pd
import pytest
from support.deadlines import DEADLINE

from agentbook import (
    Agent,
    AgentbookWarning,
    ModelReply,
    RunHalted,
    ToolCall,
    UsageError,
    crashlab,
    sub_agent,
    tool,
    workflow,
)
from agentbook.book.dataset import journal_scan
from agentbook.book.dataset.call_table import CallFilter, CallTable
from agentbook.jetstream.client import reading
from agentbook.jetstream.client.streams import RUNS

USAGE = {"input_tokens": 10, "output_tokens": 2, "cost": 0.5}
LARGE = "x" * 300_000


@tool(replay="unsafe", on_unknown="halt")
async def refund(order: str) -> str:
    """Refund an order."""
    if order == "bad":
        raise LookupError("no such order")
    return LARGE if order == "large" else order


async def model(request):
    last = request.messages[-1]
    if last.role != "user":
        return ModelReply(text="Done.", usage=USAGE)
    offered = request.tools[0]
    [parameter] = offered.schema["properties"]
    return ToolCall(offered.name, {parameter: last.content})


clerk = Agent("clerk", model=model, tools=[refund])
boss = Agent("boss", model=model, tools=[sub_agent("ask", "Ask the clerk.", clerk)])


@workflow()
async def billing(run, _):
    await run.step("charge", str, 1)
    await run.step("charge", str, 2)
    await run.ask("ship", "Ship it?")


def finished(book, agent, text, run_id):
    run = book.start(agent, text, run_id=run_id)
    run.wait()
    return run


def assert_agrees(book):
    runs = reversed(book.runs())
    expected = pd.concat([book.get(run.id).calls().to_frame() for run in runs], ignore_index=True)
    table = book.calls(values=True)
    pd.testing.assert_frame_equal(table[expected.columns], expected)
    pd.testing.assert_frame_equal(book.calls(), table.drop(columns=["input", "output"]))
    return table


def test_the_table_has_the_calls_of_every_kind_of_run(book, monkeypatch):
    waiting = book.start(billing, run_id="waiting")
    for run in [book.start(boss, text, run_id=text) for text in ("good", "bad", "large")]:
        run.wait()
    waiting.pending()
    with pytest.warns(AgentbookWarning, match="no new call"):
        book.get("good").fork().wait()
    book.purge(finished(book, boss, "secret", "purged").id)

    table = assert_agrees(book)
    assert "purged" not in set(table["root"])
    assert LARGE in list(table["output"])
    assert set(table[table["fork"] & (table["kind"] == "model")]["origin"]) == {"from the original"}
    assert table["cost"].sum() == book.costs().total.cost == 3
    assert list(book.calls(tool="charge")["position"]) == ["charge", "charge·2"]

    monkeypatch.setattr(reading, "_BATCH", 7)
    monkeypatch.setattr(journal_scan, "BUFFER_BYTES", 9000)
    pd.testing.assert_frame_equal(book.calls(values=True), table)


def test_the_table_shows_what_a_crash_has_left(book):
    crashlab.holder(boss, start="crashed", input="good", fault="inside_tool:refund", settings=book.settings).wait()
    assert_agrees(book)
    with pytest.raises(RunHalted):
        finished(book, boss, "good", "crashed")
    assert {"from the journal", "outcome unknown"} <= set(assert_agrees(book)["origin"])


def test_filters_select_calls(new_book, clock):
    book = new_book(clock=clock)
    finished(book, boss, "bad", "old")
    clock.advance(timedelta(days=8))
    book.map(clerk, ["good", "bad"], name="march")

    failed = book.calls(tool=refund, status="failed")
    assert failed[["agent", "position", "batch"]].to_numpy().tolist() == [
        ["clerk", "1.1/1.1", None],
        ["clerk", "1.1", "march"],
    ]
    assert set(book.calls(since="7d")["batch"]) == set(book.calls(batch="march")["batch"]) == {"march"}
    assert set(book.calls(until="7d")["root"]) == {"old"}
    assert book.calls(agent=boss)["agent"].value_counts().to_dict() == {"boss": 3, "clerk": 3}
    assert list(book.calls(agent="clerk")["agent"]) == ["clerk"] * 9
    with pytest.warns(AgentbookWarning, match="No selected run has called 'refun'"):
        assert book.calls(tool="refun").dtypes.equals(failed.dtypes)
    for invalid in ({"status": "halted"}, {"tool": ["refund"]}, {"since": "lately"}):
        with pytest.raises(UsageError, match="Invalid"):
            book.calls(**invalid)


def test_a_list_of_runs_has_one_folded_graph(book):
    book.map(clerk, ["a", "b"], name="march")
    finished(book, clerk, "c", "other")
    drawn = book.runs(batch="march").graph().to_mermaid()
    assert "2 runs" in drawn
    assert drawn.count("refund") == 1


def test_a_period_selects_the_recent_calls_of_an_old_run(new_book, clock):
    @workflow()
    async def patient(run, _):
        await run.step("late", str, await run.ask("ship", "Ship it?"))

    book = new_book(clock=clock)
    run = book.start(patient)
    run.pending(DEADLINE)
    clock.advance(timedelta(days=8))
    run.answer("ship", "yes")
    run.wait()
    assert list(book.calls(since="1d")["name"]) == ["late"]
    assert list(book.calls(until="1d")["name"]) == ["ship"]


def test_only_runs_that_exceed_the_buffer_are_read_by_subject(book, monkeypatch):
    book.map(clerk, list("abc"), name="rows")
    alone = []
    read_stored = journal_scan.read_stored

    def counting(connection, subject):
        alone.append(subject)
        return read_stored(connection, subject)

    monkeypatch.setattr(journal_scan, "read_stored", counting)
    assert len(book.calls()) == 9
    assert not alone
    monkeypatch.setattr(journal_scan, "BUFFER_BYTES", 1000)
    assert len(book.calls()) == 9
    assert len(alone) == 3


def test_runs_may_start_and_be_purged_during_the_pass(book, monkeypatch):
    for name in "abc":
        finished(book, clerk, name, name)
    monkeypatch.setattr(reading, "_BATCH", len(book.get("a").journal()) + 3)
    rows = CallTable(book.core, CallFilter(*[None] * 6), values=False, progress=False).rows_by_run()
    assert next(rows)[0] == "a"
    book.purge("b")
    finished(book, clerk, "d", "d")
    assert list(dict(rows)) == ["c"]


def test_an_unreadable_run_is_omitted_with_a_warning(book):
    finished(book, clerk, "good", "sound")
    finished(book, clerk, "good", "damaged")
    connection = book.core.connection
    book.core.service.call(connection.publish, connection.names.journal("damaged", "agent"), b"junk")
    with pytest.warns(AgentbookWarning, match="omits 1 unreadable run. Run damaged"):
        assert set(book.calls()["root"]) == {"sound"}
    book.core.service.call(connection.purge, RUNS, connection.names.run("damaged"))  # it would fail the audit
