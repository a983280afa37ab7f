"""An input placed by one attempt is still read by the next attempt."""

import asyncio
import threading

from support.deadlines import DEADLINE

from agentbook import Agent, RetryPolicy, ToolCall, handler, tool
from agentbook.base import failpoints
from agentbook.durable.journal.records import InputPlaced


def test_follow_up_placed_by_a_failed_attempt_is_read_once_by_the_next_attempt(book):
    began, go, told = threading.Event(), threading.Event(), []

    @tool(replay="safe")
    async def work() -> int:
        return 1

    async def model(request):
        told.append([message.content if message.role == "user" else message.role for message in request.messages])
        if len(told) == 1:
            began.set()
            await asyncio.to_thread(go.wait, DEADLINE)
            return "an answer"
        return ToolCall("work", {}) if len(told) == 2 else "another answer"

    failed = []

    def fail_once(reached):
        if reached.name == "after_input_placed" and not failed:
            failed.append(reached)
            raise RuntimeError("the attempt fails once it has placed the follow-up")

    agent = Agent("clerk", model=model, tools=[work], retry=RetryPolicy(max_attempts=2, delay=0.0))
    failpoints.set_hook(fail_once)
    try:
        run = book.start(agent, "hi", run_id="r")
        assert began.wait(DEADLINE)
        given = run.follow_up("and then?")
        go.set()
        run.wait()
    finally:
        failpoints.set_hook(None)
    assert (len(failed), given.wait().state) == (1, "done")
    assert told[2] == ["hi", "assistant", "and then?", "assistant", "tool"], told
    assert sum(isinstance(record, InputPlaced) for record in run.journal()) == 1


def test_an_attempt_that_places_nothing_gets_what_the_failed_attempt_has_placed(book):
    sent, attempts = threading.Event(), []

    @handler("forgets", retry=RetryPolicy(max_attempts=2, delay=0.0))
    async def forgets(ctx):
        await ctx.journal()
        attempts.append(ctx)
        if len(attempts) == 1:
            await asyncio.to_thread(sent.wait, DEADLINE)
            await ctx.place_inputs("steer")
            raise RuntimeError("the attempt fails once it has placed the steer")
        left = [*await ctx.left_inputs(), *await ctx.left_inputs()]
        await ctx.complete([each.content for each in left])

    run = book.start(forgets)
    run.steer("only half")
    sent.set()
    assert run.wait() == ["only half"]
