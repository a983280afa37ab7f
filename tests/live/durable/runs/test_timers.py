"""Durable timers on a real server: each fires once, a stale one does nothing, and none outlives its run."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from support.engine_driver import Holder, a_run, eventually, reached, serving, tasks_of, turn_without_engine

from agentbook import LoopBounds, RetryPolicy
from agentbook.durable.journal.records import ErrorInfo, Wait
from agentbook.durable.runs import storage
from agentbook.durable.runs.control import cancel, fail
from agentbook.durable.runs.dispatching import ensure
from agentbook.durable.runs.engine import Engine
from agentbook.durable.runs.idempotent_start import start
from agentbook.durable.runs.snapshots import StepSnapshot
from agentbook.durable.runs.transitions import with_clocks_started
from agentbook.durable.runs.wake_conditions import Arrival
from agentbook.jetstream.client.streams import DEAD, TIMERS

pytestmark = [pytest.mark.anyio]


def soon(seconds):
    return (datetime.now(UTC) + timedelta(seconds=seconds)).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def late(until):
    """Seconds since an instant."""
    return (datetime.now(UTC) - datetime.fromisoformat(until)).total_seconds()


async def begin(connection, run="r", **step):
    """Start a run whose clocks count from now."""
    snapshot = a_run(run).model_copy(update={"created": soon(0), "step": StepSnapshot(**step)})
    return (await start(connection, snapshot))[0]


async def step_of(connection, run="r"):
    return (await storage.load(connection, run)).snapshot.step


async def armed(connection, run="*"):
    """Count the timers in the stream, including fired ones that are unprocessed."""
    subject = connection.names.subject
    waiting = await connection.count(TIMERS, subject("timer", run, ">"))
    return waiting + await connection.count(TIMERS, subject("wake", run, "*"))


async def none_left(connection):
    return await armed(connection) == 0


def at(dispatch):
    return lambda run: run.step.dispatch == dispatch


async def test_timer_fires_once_and_not_early_with_any_number_of_engines(connection):
    names = [f"r{number}" for number in range(20)]
    async with serving(connection, 2) as engines:
        until = soon(1.0)
        for name in names:
            await begin(connection, name)
            await Holder(connection, name).turn(wait=Wait(until=until))
        for name in names:
            await reached(connection, name, at(2))
        assert late(until) >= 0
        await eventually(lambda: none_left(connection))
        assert sum(engine.counts["accepted"] for engine in engines) == 40
    for name in names:
        assert await tasks_of(connection, name) == [1, 2]
        assert (await step_of(connection, name)).woken == "timer"


async def test_racing_timer_and_input_wake_the_run_once(connection):
    names = [f"r{number}" for number in range(20)]
    async with serving(connection, 2) as engines:
        for name in names:
            await begin(connection, name)
        until = soon(1.0)
        for name in names:
            await Holder(connection, name).turn(wait=Wait(until=until, modes=["steer"]))
        for name in names:
            await reached(connection, name, lambda run: run.step.iteration == 1)
        await asyncio.sleep(-late(until))
        await asyncio.gather(*(engines[0]._advance(Arrival(name, "agent", "steer", "m")) for name in names))
        await eventually(lambda: none_left(connection))
        assert sum(engine.counts["accepted"] for engine in engines) == 40
    for name in names:
        assert await tasks_of(connection, name) == [1, 2]
        assert (await step_of(connection, name)).woken in ("timer", "input")


async def test_input_that_ends_a_wait_cancels_its_timer(connection):
    async with serving(connection) as engine:
        await begin(connection)
        await Holder(connection, "r").turn(wait=Wait(until=soon(3600), modes=["steer"]))
        await reached(connection, "r", lambda run: run.status == "waiting")
        await eventually(lambda: armed(connection))
        await engine._advance(Arrival("r", "agent", "steer", "m"))
        assert await armed(connection) == 0
    assert (await step_of(connection)).woken == "input"


async def test_timers_that_fire_without_an_engine_are_processed_by_the_next(connection):
    await begin(connection)
    await turn_without_engine(Holder(connection, "r"), Wait(until=soon(0.5)))
    await eventually(lambda: connection.count(TIMERS, connection.names.wake("r", "agent")))
    assert await tasks_of(connection, "r") == [1]
    async with serving(connection):
        await reached(connection, "r", at(2))
        await eventually(lambda: none_left(connection))
    assert await tasks_of(connection, "r") == [1, 2]


async def test_timer_armed_by_a_stalled_engine_is_ignored(connection):
    await begin(connection)
    holder = Holder(connection, "r")
    await turn_without_engine(holder, Wait(until=soon(0.3), modes=["steer"]))
    stood_still = await storage.load(connection, "r")
    await Engine(connection, connection.settings)._advance(Arrival("r", "agent", "steer", "m"))
    await turn_without_engine(holder, Wait(until=(second := soon(1.5))))
    await ensure(connection, stood_still)
    async with serving(connection):
        await reached(connection, "r", at(3))
        assert late(second) >= 0
        await eventually(lambda: none_left(connection))
    assert await tasks_of(connection, "r") == [1, 2, 3]


async def test_timer_of_an_ended_run_is_ignored_and_not_a_dead_letter(connection):
    begun = await begin(connection, timeout=3600)
    await cancel(connection, "r")
    assert await armed(connection) == 0
    overdue = with_clocks_started(a_run().model_copy(update={"created": soon(-1), "step": StepSnapshot(timeout=1)}))
    await ensure(connection, replace(begun, snapshot=overdue))
    async with serving(connection) as engine:
        await eventually(lambda: none_left(connection))
        assert engine.counts["dropped.run_ended"] == 1
    assert (await storage.load(connection, "r")).snapshot.status == "cancelled"
    assert await connection.count(DEAD, connection.names.dead("*")) == 0


@pytest.mark.parametrize("end", ["complete", "fail", "abort", "cancel", "bound"])
async def test_an_ended_run_leaves_no_timer_behind(connection, end):
    loop = LoopBounds(max_iterations=1, max_duration=3600)
    await begin(connection, timeout=3600, loop=loop)
    holder = Holder(connection, "r")
    async with serving(connection) as engine:
        await holder.turn(wait=Wait(until=soon(3600), modes=["steer"]))
        await eventually(lambda: all_armed(connection))
        if end == "cancel":
            await cancel(connection, "r")
        else:
            await engine._advance(Arrival("r", "agent", "steer", "m"))
            await holder.turn("continue" if end == "bound" else end)
        if end == "bound":
            await reached(connection, "r", lambda run: run.status == "halted")
            await fail(connection, "r")
        await reached(connection, "r", lambda run: run.ended)
        await eventually(lambda: none_left(connection))


async def all_armed(connection):
    """The timers of two attempts, of `max_duration` and of the wait."""
    return await armed(connection) == 3 + 1


# the attempts' timeouts


async def test_turn_that_ended_in_time_counts_although_its_event_was_lost(connection):
    await begin(connection, timeout=0.5)
    await Holder(connection, "r").commit("continue")
    async with serving(connection):
        run = await reached(connection, "r", at(2))
        assert (run.status, run.step.iteration, run.step.turns) == ("running", 1, 1)


async def test_late_event_of_an_earlier_attempt_does_not_cancel_a_timeout(connection):
    await begin(connection, timeout=0.5, retry=RetryPolicy(max_attempts=2, delay=0))
    async with serving(connection):
        await reached(connection, "r", lambda run: run.step.attempt == 2)
        # The second attempt is unclaimed, so the first holder is not fenced yet.
        await Holder(connection, "r").commit("fail", error=ErrorInfo(type="E", message="cut"), retriable=True)
        run = await reached(connection, "r", lambda run: run.status == "halted")
    assert run.step.over.bound == "timeout"


async def test_timeout_keeps_running_during_a_wait_and_ends_it(connection):
    await begin(connection, timeout=0.5)
    async with serving(connection):
        holder = Holder(connection, "r")
        await holder.publish(await holder.pause("sleep", wait=Wait(until=soon(3600))))
        run = await reached(connection, "r", lambda run: run.status == "halted")
        assert run.step.over.bound == "timeout"
        await fail(connection, "r")
        await eventually(lambda: none_left(connection))


async def test_halt_stops_the_timeout_although_both_arrive_together(connection):
    await begin(connection, timeout=0.5)
    await Holder(connection, "r").pause("halt", cause="charge may have happened")
    async with serving(connection):
        run = await reached(connection, "r", lambda run: run.status == "halted")
        assert run.step.times_out is None
        await eventually(lambda: none_left(connection))
    assert (await storage.load(connection, "r")).snapshot.status == "halted"
