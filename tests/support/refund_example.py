"""The cells that the soak runs in each front end, and the bank in which their agent pays."""

from __future__ import annotations

from pathlib import Path

from support.documented_code import edited

SETUP = '''%load_ext agentbook
from agentbook import Agent, ToolCall, tool

@tool(read_only=True)  # changes nothing, so it may run again
def find_order(order: int) -> str:
    """Look up an order."""
    return "headphones, $60"

@tool(replay="unsafe")  # has an effect, so a crash must not repeat it
def refund(order: int, dollars: int) -> str:
    """Pay money back."""
    with open("bank.txt", "a") as bank:
        print(f"order {order}: ${dollars}", file=bank)
    return f"paid ${dollars}"

async def scripted(request):  # stands in for a model: returns a tool call, or the answer
    if request.replies == 0:
        return ToolCall("find_order", {"order": 42})
    if request.replies == 1:
        dollars = 30 if "half" in str(request.messages) else 60
        return ToolCall("refund", {"order": 42, "dollars": dollars})
    return "Please check your account."

billing = Agent("billing", model=scripted, tools=[find_order, refund], instructions="You handle refunds.")'''
TURN = "%%turn billing --wait\nPlease refund order 42."
STEER = '%crash run billing "Please refund order 42." --pause after_result:find_order --steer "only half"'
CRASH = '%crash run billing "Please refund order 42." --pause inside_tool:refund'
GRAPH = "%graph --format mermaid"  # the format that depends on the front end
ANSWER = "Please check your account."
FULL_REFUND = "order 42: $60"
HALF_REFUND = "order 42: $30"

_LOOKUP = '    return "headphones, $60"'
_WAIT = '    import os, time\n    while os.path.exists("hold"):\n        time.sleep(0.05)\n'
HELD_SETUP = edited(SETUP, _LOOKUP, _WAIT + _LOOKUP)
"""The first cell, with a lookup that waits while the file `hold` exists. That leaves time to steer."""


def payments(folder: Path) -> list[str]:
    """Return the lines of `bank.txt`, which counts the refunds without the journal."""
    bank = folder / "bank.txt"
    return bank.read_text(encoding="utf-8").splitlines() if bank.exists() else []
