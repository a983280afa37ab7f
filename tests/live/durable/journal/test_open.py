"""internals/journal.md, Open: read, decide, claim."""

import asyncio
import threading
from dataclasses import replace

import pytest
from support.journal_steps import LIMITS, Step, outcome

from agentbook.base import failpoints
from agentbook.base.errors import Committed, Fenced, JournalTruncated, RestartLimit, RunEnded, Stale
from agentbook.durable.calls.tool_call_types import ToolCall
from agentbook.durable.journal.reader import FoldCache
from agentbook.durable.journal.records import Claim, Commit, Purged, StepValue, ToolIntent, ToolResult
from agentbook.jetstream.client.connection import connect

pytestmark = [pytest.mark.anyio]


@pytest.fixture
async def step(connection):
    step = Step(connection)
    yield step
    await step.audit()


async def answer():
    return "r"


async def do(call):
    return "done"


async def test_first_claim_is_the_head_and_records_its_dispatch(step):
    journal = await step.open(dispatch=3, delivery=2, worker="kernel 7", code="abc")
    (claim,) = await step.records()
    assert claim.model_dump(include={"worker", "dispatch", "delivery", "code", "prev", "head", "n"}) == {
        "worker": "kernel 7",
        "dispatch": 3,
        "delivery": 2,
        "code": "abc",
        "prev": None,
        "head": None,
        "n": 0,
    }
    assert claim.claim == journal.writer.claim
    assert int(claim.claim, 16) < 2**128
    assert len(claim.claim) == 32


async def test_the_next_turn_on_the_same_worker_claims_without_reading(step):
    first, cache = await step.open(), FoldCache()
    commit = await first.commit("continue", state=[1])
    cache.keep(step.run, "agent", first.writer.fold)
    statistics = step.connection._transport._client.stats
    before = statistics["in_msgs"]
    second = await step.open(iteration=1, dispatch=2, head=commit.head, accepted=commit.seq, cache=cache)
    assert (second.state, statistics["in_msgs"] - before) == ([1], 1)  # only the claim's acknowledgement


async def test_a_late_first_delivery_does_not_trust_its_cache(step):
    first, cache = await step.open(), FoldCache()
    commit = await first.commit("continue", state=[1])
    cache.keep(step.run, "agent", first.writer.fold)
    next_turn = {"iteration": 1, "dispatch": 2, "head": commit.head, "accepted": commit.seq}
    successor = await step.open(**next_turn, delivery=2)
    last = await successor.commit("complete")
    with pytest.raises(Committed) as refused:
        await step.open(**next_turn, cache=cache)
    assert refused.value.seq == (await step.records())[-1].seq == last.seq


async def test_a_later_claim_names_the_head_and_the_last_advancing_commit(step):
    first = await step.open()
    head = (await step.records())[0].seq
    committed = await first.commit("continue", state=[1])
    failed = await step.open(iteration=1, dispatch=2)
    await failed.commit("fail", retriable=True)
    retried = await step.open(iteration=1, attempt=2, dispatch=3)
    claims = [record for record in await step.records() if isinstance(record, Claim)]
    assert [(claim.head, claim.prev) for claim in claims] == [
        (None, None),
        (head, committed.seq),
        (head, committed.seq),
    ]
    assert len({claim.claim for claim in claims}) == 3
    assert retried.state == [1]


@pytest.mark.rule("stale-deliveries-claim-nothing")
@pytest.mark.parametrize(
    ("late", "newest"),
    [
        ({"iteration": 0, "dispatch": 1}, {"iteration": 1, "dispatch": 2}),
        ({"attempt": 1, "dispatch": 1}, {"attempt": 2, "dispatch": 2}),
        ({"dispatch": 1}, {"dispatch": 2}),
    ],
    ids=["iteration", "attempt", "dispatch"],
)
async def test_a_late_delivery_is_stale_and_writes_nothing(step, late, newest):
    if newest.get("iteration"):
        await (await step.open()).commit("continue", state=None)
    await step.open(**newest)
    before = await step.records()
    with pytest.raises(Stale, match=step.run):
        await step.open(**late)
    assert await step.records() == before


