"""Steps that change what they were given (internals/calls.md, Changed arguments).

After ``await run.step("load", load, rows)``, the code may read `rows`. A replay does not call `load`, so the step's
value is stored with the changes of `rows`, and `restore` repeats them in place. Where it cannot, the user is asked.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from operator import is_not
from types import NoneType, SimpleNamespace
from typing import Any, NamedTuple, TypedDict, cast

from pydantic import BaseModel, JsonValue

from agentbook.base import codec
from agentbook.base.codec.changed_classes import Classes, as_of, classes_in
from agentbook.base.errors import JournalError, ValueNotJournalable
from agentbook.durable.calls.step_identity import ARGUMENT, is_serializable, stable_form
from agentbook.durable.journal.records import StepValue
from agentbook.durable.journal.redaction import Redactor

_SCALARS = frozenset({str, int, float, bool, bytes, NoneType})
_ABSENT = object()

Items = dict[Any, Any]
"""The contents of a part: the items of a list by index, the members of a set as keys, or an object's attributes."""


class Mutation(TypedDict, total=False):
    """The field `mutated` of a step's value. A *part* is a container or an object in the arguments, named by its path.

    Attributes:
        execution: identifies the execution of the code in which the step ran.
        digest: of the arguments after the step, with `classes` as in a step's first record.
        counts: how many items of each part have changed.
        changes: the serialized `_Change` of each part. Absent if they are `lost`, or another running step had the part.
        lost: True if no replay can repeat the change: it has a secret, or is one of a table or an array.
        returned: True if the step has returned an argument, so that the code can do without the change.
        own_fields: the flags and strings that a method has changed in its object, each with a digest of the old value.
    """

    execution: str
    digest: str
    classes: Classes
    counts: dict[str, int]
    changes: JsonValue
    lost: bool
    returned: bool
    own_fields: dict[str, str]


class _Change(NamedTuple):
    """How one part has changed. An item in `moved` is the path of another part, whose identity must be kept."""

    removed: list[object]
    assigned: Items
    moved: list[object]

    @property
    def size(self) -> int:
        return len(self.removed) + len(self.assigned)


class Restored(NamedTuple):
    """A part, with a shallow copy of it as the mutation in `value` has left it."""

    part: object
    copy: Any
    value: StepValue


