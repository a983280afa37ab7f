"""`InitialState`: the copy of the user's values with which a run starts."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from weakref import WeakKeyDictionary

from agentbook.agents.authoring import BaseAgent
from agentbook.agents.authoring.agents import RemoteAgent, initial_values_of
from agentbook.agents.authoring.reloading import reassigned_variables
from agentbook.agents.authoring.tools import Tool
from agentbook.base.edited_parts import EditedPart
from agentbook.base.errors import ConfigError, UsageError, ValueNotJournalable
from agentbook.base.notices import first_few
from agentbook.base.state import folders
from agentbook.base.state.values import Packed, Pickler, Values, digest_of, links_among, pack
from agentbook.durable.journal import state_store, trust
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.journal.state_fold import changes_between
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import Connection

_MOST_NAMED = 5


class InitialState:
    """Serialized values for new runs. Later changes of the user's objects do not affect it. Create it with `of`."""

    def __init__(self, packed: Mapping[str, Packed]) -> None:
        folders.check_names(packed)
        self._packed = packed
        self._is_checked = False
        self._storing = asyncio.Lock()

    @classmethod
    def of(cls, what: object, state: Mapping[str, object] | None = None) -> InitialState:
        """Copy the values of an agent's tools, and those of ``state=``, which replace them.

        Raises:
            ConfigError: `state` is not a dict, or `what` is not an agent that is defined in Python.
            ValueNotJournalable: A value cannot be serialized.
        """
        check_state(state)
        if not isinstance(what, BaseAgent) or isinstance(what, RemoteAgent):
            refuse_state(state)
            return cls({})
        return cls.of_values({**what.initial_values, **(state or {})}, what.pickler)

    @classmethod
    def of_tools(
        cls, agent: str, tools: Sequence[Tool[..., object]], state: Mapping[str, object] | None
    ) -> InitialState | None:
        """Like `of`, for an agent that no book starts. Return None if there is neither a value nor ``state=``."""
        values = {**initial_values_of(agent, tools), **(state or {})}
        if state is None and not values:
            return None
        return cls.of_values(values, next(filter(None, (entry.pickler for entry in tools)), None))

    @classmethod
    def of_values(cls, values: Mapping[str, object], pickler: Pickler | None) -> InitialState:
        for name in values:
            folders.check_name(name)
        packed = {name: pack(name, value, pickler) for name, value in values.items()}
        if len(packed) > 1:
            packed |= links_among(values, {name: value.stored for name, value in packed.items()})
        return cls(packed)

    @cached_property
    def values(self) -> Values:
        return {name: packed.stored for name, packed in self._packed.items()}

    @cached_property
    def digest(self) -> str | None:
        """The `RunSnapshot.initial_state` of a run that starts with these values."""
        return digest_of(state_store.listing_of(self.values)) if self._packed else None

    def check(self, redactor: Redactor) -> None:
        """Raise `ValueNotJournalable` if a value is too large or holds a secret."""
        if not self._is_checked:
            for name, packed in self._packed.items():
                state_store.check_storable(name, packed, redactor)
            self._is_checked = True

    async def store(self, connection: Connection, run: str, redactor: Redactor) -> str | None:
        """Store the values for a run that is about to be created, and return `digest`. Raises as `check`."""
        if self.digest is None:
            return None
        objects = {self.digest: state_store.listing_of(self.values)}
        for packed in self._packed.values():
            objects |= packed.objects
        async with self._storing:  # the other rows of a batch then find the objects
            if not self._is_checked:
                await asyncio.to_thread(self.check, redactor)
            await state_store.store(connection, run, objects)
        await trust.mark_values(connection, self.values)
        return self.digest

    async def edits_since(self, connection: Connection, run: RunSnapshot) -> list[EditedPart]:
        """Return the variables and files that differ from a run's initial state."""
        return [_part(name) for name in await self._other_names(connection, run)]

    async def warn_if_unused(self, connection: Connection, run: RunSnapshot) -> None:
        """Warn that an existing run keeps its own values, if some of these differ."""
        advice = "pass cell= instead of run_id=, with the same id. A new id repeats every call, including unsafe ones"
        if run.origin is not None and run.origin.turn:
            advice = "run its %%turn cell again"
        self.warn_of_changes(run.run, await self._other_names(connection, run), advice)

    def warn_of_changes(self, run: str, changed: Iterable[str], advice: str) -> None:
        """Warn that a run does not use those of these values whose names are in `changed`."""
        names = [name for name in changed if name in self._packed and name not in folders.INTERNAL]
        if not names:
            return
        listed = first_few(names, _MOST_NAMED)
        warn(f"Run {run} keeps its own state, and does not use your changed {listed}. To use that, {advice}.")

    async def _other_names(self, connection: Connection, run: RunSnapshot) -> list[str]:
        if run.initial_state == self.digest or run.status == "purged":
            return []
        changes = changes_between(await state_store.initial_values(connection, run.initial_state), self.values)
        return list(folders.without_internal(changes) or changes)


