"""Pydantic AI with `TemporalDurability`: each model request and tool call is an activity."""

from libraries import pydantic_agent, temporal
from pydantic_ai.durable_exec.temporal import PydanticAIPlugin, PydanticAIWorkflow, TemporalDurability
from temporalio import workflow
from temporalio.client import Client
from temporalio.worker import Worker

reader = pydantic_agent.build(capabilities=[TemporalDurability()])


# The sandbox would import this module and build the agent again for each run.
@workflow.defn(sandboxed=False)
class Answer(PydanticAIWorkflow):
    __pydantic_ai_agents__ = (reader,)

    @workflow.run
    async def run(self) -> str:
        return await pydantic_agent.answer(reader)


class Peer(temporal.Peer):
    async def connect(self):
        self.client = await Client.connect(self.address, plugins=[PydanticAIPlugin()])
        # Debug mode turns off the deadlock detector, which fails workflow tasks when the process is merely busy.
        self.worker = Worker(self.client, task_queue=temporal.QUEUE, workflows=[Answer], debug_mode=True)
        await self.worker.__aenter__()

    async def answer(self, run_id):
        return await self.client.execute_workflow(Answer.run, id=run_id, task_queue=temporal.QUEUE)
