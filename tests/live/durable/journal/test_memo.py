"""Storage and read costs of long runs, and invalid memos (internals/journal.md, Memo and State)."""

import asyncio
import dataclasses
import secrets

import pytest
from pydantic_core import to_json
from support.deadlines import DEADLINE
from support.journal_steps import Step

from agentbook import Agent, ScriptedModel, ToolCall, tool
from agentbook.durable.journal import fold_cache
from agentbook.durable.journal.reader import FoldCache, read_fold, read_journal
from agentbook.durable.journal.records import Commit, StepValue, decode
from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.client.streams import JOURNAL, MEMO

TURNS = 200


@pytest.fixture(autouse=True)
def memos_of_short_journals(monkeypatch):
    """Lower the memo threshold, so that short journals get memos."""
    monkeypatch.setattr(fold_cache, "_SMALLEST_MEMO", 4000)


@pytest.fixture
async def step(connection):
    step = Step(connection)
    yield step
    await step.audit()


async def read_by(target, settings, run):
    """Return the fold that a new process loads, and the bytes that it receives."""
    fresh = await connect(target, settings)
    try:
        before = fresh._transport._client.stats["in_bytes"]
        fold = await read_fold(fresh, run, "agent", None, FoldCache())
        return fold, fresh._transport._client.stats["in_bytes"] - before
    finally:
        await fresh.close()


@dataclasses.dataclass
class Figures:
    """What a run of many turns stored and read.

    Attributes:
        turns: bytes of each turn's records, without full states.
        full: bytes of the full states.
        state: bytes of the state at the end.
        read: bytes that an open of the last turn reads.
    """

    turns: list[int]
    full: int
    state: int
    read: int


@pytest.fixture
def figures(book):
    @tool(replay="safe")
    def look_up(number: int) -> str:
        return f"{number}: " + "what was found " * 100

    replies = [ToolCall("look_up", {"number": number}) for number in range(TURNS - 1)]
    agent = Agent("clerk", model=ScriptedModel([*replies, "done"]), tools=[look_up], max_iterations=TURNS)
    assert book.start(agent, "go", run_id="r").wait(DEADLINE) == "done"

    async def measure():
        turns, full = [0] * TURNS, 0
        subject = book.core.connection.names.journal("r", "agent")
        async for stored in book.core.connection.read(JOURNAL, subject, upto=None):
            record = decode(stored.data, stored.seq)
            size = len(stored.data)
            if isinstance(record, Commit) and record.snapshot is None:
                full += len(to_json(record.state))
                size -= len(to_json(record.state))
            turns[record.iteration] += size
        fold, read = await read_by(book.core.target, book.settings, "r")
        return Figures(turns, full, len(to_json(fold.state)), read)

    return book.core.service.call(measure)


def test_storage_per_turn_is_constant_and_open_reads_twice_the_state(figures, capsys):
    first, last = figures.turns[1:21], figures.turns[-21:-1]
    ratio = sum(last) / sum(first)
    everything = sum(figures.turns)
    with capsys.disabled():
        print(
            f"\n{TURNS} turns: {sum(first) / 20:,.0f} bytes a turn at the start, {sum(last) / 20:,.0f} at the end "
            f"({ratio:.2f}×); full states {figures.full:,} of {everything + figures.full:,} bytes; "
            f"state {figures.state:,} bytes, an open of the last turn reads {figures.read:,} "
            f"({figures.read / figures.state:.2f}×)"
        )
    assert ratio < 1.5
    assert figures.full < everything * 1.5
    assert figures.read < 2.2 * figures.state


async def grown(step, turns=6):
    """Write a few turns, enough for a memo, and leave the last one open."""
    for turn in range(turns):
        journal = await step.open(iteration=turn, dispatch=turn + 1)
        await journal.tool(ToolCall("a", {"n": turn}), "unsafe", lambda call: asyncio.sleep(0, "y" * 2000))
        await journal.commit("continue", state={"messages": ["x" * 500] * (turn + 1)})
    journal.writer.fold.memo_size = 0
    await fold_cache.store_memo(journal.writer)
    journal = await step.open(iteration=turns, dispatch=turns + 1)
    await journal.tool(ToolCall("a", {"n": turns}), "unsafe", lambda call: asyncio.sleep(0, "y"))
    return journal


async def stored_memo(step):
    return await step.connection.last(MEMO, step.connection.names.memo(step.run, "agent"))