@pytest.mark.rule("stale-deliveries-claim-nothing")
async def test_expired_delivery_does_not_fence_a_later_delivery(step):
    """The delivery belonged to a process that stalled past its ack wait."""
    successor = await step.open(delivery=2)
    with pytest.raises(Fenced, match="kernel 1"):
        await step.open(delivery=1)
    assert await step.kinds() == ["claim"]
    await successor.model(answer)


@pytest.mark.rule("claims-are-unique")
async def test_same_delivery_can_claim_again(step):
    first = await step.open(delivery=1)
    second = await step.open(delivery=2)
    assert first.writer.claim != second.writer.claim
    assert isinstance(await outcome(first.model(answer)), Fenced)


@pytest.mark.rule("stale-deliveries-claim-nothing")
@pytest.mark.parametrize("action", ["continue", "complete"])
@pytest.mark.parametrize("attempt", [1, 2])
async def test_advancing_commit_of_any_attempt_ends_the_turn(step, action, attempt):
    committed = await (await step.open()).commit(action, state=None)
    before = await step.records()
    with pytest.raises(Committed) as settled:
        await step.open(attempt=attempt, dispatch=attempt)
    assert settled.value.seq == committed.seq
    assert await step.records() == before


async def test_failed_attempt_is_committed_and_the_next_attempt_can_claim(step):
    failed = await (await step.open()).commit("fail", retriable=True)
    with pytest.raises(Committed) as settled:
        await step.open(delivery=2)
    assert settled.value.seq == failed.seq
    await step.open(attempt=2, dispatch=2)
    assert await step.kinds() == ["claim", "commit", "claim"]


@pytest.mark.rule("stale-deliveries-claim-nothing")
async def test_pause_ends_its_dispatch_and_the_next_dispatch_can_claim(step):
    paused = await (await step.open()).pause("requested")
    with pytest.raises(Committed) as settled:
        await step.open(delivery=2)
    assert settled.value.seq == paused.seq
    journal = await step.open(dispatch=2)
    assert await step.kinds() == ["claim", "pause", "claim"]
    # A crash of that holder does not restart the wait.
    await step.open(dispatch=2, delivery=2)
    assert isinstance(await outcome(journal.model(answer)), Fenced)


async def test_purged_journal_raises_run_ended(step):
    writer = (await step.open()).writer
    purging = step.writer("f" * 32)
    purging.fold.upto = writer.tail
    await purging.append(Purged())
    with pytest.raises(RunEnded, match=step.run):
        await step.open(dispatch=2)
    assert await step.kinds() == ["claim", "purged"]


async def claims(step, number, limits=LIMITS, **more):
    """Deliver the task repeatedly to holders that crash immediately, and return the last outcome."""
    result = None
    before = (await step.kinds()).count("claim")
    for delivery in range(before + 1, before + number + 1):
        result = await outcome(step.open(limits=limits, delivery=delivery, **more))
    return result


@pytest.mark.rule("the-restart-limit-halts")
async def test_five_consecutive_claims_fail_the_attempt_by_default(step):
    assert not isinstance(await claims(step, 4), RestartLimit)
    limit = await claims(step, 1)
    assert isinstance(limit, RestartLimit)
    last = (await step.records())[-1]
    assert (limit.limit, limit.seq) == (5, last.seq)
    assert (last.kind, last.action, last.reason, last.retriable) == ("commit", "fail", "restart_limit", True)
    assert last.claim == (await step.records())[-2].claim
    assert await step.kinds() == ["claim"] * 5 + ["commit"]
    # The failure is that attempt's commit; the next attempt has claims of its own.
    again = await claims(step, 1)
    assert isinstance(again, Committed)
    assert again.seq == last.seq
    assert not isinstance(await claims(step, 4, attempt=2, dispatch=2), RestartLimit)


