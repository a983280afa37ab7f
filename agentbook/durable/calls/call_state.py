"""`CallState`: one execution's private copy of the run's state. Its changes count once the call's result lists them."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Generator, Iterator, MutableMapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from agentbook.base.errors import OutcomeUnknown, UsageError, ValueNotJournalable
from agentbook.base.notices import RETURNED_BUT, UNCHANGED
from agentbook.base.state import folders
from agentbook.base.state.values import Changes, Objects, Packed, Values, pack, unpack
from agentbook.durable.calls.call_output import CallOutput
from agentbook.durable.calls.scopes import Scope
from agentbook.durable.journal import state_store, trust
from agentbook.durable.journal.fenced_writer import Writer
from agentbook.durable.journal.state_fold import changes_between


class CallState(MutableMapping[str, Any]):
    """The run's variables and files, as a running tool has them. Assign to a name, or change its value in place.

    A name that starts with ``./`` is a file, and its value is bytes. Two names never stay one object.
    """

    def __init__(self, values: Values, objects: Objects) -> None:
        self._stored = values
        self._objects = objects
        self._names = set(values)
        self._in_use: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._names:
            raise KeyError(name)
        if name not in self._in_use:
            self._in_use[name] = self._unpacked(name)
        return self._in_use[name]

    def _unpacked(self, name: str) -> Any:
        stored = self._stored[name]
        if stored.form == "pickle":
            raise UsageError(f"{name!r} is a {stored.kind}, which only the Python tool can use. Other tools get data.")
        return unpack(name, stored, self._objects)

    def __setitem__(self, name: str, value: Any) -> None:
        folders.check_name(name)
        self._names.add(name)
        self._in_use[name] = value

    def __delitem__(self, name: str) -> None:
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
            after = folders.files(folder)
        for name in before.keys() - after.keys():
            del self[name]
        self.update(after)

    def in_use(self) -> dict[str, Any]:
        """Return the values that the tool has read or assigned, and so may have changed."""
        return dict(self._in_use)


class StateScope(Scope):
    """Encloses the function of a tool that uses the run's state. Create it with `open`, inside the call's output.

    Attributes:
        values: the state from which the call starts.
        objects: the objects of those values.
        state: what the tool receives.
        packed: new values that are already serialized, as in the process of the Python tool.
    """

    __slots__ = ("_output", "objects", "packed", "state", "values", "writer")

    def __init__(self, writer: Writer, values: Values, objects: Objects) -> None:
        self.writer = writer
        self.values = values
        self.objects = objects
        self.state = CallState(values, objects)
        self.packed: dict[str, Packed] = {}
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
        """Store the values that the tool has changed, and list them for the record of its result.

        Raises:
            ValueNotJournalable: A value cannot be stored.
            OutcomeUnknown: Instead of that, if the call `may_not_repeat`: as a failure, it would be made again.
        """
        assert self._output is not None, "a call is running"
        try:
            changes, objects = await asyncio.to_thread(self._changes, self.state.in_use())
            await state_store.store(self.writer.connection, self.writer.place.run, objects)
        except ValueNotJournalable as error:
            if may_not_repeat:
                raise OutcomeUnknown(f"{RETURNED_BUT}{error}. {UNCHANGED}") from error
            raise UsageError(f"{error}. {UNCHANGED}") from error
        await trust.mark_values(self.writer.connection, changes)
        self._output.changed = changes

    def _changes(self, in_use: dict[str, Any]) -> tuple[Changes, Objects]:
        packed = {name: pack(name, value, known=self.objects) for name, value in in_use.items()} | self.packed
        after = {name: stored for name, stored in self.values.items() if name in self.state}
        after |= {name: value.stored for name, value in packed.items()}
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
