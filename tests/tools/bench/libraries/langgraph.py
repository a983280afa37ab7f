"""LangGraph, functional API: @entrypoint and @task, AsyncSqliteSaver, durability="sync".

A task's result is saved as a pending write of the run's one checkpoint. On
resume the entrypoint runs again from its start and tasks return their writes.
The write is handed to a background task: the next step does not wait for it,
even with durability="sync", which is about checkpoints.
"""

import work
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.func import entrypoint, task


@task
async def step(run_id, index):
    return work.step(run_id, index)


@task
async def model(run_id, history):
    return work.model(run_id, history)


@task
async def tool(run_id, index):
    return work.tool(run_id, index)


async def steps(args):
    total = 0
    for index in range(args["n"]):
        total = work.fold(total, await step(args["run_id"], index))
    return total


async def agent(args):
    history = []
    for turn in range(args["n"]):
        history.append(await model(args["run_id"], history))
        history.append(await tool(args["run_id"], turn))
    return history


class Peer:
    def __init__(self, home, address):
        self.path = f"{home}/langgraph.sqlite"

    async def connect(self):
        self._saver = AsyncSqliteSaver.from_conn_string(self.path)
        saver = await self._saver.__aenter__()
        await saver.setup()
        self.flows = {f.__name__: entrypoint(checkpointer=saver)(f) for f in (steps, agent)}

    async def steps(self, run_id, n):
        return await self._invoke("steps", run_id, {"run_id": run_id, "n": n})

    async def agent(self, run_id, turns):
        return await self._invoke("agent", run_id, {"run_id": run_id, "n": turns})

    async def resume(self, run_id, kind, n):
        return await self._invoke(kind, run_id, None)

    async def _invoke(self, kind, run_id, args):
        config = {"configurable": {"thread_id": run_id}}
        return await self.flows[kind].ainvoke(args, config, durability="sync")

    async def close(self):
        await self._saver.__aexit__(None, None, None)
