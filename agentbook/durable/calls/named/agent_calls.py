"""`run.agent`: a step that executes an agent as a child run, and waits with it (internals/calls.md, Sub-agents)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from agentbook.base import codec
from agentbook.base.errors import ConfigError, HaltSignal, Paused, ResumeHalt
from agentbook.base.wrappers import not_an_agent, refuse_override, wrap_foreign
from agentbook.durable.calls.call_policy import CallPolicy
from agentbook.durable.calls.named.agent_step import AgentStep
from agentbook.durable.calls.named.step_functions import StepCall, step_call
from agentbook.durable.calls.named.step_tasks import StepOutcome
from agentbook.durable.calls.named.steps import Steps
from agentbook.durable.calls.pausing import PauseCoordinator
from agentbook.durable.calls.provenance import provenance_of
from agentbook.durable.calls.replay.code_execution import execution_of
from agentbook.durable.calls.replay.code_tasks import CodeTask
from agentbook.durable.calls.run_services import AgentLike

CANCELLED_BY_BLOCK = "cancelled by the block"
"""The message with which a block cancels a call. The stop button does not use it, and leaves an agent running."""


def agent_call(name: str, agent: object, message: object, *, repeat: bool = False) -> StepCall:
    """Validate the arguments of `run.agent`. The agent is matched by name, so its run resumes after a code fix."""
    refuse_override("call run.agent")
    agent = wrap_foreign(agent)
    if not isinstance(agent, AgentLike):
        raise ConfigError(f"run.agent expected an Agent. {not_an_agent(agent, otherwise=_advice_for(agent))}")
    if agent.uses_state:
        raise ConfigError(
            f"run.agent cannot run {agent.name}, whose tools use the run's variables and files: a workflow has none. "
            "Start the agent with book.start(…), or give it to another Agent with sub_agent(…)."
        )
    codec.encode(message, f"the input of agent {agent.name}")
    call = step_call(name, _agent_signature, (agent.name, message), policy=CallPolicy(repeat=repeat))
    return call._replace(agent=agent, returns=agent.returns, made_by=provenance_of(agent))


def _advice_for(value: object) -> str:
    if not callable(value):
        return 'Pass a name, an agent and its input: await run.agent("review", reviewer, text)'
    return (
        "Call a workflow directly, which adds its steps to this run: `await flow(run, input)`. Or give it a run of its "
        "own: `other = await book.astart(flow, input, run_id=…)`, then `await other`. For a function or a tool, use "
        "run.step."
    )


def _agent_signature(agent: str, input: object) -> None:  # noqa: A002 - as in `WorkflowContext.agent`
    """Name the step's arguments in messages. The child run executes in place of this function."""


async def outcome(
    steps: Steps, pausing: PauseCoordinator, call: StepCall, caller: CodeTask, wait: Callable[[Paused], Awaitable[None]]
) -> StepOutcome:
    """Run a call's agent to its end, and `wait` whenever it is blocked. Call it inside `active_call`."""
    try:
        step = steps.facts.steps.get(call.name)
        child = step and step.marker and step.marker.child
        if child and call.agent is not None and steps.services.on_earlier_agent is not None:
            await steps.services.on_earlier_agent(child, call.agent)
        if step is not None and step.final_record is None:
            # Release recorded results first: one may be the timeout that cancelled this call before.
            seq = step.error.seq if step.error else pausing.journal.writer.fold.upto + 1
            await execution_of(caller).receive(seq)
        while True:
            ended = await AgentStep(steps, call).run()
            if not isinstance(ended.error, Paused):
                return ended
            await wait(ended.error)
    except asyncio.CancelledError as cancelled:
        if pausing.is_active or (CANCELLED_BY_BLOCK in cancelled.args and not pausing.journal.stopped):
            # Cancelled by a timeout of the code, or by a failed sibling.
            await pausing.admitted()
            await steps.cancel_agent(call)
        raise


def halt_in(signal: Paused) -> ResumeHalt | HaltSignal | None:
    """Return the first of an agent's reasons to wait that needs an operator."""
    reasons = signal.together or (signal,)
    return next((reason for reason in reasons if isinstance(reason, ResumeHalt | HaltSignal)), None)