@pytest.mark.parametrize("limit", [1, 2])
async def test_lowest_restart_limits_allow_a_start_but_no_second_crash(step, limit):
    limits = replace(LIMITS, restart_limit=limit)
    assert not isinstance(await claims(step, 1, limits), RestartLimit)
    assert isinstance(await claims(step, 1, limits), RestartLimit)


@pytest.mark.parametrize("between", ["model", "pause", "commit"])
async def test_any_other_record_resets_the_restart_count(step, between):
    place = {}
    await claims(step, 3)
    journal = await step.open(delivery=4)
    if between == "model":
        await journal.model(answer)
    elif between == "pause":
        await journal.pause("requested")
        place = {"dispatch": 2}
    else:
        await journal.commit("continue", state=None)
        place = {"iteration": 1, "dispatch": 2}
    assert not isinstance(await claims(step, 4, **place), RestartLimit)
    assert isinstance(await claims(step, 1, **place), RestartLimit)


async def test_timed_out_attempt_resets_the_restart_count(step):
    await claims(step, 4)
    assert not isinstance(await claims(step, 4, attempt=2, dispatch=2), RestartLimit)
    assert isinstance(await claims(step, 1, attempt=2, dispatch=2), RestartLimit)


@pytest.mark.parametrize("limits", [LIMITS])
async def test_empty_journal_with_a_known_head_raises_truncated(step, limits):
    with pytest.raises(JournalTruncated, match="head missing"):
        await step.open(limits=limits, head=7)
    assert await step.records() == []


@pytest.mark.rule("a-lost-journal-is-no-fresh-start")
@pytest.mark.parametrize("known", [True, False], ids=["head in the dispatch", "head in the claims"])
@pytest.mark.parametrize("lost", [1, 2, 4])
async def test_journal_without_its_first_records_raises_truncated(connection, known, lost):
    step = Step(connection)
    first = await step.open()
    await first.commit("continue", state=[1])
    journal = await step.open(iteration=1, dispatch=2)
    await journal.model(answer)
    await journal.model(answer)
    records = await step.audit()
    await connection.purge("AGENT_JOURNAL", step.subject, before=records[lost - 1].seq + 1)
    left = await step.records()
    with pytest.raises(JournalTruncated, match="head missing") as truncated:
        await step.open(iteration=1, dispatch=3, head=records[0].seq if known else None)
    assert step.run in str(truncated.value)
    assert await step.records() == left


@pytest.mark.rule("one-of-two-claims-wins")
async def test_claim_that_loses_the_race_rereads_and_decides_again(step, server, settings):
    """Another holder commits between the read and the claim. The commit wins, and nothing follows it."""
    tail = await (await step.open()).model(answer) and await step.tail()
    holder = (await step.records())[0]
    commit = Commit(action="complete", state=None, snapshot=None, output=1, head=holder.seq).stamped(
        run=step.run, step="agent", iteration=0, attempt=1, claim=holder.claim, n=2, at=holder.at
    )

    async def committed_elsewhere():
        connection = await connect(server.target, settings)
        await connection.publish(step.subject, commit.encode(), expect=tail)
        await connection.close()

    reached = []

    def hook(failpoint):
        if failpoint.name == "before_claim":
            reached.append(failpoint)
            other = threading.Thread(target=asyncio.run, args=[committed_elsewhere()])
            other.start()
            other.join()

    failpoints.set_hook(hook)
    try:
        with pytest.raises(Committed) as settled:
            await step.open(delivery=2)
    finally:
        failpoints.set_hook(None)
    assert len(reached) == 1
    assert settled.value.seq == await step.tail()
    assert await step.kinds() == ["claim", "model", "commit"]


@pytest.mark.rule("one-of-two-claims-wins")
@pytest.mark.parametrize("count", [10, 60])
async def test_concurrent_claims_leave_one_holder(step, count):
    limits = replace(LIMITS, restart_limit=1000)
    journals = await asyncio.gather(*(step.open(limits=limits, worker=f"w{n}") for n in range(count)))
    assert await step.kinds() == ["claim"] * count
    results = await asyncio.gather(*(outcome(journal.model(answer)) for journal in journals))
    assert sum(result == "r" for result in results) == 1
    assert sum(isinstance(result, Fenced) for result in results) == count - 1


