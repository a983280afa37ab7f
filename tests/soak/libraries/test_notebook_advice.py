"""What a user of LangChain or the Agents SDK meets first in a notebook. Run with `make soak NAME=libraries`."""

import json
import re
import uuid
from contextlib import ExitStack, closing

import pytest
from support.kernels import Kernel
from support.providers.script import Answer, Call
from support.providers.server import ModelServer
from support.steered_loops import outline

from agentbook.base.settings import Settings
from agentbook.jetstream.server import embedded

ORDER = "Refund order 42."
FOLLOW_UP = "When will the money arrive?"

SHOP = '''
def refund(order: int) -> str:
    """Refund an order."""
    with open("ledger", "a") as ledger:
        print("refund", file=ledger)
    return "money-sent"
'''

CREATE_AGENT = """
from langchain.agents import create_agent
agent = create_agent("openai:gpt-4o", [refund], system_prompt="Be kind.")
"""

CHECKPOINTER = """
from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver
agent = create_agent("anthropic:claude-sonnet-5-6", [refund], system_prompt="Be kind.", checkpointer=InMemorySaver())
"""

SUBGRAPH = """
from langchain.agents import create_agent
from langgraph.graph import START, MessagesState, StateGraph
billing = create_agent("openai:gpt-4o", [refund], system_prompt="Be kind.")
agent = StateGraph(MessagesState).add_node("billing", billing).add_edge(START, "billing").compile()
"""

# langchain-mcp-adapters cannot be installed beside the locked `mcp`. Like its tools, this one is async, has only a
# JSON Schema, receives the graph's runtime, and returns blocks with random ids.
MCP_TOOL = """
from typing import Annotated
from langchain.agents import create_agent
from langchain_core.messages.content import create_text_block
from langchain_core.tools import InjectedToolArg, StructuredTool

async def call(runtime: Annotated[object, InjectedToolArg] = None, **arguments):
    return [create_text_block(refund(**arguments))], None

schema = {"type": "object", "properties": {"order": {"type": "integer"}}}
remote = StructuredTool(name="refund", args_schema=schema, coroutine=call, response_format="content_and_artifact")
agent = create_agent("openai:gpt-4o", [remote], system_prompt="Be kind.")
"""

DEEPAGENTS = """
from deepagents import create_deep_agent
agent = create_deep_agent("anthropic:claude-sonnet-5-6", [refund], system_prompt="Be kind.")
"""

SDK = """
from agents import Agent, function_tool
agent = Agent("support", instructions="Be kind.", tools=[function_tool(refund)])
"""

SDK_HAND_OFF = """
from agents import Agent, WebSearchTool, function_tool
tools = [WebSearchTool(), function_tool(refund), Agent("poet").as_tool("rhyme", "Write a verse.")]
agent = Agent("support", instructions="Be kind.", handoffs=[Agent("billing", tools=tools)])
agent.handoffs[0].handoffs.append(agent)
"""

AGENTS = {
    "create_agent": CREATE_AGENT,
    "checkpointer": CHECKPOINTER,
    "subgraph": SUBGRAPH,
    "MCP tool": MCP_TOOL,
    "deepagents": DEEPAGENTS,
    "deepagents with a sub-agent": DEEPAGENTS.replace("Be kind.", "Be kind. Delegate."),
    "Agents SDK": SDK,
    "Agents SDK with a hand-off": SDK_HAND_OFF,
}

GLOBAL_THREAD = """
def ask(question):
    return agent.invoke({"messages": question}, {"configurable": {"thread_id": "1"}})["messages"][-1].text
support = FunctionAgent(ask)
"""

CRASH = """
from agentbook import crashlab
with crashlab.holder(durable_agent, start={run!r}, input={message!r}, fault="after_result:refund") as child:
    assert child.process.wait() == -9, child.fatal_error
"""


def respond(_path, body):
    said = outline(body)
    if "money-sent" in said:
        return Answer("On Monday." if said[-1] == FOLLOW_UP else "money-sent")
    call_id = f"call_{uuid.uuid4().hex[:12]}"
    if "Delegate." in json.dumps(body.get("system")):
        return Answer(calls=(Call("task", {"description": ORDER, "subagent_type": "general-purpose"}, call_id),))
    if "transfer_to_billing" in json.dumps(body["tools"]):
        return Answer(calls=(Call("transfer_to_billing", {}, call_id),))
    return Answer(calls=(Call("refund", {"order": 42}, call_id),))


