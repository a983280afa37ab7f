"""The bodies that are made durable: nothing but 300 bytes of JSON, and a note of when each began."""

from __future__ import annotations

import hashlib
import os
import signal
import time
from functools import reduce

starts: list[float] = []
"""`time.monotonic()` at the start of each body that this process ran."""

kill_at: int | None = None
"""The step as whose body starts this process is to die."""

turns = 0
"""The number of model requests in each run of an agent. The last one is answered with `ANSWER`."""

OPENAI_MODEL = "gpt-6.1-terra"
ANSWER = "Done."


def prompt() -> str:
    """Return the input of a run. It ends with the number of turns, for a model in another process."""
    return f"Read the book. Turns: {turns}"


def next_page(messages: int) -> int | None:
    """Return the page that an agent's model asks for after so many messages, or None if it answers."""
    starts.append(time.monotonic())
    page = messages // 2
    return page if page < turns - 1 else None


def read(page: int) -> str:
    """Read a page."""
    starts.append(time.monotonic())
    return os.urandom(150).hex()


def step(run: str, index: int) -> dict[str, object]:
    """What a no-op step returns."""
    if index == kill_at:
        os.kill(os.getpid(), signal.SIGKILL)
    starts.append(time.monotonic())
    return _message("step", run, index)


def model(run: str, history: list[object]) -> dict[str, object]:
    """What a scripted model says to a history."""
    starts.append(time.monotonic())
    return _message("assistant", run, len(history))


def tool(run: str, index: int) -> dict[str, object]:
    """What the one tool returns in a turn."""
    starts.append(time.monotonic())
    return _message("tool", run, index)


def fold(total: int, result: dict[str, object]) -> int:
    """Adds a result up: a run that lost or repeated one comes to another sum."""
    return (total * 31 + int(str(result["content"])[:8], 16)) % 2**32


def total(run: str, n: int) -> int:
    """Return the correct result of a run of `n` steps."""
    return reduce(fold, (_message("step", run, index) for index in range(n)), 0)


def _message(role: str, run: str, index: int) -> dict[str, object]:
    # Hex of a hash: no store compresses it away.
    content = hashlib.shake_128(f"{role} {run} {index}".encode()).hexdigest(115)
    return {"role": role, "run": run, "index": index, "content": content}
