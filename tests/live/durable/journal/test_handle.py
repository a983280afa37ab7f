"""Replay and fencing through a turn's journal (internals/journal.md, Replay rules and Open)."""

import asyncio
import contextlib

import pytest
from support.compose_runs import until
from support.journal_steps import Step, outcome, through_proxy
from support.reasons import raises_reason
from support.tool_calls import prepared_call

from agentbook.base.errors import CancelSignal, Fenced, JournalError, OutcomeUnknown, ReplayMismatch, ToolError
from agentbook.durable.calls.positional.claiming import Limits
from agentbook.durable.calls.tool_call_types import ToolCall
from agentbook.durable.journal.records import ToolIntent, ToolResult
from agentbook.jetstream.client.connection import connect

pytestmark = [pytest.mark.anyio]


@pytest.fixture
async def step(connection):
    step = Step(connection)
    yield step
    await step.audit()


class Effects:
    """The real side effects, outside the journal."""

    def __init__(self):
        self.requests = 0
        self.starts = []

    async def answer(self):
        self.requests += 1
        return {"text": "answer", "n": self.requests}

    async def run(self, call):
        self.starts.append(call.name)
        return {"did": call.name, "key": call.subject}

    async def die(self, call):
        """Perform the effect, then crash."""
        self.starts.append(call.name)
        raise asyncio.CancelledError

    def executions(self, *names, replay="unsafe", run=None):
        return [prepared_call(ToolCall(name, {"n": 1}), replay, run or self.run) for name in names]


@pytest.fixture
def effects():
    return Effects()


async def test_sync_function_can_be_a_tool(step):
    done = await (await step.open()).tool(ToolCall("count"), "unsafe", lambda call: "3 orders")
    assert (done.output, done.error) == ("3 orders", None)


@pytest.mark.rule("a-fenced-worker-starts-nothing")
async def test_a_fenced_holder_does_not_spend_a_model_call(step, effects):
    old = await step.open()
    await step.open(worker="kernel 2")
    with pytest.raises(Fenced, match="kernel 2"):
        await old.model(effects.answer)
    assert effects.requests == 0


@pytest.mark.rule("the-intent-comes-first", "a-fenced-worker-starts-nothing")
@pytest.mark.parametrize("replay", ["safe", "unsafe"])
async def test_a_fenced_holder_starts_no_tool(step, effects, replay):
    old = await step.open()
    await step.open(worker="kernel 2")
    with pytest.raises(Fenced):
        await old.tool(ToolCall("charge"), replay, effects.run)
    with pytest.raises(Fenced):
        await old.tools(effects.executions("a", "b", replay=replay))
    assert effects.starts == []


@pytest.mark.rule("a-fenced-worker-starts-nothing")
async def test_fenced_holder_does_not_rerun_a_safe_call(step, effects):
    """The intent exists, so nothing is appended first. Only reading the tail can detect the fence."""
    await outcome((await step.open()).tool(ToolCall("search"), "safe", effects.die))
    old = await step.open(delivery=2)
    await step.open(delivery=3, worker="kernel 3")
    with pytest.raises(Fenced):
        await old.tool(ToolCall("search"), "safe", effects.run)
    assert effects.starts == ["search"]


async def test_holder_fenced_during_a_tool_writes_no_result_and_starts_no_call(step, effects):
    old = await step.open()

    async def slow(call):
        await effects.run(call)
        await step.open(worker="kernel 2")
        return "late"

    with pytest.raises(Fenced):
        await old.tool(ToolCall("charge"), "unsafe", slow)
    with pytest.raises(Fenced):
        await old.tool(ToolCall("search"), "safe", effects.run)
    with pytest.raises(Fenced):
        await old.commit("complete", state=None)
    assert effects.starts == ["charge"]
    assert await step.kinds() == ["claim", "tool.intent", "claim"]


async def test_a_fence_survives_except_exception_in_a_tool_and_in_the_handler(step, effects):
    old = await step.open()

    async def stubborn(call):
        await step.open(worker="kernel 2")
        with contextlib.suppress(Exception):
            await call.emit("still here")
        return "done"

    async def handler():
        with contextlib.suppress(Exception):
            await old.tool(ToolCall("charge"), "unsafe", stubborn)
        return "went on"

    assert isinstance(await outcome(handler()), Fenced)


