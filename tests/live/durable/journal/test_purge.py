"""Purging deletes all of a run's data, and the run cannot come back (internals/journal.md, Purge)."""

import asyncio
import itertools
import threading

import pytest
from support.deadlines import DEADLINE
from support.engine_driver import ends, eventually
from support.journal_steps import LIMITS, Step, outcome, through_proxy
from support.processes import wait_until
from support.reasons import raises_reason
from typer.testing import CliRunner

from agentbook import Agent, ScriptedModel, ToolCall, sub_agent, tool, workflow
from agentbook.base import failpoints
from agentbook.base.errors import Fenced, OperationRejected, RunEnded, RunNotFound, UsageError
from agentbook.cli.app import app
from agentbook.durable.calls.positional.claiming import Limits
from agentbook.durable.journal.records import Purged
from agentbook.durable.runs import storage
from agentbook.durable.runs.retention import purge_journal
from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.client.refusals import WrongLastSequence
from agentbook.jetstream.client.streams import HISTORY, INPUTS, JOURNAL, MEMO, PAYLOADS, RUNS, TASKS


@pytest.fixture
def large():
    @tool(replay="safe")
    def fetch() -> str:
        return "secret" * 100_000

    return Agent("clerk", model=ScriptedModel([ToolCall("fetch"), "secret answer"]), tools=[fetch])


def left(book, run="r"):
    """The number of messages that each stream holds of a run, and its objects."""
    names, connection = book.core.connection.names, book.core.connection

    async def count():
        found = {
            base: await connection.count(base, subject)
            for base, subject in (
                (JOURNAL, names.journal(run, "*")),
                (RUNS, names.run(run)),
                (MEMO, names.memo(run, "*")),
                (HISTORY, names.history(run)),
                (TASKS, names.task("*", run, "*", "*")),
                (INPUTS, names.subject("input", run, ">")),
            )
        }
        bucket = names.stream(PAYLOADS)
        state = (await connection.api.call(f"STREAM.INFO.{bucket}"))["state"]
        return {**found, PAYLOADS: state["messages"]}

    return book.core.service.call(count)


def end_published(book):
    """Wait for the engine's last write, which follows the snapshot that ends `run.wait`."""
    wait_until(lambda: book.core.call(ends, "r"))


def test_purge_leaves_only_two_tombstones_without_content(book, large):
    run = book.start(large, "secret question", run_id="r", title="secret title", labels={"secret": "yes"})
    assert run.wait() == "secret answer"
    assert left(book)[PAYLOADS] > 0
    end_published(book)
    assert left(book)[HISTORY] > 0
    book.purge("r")
    assert left(book) == {JOURNAL: 1, RUNS: 1, MEMO: 0, HISTORY: 0, TASKS: 0, INPUTS: 0, PAYLOADS: 0}
    assert [record.kind for record in run.journal()] == ["purged"]
    assert run.status == "purged"

    async def stored():
        names = book.core.connection.names
        journal = await book.core.connection.last(JOURNAL, names.journal("r", "agent"))
        snapshot = await book.core.connection.last(RUNS, names.run("r"))
        return journal, snapshot

    tombstones = book.core.service.call(stored)
    assert not any(b"secret" in tombstone.data for tombstone in tombstones)
    assert [tombstone.headers.get("Nats-TTL") for tombstone in tombstones] == ["720h", None]


def test_purged_run_can_be_inspected_and_reports_its_status(book, large):
    run = book.start(large, "q", run_id="r")
    run.wait()
    book.purge("r")
    with pytest.raises(RunEnded, match="purged"):
        run.wait()
    assert run.check()
    assert "purged" in str(run.timeline.to_json())
    assert [info.status for info in book.runs(status="purged")] == ["purged"]
    assert book.runs(status="purged")[0].labels == ()
    assert run.resume() == "ended"
    run.cancel()
    assert run.status == "purged"
    with pytest.raises(RunEnded):
        run.retry()
    with pytest.raises(RunEnded):
        run.resolve("r.agent.0.0", value=1)


@pytest.mark.rule("ids-are-not-reused")
def test_the_id_of_a_purged_run_is_refused(book, large):
    book.start(large, "q", run_id="r").wait()
    book.purge("r")
    for _ in range(2):
        with pytest.raises(RunEnded, match="its id cannot be used again"):
            book.start(large, "q", run_id="r")


