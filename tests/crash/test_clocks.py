"""Clocks that are wrong or jump, of a worker and of the server; and time in which nobody could work."""

import os
import signal
import subprocess
import time
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import pytest
from support.clock_jumps import WORKS, set_clock
from support.deadlines import DEADLINE
from support.nats_servers import NatsServer
from support.processes import environment, python, wait_until
from support.side_by_side import beginning, cell

import agentbook
from agentbook import workflow
from agentbook.durable.runs.retention import Ages

pytestmark = [pytest.mark.skipif(not WORKS, reason="sets clocks on Linux, x86")]

HOUR, YEAR = 3600, 365 * 86400
LIMIT = 8

WORKER = f"""
import asyncio, sys, threading
import agentbook

limit = {LIMIT} if sys.argv[2] else {DEADLINE}  # only a test that stops a process waits out the limit
paying, paid = threading.Semaphore(0), threading.Event()

def pay():
    paying.release()
    return paid.wait()

@agentbook.workflow("pays", timeout=limit)
async def pays(run, _):
    return await run.step("pay", pay, timeout=None if sys.argv[2] == "server" else limit)

@agentbook.handler("handles", timeout=limit)
async def handles(ctx):
    await ctx.complete(await asyncio.to_thread(pay))

@agentbook.workflow("asks")
async def asks(run, _):
    await run.sleep("nap", 0.5)
    return await run.ask("ok", "Go on?", timeout={DEADLINE})

input("loaded\\n")
with agentbook.open(sys.argv[1]) as book:
    input("open\\n")
    runs = [book.start(each, run_id=each.name) for each in (pays, handles)]
    paying.acquire(), paying.acquire()
    input("paying\\n")
    paid.set()
    print([run.wait() for run in runs], flush=True)
    book.start(asks, run_id="asks")
    input("asking\\n")
"""


@pytest.fixture(scope="module")
def side_by_side(request, agentbook_server, tmp_path_factory):
    with beginning(request, agentbook_server, tmp_path_factory.mktemp("clocks"), ack_wait=30) as running:
        yield running


@contextmanager
def own_server(place):
    server = NatsServer(place.folder).start()
    try:
        yield server
    finally:
        server.kill()


@contextmanager
def worker_of(server, place, stopped=""):
    with python(WORKER, server.target.url, stopped, stdin=subprocess.PIPE, env=environment(place.settings)) as worker:
        assert worker.stdout.readline() == "loaded\n"
        yield worker


def go_on(worker, until):
    print(file=worker.stdin, flush=True)
    assert worker.stdout.readline().strip() == until


@workflow("naps")
async def naps(run, seconds):
    await run.sleep("nap", seconds)


@pytest.mark.rule("the-servers-clock-decides")
@pytest.mark.parametrize(("at_first", "then"), [(-HOUR, YEAR), (YEAR, -HOUR)])
@cell
def test_runs_go_by_the_servers_clock_whatever_their_workers_says(place, at_first, then):
    with own_server(place) as server, worker_of(server, place) as worker:
        set_clock(worker.pid, at_first)
        go_on(worker, "open")
        go_on(worker, "paying")
        set_clock(worker.pid, then)
        go_on(worker, "[True, True]")
        with agentbook.open(server.target.url, settings=place.settings) as book:
            wait_until(book.pending)
            run = book.get("asks")
            run.answer("ok", "yes")
            assert run.wait(DEADLINE) == "yes"
            for record in (*run.journal(), *book.get("pays").journal()):
                assert abs(datetime.fromisoformat(record.at) - datetime.now(UTC)) < timedelta(seconds=DEADLINE)


@pytest.mark.rule("timeouts-exclude-waits-and-outages")
@pytest.mark.parametrize("stopped", ["worker", "server", "both, and the clocks jump"])
@cell
def test_time_in_which_nobody_could_work_counts_towards_no_timeout(place, stopped):
    with own_server(place) as server, worker_of(server, place, stopped) as worker:
        go_on(worker, "open")
        go_on(worker, "paying")
        pids = {"worker": [worker.pid], "server": [server.pid]}.get(stopped, [worker.pid, server.pid])
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        time.sleep(LIMIT)
        for pid in pids:
            if "jump" in stopped:
                set_clock(pid, YEAR)
            os.kill(pid, signal.SIGCONT)
        time.sleep(1)  # for what must not happen
        go_on(worker, "[True, True]")


@pytest.mark.parametrize("jump", [HOUR])
@cell
def test_a_timeout_that_was_put_off_comes_all_the_same(place, jump):
    @agentbook.handler("waits", timeout=3)
    async def waits(ctx):
        await ctx.pause(YEAR)

    with own_server(place) as server, agentbook.open(server.target.url, settings=place.settings) as book:
        run = book.start(waits)
        set_clock(server.pid, jump)
        book.core.service.call(book.core.connection.read_clock)
        with pytest.raises(agentbook.LimitReached):
            run.wait(DEADLINE)


@pytest.mark.parametrize("suspend", [HOUR])
@cell
def test_a_book_that_is_opened_after_a_suspend_learns_of_it_from_a_late_timer(place, suspend):
    with own_server(place) as server:
        with agentbook.open(server.target.url, settings=place.settings) as book:
            book.start(naps, suspend / 2)
            timers = book.core.connection.names.subject("timer", ">")
            wait_until(lambda: book.core.service.call(book.core.connection.count, "SLEEP_TIMERS", timers))
        set_clock(server.pid, suspend)
        with agentbook.open(server.target.url, settings=place.settings) as book:
            book.core.service.call(book.core.engine.repair.look, book.core.connection.clock.now())
            book.start(naps, 1).wait(DEADLINE)


@pytest.mark.parametrize("suspend", [HOUR])
@cell
def test_sleeps_end_in_time_after_a_suspend(place, suspend):
    with own_server(place) as server, agentbook.open(server.target.url, settings=place.settings) as book:
        runs = [book.start(naps, seconds) for seconds in (suspend / 2, suspend + 2, 2 * suspend)]
        timers = book.core.connection.names.subject("timer", ">")
        wait_until(lambda: book.core.service.call(book.core.connection.count, "SLEEP_TIMERS", timers) == 3)
        set_clock(server.pid, suspend)
        book.core.service.call(book.core.connection.read_clock)
        runs.append(book.start(naps, 1))
        wait_until(lambda: [run.status for run in runs] == ["completed", "completed", "waiting", "completed"])


@pytest.mark.parametrize(("at_first", "then"), [(0, YEAR), (-YEAR, 0)])
@cell
def test_a_jump_of_the_servers_clock_purges_nothing_and_a_month_of_days_does(place, at_first, then):
    async def new_engine_looks(book):
        now = await book.core.connection.read_clock()
        await book.core.engine.repair.look(
            now, await Ages(book.core.connection, book.settings.retention).old_enough(now)
        )

    with own_server(place) as server:
        set_clock(server.pid, at_first)
        with agentbook.open(server.target.url, settings=place.settings) as book:
            run = book.start(naps, 0)
            run.wait(DEADLINE)
            book.core.service.call(new_engine_looks, book)
            for day in range(32):
                assert day > 28 or run.status == "completed"
                set_clock(server.pid, then + day * 86400)
                book.core.service.call(new_engine_looks, book)
            assert run.status == "purged"
