"""Large values in the object store (internals/journal.md, Where it lives)."""

import asyncio

import pytest
from pydantic_core import to_json
from support.journal_steps import Step, outcome
from support.processes import wait_until

from agentbook import Agent, ScriptedModel, ToolCall, handler, tool
from agentbook.base.errors import JournalTruncated, PayloadTooLarge
from agentbook.durable.journal.payloads import filled, references
from agentbook.durable.journal.reader import FoldCache, audit, read_fold
from agentbook.jetstream.client.streams import JOURNAL, PAYLOADS

LARGE = "ü" + "x" * (3 * 1024 * 1024)


class Fetches:
    """A tool whose result exceeds the message size limit."""

    def __init__(self, value=LARGE):
        self.value = value
        self.starts = 0

    async def run(self, call):
        self.starts += 1
        return self.value

    def agent(self, *more, model=None, **options):
        @tool(replay="unsafe")
        async def fetch(*, call: ToolCall) -> str:
            return await self.run(call)

        return Agent("clerk", model=model or ScriptedModel([ToolCall("fetch"), *more]), tools=[fetch], **options)


@pytest.fixture
def step(connection):
    return Step(connection)


async def stored_bytes(connection):
    """Bytes in the object store, and its stream's name."""
    name = connection.names.stream(PAYLOADS)
    return (await connection.api.call(f"STREAM.INFO.{name}"))["state"]["bytes"], name


async def limit_store(connection, limit):
    name = connection.names.stream(PAYLOADS)
    config = (await connection.api.call(f"STREAM.INFO.{name}"))["config"]
    await connection.api.call(f"STREAM.UPDATE.{name}", {**config, "max_bytes": limit})


def sizes(connection, run):
    async def read():
        subject = connection.names.journal(run, "agent")
        return [len(stored.data) async for stored in connection.read(JOURNAL, subject)]

    return read


def test_value_of_3_mb_works_with_a_1_mb_message_limit(book, new_book):
    fetches = Fetches()
    model = ScriptedModel([ToolCall("fetch"), lambda request: str(len(request.messages[-1].output))])
    agent = fetches.agent(model=model, max_result_characters=None)
    run = book.start(agent, "go", run_id="r")
    assert run.wait() == str(len(LARGE))
    assert fetches.starts == 1
    assert max(book.core.service.call(sizes(book.core.connection, "r"))) < 256 * 1024
    again = new_book()
    assert again.start(agent, "go", run_id="r").wait() == str(len(LARGE))
    assert fetches.starts == 1
    assert run.check()


@pytest.mark.anyio
async def test_large_value_replays_unchanged_and_is_stored_once(step):
    fetches = Fetches({"a": LARGE, "b": [1, None]})
    journal = await step.open()
    live = (await journal.tool(ToolCall("fetch"), "unsafe", fetches.run)).value()
    used, _ = await stored_bytes(step.connection)
    replayed = (await (await step.open(delivery=2)).tool(ToolCall("fetch"), "unsafe", fetches.run)).value()
    assert live == replayed == fetches.value
    assert fetches.starts == 1
    other = await step.open(delivery=3)
    await other.tool(ToolCall("fetch"), "unsafe", fetches.run)
    await other.tool(ToolCall("again"), "unsafe", fetches.run)
    assert (await stored_bytes(step.connection))[0] < used * 1.1
    assert (await audit(step.connection, step.run, "agent"))[0]


@pytest.mark.anyio
@pytest.mark.parametrize("what", ["input", "partial", "response", "state", "output"])
async def test_every_spillable_field_round_trips(step, what):
    async def emits(call):
        await call.emit(LARGE)
        raise asyncio.CancelledError

    journal = await step.open()
    if what == "response":
        assert await journal.model(lambda: asyncio.sleep(0, LARGE)) == LARGE
        assert await (await step.open(delivery=2)).model(lambda: asyncio.sleep(0, "other")) == LARGE
    elif what == "partial":
        await outcome(journal.tool(ToolCall("a"), "unsafe", emits))
        result = await (await step.open(delivery=2)).tool(ToolCall("a"), "unsafe", emits)
        assert result.interrupted.partial == [LARGE]
    elif what == "input":
        call = ToolCall("a", {"text": LARGE})
        await journal.tool(call, "unsafe", lambda call: asyncio.sleep(0, len(call.input["text"])))
        assert (await (await step.open(delivery=2)).tool(call, "unsafe", emits)).value() == len(LARGE)
    else:
        more = {"output": LARGE} if what == "output" else {}
        await journal.commit("complete" if more else "continue", state={"messages": [LARGE]}, **more)
        fold = await read_fold(step.connection, step.run, "agent", None, FoldCache())
        assert fold.state == {"messages": [LARGE]}
    for stored in [stored async for stored in step.connection.read(JOURNAL, step.subject)]:
        assert len(stored.data) < 256 * 1024
    assert (await audit(step.connection, step.run, "agent"))[0]


