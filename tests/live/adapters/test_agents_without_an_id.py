"""An agent without an id is refused in a workflow and in a block, and is recorded in another agent's tool."""

import asyncio
import threading
from contextlib import closing

import pytest
from support.deadlines import DEADLINE
from support.delegation import delegating
from support.library_loops import Setup, anthropic_loop
from support.library_shop import FINAL, REFUND, calls
from support.providers.script import Answer
from support.providers.server import ModelServer
from support.pydantic_ai_agents import Shop

from agentbook import ConfigError, Durable, RunHalted, journaled, journaled_tools, workflow


@pytest.fixture
def provider():
    with closing(ModelServer()) as server:
        server.say(calls(REFUND), Answer(FINAL))
        yield server


@pytest.mark.anyio
@pytest.mark.parametrize("host", ["workflow", "block"])
@pytest.mark.parametrize("adapter", ["Durable", "journaled"])
async def test_an_agent_without_an_id_is_refused_before_its_first_request(book, provider, adapter, host):
    shop = Shop()
    provider.say(Answer(FINAL))

    async def support(run, _):
        if adapter == "Durable":
            return await shop.run("go", Durable())
        async with journaled():
            return await anthropic_loop("go", Setup([], provider.url))

    if host == "workflow":
        with pytest.raises(RunHalted, match=r"(?s)ConfigError.*await run\.agent\("):
            await book.start(workflow()(support))
    else:
        async with book.run("r") as run:
            with pytest.raises(ConfigError, match=r"await run\.agent\("):
                await support(run, None)
    assert (shop.asked, provider.asked) == ([], [])


def results_around_a_restart(new_book, work):
    """Close the book while a tool holds the result of `work`, and resume the run. Return both results."""
    results, has_result = [], threading.Event()

    async def hangs_once():
        results.append(await work())
        if not has_result.is_set():
            has_result.set()
            await asyncio.Event().wait()

    manager = delegating(hangs_once)
    with new_book() as book:
        book.start(manager, "go", run_id="r")
        assert has_result.wait(DEADLINE)
    assert new_book().start(manager, "go", run_id="r").wait(DEADLINE) == "Done."
    return results


def test_a_loop_in_a_tool_is_recorded(new_book, provider):
    paid = []

    async def refund(order):
        paid.append(order)

    async def work():
        async with journaled():
            return await anthropic_loop("Refund me.", Setup(journaled_tools([refund]), provider.url))

    assert results_around_a_restart(new_book, work) == [FINAL, FINAL]
    assert (len(paid), provider.replies()) == (1, [0, 1])


def test_parallel_agents_in_a_tool_keep_their_replies_if_they_start_in_another_order(new_book):
    shop, orders = Shop("pay"), iter(["ab", "ba"])

    async def work():
        return await asyncio.gather(*(shop.run(prompt, Durable()) for prompt in next(orders)))

    assert results_around_a_restart(new_book, work) == [["a, paid", "b, paid"], ["b, paid", "a, paid"]]
    assert (sorted(shop.asked), shop.paid) == ([0, 0, 1, 1], [5, 5])
