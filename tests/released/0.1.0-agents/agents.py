"""Unfinished runs in which `Durable()` has no id. Each agent has paid.

This program wrote `backup.zip` with agentbook 0.1.0, under neutral names as `tests/released/0.1.0/write.py` describes.
"""

import asyncio
import subprocess
import sys

import pydantic_ai
from pydantic_ai.models.test import TestModel

import agentbook
from agentbook import Agent, Durable, ScriptedModel, ToolCall, handler, tool, workflow

bank = []
customers = ["Ada", "Bob"]


def pay(ctx: pydantic_ai.RunContext) -> str:
    bank.append(ctx.prompt)
    return ctx.prompt


shop = pydantic_ai.Agent(TestModel(), name="shop", tools=[pay])


async def serve(customer):
    return (await shop.run(customer, capabilities=[Durable()])).output


@tool(replay="safe")
async def delegate(call: ToolCall) -> list[str]:
    """Serve each customer, and pause twice."""
    answers = await asyncio.gather(*map(serve, customers))
    await call.ask("Sure?")
    await call.ask("Really?")
    return answers


manager = Agent("manager", model=ScriptedModel([ToolCall("delegate"), "Done."]), tools=[delegate])


@handler("desk")
async def desk(ctx):
    journal = await ctx.journal()
    await journal.tool(ToolCall("delegate"), "safe", delegate)
    return await ctx.complete("Done.")


@workflow()
async def support(run, _):
    await serve("Ada")
    await run.ask("sure", "Sure?")


async def write_runs():
    with agentbook.open() as book:
        async with book.run("block"):
            await serve("Ada")
        for code in (manager, desk, support):
            assert book.start(code, "Go.", run_id=code.name).pending(timeout=60)


if __name__ == "__main__":
    asyncio.run(write_runs())
    for words in (["backup", "backup.zip"], ["down"]):
        subprocess.run([sys.executable, "-m", "agentbook", "server", *words], check=True)
