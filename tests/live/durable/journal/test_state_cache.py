"""A book reads from memory what it has stored. A file's bytes are never copied, so a download is another object."""

import contextvars
import gc
import weakref

import pytest
from support.stateful_agents import stored_digests

from agentbook import Agent, ScriptedModel, ToolCall, tool
from agentbook.base.state.values import digest_of
from agentbook.durable.journal import state_store

TABLE = b"t" * 300_000
FILTERED = b"f" * 200_000


@pytest.fixture
def seen():
    return []


@pytest.fixture
def analyst(seen):
    @tool(state_only=True)
    def keep_filtered() -> str:
        """Filter the table."""
        seen.append(ToolCall.state["./table"])
        ToolCall.state["./filtered"] = FILTERED
        return "filtered"

    @tool(state_only=True)
    def read_both() -> str:
        """Read both tables."""
        seen.extend([ToolCall.state["./table"], ToolCall.state["./filtered"]])
        return "read"

    script = [ToolCall("keep_filtered", {}), ToolCall("read_both", {}), "Done."]
    return Agent("analyst", model=ScriptedModel(script), tools=[keep_filtered, read_both])


@pytest.mark.rule("a-table-is-read-from-memory")
def test_calls_download_nothing_that_the_book_has_stored_even_beyond_its_cache(new_book, analyst, seen, monkeypatch):
    monkeypatch.setattr(state_store, "_CACHED_BYTES", 10_000)

    run = new_book().start(analyst, "Filter.", state={"./table": TABLE})
    run.wait()

    assert list(map(id, seen)) == [id(TABLE), id(TABLE), id(FILTERED)]
    assert run.state["./filtered"] is FILTERED


def test_the_check_of_a_finished_cell_downloads_no_table(new_book, analyst, seen):
    book = new_book()
    book.start(analyst, "Filter.", cell="cell", state={"./table": TABLE}).wait()
    seen.clear()

    book.start(analyst, "Filter.", cell="cell", state={"./table": TABLE}).wait()

    assert list(map(id, seen)) == [id(TABLE), id(TABLE), id(FILTERED)]


def test_the_tables_of_earlier_runs_leave_the_memory(new_book, analyst, monkeypatch):
    monkeypatch.setattr(state_store, "_CACHED_BYTES", 10_000)
    book = new_book()
    first = book.start(analyst, "Filter.", state={"./table": TABLE})
    first.wait()

    book.start(analyst, "Filter.", state={"./table": TABLE.upper()}).wait()

    assert first.state["./table"] == TABLE
    assert first.state["./table"] is not TABLE


def test_a_table_that_is_only_in_memory_is_stored_again(new_book, analyst):
    book = new_book()
    first = book.start(analyst, "Filter.", state={"./table": TABLE})
    first.wait()
    book.purge(first.id)
    assert not stored_digests(book)

    book.start(analyst, "Filter.", state={"./table": TABLE}).wait()

    assert {digest_of(TABLE), digest_of(FILTERED)} <= stored_digests(book)


def test_a_context_that_outlives_its_call_keeps_no_value_in_memory(new_book):
    contexts = []
    tables = []

    @tool(state_only=True)
    def read() -> str:
        """Read the table."""
        contexts.append(contextvars.copy_context())  # as every timer and task does
        tables.append(weakref.ref(ToolCall.state["table"]))
        return "read"

    reader = Agent("reader", model=ScriptedModel([ToolCall("read", {}), "Done."]), tools=[read])
    new_book().start(reader, "Read.", state={"table": {1, 2}}).wait()
    gc.collect()

    assert [table() for table in tables] == [None]
