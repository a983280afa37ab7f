"""A draining worker finishes the calls in flight, and leaves the next unsafe call to another (internals/runs.md)."""

import asyncio
import threading

import pydantic_ai
import pytest
from support.deadlines import DEADLINE, NEVER
from support.library_loops import Setup, openai_loop
from support.library_shop import calls
from support.processes import wait_until
from support.providers.script import Answer

from agentbook import (
    Agent,
    FunctionAgent,
    PydanticAgent,
    ScriptedModel,
    Task,
    ToolCall,
    journaled_tools,
    sub_agent,
    tool,
    workflow,
)
from agentbook.agents.worker.sub_agents import ChildRuns
from agentbook.durable.journal.records import Claim, Pause

MODEL = "openai-chat:some-local-model"


class Bank:
    """Its first payment stays in flight until the worker is draining."""

    def __init__(self, provider):
        self.provider = provider
        self.paid = []
        self.may_finish = threading.Event()

        def pay(order: int) -> int:
            """Pay an order."""
            self.paid.append(order)
            assert self.may_finish.wait(DEADLINE)
            return order

        self.pay = pay

    def script(self, *replies):
        """Let the model ask for the payments of each list of orders in one reply."""
        asked = [calls(*[("pay", {"order": order}) for order in orders]) for orders in replies]
        self.provider.say(*asked, Answer("Done."))

    def drain(self, book):
        """Drain the book's worker during the first payment. Return True if it has released every run in time."""
        wait_until(lambda: self.paid)
        drained = book.core.service.submit(book.core.worker.drain(DEADLINE))
        assert book.core.worker.loops.draining.wait(DEADLINE)
        self.may_finish.set()
        return drained.result()


@pytest.fixture
def bank(provider):
    return Bank(provider)


def parallel_tools(bank):
    bank.script([1, 2])
    return Agent("clerk", model=MODEL, tools=[tool(replay="unsafe")(bank.pay)], max_concurrency=1)


def pydantic_ai_agent(bank):
    bank.script([1], [2])
    return PydanticAgent(pydantic_ai.Agent(MODEL, name="clerk", tools=[bank.pay]))


def function_agent(bank):
    bank.script([1], [2])
    return FunctionAgent(lambda prompt: openai_loop(prompt, Setup(journaled_tools([bank.pay]), bank.provider.url)))


def sub_agent_in_an_agent(bank):
    async def model(request):
        return ToolCall("clerk", {"input": "Pay."}) if len(request.messages) == 1 else "Done."

    return Agent("boss", model=model, tools=[sub_agent("clerk", "Pays.", pydantic_ai_agent(bank))])


def steps_of_a_safe_tool(bank):
    @tool(replay="safe", name="pay")
    async def pay_two(order: int, *, call: ToolCall) -> None:
        """Pay two orders."""
        await call.step("first", bank.pay, order)
        await call.step("second", bank.pay, order + 1)

    bank.script([1])
    return Agent("clerk", model=MODEL, tools=[pay_two])


def saga_with_effect_keys(bank):
    @workflow()
    async def checkout(run, _):
        async with run.saga() as saga:
            for order in (1, 2):
                await saga.do("pay", bank.pay, order, once=f"pay:{order}", undo=bank.paid.remove)
        return "Done."

    return checkout


def parallel_steps(bank):
    @workflow()
    async def checkout(run, _):
        await run.step("first", bank.pay, 1)
        await run.parallel(Task("second", bank.pay, 2), Task("look", asyncio.sleep, 0, read_only=True))
        return "Done."

    return checkout


@pytest.mark.rule("a-deploy-leaves-no-doubt")
@pytest.mark.parametrize(
    "program",
    [
        parallel_tools,
        pydantic_ai_agent,
        function_agent,
        sub_agent_in_an_agent,
        steps_of_a_safe_tool,
        saga_with_effect_keys,
        parallel_steps,
    ],
)
def test_the_next_unsafe_call_is_left_to_another_worker(new_book, bank, program):
    code = program(bank)
    old = new_book(ack_wait=NEVER)
    old.start(code, "Pay.", run_id="r")
    assert bank.drain(old)
    assert bank.paid == [1]

    new = new_book(restart_limit=1)  # any crash would halt the run
    new.register(code)
    run = new.get("r")
    assert (run.wait(), bank.paid, new.pending()) == ("Done.", [1, 2], [])
    claims = [record for record in run.journal() if isinstance(record, Claim)]
    assert {(claim.attempt, claim.delivery) for claim in claims} == {(1, 1)}
    assert bank.provider.replies() == sorted(set(bank.provider.replies()))


@pytest.mark.rule("a-deploy-leaves-no-doubt")
def test_an_unsafe_call_finishes_with_the_steps_inside_it(book, bank):
    @tool(replay="unsafe")
    async def pay(order: int, *, call: ToolCall) -> str:
        """Pay an order, and fetch its receipt."""
        await asyncio.to_thread(bank.pay, order)
        return await call.step("receipt", str, order, read_only=True)

    bank.script([1])
    run = book.start(Agent("clerk", model=MODEL, tools=[pay]), "Pay.")
    assert bank.drain(book)
    assert [call.output for call in run.calls() if call.kind == "tool"] == ["1"]


def test_a_held_sub_agent_pauses_once_however_long_its_sibling_takes(book, bank, monkeypatch):
    checks = []
    still_waits = ChildRuns.still_waits

    def counted(runs, run, **options):
        checks.append(run)
        return still_waits(runs, run, **options)

    monkeypatch.setattr(ChildRuns, "still_waits", counted)

    @tool(read_only=True)
    def slow() -> None:
        """Return once the parent has looked at its paused sub-agent twice."""
        wait_until(lambda: len(checks) > 1)

    model = ScriptedModel([[ToolCall("clerk", {"input": "Pay."}), ToolCall("slow", {})], "Done."])
    book.start(Agent("boss", model=model, tools=[sub_agent("clerk", "Pays.", pydantic_ai_agent(bank)), slow]), "Pay.")
    assert bank.drain(book)
    assert sum(isinstance(record, Pause) for record in book.get(checks[0]).journal()) == 1
