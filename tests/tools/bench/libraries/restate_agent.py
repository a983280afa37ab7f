"""Pydantic AI with `RestateAgent`: each model request and tool call is a `ctx.run`."""

from libraries import pydantic_agent, restate
from restate import Context
from restate.ext.pydantic import RestateAgent

reader = RestateAgent(pydantic_agent.build(), auto_wrap_tools=True)


@restate.bench.handler()
async def answer(ctx: Context, args: dict) -> str:
    return await pydantic_agent.answer(reader)


class Peer(restate.Peer):
    async def answer(self, run_id):
        return await self._invoke("answer", run_id, n=None)
