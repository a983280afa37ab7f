"""A call that returns ``Hold(until=, reason=)`` waits on every route (internals/calls.md, Waiting)."""

import asyncio
from datetime import timedelta

import pydantic_ai
import pytest
from pydantic_ai.models.function import FunctionModel
from support.gateways import serving
from support.processes import wait_until

from agentbook import Agent, PydanticAgent, ScriptedModel, Task, ToolCall, tool, workflow
from agentbook.durable.calls.call_path import DurableCall
from agentbook.durable.calls.holds import Hold
from agentbook.durable.runs.storage import note_remote_agent

HOUR = timedelta(hours=1)
REASON = "the bank to open"


class Bank:
    """Holds every call of `pay` for an hour, at the place where an option would. `holds` counts them."""

    def __init__(self, clock, monkeypatch):
        self.paid = []
        self.holds = 0
        self.opens = clock.now() + HOUR
        record_intent = DurableCall.record_intent

        async def when_open(call):
            if call.name != "pay" or call.is_resumed or call.writer.clock.now() >= self.opens:
                return await record_intent(call)
            self.holds += 1
            return Hold(until=self.opens, reason=REASON)

        monkeypatch.setattr(DurableCall, "record_intent", when_open)

    def tool(self, replay="unsafe"):
        @tool(replay=replay)
        async def pay(order: int) -> int:
            """Pay an order."""
            self.paid.append(order)
            return order

        return pay


@pytest.fixture
def bank(clock, monkeypatch):
    return Bank(clock, monkeypatch)


def in_parallel(pay):
    @workflow()
    async def checkout(run, _):
        await run.parallel(Task("first", pay, 1), Task("second", pay, 2))

    return checkout


def in_one_reply(pay):
    calls = [ToolCall("pay", {"order": order}) for order in (1, 2)]
    return Agent("clerk", model=ScriptedModel([calls, "Done."]), tools=[pay])


def in_pydantic_ai(pay):
    async def reply(messages, _):
        if len(messages) == 1:
            return pydantic_ai.ModelResponse([pydantic_ai.ToolCallPart("pay", {"order": order}) for order in (1, 2)])
        return pydantic_ai.ModelResponse([pydantic_ai.TextPart("Done.")])

    return PydanticAgent(pydantic_ai.Agent(FunctionModel(reply), name="clerk", tools=[pay]))


def in_sub_agent(pay):
    clerk = in_one_reply(pay)

    @workflow()
    async def boss(run, _):
        await run.agent("clerk", clerk, "Pay.")

    return boss


@pytest.mark.rule("a-held-call-waits")
@pytest.mark.parametrize("program", [in_parallel, in_one_reply, in_pydantic_ai, in_sub_agent])
def test_held_calls_pause_the_run_with_their_reason_and_start_in_another_book(new_book, clock, bank, program):
    code = program(bank.tool())
    with new_book(clock=clock) as book:
        run = book.start(code, "Pay.", run_id="r")
        wait_until(lambda: run.status != "running")
        assert (run.status, run.info.waiting_for, bank.paid) == ("waiting", f"for {REASON}", [])
        assert REASON in run.chat._repr_mimebundle_()["text/html"]
    clock.advance(HOUR)
    new_book(clock=clock).start(code, "Pay.", run_id="r").wait()
    assert sorted(bank.paid) == [1, 2]


def test_the_card_shows_a_hold_beside_a_question(new_book, clock, bank):
    pay = bank.tool()

    @workflow()
    async def checkout(run, _):
        await asyncio.gather(run.step("payment", pay, 1), run.ask("ok", "Fine?"))

    run = new_book(clock=clock).start(checkout)
    wait_until(lambda: run.status != "running")
    assert f"a call waits for {REASON}" in run.chat._repr_mimebundle_()["text/html"]


def test_a_step_inside_a_step_waits_in_place(new_book, clock, bank):
    pay = bank.tool("safe")

    @workflow()
    async def checkout(run, _):
        return await run.step("outer", lambda: run.step("inner", pay, 1), replay="safe")

    run = new_book(clock=clock).start(checkout)
    wait_until(lambda: bank.holds)
    clock.advance(HOUR)
    assert run.wait() == 1


@pytest.mark.rule("at-most-once")
@pytest.mark.anyio
async def test_a_held_step_that_timed_out_in_a_cell_does_not_start_after_its_fallback(new_book, clock, bank):
    book = new_book(clock=clock)
    pay = bank.tool()

    async def expire_once_held(limit):
        await asyncio.to_thread(wait_until, lambda: bank.holds)
        limit.reschedule(0)

    for is_rerun in (False, True):
        async with book.run("r") as run:
            try:
                async with asyncio.timeout(0.5 if is_rerun else None) as limit:
                    if not is_rerun:
                        expiry = asyncio.create_task(expire_once_held(limit))
                    await run.step("payment", pay, 1)
            except TimeoutError:
                await run.step("voucher", bank.paid.append, "voucher")
        await expiry
        assert bank.paid == ["voucher"]
        clock.advance(HOUR)


@pytest.mark.anyio
async def test_a_cell_says_what_its_step_waits_for(new_book, clock, bank, caplog):
    async with new_book(clock=clock).run("r") as run:
        payment = asyncio.create_task(run.step("payment", bank.tool(), 1))
        await asyncio.to_thread(wait_until, lambda: f"payment in run r is waiting for {REASON}." in caplog.text)
        clock.advance(HOUR)
        assert await payment == 1


def test_the_bridge_holds_a_new_call_but_not_one_that_it_has_started(new_book, clock, bank):
    book = new_book(clock=clock)
    call = {"name": "pay", "input": {"order": 1}}
    with serving(book) as gateway:
        book.core.call(note_remote_agent, "remote")
        book.start("remote", "Pay.")

        def next_task():
            return "/tasks/" + gateway.http.post("/tasks/poll?wait=50s", json={"agents": ["remote"]}).json()["id"]

        refused = gateway.http.put(f"{next_task()}/calls/0/tools", json=[call])
        assert (refused.status_code, f"waiting for {REASON}" in refused.json()["detail"]) == (409, True)
        clock.advance(HOUR)
        task = next_task()
        assert gateway.http.put(f"{task}/calls/0/tools", json=[call]).json()[0]["do"] == "run"
        bank.opens += HOUR
        assert gateway.http.put(f"{task}/calls/0/tools", json=[call]).json()[0]["do"] == "run"  # the reply was lost
