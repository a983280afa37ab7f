"""Pydantic AI with `DBOSDurability`: each model request and tool call is a step."""

from dbos import DBOS, SetWorkflowID
from libraries import dbos, pydantic_agent
from pydantic_ai.durable_exec.dbos import DBOSDurability

# The integration leaves it to the user to make a function tool durable.
read = DBOS.step()(pydantic_agent.read)
reader = pydantic_agent.build(read, [DBOSDurability()])


@DBOS.workflow()
async def answer():
    return await pydantic_agent.answer(reader)


class Peer(dbos.Peer):
    async def answer(self, run_id):
        with SetWorkflowID(run_id):
            return await answer()
