"""`assert_replays` replays a turn as a worker would, and has no effects."""

import asyncio
import subprocess
import sys
from contextlib import suppress

import pytest
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import Agent, ScriptedModel, Task, ToolCall, handler, tool, workflow
from agentbook.testing import assert_replays


def test_it_can_be_imported_without_pytest():
    code = "import sys; sys.modules['pytest'] = None; from agentbook.testing import assert_replays"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_a_change_that_would_halt_a_waiting_run_is_a_difference(book):
    paid = []

    def pay():
        paid.append(42)

    def order(step):
        @workflow("order")
        async def flow(run, _):
            await run.step(step, pay)
            await run.ask("ok", "Ship it?", bool)

        return flow

    run = book.start(order("pay"))
    assert run.pending(DEADLINE)
    assert_replays(run, order("pay"))
    with pytest.raises(AssertionError, match="step 'pay' is recorded, and this code asks for 'charge'"):
        assert_replays(run, order("charge"))
    assert paid == [42]


def test_a_handler_is_woken_as_it_was_recorded(book):
    @handler("poll")
    async def poll(ctx):
        await ctx.journal()
        if ctx.woken is None:
            await ctx.continue_(until_input=True)
        else:
            await ctx.complete(ctx.woken)

    run = book.start(poll)
    wait_until(lambda: run.status == "waiting")
    run.steer("Now.")
    assert run.wait() == "input"
    assert_replays(run, poll)


def test_a_step_that_timed_out_is_no_new_call(book):
    async def never():
        await asyncio.Event().wait()

    @workflow()
    async def impatient(run, _):
        with suppress(TimeoutError):
            async with asyncio.timeout(0.01):
                await run.step("look", never, replay="safe")
        return await run.step("guess", int, replay="safe")

    run = book.start(impatient)
    run.wait()
    assert_replays(run, impatient)


def test_a_fork_replays_without_its_original(book, monkeypatch):
    @tool(replay="safe")
    def look() -> str:
        return "found"

    clerk = Agent("clerk", model=ScriptedModel([ToolCall("look"), "Done."]), tools=[look])
    run = book.start(clerk, "Look.")
    run.wait()
    fork = run.fork(at="look", value="lost", code=clerk)
    fork.wait()
    monkeypatch.setattr("agentbook.reuse.earlier_runs._cache", {})  # as in another process
    assert_replays(fork, clerk)


def test_an_export_replays_after_a_class_of_agentbook_has_moved(book, tmp_path):
    @workflow()
    async def race(run, _):
        return await run.first_completed("race", Task("only", int, read_only=True))

    run = book.start(race)
    winner = run.wait()
    path = tmp_path / "race.jsonl"
    run.export(path)
    exported = path.read_text("utf-8")
    assert type(winner).__module__ in exported
    path.write_text(exported.replace(type(winner).__module__, "agentbook.races"), "utf-8")
    assert_replays(path, race)
