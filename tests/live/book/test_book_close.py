"""Closing a book is prompt whatever is running, and its runs resume elsewhere immediately."""

import asyncio
import contextlib
import subprocess
import sys
import threading

import pytest
from support.deadlines import DEADLINE, NEVER
from support.processes import environment, wait_until

from agentbook import Agent, ScriptedModel, Settings, ToolCall, handler, tool
from agentbook.base.errors import UsageError
from agentbook.book import open as open_book
from agentbook.jetstream.client.refusals import NotConnected


class Blocker:
    """Tools that do not return before the test says so, each in another way."""

    def __init__(self):
        self.started = threading.Event()
        self.release = threading.Event()
        self.starts = []
        self.blocks = True

    def tools(self, replay="safe"):
        @tool(replay=replay)
        async def awaiting() -> str:
            """Await something long."""
            if self._begin():
                await asyncio.Event().wait()
            return "done"

        @tool(replay=replay)
        async def blocking() -> str:
            """Block the loop it runs on."""
            if self._begin():
                assert self.release.wait(DEADLINE)
            return "done"

        @tool(replay=replay)
        def threaded() -> str:
            """Block a thread."""
            if self._begin():
                assert self.release.wait(DEADLINE)
            return "done"

        return [awaiting, blocking, threaded]

    def _begin(self):
        """Announce a call, and return whether it must block."""
        blocks = self.blocks  # the test may change this as soon as the call has started
        self.starts.append(threading.get_ident())
        self.started.set()
        return blocks


@pytest.fixture
def blocker():
    blocker = Blocker()
    yield blocker
    blocker.release.set()


@pytest.fixture
def patient_close(monkeypatch):
    """Make `close` wait until its tasks are released, however slow the machine is."""
    monkeypatch.setattr("agentbook.book.lifecycle._STOP_SECONDS", NEVER)
    monkeypatch.setattr("agentbook.agents.worker.worker._STOP_SECONDS", NEVER)


def agent_of(blocker, name, replay="safe"):
    model = ScriptedModel([ToolCall(name), lambda request: str(request.messages[-1].output)])
    return Agent("blocked", model=model, tools=blocker.tools(replay))


@pytest.mark.parametrize("name", ["awaiting", "threaded", "blocking"])
def test_close_does_not_wait_for_a_safe_tool(new_book, blocker, monkeypatch, name):
    monkeypatch.setattr(Settings, "grace_period", NEVER)
    book = new_book()
    book.start(agent_of(blocker, name), "hi")
    assert blocker.started.wait(DEADLINE)
    book.close()


@pytest.mark.usefixtures("patient_close")
def test_close_disconnects_even_if_its_time_is_up(new_book, blocker, monkeypatch):
    monkeypatch.setattr("agentbook.book.lifecycle._STOP_SECONDS", 0)
    book = new_book()
    book.start(agent_of(blocker, "blocking"), "hi")
    assert blocker.started.wait(DEADLINE)

    book.close()

    wait_until(book.core.service.loop.is_closed)
    assert not book.core.connection.connected


@pytest.mark.usefixtures("patient_close")
@pytest.mark.parametrize("name", ["awaiting", "threaded"])
def test_close_releases_the_task_to_another_book_immediately(new_book, blocker, name):
    first = new_book(ack_wait=NEVER)
    agent = agent_of(blocker, name)
    first.start(agent, "hi", run_id="r")
    assert blocker.started.wait(DEADLINE)
    second = new_book(ack_wait=NEVER)
    second.register(agent)
    blocker.blocks = False
    first.close()
    assert second.get("r").wait() == "done"
    assert len(blocker.starts) == 2


@pytest.mark.usefixtures("patient_close")
def test_close_also_releases_a_task_that_has_not_started(new_book):
    """A script that starts a run and ends leaves it to the workers: they need not wait for the ack wait."""
    agent = Agent("greeter", model=ScriptedModel(["hello"], delay=0.2))
    for number in range(3):
        with new_book(ack_wait=NEVER) as first:
            first.start(agent, run_id=f"r{number}")
    second = new_book(ack_wait=NEVER)
    second.register(agent)
    assert [second.get(f"r{number}").wait() for number in range(3)] == ["hello"] * 3


@pytest.mark.usefixtures("patient_close")
def test_a_call_interrupted_by_close_runs_again_only_if_safe(new_book, blocker, monkeypatch):
    monkeypatch.setattr(Settings, "grace_period", 0.05)
    first = new_book(ack_wait=NEVER)
    agent = agent_of(blocker, "awaiting", "unsafe")
    first.start(agent, "hi", run_id="r")
    assert blocker.started.wait(DEADLINE)
    first.close()
    blocker.blocks = False
    second = new_book(ack_wait=NEVER)
    second.register(agent)
    second.get("r").wait()
    assert len(blocker.starts) == 1
    results = [record for record in second.get("r").journal() if record.kind == "tool.result"]
    assert [result.interrupted is not None for result in results] == [True]


