"""Agents of other libraries that try to pay twice: after a rollback, or after their loop has timed a tool out."""

import asyncio
import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import openai
import pytest
from library_shop import FINAL, REFUND, Crash, calls
from live.adapters.test_pydantic_ai_durable import Gate, Shop, no_answer
from processes import wait_until
from providers.script import Answer
from pydantic_ai import ModelRetry
from pydantic_ai.capabilities import AbstractCapability

from agentbook import Durable, SagaAborted, journaled, journaled_tools, workflow

pytestmark = [pytest.mark.live, pytest.mark.anyio]


@pytest.mark.parametrize("as_child", [False, True])
async def test_an_agent_of_a_failed_saga_needs_an_approval_to_pay_again(book, as_child):
    shop = Shop("pay")

    @workflow()
    async def trip(run, _):
        for _ in range(2):
            with suppress(SagaAborted):
                async with run.saga():
                    await (run.agent("fee", shop.agent, "go") if as_child else shop.run("go", Durable()))
                    raise ValueError("full")

    with suppress(Exception):
        await asyncio.to_thread(book.start(trip).wait, 20, until="pause")
    assert (shop.paid, [each.kind for each in book.pending()]) == ([5], ["approval"])


@pytest.mark.parametrize("first_call", ["in flight", "ended", "replayed", "of another conversation"])
def test_a_call_that_a_loop_left_running_needs_an_approval(book, provider, first_call):
    paid, started, released = [], threading.Event(), threading.Event()

    def refund(order: int) -> str:
        paid.append(order)
        if not started.is_set():
            started.set()
            released.wait(20)
        return "refunded"

    (tool,) = journaled_tools([refund], on_unknown="refuse")
    provider.say(calls(REFUND), calls(REFUND), Answer(FINAL))

    def loop(*, crashes=False):
        messages = [{"role": "user", "content": "Refund me."}]
        with openai.OpenAI() as client, journaled("r"), ThreadPoolExecutor() as pool:
            reply = client.chat.completions.create(model="gpt-5", messages=messages).choices[0].message
            was_started, first = started.is_set(), pool.submit(contextvars.copy_context().run, tool, order=42)
            first.result(20) if was_started else started.wait(20)
            messages += [reply, {"role": "tool", "tool_call_id": reply.tool_calls[0].id, "content": "Timed out."}]
            if first_call == "of another conversation":
                messages = [{"role": "user", "content": "Refund my other parcel."}]
            client.chat.completions.create(model="gpt-5", messages=messages)
            if first_call in ("ended", "replayed"):
                released.set()
                first.result(20)
            if crashes:
                raise Crash
            tool(order=42)
            released.set()

    if first_call == "replayed":
        with pytest.raises(Crash):
            loop(crashes=True)
    loop()
    assert paid == ([42, 42] if first_call == "of another conversation" else [42])


async def test_a_call_that_a_hook_left_running_needs_an_approval(book):
    gate, left = Gate(), []

    class Impatient(AbstractCapability):
        async def wrap_tool_execute(self, ctx, *, args, handler, **_):
            if left:
                gate.opened.set()
                await left[0]
                return await handler(args)
            left.append(asyncio.ensure_future(handler(args)))
            await gate.reached.wait()
            raise ModelRetry("Timed out.")

    shop = Shop("pay", "pay", capabilities=[Impatient()])
    shop.paying = gate
    await shop.run(durable=Durable("order", on_unknown="refuse"))
    assert shop.paid == [5]


async def test_an_approval_names_the_parameter_of_an_output_function(book):
    async def send(cents: int):
        await no_answer()

    def approvals():
        return [each for each in book.pending() if each.kind == "approval"]

    running = asyncio.create_task(Shop("final_result", "final_result", output_type=send).run())
    await asyncio.to_thread(wait_until, approvals)
    (asked,) = approvals()
    running.cancel()
    await asyncio.wait([running])
    assert asked.prompt.startswith("May send(cents=5) run?")