async def test_fence_persists_if_code_swallows_it(step, effects):
    old = await step.open()
    await step.open(worker="kernel 2")
    uses = [
        lambda: old.model(effects.answer),
        lambda: old.tool(ToolCall("search"), "safe", effects.run),
        lambda: old.tools(effects.executions("a", "b")),
        lambda: old.commit("complete", state=None),
        lambda: old.pause("requested"),
    ]
    signals = [await outcome(use()) for use in uses for _ in range(2)]
    assert isinstance(signals[0], Fenced)
    assert all(signal is signals[0] for signal in signals)
    assert (effects.requests, effects.starts) == (0, [])


async def test_ended_journal_returns_no_recorded_results(step, effects):
    first = await step.open()
    await first.model(effects.answer)
    await first.tool(ToolCall("charge"), "unsafe", effects.run)
    journal = await step.open(delivery=2)
    stopped = CancelSignal("cancelled")
    journal.stop(stopped)
    before = await step.records()
    uses = [
        lambda: journal.model(effects.answer),
        lambda: journal.tool(ToolCall("charge"), "unsafe", effects.run),
        lambda: journal.commit("complete", state=None),
        lambda: journal.pause("requested"),
    ]
    assert [await outcome(use()) for use in uses] == [stopped] * 4
    assert await step.records() == before


async def test_a_fence_swallowed_in_a_tool_still_ends_the_turn(step, effects):
    old = await step.open()

    async def swallows(call):
        await step.open(worker="kernel 2")
        with contextlib.suppress(BaseException):
            await call.emit("x")
        return "done"

    with pytest.raises(Fenced):
        await old.tool(ToolCall("charge"), "unsafe", swallows)
    with pytest.raises(Fenced):
        await old.model(effects.answer)
    assert effects.requests == 0


@pytest.mark.rule("recorded-work-is-not-repeated", "redelivery-and-retry")
async def test_redelivery_replays_records_and_repeats_no_call(step, effects):
    async def turn(journal):
        first = await journal.model(effects.answer)
        tools = await journal.tools(effects.executions("a", "b"))
        return [first, [tool.value() for tool in tools], await journal.model(effects.answer)]

    live = await turn(await step.open())
    before = await step.records()
    again = await step.open(delivery=2)
    assert await turn(again) == live
    assert (effects.requests, sorted(effects.starts)) == (2, ["a", "b"])
    assert (again.counts.replayed, again.counts.ran) == (4, 0)
    assert len(await step.records()) == len(before) + 1


async def test_changed_request_or_model_name_is_not_a_mismatch(step, effects):
    first = await (await step.open()).model(effects.answer, name="small", sent="one")
    again = await (await step.open(delivery=2)).model(effects.answer, name="large", sent="two")
    assert again == first
    assert effects.requests == 1


async def test_first_execution_receives_decoded_stored_values(step, effects):
    value = {"items": [1, 2.5, None, True, "ü"]}

    async def answer():
        return value

    async def run(call):
        return value

    journal = await step.open()
    answered = await journal.model(answer)
    returned = (await journal.tool(ToolCall("a"), "safe", run)).value()
    assert answered == returned == value
    assert answered is not value
    assert returned is not value


async def test_tool_exception_is_recorded_and_replayed(step, effects):
    async def raises(call):
        effects.starts.append(call.name)
        raise ValueError("no such order")

    live = await (await step.open()).tool(ToolCall("find"), "unsafe", raises)
    again = await (await step.open(delivery=2)).tool(ToolCall("find"), "unsafe", raises)
    for result in (live, again):
        assert (result.error.type, result.error.message) == ("ValueError", "no such order")
        with pytest.raises(ToolError, match="no such order"):
            result.value()
    assert effects.starts == ["find"]


