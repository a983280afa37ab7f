"""Effect keys on the tools of other libraries. What holds for every adapter is in `test_conformance.py`."""

import asyncio
from contextlib import suppress
from datetime import date
from typing import Annotated

import pydantic_ai
import pytest
from fastmcp import FastMCP
from pydantic import AfterValidator, BaseModel
from pydantic_ai import ExternalToolset, FunctionToolset, ModelResponse, TextPart, ToolCallPart, ToolDefinition
from pydantic_ai.capabilities import AbstractCapability, SetToolMetadata
from pydantic_ai.mcp import MCPToolset
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.toolsets import CombinedToolset, DynamicToolset
from support.pydantic_ai_agents import Shop, no_answer, pending

from agentbook import ConfigError, Durable, ResumeHalt, ToolError, journaled, journaled_tools

pytestmark = [pytest.mark.anyio, pytest.mark.filterwarnings("ignore:.*model request was recorded")]

ONCE = {"once": "refund:{order}:{day:%Y}:{currency}"}
LOOSE = {"order": "042", "day": "2026-05-01"}
KEYED = {"metadata": {"agentbook": {"once": "pay:{cents}"}}}


class Bank:
    def __init__(self):
        self.refunds = 0

    async def refund(self, order: int, day: date, currency: str = "EUR") -> str:
        self.refunds += 1
        return f"receipt {self.refunds}"

    async def assert_key_is_used(self, book):
        assert self.refunds == 1
        async with book.run("again") as run:
            receipt = await run.step("refund", self.refund, 42, date(2026, 5, 1), "EUR", once="refund:42:2026:EUR")
        assert receipt == "receipt 1"


def calling(arguments, **options):
    """Return an agent that calls its only tool, and answers with the result."""

    def reply(messages, info):
        if len(messages) == 1:
            return ModelResponse([ToolCallPart(info.function_tools[0].name, arguments)])
        return ModelResponse([TextPart(str(messages[-1].parts[0].content))])

    return pydantic_ai.Agent(FunctionModel(reply), name="clerk", **options)


@pytest.mark.rule("one-effect-per-key")
@pytest.mark.parametrize("wrappers", [1, 2])
async def test_a_plain_functions_key_follows_its_annotations(book, wrappers):
    bank = Bank()
    tools = [bank.refund]
    for _ in range(wrappers):
        tools = journaled_tools(tools, once={"refund": ONCE["once"]})
    async with journaled("r"):
        await tools[0](**LOOSE)
    await bank.assert_key_is_used(book)


@pytest.mark.rule("one-effect-per-key")
async def test_a_wrapped_tool_is_refused_outside_of_its_block_and_inside_itself(book):
    paid = []

    async def pay(order: int) -> None:
        paid.append(order)
        if order == 1:
            await wrapped(2)

    (wrapped,) = journaled_tools([pay], once={"pay": "pay:{order}"})
    with suppress(ConfigError):
        await wrapped(3)
    with suppress(ConfigError):
        async with book.run("cell") as run:
            await run.step("pay", wrapped, 4)
    with pytest.raises(ToolError, match="its effect key cannot be checked here"):
        async with journaled("r"):
            await wrapped(1)
    assert paid == [1]


@pytest.mark.parametrize("kind", ["dynamic", "function", "prefixed", "unnamed"])
@pytest.mark.parametrize("declared_by", ["tool", "toolset", "capability"])
async def test_a_key_holds_in_every_kind_of_toolset(book, kind, declared_by):
    bank = Bank()
    metadata = {"agentbook": ONCE} if declared_by == "tool" else None
    functions = FunctionToolset([pydantic_ai.Tool(bank.refund, metadata=metadata)])
    toolset = {
        "function": functions,
        "prefixed": CombinedToolset([functions.prefixed("bank")]),
        "dynamic": DynamicToolset(lambda _: functions, id="bank"),
        "unnamed": DynamicToolset(lambda _: functions),
    }[kind]
    if declared_by == "toolset":
        toolset = toolset.with_metadata(agentbook=ONCE)
    capabilities = [SetToolMetadata(agentbook=ONCE)] if declared_by == "capability" else []
    agent = calling(LOOSE, toolsets=[toolset], capabilities=capabilities)
    await agent.run("go", capabilities=[Durable("r", replay="safe")])
    await bank.assert_key_is_used(book)