class Shop:
    """A kernel that the tests share, and its model."""

    def __init__(self, kernel, server):
        self.kernel = kernel
        self.server = server
        self.name = ""

    def reset(self):
        self.name = f"shop-{uuid.uuid4().hex[:8]}"
        (self.kernel.folder / "ledger").write_text("")
        self.kernel.heard.clear()
        self.run("%reset -f")
        self.run(SHOP)

    def run(self, code, **metadata):
        cell = self.kernel.execute(code, **metadata)
        assert not cell.errors, cell.errors[0]
        assert "UsageError" not in cell.text
        return cell

    def code_to_paste(self, refused="%%turn agent\nHello."):
        """Return the indented lines of a cell's error, as they are shown."""
        cell = self.kernel.execute(refused)
        shown = cell.text + "".join(cell.errors)
        return re.search(r"(?s)in its place:\n\n(.*\n +durable_[^\n]*)", shown)[1]

    def turn(self, variable):
        return self.run(f"%%turn {variable} --wait --run {self.name}\n{ORDER}", cellId=f"{self.name}-1")

    def follow_up(self):
        return self.run(f"%followup --wait --run {self.name} {FOLLOW_UP}", cellId=f"{self.name}-2")

    @property
    def effects(self):
        return (self.kernel.folder / "ledger").read_text().split()


@pytest.fixture(scope="module")
def shared_shop(tmp_path_factory):
    folder = tmp_path_factory.mktemp("notebook")
    with ExitStack() as stack:
        server = stack.enter_context(closing(ModelServer(respond)))
        kernel = Kernel(folder, OPENAI_AGENTS_DISABLE_TRACING="1", **server.real_hosts)
        stack.callback(embedded.down, Settings(dir=folder / "store"), force=True)
        stack.callback(kernel.stop)
        shop = Shop(kernel.start(), server)
        shop.run("%load_ext agentbook")
        yield shop


@pytest.fixture
def shop(shared_shop):
    shared_shop.reset()
    return shared_shop


@pytest.mark.parametrize("definition", AGENTS.values(), ids=AGENTS)
def test_the_wrapper_in_the_error_works_as_pasted(shop, definition):
    shop.run(definition)
    shop.run(shop.code_to_paste())
    assert [shop.turn("durable_agent").answer, shop.follow_up().answer] == ["money-sent", "On Monday."]
    said = outline(shop.server.asked[-1].body)
    assert [said.count(text) for text in (ORDER, FOLLOW_UP)] == [1, 1]

    sent = len(shop.server.asked)
    assert [shop.turn("agent").answer, shop.follow_up().answer] == ["money-sent", "On Monday."]
    assert (len(shop.server.asked), shop.effects) == (sent, ["refund"])

    shop.run(definition.replace("Be kind.", "Be brief."))  # the pasted cell does not run again
    assert [shop.turn("agent").answer, shop.follow_up().answer] == ["money-sent", "On Monday."]
    assert len(shop.server.asked) > sent
    assert shop.effects == ["refund"]


def test_a_start_shows_the_wrapper_that_a_magic_shows(shop):
    shop.run(CREATE_AGENT)
    start = "import agentbook\nagentbook.current().start(agent, 'Hello.')"
    shown = [shop.code_to_paste(refused).split() for refused in (start, "%graph agent", "%%turn agent\nHello.")]
    assert shown[0] == shown[1] == shown[2]


@pytest.mark.parametrize("definition", [CREATE_AGENT, SDK], ids=["graph", "Agents SDK"])
def test_the_wrapper_keeps_the_options_of_tools_that_are_wrapped(shop, definition):
    shop.run("from agentbook import journaled_tools")
    shop.run(re.sub(r"\[.*\]", r"journaled_tools(\g<0>, approve=['refund'])", definition))
    assert "journaled_tools(" not in shop.code_to_paste()


def test_the_wrapper_of_a_graph_without_messages_takes_its_state(shop):
    shop.run("from langgraph.func import entrypoint\n@entrypoint()\ndef agent(text): return text.upper()")
    shop.run(shop.code_to_paste())
    assert shop.turn("agent").answer == ORDER.upper()


@pytest.mark.parametrize("model", ["anthropic:claude-sonnet-5-6", "openai:gpt-4o"])
def test_a_check_names_the_checkpointer_that_has_kept_the_conversation(shop, model):
    shop.run("from agentbook import FunctionAgent, journaled_tools\n[refund] = journaled_tools([refund])")
    shop.run(CHECKPOINTER.replace("anthropic:claude-sonnet-5-6", model) + GLOBAL_THREAD)
    shop.turn("support")
    for _ in range(2):
        card = shop.turn("support").card
        assert ("A checkpointer" in card, "clock" in card) == (True, False)


@pytest.mark.parametrize("definition", [CREATE_AGENT, SUBGRAPH], ids=["create_agent", "subgraph"])
def test_crash_copies_a_global_graph_that_has_answered(shop, definition):
    shop.run(definition)
    shop.run(shop.code_to_paste())
    shop.turn("agent")
    shop.run(CRASH.format(run=f"{shop.name}-crashed", message=ORDER))
    assert shop.effects == ["refund", "refund"]
