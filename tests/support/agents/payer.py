"""An agent of Pydantic AI that pays: ``python payer.py script|stream|worker RUN``, or ``agentbook worker payer.py``."""

import asyncio
import os
import sys
import time
from pathlib import Path

from pydantic_ai import Agent

import agentbook

REPEATS = {"on_unknown": "tell_model"}
"""Each tool is called in many turns, also after one of its calls was interrupted."""

payer = Agent("openai-chat:gpt-5.2")


def note(order):
    with Path(os.environ["LEDGER"]).open("a") as ledger:
        ledger.write(f"{order}\n")


@payer.tool_plain(metadata={"agentbook": REPEATS})
def pay(order: int) -> str:
    time.sleep(0.01)
    note(order)
    time.sleep(0.02)
    return f"paid {order}"


@payer.tool_plain(metadata={"agentbook": REPEATS})
async def wire(order: int) -> str:
    note(order)
    await asyncio.sleep(0.01)
    return f"paid {order}"


async def streamed(run):
    async with payer.run_stream("Pay all.", capabilities=[agentbook.Durable(run)]) as result:
        return await result.get_output()


if __name__ == "__main__":
    match sys.argv[1:]:
        case "script", run:
            print(payer.run_sync("Pay all.", capabilities=[agentbook.Durable(run)]).output)
        case "stream", run:
            print(asyncio.run(streamed(run)))
        case "worker", run:
            agentbook.open().start(payer, "Pay all.", run_id=run).wait()
