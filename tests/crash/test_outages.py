"""Whoever lives and knows how a call ended goes on trying to say so, and is given the time for it."""

import asyncio
import contextlib
import os
import signal
import threading
from collections import Counter
from dataclasses import replace

import pytest
from support.deadlines import DEADLINE, NEVER
from support.journal_steps import Proxy, Step, outcome, through_proxy
from support.nats_servers import deadlines_expire
from support.tool_calls import prepared_call

import agentbook
from agentbook import Agent, ScriptedModel, ToolCall, tool, workflow
from agentbook.durable.runs.engine import DURABLE, MAX_DELIVERED
from agentbook.jetstream.client.connection import connect
from agentbook.jetstream.client.streams import HISTORY, JOURNAL, PAYLOADS, TASKS

pytestmark = [pytest.mark.anyio]

LARGE = 400_000


class Bank:
    """Its payments stand still until the test lets them end."""

    def __init__(self):
        self.paid = Counter()
        self.open = threading.Event()


@pytest.fixture(autouse=True)
def _bank():
    global bank
    bank = Bank()
    yield
    bank.open.set()


def pay(who: str, size: int = 1) -> str:
    """Pay."""
    bank.paid[who] += 1
    bank.open.wait(DEADLINE)
    return "r" * size


@workflow()
async def order(run, size):
    return len(await run.step("pay", pay, f"step {size}", size))


clerk = Agent(
    "clerk",
    model=ScriptedModel([ToolCall("pay", {"who": "tool"}), "paid"]),
    tools=[tool(replay="unsafe", on_unknown="halt")(pay)],
)
thinker = Agent("thinker", model=ScriptedModel([lambda request: asyncio.to_thread(pay, "model")]))


class Line(Proxy):
    """A way to the server that can be down."""

    down = False

    async def _serve(self, reader, writer):
        if self.down:
            writer.transport.abort()
        else:
            await super()._serve(reader, writer)


@pytest.fixture
async def books(own_server):
    """Opens books that soon redeliver a task, on a server that the test may kill."""
    async with contextlib.AsyncExitStack() as stack:

        async def opened(url=own_server.target.url):
            settings = own_server.settings.replace(ack_wait=1)
            return await stack.enter_async_context(await asyncio.to_thread(agentbook.open, url, settings=settings))

        yield opened


async def until(reached):
    async with asyncio.timeout(DEADLINE):
        while not reached():  # noqa: ASYNC110 - other threads set no event
            await asyncio.sleep(0.01)


async def ends(*work):
    async with asyncio.timeout(DEADLINE):
        return await asyncio.gather(*work, return_exceptions=True)


async def cell(book):
    async with book.run("cell") as run:
        return await run.step("pay", pay, "cell")


def ask(book, operation, body=None):
    return book.core.service.call(book.core.connection.api.call, operation, body)


@pytest.mark.rule("outages-are-waited-out")
async def test_results_outlast_an_outage_and_so_do_those_who_wait_for_them(own_server, books, caplog):
    book = await books()
    runs = [book.start(order, 1), book.start(order, LARGE), book.start(clerk, "go"), book.start(thinker, "go")]

    async def streamed():
        return [event async for event in runs[2].stream()][-1].value

    waiting = asyncio.create_task(ends(*runs, cell(book), streamed()))
    await until(lambda: len(bank.paid) == 5)
    with deadlines_expire():
        own_server.kill()
        bank.open.set()
        await until(lambda: "Waiting for the server" in caplog.text)
        await until(lambda: len(book.core.unrecorded) == 5)
    own_server.start()
    assert await waiting == [1, LARGE, "paid", "r", "r", "paid"]
    assert set(bank.paid.values()) == {1}
    assert caplog.text.count("Waiting for the server") == 1
    assert all(run.check() for run in runs)