@pytest.mark.parametrize("caller", ["agent", "sub-agent", "step"])
def test_a_purged_run_remembers_that_it_made_an_unsafe_call(book, caller):
    @tool(replay="unsafe")
    def pay() -> str:
        return "paid"

    @workflow()
    async def order(run, _):
        await run.step("pay", pay)

    payer = Agent("payer", model=ScriptedModel([ToolCall("pay"), "Done."]), tools=[pay])
    delegates = ScriptedModel([ToolCall("payer", {"input": "q"}), "Done."])
    desk = Agent("desk", model=delegates, tools=[sub_agent("payer", "Pays.", payer)])
    what = {"agent": payer, "sub-agent": desk, "step": order}[caller]
    book.start(what, "q", run_id="r").wait()
    book.purge("r")
    assert book.core.call(storage.require, "r").snapshot.had_effects


def test_journal_tombstone_alone_reserves_the_id(book, large):
    book.start(large, "q", run_id="r").wait()
    book.purge("r")
    book.core.service.call(book.core.connection.purge, RUNS, book.core.connection.names.run("r"))
    with raises_reason(OperationRejected, "run_conflict", match="purge"):
        book.start(large, "q", run_id="r")


def test_remains_of_a_run_without_a_snapshot_can_be_purged(book, large):
    book.start(large, "q", run_id="r").wait()
    end_published(book)
    book.core.service.call(book.core.connection.purge, RUNS, book.core.connection.names.run("r"))
    with raises_reason(OperationRejected, "run_conflict", match="but no run"):
        book.start(large, "q", run_id="r")
    book.purge("r")
    assert left(book) == {JOURNAL: 1, RUNS: 0, MEMO: 0, HISTORY: 0, TASKS: 0, INPUTS: 0, PAYLOADS: 0}


@pytest.mark.rule("only-ended-runs-are-purged")
def test_only_an_ended_run_is_purged(book):
    proceed = threading.Event()

    @tool(replay="safe")
    def wait() -> str:
        proceed.wait(DEADLINE)
        return "waited"

    run = book.start(Agent("clerk", model=ScriptedModel([ToolCall("wait"), "done"]), tools=[wait]), "q", run_id="r")
    with pytest.raises(UsageError, match="Cancel it first"):
        book.purge("r")
    proceed.set()
    assert run.wait() == "done"
    book.purge("r")
    with pytest.raises(RunNotFound):
        book.purge("nobody")


def test_purge_is_idempotent_and_spares_other_runs(book, large):
    kept = book.start(large, "q", run_id="r2")
    kept.wait()
    book.start(large, "q", run_id="r").wait()
    wait_until(lambda: not book.core.worker.holding)  # the last events follow the result
    before = left(book, "r2")
    book.purge("r")
    book.purge("r")
    assert left(book)[JOURNAL] == 1
    after = left(book, "r2")
    assert {**after, PAYLOADS: 0} == {**before, PAYLOADS: 0}
    assert 0 < after[PAYLOADS] < before[PAYLOADS]
    assert kept.check()
    assert kept.wait() == "secret answer"


def test_stalled_holder_cannot_resurrect_a_purged_run(book):
    started, proceed = threading.Event(), threading.Event()

    @tool(replay="unsafe")
    def charge() -> str:
        started.set()
        proceed.wait(DEADLINE)
        return "charged"

    run = book.start(Agent("clerk", model=ScriptedModel([ToolCall("charge"), "x"]), tools=[charge]), "q", run_id="r")
    assert started.wait(DEADLINE)
    run.cancel()
    book.purge("r")
    proceed.set()

    async def let_go():
        return not book.core.worker.holding

    book.core.service.call(eventually, let_go)
    assert [record.kind for record in run.journal()] == ["purged"]
    assert left(book)[TASKS] == left(book)[HISTORY] == left(book)[MEMO] == 0


async def purged(step):
    await purge_journal(step.connection, step.run, "agent", deadline=DEADLINE)


