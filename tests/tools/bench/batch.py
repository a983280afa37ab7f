"""One measurement of w13, printed as JSON. It uses only names that the baseline revision has too, except `book.map`.

python batch.py map|gather RUNS URL SERVER_PID
"""

import asyncio
import json
import sys
import time
from pathlib import Path

import psutil

import agentbook
from agentbook import Agent, ToolCall, tool

WARM_UP = 256
"""Rows that run before the measurement, so that the memory of the rows in flight is not attributed to the others."""


@tool(replay="safe")
async def look_up(order: int) -> str:
    """Return the state of an order."""
    return "delivered"


async def model(request):
    """Call the tool, then answer. A `ScriptedModel` would keep every request in memory."""
    return ToolCall("look_up", {"order": 42}) if len(request.messages) == 1 else "It was delivered."


agent = Agent("support", model=model, tools=[look_up])


def with_map(book, name, questions):
    return book.map(agent, questions, name=name, limit=book.settings.concurrency, progress=False)["output"].tolist()


def with_gather(book, name, questions):
    async def answer(number, question):
        return await (await book.astart(agent, question, run_id=f"{name}-{number}"))

    async def answer_all():
        return await asyncio.gather(*(answer(*row) for row in enumerate(questions)))

    return asyncio.run(answer_all())


def main(way, runs, url, server_pid):
    execute, server = {"map": with_map, "gather": with_gather}[way], psutil.Process(int(server_pid))
    questions = [f"Where is order {number}?" for number in range(int(runs))]

    def gauges():
        peak = int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])
        return {"wall": time.monotonic(), "cpu": time.process_time() + sum(server.cpu_times()[:2]), "kib": peak}

    # On a busy machine, 2,000 simultaneous starts can exceed the default deadline.
    with agentbook.open(url, settings=agentbook.Settings(append_deadline=600)) as book:
        execute(book, "warm", questions[:WARM_UP])
        before = gauges()
        outputs = execute(book, "measured", questions)
        after = gauges()
    assert outputs == ["It was delivered."] * len(questions)
    print(json.dumps({name: after[name] - before[name] for name in after} | {"package": agentbook.__file__}))


if __name__ == "__main__":
    main(*sys.argv[1:])
