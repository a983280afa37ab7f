"""One process in the life of a probe. It works in the test's folder, where the effects outlive a crash."""

import asyncio
import os
from pathlib import Path

from live.contract.probes import PROBES, RUN
from support.code_timeouts import repeat_recorded_timeouts

import agentbook
from agentbook import Agent, ResumeHalt, ScriptedModel, ToolCall, handler, tool, workflow


def in_workflow(book, program):
    @workflow()
    async def host(run, _):
        await program(run)

    book.start(host, run_id=RUN).wait()


def in_block(book, program):
    async def cell():
        async with book.run(RUN) as run:
            await program(run)

    asyncio.run(cell())


def in_handler(book, program):
    @handler("host")
    async def host(ctx):
        await program(await ctx.workflow())
        await ctx.complete(None)

    book.start(host, run_id=RUN).wait()


def in_tool(book, program):
    @tool(replay="safe")
    async def work(*, call: ToolCall) -> None:
        await program(call)

    model = ScriptedModel([ToolCall("work"), "Done."])
    book.start(Agent("host", model=model, tools=[work]), "Work.", run_id=RUN).wait()


HOSTS = {"workflow": in_workflow, "cell": in_block, "handler": in_handler, "tool": in_tool}


def main():
    name, host, number = os.environ["PROBE"].split()
    probe = PROBES[name]
    repeat_recorded_timeouts(setattr)
    with agentbook.open() as book:
        probe.processes[int(number)].after(book)
        try:
            HOSTS[host](book, probe.program)
        except (Exception, ResumeHalt) as error:  # noqa: BLE001 - the test compares it
            notes = getattr(error, "__notes__", [])
            Path("ending").write_text(f"stops: {type(error).__name__}: {error} {notes}")
        else:
            Path("ending").write_text("completes")