@pytest.mark.parametrize("error", [TimeoutError("too slow"), ConnectionResetError("cut")], ids=["late", "cut"])
async def test_interrupted_unsafe_call_of_a_handler_has_an_unknown_outcome(step, error):
    async def cut(call):
        raise error

    journal = await step.open()
    safe = await journal.tool(ToolCall("look"), "safe", cut)
    unsafe = await journal.tool(ToolCall("charge"), "unsafe", cut)
    assert (safe.error.type, safe.interrupted) == (type(error).__name__, None)
    assert (unsafe.error, unsafe.interrupted.cause) == (None, f"{type(error).__name__}: {error}")


async def test_tool_raising_outcome_unknown_is_interrupted_with_its_partial_output(step):
    async def unsure(call):
        await call.emit("sent")
        raise OutcomeUnknown("the bank did not answer")

    result = await (await step.open()).tool(ToolCall("charge"), "safe", unsure)
    assert (result.interrupted.partial, result.interrupted.cause) == (["sent"], "the bank did not answer")
    with pytest.raises(OutcomeUnknown):
        result.value()


async def test_a_model_request_that_raises_records_nothing(step, effects):
    async def refuses():
        raise ConnectionError("429")

    with pytest.raises(ConnectionError):
        await (await step.open()).model(refuses)
    assert await step.kinds() == ["claim"]
    assert await (await step.open(delivery=2)).model(effects.answer) == {"text": "answer", "n": 1}


@pytest.mark.rule("at-most-once")
@pytest.mark.parametrize("emitted", [[], ["one", {"two": 2}, None]])
async def test_started_unsafe_call_is_never_started_again(step, effects, emitted):
    async def dies(call):
        for chunk in emitted:
            await call.emit(chunk)
        await effects.die(call)

    await outcome((await step.open()).tool(ToolCall("charge"), "unsafe", dies))
    result = await (await step.open(delivery=2)).tool(ToolCall("charge"), "unsafe", effects.run)
    assert effects.starts == ["charge"]
    assert (result.source, result.interrupted.partial) == ("interrupted", emitted)
    assert (await (await step.open(delivery=3)).tool(ToolCall("charge"), "unsafe", effects.run)).interrupted
    assert effects.starts == ["charge"]
    assert [kind for kind in await step.kinds() if kind == "tool.result"] == ["tool.result"]


@pytest.mark.rule("at-least-once")
async def test_started_safe_call_reruns_with_the_same_intent_and_key(step, effects):
    await outcome((await step.open()).tool(ToolCall("search"), "safe", effects.die))
    result = await (await step.open(delivery=2)).tool(ToolCall("search"), "safe", effects.run)
    assert effects.starts == ["search", "search"]
    (intent,) = [record for record in await step.records() if isinstance(record, ToolIntent)]
    assert (result.source, result.value()["key"]) == ("re-ran", intent.key)


@pytest.mark.rule("recorded-work-is-not-repeated")
async def test_interrupted_batch_reruns_the_safe_call_and_leaves_the_unsafe_one_unknown(step, effects):
    async def dies_after_the_first(call):
        await until(lambda: journal.counts.ran == 1)
        await effects.die(call)

    async def finishes(call):
        return await effects.run(call)

    def executions(run):
        return [
            prepared_call(ToolCall("first"), "unsafe", finishes),
            prepared_call(ToolCall("safe"), "safe", run),
            prepared_call(ToolCall("charge"), "unsafe", run),
        ]

    journal = await step.open()
    await outcome(journal.tools(executions(dies_after_the_first)))
    results = await (await step.open(delivery=2)).tools(executions(effects.run))
    assert [result.source for result in results] == ["replayed", "re-ran", "interrupted"]
    assert effects.starts.count("first") == 1
    assert effects.starts.count("charge") <= 1


async def test_batch_runs_concurrently_with_positions_and_results_in_call_order(step):
    names = ["a", "b", "c", "d"]
    started = {name: asyncio.Event() for name in names}
    gates = {name: asyncio.Event() for name in [*names, "last"]}
    opens = dict(zip(reversed(names), ["c", "b", "a", "last"], strict=True))
    gates["d"].set()
    ended = []

    async def run(call):
        started[call.name].set()
        # All have started before any ends, and the last one ends first.
        for event in started.values():
            await event.wait()
        await gates[call.name].wait()
        ended.append(call.name)
        gates[opens[call.name]].set()
        return call.position

    journal = await step.open()
    results = await journal.tools([prepared_call(ToolCall(name), "safe", run) for name in names])
    assert ended == ["d", "c", "b", "a"]
    assert [(result.name, result.value()) for result in results] == list(zip(names, range(4), strict=True))
    records = await step.records()
    positions = {record.name: record.position for record in records if isinstance(record, ToolIntent)}
    assert positions == dict(zip(names, range(4), strict=True))
    assert journal.position == 4


