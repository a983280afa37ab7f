"""The tools and agents that the examples in docstrings use. Child processes import them, too."""

import json

from agentbook import Agent, ModelReply, ScriptedModel, tool

USAGE = {"input_tokens": 100, "output_tokens": 12}


def lookup(order: int) -> str:
    """Look up an order."""
    return "delivered"


def refund(order: int) -> str:
    """Refund an order."""
    return "refunded"


def decide(request):
    if "generous" not in request.system:
        return "No refund."
    return ModelReply(tool_calls=[{"id": "refund", "name": "refund", "input": {"order": 42}}], usage=USAGE)


def billing(instructions="Be brief. When in doubt, be generous."):
    first = ModelReply(tool_calls=[{"id": "lookup", "name": "lookup", "input": {"order": 42}}], usage=USAGE)
    last = ModelReply(text="Order 42 is refunded.", usage=USAGE)
    tools = [tool(read_only=True)(lookup), tool(replay="unsafe", on_unknown="halt")(refund)]
    return Agent("billing", model=ScriptedModel([first, decide, last]), instructions=instructions, tools=tools)


def run_agent(question, tools):
    """Answer a question as the agent loop of another library would."""
    from openai import OpenAI

    functions = {function.__name__: function for function in tools}
    messages = [{"role": "user", "content": question}]
    with OpenAI() as client:
        while True:
            reply = client.chat.completions.create(model="gpt-5", messages=messages).choices[0].message
            if not reply.tool_calls:
                return reply.content
            messages.append(reply.model_dump(exclude_none=True))
            for call in reply.tool_calls:
                output = functions[call.function.name](**json.loads(call.function.arguments))
                messages.append({"role": "tool", "tool_call_id": call.id, "content": output})
