"""Halts and takeovers: changed code, a lost journal, blocking tools, timeouts and fencing."""

import asyncio
import threading
from datetime import UTC, datetime, timedelta

import pytest
from support.deadlines import DEADLINE, NEVER
from support.handler_runs import tasks
from support.processes import wait_until

from agentbook import Agent, RetryPolicy, ScriptedModel, SettableClock, ToolCall, handler, tool, workflow
from agentbook import open as open_book
from agentbook.agents.authoring import Handler
from agentbook.base.errors import RunCancelledError, RunHalted
from agentbook.book.runtime.definitions import first_snapshot
from agentbook.durable.runs import liveness
from agentbook.durable.runs.idempotent_start import start
from agentbook.durable.runs.timers import now_of
from agentbook.jetstream.client.reading import Delivery
from agentbook.jetstream.client.streams import JOURNAL

DONE = "done"


def by_hand(function):
    """A handler whose code digest is the same, whichever function implements it."""
    made = Handler("hand", function)
    object.__setattr__(made, "code", "code")
    return made


def serve(book, handler):
    """Register a low-level handler for runs of type `hand`."""
    book.register(by_hand(handler))


def begin(book, handler):
    """Start a run of a low-level handler."""
    return book.start(by_hand(handler), "hi", run_id="r")


def kinds(run):
    return [record.kind for record in run.journal()]


class Versions:
    """A handler of two calls; the second one waits, and a changed version asks for another first call."""

    def __init__(self):
        self.started = threading.Event()
        self.ran = []

    async def pay(self, call):
        self.ran.append(call.input["cents"])
        return "paid"

    async def stuck(self, call):
        self.started.set()
        await asyncio.Event().wait()

    async def quick(self, call):
        return "quick"

    def handler(self, cents, second):
        async def handle(ctx):
            journal = await ctx.journal()
            paid = await journal.tool(ToolCall("pay", {"cents": cents}), "unsafe", self.pay)
            await journal.tool(ToolCall("second", {}), "safe", second)
            await ctx.complete(paid.value())

        return handle


@pytest.fixture
def crashed(new_book):
    """A run that was interrupted after its first call, and a book to resume it."""
    versions = Versions()
    first = new_book()
    begin(first, versions.handler(100, versions.stuck))
    assert versions.started.wait(DEADLINE)
    first.close()
    return versions, new_book()


@pytest.mark.rule("changed-code-halts")
def test_changed_code_halts_the_run_and_shows_both_calls_and_the_old_code_resumes(crashed):
    versions, book = crashed
    run = book.get("r")
    before = run.journal()
    serve(book, versions.handler(999, versions.quick))
    with pytest.raises(RunHalted) as caught:
        run.wait()
    assert "position 1.0" in caught.value.cause
    assert '"cents":100' in caught.value.cause.replace(" ", "")
    assert '"cents":999' in caught.value.cause.replace(" ", "")
    assert run.status == "halted"
    assert run.info.cause == caught.value.cause
    after = run.journal()
    assert after[: len(before)] == before
    assert [record.kind for record in after[len(before) :]] == ["claim", "pause"]
    assert versions.ran == [100]

    serve(book, versions.handler(100, versions.quick))
    assert run.resume() == "dispatched"
    assert run.wait() == "paid"
    assert versions.ran == [100]


def test_a_halted_run_can_halt_again_without_using_an_attempt(crashed):
    versions, book = crashed
    run = book.get("r")
    serve(book, versions.handler(999, versions.quick))
    for parked in range(1, 8):
        wait_until(lambda parked=parked: kinds(run).count("pause") == parked and run.status == "halted")
        run.resume()
    wait_until(lambda: kinds(run).count("pause") == 8 and run.status == "halted")
    assert {record.attempt for record in run.journal()} == {1}


def test_retry_restarts_the_turn_with_new_code_and_repeats_no_unsafe_call(crashed):
    versions, book = crashed
    run = book.get("r")
    serve(book, versions.handler(999, versions.quick))
    with pytest.raises(RunHalted):
        run.wait()
    run.retry()
    wait_until(lambda: [each for each in run.pending() if each.kind == "approval"])
    assert versions.ran == [100]  # the new call may be the completed one, reworded
    run.approve(run.pending(DEADLINE)[0].subject)
    assert run.wait() == "paid"
    assert versions.ran == [100, 999]
    assert {record.attempt for record in run.journal()} == {1, 2}


