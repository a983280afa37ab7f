"""LangGraph, StateGraph: a node per kind of step, AsyncSqliteSaver, durability="sync".

Each step is a superstep. Its checkpoint, with the whole state, is saved before
the next one starts. On resume the graph continues from the last checkpoint.
"""

import operator
from typing import Annotated, TypedDict

import work
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.graph import END, START, StateGraph


class Steps(TypedDict):
    run_id: str
    n: int
    index: int
    total: int
    last: dict


class Agent(TypedDict):
    run_id: str
    n: int
    history: Annotated[list, operator.add]


async def step(state: Steps):
    result = work.step(state["run_id"], state["index"])
    return {
        "last": result,
        "index": state["index"] + 1,
        "total": work.fold(state["total"], result),
    }


async def model(state: Agent):
    return {"history": [work.model(state["run_id"], state["history"])]}


async def tool(state: Agent):
    return {"history": [work.tool(state["run_id"], len(state["history"]) // 2)]}


def build(saver):
    steps = StateGraph(Steps).add_node(step).add_edge(START, "step")
    steps.add_conditional_edges("step", lambda s: "step" if s["index"] < s["n"] else END)
    agent = StateGraph(Agent).add_node(model).add_node(tool)
    agent.add_edge(START, "model").add_edge("model", "tool")
    agent.add_conditional_edges("tool", lambda s: "model" if len(s["history"]) < 2 * s["n"] else END)
    return {
        "steps": steps.compile(checkpointer=saver),
        "agent": agent.compile(checkpointer=saver),
    }


class Peer:
    def __init__(self, home, address):
        self.path = f"{home}/langgraph.sqlite"

    async def connect(self):
        self._saver = AsyncSqliteSaver.from_conn_string(self.path)
        saver = await self._saver.__aenter__()
        await saver.setup()
        self.flows = build(saver)

    async def steps(self, run_id, n):
        state = await self._invoke("steps", run_id, {"run_id": run_id, "n": n, "index": 0, "total": 0})
        return state["total"]

    async def agent(self, run_id, turns):
        state = await self._invoke("agent", run_id, {"run_id": run_id, "n": turns, "history": []})
        return state["history"]

    async def resume(self, run_id, kind, n):
        state = await self._invoke(kind, run_id, None)
        return state["total" if kind == "steps" else "history"]

    async def _invoke(self, kind, run_id, state):
        config = {"configurable": {"thread_id": run_id}, "recursion_limit": 100_000}
        return await self.flows[kind].ainvoke(state, config, durability="sync")

    async def close(self):
        await self._saver.__aexit__(None, None, None)