@pytest.mark.rule("outages-are-waited-out")
async def test_results_wait_for_room(books, caplog):
    book = await books()
    runs = [book.start(order, 1), book.start(order, LARGE)]
    cancelled = book.start(clerk, "go")
    await until(lambda: len(bank.paid) == 3)
    streams = [ask(book, f"STREAM.INFO.{book.core.connection.names.stream(base)}") for base in (JOURNAL, PAYLOADS)]
    for each in streams:
        ask(book, f"STREAM.UPDATE.{each['config']['name']}", each["config"] | {"max_bytes": each["state"]["bytes"] + 9})
    with deadlines_expire():
        bank.open.set()
        await until(lambda: cancelled.id in book.core.unrecorded)
        cancelled.cancel()
        await until(lambda: "raise the stream's limit" in caplog.text)
    for each in streams:
        ask(book, f"STREAM.UPDATE.{each['config']['name']}", each["config"])
    assert await ends(*runs) == [1, LARGE]
    await until(lambda: not book.core.worker.holding)
    assert [record.output for record in cancelled.journal() if record.kind == "tool.result"] == ["r"]


@pytest.mark.rule("outages-are-waited-out")
async def test_who_is_back_first_leaves_the_others_their_runs(own_server, books, monkeypatch):
    monkeypatch.setattr("agentbook.jetstream.client.outages._SHORTEST_GRACE", NEVER)
    async with Line(own_server.target) as line:
        late, first = await books(line.url), await books()
        await asyncio.to_thread(late.start, order, 1, run_id="r")
        await until(lambda: bank.paid)
        first.register(order)
        os.kill(own_server.pid, signal.SIGSTOP)
        line.down = True
        line.disconnect()
        bank.open.set()
        await until(lambda: first.core.connection.outages.recent)
        os.kill(own_server.pid, signal.SIGCONT)
        attached = asyncio.create_task(asyncio.to_thread(first.attach, "r"))
        await until(lambda: first.core.worker.holding or first.get("r").status != "running")
        await asyncio.sleep(0.3)  # in which it must not claim
        line.down = False
        assert await ends(await attached) == [1]
        await asyncio.to_thread(late.close)


@pytest.mark.rule("outages-are-waited-out")
async def test_a_task_that_comes_again_under_the_same_number_fences_nobody(books, caplog):
    caplog.set_level("INFO", "agentbook")
    book = await books()
    two_rounds = Agent(
        "two", model=ScriptedModel([ToolCall("none"), ToolCall("pay", {"who": "tool"}), "paid"]), tools=clerk.tools
    )
    run = book.start(two_rounds, "go")
    await until(lambda: bank.paid)
    names = book.core.connection.names
    ask(book, f"CONSUMER.DELETE.{names.stream(TASKS)}.{names.stream('w-two')}")
    await until(lambda: "skipped delivery 1" in caplog.text or run.status != "running")
    bank.open.set()
    assert await ends(run) == ["paid"]


@pytest.mark.rule("outages-are-waited-out")
async def test_a_closed_book_stores_its_results_when_it_can(own_server, books, monkeypatch):
    monkeypatch.setattr("agentbook.book.lifecycle._STOP_SECONDS", 0.5)
    monkeypatch.setattr("agentbook.agents.worker.worker._STOP_SECONDS", 0.3)
    book = await books()
    work = {"a": (order, LARGE), "b": (clerk, "go")}
    for name, what in work.items():
        book.start(*what, run_id=name)
    paying = asyncio.create_task(outcome(cell(book)))
    await until(lambda: len(bank.paid) == 3)
    with deadlines_expire():
        own_server.kill()
        bank.open.set()
        await until(lambda: book.core.unrecorded == ["a", "b", "cell"])
        book.close()
        # The outage outlasts every time limit of the stop, which would otherwise also stop the engine.
        await asyncio.sleep(book.core.worker.grace + 1.5)
        assert not book._lifecycle._engine_task.done()
    own_server.start()
    await until(book.core.service.loop.is_closed)
    book = await books()
    assert await ends(*(book.start(*what, run_id=name) for name, what in work.items())) == [LARGE, "paid"]
    assert await ends(cell(book)) == ["r"]
    await paying