async def from_the_head(step):
    """Fold every record, ignoring any memo."""
    name = step.connection.names.memo(step.run, "agent")
    await step.connection.purge(MEMO, name)
    return await read_fold(step.connection, step.run, "agent", None, FoldCache())


@pytest.mark.anyio
async def test_memo_avoids_reading_from_the_head(step, server, settings):
    await grown(step)
    found = fold_cache.build(fold_cache.parse((await stored_memo(step)).data))
    fold, short = await read_by(server.target, settings, step.run)
    whole, long = await from_the_head(step), (await read_by(server.target, settings, step.run))[1]
    assert fold == whole
    assert found.upto < fold.upto
    assert short < long / 2


@pytest.mark.rule("a-memo-equals-its-journal")
@pytest.mark.anyio
@pytest.mark.parametrize(
    "change",
    [
        lambda fields: {**fields, "claim": "f" * 32},
        lambda fields: {**fields, "n": fields["n"] + 1},
        lambda fields: {**fields, "upto": fields["upto"] + 10_000},
        lambda fields: {**fields, "v": fold_cache.VERSION + 1},
        lambda fields: {**fields, "fold": {}},
        lambda fields: {**fields, "fold": {"$blob": {"sha256": "0" * 64, "size": 3}}},
        lambda fields: "junk",
    ],
    ids=["another claim", "another number", "ahead", "version", "empty", "its blob is gone", "junk"],
)
async def test_foreign_or_malformed_memo_is_ignored(step, change):
    journal = await grown(step)
    fields = fold_cache.parse((await stored_memo(step)).data)
    fields["fold"]["state"] = {"messages": ["a lie"]}
    name = step.connection.names.memo(step.run, "agent")
    await step.connection.publish(name, to_json(change(fields)))
    fold = await read_fold(step.connection, step.run, "agent", None, FoldCache())
    assert fold == journal.writer.fold


@pytest.mark.anyio
async def test_missing_or_stale_memo_only_costs_time(step):
    journal = await grown(step)
    old = (await stored_memo(step)).data
    journal.writer.fold.memo_size = 0
    for number in range(20):
        await journal.writer.append(StepValue(name=f"x{number}", value="y" * 2000 + str(number)))
    await fold_cache.store_memo(journal.writer)
    assert (await stored_memo(step)).data != old
    await step.connection.publish(step.connection.names.memo(step.run, "agent"), old)
    fold = await read_fold(step.connection, step.run, "agent", None, FoldCache())
    assert fold == await from_the_head(step) == journal.writer.fold


@pytest.mark.anyio
async def test_oversized_memo_is_stored_in_the_object_store(connection):
    step = Step(connection)
    messages = []
    for turn in range(20):
        journal = await step.open(iteration=turn, dispatch=turn + 1)
        await journal.tool(ToolCall("a"), "safe", lambda call: asyncio.sleep(0, "y" * 100_000))
        messages = [*messages, secrets.token_urlsafe(150_000)]  # it cannot be compressed
        await journal.commit("continue", state={"messages": messages})
        await fold_cache.store_memo(journal.writer)
    stored = await stored_memo(step)
    assert len(stored.data) < 1000
    upto = fold_cache.parse(stored.data)["upto"]
    # Without the records before it, only the memo can tell the state.
    await connection.api.call(f"STREAM.PURGE.{connection.names.stream(JOURNAL)}", {"filter": step.subject, "seq": upto})
    fold = await read_fold(connection, step.run, "agent", None, FoldCache())
    assert fold.state == {"messages": messages}


def test_check_finds_an_incorrect_memo(book):
    run = book.start(Agent("clerk", model=ScriptedModel(["done"])), "go", run_id="r")
    assert run.wait() == "done"

    async def remembered():
        fold = await read_fold(book.core.connection, "r", "agent", None, FoldCache())
        last = (await read_journal(book.core.connection, "r", "agent"))[-1]
        return fold_cache.Memo(fold.upto, last.claim, last.n, fold)

    truth = book.core.service.call(remembered)
    lie = dataclasses.replace(truth, fold=dataclasses.replace(truth.fold, state={"messages": ["a lie"]}))
    name = book.core.connection.names.memo("r", "agent")
    book.core.service.call(book.core.connection.publish, name, lie.encode())
    (violation,) = run.check().violations
    assert violation.rule == "the memo agrees with the journal"
    assert "state" in violation.text
    book.core.service.call(book.core.connection.publish, name, truth.encode())
    assert run.check()