class Given:
    """The arguments and the `self` of one call. Create it when the code makes the call, before anything changes them.

    Args:
        digest: of the arguments.
        mutable: as in `StepCall`.

    Attributes:
        is_passed: True once the function has received these objects.
        is_running: True from then until it has returned.
        is_settled: True once it has received them, or `restore` was called.
    """

    __slots__ = (
        "_before",
        "_digest",
        "_has_other_values",
        "_own_fields",
        "_owner",
        "_root",
        "is_passed",
        "is_running",
        "is_settled",
    )

    def __init__(
        self, args: tuple[object, ...], kwargs: Mapping[str, object], digest: str, mutable: Mapping[str, object]
    ) -> None:
        self.is_passed = self.is_running = self.is_settled = False
        self._root = {**dict(enumerate(args)), **kwargs}
        self._digest = digest
        self._owner = mutable.get("self")
        self._own_fields: dict[str, object] = {}
        self._before: dict[int, tuple[object, Any]] = {}  # each part by its id, with a shallow copy
        self._has_other_values = False
        self._copy_parts({id(value) for name, value in mutable.items() if name.startswith(ARGUMENT)})

    def _copy_parts(self, ignored: Collection[int]) -> None:
        pending = [value for value in self._root.values() if type(value) not in _SCALARS]
        while pending:
            part = pending.pop()
            if id(part) in self._before or id(part) in ignored:  # the latter are clients, which cannot be serialized
                continue
            copy = _shallow_copy(part)
            if copy is None:
                self._has_other_values = True
                continue
            self._before[id(part)] = part, copy
            items: Any = cast("Items", copy).values() if isinstance(copy, dict) else copy
            if _SCALARS.issuperset(map(type, items)):
                continue
            if isinstance(copy, set):  # its members have no paths
                self._has_other_values = True
            else:
                pending += [item for item in items if type(item) not in _SCALARS]

    def pass_to_function(self) -> None:
        self.is_passed = self.is_running = self.is_settled = True
        if self._owner is not None and is_serializable(self._owner, stable=True):
            self._own_fields = _flags_and_strings(self._owner)

    def mutation(self, returned: object, running: Iterable[Given], redactor: Redactor) -> Mutation:
        """Describe what has changed since the call. `running` has the arguments of the other steps in flight."""
        self.is_running = False
        values = cast("tuple[object, ...]", returned) if type(returned) is tuple else (returned,)
        results = {id(value) for value in values if type(value) not in _SCALARS}
        try:
            mutation = self._change_of_arguments(running, redactor)
        except RuntimeError:  # another thread has resized a dict, and this step's value must be stored all the same
            mutation = Mutation(digest="")
        if mutation and any(id(value) in results for value in self._root.values()):
            if "changes" in mutation:
                mutation["returned"] = True
            else:
                mutation = Mutation()
        if self._own_fields and id(self._owner) not in results:
            now = _flags_and_strings(self._owner)
            changed = {name: _digest(old) for name, old in self._own_fields.items() if now.get(name) != old}
            if changed:
                mutation["own_fields"] = changed
        return mutation

    def _change_of_arguments(self, running: Iterable[Given], redactor: Redactor) -> Mutation:
        changed = [key for key, (part, copy) in self._before.items() if _differs(part, copy)]
        if not (changed or self._has_other_values):
            return Mutation()
        stored = self._serialized()
        mutation = Mutation(digest=codec.digest(stored))
        if mutation.get("digest") == self._digest and not any(_is_reordered(*self._before[key]) for key in changed):
            return Mutation()
        classes = classes_in(stored)
        if classes:
            mutation["classes"] = classes
        paths = {id(part): path for path, part in reversed(self._parts_by_path().items())}
        changes = {paths[key]: self._change_of(key, paths) for key in changed}
        mutation["counts"] = {path: each.size for path, each in changes.items()}
        if any(other.is_running and other.has_any(changed) for other in running):
            return mutation  # a change may be that step's, which would make it again after a crash
        with suppress(ValueNotJournalable):
            encoded = codec.encode({path: list(change) for path, change in changes.items()})
            if changes and redactor.value(encoded) == encoded:
                mutation["changes"] = encoded
        if "changes" not in mutation:
            mutation["lost"] = True
        return mutation

    def _change_of(self, key: int, paths: Mapping[int, str]) -> _Change:
        part, copy = self._before[key]
        old = _items(copy)
        new = _items(_shallow_copy(part))
        kept = [name for name in old if name in new]
        if isinstance(part, dict) and kept != list(new)[: len(kept)]:  # its order has changed
            kept = []
        same = {name for name in kept if old[name] is new[name]}
        assigned = {name: item for name, item in new.items() if name not in same}
        moved = {name: paths[id(item)] for name, item in assigned.items() if id(item) in paths}
        staying = set(kept)
        return _Change([name for name in old if name not in staying], assigned | moved, list(moved))

    def _parts_by_path(self) -> dict[str, object]:
        """Return the parts as they were at the call. One that occurs twice has two paths."""
        parts: dict[str, object] = {}
        visited: set[int] = set()
        pending = deque([("", self._root)])
        while pending:
            parent, items = pending.popleft()
            for name, item in items.items():
                if id(item) not in self._before:
                    continue
                path = f"{parent}[{name!r}]"
                parts[path] = item
                if id(item) not in visited:
                    visited.add(id(item))
                    pending.append((path, _items(self._before[id(item)][1])))
        return parts

    def _serialized(self) -> JsonValue:
        args = [value for name, value in self._root.items() if isinstance(name, int)]
        kwargs = {name: value for name, value in self._root.items() if isinstance(name, str)}
        _, stored = serialized_arguments(args, kwargs, {})
        return stored

    def has_any(self, ids: Iterable[int]) -> bool:
        return any(key in self._before for key in ids)

    def restore(
        self, value: StepValue, restored: dict[int, Restored], executed: Sequence[Given], running: Sequence[Given]
    ) -> bool:
        """Repeat the mutation of a recorded value, unless it is there already. Return False if the code would lack it.

        Args:
            restored: the latest restoration of each part, by its id. This call adds to it.
            executed: the arguments of those steps of the group that have just run, without the mutation.
            running: the arguments of the steps in flight.
        """
        self.is_settled = True
        mutation = _mutation_in(value)
        if self._lacks_own_fields(mutation):
            return False
        if "digest" not in mutation:
            return True
        return self._restore_arguments(value, restored, executed, running) or "returned" in mutation

    def _lacks_own_fields(self, mutation: Mutation) -> bool:
        now = _flags_and_strings(self._owner)
        return any(name in now and _digest(now[name]) == old for name, old in mutation.get("own_fields", {}).items())

    def _restore_arguments(
        self, value: StepValue, restored: dict[int, Restored], executed: Sequence[Given], running: Sequence[Given]
    ) -> bool:
        mutation = _mutation_in(value)
        parts = self._parts_by_path()
        counts = {id(parts.get(path)): count for path, count in mutation.get("counts", {}).items()}
        if not counts.keys() <= self._before.keys() or any(other.has_any(counts) for other in executed):
            return False
        touched = [key for key in counts if _differs(*self._before[key])]
        by_steps = [restored[key] for key in touched if key in restored and not _differs(*restored[key][:2])]
        if any(_mutation_in(each.value).get("execution") != mutation.get("execution") for each in by_steps):
            return False  # neither step has seen the other's change
        if (touched or not counts) and self._is_as_after(mutation):  # a digest lacks the order of a dict
            return True
        if not counts or any(other.is_passed and other.has_any(counts) for other in running):
            return False
        if len(by_steps) < len(touched):
            # The code's own tasks have made the changes while the step ran, and have now made as many again.
            return not by_steps and all(self._change_of(key, {}).size >= count for key, count in counts.items())
        # Of the steps that share a part, each has recorded the changes of those before it.
        if any(each.value.seq > value.seq for each in by_steps):
            return len(by_steps) == len(counts) and not self._has_other_values
        if not self._apply(mutation, parts):
            return False
        for key in counts:
            part, _ = self._before[key]
            restored[key] = Restored(part, _shallow_copy(part), value)
        return True

    def _is_as_after(self, mutation: Mutation) -> bool:
        try:
            stored = self._serialized()
        except RuntimeError:  # as in `mutation`
            return False
        classes = mutation.get("classes")
        if classes and classes != classes_in(stored):
            stored = as_of(stored, classes)
        return codec.digest(stored) == mutation.get("digest")

    def _apply(self, mutation: Mutation, parts: Mapping[str, object]) -> bool:
        """Make the recorded changes, and undo them unless the arguments then are as they were after the step."""
        if "changes" not in mutation:
            return False
        contents: dict[str, Items] = {}
        try:
            for path, fields in cast("dict[str, list[Any]]", codec.decode(mutation["changes"])).items():
                change = _Change(*fields)
                items = _items(self._before[id(parts[path])][1])
                for name in change.removed:
                    del items[name]
                contents[path] = items | change.assigned | {name: parts[change.assigned[name]] for name in change.moved}
        except (JournalError, KeyError):  # a class is missing, or the arguments have other parts
            return False
        filled = {id(parts[path]) for path in contents}
        has_other_changes = any(_differs(*each) for key, each in self._before.items() if key not in filled)
        for path, items in contents.items():
            _fill(parts[path], items)
        if has_other_changes or self._is_as_after(mutation):
            return True
        for path in contents:  # the step has also changed a table or an array
            _fill(parts[path], _items(self._before[id(parts[path])][1]))
        return False