def test_a_run_with_a_missing_journal_halts_instead_of_restarting(new_book, agentbook_settings):
    # In a namespace of its own: the audit of such a run cannot be clean.
    book = new_book(namespace=f"{agentbook_settings.namespace}x")
    started = threading.Event()
    searches = []

    @tool(replay="safe")
    async def search(query: str) -> str:
        """Note it; the second search does not end."""
        searches.append(query)
        if query == "second":
            started.set()
            await asyncio.Event().wait()
        return query

    calls = [ToolCall("search", {"query": query}) for query in ("first", "second")]
    agent = Agent("seeker", model=ScriptedModel([*calls, DONE]), tools=[search])
    book.start(agent, "hi", run_id="r")
    assert started.wait(DEADLINE)
    book.close()

    book = new_book(namespace=f"{agentbook_settings.namespace}x")
    book.core.service.call(book.core.connection.purge, JOURNAL, book.core.connection.names.journal("r", "agent"))
    book.register(agent)
    run = book.get("r")
    with pytest.raises(RunHalted, match="Journal head missing"):
        run.wait()
    assert run.journal() == []
    assert searches == ["first", "second"]
    assert not run.check()
    run.resume()
    with pytest.raises(RunHalted, match="Journal head missing"):
        run.wait()


@pytest.mark.parametrize("kind", ["async", "plain"])
def test_a_tool_that_blocks_keeps_its_task_alive_and_runs_once(new_book, monkeypatch, kind):
    book = new_book(heartbeat=0.05)
    starts, heartbeats = [], []
    in_progress = Delivery.in_progress

    async def counted(delivery):
        await in_progress(delivery)
        heartbeats.append(1)

    def block_for_three_heartbeats():
        heartbeats.clear()
        wait_until(lambda: len(heartbeats) >= 3)

    monkeypatch.setattr(Delivery, "in_progress", counted)

    if kind == "async":

        @tool(replay="safe")
        async def slow() -> str:
            """Block the loop it runs on."""
            starts.append(1)
            block_for_three_heartbeats()
            return "slow"
    else:

        @tool(replay="safe")
        def slow() -> str:
            """Block a thread."""
            starts.append(1)
            block_for_three_heartbeats()
            return "slow"

    run = book.start(Agent("sleeper", model=ScriptedModel([ToolCall("slow"), DONE]), tools=[slow]), "hi")
    assert run.wait() == DONE
    assert len(starts) == 1
    assert kinds(run) == ["claim", "model", "tool.intent", "tool.result", "commit", "claim", "model", "commit"]


@pytest.mark.rule("a-task-belongs-to-its-holder")
def test_a_redelivery_does_not_fence_a_live_holder(book, monkeypatch, caplog):
    """The task is redelivered, as after lost heartbeats, but the holder is alive and answers the liveness probe."""
    started, go = threading.Event(), threading.Event()

    @tool(replay="unsafe")
    def slow() -> str:
        started.set()
        assert go.wait(DEADLINE)
        return "slow"

    monkeypatch.setattr(liveness, "SILENCE", NEVER)  # a slow reply must not count as none
    caplog.set_level("INFO", "agentbook.agents.worker.holder_probes")
    run = book.start(Agent("sleeper", model=ScriptedModel([ToolCall("slow"), DONE]), tools=[slow]), "hi")
    assert started.wait(DEADLINE)
    (holder,) = book.core.worker._deliveries
    book.core.service.call(holder._message.delivery.nak)
    wait_until(lambda: "skipped delivery" in caplog.text or kinds(run).count("claim") > 1)
    go.set()
    assert run.wait() == DONE
    assert kinds(run) == ["claim", "model", "tool.intent", "tool.result", "commit", "claim", "model", "commit"]


@pytest.mark.parametrize("replay", ["unsafe", "safe"])
def test_a_sync_tool_timeout_ends_the_call_and_drops_the_late_result(book, replay):
    release, returned = threading.Event(), threading.Event()
    starts = []

    @tool(replay=replay, timeout=0.2)
    def stubborn() -> str:
        """Take no notice of a time-out."""
        starts.append(1)
        assert release.wait(DEADLINE)
        returned.set()
        return "late"

    model = ScriptedModel([ToolCall("stubborn"), DONE])
    run = book.start(Agent("sleeper", model=model, tools=[stubborn]), "hi")
    assert run.wait() == DONE
    message = model.received()[1].messages[-1]
    if replay == "unsafe":
        assert message.interrupted is not None
    else:
        assert message.error.type == "TimeoutError"
    release.set()
    assert returned.wait(DEADLINE)
    assert len(starts) == 1
    assert kinds(run).count("tool.result") == 1


class Stubborn:
    """A handler that swallows every exception around every call."""

    def __init__(self):
        self.started = threading.Event()
        self.caught = []
        self.effects = 0

    async def effect(self, call):
        self.effects += 1
        self.started.set()
        await asyncio.Event().wait()

    async def handle(self, ctx):
        journal = await ctx.journal()
        while True:
            try:
                await journal.tool(ToolCall("effect", {}), "unsafe", self.effect)
            except Exception as error:  # noqa: BLE001 - the point of this test
                self.caught.append(error)

    async def worse(self, ctx):
        """Swallows even what is no exception, three times."""
        journal = await ctx.journal()
        for _ in range(3):
            try:
                await journal.tool(ToolCall("effect", {}), "unsafe", self.effect)
            except BaseException as error:  # noqa: BLE001 - the point of this test
                self.caught.append(error)
        await ctx.complete("swallowed")


