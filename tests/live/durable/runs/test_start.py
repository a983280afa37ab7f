"""Starting a run is idempotent by id, and an interrupted start is finished by the next caller."""

import asyncio

import pytest
from support.engine_driver import Holder, a_run, ends, newest_task, reached, serving, tasks_of
from support.reasons import raises_reason

from agentbook.base import failpoints
from agentbook.base.errors import ConfigError, OperationRejected, RunEnded
from agentbook.durable.runs import storage
from agentbook.durable.runs.idempotent_start import start
from agentbook.durable.runs.snapshots import Final
from agentbook.durable.runs.transitions import finish
from agentbook.jetstream.client.streams import JOURNAL, RUNS

pytestmark = [pytest.mark.anyio]


@pytest.fixture
def crash_after_save():
    """The next process that saves a run dies before the effects."""

    class Crashed(Exception):
        pass

    def die(reached):
        if reached.name == "after_save":
            failpoints.set_hook(None)
            raise Crashed

    failpoints.set_hook(die)
    yield Crashed
    failpoints.set_hook(None)


@pytest.mark.rule("starting-is-idempotent")
async def test_five_concurrent_starts_create_one_run_and_one_task(connection):
    outcomes = await asyncio.gather(*(start(connection, a_run()) for _ in range(5)))
    assert sorted(created for _, created in outcomes) == [False] * 4 + [True]
    assert {versioned.seq for versioned, _ in outcomes} == {outcomes[0][0].seq}
    assert await tasks_of(connection, "r") == [1]


async def test_the_first_dispatch_carries_iteration_and_attempt(connection):
    await start(connection, a_run())
    task = await newest_task(connection, "r")
    assert (task.iteration, task.attempt, task.dispatch, task.head) == (0, 1, 1, None)
    assert (await storage.load(connection, "r")).snapshot.step.first_dispatch is not None


async def test_interrupted_start_is_finished_by_the_next_start(connection, crash_after_save):
    with pytest.raises(crash_after_save):
        await start(connection, a_run())
    assert await tasks_of(connection, "r") == []
    _, created = await start(connection, a_run())
    assert not created
    assert await tasks_of(connection, "r") == [1]


@pytest.mark.rule("starting-is-idempotent")
@pytest.mark.parametrize(
    "other",
    [a_run(given="another"), a_run(driver="cell"), a_run().model_copy(update={"type": "refunds"}), a_run(parent="p")],
    ids=["input", "driver", "agent", "parent"],
)
async def test_id_conflict_shows_both_runs(connection, other):
    await start(connection, a_run())
    with raises_reason(OperationRejected, "run_conflict", match=r"(?s)existing: agent billing.*requested: agent"):
        await start(connection, other)
    assert await tasks_of(connection, "r") == [1]


async def test_the_same_input_in_another_key_order_attaches(connection):
    await start(connection, a_run(given={"order": 42, "card": "x"}))
    _, created = await start(connection, a_run(given={"card": "x", "order": 42.0}))
    assert not created


@pytest.mark.rule("starting-is-idempotent")
async def test_starting_a_finished_run_returns_that_run(connection):
    await start(connection, a_run())
    async with serving(connection):
        await Holder(connection, "r").turn("complete", output="done")
        await reached(connection, "r", lambda snapshot: snapshot.ended)
        again, created = await start(connection, a_run())
    assert not created
    assert again.snapshot.final.status == "completed"
    assert await ends(connection, "r") == ["run.completed"]


async def test_a_purged_id_is_refused(connection):
    await storage.create(connection, finish(a_run(), Final(status="purged")))
    with pytest.raises(RunEnded, match="purged"):
        await start(connection, a_run())


@pytest.mark.rule("starting-is-idempotent")
async def test_a_journal_without_its_run_is_refused(connection):
    await start(connection, a_run())
    await Holder(connection, "r").claim()
    await connection.purge(RUNS, connection.names.run("r"))
    with raises_reason(OperationRejected, "run_conflict", match="has a journal"):
        await start(connection, a_run())
    assert await storage.load(connection, "r") is None
    await connection.purge(JOURNAL, connection.names.journal("r", "agent"))
    assert (await start(connection, a_run()))[1]


async def test_start_attaches_to_a_run_created_between_its_two_reads(connection, monkeypatch):
    """The first read finds no journal. By the second, the run exists and already has one."""
    await start(connection, a_run())
    await Holder(connection, "r").claim()
    last, looks = connection.last, []

    async def too_early(stream, subject, **how):
        looks.append(stream)
        return await last(stream, subject, **how) if len(looks) > 1 else None

    monkeypatch.setattr(connection, "last", too_early)
    run, created = await start(connection, a_run())
    assert (run.snapshot.run, created) == ("r", False)
    assert looks == [JOURNAL, RUNS, RUNS]  # an empty read, a rejected write, then a read of the existing run


@pytest.mark.parametrize(
    "wrong",
    [a_run("a.b"), a_run("x" * 600), a_run("").model_copy(update={"type": "a b"})],
)
async def test_an_id_that_cannot_be_a_subject_is_refused_before_anything_is_written(connection, wrong):
    with pytest.raises(ConfigError):
        await start(connection, wrong)
    assert await connection.count(RUNS, connection.names.run("*")) == 0


async def test_a_run_driven_by_a_cell_sends_no_task(connection):
    await start(connection, a_run(driver="cell"))
    assert await tasks_of(connection, "r") == []


async def test_two_writers_of_the_same_bytes_do_not_both_win(connection):
    """A lost ack is recognised by the write, not by its content: of five kernels one wins."""
    saved = await storage.create(connection, a_run())
    outcomes = await asyncio.gather(*(storage.save(connection, a_run(), saved.seq) for _ in range(5)))
    assert sum(outcome is not None for outcome in outcomes) == 1


async def test_listing_includes_a_run_that_a_replica_lacks(connection, monkeypatch):
    for name in ("first", "second"):
        await start(connection, a_run(name))
    read, reads = connection.read, []

    async def behind(stream, subject, **more):
        reads.append(more)
        async for stored in read(stream, subject, **more):
            yield stored
            if len(reads) == 1:
                return

    monkeypatch.setattr(connection, "read", behind)
    assert [run.run async for run in storage.every(connection)] == ["first", "second"]
    assert len(reads) == 2
