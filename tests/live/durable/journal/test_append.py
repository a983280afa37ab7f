"""Appending: one writer wins, lost acks are recovered, and fenced writers learn why (internals/journal.md, Append)."""

import asyncio
import os
from dataclasses import replace

import pytest
from pydantic import ValidationError
from support.deadlines import DEADLINE, NEVER
from support.journal_steps import Step, outcome, through_proxy
from support.nats_servers import NatsServer

from agentbook.base.errors import (
    CancelSignal,
    ConfigError,
    Fenced,
    JournalFull,
    JournalTruncated,
    JournalUnavailable,
    PayloadTooLarge,
    UsageError,
)
from agentbook.base.settings import Settings
from agentbook.base.state.values import StoredValue
from agentbook.durable.calls.tool_call_types import ToolCall
from agentbook.durable.journal import fenced_writer
from agentbook.durable.journal.fenced_writer import TailMoved
from agentbook.durable.journal.record_drafts import draft
from agentbook.durable.journal.records import Claim, Commit, Role, StepValue
from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.client.refusals import StreamFull

pytestmark = [pytest.mark.anyio]


@pytest.fixture
def step(connection):
    return Step(connection)


def claim(worker):
    return Claim(worker=worker, dispatch=1, delivery=1, code="c", prev=None, head=None)


def value(number):
    return StepValue(name=f"x{number}", value=number)


async def test_undecodable_record_is_not_stored(step):
    holder = step.writer("a" * 32)
    await holder.append_claim(claim("w"))
    with pytest.raises(ValidationError):
        await holder.append(draft(StepValue, {"name": 7, "value": 1}))
    assert await step.kinds() == ["claim"]


@pytest.mark.parametrize(
    "more",
    [
        {},
        {"args": "digest", "branch": [1]},
        {"printed": "half a pair: \ud83d"},
        {"role": Role(kind="tool")},
        {"changed": {"./a.txt": StoredValue(sha256="0" * 64, form="file", size=1, kind="file")}},
    ],
)
async def test_draft_is_stored_like_the_equivalent_record(step, more):
    holder, fields = step.writer("a" * 32), {"name": "x", "value": {"é": [1.5, None]}, **more}
    await holder.append_claim(claim("w"))
    made = draft(StepValue, fields), StepValue(**fields)
    fields["value"]["é"].append("by another task, while the record waits for its turn")
    both = [await holder.append(each) for each in made]
    drafted, built = (each.model_dump(exclude_unset=True, exclude={"n", "at"}) for each in both)
    assert drafted == built


@pytest.mark.rule("one-writer")
@pytest.mark.parametrize("connections", [1, 4])
async def test_one_of_many_racing_writers_wins(step, server, settings, connections):
    others = [await connect(server.target, settings) for _ in range(connections - 1)]
    steps = [step, *(step.over(other) for other in others)]
    writers = [steps[number % connections].writer(f"{number:032x}") for number in range(80)]
    won = await asyncio.gather(*(outcome(writer.append_claim(claim("w"))) for writer in writers))
    assert sum(isinstance(result, Claim) for result in won) == 1
    assert sum(isinstance(result, TailMoved) for result in won) == 79
    assert len(await step.audit()) == 1
    for other in others:
        await other.close()


@pytest.mark.rule("one-writer")
async def test_only_the_newest_holder_can_write(step):
    journals = await asyncio.gather(*(step.open(worker=f"kernel {n}") for n in range(4)))
    newest = (await step.records())[-1]
    results = await asyncio.gather(*(outcome(journal.writer.append(value(1))) for journal in journals))
    for journal, result in zip(journals, results, strict=True):
        if journal.writer.claim == newest.claim:
            assert isinstance(result, StepValue)
        else:
            assert isinstance(result, Fenced)
    assert await step.kinds() == ["claim"] * 4 + ["step.value"]
    await step.audit()


@pytest.mark.rule("one-writer")
async def test_fenced_error_names_the_new_holder_time_and_record(step):
    old = await step.open(worker="kernel 1")
    first = await step.open(worker="kernel 2")
    await first.writer.append(value(1))
    await step.open(worker="kernel 3")
    with pytest.raises(Fenced) as fence:
        await old.writer.append(value(2))
    taken_over = (await step.records())[1]
    assert (fence.value.by, fence.value.seq, fence.value.timestamp) == ("kernel 2", taken_over.seq, taken_over.at)
    assert fence.value.run == step.run
    assert "kernel 2" in str(fence.value)
    assert str(taken_over.seq) in str(fence.value)


