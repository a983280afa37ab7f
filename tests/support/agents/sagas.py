"""Sagas whose effects and undos are written to a file outside their journals; the last call of each always fails."""

from __future__ import annotations

from agentbook import Agent, ScriptedModel, ToolCall, WorkflowContext, sub_agent, tool, workflow
from support.agents.fleet import note
from support.agents.ledger import write_log


class NoRoom(Exception):
    """The last one always fails."""


async def book(name: str) -> str:
    note("do", name)
    if name == "c":
        raise NoRoom("full")
    return name


async def cancel(name: str) -> None:
    note("undo", name)


@workflow("saga-flow")
async def flow(run: WorkflowContext, given: object) -> None:
    """Three steps in a saga."""
    async with run.saga("trip") as saga:
        for name in ("a", "b", "c"):
            await saga.do(name, book, name, undo=cancel)


@tool(replay="unsafe", compensate=lambda result: note("undo", result), name="book")
async def book_it(name: str) -> str:
    """Book."""
    return await book(name)


calls = [ToolCall("book", {"name": name}) for name in ("a", "b", "c")]
agent = Agent("saga-agent", model=ScriptedModel([*calls, "never"]), tools=[book_it])


async def arrange(name: str) -> str:
    note("do", name)
    if name == "e":
        raise NoRoom("full")
    return name


@tool(replay="unsafe", compensate=lambda result: note("undo", result), name="arrange", on_unknown="halt")
async def arrange_it(name: str) -> str:
    """Arrange."""
    return await arrange(name)


def clerk(name: str, part: str) -> Agent:
    return Agent(
        name, model=ScriptedModel([ToolCall("arrange", {"name": part}), f"{part} is there"]), tools=[arrange_it]
    )


tree = Agent(
    "saga-tree",
    model=ScriptedModel(
        [
            ToolCall("arrange", {"name": "a"}),
            ToolCall("left", {"input": "go"}),
            ToolCall("arrange", {"name": "c"}),
            ToolCall("right", {"input": "go"}),
            ToolCall("arrange", {"name": "e"}),
            "never",
        ]
    ),
    tools=[arrange_it, sub_agent("left", "-", clerk("left", "b")), sub_agent("right", "-", clerk("right", "d"))],
)
"""Five steps, two of them sub-agents with a step of their own; the last one fails, so all are undone."""


@workflow("saga-mixed")
async def mixed(run: WorkflowContext, given: object) -> None:
    """The same five steps in a workflow's saga, two of them by `run.agent`."""
    async with run.saga() as saga:
        await saga.do("a", arrange, "a", undo=cancel)
        await run.agent("left", clerk("left", "b"), "go")
        await saga.do("c", arrange, "c", undo=cancel)
        await run.agent("right", clerk("right", "d"), "go")
        await saga.do("e", arrange, "e", undo=cancel)


write_log()