async def test_a_key_function_holds_in_a_dynamic_toolset(book):
    bank = Bank()
    metadata = {"agentbook": {"once": lambda order, day: f"refund:{order}:{day.year}:EUR"}}
    functions = FunctionToolset([pydantic_ai.Tool(bank.refund, metadata=metadata)])
    agent = calling(LOOSE, toolsets=[DynamicToolset(lambda _: functions, id="bank")])
    await agent.run("go", capabilities=[Durable("r")])
    await bank.assert_key_is_used(book)


async def test_a_key_holds_for_a_tool_of_an_mcp_server(book):
    bank = Bank()
    server = FastMCP("bank")
    server.tool()(bank.refund)
    keys = SetToolMetadata(tools=["refund"], agentbook=ONCE)
    await calling(LOOSE, toolsets=[MCPToolset(server)], capabilities=[keys]).run("go", capabilities=[Durable("r")])
    await bank.assert_key_is_used(book)


class Order(BaseModel):
    id: int = 0


async def test_a_key_names_the_parameter_of_a_tool_that_takes_one_model(book):
    paid = []

    def pay(order: Order) -> None:
        paid.append(order.id)

    async def run(run_id, once):
        keyed = pydantic_ai.Tool(pay, metadata={"agentbook": {"once": once}})
        await calling({"id": 7}, tools=[keyed]).run("go", capabilities=[Durable(run_id)])

    with pytest.raises(ConfigError, match="arguments: order"):
        await run("a", "pay:{id}")
    await run("b", "pay:{order.id}")
    await run("c", "pay:{order.id}")
    assert paid == [7]


async def test_a_key_follows_the_validated_arguments_of_an_edited_approval(book):
    paid = []

    def pay(code: Annotated[str, AfterValidator(lambda code: code.upper())]) -> None:
        paid.append(code)

    keyed = pydantic_ai.Tool(pay, metadata={"agentbook": {"once": "pay:{code}"}}, requires_approval=True)
    running = asyncio.create_task(calling({"code": "a"}, tools=[keyed]).run("go", capabilities=[Durable("r")]))
    await pending(book)
    book.get("r").approve(book.pending()[0].subject, arguments={"code": "b"})
    await running
    async with book.run("again") as run:
        await run.step("pay", pay, "B", once="pay:B")
    assert paid == ["B"]


@pytest.mark.rule("one-effect-per-key")
@pytest.mark.filterwarnings("ignore:.*outside of any run")
@pytest.mark.parametrize("where", ["in a step", "in a tool", "outside", "not durable", "external"])
async def test_a_key_is_refused_where_its_call_is_not_journaled(book, where):
    shop = Shop("pay", tool={**KEYED, "durable": False} if where == "not durable" else KEYED)
    outer = Shop("pay")
    outer.paying = lambda: shop.run(durable=Durable())

    async def in_step():
        async with book.run("cell") as run:
            await run.step("agent", outer.paying)

    programs = {
        "in a step": in_step,
        "in a tool": outer.run,
        "outside": outer.paying,
        "not durable": shop.run,
        "external": lambda: shop.run(toolsets=[ExternalToolset([ToolDefinition(name="wire", **KEYED)])]),
    }
    with pytest.raises(ConfigError, match="effect key cannot be checked"):
        await programs[where]()
    assert shop.paid == []


async def test_a_hook_that_dispatches_a_keyed_call_again_gets_its_result(book):
    class Twice(AbstractCapability):
        async def wrap_tool_execute(self, ctx, *, args, handler, **_):
            await handler(args)
            return await handler(args)

    shop = Shop("pay", tool=KEYED, capabilities=[Twice()])
    assert (await shop.run(), shop.paid) == ("go, paid", [5])


async def test_a_key_survives_renaming_the_agent_and_its_tool_in_a_cell(book):
    old = Shop("pay", tool=KEYED)
    new = Shop("charge", tool={**KEYED, "name": "charge"}, name="billing")
    for shop in (old, new):
        async with book.run("r") as run:
            assert await run.agent(shop.agent.name, shop.agent, "go") == "go, paid"
    assert (old.paid, new.paid) == ([5], [])


async def test_a_fallback_with_the_same_key_halts_after_an_unknown_outcome_in_another_run(book):
    shop = Shop("pay", tool=KEYED)
    shop.paying = no_answer
    async with book.run("cell") as run:
        await shop.run()
        with pytest.raises(ResumeHalt):
            await run.step("invoice", shop.pay, 5, once="pay:5")
    assert shop.paid == [5]
