"""Notebooks with LangChain and the Agents SDK pass nbval without a key. Run with `make soak NAME=libraries`."""

from support.recorded_notebooks import FIRST_CELL, TOOLS, assert_passes_without_a_key


def test_a_langchain_notebook_passes_without_a_key(tmp_path):
    agent = """
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI

graph = create_agent(ChatOpenAI(model="gpt-6.1-terra"), journaled_tools([lookup, refund], read_only=["lookup"]))


def support(question):
    return graph.invoke({"messages": question})["messages"][-1].text


clerk = FunctionAgent(support)
"""
    block = """
with journaled("order-42"):
    for piece, _ in graph.stream({"messages": "Refund order 42."}, stream_mode="messages"):
        print(piece.text, end="")
"""
    rerun = 'with journaled("order-43"):\n    answer = support("Refund order 42, please.")\nanswer'
    turn = "%%turn clerk --wait\nRefund order 42 at once."
    assert_passes_without_a_key(tmp_path, [FIRST_CELL, TOOLS, agent, turn, block, rerun, rerun])


def test_an_agents_sdk_notebook_passes_without_a_key(tmp_path):
    agent = """
import os

import agents

if os.environ["OPENAI_API_KEY"] != "no-key":  # CI must switch tracing off by itself
    agents.set_tracing_disabled(True)
tools = journaled_tools([agents.function_tool(lookup), agents.function_tool(refund)], read_only=["lookup"])
clerk = agents.Agent("clerk", model="gpt-6.1-terra", tools=tools)
print(type(agents.trace("probe")).__name__)
"""
    block = """
async with journaled("order-42"):
    result = await agents.Runner.run(clerk, "Refund order 42.")
result.final_output
"""
    assert_passes_without_a_key(tmp_path, [FIRST_CELL, TOOLS, agent, block])
