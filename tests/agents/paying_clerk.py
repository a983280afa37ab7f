"""What the cells of `support.edited_notebooks` import: a model, the count of calls, and traps inside them.

This module keeps all of its state in files, which outlive a kernel and are no part of an agent's provenance.
"""

import json
import os
import signal
import time
import traceback
from pathlib import Path

from agentbook import ToolCall
from agentbook.base import failpoints

CALLS = "calls.jsonl"
"""A line for each request, read and effect."""

TRAP = "trap.json"
"""What happens at the nth arrival at a place: the process is killed, or the call is held while `SPRUNG` exists."""

SPRUNG = "sprung.json"


def happen(kind: str, *details: object) -> None:
    with Path(CALLS).open("a") as file:
        file.write(json.dumps([kind, *details]) + "\n")
    arrive(kind)


def arrive(place: str) -> None:
    try:
        trap = json.loads(Path(TRAP).read_text())
        if trap["place"] != place:
            return
        with Path("arrivals").open("a") as arrivals:
            arrivals.write(".")
            if arrivals.tell() < trap["nth"]:
                return
        Path(TRAP).rename(SPRUNG)
    except FileNotFoundError:
        return
    if trap["kills"]:
        os.kill(os.getpid(), signal.SIGKILL)
    while Path(SPRUNG).exists():
        time.sleep(0.01)


def trap_failpoints() -> None:
    def hook(reached: failpoints.Reached) -> None:
        if reached.name == "after_save" and any(frame.name == "replace_try" for frame in traceback.extract_stack()):
            arrive("between tries")
        arrive(reached.name)

    failpoints.set_hook(hook)


async def think(request):
    """Follow the plan in the instructions for a message such as ``A tea``, and answer with all that was seen."""
    style, _, plan = request.system.partition(": ")
    messages = request.messages
    start = max(index for index, item in enumerate(messages) if item.role == "user" and item.source != "steer")
    order, item = messages[start].content.split()
    happen("request", order)
    if any(message.role == "user" for message in messages[start + 1 :]):
        return "As you say."
    results = [message.output or "failed" for message in messages[start:] if message.role == "tool"]
    steps = plan.split()
    if len(results) == len(steps):
        before = f" after {messages[start - 1].text.partition(' after ')[0]}" if start else ""
        return f"{style} {order} ({', '.join(map(str, results))}){before}"
    step = steps[len(results)]
    if step == "price":
        return ToolCall("price", {"item": item})
    if step == "helper":
        return ToolCall("helper", {"input": f"{order} {item}"})
    amount = next((result for result in results if isinstance(result, int)), 1)
    return ToolCall("pay", {"bill": f"{order}-{step}", "amount": amount})
