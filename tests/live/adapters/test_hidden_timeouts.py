"""Errors that Pydantic AI turns into a request to try again, although the call may have taken effect."""

from contextlib import suppress

import pytest
from fastmcp import FastMCP
from fastmcp.exceptions import ToolError
from pydantic_ai import FunctionToolset, ModelRetry, UnexpectedModelBehavior, WrapperToolset
from pydantic_ai.exceptions import ToolFailed
from pydantic_ai.mcp import MCPToolset
from pydantic_ai.toolsets import DynamicToolset
from support.pydantic_ai_agents import Shop

from agentbook import Durable

pytestmark = [pytest.mark.anyio]


def retry():
    raise ModelRetry("Try again.")


def fail():
    raise ToolFailed("No receipt.")


def as_tool(charge):
    return Shop("charge", "charge", tools=[charge])


def as_output_function(charge):
    return Shop("final_result", "final_result", output_type=charge)


def in_dynamic_toolset(charge):
    return Shop("charge", "charge", toolsets=[lambda _: FunctionToolset([charge])])


def in_named_dynamic_toolset(charge):
    return Shop("charge", "charge", toolsets=[DynamicToolset(lambda _: FunctionToolset([charge]), id="bank")])


def in_own_toolset(charge):
    class Bank(FunctionToolset):
        async def call_tool(self, name, tool_args, ctx, tool):
            return charge(**tool_args)

    return Shop("charge", "charge", toolsets=[Bank([charge], id="bank")])


def in_wrapper(charge):
    class Bank(WrapperToolset):
        async def call_tool(self, name, tool_args, ctx, tool):
            return await super().call_tool(name, tool_args, ctx, tool)

    return Shop("charge", "charge", toolsets=[Bank(FunctionToolset([charge], id="bank"))])


async def run_refusing(shop):
    with suppress(UnexpectedModelBehavior):  # a refused output function uses up the retries
        await shop.run(durable=Durable("order", on_unknown="refuse"))


@pytest.mark.rule("at-most-once")
@pytest.mark.parametrize(
    "host", [as_tool, as_output_function, in_dynamic_toolset, in_named_dynamic_toolset, in_own_toolset, in_wrapper]
)
@pytest.mark.parametrize(
    ("first", "report", "calls"), [(TimeoutError, retry, 1), (TimeoutError, fail, 1), (KeyError, retry, 2)]
)
async def test_a_call_is_tried_again_only_if_its_error_hides_no_timeout(book, host, first, report, calls):
    started = []

    def charge(cents: int) -> str:
        started.append(cents)
        try:
            if len(started) == 1:
                raise first
        except first:
            report()
        return "paid"

    await run_refusing(host(charge))
    assert len(started) == calls


@pytest.mark.rule("recorded-work-is-not-repeated")
async def test_an_output_function_is_not_repeated_because_a_validator_rejects_its_result(book):
    paid = []

    def charge(cents: int) -> str:
        paid.append(cents)
        return "paid"

    shop = as_output_function(charge)
    shop.agent.output_validator(lambda output: retry() if len(paid) == 1 else output)
    await run_refusing(shop)
    assert paid == [5]


@pytest.mark.rule("at-most-once")
@pytest.mark.parametrize("behavior", ["retry", "failed", "error"])
@pytest.mark.parametrize(
    "error", [TimeoutError("the bank timed out"), TimeoutError(), KeyError("id"), ToolError("no such card")]
)
async def test_an_mcp_error_that_names_a_timeout_or_a_crash_leaves_the_outcome_unknown(book, behavior, error):
    bank, started = FastMCP("bank"), []

    @bank.tool
    def charge(cents: int) -> str:
        started.append(cents)
        if len(started) == 1:
            raise error
        return "charged"

    shop = Shop("charge", "charge", toolsets=[MCPToolset(bank, tool_error_behavior=behavior)])
    for _ in range(2):
        with suppress(ToolError):
            await run_refusing(shop)
    assert len(started) == (2 if isinstance(error, ToolError) else 1)