async def test_records_are_numbered_per_claim_and_deduplicated(step):
    journal = await step.open()
    for number in range(3):
        await journal.writer.append(value(number))
    records = await step.audit()
    assert [record.n for record in records] == [0, 1, 2, 3]
    stored = await step.connection.at("AGENT_JOURNAL", records[2].seq)
    assert stored.headers["Nats-Msg-Id"] == f"{journal.writer.claim}.2"
    assert stored.headers["Nats-Expected-Last-Subject-Sequence"] == str(records[1].seq)


async def a_turn(journal):
    """Six appends: claim (by open), model, intent, partial, result, commit."""

    async def charge(call):
        await call.emit("charging")
        return "charged"

    async def answer():
        return "charge it"

    assert await journal.model(answer) == "charge it"
    charged = await journal.tool(ToolCall("charge", {"cents": 5}), "unsafe", charge)
    assert charged.value() == "charged"
    return await journal.commit("complete", state={"messages": ["charge it"]}, output="charged")


TURN = ["claim", "model", "tool.intent", "tool.partial", "tool.result", "commit"]


@pytest.mark.rule("outages-are-waited-out")
@pytest.mark.parametrize("nth", range(1, 7), ids=TURN)
async def test_lost_ack_of_any_append_is_recovered_without_duplicates(step, server, settings, nth):
    async with through_proxy(server, settings) as (proxy, lossy):
        proxy.lose_next_ack(nth, cut=True)
        committed = await a_turn(await step.over(lossy).open())
        assert proxy.lost == 1
    records = await step.audit()
    assert [record.kind for record in records] == TURN
    assert [record.n for record in records] == list(range(6))
    assert records[-1].seq == committed.seq


async def test_lost_ack_without_an_error_reply_is_recovered(step, server, settings):
    async with through_proxy(server, settings) as (proxy, lossy):
        journal = await step.over(lossy).open()
        proxy.lose_next_ack(cut=False)
        stored = await journal.writer.append(value(1))
        assert proxy.lost == 1
        assert (await journal.writer.append(value(2))).n == 2
    records = await step.audit()
    assert [record.seq for record in records][1] == stored.seq
    assert [getattr(record, "value", None) for record in records] == [None, 1, 2]


async def test_takeover_after_a_lost_ack_fences_the_writer(step, server, settings):
    """The record is stored and then another claim follows it, so the writer is fenced."""
    async with through_proxy(server, settings) as (proxy, lossy):
        journal = await step.over(lossy).open()
        proxy.lose_next_ack(cut=False)
        appending = asyncio.create_task(outcome(journal.writer.append(value(1))))
        await proxy.stored.wait()
        await step.open(worker="kernel 2")
        proxy.disconnect()
        fence = await appending
    assert isinstance(fence, Fenced)
    assert fence.by == "kernel 2"
    assert await step.kinds() == ["claim", "step.value", "claim"]
    await step.audit()


@pytest.mark.rule("an-append-is-stored-once")
@pytest.mark.parametrize("reached", [True, False], ids=["stored", "not sent"])
async def test_cancelled_append_is_settled_before_the_next_append(step, server, settings, reached):
    async with through_proxy(server, settings) as (proxy, lossy):
        journal = await step.over(lossy).open()
        if reached:
            proxy.lose_next_ack(cut=False)
        else:
            proxy.deaf = True
        appending = asyncio.create_task(journal.writer.append(value(1)))
        await (proxy.stored if reached else proxy.swallowed).wait()
        appending.cancel()
        assert isinstance(await outcome(asyncio.gather(appending, return_exceptions=True)), list)
        assert appending.cancelled()
        proxy.deaf = False
        proxy.disconnect()
        await journal.writer.append(value(2))
    records = await step.audit()
    assert [getattr(record, "value", None) for record in records] == [None, 1, 2]


