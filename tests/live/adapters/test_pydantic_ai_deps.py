"""A replay repeats what a Pydantic AI tool has changed in its deps, and asks about what it cannot repeat."""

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
from support.deadlines import DEADLINE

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


async def test_a_first_value_that_cannot_be_stored_is_reported_at_the_call_and_in_the_replay(book):
    async def lock(ctx: RunContext, item: str):
        ctx.deps[item] = threading.Lock()

    with pytest.warns(AgentbookWarning, match=r"lock changed deps\['door'\].* will be missing.* cannot be stored"):
        await crash(lock, "door", {})
    with pytest.warns(AgentbookWarning, match="is missing now"):
        await run(lock, "door", {})


async def test_a_read_whose_change_cannot_be_stored_runs_again(book):
    async def lock(ctx: RunContext, item: str):
        ctx.deps["locks"].append(threading.Lock())
        ctx.deps["count"] += 1

    read = Tool(lock, metadata={"agentbook": {"read_only": True}})
    await crash(read, "door", {"locks": [], "count": 0})
    for _ in range(2):
        deps = {"locks": [], "count": 0}
        await run(read, "door", deps)
        assert (len(deps["locks"]), deps["count"]) == (1, 1)


async def test_a_change_before_an_error_is_restored(book):
    async def add_or_fail(ctx: RunContext, item: str):
        result = await add(ctx, item)
        if item == "tea":
            raise LookupError(item)
        return result

    with pytest.raises(LookupError):
        await run(add_or_fail, "tea", Basket())
    for _ in range(2):
        basket = Basket()
        await run(add_or_fail, "tea", basket)
        assert basket.items == ["tea"]


@pytest.mark.rule("context-is-restored")
async def test_a_missing_change_stops_the_run_until_the_user_accepts_it(book):
    await crash(add, "tea, milk", Basket())
    basket = Basket(["jam"])
    with pytest.raises(AnswerInDoubt, match="another value before the call"):
        await run(add, "tea, milk", basket)
    assert basket.items == ["jam"]
    kept = await agent_with(add).run("tea, milk", deps=basket, capabilities=[Durable("order", keep=True)])
    assert kept.output == (await run(add, "tea, milk", Basket(["jam"]))).output == "jam milk"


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


@pytest.mark.parametrize("items", [["jam"], []], ids=["accepted", "corrected"])
def test_a_started_agent_asks_once_before_it_continues_without_a_change(new_book, items):
    def restart(book, items):
        basket = Basket()
        book.register(started(basket))
        basket.items += items  # as another conversation may do
        return book.get("chat")

    with new_book() as book:
        book.start(started(Basket()), "tea", run_id="chat", conversation=True).wait()
    with new_book() as book:
        chat = restart(book, ["jam"])
        chat.follow_up("rye")
        (question,) = chat.pending(DEADLINE)
        assert "another value before the call" in question.prompt
    with new_book() as book:
        chat = restart(book, items)
        chat.answer(question.subject, "continue")
        assert chat.wait() == ("jam rye" if items else "tea rye")
    with new_book() as book:
        chat = restart(book, items)
        chat.follow_up("oil")
        assert chat.wait() == ("jam rye oil" if items else "tea rye oil")


def test_a_try_asks_before_it_continues_without_a_change(book):
    book.start(started(Basket()), "tea", cell="order").wait()
    edited = started(Basket(["jam"]), instructions="Be brief.")
    second = book.start(edited, "tea", cell="order")
    (question,) = second.pending(DEADLINE)
    second.answer(question.subject, "continue")
    second.wait()
    assert book.start(edited, "tea", cell="order").id == second.id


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