def is_lost(value: StepValue) -> bool:
    """Return whether a step has changed an argument in a way that no replay can repeat."""
    return bool(value.mutated) and "lost" in _mutation_in(value)


def _mutation_in(value: StepValue) -> Mutation:
    return cast("Mutation", value.mutated)


def has_only_scalars(args: Iterable[object], kwargs: Mapping[str, object]) -> bool:
    return _SCALARS.issuperset(map(type, args)) and _SCALARS.issuperset(map(type, kwargs.values()))


def serialized_arguments(
    args: Sequence[object], kwargs: Mapping[str, object], mutable: dict[str, object]
) -> tuple[object, JsonValue]:
    """Return the values that identify some arguments, and their serialized form. Others are added to `mutable`."""
    values: object = [list(args), dict(kwargs)]
    try:
        return values, codec.encode(values, "arguments", stable=True)
    except ValueNotJournalable:
        values = [
            [stable_form(f"{ARGUMENT}{number}", value, mutable) for number, value in enumerate(args, 1)],
            {name: stable_form(ARGUMENT + name, value, mutable) for name, value in kwargs.items()},
        ]
        return values, codec.encode(values, "arguments", stable=True)


def _shallow_copy(value: object) -> Any:
    """Return the contents of a part as a list, a set or a dict, or None for a value that is no part."""
    if isinstance(value, dict):
        return dict(cast("Items", value))
    if isinstance(value, (list, tuple)):
        return list(cast("list[object]", value))
    if isinstance(value, set):
        return set(cast("set[object]", value))
    if isinstance(value, BaseModel | SimpleNamespace) or dataclasses.is_dataclass(type(value)):
        return dict(vars(value)) if hasattr(value, "__dict__") else None
    return None


def _items(copy: Any) -> Items:
    if isinstance(copy, list):
        return dict(enumerate(cast("list[object]", copy)))
    return dict.fromkeys(cast("set[object]", copy)) if isinstance(copy, set) else dict(copy)


def _fill(part: Any, items: Items) -> None:
    if isinstance(part, list):
        part[:] = [items[index] for index in range(len(items))]
    elif isinstance(part, set):
        part.clear()
        cast("set[object]", part).update(items)
    else:
        target = cast("Items", part if isinstance(part, dict) else vars(part))
        if isinstance(part, BaseModel):
            part.model_fields_set.update(name for name in items if items[name] is not target.get(name, _ABSENT))
        target.clear()
        for name, item in items.items():  # not `update`, which a `Counter` redefines
            target[name] = item


def _differs(part: object, copy: Any) -> bool:
    """Return whether a part has other items than its copy. It calls no `__eq__` of the user's values."""
    now = _shallow_copy(part)
    if isinstance(now, set):
        return now != copy
    if len(now) != len(copy) or any(map(is_not, now, copy)):
        return True
    return isinstance(now, dict) and any(map(is_not, cast("Items", now).values(), copy.values()))


def _is_reordered(part: object, copy: Any) -> bool:
    return isinstance(part, dict) and list(cast("Items", part)) != list(copy)


def _flags_and_strings(owner: object) -> dict[str, object]:
    """Return the fields of a method's object that are flags, strings or None. A number may only count its calls."""
    fields: dict[str, object] = getattr(owner, "__dict__", {})
    return {name: value for name, value in fields.items() if isinstance(value, bool | str | None)}


def _digest(value: object) -> str:
    return codec.digest(codec.encode(value))[:8]