async def test_cancelled_append_is_settled_before_a_model_call(step, server, settings):
    async with through_proxy(server, settings) as (proxy, lossy):
        journal = await step.over(lossy).open()
        proxy.lose_next_ack(cut=False)
        appending = asyncio.create_task(journal.writer.append(value(1)))
        await proxy.stored.wait()
        appending.cancel()
        await asyncio.gather(appending, return_exceptions=True)
        await journal.writer.confirm_tail()
        assert journal.writer.tail == await step.tail()


@pytest.mark.parametrize("then", ["append", "confirm_tail"])
async def test_a_cancelled_commit_that_was_stored_is_the_last_record(step, server, settings, then):
    async with through_proxy(server, settings) as (proxy, lossy):
        journal = await step.over(lossy).open()
        proxy.lose_next_ack(cut=False)
        ending = asyncio.create_task(journal.commit("continue"))
        await proxy.stored.wait()
        ending.cancel()
        await asyncio.gather(ending, return_exceptions=True)
        proxy.disconnect()
        with pytest.raises(UsageError, match="after its commit"):
            await (journal.writer.append(Commit(action="complete", head=0)) if then == "append" else confirmed(journal))
    assert await step.kinds() == ["claim", "commit"]
    await step.audit()


async def confirmed(journal):
    await journal.writer.confirm_tail()


@pytest.mark.rule("a-lost-journal-is-no-fresh-start")
async def test_empty_journal_under_a_holder_raises_truncated(step):
    journal = await step.open()
    await step.connection.purge("AGENT_JOURNAL", step.subject)
    with pytest.raises(JournalTruncated, match=step.run):
        await journal.writer.confirm_tail()
    with pytest.raises(JournalTruncated):
        await journal.writer.append(value(1))
    assert await step.records() == []


async def test_unconfirmed_append_raises_unavailable_and_is_settled_later(own_server):
    connection = await connect(own_server.target, own_server.settings, provision=True)
    step = Step(connection)
    writer = step.writer("a" * 32)
    await writer.append_claim(claim("w"))
    own_server.kill()
    writer._deadline = 0.5
    with pytest.raises(JournalUnavailable, match=r"0\.5 s"):
        await writer.append(value(1))
    own_server.start()
    writer._deadline = DEADLINE
    await writer.append(value(2))
    assert [getattr(record, "value", None) for record in await step.audit()] == [None, 1, 2]
    await connection.close()


@pytest.mark.rule("a-killed-server-loses-nothing")
async def test_server_crash_during_appends_loses_and_duplicates_nothing(own_server):
    connection = await connect(own_server.target, own_server.settings, provision=True)
    step = Step(connection)
    journal = await step.open()
    halfway = asyncio.Event()

    async def many():
        for number in range(300):
            await journal.writer.append(value(number))
            if number == 150:
                halfway.set()

    appending = asyncio.create_task(many())
    await halfway.wait()
    own_server.kill()
    assert not appending.done()
    own_server.start()
    async with asyncio.timeout(DEADLINE):
        await appending
    records = await step.audit()
    assert [record.value for record in records[1:]] == list(range(300))
    await connection.close()


async def test_full_stream_error_names_the_record_and_the_run_continues_later(step):
    connection, other = step.connection, Step(step.connection)
    filler, journal = await other.open(), await step.open()
    await filler.writer.append(value("x" * 1000))
    config = (await connection.info("AGENT_JOURNAL"))["config"]
    name = connection.names.stream("AGENT_JOURNAL")
    used = (await connection.info("AGENT_JOURNAL"))["state"]["bytes"]
    await connection.api.call(f"STREAM.UPDATE.{name}", config | {"max_bytes": used + 600})
    with pytest.raises(JournalFull) as full:
        await journal.writer.append(value("y" * 1000), what="the result of charge")
    assert "the result of charge" in str(full.value)
    assert step.run in str(full.value)
    await connection.purge("AGENT_JOURNAL", other.subject)
    await journal.writer.append(value(1))
    assert [record.n for record in await step.audit()] == [0, 1]


async def fill(connection, subject):
    while True:
        await connection.publish(subject, os.urandom(500_000))


