"""`AgentSession` without any agent library, and steps that call the official clients of providers."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import anthropic
import openai
import pytest
from support.deadlines import DEADLINE
from support.processes import wait_until
from support.providers import script

from agentbook import OutcomeUnknown, ResumeHalt, StepMismatch, UsageError
from agentbook.adapters.api import AdapterCall, AdapterReply, AdapterResult, AgentSession, ToolPolicy

pytestmark = [pytest.mark.anyio]

PAY = {"id": "a", "name": "pay", "input": {"cents": 5}}


def perform(step, work):
    """Do the work of a `CallerStep` if it is needed, and return the step's result."""
    error = None
    while step.advance(error):
        try:
            step.result = work(step.call)
        except OutcomeUnknown as raised:
            error = raised
    return step.result


def synchronous_loop(done, *, pay=lambda: "paid", crash=False, skip=False, policy=ToolPolicy()):  # noqa: B008
    """Request a reply, make its two calls in a thread pool, and answer with their results."""

    def request(_):
        done.append("model")
        return AdapterReply(tool_calls=[PAY, PAY], usage={"input_tokens": 7})

    def payment(running):
        done.append(running.key.rpartition("@")[2])
        return AdapterResult(pay())

    with AgentSession.open_sync("clerk", "order") as session, ThreadPoolExecutor() as pool:
        session.call(session.begin, "Pay twice.")
        perform(session.caller_step(session.model, 1, "test"), request)

        def call(position):
            step = session.caller_step(session.tool, AdapterCall("pay", PAY["input"], 1, position, "a", policy))
            result = perform(step, payment)
            return result.output or result.error.type

        results = [] if skip else list(pool.map(call, [1, 2]))
        if not crash:
            session.call(session.complete, results)
        return results


def test_a_synchronous_caller_does_each_piece_of_work_once(book):
    done = []
    assert synchronous_loop(done, crash=True) == synchronous_loop(done) == ["paid", "paid"]
    run = book.get("order")
    assert (sorted(done), run.wait(), run.check().violations) == (["model", "pay-1.1", "pay-1.2"], ["paid"] * 2, ())
    assert [(call.kind, call.name) for call in run.calls()][1:] == [("model", "test"), ("tool", "pay"), ("tool", "pay")]


def test_a_loop_that_skips_a_recorded_unsafe_call_does_not_complete(book):
    synchronous_loop([], crash=True)
    with pytest.raises(StepMismatch):
        synchronous_loop([], skip=True)


def test_an_unknown_outcome_of_the_callers_work_follows_the_policy(book):
    def silent():
        both.wait(DEADLINE)
        raise OutcomeUnknown("the bank is silent")

    done, both = [], threading.Barrier(2)
    with pytest.raises(ResumeHalt):
        synchronous_loop(done, pay=silent, policy=ToolPolicy(on_unknown="halt"))
    assert (synchronous_loop(done), len(done)) == (["OutcomeUnknown"] * 2, 3)


def test_work_that_finishes_after_a_cancellation_is_recorded(book):
    def pay():
        both.wait(DEADLINE)
        book.get("order").cancel()
        wait_until(lambda: sum(each.kind == "step.error" for each in book.get("order").journal()) == 2)
        return "paid"

    both = threading.Barrier(2)
    with pytest.raises(BaseException):  # noqa: B017, PT011 - any way of saying that the run has ended
        synchronous_loop([], pay=pay)
    wait_until(
        lambda: [each.value for each in book.get("order").journal() if each.kind == "resolution"] == ["paid"] * 2
    )


async def test_an_async_caller_keeps_its_task_and_cannot_block_the_session(book):
    tasks = []
    for _ in range(2):
        async with AgentSession.open("clerk", "order") as session:
            await session.begin("Look.")
            step = session.caller_step(session.step, "look")
            while await step.async_advance():
                tasks.append(asyncio.current_task())
                step.result = {1, 2}
            with pytest.raises(UsageError):
                session.call(session.complete, None)
    assert (step.result, tasks) == ({1, 2}, [asyncio.current_task()])


def chat_completion():
    with openai.OpenAI() as client:
        return client.chat.completions.create(model="m", messages=[{"role": "user", "content": "Hi."}])


def response():
    with openai.OpenAI() as client:
        return client.responses.create(model="m", input=[{"role": "user", "content": "Hi."}])


def message():
    with anthropic.Anthropic() as client:
        return client.messages.create(model="m", max_tokens=9, messages=[{"role": "user", "content": "Hi."}])


@pytest.mark.parametrize("ask", [chat_completion, response, message])
async def test_a_step_stores_what_an_official_client_returns(book, provider, ask):
    provider.say(script.Answer("Hello."), script.Answer("Hello."))
    replies = []
    for _ in range(2):
        async with book.run("r") as run:
            replies.append(await run.step("ask", ask, replay="safe"))
    assert (len(provider.asked), type(replies[1]), replies[0]) == (1, type(ask()), replies[1])
    assert "Hello." in replies[1].model_dump_json()