def test_a_blocked_books_run_is_recovered_after_the_ack_wait(new_book, blocker):
    """A tool that blocks the loop cannot be cancelled, but must not keep its task alive either."""
    first = new_book(ack_wait=1)
    agent = agent_of(blocker, "blocking")
    first.start(agent, "hi", run_id="r")
    assert blocker.started.wait(DEADLINE)
    first.close()
    blocker.blocks = False
    second = new_book(ack_wait=1)
    second.register(agent)
    assert second.get("r").wait() == "done"
    blocker.release.set()
    assert len(blocker.starts) >= 2  # a stall may cause a further redelivery


def test_closing_a_book_frees_a_thread_that_waits_for_a_run(new_book, blocker):
    book = new_book()
    run = book.start(agent_of(blocker, "awaiting"), "hi")
    assert blocker.started.wait(DEADLINE)
    caught = []

    def wait():
        try:
            run.wait()
        except UsageError as error:
            caught.append(error)

    waiting = threading.Thread(target=wait)
    waiting.start()
    book.close()
    waiting.join(DEADLINE)
    assert not waiting.is_alive()
    assert "closed" in str(caught[0])


@pytest.mark.anyio
async def test_close_does_not_look_like_a_cancellation_to_an_awaiting_caller(new_book, blocker):
    book = new_book()
    run = book.start(agent_of(blocker, "awaiting"), "hi")
    assert await asyncio.to_thread(blocker.started.wait, DEADLINE)

    async def wait():
        return await run

    waiting = asyncio.create_task(wait())
    await asyncio.sleep(0)
    await asyncio.to_thread(book.close)
    with pytest.raises(UsageError, match="closed"):
        await waiting


def test_waiting_callers_get_an_error_when_the_book_closes(new_book):
    book, began, gate, told = new_book(), threading.Event(), threading.Event(), []

    @handler("stubborn")
    async def stubborn(ctx):
        began.set()
        while not gate.is_set():  # for as long as closing waits for it, while nothing is asked of the server any more
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(0.05)

    run = book.start(stubborn)
    assert began.wait(DEADLINE)

    def waits():
        try:
            while True:
                run.steer("more")
        except Exception as error:  # noqa: BLE001 - the test looks at it
            told.append(error)

    waiting = threading.Thread(target=waits)
    waiting.start()
    book.close()
    gate.set()
    waiting.join(DEADLINE)
    assert isinstance(told[0], UsageError)
    assert "This book is closed" in str(told[0])


def test_a_connection_lost_by_close_is_reported_as_a_closed_book(book):
    async def subscribes():
        raise NotConnected("not connected (nats: connection closed)")

    with pytest.raises(NotConnected):
        book.core.service.submit(subscribes()).result(DEADLINE)
    book.core.service.closing = True
    with pytest.raises(UsageError, match="This book is closed"):
        book.core.service.submit(subscribes()).result(DEADLINE)


FORKS = f"""
import asyncio, os, signal, sys, agentbook

async def holds():
    async with book.run("r") as run:
        return await run.step("a", str, 7)

with agentbook.open() as book:
    asyncio.run(holds())
    if not os.fork():
        signal.alarm({DEADLINE})
        try:
            book.runs()
        except agentbook.UsageError as refused:
            print("forked child" in str(refused), len(agentbook.open().runs()), end=" ")
        sys.exit()
    print(os.wait()[1], asyncio.run(holds()), book.get("r").status, end="", flush=True)
    if not os.fork():
        print(flush=True)
        sys.stdin.read()
    os._exit(0)
"""


@pytest.mark.anyio
async def test_a_forked_child_is_told_to_open_its_own_book_and_neither_closes_nor_keeps_that_of_its_parent(book):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command = [sys.executable, "-Wignore::DeprecationWarning", "-c", FORKS]
    with subprocess.Popen(command, env=environment(book.settings), text=True, **pipes) as parent:  # noqa: ASYNC220 - nothing else runs
        assert parent.stdout.readline() == "True 1 0 7 running\n"
        parent.wait()
        async with asyncio.timeout(DEADLINE), book.run("r") as run:  # while the second child lives
            await run.complete()
        assert parent.communicate() == ("", "")


@pytest.mark.anyio
async def test_a_task_that_waits_for_an_unsafe_result_ends_when_the_book_closes(new_book):
    book, started, proceed = new_book(), threading.Event(), threading.Event()

    async with book.run("r") as run:
        charge = asyncio.create_task(run.step("charge", lambda: (started.set(), proceed.wait(DEADLINE))))
        rest = asyncio.create_task(run.sleep("rest", NEVER))
        await asyncio.to_thread(started.wait, DEADLINE)
    proceed.set()
    book.close()  # blocks this loop, so the result is never released
    ended, _ = await asyncio.wait([charge, rest], timeout=DEADLINE)
    await asyncio.gather(*ended, return_exceptions=True)
    assert ended == {charge, rest}


def test_a_book_that_fails_to_open_leaves_no_thread_running(settings):
    class Clockless:
        """A waker that fails when it is installed, which is after both loops have connected."""

    before = set(threading.enumerate())
    with pytest.raises(AttributeError, match="clock"):
        open_book(settings=settings, waker=Clockless())
    started = set(threading.enumerate()) - before
    loops = [thread for thread in started if thread.name in ("agentbook-service", "agentbook-user")]
    for thread in loops:
        thread.join(DEADLINE)
    assert not [thread for thread in loops if thread.is_alive()]
