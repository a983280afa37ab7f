"""Finds the recorded invocation of an agent loop that a session replays, or records a new one."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from agentbook.adapters import as_steps
from agentbook.adapters.as_steps import count_in, named_step
from agentbook.adapters.calls import digest, returning
from agentbook.adapters.session.steps import SessionSteps
from agentbook.base.errors import OperationRejected
from agentbook.base.halt_messages import AGENT_OF_FIRST_RELEASE
from agentbook.durable.calls import mismatches
from agentbook.durable.calls.named.step_functions import StepCall
from agentbook.durable.calls.step_roles import WithRole
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.journal.records import Role


class Invocation:
    """The first step of a session. Each method returns its name, which is the scope of all other steps."""

    def __init__(self, steps: SessionSteps, agent: str) -> None:
        self._agent = agent
        self._steps = steps
        self._names = steps.names
        self._run = steps.run
        self._children: dict[str, str] = {}

    async def begin_own(self, prompt: str, fingerprint: str, continues: Callable[[], bool]) -> str:
        """Begin an agent whose caller holds its run. The arguments are as for `AgentSession.begin`."""

        def step() -> StepCall:
            steps = self._run.facts.steps.values()
            if any(step.invokes_adapter for step in steps):
                raise OperationRejected(AGENT_OF_FIRST_RELEASE, "run_conflict")
            is_allowed = any(step.args == fingerprint for step in steps) or continues()
            if not is_allowed and any(step.asked == as_steps.OWN and step.marker is None for step in steps):
                raise OperationRejected(as_steps.OTHER_PROMPT.format(run=self._run.id), "run_conflict")
            role = Role(kind="prompt" if prompt else "internal", agent=self._agent)
            return named_step(as_steps.OWN, fingerprint, WithRole(returning(prompt), role))

        name, _ = await self._steps.perform_call(step)
        return name

    async def begin_started(self, prompt: str) -> str:
        """Begin an answer of a started agent. Its turn identifies it: messages may be withdrawn or joined by others."""
        work = WithRole(returning(prompt), Role(kind="internal", agent=self._agent))
        identity = digest([self._run.place.iteration, count_in(self._run, self._agent)])
        name, _ = await self._steps.perform_call(partial(named_step, self._agent[:64], identity, work))
        return name

    async def begin_in_tool(self, prompt: str, fingerprint: str) -> str:
        """Begin an agent that a tool of an `Agent` or of a handler calls."""
        return await self._begin_nested("", self._agent, fingerprint, self._run.execution.matched.agents, prompt)

    async def begin_child(self, place: str, agent: str, fingerprint: str) -> str:
        """Begin an agent that a tool or hook of this one calls."""
        return await self._begin_nested(f"{place}/", agent, fingerprint, self._children)

    async def _begin_nested(
        self, place: str, agent: str, fingerprint: str, begun: dict[str, str], prompt: str = ""
    ) -> str:
        """Match an agent by its caller and its prompt, or else by its order.

        Args:
            begun: what identifies each agent that has begun in this execution, by step.
            prompt: what version 0.1.0 recorded for an agent in a tool, in place of its fingerprint.
        """
        what = place + agent[:64]
        recorded: dict[str, object] = {}
        name = self._names.numbered(what, 1)
        while name in self._run.facts.steps or name in begun:
            step = self._run.facts.steps.get(name)
            recorded[name] = step.value.value if step and step.value else None
            name = self._names.numbered(what, len(recorded) + 1)
        free = [child for child in recorded if child not in begun]
        equal = [child for child in recorded if recorded[child] in (fingerprint, prompt)]
        same = [child for child in equal if child in free]
        if not same and any(begun[child] != recorded[child] for child in equal):
            # Another prompt has taken its place.
            raise mismatches.mismatch(self._run.id, self._names.numbered(what, 1), name)
        name = next(iter(same or free), name)
        step = self._run.facts.steps.get(name)
        if step is not None and step.args and step.args != digest(name):  # version 0.1.0 identified it otherwise
            begun[name] = prompt
            call = named_step(step.asked, step.args, as_steps.constant(prompt))
            _, identity = await self._steps.perform_call(lambda: call)
        else:
            begun[name] = fingerprint
            identity = await self._steps.perform(name, as_steps.constant(fingerprint))
        if identity != begun[name]:
            warn(f"Agent {agent!r} has another prompt or history in this replay. Its recorded replies are returned.")
        return name