@pytest.mark.parametrize("way", ["handle", "worse"])
def test_a_handler_that_swallows_exceptions_swallows_no_fence(new_book, way):
    stubborn = Stubborn()
    first = new_book(heartbeat=0.05)  # a heartbeat notices the fence
    begin(first, getattr(stubborn, way))
    assert stubborn.started.wait(DEADLINE)

    async def finish(ctx):
        journal = await ctx.journal()
        await journal.tool(ToolCall("effect", {}), "unsafe", stubborn.effect)
        await ctx.complete("finished by another")

    second = new_book()
    serve(second, finish)
    run = second.attach("r", force=True)
    assert run.wait() == "finished by another"
    wait_until(lambda: first.status()["holding"] == [])
    assert stubborn.effects == 1
    assert kinds(run) == ["claim", "tool.intent", "claim", "tool.result", "commit"]
    assert all(not isinstance(error, Exception) for error in stubborn.caught)


@pytest.mark.parametrize("way", ["handle", "worse"])
def test_a_handler_that_swallows_exceptions_swallows_no_cancellation(book, way):
    stubborn = Stubborn()
    run = begin(book, getattr(stubborn, way))
    assert stubborn.started.wait(DEADLINE)
    run.cancel()
    with pytest.raises(RunCancelledError):
        run.wait()
    wait_until(lambda: book.status()["holding"] == [])
    assert stubborn.effects == 1
    results = [record for record in run.journal() if record.kind == "tool.result"]
    assert [result.interrupted.cause for result in results] == ["cancelled"]


def test_a_handler_that_returns_without_ending_the_turn_halts_the_run(book):
    async def silent(ctx):
        await ctx.journal()

    with pytest.raises(RunHalted, match="without calling complete"):
        begin(book, silent).wait()


@pytest.mark.rule("changed-code-halts")
def test_a_handler_that_skips_a_recorded_call_halts(new_book, agentbook_settings):
    apart = f"{agentbook_settings.namespace}x"
    versions = Versions()
    first = new_book(namespace=apart)
    begin(first, versions.handler(100, versions.stuck))
    assert versions.started.wait(DEADLINE)
    first.close()

    async def shorter(ctx):
        await ctx.journal()
        await ctx.complete("drifted")

    second = new_book(namespace=apart)
    serve(second, shorter)
    with pytest.raises(RunHalted):
        second.get("r").wait()


def test_tasks_that_cannot_be_read_take_no_slot_and_stop_no_other(new_book):
    book = new_book(concurrency=2)
    names = book.core.connection.names

    async def send(run, data):
        await book.core.connection.publish(names.task("quick", run, "agent", 1), data)

    newer = b'{"v": 99, "run": "r", "step": "agent", "dispatch": 1, "iteration": 0, "attempt": 1}'
    for number, data in enumerate([newer, b"no task"] * 3):
        book.core.service.call(send, f"foreign{number}", data)
    agent = Agent("quick", model=ScriptedModel([DONE]))
    assert book.start(agent, "hi", run_id="r").wait() == DONE
    assert book.status()["worker"] == "healthy"


def test_an_attempt_that_timed_out_in_the_queue_does_not_start(agentbook_settings):
    begun, clock = [], SettableClock(datetime(2026, 1, 1, tzinfo=UTC))

    @handler("late", timeout=60, retry=RetryPolicy(max_attempts=2, delay=60))
    async def late(ctx):
        await ctx.journal()
        begun.append(ctx.attempt)
        await ctx.complete("done")

    with open_book(settings=agentbook_settings, clock=clock) as book:
        first = first_snapshot(late, "r", None, book=book.core.id, created=now_of(book.core.connection))
        book.core.call(start, first)
        run = book.get("r")
        clock.advance(timedelta(seconds=60))
        wait_until(lambda: run.status == "waiting")  # for the second attempt
        assert tasks(book) == 1  # that of the first one
        book.register(late)
        wait_until(lambda: tasks(book) == 0)
        clock.advance(timedelta(seconds=60))
        assert run.wait() == "done"
    assert begun == [2]


@pytest.mark.parametrize(
    ("kind", "named", "mend"),
    [("tool", "tool 'rows'", "Write `def`"), ("step", "step 'rows'", "Write `def`"), ("model", "`async", "to_thread")],
)
def test_blocking_code_is_reported_with_a_fix(book, caplog, kind, named, mend):
    async def count(given: object = None) -> str:
        wait_until(lambda: caplog.messages)
        return DONE

    async def flow(run, given):
        return await run.step("rows", count)

    model = count if kind == "model" else ScriptedModel([ToolCall("rows"), DONE])
    agent = Agent("counter", model=model, tools=[tool(replay="safe", name="rows")(count)])
    assert book.start(workflow()(flow) if kind == "step" else agent, "hi").wait() == DONE
    assert [line[: len(named)] for line in caplog.messages] == [named]
    assert all(part in caplog.messages[0] for part in ("async def count", "test_worker.py:", mend))
