"""Cancelling a run in every state, and each way in which its holder finds out."""

import asyncio
import threading

import pytest
from support.deadlines import DEADLINE, NEVER
from support.handler_runs import snapshot, timers
from support.processes import wait_until

from agentbook import Agent, ScriptedModel, ToolCall, handler, tool
from agentbook.base.errors import CancelSignal, OutcomeUnknown, RunCancelledError, RunEnded
from agentbook.durable.runs import storage
from agentbook.durable.runs.dispatching import ensure
from agentbook.jetstream.client.streams import TASKS

called = []


@handler("never")
async def never(ctx):
    called.append(ctx.run)
    await ctx.complete("begun")


@pytest.mark.rule("late-results-are-kept")
def test_cancellation_interrupts_the_holder_and_records_its_calls(new_book):
    book = new_book(ack_wait=NEVER)  # without heartbeats, only the notification can interrupt the holder
    started = threading.Event()

    @tool(replay="unsafe")
    async def pay():
        started.set()
        await asyncio.sleep(NEVER)

    @tool(replay="safe")
    async def look():
        await asyncio.sleep(NEVER)

    calls = [ToolCall("pay"), ToolCall("look")]
    run = book.start(Agent("payer", model=ScriptedModel([calls]), tools=[pay, look]), run_id="r")
    assert started.wait(DEADLINE)
    run.cancel("enough")
    with pytest.raises(RunCancelledError, match="enough"):
        run.wait()
    wait_until(lambda: sum(record.kind == "tool.result" for record in run.journal()) == 2)
    results = {record.position: record for record in run.journal() if record.kind == "tool.result"}
    assert results[1].interrupted.cause == "cancelled"
    assert results[2].error.type == "Cancelled"


def test_a_handler_that_ignores_cancellation_runs_to_its_end_and_its_events_are_dropped(book):
    started, ended, gate = threading.Event(), threading.Event(), threading.Event()

    @handler("deaf")
    async def deaf(ctx):
        started.set()
        end = asyncio.get_running_loop().time() + DEADLINE
        while not gate.is_set() and asyncio.get_running_loop().time() < end:
            try:
                await asyncio.sleep(0.02)
            except asyncio.CancelledError:
                asyncio.current_task().uncancel()
        try:
            await ctx.complete("too late")
        finally:
            ended.set()

    run = book.start(deaf)
    assert started.wait(DEADLINE)
    run.cancel()
    gate.set()
    assert ended.wait(DEADLINE)
    assert run.status == "cancelled"


def test_heartbeat_detects_a_missed_cancellation_notice(new_book):
    book = new_book(ack_wait=NEVER)  # or the worker's own heartbeat may notice first
    started, gate, told = threading.Event(), threading.Event(), []

    @handler("beats")
    async def beats(ctx):
        started.set()
        await asyncio.to_thread(gate.wait, DEADLINE)
        try:
            await ctx.heartbeat()
        except CancelSignal as signal:
            told.append(str(signal))
            raise

    run = book.start(beats, run_id="r")
    assert started.wait(DEADLINE)
    for holder in list(book.core.worker._deliveries):
        holder.cancel = lambda: None  # the announcement is lost
    run.cancel()
    gate.set()
    wait_until(lambda: told)
    assert told == ["Run r was cancelled."]


def test_cancelling_a_run_that_has_ended_changes_nothing(book):
    run = book.start(never)
    run.wait()
    run.cancel()
    assert run.status == "completed"


def cut_off(name, started, cut, **options):
    """A handler that runs until it is cancelled, and records that."""

    @handler(name, **options)
    async def works(ctx):
        started.set()
        try:
            await asyncio.sleep(NEVER)
        except asyncio.CancelledError:
            cut.set()
            raise

    return works


def starting(book):
    """Fill the only slot with another run, so that this run is dispatched but unclaimed."""
    begun, gate = threading.Event(), threading.Event()

    @handler("fills")
    async def fills(ctx):
        begun.set()
        await asyncio.to_thread(gate.wait, DEADLINE)
        await ctx.complete()

    other = book.start(fills)
    assert begun.wait(DEADLINE)
    return book.start(never, run_id="r"), lambda: (gate.set(), other.wait(DEADLINE))


def running(book):
    started, cut = threading.Event(), threading.Event()
    run = book.start(cut_off("works", started, cut), run_id="r")
    assert started.wait(DEADLINE)
    return run, lambda: cut.wait(DEADLINE)


def waiting(book):
    @handler("waits")
    async def waits(ctx):
        await ctx.journal()
        called.append(ctx.iteration)
        await (ctx.continue_(delay=3600) if ctx.iteration == 0 else ctx.complete())

    run = book.start(waits, run_id="r")
    wait_until(lambda: run.status == "waiting")
    called.clear()
    return run, lambda: wait_until(lambda: timers(book) == 0)


