"""The notebook of the impatient user, and what its cells write to files. The checks read only these and the page."""

from __future__ import annotations

import random
import re

EFFECTS = "effects.txt"
"""One line for each refund and each email."""

UNANSWERED = "unanswered.txt"
"""The messages that the model has seen without an answer, but with a later message."""

BUSY = "busy.txt"
"""The id of the cell that the kernel is executing, or nothing."""

_SETUP = f"""
%load_ext agentbook
import asyncio, os, re, secrets, time
from pathlib import Path
from agentbook import Agent, ToolCall, tool

os.environ["AGENTBOOK_DIR"] = os.path.abspath("store")  # each folder has its own book
WORLD = Path(os.environ["JUPYTER_CONFIG_DIR"]).with_name("notebooks")
get_ipython().events.register("pre_run_cell", lambda info: (WORLD / {BUSY!r}).write_text(info.cell_id or ""))
get_ipython().events.register("post_run_cell", lambda result: (WORLD / {BUSY!r}).write_text(""))

def append(name, line):
    with open(WORLD / name, "a") as file:
        print(line, file=file)

async def model(request):
    message, results = "", 0
    for entry in request.messages:
        if entry.role == "user":
            if message:
                append({UNANSWERED!r}, message)
            message, results = " ".join(entry.content.split()), 0
        elif entry.role == "tool":
            results += 1
        elif "I have handled" in str(entry):
            message = ""
    await asyncio.sleep(0.4)
    for name, number in re.findall(r"(refund|email) \\w+ (\\d)", message)[results:]:
        return ToolCall(name, dict(number=int(number), note=secrets.token_hex(4)))
    return f"I have handled this: {{message}} ({{request.system}})"
"""

_AGENT = f"""
@tool(replay="unsafe", approve=True)
def refund(number: int, note: str) -> str:
    append({EFFECTS!r}, f"refund {{number}}")
    time.sleep(0.3)
    return "Paid by card."

@tool(replay="unsafe")
def email(number: int, note: str) -> str:
    append({EFFECTS!r}, f"email {{number}}")
    time.sleep(0.3)
    return "Sent."

billing = Agent("billing", model=model, tools=[refund, email], instructions="Be brief.")
"""

RECEIPT = re.compile(r"Paid by|Sent\.")
"""What a card shows for an effect."""

AGENT_CELL = 1
FIRST_MESSAGE = 2

MESSAGE_WORDS = ("Please", "Now", "Kindly")
AGENT_WORDS = (("brief", "polite", "exact"), ("card", "cheque", "transfer"))
"""An edit replaces a word by another of its group. So it changes the instructions or a tool, but never the work."""


def new_cells(chance: random.Random) -> list[str]:
    """Return the cells of a notebook with two conversations. It names each effect once."""
    waits = [chance.choice([" --wait", " --wait", ""]) for _ in range(3)]
    name = chance.choice(["", "", " --run third"])
    request = chance.choice(["refund order", "email customer"])
    return [
        _SETUP,
        _AGENT,
        f"%%turn billing{waits[0]}\nPlease refund order 1.\nPlease email customer 1.",
        f"%followup{waits[1]} Please {request} 2.",
        f"%%turn billing{waits[2]}{name}\nPlease email customer 3.\nPlease refund order 3.",
    ]


def message_in(source: str) -> str:
    return " ".join(requests_in(source))


def requests_in(source: str) -> list[str]:
    """Return the sentences of a message cell, each of which asks for one effect."""
    return re.findall(r"\w+ (?:refund|email) \w+ \d\.", source)


def answer_to(source: str, agent_source: str) -> str:
    """Return the answer that a message cell has in a fresh book."""
    instructions = re.search(r'instructions="(.*)"', agent_source)[1]
    return f"I have handled this: {message_in(source)} ({instructions})"
