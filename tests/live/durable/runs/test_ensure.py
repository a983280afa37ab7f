"""The next caller finishes the effects after a crash between a save and its effects, without duplicates."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from support.engine_driver import (
    Holder,
    a_run,
    ends,
    eventually,
    newest_task,
    reached,
    serving,
    tasks_of,
    turn_without_engine,
)

from agentbook import LoopBounds
from agentbook.base import failpoints
from agentbook.durable.journal.records import Wait
from agentbook.durable.runs import storage
from agentbook.durable.runs.control import cancel, fail, resume, retry
from agentbook.durable.runs.dispatching import ensure
from agentbook.durable.runs.engine import Engine
from agentbook.durable.runs.idempotent_start import start
from agentbook.durable.runs.snapshots import StepSnapshot
from agentbook.durable.runs.transitions import dispatched
from agentbook.durable.runs.wake_conditions import Arrival
from agentbook.jetstream.client.streams import HISTORY, TASKS, TIMERS

pytestmark = [pytest.mark.anyio]


class Crashed(Exception):
    """The process that saved the run is gone."""


@pytest.fixture
def crash():
    """Return a trigger that makes the next save crash before its effects."""

    def die(reached):
        if reached.name == "after_save":
            failpoints.set_hook(None)
            raise Crashed

    yield lambda: failpoints.set_hook(die)
    failpoints.set_hook(None)


def soon(seconds):
    return (datetime.now(UTC) + timedelta(seconds=seconds)).isoformat(timespec="milliseconds").replace("+00:00", "Z")


async def stored(connection, stream):
    """Count all messages that a stream has ever stored, so that deleted duplicates are counted too."""
    return (await connection.info(stream))["state"]["last_seq"]


async def claimed(connection):
    await start(connection, a_run())
    holder = Holder(connection, "r")
    await holder.claim()
    return holder


async def halted(connection, engine):
    holder = await claimed(connection)
    await engine._advance(await holder.publish(await holder.pause("halt", cause="charge may have happened")))
    return holder


@pytest.mark.rule("a-task-is-dispatched-once")
async def test_ensure_is_idempotent(connection):
    run, _ = await start(connection, a_run())
    sent = await stored(connection, TASKS)
    await asyncio.gather(*(ensure(connection, run) for _ in range(10)))
    assert (await stored(connection, TASKS), await tasks_of(connection, "r")) == (sent, [1])
    ended = await cancel(connection, "r")
    said = await stored(connection, HISTORY)
    await asyncio.gather(*(ensure(connection, ended) for _ in range(10)))
    assert (await stored(connection, HISTORY), await ends(connection, "r")) == (said, ["run.cancelled"])


async def test_superseding_dispatch_removes_only_the_previous_task(connection):
    run, _ = await start(connection, a_run())
    second = await storage.save(connection, dispatched(run.snapshot, soon(0)), run.seq)
    await ensure(connection, second)
    assert await tasks_of(connection, "r") == [2]
    third = await storage.save(connection, dispatched(second.snapshot, soon(0)), second.seq)
    await ensure(connection, third)
    await ensure(connection, second)  # by a stalled process
    assert 3 in await tasks_of(connection, "r")


async def test_cell_run_has_no_effects_except_its_end_event(connection):
    await start(connection, a_run(driver="cell"))
    assert await stored(connection, TASKS) == 0
    await cancel(connection, "r")
    assert await ends(connection, "r") == ["run.cancelled"]


@pytest.mark.parametrize("then", ["cancel", "start", "resume"])
async def test_interrupted_cancel_is_finished_by_the_next_caller(connection, crash, then):
    await start(connection, a_run())
    crash()
    with pytest.raises(Crashed):
        await cancel(connection, "r", "first")
    assert await ends(connection, "r") == []
    finish = {"cancel": cancel, "resume": resume, "start": lambda connection, run: start(connection, a_run())}[then]
    await finish(connection, "r")
    assert await ends(connection, "r") == ["run.cancelled"]
    assert (await storage.load(connection, "r")).snapshot.final.reason == "first"


@pytest.mark.parametrize("then", ["resume", "start"])
@pytest.mark.parametrize("first", [resume, retry])
async def test_interrupted_resume_or_retry_is_finished_by_the_next_caller(connection, crash, first, then):
    await halted(connection, Engine(connection, connection.settings))
    crash()
    with pytest.raises(Crashed):
        await first(connection, "r")
    assert await tasks_of(connection, "r") == [1]
    sent = await stored(connection, TASKS)
    await (resume(connection, "r") if then == "resume" else start(connection, a_run()))
    task = await newest_task(connection, "r")
    assert (task.dispatch, task.attempt) == (2, 2 if first is retry else 1)
    assert await stored(connection, TASKS) == sent + 1


@pytest.mark.rule("an-event-is-accepted-once")
@pytest.mark.parametrize(
    ("action", "tasks", "end"),
    [("continue", [1, 2], []), ("complete", [1], ["run.completed"]), ("fail", [1], ["run.failed"]),
     ("abort", [1], ["run.aborted"])],
)  # fmt: skip
async def test_event_is_finished_on_redelivery_after_an_engine_crash(connection, crash, action, tasks, end):
    await start(connection, a_run())
    crash()
    async with serving(connection) as engine:
        await Holder(connection, "r").turn(action)
        await eventually(lambda: counted(engine, "again"))
        assert (engine.counts["accepted"], engine.counts["refused"]) == (1, 1)
    assert await tasks_of(connection, "r") == tasks
    assert await ends(connection, "r") == end
    assert await stored(connection, TASKS) == len(tasks)


async def counted(engine, name):
    return engine.counts[name]


async def test_resolution_is_finished_on_redelivery_after_an_engine_crash(connection, crash):
    engine = Engine(connection, connection.settings)
    holder = await halted(connection, engine)
    event = (await holder.publish(await holder.commit("continue"))).model_copy(update={"type": "step.resolved"})
    crash()
    with pytest.raises(Crashed):
        await engine._advance(event)
    assert await tasks_of(connection, "r") == [1]
    await Engine(connection, connection.settings)._advance(event)
    assert await tasks_of(connection, "r") == [1, 2]


async def test_timer_is_finished_on_redelivery_after_an_engine_crash(connection, crash):
    await start(connection, a_run())
    await turn_without_engine(Holder(connection, "r"), Wait(until=soon(0.1)))
    crash()
    async with serving(connection) as engine:
        await eventually(lambda: connection.last(TASKS, connection.names.task("billing", "r", "agent", 2)))
        assert (engine.counts["accepted"], engine.counts["refused"]) == (1, 1)
    assert await tasks_of(connection, "r") == [1, 2]


async def test_input_is_finished_on_redelivery_after_an_engine_crash(connection, crash):
    await start(connection, a_run())
    engine = Engine(connection, connection.settings)
    commit = await Holder(connection, "r").turn(wait=Wait(modes=["steer"]))
    await engine._advance(commit)
    arrival = Arrival("r", "agent", "steer", "m")
    crash()
    with pytest.raises(Crashed):
        await engine._advance(arrival)
    assert await tasks_of(connection, "r") == [1]
    for _ in range(3):
        await engine._advance(arrival, again=True)
    assert (await tasks_of(connection, "r"), await stored(connection, TASKS)) == ([1, 2], 2)


async def test_saga_halted_at_a_limit_during_a_crash_rolls_back_only_when_failed(connection, crash):
    """The timer is of the first dispatch, the rollback of the fifth."""
    step = StepSnapshot(loop=LoopBounds(max_duration=1.5))
    run = a_run(saga=True).model_copy(update={"created": soon(0), "step": step})
    current, _ = await start(connection, run)
    for _ in range(3):
        moved = dispatched(current.snapshot, soon(0))
        current = await storage.save(connection, moved, current.seq)
        await ensure(connection, current)
    crash()
    async with serving(connection) as engine:
        await reached(connection, "r", lambda run: run.status == "halted" and engine.counts["refused"])
        await fail(connection, "r", None)
        run = await reached(connection, "r", lambda run: run.status == "rolling_back")
        assert run.step.dispatch == 5
        await eventually(lambda: connection.last(TASKS, connection.names.task("billing", "r", "agent", 5)))
        assert engine.counts["refused"] == 1
    assert await tasks_of(connection, "r") == [5]


async def test_timer_of_a_wait_is_armed_after_an_engine_crash(connection, crash):
    await start(connection, a_run())
    engine = Engine(connection, connection.settings)
    event = await Holder(connection, "r").turn(wait=Wait(until=soon(3600)))
    crash()
    with pytest.raises(Crashed):
        await engine._advance(event)
    timer = connection.names.timer("r", "agent", "wait", 1)
    assert await connection.count(TIMERS, timer) == 0
    await start(connection, a_run())  # attaches
    assert await connection.count(TIMERS, timer) == 1
    await engine._advance(event)
    assert await connection.count(TIMERS, timer) == 1
