"""Edge cases that the journal must reject, on a real server."""

import asyncio
import contextlib

import pytest
from support.journal_steps import Step, outcome, through_proxy
from support.tool_calls import prepared_call

from agentbook.base.errors import Fenced, JournalFull, JournalTruncated, Stale, UsageError
from agentbook.durable.calls.tool_call_types import ToolCall
from agentbook.durable.journal.records import ToolIntent, ToolResult

pytestmark = [pytest.mark.anyio]


@pytest.fixture
def step(connection):
    return Step(connection)


async def done(call):
    return "done"


async def die(call):
    raise asyncio.CancelledError


async def answer():
    return "r"


@pytest.mark.rule("keys-are-stable-and-unique")
async def test_a_batch_of_a_new_attempt_gives_different_calls_different_keys(step):
    await (await step.open()).commit("fail", retriable=True)
    journal = await step.open(attempt=2, dispatch=2)
    executions = [prepared_call(ToolCall("charge", {"cents": n}), "unsafe", done) for n in (10, 20)]
    await journal.tools(executions)
    keys = [record.key for record in await step.records() if isinstance(record, ToolIntent)]
    assert len(set(keys)) == 2, keys


async def test_batch_of_a_new_attempt_reuses_an_unsafe_result_once(step):
    charge = ToolCall("charge", {"cents": 10})
    first = await step.open()
    await first.tool(charge, "unsafe", done)
    await first.commit("fail", retriable=True)
    journal = await step.open(attempt=2, dispatch=2)
    results = await journal.tools([prepared_call(charge, "unsafe", done)] * 2)
    assert sorted(result.source for result in results) == ["ran", "reused"]
    await step.audit()


async def test_state_changed_in_place_is_stored(step):
    await (await step.open()).commit("continue", state={"messages": ["a" * 2000]})
    journal = await step.open(iteration=1, dispatch=2)
    state = journal.state
    state["messages"].append("b")
    await journal.commit("continue", state=state)
    after = await step.open(iteration=2, dispatch=3)
    assert after.state["messages"][1:] == ["b"]


@pytest.mark.parametrize("end", ["commit", "pause"])
async def test_holder_writes_nothing_after_its_last_record(step, end):
    journal = await step.open()
    await (journal.commit("complete", state=None) if end == "commit" else journal.pause("requested"))
    await outcome(journal.model(answer))
    await outcome(journal.tool(ToolCall("x"), "safe", done))
    await outcome(journal.commit("complete", state=None))
    assert (await step.kinds())[-1] == end
    await step.audit()


@pytest.mark.parametrize("end", ["commit", "pause"])
async def test_ending_the_turn_during_a_call_is_concurrent_use(step, end):
    journal = await step.open()
    begun, proceed = asyncio.Event(), asyncio.Event()

    async def slow(call):
        begun.set()
        await proceed.wait()

    running = asyncio.create_task(outcome(journal.tool(ToolCall("slow"), "unsafe", slow)))
    await begun.wait()
    await outcome(journal.commit("complete", state=None) if end == "commit" else journal.pause("requested"))
    proceed.set()
    await running
    await step.audit()


async def test_a_tool_that_emits_after_it_ended_writes_nothing(step):
    journal = await step.open()
    kept = []

    async def keeps(call):
        kept.append(call)
        return "done"

    await journal.tool(ToolCall("x"), "safe", keeps)
    await journal.commit("complete", state=None)
    await outcome(kept[0].emit("late"))
    assert (await step.kinds())[-1] == "commit"
    await step.audit()


async def test_a_tool_cannot_emit_after_it_has_ended_with_an_unknown_outcome(step):
    journal = await step.open()
    kept = []

    async def times_out(call):
        kept.append(call)
        raise TimeoutError

    await journal.tool(ToolCall("charge"), "unsafe", times_out)

    refusal = await outcome(kept[0].emit("late"))

    assert isinstance(refusal, UsageError)
    assert (await step.kinds())[-1] == "tool.result"


async def test_call_cancelled_while_its_result_is_pending_gets_one_result(step, server, settings):
    async with through_proxy(server, settings) as (proxy, lossy):
        journal = await step.over(lossy).open()
        proxy.lose_next_ack(2, cut=False)
        running = asyncio.create_task(journal.tool(ToolCall("charge"), "unsafe", done))
        await proxy.stored.wait()
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        await journal.close_interrupted_calls()
    assert (await step.kinds()).count("tool.result") == 1, await step.kinds()
    await step.audit()


