"""A shop's support agent. The notebook, the tests and the worker all load this file."""

import os

import payments
import shop
from scripted_model import scripted

from agentbook import Agent, Budget, RetryPolicy, ToolCall, happened, tool, unknown

APPROVAL_ABOVE_CENTS = 100_00

INSTRUCTIONS = """\
You answer the support tickets of a kitchenware shop, in one or two sentences.
Look up the order first. If the ticket names none, ask for its number.
Refund a delivered order in full if it is damaged, or if the customer asks for a refund.
If a refund fails or is denied, escalate the ticket. Never confirm a refund without a receipt.
"""


@tool(read_only=True)
def find_order(order: int) -> dict:
    """Look up an order's item, price in cents and delivery status."""
    return shop.order(order)


def ask_the_bank(arguments: dict, key: str):
    """Find out whether an interrupted refund was paid."""
    receipt = payments.find_receipt(key)
    if receipt is None:
        return unknown  # the request may still be on its way
    return happened({"receipt": receipt, "cents": arguments["cents"]})


@tool(
    once="refund:{order}",
    approve=lambda cents: cents > APPROVAL_ABOVE_CENTS,
    reconcile=ask_the_bank,
    on_unknown="halt",
)
def refund(order: int, cents: int, *, call: ToolCall) -> dict:
    """Refund a delivered order to the card that paid for it."""
    found = shop.order(order)
    if found["status"] != "delivered":
        raise ValueError(f"Order {order} has not been delivered.")
    if not 0 < cents <= found["cents"]:
        raise ValueError(f"The refund must be between 1 and {found['cents']} cents.")
    receipt = payments.create_refund(order, cents, reference=call.key)
    return {"receipt": receipt, "cents": cents}


@tool(replay="safe")  # the primary key makes a repetition harmless
def escalate(summary: str, *, call: ToolCall) -> str:
    """Pass the ticket to the support team."""
    shop.query("INSERT OR IGNORE INTO escalations VALUES (?, ?, ?)", call.key, call.run, summary)
    return "Escalated."


support = Agent(
    "support",
    model=os.environ.get("SUPPORT_MODEL") or scripted,
    instructions=INSTRUCTIONS,
    tools=[find_order, refund, escalate],
    budget=Budget(max_model_calls=50),
    # Waits out a few minutes of a provider's outage. After a longer one, the ticket halts until it is resumed.
    retry=RetryPolicy(max_attempts=6, delay=10, max_delay=120, jitter=0.2),
)
