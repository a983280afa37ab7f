"""A notebook is recorded once, and then passes nbval in an empty folder, without a key or a provider."""

import nbformat
from support.recorded_notebooks import FIRST_CELL, TOOLS, assert_passes_without_a_key, run_in_ci

LOOP = """
import json

import openai

tools = {tool.__name__: tool for tool in journaled_tools([lookup, refund], read_only=["lookup"])}
offered = [{"type": "function", "function": {"name": name, "parameters": {"type": "object"}}} for name in tools]


def support(question):
    messages = [{"role": "user", "content": question}]
    with openai.OpenAI() as client:
        while True:
            reply = client.chat.completions.create(model="gpt-5", messages=messages, tools=offered).choices[0].message
            if not reply.tool_calls:
                return reply.content
            messages.append(reply)
            for call in reply.tool_calls:
                result = tools[call.function.name](**json.loads(call.function.arguments))
                messages.append({"role": "tool", "tool_call_id": call.id, "content": json.dumps(result)})


clerk = FunctionAgent(support)
"""

BLOCK = 'with journaled("order-42"):\n    answer = support("Refund order 42.")\nprint(answer)'


def test_a_notebook_with_the_openai_client_passes_until_its_output_changes(tmp_path):
    turn = "%%turn clerk --wait\nRefund order 42, please."
    crash = ["%crash after_result", "%%turn clerk --wait\nRefund order 42 at once.", "%resume --wait"]
    assert_passes_without_a_key(tmp_path, [FIRST_CELL, TOOLS, LOOP, turn, *crash, BLOCK, BLOCK])

    notebook = nbformat.read(tmp_path / "laptop/billing.ipynb", as_version=4)
    del notebook.cells[3:-1]
    notebook.cells[-1].source = BLOCK.replace("(answer)", "(answer.upper())")
    nbformat.write(notebook, tmp_path / "laptop/billing.ipynb")
    done = run_in_ci(tmp_path / "laptop", tmp_path / "edited")
    assert "1 failed, 3 passed" in done.stdout
    assert "ORDER 42 IS REFUNDED." in done.stdout


def test_a_notebook_with_pydantic_ai_passes(tmp_path):
    agent = """
import pydantic_ai

clerk = pydantic_ai.Agent("openai:gpt-6.1-terra", name="clerk", tools=[lookup, refund])
"""
    streamed = """
async with clerk.run_stream("Refund order 42.", capabilities=[Durable("order-42")]) as result:
    print(await result.get_output())
"""
    assert_passes_without_a_key(tmp_path, [FIRST_CELL, TOOLS, agent, "%%turn clerk --wait\nRefund 42.", streamed])