async def test_positions_do_not_depend_on_completion_order(step, effects):
    """Crash after two of three calls, then resume with the completion order reversed."""
    gates = {name: asyncio.Event() for name in "abc"}

    async def run(call):
        await gates[call.name].wait()
        return await effects.run(call)

    journal = await step.open()
    running = asyncio.create_task(journal.tools(effects.executions("a", "b", "c", replay="safe", run=run)))
    gates["a"].set()
    gates["c"].set()
    await until(lambda: journal.counts.ran == 2)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    results = await (await step.open(delivery=2)).tools(effects.executions("a", "b", "c", replay="safe"))
    assert [result.source for result in results] == ["replayed", "re-ran", "replayed"]
    assert [result.value()["did"] for result in results] == ["a", "b", "c"]
    assert sorted(effects.starts) == ["a", "b", "c"]


async def test_failing_tool_does_not_affect_its_siblings(step, effects):
    async def raises(call):
        raise ValueError("no")

    executions = [prepared_call(ToolCall("bad"), "safe", raises), *effects.executions("a", "b")]
    results = await (await step.open()).tools(executions)
    assert results[0].error.type == "ValueError"
    assert [result.value()["did"] for result in results[1:]] == ["a", "b"]


async def test_concurrent_use_is_rejected_and_the_first_call_continues(step, effects):
    journal = await step.open()
    begun, proceed = asyncio.Event(), asyncio.Event()

    async def slow(call):
        begun.set()
        await proceed.wait()
        return "slow"

    first = asyncio.create_task(journal.tool(ToolCall("slow"), "safe", slow))
    await begun.wait()
    for use in (
        journal.tool(ToolCall("x"), "safe", effects.run),
        journal.tools(effects.executions("x", "y")),
        journal.model(effects.answer),
    ):
        assert (await outcome(use)).reason == "concurrent_use"
    proceed.set()
    assert (await first).value() == "slow"
    assert await step.kinds() == ["claim", "tool.intent", "tool.result"]
    assert (await journal.tool(ToolCall("x"), "safe", effects.run)).value()["did"] == "x"
    assert (effects.requests, effects.starts) == (0, ["x"])


async def test_calls_per_turn_are_limited(step, effects):
    journal = await step.open(limits=Limits(max_calls=3))
    await journal.model(effects.answer)
    await journal.tool(ToolCall("a"), "safe", effects.run)
    before = await step.records()
    with raises_reason(JournalError, "call_limit", match="3"):
        await journal.tools(effects.executions("b", "c"))
    assert await step.records() == before
    assert effects.starts == ["a"]


async def test_default_call_limit_is_256(step, effects):
    journal = await step.open()
    await journal.tools(effects.executions(*(f"t{n}" for n in range(256))))
    with raises_reason(JournalError, "call_limit", match="256"):
        await journal.model(effects.answer)
    assert effects.requests == 0


async def test_changed_call_raises_mismatch_without_writing_and_old_code_still_resumes(step, effects):
    journal = await step.open()
    await journal.model(effects.answer)
    await journal.tool(ToolCall("charge", {"cents": 5}), "unsafe", effects.run)
    changed = await step.open(delivery=2)
    await changed.model(effects.answer)
    before = await step.records()
    with pytest.raises(ReplayMismatch) as mismatch:
        await changed.tool(ToolCall("charge", {"cents": 6}), "unsafe", effects.run)
    assert mismatch.value.position == "1.1"
    assert '{"cents":5}' in mismatch.value.recorded
    assert '{"cents":6}' in mismatch.value.attempted
    assert await step.records() == before
    same = await step.open(delivery=3)
    await same.model(effects.answer)
    kept = await same.tool(ToolCall("charge", {"cents": 5.0}), "unsafe", effects.run)
    assert kept.source == "replayed"
    assert (effects.requests, effects.starts) == (1, ["charge"])


