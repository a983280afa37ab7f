"""Waits over the death of a holder, of an engine and of the server: none is lost, each ends once and never early."""

from __future__ import annotations

import asyncio
import time
from datetime import UTC, datetime

import pytest
from support.agents import fleet
from support.deadlines import DEADLINE, NEVER
from support.fleet_runs import claims, count, events, start
from support.processes import wait_until
from support.tiers import times

from agentbook import Budget, LimitReached, crashlab, handler
from agentbook import open as open_book
from agentbook.book.runtime.definitions import first_snapshot
from agentbook.durable.journal.records import ModelResponse, Pause
from agentbook.jetstream.client.streams import TASKS, TIMERS


def due(run):
    """Return the end of the run's only wait."""
    (wait,) = (record.wait for record in run.journal() if getattr(record, "wait", None))
    return instant(wait.until)


def instant(text):
    return datetime.fromisoformat(text)


@pytest.mark.parametrize("failpoint", ["after_pause", "after_pause_event"])
def test_a_holder_that_dies_after_its_pause_neither_wakes_the_run_early_nor_loses_the_wait(
    reader, member, fleet_ledger, failpoint
):
    member("engine")
    victim = member("worker", failpoint, 1)
    run = start(reader, "pauser")
    assert victim.wait(DEADLINE) == -9
    paused = run.journal()[-1]
    assert isinstance(paused, Pause), "it died elsewhere"
    if failpoint == "after_pause":
        assert "step.paused" not in events(reader, "r"), "it died after the event"
    member("worker")
    assert run.wait() == ["receipt", "timer"]
    assert [record for record in run.journal() if isinstance(record, Pause)] == [paused], "it paused again"
    assert instant(paused.wait.until) <= instant(claims(run, 0)[-1].at)
    assert fleet_ledger.read_text().split("\n").count("charge r") == 1
    assert run.check()


def test_a_holder_that_dies_as_a_budget_is_used_up_leaves_it_used_up_and_the_next_one_goes_on_in_the_same_turn(
    reader, member, fleet_ledger
):
    member("engine")
    victim = member("worker", "after_pause", 1)
    run = start(reader, "payer", budget=Budget(max_model_calls=2))
    assert victim.wait(DEADLINE) == -9
    assert run.journal()[-1].over.reached == 2, "it died elsewhere"
    assert "step.paused" not in events(reader, "r"), "it died after the event"
    member("worker")
    for limit in (2, 3):
        with pytest.raises(LimitReached) as halted:
            run.wait()
        assert (halted.value.limit, halted.value.reached) == (limit, limit)
        run.resume(budget=Budget(max_model_calls=limit + 1))
    assert run.wait() == "paid"
    assert sum(isinstance(record, ModelResponse) for record in run.journal()) == 4
    assert {record.attempt for record in run.journal()} == {1}
    assert fleet_ledger.read_text().split("\n").count("pay r") == 1
    assert run.check()


@pytest.mark.rule("waits-are-deadlines")
@pytest.mark.parametrize("name", ["sleeper", "pauser"])
def test_of_a_wait_whose_process_dies_only_the_rest_is_left(reader, new_book, fleet_ledger, clock, name):
    """Engine and worker die together. Their successor's clock stands at the deadline, so it cannot wait any longer."""
    run = start(reader, name)
    with crashlab.holder(f"support.agents.fleet:{name}", settings=reader.settings, fault="after_timers") as child:
        assert child.wait(DEADLINE) == -9
    assert run.status == "waiting"
    until = due(run)
    clock.set(until)
    new_book(clock=clock).register(fleet.WAITS[name])
    assert run.wait() == fleet.EXPECTED[name]
    assert due(run) == until


@pytest.mark.rule("waits-need-no-process")
def test_a_wait_over_the_death_of_every_engine_ends_once_and_not_early(reader, new_book, member, fleet_ledger):
    first = member("engine", "after_timers", 10)
    member("worker")
    runs = [start(reader, "sleeper", f"r{number}") for number in range(10)]
    assert first.wait(DEADLINE) == -9
    new_book()
    assert [run.wait() for run in runs] == ["timer"] * 10
    assert sorted(fleet_ledger.read_text().split()[1::2]) == sorted(f"r{number}" for number in range(10))
    for run in runs:
        assert due(run) <= instant(claims(run, 1)[0].at)


@pytest.mark.rule("waits-need-no-process")
@pytest.mark.parametrize("down", ["over the instant", "before the instant"])
def test_a_wait_over_the_death_of_the_server_fires_once_and_not_early(own_server, down):
    woken = {}

    @handler("naps")
    async def naps(ctx):
        await ctx.journal()
        if ctx.iteration == 0:
            await ctx.continue_(delay=2.0)
        else:
            woken.setdefault(ctx.run, []).append(datetime.now(UTC))
            await ctx.complete(ctx.woken)

    settings = own_server.settings.replace(ack_wait=1)  # the kill may lose a delivery
    with open_book(own_server.target.url, settings=settings) as book:
        runs = [book.start(naps, run_id=f"r{number}") for number in range(5)]
        wait_until(lambda: all(run.status in ("waiting", "completed") for run in runs))
        instants = {run.id: due(run) for run in runs}
        until = max(instants.values())
        own_server.kill()
        if down == "over the instant":
            time.sleep(max(0.0, (until - datetime.now(UTC)).total_seconds()) + 0.5)
        own_server.start()
        for run in runs:
            assert run.wait() == "timer"
            (at,) = woken[run.id]
            assert instants[run.id] <= at
            assert len(claims(run, 1)) == 1
            assert run.check()


def test_many_runs_wait_on_one_worker_while_it_serves_others(new_book):
    book, waiting = new_book(concurrency=4, ack_wait=NEVER), times(2000)

    @handler("waits")
    async def waits(ctx):
        await ctx.journal()
        await ctx.continue_(delay=3600)

    @handler("quick")
    async def quick(ctx):
        await ctx.journal()
        await ctx.complete("served")

    book.register(waits)

    async def begin():
        slots = asyncio.Semaphore(50)

        async def one(number):
            async with slots:
                await book._starter.create(first_snapshot(waits, f"w{number}", None, book=book.core.id))

        await asyncio.gather(*(one(number) for number in range(waiting)))

    book.core.service.call(begin)
    wait_until(lambda: count(book, TIMERS, "timer", ">") == waiting)
    wait_until(lambda: book.core.worker.holding == [])
    wait_until(lambda: count(book, TASKS, "task", ">") == 0)
    assert book.start(quick).wait() == "served"
    assert len(book.runs(status="waiting", limit=3000)) == waiting