async def test_call_cancelled_while_its_intent_is_pending_is_closed(step, server, settings):
    async with through_proxy(server, settings) as (proxy, lossy):
        journal = await step.over(lossy).open()
        proxy.lose_next_ack(1, cut=False)
        running = asyncio.create_task(journal.tool(ToolCall("charge"), "unsafe", done))
        await proxy.stored.wait()
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        await journal.close_interrupted_calls()
    assert await step.kinds() == ["claim", "tool.intent", "tool.result"]


async def test_rerun_safe_call_is_closed_when_cancelled(step):
    await outcome((await step.open()).tool(ToolCall("search"), "safe", die))
    journal = await step.open(delivery=2)
    begun = asyncio.Event()

    async def blocks(call):
        begun.set()
        await asyncio.Event().wait()

    running = asyncio.create_task(journal.tool(ToolCall("search"), "safe", blocks))
    await begun.wait()
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    await journal.close_interrupted_calls()
    last = (await step.records())[-1]
    assert isinstance(last, ToolResult)
    assert last.error.type == "Cancelled"


@pytest.mark.parametrize("lost", [2, 3])
async def test_journal_missing_its_head_and_an_intent_raises_truncated(step, lost):
    journal = await step.open()

    async def emits(call):
        await call.emit(1)

    await journal.tool(ToolCall("x"), "safe", emits)
    records = await step.records()
    await step.connection.purge("AGENT_JOURNAL", step.subject, before=records[lost].seq)
    result = await outcome(step.open(delivery=2))
    assert isinstance(result, JournalTruncated), repr(result)


async def test_fenced_holder_does_not_restart_a_safe_call(step):
    starts = []

    async def run(call):
        starts.append(call.subject)

    await outcome((await step.open()).tool(ToolCall("search"), "safe", die))
    old = await step.open(delivery=2)
    await step.open(delivery=3, worker="kernel 2")
    result = await outcome(old.tool(ToolCall("search"), "safe", run))
    assert isinstance(result, Fenced)
    assert starts == []


async def test_error_message_with_a_lone_surrogate_is_recorded(step):
    async def raises(call):
        raise ValueError("no file \udcff")

    journal = await step.open()
    result = await outcome(journal.tool(ToolCall("x"), "unsafe", raises))
    assert result.error.type == "ValueError", repr(result)
    await step.audit()


async def test_input_with_nan_is_rejected_or_stored_unchanged(step):
    journal = await step.open()
    call = ToolCall("x", {"price": float("nan")})
    live = await outcome(journal.tool(call, "safe", done))
    kinds = await step.kinds()
    if kinds != ["claim"]:
        intent = (await step.records())[1]
        assert intent.input != {"price": None}, (live, intent)


async def test_a_commit_that_leaves_a_recorded_call_open_is_not_stored(step):
    """The code changed so that the turn ends where the journal has an open intent."""
    journal = await step.open()
    await journal.model(answer)
    await outcome(journal.tool(ToolCall("charge"), "unsafe", die))
    changed = await step.open(delivery=2)
    await changed.model(answer)
    await outcome(changed.commit("complete", state=None))
    await step.audit()


async def test_claim_is_stale_after_a_later_dispatch_of_any_turn(step):
    await (await step.open(dispatch=5)).commit("continue", state=None)
    assert isinstance(await outcome(step.open(iteration=1, dispatch=3)), Stale)


async def test_full_stream_during_emit_is_not_recorded_as_a_tool_error(step):
    connection = step.connection
    journal = await step.open()

    async def emits(call):
        config = (await connection.info("AGENT_JOURNAL"))["config"]
        used = (await connection.info("AGENT_JOURNAL"))["state"]["bytes"]
        await connection.api.call(
            f"STREAM.UPDATE.{connection.names.stream('AGENT_JOURNAL')}", config | {"max_bytes": used + 4000}
        )
        await call.emit("x" * 6000)
        return "charged"

    result = await outcome(journal.tool(ToolCall("charge"), "unsafe", emits))
    assert isinstance(result, JournalFull), result
    assert "tool.result" not in await step.kinds()


async def test_swallowed_mismatch_still_stops_the_turn(step):
    requests = []

    async def ask():
        requests.append(1)
        return "r"

    await (await step.open()).tool(ToolCall("a"), "unsafe", done)
    journal = await step.open(delivery=2)
    with contextlib.suppress(Exception):
        await journal.tool(ToolCall("b"), "unsafe", done)
    before = await step.records()
    await outcome(journal.model(ask))
    await outcome(journal.commit("complete", state=None))
    assert (requests, await step.records()) == ([], before)
