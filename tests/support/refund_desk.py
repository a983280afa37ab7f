"""An agent loop for kernels and scripts. It refunds the orders in its question, each after an approval."""

import json
import re
from concurrent.futures import ThreadPoolExecutor

import httpx2

from agentbook import journaled_tools
from support.providers.script import Answer, Call
from support.providers.server import ModelServer

refunded = []


def refund(order: int) -> str:
    refunded.append(order)
    return f"Order {order} is refunded."


[refund] = journaled_tools([refund], approve=["refund"])


def respond(_, body):
    question = body["messages"][0]["content"]
    results = [message["content"] for message in body["messages"] if message["role"] == "tool"]
    orders = re.findall(r"\d+", question)
    if results or not orders:
        return Answer(" ".join(results) or question.upper())
    return Answer(calls=[Call("refund", {"order": int(order)}, id=f"call-{order}") for order in orders])


provider = ModelServer(respond)


def ask(question, *, pool=False):
    """Answer a question. With `pool`, call the tools in threads and join those, as LangChain does."""
    messages = [{"role": "user", "content": question}]
    while True:
        body = {"model": "small", "messages": messages}
        response = httpx2.post(f"{provider.url}/v1/chat/completions", json=body, verify=False)
        reply = response.json()["choices"][0]["message"]
        if not reply.get("tool_calls"):
            return reply["content"]
        with ThreadPoolExecutor() as threads:
            apply = threads.map if pool else map
            messages += [reply, *apply(_execute, reply["tool_calls"])]


def _execute(call):
    result = refund(**json.loads(call["function"]["arguments"]))
    return {"role": "tool", "tool_call_id": call["id"], "content": result}
