"""docs/how-to/budgets.md: who takes a slot, who frees it, and what the wait does not count toward."""

import asyncio
import threading
import time
from contextlib import contextmanager
from datetime import timedelta

import pydantic_ai
import pytest
from pydantic_ai.messages import ModelResponse, TextPart
from pydantic_ai.models.function import FunctionModel
from support.deadlines import DEADLINE
from support.processes import wait_until

from agentbook import Agent, RetryPolicy, ScriptedModel, ToolCall, sub_agent, workflow
from agentbook.base.errors import ModelError, RunHalted
from agentbook.durable.calls import model_concurrency


class Gauge:
    """A model that counts its requests in flight, and answers once `opened` is set."""

    name = "scripted"

    def __init__(self):
        self.in_flight, self.seen, self.opened = [], [], threading.Event()

    async def respond(self, request):
        self.in_flight.append(None)
        self.seen.append(len(self.in_flight))
        try:
            while await asyncio.sleep(0.01, not self.opened.is_set()):
                pass
        finally:
            self.in_flight.pop()
        return "Done."


def queued(count):
    wait_until(lambda: len(model_concurrency._queues["scripted"]) == count)


@pytest.fixture
def book(new_book):
    yield new_book(model_concurrency={"scripted": 1})
    queued(0)


@contextmanager
def slot_taken(book):
    gauge = Gauge()
    run = book.start(Agent("holder", model=gauge), "hi")
    queued(1)
    try:
        yield
    finally:
        gauge.opened.set()
    run.wait(DEADLINE)


def test_books_share_the_limit_and_a_cancel_or_a_stop_frees_exactly_its_own_slot(new_book):
    books, gauge = [new_book(model_concurrency={"*": 2}, namespace=f"slots{n}") for n in range(2)], Gauge()
    agent, runs = Agent("clerk", model=gauge), []
    for number in range(8):
        runs.append(books[number % 2].start(agent, "hi", conversation=number in (1, 3)))
        queued(number + 1)
    runs[2].cancel()
    runs[3].stop()
    queued(6)
    assert len(gauge.seen) == 2
    runs[0].cancel()
    runs[1].stop()
    wait_until(lambda: len(gauge.seen) == 4)
    gauge.opened.set()
    assert [run.wait() for run in runs[4:]] == ["Done."] * 4
    assert (max(gauge.seen), len(gauge.seen)) == (2, 6)


def test_an_error_a_backoff_and_a_sub_agent_hold_no_slot(book):
    with pytest.raises(RunHalted):
        book.start(Agent("broken", model=ScriptedModel([ValueError("down"), "Done."])), "hi").wait()
    busy = ScriptedModel([ModelError("busy", retriable=True), "Done."])
    busy.retry = RetryPolicy(max_attempts=2, delay=600, max_delay=600)
    backing_off = book.start(Agent("busy", model=busy), "hi")
    wait_until(lambda: busy.requests)
    helper = sub_agent("help", "Helps.", Agent("helper", model=ScriptedModel(["Helped."])))
    boss = Agent("boss", model=ScriptedModel([[ToolCall("help", {"input": "hi"})] * 2, "Done."]), tools=[helper])
    assert book.start(boss, "hi").wait() == "Done."
    backing_off.cancel()


def test_a_fork_copies_its_replies_without_a_slot(book):
    run = book.start(Agent("clerk", model=ScriptedModel(["Done."])), "hi")
    run.wait()
    with slot_taken(book), pytest.warns(match="no new call"):
        assert run.fork().wait() == "Done."


def test_the_wait_counts_toward_the_timeout_of_neither_an_agent_nor_its_caller(new_book, clock):
    book = new_book(clock=clock, model_concurrency={"scripted": 1})

    @workflow(timeout=1)
    async def caller(run, _):
        return await run.agent("ask", Agent("clerk", model=ScriptedModel(["Done."]), timeout=1), "hi")

    with slot_taken(book):
        run = book.start(caller)
        queued(2)
        time.sleep(0.5)  # the wait is measured in real time
        clock.advance(timedelta(seconds=1.4))
        with pytest.raises(TimeoutError):
            run.wait(0.5)
    assert run.wait() == "Done."


def test_a_request_that_hangs_times_out_although_its_sibling_waits(book):
    @workflow(timeout=0.5)
    async def caller(run, _):
        await asyncio.gather(*(run.agent(name, Agent("clerk", model=Gauge()), "hi") for name in "ab"))

    with pytest.raises(RunHalted):
        book.start(caller).wait()


def test_pydantic_ais_own_limiter_holds_across_runs(book):
    gauge = Gauge()

    async def respond(messages, info):
        return ModelResponse([TextPart(await gauge.respond(None))])

    limiter = pydantic_ai.ConcurrencyLimiter(1)
    agent = pydantic_ai.Agent(pydantic_ai.ConcurrencyLimitedModel(FunctionModel(respond), limiter), name="theirs")
    runs = [book.start(agent, "hi") for _ in range(3)]
    wait_until(lambda: limiter.waiting_count == 2)
    gauge.opened.set()
    assert ([run.wait() for run in runs], gauge.seen) == (["Done."] * 3, [1, 1, 1])
