"""Map each agent, handler and workflow to the functions that execute and roll back its turns."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import cast

from agentbook.agents.authoring import Agent, BaseAgent, Handler, Runnable, WorkflowFunction
from agentbook.agents.authoring.agents import WrappedAgent
from agentbook.agents.authoring.runnables import declared_in
from agentbook.agents.worker.agent_loop import agent_turn
from agentbook.agents.worker.rollback import agent_undone, handler_undone, undone
from agentbook.agents.worker.sub_agents import AgentTurn, AgentTurns, SubAgents
from agentbook.agents.worker.task_context import TaskContext
from agentbook.agents.worker.turn import Turn
from agentbook.base.errors import ConfigError, SagaAborted
from agentbook.durable.calls.call_policy import Reconcile
from agentbook.durable.calls.named.workflow_context import WorkflowContext
from agentbook.durable.journal.error_origins import declare_own
from agentbook.durable.journal.tool_results import error_info

HandlerFunction = Callable[[Turn], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Registration:
    """How a worker executes one agent, handler or workflow.

    Attributes:
        code: The digest of the code.
        halting: The tools whose unknown outcomes halt the run. None if tools are declared per call, by a handler or a
            remote worker.
        transactional: Replaces `halting` in a saga run.
        undo: Replaces `handler` during a rollback, and ends with an abort commit.
        reconcile: The reconcilers, by tool name.
    """

    type: str
    handler: HandlerFunction
    code: str
    halting: frozenset[str] | None = None
    reconcile: Mapping[str, Reconcile] = field(default_factory=dict[str, Reconcile])
    task: object = None
    transactional: frozenset[str] = frozenset()
    undo: HandlerFunction = Turn.abort


def registration_of(what: Runnable) -> Registration:
    match what:
        case BaseAgent():
            turn = _handler_of(what, _TURNS.forward)
            undo = _handler_of(what, _TURNS.back)
            return Registration(
                what.name, turn, what.code, what.halting, what.reconcilers, what, what.transactional, undo
            )
        case Handler():
            undo = partial(handler_undone, handler=what)
            return Registration(what.name, partial(_handler_turn, what), what.code, task=what, undo=undo)
        case WorkflowFunction():
            turn = partial(workflow_turn, flow=what)
            undo = partial(workflow_undone, flow=what)
            return Registration(what.name, turn, what.code, task=what, undo=undo)


def startables_in(namespace: Mapping[str, object]) -> dict[str, Runnable]:
    found: dict[str, Runnable] = {}
    foreign: dict[str, Runnable] = {}
    for variable, startable in declared_in(namespace).items():
        if isinstance(startable, WrappedAgent) and startable is not namespace[variable]:
            # Another framework's agent that was not wrapped explicitly may only be meant for a tool or workflow.
            if startable.lacks is None:
                foreign[startable.name] = startable
        elif found.setdefault(startable.name, startable) is not startable:
            raise ConfigError(f"Two agents, handlers or workflows are named {startable.name}. Rename one of them.")
    return foreign | found


def _forward(turn: Turn, agent: BaseAgent, sub_agents: SubAgents) -> Awaitable[None]:
    if turn.call_code is not None:
        turn.call_code.agent = agent
    if isinstance(agent, WrappedAgent):
        return agent.turn(turn)
    return agent_turn(turn, cast("Agent", agent), sub_agents)


_TURNS = AgentTurns(_forward, agent_undone)


def sub_agents_of(turn: Turn, agent: BaseAgent | None = None) -> SubAgents:
    turn.sub_agents = sub_agents = SubAgents(turn, agent, _TURNS)
    return sub_agents


def _handler_of(agent: BaseAgent, run_turn: AgentTurn) -> HandlerFunction:
    return lambda turn: run_turn(turn, agent, sub_agents_of(turn, agent))


async def _handler_turn(handler: Handler[TaskContext], turn: Turn) -> None:
    declare_own(handler.function)
    await handler.function(TaskContext(turn))


async def workflow_turn(turn: Turn, flow: WorkflowFunction) -> None:
    run = await turn.durable_run()
    declare_own(flow.function)
    try:
        with run.code():
            output = await flow.function(WorkflowContext(run), turn.task.input)
    except SagaAborted as aborted:
        await turn.cancel_steps()
        if aborted.run != turn.run or run.within_saga:
            raise  # the remaining compensations need a separate rollback
        await turn.abort(error_info(aborted.__cause__ or aborted))
        return
    # `complete` waits for steps that the workflow started but did not await.
    await turn.complete(output)


async def workflow_undone(turn: Turn, flow: WorkflowFunction) -> None:
    """Roll back a workflow by replaying it, so that its sagas compensate as they unwind."""
    run = await turn.durable_run()

    async def again() -> object:
        with run.code():
            return await flow.function(WorkflowContext(run), turn.task.input)

    await undone(turn, again)