async def test_mismatch_in_a_batch_starts_no_tool(step, effects):
    await (await step.open()).tools(effects.executions("a", "b"))
    before = [*effects.starts]
    with pytest.raises(ReplayMismatch):
        await (await step.open(delivery=2)).tools(effects.executions("a", "c", "new"))
    assert effects.starts == before


@pytest.mark.rule("keys-are-stable-and-unique")
async def test_the_key_is_the_same_on_every_delivery_and_attempt(step, effects):
    async def key_of(journal, call, run=effects.run):
        seen = []

        async def keep(bound):
            seen.append(bound.key)
            return await run(bound)

        await outcome(journal.tool(call, "safe", keep))
        return seen[0]

    search = ToolCall("search", {"q": 1})
    first = await key_of(await step.open(), search, effects.die)
    assert first == f"{await step.connection.book_id()}.{step.run}.agent.0.0"
    assert await key_of(await step.open(delivery=2), search, effects.die) == first
    retry = await step.open(attempt=2, dispatch=2)
    other = await key_of(retry, ToolCall("search", {"q": 2}))
    assert other != first
    assert await key_of(retry, ToolCall("search", {"q": 1.0})) == first


async def test_cancelled_caller_can_close_its_interrupted_calls(step, effects):
    journal = await step.open()
    begun = asyncio.Barrier(3)

    async def blocks(call):
        await call.emit("half")
        await begun.wait()
        await asyncio.Event().wait()

    executions = [
        prepared_call(ToolCall("search"), "safe", blocks),
        prepared_call(ToolCall("charge"), "unsafe", blocks),
    ]
    running = asyncio.create_task(journal.tools(executions))
    await begun.wait()
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    await journal.close_interrupted_calls()
    results = {record.position: record for record in await step.records() if isinstance(record, ToolResult)}
    assert results[0].error.type == "Cancelled"
    assert (results[1].interrupted.cause, results[1].interrupted.partial) == ("cancelled", ["half"])


async def test_call_cancelled_while_its_intent_is_pending_does_not_start(step, server, settings, effects):
    async with through_proxy(server, settings) as (proxy, lossy):
        journal = await step.over(lossy).open()
        proxy.lose_next_ack(cut=False)
        running = asyncio.create_task(journal.tool(ToolCall("charge"), "unsafe", effects.run))
        await proxy.stored.wait()
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        assert effects.starts == []
    # The next holder cannot know that.
    result = await (await step.open(delivery=2)).tool(ToolCall("charge"), "unsafe", effects.run)
    assert result.source == "interrupted"
    assert effects.starts == []


async def test_state_persists_across_turns_and_attempts(step):
    turns, messages = 5, []
    for iteration in range(turns):
        failing = await step.open(iteration=iteration, dispatch=2 * iteration + 1)
        assert failing.state == ({"messages": messages} if iteration else None)
        await failing.commit("fail", retriable=True)
        journal = await step.open(iteration=iteration, attempt=2, dispatch=2 * iteration + 2)
        messages = [*messages, "x" * 2000 + str(iteration)]
        await journal.commit("continue", state={"messages": messages})
    last = await step.open(iteration=turns, dispatch=2 * turns + 1)
    assert last.state == {"messages": messages}


async def test_turn_survives_server_crashes(own_server, effects):
    connection = await connect(own_server.target, own_server.settings, provision=True)
    step = Step(connection)
    journal = await step.open()

    async def restart(call):
        own_server.kill()
        own_server.start()
        return await effects.run(call)

    await journal.model(effects.answer)
    own_server.kill()
    restarting = asyncio.create_task(asyncio.to_thread(own_server.start))
    await journal.tool(ToolCall("a"), "unsafe", effects.run)
    await restarting
    await journal.tool(ToolCall("b"), "unsafe", restart)
    await journal.commit("complete", state=None, output="done")
    assert [record.kind for record in await step.audit()] == [
        "claim",
        "model",
        "tool.intent",
        "tool.result",
        "tool.intent",
        "tool.result",
        "commit",
    ]
    assert (effects.requests, effects.starts) == (1, ["a", "b"])
    await connection.close()
