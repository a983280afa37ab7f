"""Finds the recorded invocation of an agent loop that a session replays, or records a new one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from agentbook.adapters import as_steps
from agentbook.adapters.as_steps import count_in, named_step
from agentbook.adapters.calls import (
    digest,
)
from agentbook.adapters.session import repetitions
from agentbook.adapters.session.steps import SessionSteps
from agentbook.base.errors import (
    OperationRejected,
)
from agentbook.durable.calls import mismatches
from agentbook.durable.calls.named.step_functions import StepCall
from agentbook.durable.calls.reconcilers import has_no_effect
from agentbook.durable.calls.step_roles import WithRole
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.journal.records import (
    Role,
)


class Invocation:
    """The first step of a session, whose name is the scope of all its other steps.

    Attributes:
        owns_run: as for `AgentSession`. `begin` corrects it if the journal shows that the run started otherwise.
    """

    def __init__(self, steps: SessionSteps, agent: str, *, owns_run: bool) -> None:
        self.owns_run = owns_run
        self._agent = agent
        self._steps = steps
        self._names = steps.names
        self._run = steps.run
        self._children: dict[str, str] = {}  # the fingerprint of each nested agent so far, by its step

    async def begin(self, prompt: str, fingerprint: str, continues: Callable[[], bool]) -> str:
        """Return the step name of an agent that is not nested. The arguments are as for `AgentSession.begin`."""
        name, _ = await self._steps.perform_call(partial(self._prompt_step, prompt, fingerprint, continues))
        return name

    def _prompt_step(self, prompt: str, fingerprint: str, continues: Callable[[], bool]) -> StepCall:
        prefix = self._run.services.prefix
        is_started = self._run.journal.services.tally() is not None
        steps = self._run.facts.steps.values()
        shows_prompt = bool(prompt) and not prefix and not is_started
        role = Role(kind="prompt" if shows_prompt else "internal", agent=self._agent)
        work = WithRole(partial(asyncio.sleep, 0, prompt), role)
        name = prefix + self._agent[:64]
        if is_started:  # its turn identifies it, and its messages may be withdrawn or joined by others
            return named_step(name, digest([self._run.place.iteration, count_in(self._run, self._agent)]), work)
        number = count_in(self._run, self._agent + fingerprint)
        counted = repetitions.invocation_digest(self._agent, fingerprint, number)
        known = {step.args for step in steps}
        if self._steps.block is not None and not prefix:
            # It continues as it started, even if a block was put around it for a takeover, or was removed.
            self.owns_run = fingerprint in known or (self.owns_run and counted not in known)
        recorded_as = fingerprint if self.owns_run else counted
        is_allowed = recorded_as in known or continues()
        if not self.owns_run:
            # Unsafe, so that changed code cannot repeat the agent's calls under another prompt.
            return named_step(name, counted, work).with_options(replay="unsafe", reconcile=has_no_effect)
        if not is_allowed and any(step.asked == as_steps.OWN and step.marker is None for step in steps):
            raise OperationRejected(as_steps.OTHER_PROMPT.format(run=self._run.id), "run_conflict")
        return named_step(prefix + as_steps.OWN, fingerprint, work)

    async def begin_child(self, place: str, agent: str, fingerprint: str) -> str:
        """Return the step name of a nested agent. Replay matches it by the calling tool or hook, not by its prompt."""
        what = f"{place}/{agent[:64]}"
        recorded: dict[str, object] = {}
        name = self._names.numbered(what, 1)
        while name in self._run.facts.steps or name in self._children:
            step = self._run.facts.steps.get(name)
            recorded[name] = step.value.value if step and step.value else None
            name = self._names.numbered(what, len(recorded) + 1)
        free = [child for child in recorded if child not in self._children]
        equal = [child for child in recorded if recorded[child] == fingerprint]
        same = [child for child in equal if child in free]
        if not same and any(self._children[child] != fingerprint for child in equal):
            # Another prompt has taken its place.
            raise mismatches.mismatch(self._run.id, self._names.numbered(what, 1), name)
        name = next(iter(same or free), name)
        self._children[name] = fingerprint
        if await self._steps.perform(name, as_steps.constant(fingerprint)) != fingerprint:
            warn(f"Agent {agent!r} has another prompt or history in this replay. Its recorded replies are returned.")
        return name
