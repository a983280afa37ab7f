"""A replay repeats what a Pydantic AI tool has changed in its deps, and a warning names what it cannot repeat."""

import asyncio
import threading
from dataclasses import dataclass, field

import pandas as pd
import pytest
from pydantic_ai import (
    Agent,
    ModelResponse,
    ModelRetry,
    RunContext,
    TextPart,
    Tool,
    ToolCallPart,
    UsageLimitExceeded,
    UsageLimits,
)
from pydantic_ai.models.function import FunctionModel

from agentbook import AgentbookWarning, AnswerInDoubt, Durable, PydanticAgent

pytestmark = pytest.mark.anyio


@dataclass
class Basket:
    items: list[str] = field(default_factory=list)


def obey(messages, info):
    """Call the tool with each word of the user's message. A comma separates the replies."""
    start = max(n for n, message in enumerate(messages) if message.parts[-1].part_kind == "user-prompt")
    replies = messages[start].parts[-1].content.split(",")[(len(messages) - start) // 2 :]
    if not replies:
        return ModelResponse([TextPart(str(messages[-1].parts[-1].content))])
    return ModelResponse([ToolCallPart(info.function_tools[0].name, {"item": word}) for word in replies[0].split()])


def agent_with(tool, **options):
    return Agent(FunctionModel(obey), name="shop", tools=[tool], **options)


async def run(tool, prompt, deps, **options):
    return await agent_with(tool).run(prompt, deps=deps, capabilities=[Durable("order")], **options)


async def crash(tool, prompt, deps):
    """Stop the run after its first reply and that reply's calls."""
    with pytest.raises(UsageLimitExceeded):
        await run(tool, prompt, deps, usage_limits=UsageLimits(request_limit=1))


async def add(ctx: RunContext, item: str) -> str:
    ctx.deps.items.append(item)
    if item == "ice":
        raise ModelRetry("Add a cooler too.")
    return " ".join(ctx.deps.items)


@pytest.mark.rule("context-is-restored")
@pytest.mark.parametrize("first", ["tea", "ice"], ids=["result", "ModelRetry"])
async def test_a_resumed_run_and_a_completed_one_restore_deps(book, first):
    await crash(add, f"{first}, milk", Basket())
    for _ in range(2):
        basket = Basket()
        assert (await run(add, f"{first}, milk", basket)).output == f"{first} milk"
        assert basket.items == [first, "milk"]


@pytest.mark.parametrize("is_delegated", [False, True])
async def test_concurrent_calls_that_end_in_another_order_are_restored(book, is_delegated):
    has_milk = asyncio.Event()

    async def add_milk_first(ctx: RunContext, item: str):
        if item == "tea":
            await has_milk.wait()
        await add(ctx, item)
        has_milk.set()

    async def delegate(ctx: RunContext, item: str):
        await agent_with(add_milk_first).run(item, deps=ctx.deps)

    for _ in range(2):
        basket = Basket()
        await run(Tool(delegate, durable=False) if is_delegated else add_milk_first, "tea milk", basket)
        assert basket.items == ["milk", "tea"]


async def test_a_large_table_that_has_replaced_one_of_its_shape_is_restored(book):
    async def double(ctx: RunContext, item: str):
        ctx.deps[item] = ctx.deps[item] * 2

    for _ in range(2):
        tables = {"sales": pd.DataFrame({"cents": [1] * 10_001})}
        await run(double, "sales", tables)
        assert tables["sales"].cents.sum() == 20_002


async def test_a_change_that_cannot_be_stored_is_reported_at_the_call_and_in_the_replay(book):
    async def lock(ctx: RunContext, item: str):
        ctx.deps[item] = threading.Lock()

    with pytest.warns(AgentbookWarning, match=r"lock changed deps\['door'\].* will be missing.* cannot be stored"):
        await crash(lock, "door", {})
    with pytest.warns(AgentbookWarning, match="is missing now"):
        await run(lock, "door", {})


async def test_a_change_before_an_error_is_reported(book):
    async def fail(ctx: RunContext, item: str):
        await add(ctx, item)
        raise LookupError(item)

    with pytest.warns(AgentbookWarning, match="then raised LookupError"), pytest.raises(LookupError):
        await run(fail, "tea", Basket())


def started(basket, **options):
    return PydanticAgent(agent_with(add, **options), deps=basket, stream=False)


@pytest.mark.rule("context-is-restored")
def test_a_follow_up_after_a_restart_has_the_changes_of_the_earlier_answers(new_book):
    with new_book() as book:
        chat = book.start(started(Basket()), "tea, milk", run_id="chat", conversation=True)
        chat.wait()
        chat.follow_up("jam")
        assert chat.wait() == "tea milk jam"
    with new_book() as book:
        book.register(started(Basket()))
        chat = book.get("chat")
        chat.follow_up("rye")
        assert chat.wait() == "tea milk jam rye"


def test_shared_deps_receive_a_change_of_a_run_only_once(book):
    basket = Basket()
    chat = book.start(started(basket), "tea", conversation=True)
    chat.wait()
    basket.items.clear()
    chat.follow_up("milk")
    assert chat.wait() == "milk"


def test_a_try_and_a_fork_restore_the_changes_of_the_calls_that_they_reuse(book):
    baskets = Basket(), Basket(), Basket()
    first = book.start(started(baskets[0]), "tea, milk", cell="order")
    first.wait()
    first.fork(at="3.0", value="Done.", code=started(baskets[1])).wait()
    book.start(started(baskets[2], instructions="Be brief."), "tea, milk", cell="order").wait()
    assert [basket.items for basket in baskets] == [["tea", "milk"]] * 3


def test_a_check_runs_no_read_on_deps_that_are_ahead_of_it(book):
    basket = Basket()
    agent = PydanticAgent(agent_with(Tool(add, metadata={"agentbook": {"read_only": True}})), deps=basket, stream=False)
    book.start(agent, "tea", cell="order").wait()
    with pytest.raises(AnswerInDoubt, match="`add` cannot run again"):
        book.start(agent, "tea", cell="order")
    book.start(agent, "tea", cell="order", keep=True)
    again = book.start(agent, "tea", cell="order")
    assert (again.wait(), again.id, basket.items) == ("tea", "order", ["tea"])
