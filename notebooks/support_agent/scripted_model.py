"""A few rules that stand in for a language model, so that the example needs no API key."""

import re

from agentbook import ModelRequest, ToolCall

WANTS_REFUND = re.compile(r"refund|broken|cracked|damaged|leaks", re.IGNORECASE)


async def scripted(request: ModelRequest) -> str | ToolCall:
    """Follow the agent's instructions, by matching keywords in the customer's latest message."""
    texts = [str(message.content) for message in request.messages if message.role == "user"]
    last = request.messages[-1]
    if last.role == "user":
        return look_up(texts)
    if last.error and last.name == "refund":
        return ToolCall("escalate", {"summary": f"The refund was not paid: {last.error.message}"})
    if last.error:
        return f"Sorry. {last.error.message}"
    if last.name == "find_order":
        return decide(last.output, texts[-1])
    if last.name == "refund":
        return f"We have refunded ${last.output['cents'] / 100:.2f}. Your receipt is number {last.output['receipt']}."
    return "I could not refund this order, so a colleague will contact you."


def look_up(texts: list[str]) -> str | ToolCall:
    numbers = re.findall(r"\d+", " ".join(texts))
    if not numbers:
        return "What is your order number?"
    return ToolCall("find_order", {"order": int(numbers[-1])})


def decide(order: dict, text: str) -> str | ToolCall:
    if order["status"] == "delivered" and WANTS_REFUND.search(text):
        return ToolCall("refund", {"order": order["id"], "cents": order["cents"]})
    return f"Your {order['item']} is {order['status']}."