async def test_open_creates_no_consumer(step):
    before = (await step.connection.info("AGENT_JOURNAL"))["state"]["consumer_count"]
    for delivery in range(3):
        await (await step.open(delivery=delivery)).model(answer)
    assert (await step.connection.info("AGENT_JOURNAL"))["state"]["consumer_count"] == before


async def test_journal_of_2000_records_is_fully_read_before_the_first_live_call(step):
    journal = await step.open()
    for number in range(2000):
        await journal.writer.append(StepValue(name=f"x{number}", value="y" * 2000 + str(number)))
    await journal.commit("continue", state=[1])
    after = await step.open(iteration=1, dispatch=2)
    assert after.state == [1]
    assert after.writer.fold.upto == (await step.records())[-1].seq
    assert len(await step.records()) == 2003


async def interrupted_attempt(step, *names):
    """Write a first attempt whose holder crashes in its last tool, after partial output."""
    journal = await step.open()
    starts = []

    async def run(call):
        starts.append(call.subject)
        if call.name == names[-1]:
            await call.emit("half")
            raise asyncio.CancelledError
        return "done"

    for name in names:
        declared = "safe" if name.startswith("search") else "unsafe"
        await outcome(journal.tool(ToolCall(name, {"n": 1}), declared, run))
    return starts


@pytest.mark.rule("redelivery-and-retry")
@pytest.mark.parametrize(("name", "cause"), [("charge", None), ("search", "attempt ended")])
async def test_new_attempt_closes_the_open_calls_of_earlier_attempts(step, name, cause):
    await interrupted_attempt(step, "notify", name)
    intent = [record for record in await step.records() if isinstance(record, ToolIntent)][-1]
    await step.open(attempt=2, dispatch=2)
    records = await step.records()
    closing = records[-1]
    assert isinstance(closing, ToolResult)
    assert (closing.intent, closing.interrupted.partial, closing.attempt) == (intent.seq, ["half"], 2)
    if cause is not None:
        assert closing.interrupted.cause == cause
    assert records[-2].kind == "claim"
    # Once: another claim of that attempt finds nothing open.
    await step.open(attempt=2, dispatch=2, delivery=2)
    assert [record.kind for record in await step.records()][-3:] == ["claim", "tool.result", "claim"]


async def test_redelivery_of_the_same_attempt_closes_no_calls(step):
    await interrupted_attempt(step, "charge")
    await step.open(delivery=2)
    assert await step.kinds() == ["claim", "tool.intent", "tool.partial", "claim"]


@pytest.mark.rule("redelivery-and-retry")
async def test_new_attempt_reuses_each_unsafe_result_once(step):
    starts = await interrupted_attempt(step, "refund", "charge")
    journal = await step.open(attempt=2, dispatch=2)
    again = []

    async def run(call):
        again.append(call.subject)
        return "again"

    charged = await journal.tool(ToolCall("charge", {"n": 1.0}), "unsafe", run)
    refunded = await journal.tool(ToolCall("refund", {"n": 1}), "unsafe", run)
    assert again == []
    assert (charged.source, charged.interrupted.partial) == ("reused", ["half"])
    assert (refunded.source, refunded.value()) == ("reused", "done")
    reused = [record for record in await step.records() if isinstance(record, ToolResult) and record.reused]
    assert [(record.position, record.attempt) for record in reused] == [(0, 2), (1, 2)]
    # A third attempt reuses the same results, and still no other call has started.
    third = await step.open(attempt=3, dispatch=3)
    assert (await third.tool(ToolCall("refund", {"n": 1}), "unsafe", run)).value() == "done"
    assert again == []
    assert len(set(starts)) == 2
    await third.commit("complete", state=None)
