"""The run's variables and files, as one execution of an agent loop has them (internals/adapters.md, State).

A journal keeps the steps of discarded replies and of a block's earlier versions. An execution counts only **the calls
that it makes or replays**. Where the journal's state differs from that, an internal step records the difference.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

from agentbook.adapters import as_steps
from agentbook.adapters.calls import AdapterCall, on_loop
from agentbook.adapters.session.steps import SessionSteps
from agentbook.adapters.turns import WithoutState
from agentbook.agents.authoring.tools import Tool
from agentbook.base.errors import ConfigError
from agentbook.base.state.values import Values
from agentbook.book.initial_state import InitialState
from agentbook.durable.calls.scopes import Scope
from agentbook.durable.journal import state_store
from agentbook.durable.journal.records import StepValue
from agentbook.durable.journal.state_fold import NO_STATE, applied, changes_between, identity_of

_NOT_ITS_RUN = (
    "only an agent with a run of its own has them, and not one in a hook or a tool. "
    "Give the agent its own run id, or start it with book.start(…)."
)


@dataclass(eq=False)
class _InOrder(Scope):
    """Encloses the one call of a session that may use the state now."""

    state: SessionState


class SessionState:
    """Lets the calls that use the state take turns, and gives each the state that the preceding ones have left.

    Args:
        given: the values that the caller has passed for a run of its own.
        follows_edits: True if changed values are an edit of the loop. Otherwise the run keeps its first ones.

    Attributes:
        has_diverged: True once a recorded call was passed over, because it has started from another state.
    """

    def __init__(self, steps: SessionSteps, given: InitialState | None, *, follows_edits: bool) -> None:
        self.has_diverged = False
        self._steps = steps
        self._names = steps.names
        self._run = steps.run
        self._given = given
        self._follows_edits = follows_edits
        self._refusal: str | None = None
        self._values: Values | None = None  # None until this execution needs them
        self._starts_at = 0  # the sequence of the record whose state the execution starts with
        self._is_resumed = False
        self._known: set[str] = set()  # the names that the state has had, so that a tool adds none of them again
        self._lock = asyncio.Lock()

    @property
    def initial(self) -> Values:
        """The values with which the run has started."""
        return self._run.journal.writer.fold.run_state.initial

    @property
    def is_callers_turn(self) -> bool:
        return any(scope.state is self for scope in _InOrder.enclosing())

    def begin(self, invocation: str, *, has_own_run: bool, owns_run: bool) -> None:
        """Start with the state that the run had at the step `invocation`."""
        self._follows_edits = self._follows_edits and owns_run
        self._starts_at = self._run.facts.steps[invocation].first_record.seq
        denied = WithoutState.innermost()
        if not has_own_run:
            self._refusal = _NOT_ITS_RUN
        elif denied is not None and denied.run == self._run.id:
            self._refusal = denied.reason
        if self._given is None:
            return
        if self._refusal is not None:
            raise ConfigError(f"state= cannot set the run's variables and files: {self._refusal}")
        if not self._follows_edits:
            self._warn_if_unused(self._given, self.initial)

    def check(self, tool: str) -> None:
        """Raise ConfigError if the session's tools cannot use the state."""
        if self._refusal is not None:
            raise ConfigError(f"Tool {tool} uses the run's state, its variables and files, but {self._refusal}")

    def resume(self, steps: Iterable[str] | None = None) -> None:
        """Start after the last of some calls, which the loop will not replay. None stands for all recorded calls."""
        if self._values is not None or self._is_resumed:
            return
        seq = self._run.journal.writer.fold.upto
        if steps is not None:
            names = {self._names.scope + step for step in steps}
            calls = (value for value in self._recorded() if value.name.partition("·")[0] in names)
            seq = max((value.seq for value in calls if self._starts_from(value.name)), default=0)
        if seq > self._starts_at:
            self._starts_at = seq
            self._is_resumed = True

    @asynccontextmanager
    async def in_order(self, call: AdapterCall) -> AsyncGenerator[None]:
        """Wait until the earlier callers have left this block, and prepare the state for a call.

        `AgentSession.tool` enters it too. Enter it earlier if a hook or an approval could let a later call overtake.
        """
        if not call.policy.state or self.is_callers_turn:
            yield
            return
        self.check(call.name)
        async with self._lock:
            with _InOrder(self):
                await self._load()
                if call.tool is not None:
                    await self._add_variables(call.tool)
                while self.is_outdated(call):
                    self._names.take(self._names.of_call(call))
                    self.has_diverged = True
                yield

    async def before_call(self, call: AdapterCall) -> None:
        """Give the journal the state from which a call starts, unless the call will only be replayed."""
        if call.policy.state and self.is_callers_turn and not await self._is_replayed(self._names.peek_call(call)):
            await self._record_difference()

    async def _is_replayed(self, name: str) -> bool:
        steps = self._run.facts.steps
        if f"{name}/denied" in steps or f"{name}/told" in steps:
            return True
        if name not in steps:
            return False
        if steps[name].final_record is not None:
            return True
        return not await self._steps.on_run_loop(self._steps.is_new_try, name, self._steps.replied_seq)

    def is_outdated(self, call: AdapterCall) -> bool:
        """Return True if the next step of a safe call has an outcome from another state, so the call must run again."""
        may_run_again = call.policy.state and call.policy.replay == "safe"
        return may_run_again and self.is_of_other_state(self._names.peek_call(call))

    def is_of_other_state(self, name: str) -> bool:
        step = self._run.facts.steps.get(name)
        outcome = None if step is None else step.value or step.error
        if outcome is None or outcome.seq <= self._starts_at or self._values is None:
            return False
        return self._starts_from(name) not in (None, identity_of(self._values))

    def gap_at(self, call: AdapterCall) -> tuple[str | None, str]:
        """Return the arguments of `Rereads.note_gap` for a call that is next. An unsafe one may be of another state."""
        name = self._names.peek_call(call)
        if call.policy.replay != "unsafe" or self._values is None or not self.is_of_other_state(name):
            return None, ""
        text = (
            f"{name} is not repeated, although the variables or files have changed. Its outcome and its changes come "
            "from the old ones. Restore those, or use another run id, which repeats it and all other effects."
        )
        return text, identity_of(self._values)

    async def note_outcome(self, name: str, call: AdapterCall) -> None:
        """Count the changes of a call that the loop has made or replayed, even if its tool has other options now."""
        step = self._run.facts.steps.get(name)
        if step is None or step.value is None or step.value.seq <= self._starts_at:
            return
        if step.value.changed:
            self._values = applied(await self._load(), step.value.changed)
            self._known.update(step.value.changed)

    async def settle(self) -> None:
        """Make the journal's state that of this execution, which has replayed all that it will."""
        has_state = self._given is not None or self._run.journal.writer.fold.run_state is not NO_STATE
        if has_state and self._starts_at and self._refusal is None and not self._lock.locked():
            async with self._lock:
                await self._load()
                await self._record_difference()

    async def _load(self) -> Values:
        if self._values is not None:
            return self._values
        values = self.initial
        self._known = set(values)
        for value in sorted(self._recorded(), key=lambda value: value.seq):
            if value.changed and value.seq <= self._starts_at:
                values = applied(values, value.changed)
                self._known.update(value.changed)
        given = self._given
        if given is not None and self._follows_edits and changes_between(self.initial, given.values):
            step = f"values-{str(given.digest)[:16]}"
            if not self._is_resumed:
                values = await self._stored(step, given)
                self._known = set(values)
            elif self._names.scope + step not in self._run.facts.steps:
                self._warn_if_unused(given, self.initial)
        self._values = values
        return values

    async def _add_variables(self, tool: Tool[..., Any]) -> None:
        """Add the variables of a tool that was not known when the run started, except those that it has had."""
        names = tool.initial_values.keys() - self._known
        if not names:
            return
        new = InitialState.of_values({name: tool.initial_values[name] for name in names}, tool.pickler)
        label = str(new.digest)[:16] if self._follows_edits else tool.name
        values = await self._stored(f"values-{label}", new)
        self._warn_if_unused(new, values)
        self._values = applied(values, dict(await self._load()))  # the links of the present variables stay
        self._known.update(names)

    async def _stored(self, step: str, new: InitialState) -> Values:
        """Store values in a step. Return those that the step has stored first."""
        writer = self._run.journal.writer

        async def store() -> str:
            await new.store(writer.connection, self._run.id, self._steps.redactor)
            return state_store.listing_of(new.values).decode()

        listing = await self._steps.safe_step(step, on_loop(await self._steps.run_loop(), store), operation="")
        return state_store.values_of(str(listing).encode())

    async def _record_difference(self) -> None:
        fold = self._run.journal.writer.fold
        changed = changes_between(fold.run_state.values, await self._load())
        if changed and not self._run.checks.ended:
            name = f"{self._names.scope}state#{fold.upto}"
            await self._steps.perform(name, as_steps.constant(None), recorded={"changed": changed})

    def _recorded(self) -> list[StepValue]:
        return [step.value for step in list(self._run.facts.steps.values()) if step.value is not None]

    def _starts_from(self, name: str) -> str | None:
        step = self._run.facts.steps[name]
        record = step.marker or step.value or step.error
        return record.role.starts_from if record and record.role else None

    def _warn_if_unused(self, given: InitialState, kept: Values) -> None:
        advice = "pass a new id. That repeats every call, including unsafe ones"
        given.warn_of_changes(self._run.id, changes_between(kept, given.values), advice)