def test_results_and_responses_wait_while_the_object_store_is_full(book, caplog):
    fetches, model = Fetches(), ScriptedModel([LARGE])
    book.core.call(limit_store, 1_000_000)
    runs = [book.start(fetches.agent("done"), "go"), book.start(Agent("writer", model=model), "go")]
    wait_until(lambda: "agent-payloads" in caplog.text)
    book.core.call(limit_store, -1)
    assert [run.wait() for run in runs] == ["done", LARGE]
    assert (fetches.starts, model.requests) == (1, 1)
    assert [record.error for record in runs[0].journal() if record.kind == "tool.result"] == [None]


@pytest.mark.anyio
@pytest.mark.parametrize("attempt", [1, 2])
async def test_with_the_object_store_full_an_unknown_outcome_stays_unknown(step, attempt):
    async def emits(call):
        await call.emit("x" * 200_000)
        await call.emit("y" * 200_000)
        raise asyncio.CancelledError

    await outcome((await step.open()).tool(ToolCall("charge"), "unsafe", emits))
    await limit_store(step.connection, 1000)
    journal = await step.open(delivery=2, attempt=attempt, dispatch=attempt)
    result = await journal.tool(ToolCall("charge"), "unsafe", emits)
    assert result.error is None
    assert "its partial output is lost" in result.interrupted.cause
    assert (await audit(step.connection, step.run, "agent"))[0]


@pytest.mark.anyio
async def test_large_partial_output_reaches_exports_and_new_attempts(step):
    async def emits(call):
        for number in range(5):
            await call.emit(f"{number}" * 200_000)
        raise asyncio.CancelledError

    await outcome((await step.open()).tool(ToolCall("charge"), "unsafe", emits))
    journal = await step.open(attempt=2, dispatch=2)
    result = await journal.tool(ToolCall("charge"), "unsafe", emits)
    assert (result.source, result.interrupted.partial) == ("reused", [f"{number}" * 200_000 for number in range(5)])
    closing = next(record for record in await step.records() if record.kind == "tool.result")
    assert list(references(closing).values()) == ["interrupted"]
    assert (await filled(step.connection, closing)).interrupted == result.interrupted


@pytest.mark.anyio
async def test_a_full_object_store_leaves_the_journal_usable(step):
    journal = await step.open()
    await limit_store(step.connection, 1_000_000)
    with pytest.raises(PayloadTooLarge, match="the state of the turn"):
        await journal.commit("continue", state=[LARGE])
    await limit_store(step.connection, -1)
    await journal.commit("continue", state=[LARGE])
    assert (await audit(step.connection, step.run, "agent"))[0]


async def damage(step, how):
    """Delete or corrupt the run's only large value, and return its digest."""
    connection, names = step.connection, step.connection.names
    (digest,) = next(found for record in await step.records() if (found := references(record)))
    if how == "missing":
        await connection.blobs.remove(f"{step.run}/{digest}")
    elif how == "another":
        await connection.blobs.put(f"{step.run}/{digest}", b'"%s"' % (b"x" * (len(to_json(LARGE)) - 2)))
    else:
        chunks = {"filter": f"$O.{names.bucket}.C.>", "keep": 1}
        await connection.api.call(f"STREAM.PURGE.{names.stream(PAYLOADS)}", chunks)
    return digest


@pytest.mark.rule("values-survive-unchanged")
@pytest.mark.anyio
@pytest.mark.parametrize("how", ["missing", "another", "cut"])
async def test_a_damaged_value_is_found_by_check_and_refused_on_resume(step, how):
    fetches = Fetches()
    await (await step.open()).tool(ToolCall("fetch"), "unsafe", fetches.run)
    assert (await audit(step.connection, step.run, "agent"))[0]
    digest = await damage(step, how)
    before = await step.records()
    violations = (await audit(step.connection, step.run, "agent"))[0].violations
    assert [(each.rule, each.seq) for each in violations] == [("large values present", before[-1].seq)]
    assert digest in violations[0].text
    with pytest.raises(JournalTruncated, match=r"3,145,732 bytes.*missing from the object store or damaged"):
        await step.open(delivery=2)
    assert await step.records() == before
    assert fetches.starts == 1


@pytest.mark.anyio
async def test_damaged_value_of_a_finished_turn_is_reported_only_by_check(step):
    fetches = Fetches()
    journal = await step.open()
    await journal.tool(ToolCall("fetch"), "unsafe", fetches.run)
    await journal.commit("continue", state=["small"])
    await damage(step, "missing")
    assert (await step.open(iteration=1, dispatch=2)).state == ["small"]
    assert not (await audit(step.connection, step.run, "agent"))[0]


def test_large_value_in_two_fields_is_restored_in_both(book):
    value = "x" * 300_000

    @handler("twice")
    async def twice(ctx):
        await ctx.journal()
        ctx.checkpoint(value)
        await ctx.complete(value)

    assert len(book.start(twice).wait()) == len(value)
