"""`CallState`: one execution's private copy of the run's state. Its changes count once the call's result lists them."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Generator, Iterator, MutableMapping
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

from agentbook.base.errors import UsageError, ValueNotJournalable, result_not_stored
from agentbook.base.notices import UNCHANGED
from agentbook.base.state import folders, links
from agentbook.base.state.values import Changes, Objects, Packed, Values, pack, pack_links, unpack, unpack_links
from agentbook.durable.calls.call_output import CallOutput
from agentbook.durable.calls.scopes import Scope
from agentbook.durable.journal import state_store, trust
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.state_fold import applied, changes_between


class CallState(MutableMapping[str, Any]):
    """The run's variables and files, as a running tool has them. Assign to a name, or change its value in place.

    A name that starts with ``./`` is a file, and its value is bytes. Variables that share an object keep sharing it.
    """

    def __init__(self, values: Values, objects: Objects) -> None:
        self._stored = values
        self._objects = objects
        self._names = set(folders.without_internal(values))
        self._in_use: dict[str, Any] = {}
        self._loaded: set[str] = set()
        self._joined: list[tuple[object, links.Link]] = []

    @cached_property
    def _links(self) -> list[links.Link]:
        return unpack_links(self._stored, self._objects)

    @cached_property
    def _linked(self) -> set[str]:
        """The data variables that share an object with another variable."""
        return {name for name in links.names_in(self._links) if self._stored[name].form == "data"}

    def __getitem__(self, name: str) -> Any:
        if name not in self._names:
            raise KeyError(name)
        self._load_linked(name)
        if name not in self._in_use:
            self._in_use[name] = self._unpacked(name)
        return self._in_use[name]

    def _unpacked(self, name: str) -> Any:
        stored = self._stored[name]
        if stored.form == "pickle":
            raise UsageError(f"{name!r} is a {stored.kind}, which only the Python tool can use. Other tools get data.")
        return unpack(name, stored, self._objects)

    def _load_linked(self, name: str) -> None:
        """Load a variable together with all that a change of it may affect."""
        if name not in self._linked or name in self._loaded:
            return
        neighbors = {frozenset(links.names_in([link]) & self._linked) for link in self._links}
        group: set[str] = set()
        reached = {name}
        while reached != group:
            group = reached
            reached = group.union(*(names for names in neighbors if names & group))
        loaded = {other: self._unpacked(other) for other in group}
        self._joined += links.join(loaded, self._links)
        self._in_use |= loaded
        self._loaded |= group

    def __setitem__(self, name: str, value: Any) -> None:
        folders.check_name(name)
        self._load_linked(name)
        self._names.add(name)
        self._in_use[name] = value

    def __delitem__(self, name: str) -> None:
        self._load_linked(name)
        self._names.remove(name)
        self._in_use.pop(name, None)

    def __contains__(self, name: object) -> bool:
        return name in self._names

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._names))

    def __len__(self) -> int:
        return len(self._names)

    def __repr__(self) -> str:
        return f"<CallState: {', '.join(self) or 'empty'}>"

    @contextmanager
    def checkout(self) -> Generator[Path]:
        """Write the run's files to a new temporary folder. Unless the block raises, its files then replace them.

        Example:
            >>> from agentbook import ToolCall, tool
            >>> @tool(state_only=True)
            ... def write_file(name: str, text: str, *, call: ToolCall) -> str:
            ...     with call.state.checkout() as folder:
            ...         (folder / name).write_text(text, encoding="utf-8")
            ...     return "Written."
        """
        before = {name: self[name] for name in self if name.startswith(folders.FILE)}
        with tempfile.TemporaryDirectory(prefix="agentbook-", ignore_cleanup_errors=True) as folder:
            folders.write_files(before, Path(folder))
            yield Path(folder)
            after = folders.read_files(folders.entries(Path(folder)))
        for name in before.keys() - after.keys():
            del self[name]
        self.update(after)

    def after(self) -> tuple[Values, dict[str, Packed]]:
        """Return the state that the tool leaves, and serialize the values that it has read or assigned."""
        in_use = dict(sorted(self._in_use.items()))
        packed = {name: pack(name, value, known=self._objects) for name, value in in_use.items()}
        values = {name: stored for name, stored in self._stored.items() if name in self or name in folders.INTERNAL}
        if not packed and len(values) == len(self._stored):
            return values, packed
        values |= {name: value.stored for name, value in packed.items()}
        values.pop(folders.LINKS, None)
        packed |= pack_links(self._links_after(in_use, values), values)
        return values | {name: value.stored for name, value in packed.items()}, packed

    def _links_after(self, in_use: dict[str, Any], values: Values) -> list[links.Link]:
        def in_others(link: links.Link) -> links.Link:
            return tuple(place for place in link if place[0] in values and place[0] not in in_use)

        untouched = [in_others(link) for link in self._links if self._loaded.isdisjoint(links.names_in([link]))]
        if len(in_use) < 2 and not self._joined:
            return untouched
        # Pickles are not loaded here. They keep their places, so the Python tool puts the changed objects there.
        return untouched + links.find(in_use, elsewhere=[(value, in_others(link)) for value, link in self._joined])


class StateScope(Scope):
    """Encloses the function of a tool that uses the run's state. Create it with `open`, inside the call's output.

    Attributes:
        values: the state from which the call starts.
        objects: the objects of those values.
        state: what the tool receives.
        packed: the values that the Python tool has serialized, or None for a name that it has deleted.
    """

    __slots__ = ("_output", "objects", "packed", "state", "values", "writer")

    def __init__(self, writer: Writer, values: Values, objects: Objects) -> None:
        self.writer = writer
        self.values = values
        self.objects: Objects = objects
        self.state = CallState(values, objects)
        self.packed: dict[str, Packed | None] = {}
        self._output = CallOutput.current()

    @classmethod
    async def open(cls, writer: Writer) -> StateScope:
        """Fetch the run's current state. Raises `JournalTruncated` if a value is missing."""
        values = writer.fold.run_state.values
        return cls(writer, values, await state_store.fetch_values(writer.connection, values.values()))

    @classmethod
    def current(cls) -> StateScope:
        """Return the scope of the running tool. Raises `UsageError` in any other code."""
        scope = cls.innermost()
        # A replay skips a step inside the tool, and with it any change that the step has made.
        if scope is None or scope._output is None or scope._output is not CallOutput.current():
            raise NoState(
                "call.state exists only in a running tool that declares it, and not in its steps, compensation or "
                "reconciler. Declare @tool(state_only=True) if it has no other effect, and otherwise "
                "@tool(replay=…, state=True)."
            )
        return scope

    @contextmanager
    def elsewhere(self) -> Generator[None]:
        """Enclose the tool's function in a thread or task that has not inherited the call's scopes."""
        assert self._output is not None, "a call is running"
        self._output.enter()
        try:
            with self:
                yield
        finally:
            self._output.leave()

    async def store_changes(self, *, may_not_repeat: bool) -> None:
        """Store the values that the tool has changed, list them for the record of its result, and empty the scope.

        Raises:
            ValueNotJournalable: A value cannot be stored.
            OutcomeUnknown: Instead of that, if the call `may_not_repeat`: as a failure, it would be made again.
        """
        assert self._output is not None, "a call is running"
        try:
            changes, objects = await asyncio.to_thread(self._changes)
            await state_store.store(self.writer.connection, self.writer.place.run, objects)
        except ValueNotJournalable as error:
            if may_not_repeat:
                raise result_not_stored(f"{error}. {UNCHANGED}") from error
            raise UsageError(f"{error}. {UNCHANGED}") from error
        finally:
            # Every task and timer of the call keeps this scope alive, even a cancelled timer until it is due.
            self.objects = {}
            self.packed = {}
            self.state = CallState({}, {})
        await trust.mark_values(self.writer.connection, changes)
        self._output.report["changed"] = changes

    def _changes(self) -> tuple[Changes, Objects]:
        after, packed = self.state.after()
        after = applied(after, {name: value and value.stored for name, value in self.packed.items()})
        packed |= {name: value for name, value in self.packed.items() if value}
        folders.check_names(after)
        changes = changes_between(self.values, after)
        objects: dict[str, bytes] = {}
        for name in changes.keys() & packed.keys():
            state_store.check_storable(name, packed[name], self.writer.redactor, self.objects)
            objects |= {digest: data for digest, data in packed[name].objects.items() if digest not in self.objects}
        return changes, objects


class CurrentState:
    """The descriptor behind `ToolCall.state`, which also works on the class, as `ToolCall.show` does."""

    def __get__(self, call: object, owner: object = None) -> CallState:
        return StateScope.current().state


class NoState(UsageError, AttributeError):
    """Also an AttributeError, so that `hasattr` and `inspect` work on `ToolCall`."""
