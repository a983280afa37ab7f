"""DBOS with plain (not async) workflows and steps, each run in a thread.

The same store and settings as dbos.py; no hop to a thread per step.
"""

import asyncio

import work
from dbos import DBOS, SetWorkflowID


@DBOS.step()
def step(run_id, index):
    return work.step(run_id, index)


@DBOS.step()
def model(run_id, history):
    return work.model(run_id, history)


@DBOS.step()
def tool(run_id, index):
    return work.tool(run_id, index)


@DBOS.workflow()
def steps(run_id, n):
    total = 0
    for index in range(n):
        total = work.fold(total, step(run_id, index))
    return total


@DBOS.workflow()
def agent(run_id, turns):
    history = []
    for turn in range(turns):
        history.append(model(run_id, history))
        history.append(tool(run_id, turn))
    return history


def start(workflow, run_id, n):
    with SetWorkflowID(run_id):
        return workflow(run_id, n)


class Peer:
    def __init__(self, home, address):
        self.url = f"sqlite:///{home}/dbos.sqlite"

    async def connect(self):
        DBOS(config={"name": "bench", "system_database_url": self.url, "log_level": "ERROR"})
        DBOS.launch()  # also starts the recovery of pending workflows

    async def steps(self, run_id, n):
        return await asyncio.to_thread(start, steps, run_id, n)

    async def agent(self, run_id, turns):
        return await asyncio.to_thread(start, agent, run_id, turns)

    async def resume(self, run_id, kind, n):
        # Launch has resumed it.
        return await asyncio.to_thread(lambda: DBOS.retrieve_workflow(run_id).get_result())

    async def close(self):
        DBOS.destroy()