@pytest.mark.rule("outages-are-waited-out")
async def test_deliveries_that_an_outage_has_used_up_make_no_dead_letter(own_server):
    settings = own_server.settings.replace(ack_wait=1)  # the kill may lose a delivery
    with agentbook.open(own_server.target.url, settings=settings, engine=False) as book:
        bank.open.set()
        run, connection = book.start(order, 1), book.core.connection

        async def used_up():
            await connection.ensure_consumer(HISTORY, DURABLE, subject=connection.names.event("*"), ack_wait=1)
            puller = await connection.pull(HISTORY, DURABLE)
            for _ in range(MAX_DELIVERED):
                await (await puller.fetch(1, DEADLINE))[0].nak()

        own_server.kill()
        own_server.start()
        book.core.service.call(used_up)
        book.core.service.submit(book.core.engine.run())
        await until(lambda: book.dead_letters() or run.status == "completed")
        book.core.service.call(book.core.engine.stop)
        assert not book.dead_letters()


@pytest.mark.rule("outages-are-waited-out")
async def test_a_holder_that_leaves_says_which_call_never_began(server, settings, connection):
    async with through_proxy(server, settings) as (proxy, lossy):
        step = Step(lossy)
        journal = await step.open()
        proxy.lose_next_ack(cut=False)
        calling = asyncio.create_task(journal.tool(ToolCall("pay", {}), "unsafe", lambda _: "first"))
        await proxy.stored.wait()
        calling.cancel()
        await outcome(calling)
        await journal.record_known()
        again = await (await step.open(delivery=2)).tool(ToolCall("pay", {}), "unsafe", lambda _: "second")
        assert again.output == "second"
        await step.audit()


@pytest.mark.rule("outages-are-waited-out")
async def test_results_whose_caller_is_cancelled_are_stored_all_the_same(server, settings, connection):
    async with through_proxy(server, settings) as (proxy, lossy):
        step, both = Step(lossy), asyncio.Barrier(2)
        journal = await step.open()

        async def paying(call):
            await both.wait()
            proxy.deaf = True
            return call.name

        calling = asyncio.create_task(journal.tools([prepared_call(ToolCall(x, {}), "unsafe", paying) for x in "ab"]))
        await proxy.swallowed.wait()
        calling.cancel()
        await outcome(calling)
        proxy.deaf = False
        await journal.close_interrupted_calls()
        assert {record.output for record in await step.audit() if record.kind == "tool.result"} == {"a", "b"}


@pytest.mark.rule("outages-are-waited-out")
async def test_a_large_value_is_whole_though_the_server_has_forgotten_a_chunks_id(server, settings, connection):
    stream = connection.names.stream(PAYLOADS)
    config = (await connection.api.call(f"STREAM.INFO.{stream}"))["config"]
    await connection.api.call(f"STREAM.UPDATE.{stream}", config | {"duplicate_window": 10**8})
    async with Line(server.target) as line:
        lossy = await connect(replace(server.target, url=line.url, lease=None, fingerprint=None), settings)
        line.down = line.cut = True
        line.lose = lambda payload: b'"seq":' in payload
        putting = asyncio.create_task(lossy.blobs.put("large", b"x" * LARGE))
        await line.stored.wait()
        await asyncio.sleep(0.3)  # longer than the server remembers
        line.down = False
        await putting
        await lossy.close()
    assert len(await connection.blobs.get("large") or b"") == LARGE


@pytest.mark.rule("outages-are-waited-out")
async def test_a_connection_that_the_server_ends_with_an_error_comes_back(server, settings):
    told = []
    connection = await connect(server.target, settings, on_status=told.append)
    await connection.send("x" * 10_000, b"")
    await until(lambda: len(told) > 2)
    assert told == ["connected", "disconnected", "reconnected"]
    await connection.close()