def halted(book):
    @tool(replay="unsafe", on_unknown="halt")
    def pay():
        raise OutcomeUnknown("the line went dead")

    run = book.start(Agent("payer", model=ScriptedModel([[ToolCall("pay")]]), tools=[pay]), run_id="r")
    wait_until(lambda: run.status == "halted")
    return run, lambda: None


@pytest.mark.parametrize("state", [starting, running, waiting, halted])
def test_cancellation_is_immediate_in_every_state(new_book, state):
    book = new_book(concurrency=1)
    called.clear()
    run, ended = state(book)
    run.cancel("enough")
    assert run.status == "cancelled"
    ended()
    with pytest.raises(RunCancelledError, match="enough"):
        run.wait()
    wait_until(lambda: book.status()["holding"] == [])
    assert called == []
    assert run.status == "cancelled"
    assert snapshot(run).step.status == "cancelled"
    # Another run finds the slot free.
    assert book.start(never, run_id="next").wait() == "begun"


def test_first_end_and_its_reason_are_kept(book):
    run = book.start(cut_off("works", threading.Event(), threading.Event()))
    run.cancel("first")
    run.cancel("second")
    with pytest.raises(RunCancelledError, match="first"):
        run.wait()


def test_cancelled_run_cannot_be_resumed_or_retried(book):
    run = book.start(cut_off("works", threading.Event(), threading.Event()))
    run.cancel()
    assert run.resume(force=True) == "ended"
    with pytest.raises(RunEnded, match=r"fork.*new run id.*unsafe"):
        run.retry()
    assert run.status == "cancelled"


@pytest.mark.parametrize("journaled", [True, False])
def test_holder_stops_at_its_heartbeat_if_the_notice_is_lost(new_book, journaled):
    book = new_book(heartbeat=0.05)
    started, cut = threading.Event(), threading.Event()

    @handler("works")
    async def works(ctx):
        if journaled:
            await ctx.journal()
        started.set()
        try:
            await asyncio.sleep(NEVER)
        except asyncio.CancelledError:
            cut.set()
            raise

    run = book.start(works, run_id="r")
    assert started.wait(DEADLINE)
    for holder in list(book.core.worker._deliveries):
        holder.cancel = lambda: None  # the announcement is lost
    run.cancel()
    assert cut.wait(DEADLINE)


def test_sync_tool_finishes_after_cancellation_and_its_result_is_not_recorded(book):
    started, gate, ended = threading.Event(), threading.Event(), threading.Event()

    @tool(replay="unsafe")
    def pay():
        started.set()
        gate.wait(DEADLINE)
        ended.set()
        return "paid"

    run = book.start(Agent("payer", model=ScriptedModel([[ToolCall("pay")]]), tools=[pay]), run_id="r")
    assert started.wait(DEADLINE)
    run.cancel()
    wait_until(lambda: any(record.kind == "tool.result" for record in run.journal()))
    gate.set()
    assert ended.wait(DEADLINE)
    wait_until(lambda: book.status()["holding"] == [])
    results = [record for record in run.journal() if record.kind == "tool.result"]
    assert [result.interrupted.cause for result in results] == ["cancelled"]


def test_a_cancellation_before_the_first_call_leaves_nothing_open(book):
    started = threading.Event()

    async def model(request):
        started.set()
        await asyncio.sleep(NEVER)

    run = book.start(Agent("thinks", model=model), run_id="r")
    assert started.wait(DEADLINE)
    run.cancel()
    wait_until(lambda: book.status()["holding"] == [])
    claim, request = run.journal()
    assert (claim.kind, request.kind, request.stopped) == ("claim", "model.failed", True)


def test_a_handler_that_catches_its_cancellation_can_store_nothing_more(book):
    started, refused = threading.Event(), []

    @handler("tidies")
    async def tidies(ctx):
        await ctx.journal()
        started.set()
        try:
            await asyncio.sleep(NEVER)
        except asyncio.CancelledError:
            for late in (lambda: ctx.complete("late"), ctx.continue_, ctx.heartbeat, ctx.journal):
                try:
                    await late()
                except CancelSignal:
                    refused.append(ctx.cancelled)

    run = book.start(tidies, run_id="r")
    assert started.wait(DEADLINE)
    run.cancel()
    wait_until(lambda: len(refused) == 4)
    assert refused == [True] * 4
    assert [record.kind for record in run.journal()] == ["claim"]


def test_late_task_of_a_cancelled_run_is_not_executed(new_book):
    book = new_book(concurrency=1)
    called.clear()
    run, ended = starting(book)
    stale = book.core.call(storage.load, "r")
    run.cancel()
    book.core.call(ensure, stale)  # by a stalled engine
    tasks = book.core.connection.names.task("never", "r", "*", "*")
    assert book.core.service.call(book.core.connection.count, TASKS, tasks) == 1
    ended()
    wait_until(lambda: book.core.service.call(book.core.connection.count, TASKS, tasks) == 0)
    assert book.start(never, run_id="next").wait() == "begun"
    assert called == ["next"]