async def test_stored_record_is_recovered_although_its_resend_exceeds_the_quota(tmp_path):
    """The ack is lost and the account is then over its quota. The order of the server's checks matters."""
    server = NatsServer(tmp_path / "nats", jetstream="max_file_store: 4MB").start()
    settings = Settings(namespace="t")
    owner = await connect(server.target, settings, provision=True)
    filler = owner.names.event("filler")
    try:
        async with through_proxy(server, settings) as (proxy, lossy):
            step = Step(owner)
            journal = await step.over(lossy).open()
            proxy.lose_next_ack(cut=False)
            appending = asyncio.create_task(journal.writer.append(value(1)))
            await proxy.stored.wait()
            with pytest.raises(StreamFull):
                await fill(owner, filler)
            proxy.disconnect()
            await appending
            await owner.purge("AGENT_HISTORY", filler)
            await journal.writer.append(value(2))
        assert [getattr(record, "value", None) for record in await step.audit()] == [None, 1, 2]
    finally:
        await owner.close()
        server.kill()


async def test_oversized_record_reports_both_sizes_and_leaves_the_journal_usable(step):
    journal = await step.open()
    size = step.connection.max_payload
    with pytest.raises(PayloadTooLarge) as large:
        # A name cannot be spilled to the object store.
        await journal.writer.append(StepValue(name="x" * size, value=1), what="the result of charge")
    assert "the result of charge" in str(large.value)
    assert large.value.limit == size
    assert large.value.size > size
    await journal.writer.append(value(1))
    assert [record.n for record in await step.audit()] == [0, 1]


async def test_fenced_writer_stays_fenced(step):
    old = await step.open()
    await step.open(worker="kernel 2")
    raised = [await outcome(old.writer.append(value(n))) for n in range(3)]
    raised.append(await outcome(old.writer.confirm_tail()))
    raised.append(await outcome(old.writer.append(Commit(action="complete", head=1))))
    assert all(signal is raised[0] for signal in raised)
    assert isinstance(raised[0], Fenced)


@pytest.mark.rule("one-writer")
async def test_externally_ended_writer_cannot_append_under_the_newest_claim(step):
    writer = (await step.open()).writer
    cancelled = writer.end(CancelSignal("cancelled"))
    assert writer.end(Fenced(step.run, "kernel 2", 1, "now")) is cancelled
    assert await outcome(writer.append(value(1))) is cancelled
    assert await outcome(writer.confirm_tail()) is cancelled
    assert await step.kinds() == ["claim"]


async def test_permission_error_names_the_subject(tmp_path):
    users = """authorization { users: [
        { user: all, password: p },
        { user: some, password: p, permissions: { publish: { deny: ["*.journal.>"] } } },
    ] }"""
    server = NatsServer(tmp_path / "nats", users).start()
    try:
        settings = Settings(namespace="t")
        owner = await connect(replace(server.target, user="all", password="p"), settings, provision=True)
        denied = await connect(replace(server.target, user="some", password="p"), settings)
        journal = await Step(owner).open()
        with pytest.raises(ConfigError, match=r"t\.journal\."):
            await Step(denied).open()
        assert isinstance(await journal.writer.append(value(1)), StepValue)
        await owner.close()
        await denied.close()
    finally:
        server.kill()


async def test_recent_ack_replaces_the_tail_check(step, monkeypatch):
    journal = await step.open()
    last, looks = step.connection.last, []

    async def look(*arguments):
        looks.append(arguments)
        return await last(*arguments)

    monkeypatch.setattr(step.connection, "last", look)
    await journal.writer.append(value(1))
    for just_now, looked in ((60, 0), (0, 1)):
        monkeypatch.setattr(fenced_writer, "_JUST_NOW", just_now)
        await journal.writer.confirm_held()
        assert len(looks) == looked


@pytest.mark.rule("a-fenced-worker-starts-nothing")
async def test_a_claim_replaces_the_tail_check_only_until_its_holder_waits(step, monkeypatch):
    monkeypatch.setattr(fenced_writer, "_JUST_NOW", -1)
    monkeypatch.setattr(fenced_writer, "_AFTER_CLAIM", NEVER)
    old = await step.open()
    await step.open(worker="kernel 2")
    with pytest.raises(Fenced):
        await old.writer.confirm_held()


async def test_holder_makes_no_model_call_after_its_last_record(step, monkeypatch):
    monkeypatch.setattr(fenced_writer, "_JUST_NOW", NEVER)
    journal = await step.open()
    await journal.commit("continue")
    with pytest.raises(UsageError, match="after its commit"):
        await journal.writer.confirm_held()
