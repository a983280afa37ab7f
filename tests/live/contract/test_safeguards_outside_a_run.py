"""Where no run can apply an approval or an effect key, the tool refuses its call."""

import subprocess
import sys

import pydantic_ai
import pytest
from pydantic_ai.capabilities import SetToolMetadata
from support.deadlines import DEADLINE

from agentbook import ConfigError, Durable, ToolCall, handler, journaled_tools, tool

pytestmark = [pytest.mark.anyio, pytest.mark.rule("an-option-applies-or-is-refused")]


@pytest.fixture
def paid():
    return []


@pytest.fixture
def pay(paid):
    def pay(cents: int) -> str:
        paid.append(cents)
        return "paid"

    return pay


@pytest.mark.parametrize("approve", [True, lambda cents: cents >= 0], ids=["flag", "predicate"])
async def test_a_tool_that_needs_an_approval_refuses_a_call_outside_a_run(pay, paid, approve):
    guarded = tool(replay="unsafe", approve=approve)(pay)
    refused = pytest.raises(ConfigError, match=r"cannot ask for its approval.*pay\.function")
    with refused:
        guarded(5)
    with refused:
        await guarded.run({"cents": 5}, ToolCall("pay", {"cents": 5}))
    with refused:
        await pydantic_ai.Agent("test", tools=[guarded]).run("Pay.")
    assert paid == []
    assert guarded.function(5) == guarded.with_options(approve=False)(5) == "paid"


@pytest.mark.parametrize("safe", [[], ["pay"]])
async def test_a_wrapped_tool_that_needs_an_approval_refuses_a_call_outside_a_block(book, pay, paid, safe):
    [wrapped] = journaled_tools([pay], approve=["pay"], safe=safe)
    [declared] = journaled_tools([tool(replay="unsafe", approve=True)(pay)])
    refused = pytest.raises(ConfigError, match="cannot ask for its approval here")
    for function in (wrapped, declared):
        with refused:
            function(5)
    async with book.run("cell") as run:
        with refused:
            await run.step("pay", wrapped, 5)
    assert paid == []


def test_a_handler_runs_a_guarded_tool_only_in_a_call_that_has_asked(book, pay, paid):
    guarded = tool(replay="unsafe", approve=True)(pay)

    @handler("loop")
    async def loop(ctx):
        journal = await ctx.journal()
        call = ToolCall("pay", {"cents": 5})
        outcome = await journal.tool(call, "unsafe", lambda call: guarded.run(call.input, call), approve=ctx.input)
        await ctx.complete(outcome.output or outcome.error.type)

    assert book.start(loop, False).wait() == "ConfigError"
    run = book.start(loop, True)
    run.approve(run.pending(DEADLINE)[0].subject)
    assert (run.wait(), paid) == ("paid", [5])


@pytest.mark.parametrize("options", [{"once": "pay:{cents}"}, {"approve": True}, {"state": True}, {"state_only": True}])
@pytest.mark.parametrize("declared_by", ["tool", "capability"])
async def test_a_plain_pydantic_ai_run_refuses_a_safeguard_in_the_metadata(pay, paid, options, declared_by):
    if declared_by == "tool":
        agent = pydantic_ai.Agent("test", tools=[pydantic_ai.Tool(pay, metadata={"agentbook": options})])
    else:
        agent = pydantic_ai.Agent("test", tools=[pay], capabilities=[SetToolMetadata(agentbook=options)])
    with pytest.raises(ConfigError, match="Tool pay"):
        await agent.run("Pay.")
    assert paid == []


@pytest.mark.parametrize("options", [{"read_only": True, "cache": True}, {"replay": "unsafe", "once": None}])
async def test_a_plain_pydantic_ai_run_accepts_metadata_that_only_describes_a_tool(pay, paid, options):
    await pydantic_ai.Agent("test", tools=[pydantic_ai.Tool(pay, metadata={"agentbook": options})]).run("Pay.")
    assert paid == [0]


async def test_a_plain_agent_in_the_tool_of_a_durable_agent_refuses_its_key(book, pay, paid):
    inner = pydantic_ai.Agent("test", tools=[pydantic_ai.Tool(pay, metadata={"agentbook": {"once": "pay:{cents}"}})])

    async def delegate() -> str:
        return (await inner.run("Pay.")).output

    with pytest.raises(ConfigError, match="effect key cannot be checked"):
        await pydantic_ai.Agent("test", tools=[delegate]).run("Pay.", capabilities=[Durable("order-42")])
    assert paid == []


PLAIN_PROGRAM = """
agent = pydantic_ai.Agent("test")
@agent.tool_plain(metadata={"agentbook": {"once": "pay:{cents}"}})
def pay(cents: int): print("paid")
try:
    agent.run_sync("Pay.")
except agentbook.ConfigError:
    print("refused")
"""


@pytest.mark.parametrize("imports", ["import agentbook, pydantic_ai", "import pydantic_ai, agentbook"])
def test_importing_agentbook_is_enough_for_the_refusal_in_either_order(imports):
    printed = subprocess.check_output([sys.executable, "-c", imports + PLAIN_PROGRAM], text=True)
    assert printed.split() == ["refused"]
