"""What the views say about a zombie: whether its call has run, and why its write was refused."""

import asyncio
import contextlib

import pytest
from support.processes import wait_until

from agentbook import Agent, Fenced, ScriptedModel, ToolCall, tool
from agentbook.views.chat import transcript

pytestmark = pytest.mark.anyio


async def returning_step(run, stall):
    await run.step("pay", stall, replay="safe")


async def raising_step(run, stall):
    async def pay():
        await stall()
        raise KeyError("card")

    with contextlib.suppress(KeyError):
        await run.step("pay", pay, replay="safe")


async def unsafe_step_after_the_stall(run, stall):
    await stall()
    await run.step("pay", int)


async def raising_tool_of_a_sub_agent(run, stall):
    @tool(replay="safe")
    async def pay() -> str:
        await stall()
        raise KeyError("card")

    await run.agent("clerk", Agent("clerk", model=ScriptedModel([ToolCall("pay", {}), "Done."]), tools=[pay]), "Pay.")


async def reply_of_a_sub_agent(run, stall):
    async def model(request):
        await stall()
        return "Done."

    await run.agent("clerk", Agent("clerk", model=model), "Pay.")


@pytest.mark.parametrize(
    ("code", "outcome", "reason"),
    [
        (returning_step, "the call returned", "expected record 1, found 3"),
        (raising_step, "the call raised KeyError", "expected record 1, found 3"),
        (unsafe_step_after_the_stall, "the call was not started", "expected record 1, found 4"),
        (raising_tool_of_a_sub_agent, "the call raised KeyError", "expected the sub-agent's record 3, found 9"),
        (reply_of_a_sub_agent, "the call returned", "expected the sub-agent's record 1, found 4"),
    ],
)
async def test_every_view_says_how_a_zombies_call_ended_and_why_its_write_was_refused(new_book, code, outcome, reason):
    first, second = new_book(), new_book()
    async with second.run("other"):  # so that a record's number differs from its sequence
        pass
    stalled, woken = asyncio.Event(), asyncio.Event()
    loop = asyncio.get_running_loop()

    async def stall():
        loop.call_soon_threadsafe(stalled.set)
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(woken.wait(), loop))

    async def no_stall():
        pass

    async def zombie():
        async with first.run("r") as run:
            await code(run, stall)

    fenced = asyncio.create_task(zombie())
    await stalled.wait()
    # A frozen process has no heartbeat, which would find the fence before the write does.
    await asyncio.wrap_future(first.core.user.submit(first.core.block_runs.held["r"]._stop_watching()))
    async with second.run("r", takeover=True) as run:
        await code(run, no_stall)
    woken.set()
    with pytest.raises(Fenced):
        await fenced
    wait_until(lambda: second.core.refusals.of("r"))

    timeline = run.handle.timeline
    chat = transcript.chat_of(transcript.Transcript(timeline.history), timeline, timeline.facts)
    for view in (chat.entries[-1].text, str(timeline), str(run.handle.graph())):
        assert outcome in view
        assert reason in view
