"""Temporal: an activity per step, against the CLI's dev server with a database file.

The dev server is for development, with SQLite for a store; a production server
has another. The server hands each activity to a worker and records its start
and result in the run's history; a new worker gets the history and replays it.
A server learns that a worker died from timeouts only, here of 2 s.
"""

from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import Worker

with workflow.unsafe.imports_passed_through():
    import work

QUEUE = "bench"
OPTIONS = {
    "start_to_close_timeout": timedelta(seconds=60),
    "heartbeat_timeout": timedelta(seconds=2),
}


@activity.defn
async def step(run_id: str, index: int) -> dict:
    return work.step(run_id, index)


@activity.defn
async def model(run_id: str, history: list) -> dict:
    return work.model(run_id, history)


@activity.defn
async def tool(run_id: str, index: int) -> dict:
    return work.tool(run_id, index)


@workflow.defn
class Steps:
    @workflow.run
    async def run(self, run_id: str, n: int) -> int:
        total = 0
        for index in range(n):
            result = await workflow.execute_activity(step, args=[run_id, index], **OPTIONS)
            total = work.fold(total, result)
        return total


@workflow.defn
class Agent:
    @workflow.run
    async def run(self, run_id: str, turns: int) -> list:
        history: list = []
        for turn in range(turns):
            history.append(await workflow.execute_activity(model, args=[run_id, history], **OPTIONS))
            history.append(await workflow.execute_activity(tool, args=[run_id, turn], **OPTIONS))
        return history


class Peer:
    def __init__(self, home, address):
        self.address = address

    async def connect(self):
        self.client = await Client.connect(self.address)
        self.worker = Worker(self.client, task_queue=QUEUE, workflows=[Steps, Agent], activities=[step, model, tool])
        await self.worker.__aenter__()

    async def steps(self, run_id, n):
        return await self.client.execute_workflow(Steps.run, args=[run_id, n], id=run_id, task_queue=QUEUE)

    async def agent(self, run_id, turns):
        return await self.client.execute_workflow(Agent.run, args=[run_id, turns], id=run_id, task_queue=QUEUE)

    async def resume(self, run_id, kind, n):
        # The server resumes it by itself.
        return await self.client.get_workflow_handle(run_id).result()

    async def close(self):
        await self.worker.__aexit__(None, None, None)
