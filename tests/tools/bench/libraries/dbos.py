"""DBOS: async workflows and steps, with the default SQLite system database.

A step's result is a row, committed before the step returns. On resume the
workflow function runs again from its start and steps return their rows.
"""

import work
from dbos import DBOS, SetWorkflowID


@DBOS.step()
async def step(run_id, index):
    return work.step(run_id, index)


@DBOS.step()
async def model(run_id, history):
    return work.model(run_id, history)


@DBOS.step()
async def tool(run_id, index):
    return work.tool(run_id, index)


@DBOS.workflow()
async def steps(run_id, n):
    total = 0
    for index in range(n):
        total = work.fold(total, await step(run_id, index))
    return total


@DBOS.workflow()
async def agent(run_id, turns):
    history = []
    for turn in range(turns):
        history.append(await model(run_id, history))
        history.append(await tool(run_id, turn))
    return history


class Peer:
    def __init__(self, home, address):
        self.url = f"sqlite:///{home}/dbos.sqlite"

    async def connect(self):
        DBOS(config={"name": "bench", "system_database_url": self.url, "log_level": "ERROR"})
        DBOS.launch()  # also starts the recovery of pending workflows

    async def steps(self, run_id, n):
        with SetWorkflowID(run_id):
            return await steps(run_id, n)

    async def agent(self, run_id, turns):
        with SetWorkflowID(run_id):
            return await agent(run_id, turns)

    async def resume(self, run_id, kind, n):
        handle = await DBOS.retrieve_workflow_async(run_id)  # launch has resumed it
        return await handle.get_result()

    async def close(self):
        DBOS.destroy()
