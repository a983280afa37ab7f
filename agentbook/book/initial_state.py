"""`InitialState`: the copy of the user's values with which a run starts."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import cached_property

from agentbook.agents.authoring import BaseAgent
from agentbook.agents.authoring.agents import RemoteAgent
from agentbook.base.errors import ConfigError
from agentbook.base.state import folders
from agentbook.base.state.values import Packed, digest_of, pack
from agentbook.durable.journal import state_store
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.journal.redaction import Redactor
from agentbook.durable.journal.state_fold import Values, changes_between
from agentbook.durable.runs.snapshots import RunSnapshot
from agentbook.jetstream.client.connection import Connection

_MOST_NAMED = 5


class InitialState:
    """Serialized values for new runs. Later changes of the user's objects do not affect it. Create it with `of`."""

    def __init__(self, packed: Mapping[str, Packed]) -> None:
        folders.check_count(len(packed))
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
        if state is not None and not isinstance(state, Mapping):  # pyright: ignore[reportUnnecessaryIsInstance] - user code
            raise ConfigError(f"Invalid state={state!r:.80}: expected a dict of names and values.")
        if not isinstance(what, BaseAgent) or isinstance(what, RemoteAgent):
            refuse_state(state)
            return cls({})
        values = {**what.initial_values, **(state or {})}
        for name in values:
            folders.check_name(name)
        return cls({name: pack(name, value, what.pickler) for name, value in values.items()})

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
        return self.digest

    async def edits_since(self, connection: Connection, run: RunSnapshot) -> list[str]:
        """Return what differs from a run's initial state, as parts for `Try.changes`, such as ``variable df``."""
        return [_part(name) for name in await self._other_names(connection, run)]

    async def warn_if_unused(self, connection: Connection, run: RunSnapshot) -> None:
        """Warn that an existing run keeps its own values, if some of these differ."""
        names = [name for name in await self._other_names(connection, run) if name in self._packed]
        if not names:
            return
        listed = ", ".join(names[:_MOST_NAMED])
        if len(names) > _MOST_NAMED:
            listed += f" and {len(names) - _MOST_NAMED} more"
        advice = "start a run with another id, or pass cell= instead of run_id="
        if run.origin is not None and run.origin.turn:
            advice = "run its %%turn cell again"
        warn(f"Run {run.run} keeps its own state, and does not use your changed {listed}. To use that, {advice}.")

    async def _other_names(self, connection: Connection, run: RunSnapshot) -> list[str]:
        if run.initial_state == self.digest or run.status == "purged":
            return []
        return list(changes_between(await state_store.initial_values(connection, run.initial_state), self.values))


def refuse_state(state: Mapping[str, object] | None) -> None:
    """Raise `ConfigError` if there are values for a run that cannot have a state."""
    if state is not None and len(state):
        raise ConfigError(
            "state= needs an agent that is defined in Python. Pass a workflow or a handler its values as input."
        )


def _part(name: str) -> str:
    if name.startswith(folders.FILE):
        return f"file {name.removeprefix(folders.FILE)}"
    return f"variable {name}"