_replacements = WeakKeyDictionary[BaseAgent, dict[str, dict[str, str]]]()
"""By agent and by cell, the `_replaced_values` when that cell first ran with that agent."""


def check_variables(
    agent: BaseAgent, *cell: str, state: Mapping[str, object] | None = None, keep: bool = False
) -> None:
    """Refuse to run a cell again if a variable that the agent's Python tool holds has got another value since.

    A cell that runs with this agent for the first time only warns: a notebook may use one name for several tables, and
    Run All creates the agent again.

    Args:
        cell: the names by which the cell may be known, such as its id and its text.
        state: the argument ``state=``, whose values replace those of the tools.
        keep: True if the user wants the recorded answer, whatever has changed.

    Raises:
        UsageError: The tool would compute with the old value.
    """
    check_state(state)
    replaced = _replaced_values(agent, state or {})
    by_cell = _replacements.setdefault(agent, {})
    earlier = [by_cell[name] for name in cell if name in by_cell]
    for variable, digest in replaced.items():
        problem = (
            f"`{variable}` was assigned again, but the agent's Python tool still has its old value. To use the new "
            "one, run the code that creates that tool and the agent again."
        )
        if not keep and any(values.get(variable) != digest for values in earlier):
            raise UsageError(f"{problem} If `{variable}` now means something else, give one of them another name.")
        warn(problem)
    for name in cell:
        by_cell.setdefault(name, replaced)


def _replaced_values(agent: BaseAgent, state: Mapping[str, object]) -> dict[str, str]:
    """Return the digests of the notebook's variables that no longer equal what they gave to an agent's tools."""
    replaced: dict[str, str] = {}
    for variable, old, new in reassigned_variables(agent, state):
        digest = _digest_of_value(new, agent.pickler)
        if digest != _digest_of_value(old, agent.pickler):  # the user may have run only the cell that loads it again
            replaced[variable] = digest
    return replaced


def _digest_of_value(value: object, pickler: Pickler | None) -> str:
    try:
        return pack("value", value, pickler).stored.sha256
    except ValueNotJournalable:
        return type(value).__name__


def refuse_state(state: Mapping[str, object] | None) -> None:
    """Raise `ConfigError` if there are values for a run that cannot have a state."""
    if state is not None and len(state):
        raise ConfigError(
            "state= needs an agent that is defined in Python. Pass a workflow or a handler its values as input."
        )


def check_state(state: object) -> None:
    """Raise `ConfigError` unless the argument ``state=`` is a dict or None."""
    if state is not None and not isinstance(state, Mapping):
        raise ConfigError(f"Invalid state={state!r:.80}: expected a dict of names and values.")


def _part(name: str) -> EditedPart:
    if name == folders.LINKS:
        return EditedPart("variable", "references")
    if name.startswith(folders.FILE):
        return EditedPart("file", name.removeprefix(folders.FILE))
    return EditedPart("variable", name)
