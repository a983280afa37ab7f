"""The index of runs gives the same answers as a scan of all snapshots, whatever has happened since it was saved."""

import json
import random
import zlib
from collections import Counter

import pytest
from support.engine_driver import a_run

from agentbook.book.reading.dashboard_runs import DashboardRuns, has_row
from agentbook.durable.runs import run_index, storage
from agentbook.durable.runs.filters import RunFilter, place_of
from agentbook.durable.runs.run_index import RunIndex, unfinished_runs
from agentbook.durable.runs.snapshots import BATCH_LABEL, CODE_LABEL, Final
from agentbook.jetstream.client import streams
from agentbook.jetstream.client.streams import MEMO, RUNS
from agentbook.views.dashboard import RunQuery, dashboard, line_of

pytestmark = pytest.mark.anyio

STATUSES = ["completed"] * 5 + ["running", "halted", "failed", "purged"]
QUERIES = [RunQuery(), RunQuery(batch="b"), RunQuery(text="r1"), RunQuery(by="agent"), RunQuery(pending=True)]


@pytest.fixture(autouse=True)
def small_segments(monkeypatch):
    monkeypatch.setattr(run_index, "SEGMENT_SIZE", 4)
    monkeypatch.setattr(run_index, "_FEW", 1)


def at(second):
    return f"2026-03-01T09:30:{second:02}.000Z"


async def save(connection, number, status):
    labels = {BATCH_LABEL: "b", CODE_LABEL: "c"} if number % 4 == 0 else {}
    labels |= {"customer": f"c{number}", status: "a=b"}
    final = Final(status=status, reason=f"cause {number}") if status == "failed" else None
    run = a_run(f"r{number}", status=status, labels=labels, final=final)
    run = run.model_copy(update={"created": at(number), "type": f"agent{number % 3}"})
    await connection.publish(connection.names.run(run.run), run.encode())


async def fill(connection, status):
    for number in range(10):
        await save(connection, number, status)


async def read_dashboard(connection, query):
    lines = {}

    def take(entry):
        if has_row(entry.snapshot):
            lines[entry.run] = line_of(entry.snapshot)

    def shown():
        return dashboard([*lines.values(), *source.unread], 12, query)

    source = DashboardRuns(connection, take)
    await source.start()
    await source.complete(shown)
    return shown()


@pytest.mark.parametrize("seed", range(5))
async def test_the_index_agrees_with_a_scan_after_random_changes(connection, seed):
    rng = random.Random(seed)
    for _ in range(10):
        for _ in range(rng.randrange(20)):
            await save(connection, rng.randrange(60), rng.choice(STATUSES))
        await connection.purge(RUNS, connection.names.run(f"r{rng.randrange(60)}"))  # as when a tombstone expires
        runs = [run async for run in storage.every(connection)]
        index = await RunIndex.read(connection)
        assert index.counts() == Counter(run.status for run in runs)
        assert await unfinished_runs(connection) == [run for run in runs if not run.ended]
        second = rng.randrange(60)
        conditions = {"statuses": (rng.choice(STATUSES),), "agent": "agent1", "batch": "b", "since": at(second)}
        conditions |= {"until": at(second), "after": (at(second), f"r{second}")}
        labels = [f"customer=c{second}", "customer", "customer=", "failed", "halted=a=b", "purged", "", "\ud800"]
        for name, value in [*conditions.items(), *(("label", label) for label in labels)]:
            wanted = RunFilter(**{name: value})
            assert await index.newest(wanted, 3) == sorted(filter(wanted.matches, runs), key=place_of, reverse=True)[:3]
        query = rng.choice(QUERIES)
        lines = [line_of(run) for run in runs if has_row(run)]
        assert await read_dashboard(connection, query) == dashboard(lines, 12, query)


async def test_a_run_that_is_saved_during_a_listing_is_found(connection):
    await fill(connection, "running")
    index = await RunIndex.read(connection)
    await save(connection, 0, "halted")
    assert len(await index.unfinished()) == 10
    await save(connection, 1, "halted")
    assert len(await index.newest(RunFilter(), 50)) == 10


async def test_runs_that_start_during_a_recount_cause_no_reading_of_segments(connection, monkeypatch):
    await fill(connection, "completed")
    index = await RunIndex.read(connection)
    count_from = connection.count_from
    numbers = iter(range(10, 60))

    async def after_a_start(*arguments):
        await save(connection, next(numbers), "running")
        return await count_from(*arguments)

    monkeypatch.setattr(connection, "count_from", after_a_start)
    assert await run_index.recount(connection, index.segments) is index.segments


async def test_an_index_of_snapshots_that_the_stream_has_lost_hides_no_run(connection):
    await fill(connection, "completed")
    await RunIndex.read(connection)
    await connection.api.call(f"STREAM.DELETE.{connection.names.stream(RUNS)}")
    await streams.ensure(connection, RUNS)
    await fill(connection, "running")
    assert len(await unfinished_runs(connection)) == 10


async def test_a_damaged_index_is_rebuilt_and_keeps_unreadable_runs(connection):
    await connection.publish(connection.names.run("garbled"), b"{")
    await fill(connection, "running")
    subject = connection.names.memo("$book", "runs")
    await connection.publish(subject, b"damaged")
    unreadable = {}
    assert len(await unfinished_runs(connection, unreadable)) == 10
    assert list(unreadable) == ["garbled"]
    assert (await connection.last(MEMO, subject)).data != b"damaged"


async def test_an_index_without_labels_hides_no_run(connection):
    await fill(connection, "completed")
    index = await RunIndex.read(connection)
    memo = json.dumps({"segments": [segment[:4] for segment in index.segments]})
    await connection.publish(connection.names.memo("$book", "runs"), zlib.compress(memo.encode()))
    index = await RunIndex.read(connection)
    assert [run.run for run in await index.newest(RunFilter(label="customer=c1"), 5)] == ["r1"]


async def test_the_size_of_the_index_is_bounded_for_any_number_of_labels(connection):
    for number in range(4):
        run = a_run(f"r{number}", labels={f"name{label}": str(number) for label in range(500)})
        await connection.publish(connection.names.run(run.run), run.encode())
    index = await RunIndex.read(connection)
    assert [run.run for run in await index.newest(RunFilter(label="name7=2"), 5)] == ["r2"]
    assert len((await connection.last(MEMO, connection.names.memo("$book", "runs"))).data) < 1000