@pytest.mark.anyio
async def test_old_holder_is_rejected_after_a_purge_with_either_expected_sequence(connection):
    step = Step(connection)
    journal = await step.open()
    await journal.tool(ToolCall("a"), "safe", lambda call: asyncio.sleep(0, "done"))
    old = journal.writer.tail
    await purged(step)
    for expect in (0, old):
        with pytest.raises(WrongLastSequence):
            await connection.publish(step.subject, b"late", expect=expect)
    with pytest.raises(Fenced, match="a purge"):
        await journal.commit("complete", state=None)
    (tombstone,) = await step.records()
    assert isinstance(tombstone, Purged)
    assert (tombstone.n, tombstone.iteration, tombstone.attempt) == (0, 0, 1)
    assert isinstance(await outcome(step.open(delivery=2)), RunEnded)
    assert isinstance(await outcome(step.open(iteration=3, dispatch=9)), RunEnded)


@pytest.mark.anyio
async def test_holder_stalled_before_its_first_claim_is_rejected(connection):
    step = Step(connection)
    sleeper = step.writer("b" * 32)
    await purged(step)
    with pytest.raises(Fenced, match="a purge"):
        await sleeper.append(Purged())
    assert await step.kinds() == ["purged"]


@pytest.mark.anyio
async def test_tombstone_is_the_last_record_when_a_purge_races_a_holder(connection):
    step = Step(connection)
    journal = await step.open(limits=Limits(max_calls=1_000_000))
    calls = asyncio.create_task(_works(journal))
    await purged(step)
    assert isinstance(await outcome(calls), Fenced)
    assert await step.kinds() == ["purged"]


async def _works(journal):
    """Make calls until one is rejected."""
    for number in itertools.count():
        await journal.tool(ToolCall("a", {"n": number}), "safe", lambda call: asyncio.sleep(0, "done"))


@pytest.mark.anyio
@pytest.mark.parametrize("cut", [True, False])
async def test_a_tombstone_whose_ack_is_lost_is_written_once(server, settings, connection, cut):
    step = Step(connection)
    await step.open()
    async with through_proxy(server, settings) as (proxy, lossy):
        proxy.lose_next_ack(cut=cut)
        await purge_journal(lossy, step.run, "agent", deadline=DEADLINE)
        assert proxy.lost == 1
    assert await step.kinds() == ["purged"]


@pytest.mark.anyio
async def test_purging_makes_room_on_a_full_stream(own_server):
    connection = await connect(own_server.target, own_server.settings, provision=True)
    step = Step(connection)
    journal = await step.open(limits=LIMITS)
    await journal.tool(ToolCall("a"), "safe", lambda call: asyncio.sleep(0, "done"))
    info = await connection.info(JOURNAL)
    full = {**info["config"], "max_msgs": info["state"]["messages"]}
    await connection.api.call(f"STREAM.UPDATE.{connection.names.stream(JOURNAL)}", full)
    await purged(step)
    assert await step.kinds() == ["purged"]
    await connection.close()


def test_interrupted_purge_is_finished_by_the_next_purge(book, large):
    run = book.start(large, "q", run_id="r")
    run.wait()

    class Died(Exception):
        pass

    def die(reached):
        raise Died(reached.name)

    failpoints.set_hook(die)
    try:
        with pytest.raises(Died, match="after_save"):
            book.purge("r")
    finally:
        failpoints.set_hook(None)
    assert run.status == "purged"
    assert left(book)[JOURNAL] > 1
    book.purge("r")
    assert [record.kind for record in run.journal()] == ["purged"]


def test_purge_command_asks_for_confirmation(book, large, monkeypatch):
    book.start(large, "q", run_id="r").wait()
    monkeypatch.setenv("AGENTBOOK_NAMESPACE", book.settings.namespace)
    monkeypatch.setenv("AGENTBOOK_DURABILITY", "process")
    command = ["control", "purge", "r", "--dir", str(book.settings.dir)]
    refused = CliRunner().invoke(app, command, input="n\n")
    assert refused.exit_code == 1
    assert book.get("r").status == "completed"
    purged = CliRunner().invoke(app, [*command, "--yes"])
    assert (purged.exit_code, purged.stdout) == (0, "run r is purged\n")
    assert book.get("r").status == "purged"
