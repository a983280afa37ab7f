"""What the cells of `support.edited_notebooks` import: a model, data, the count of calls, and traps inside them.

This module keeps all of its state in files, which outlive a kernel and are no part of an agent's provenance.
"""

import json
import os
import signal
import sqlite3
import time
import traceback
from contextlib import closing
from pathlib import Path

from agentbook import ToolCall
from agentbook.base import failpoints

CALLS = "calls.jsonl"
"""A line for each request, read and effect."""

TRAP = "trap.json"
"""What happens at the nth arrival at a place: the process is killed, or the call is held while `SPRUNG` exists."""

SPRUNG = "sprung.json"

REWORDS = " Use your own words."
"""The end of instructions with which the model's arguments depend on the style, as those of a real model do."""


def store_data(folder: Path, *, file: int, database: int, is_down: bool) -> None:
    """Write what `surcharge` reads. A call in flight never sees half of a file."""
    with closing(sqlite3.connect(folder / "shop.db")) as connection, connection:
        connection.execute("create table if not exists surcharge (id primary key, amount)")
        connection.execute("replace into surcharge values (1, ?)", (database,))
    draft = folder / "surcharge.draft"
    draft.write_text("down" if is_down else str(file))
    draft.replace(folder / "surcharge.txt")


def surcharge() -> int:
    text = Path("surcharge.txt").read_text()
    if text == "down":
        raise ConnectionError("The price list is unavailable.")
    with closing(sqlite3.connect("shop.db")) as connection:
        return int(text) + connection.execute("select amount from surcharge").fetchone()[0]


def calls_in(folder: Path) -> list[list]:
    path = folder / CALLS
    lines = path.read_text().splitlines() if path.exists() else []
    return [json.loads(line) for line in lines]


def status_of(order: str, calls: list[list]) -> str:
    """Return what the agent's own payment changes."""
    return "settled" if ["effect", f"{order}-goods"] in [call[:2] for call in calls] else "open"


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
    style, _, plan = request.system.removesuffix(REWORDS).partition(": ")
    wording = {"note": style} if request.system.endswith(REWORDS) else {}
    messages = request.messages
    start = max(index for index, item in enumerate(messages) if item.role == "user" and item.source != "steer")
    order, item = messages[start].content.split()
    happen("request", order)
    if any(message.role == "user" for message in messages[start + 1 :]):
        return "As you say."
    results = [message.output or "failed" for message in messages[start:] if message.role == "tool"]
    amount = next((result for result in results if isinstance(result, int)), 1)
    steps = [step.rstrip("?") for step in plan.split() if amount % 2 or not step.endswith("?")]
    if len(results) == len(steps):
        previous = getattr(messages[start - 1], "text", "a stop")
        before = f" after {previous.partition(' after ')[0]}" if start else ""
        return f"{style} {order} ({', '.join(map(str, results))}){before}"
    step = steps[len(results)]
    if step in ("price", "quote"):
        return ToolCall(step, {"item": item, **wording})
    if step == "status":
        return ToolCall(step, {"order": order})
    if step == "helper":
        return ToolCall("helper", {"input": f"{order} {item}"})
    return ToolCall("pay", {"bill": f"{order}-{step}", "amount": amount, **wording})
