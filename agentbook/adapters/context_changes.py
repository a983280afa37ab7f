"""Record what a tool changes in the objects that it receives, and repeat that in a replay.

See internals/any-library.md, Contexts. This module knows no library. Import its names from `api`.
"""

# pyright: basic, reportPrivateUsage=true

from __future__ import annotations

import dataclasses
import enum
import itertools
import json
import sys
import threading
import uuid
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import nullcontext, suppress
from functools import cached_property
from operator import is_
from types import SimpleNamespace
from typing import Any, NotRequired, TypedDict

from pydantic import BaseModel

from agentbook.base import codec
from agentbook.base.codec import scalars
from agentbook.base.credentials import CredentialFinder
from agentbook.base.errors import ValueNotJournalable
from agentbook.base.user_files import is_user_class
from agentbook.durable.calls.step_identity import is_serializable
from agentbook.durable.journal.error_locations import warn
from agentbook.durable.journal.redaction import Redactor

_MAX_PARTS = 50_000
"""How many entries and attributes are compared for one call, the shallowest first."""

_MAX_CELLS = 10_000
"""A larger table or array is compared only by its shape."""

_MAX_BYTES = 4_000_000
"""How much of its changes one call stores. They must never keep its result from being recorded."""

_MAX_STORED_CELLS = 1_000_000
"""A larger table is not serialized, which would take seconds and would rarely fit."""

_TOO_LARGE = "the change is too large: one call stores at most 4 MB, and no table of more than a million cells"
_OTHER_VALUE = "it had another value before the call"
_KEEP_ELSEWHERE = "Set such a value outside the tool, or keep it in a database."

_CHANGES_OF_ERROR = "_agentbook_changes"
"""The attribute in which a tool's error holds the payload of its call. An error's attributes are recorded with it."""

_SCALARS = frozenset({type(None), bool, int, float, str, *scalars.TO_STORED}) - {bytearray}

_ABSENT: Any = object()

Path = tuple[Any, ...]


@dataclasses.dataclass(frozen=True, eq=False)
class ContextStore:
    """Entries that a library keeps behind methods of its own.

    Attributes:
        read: returns the entries by key.
        write: sets one entry. It is also called after a change inside an entry.
        assigned: returns the keys that this call has set, if the library knows them. Others were set concurrently.
    """

    read: Callable[[], Mapping[Any, object]]
    write: Callable[[Any, Any], object]
    assigned: Callable[[], Collection[object]] | None = None


class RecordedChange(TypedDict):
    """One changed entry or attribute, as it is recorded.

    Attributes:
        where: its path for people, such as ``state['cart']``.
        lost: why a replay cannot repeat it. Such a change has no further fields but `overwrites`.
        overwrites: True if a replay without it would find older data in its place.
        path: the serialized keys that lead to it, after the name of a root.
        before: the digest of its earlier value; `after` is that of the new one. Empty for an absent one.
        value: its serialized new value, unless it was removed.
        in_place: True if a list was resized, so that other references to the list see the change.
        execution: identifies the execution that ran the call. `number` orders its calls by their end.
    """

    where: str
    lost: NotRequired[str]
    overwrites: NotRequired[bool]
    path: NotRequired[Any]
    before: NotRequired[str]
    after: NotRequired[str]
    value: NotRequired[Any]
    in_place: NotRequired[bool]
    execution: NotRequired[str]
    number: NotRequired[int]


class ContextSnapshot:
    """The entries and attributes of some named objects, the roots, at any depth. It copies no value."""

    def __init__(self, roots: Mapping[str, object]) -> None:
        self.roots = roots
        self._parts: dict[int, dict[Any, object]] = {}
        self._contents: dict[int, object] = {}
        self._objects: list[object] = []  # kept alive, so that their ids are not reused
        # An installed application's classes are not the user's by their files. Those of a client are not searched.
        self._packages = {_package_of(root) for root in roots.values() if _is_declared(type(root))} - {""}
        self._root_ids = set(map(id, roots.values()))
        budget = _MAX_PARTS
        queue = deque(roots.values())
        while queue and budget > 0:
            value = queue.popleft()
            if _is_scalar(value) or id(value) in self._parts or id(value) in self._contents:
                continue
            self._objects.append(value)
            parts = self._read(value)
            if parts is None:
                self._contents[id(value)] = _content_of(value)
            else:
                self._parts[id(value)] = parts
                budget -= len(parts)
                queue.extend(parts.values())

    def is_current(self) -> bool:
        """Return True if every object still has the very same parts. That is faster than a second snapshot."""
        for value in self._objects:
            before = self._parts.get(id(value))
            after = self._read(value)
            if before is None or after is None:
                is_same = before is after and self._contents[id(value)] == _content_of(value)
            else:
                is_same = before.keys() == after.keys() and all(map(is_, before.values(), map(after.get, before)))
            if not is_same:
                return False
        return True

    def _read(self, value: object) -> dict[Any, object] | None:
        is_watched = id(value) in self._root_ids or _package_of(value) in self._packages
        try:
            return _parts_of(value, is_watched=is_watched)
        except Exception:  # noqa: BLE001 - an unreadable object must not fail a call that has had its effect
            return None

    def at(self, path: Path) -> Any:
        """Return the object at a path, or `_ABSENT`."""
        value = self.roots.get(path[0], _ABSENT)
        for key in path[1:]:
            value = self._parts.get(id(value), {}).get(key, _ABSENT)
        return value

    def outline(self, value: object, *, with_ids: bool = False) -> Any:
        """Return a value as JSON that is equal in every process. A client or the like counts only with its class.

        Args:
            with_ids: tell large tables of one shape apart by their ids, which are valid only in this process.

        Raises:
            RecursionError: the value is too deep, or has too many paths, as objects that refer to each other do.
        """
        visits = itertools.count()

        def visit(value: object, ancestors: tuple[int, ...]) -> Any:
            if next(visits) > 2 * _MAX_PARTS:
                raise RecursionError
            if _is_scalar(value):
                return codec.encode(value) if is_serializable(value) else repr(value)
            if with_ids and isinstance(self._contents.get(id(value)), list):
                return id(value)
            parts = self._parts.get(id(value))
            if parts is None or id(value) in ancestors:
                return [type(value).__name__, self._contents.get(id(value))]
            ancestors = (*ancestors, id(value))
            return [type(value).__name__, {repr(key): visit(part, ancestors) for key, part in parts.items()}]

        return visit(value, ())

    def differences(self, later: ContextSnapshot) -> Iterator[Path]:
        """Yield the paths at which a later snapshot of the same roots has other values."""
        seen: set[int] = set()
        queue: deque[tuple[Path, object]] = deque(((name,), root) for name, root in self.roots.items())
        while queue:
            path, holder = queue.popleft()
            if id(holder) in seen:
                continue
            seen.add(id(holder))
            if id(holder) in self._contents:
                content = self._contents[id(holder)]
                if later._contents.get(id(holder), content) != content:
                    yield path
            before = self._parts.get(id(holder))
            after = later._parts.get(id(holder))
            if before is None or after is None:
                continue
            if isinstance(holder, list | deque) and len(before) != len(after):
                yield path
                continue
            for key in {**before, **after}:
                old = before.get(key, _ABSENT)
                new = after.get(key, _ABSENT)
                if old is not new:
                    if _is_assignment(holder, key, old, new) and not self._is_equal(old, later, new):
                        yield (*path, key)
                elif id(old) in self._parts or id(old) in self._contents:
                    queue.append(((*path, key), old))

    def _is_equal(self, old: object, later: ContextSnapshot, new: object) -> bool:
        is_opaque = id(old) in self._contents and self._contents[id(old)] is None
        if old is _ABSENT or new is _ABSENT or is_opaque:
            return False
        try:
            return self.outline(old, with_ids=True) == later.outline(new, with_ids=True)
        except RecursionError:
            return False

    def describe(self, path: Path) -> str:
        """Return a path as Python code."""
        text = str(path[0])
        for length, key in enumerate(path[1:], 1):
            holder = self.at(path[:length])
            is_indexed = isinstance(holder, dict | list | tuple | deque | set | ContextStore)
            text += f"[{key!r}]" if is_indexed else f".{key}"
        return text


class ContextChanges:
    """Records and restores the changes of the calls in one execution. Thread-safe.

    Args:
        recorded: returns the tool and the payload of each call whose changes the journal holds.
    """

    def __init__(self, redactor: Redactor, recorded: Callable[[], Iterable[tuple[str, Any]]]) -> None:
        self._redactor = redactor
        self._recorded = recorded
        self._execution = uuid.uuid4().hex[:8]
        self._numbers = itertools.count(1)
        self._history: dict[str | None, list[RecordedChange]] = {self._execution: []}
        self._lock = threading.Lock()

    def since(self, before: ContextSnapshot) -> list[RecordedChange]:
        """Return what has changed since a snapshot, to be stored with the call's result."""
        changes: list[RecordedChange] = []
        room = _MAX_BYTES
        with self._lock:
            if before.is_current():
                return changes
            after = ContextSnapshot(before.roots)
            number = next(self._numbers)
            for path in before.differences(after):
                changes.append(self._change(path, before, after, number, room))
                room -= len(json.dumps(changes[-1]))
            self._history[self._execution] += changes
        return changes

    @staticmethod
    def attach(error: BaseException, payload: Mapping[str, object]) -> None:
        """Let the payload of a call that has raised be recorded with its error."""
        vars(error)[_CHANGES_OF_ERROR] = payload

    @staticmethod
    def detach(error: BaseException | None) -> dict[str, Any]:
        """Remove and return the payload of an error, before the user's code receives that error."""
        payload = None if error is None else vars(error).pop(_CHANGES_OF_ERROR, None)
        return payload if isinstance(payload, dict) else {}

    @staticmethod
    def are_lost(payload: Mapping[str, Any]) -> bool:
        """Return True if only another execution of the call can make all its changes."""
        return "is_untrusted" not in payload and any("lost" in change for change in payload.get("changes", ()))

    def _change(
        self, path: Path, before: ContextSnapshot, after: ContextSnapshot, number: int, room: int
    ) -> RecordedChange:
        where = self._redactor.text(before.describe(path))
        old = before.at(path)
        new = after.at(path)
        overwrites = old is not _ABSENT and old is not None
        too_large = RecordedChange(where=where, lost=_TOO_LARGE, overwrites=overwrites)
        if _is_table(new) and new.size > _MAX_STORED_CELLS:
            return too_large
        try:
            stored: Any = {"path": codec.encode(list(path))}
            if new is not _ABSENT:
                stored["value"] = codec.encode(new)
            digests = {"before": self._digest(before, path), "after": self._digest(after, path)}
        except (ValueNotJournalable, RecursionError):
            reason = f"a value of type {type(new).__name__} cannot be stored"
            return {"where": where, "lost": reason, "overwrites": overwrites}
        if len(json.dumps(stored)) > room:  # before the search for secrets, which is slower
            return too_large
        # A replay must not put a placeholder where the next tool expects the secret.
        if self._redactor.value(stored) != stored or _has_credential(path, stored.get("value")):
            # Correct programs renew an expired token. A resized list has other data besides the secret.
            return {"where": where, "lost": "it holds a secret, which is never stored", "overwrites": old is new}
        stored |= {"in_place": old is new, "execution": self._execution, "number": number}
        return {"where": where, **stored, **digests}  # pyright: ignore[reportReturnType]

    def _digest(self, snapshot: ContextSnapshot, path: Path) -> str:
        value = snapshot.at(path)
        if value is _ABSENT:
            return ""
        return codec.digest(self._redactor.value(snapshot.outline(value)))[:16]

    def restore(
        self, tool: str, payload: Mapping[str, Any], roots: Mapping[str, object], report: Callable[[str], None]
    ) -> str | None:
        """Repeat the ``changes`` of a call's payload on the objects that it receives now.

        Args:
            report: receives a warning about a missing value that leaves no wrong data behind. A client or a token that
                is created on first use is missing in every recovery of a correct program.

        Returns:
            The description of any other missing change, for `Rereads.note_gap`.
        """
        if "changes" not in payload:
            return None
        is_untrusted = "is_untrusted" in payload  # from a file, so decoding must run no code of the values' classes
        missing: dict[str, str] = {}
        gaps: dict[str, str] = {}
        with self._lock:
            now = ContextSnapshot(roots)
            for change in payload["changes"]:
                try:
                    problem = change.get("lost") or self._restore(change, now, is_untrusted=is_untrusted)
                except Exception as error:  # noqa: BLE001 - classes, setters and validators are user code
                    problem = f"restoring it raised {type(error).__name__}"
                if not problem:
                    continue
                is_gap = not is_untrusted and ("lost" not in change or change.get("overwrites"))
                found = gaps if is_gap else missing
                found[change["where"]] = problem
        consequence = "It is not run again, and that change is missing now"
        if missing:
            report(_about_missing(tool, consequence, missing))
        return _about_missing(tool, consequence, gaps) if gaps else None

    def _restore(self, change: Any, now: ContextSnapshot, *, is_untrusted: bool) -> str | None:
        path = _path_of(change)
        present = self._digest(now, path)
        if present == change["after"] != change["before"]:  # a large table may have replaced one of its shape
            return None
        if present != change["before"]:
            # Concurrent calls replay in any order, and an object that outlives its block has all the changes already.
            earlier, later = self._related(change)
            if any(self._digest(now, _path_of(other)) == other["after"] for other in later):
                return None
            if not any(present in (other["before"], other["after"]) for other in earlier):
                return _OTHER_VALUE
        value = _ABSENT
        if "value" in change:
            with codec.untrusted() if is_untrusted else nullcontext():
                value = codec.decode(change["value"])
            if is_untrusted and not codec.equal(codec.encode(value), change["value"]):
                return "a recording cannot restore an object of its class"
        _put(now, path, value, in_place=change["in_place"])
        return None

    def _related(self, change: Any) -> tuple[list[Any], list[Any]]:
        """Return its execution's earlier changes at the same path, and the later ones at, above or below that path."""
        execution = change["execution"]
        if execution not in self._history:
            recorded = (other for _, payload in self._recorded() for other in payload["changes"])
            self._history[execution] = [other for other in recorded if other.get("execution") == execution]
        others: list[Any] = [other for other in self._history[execution] if "lost" not in other]
        earlier = [other for other in others if other["number"] < change["number"] and other["path"] == change["path"]]
        later = [other for other in others if other["number"] > change["number"] and _overlap(other, change)]
        return earlier, later


def warn_of_lost_changes(tool: str, payload: Mapping[str, Any]) -> None:
    """Warn if a call that has just run has made a change that cannot be stored."""
    lost = {change["where"]: change["lost"] for change in payload.get("changes", ()) if "lost" in change}
    if lost:
        warn(_about_missing(tool, "After a crash and in any other replay, that change will be missing", lost))


def about_failed_change(tool: str, error: BaseException) -> str:
    """Return the warning for an unsafe call whose outcome is unknown, so that nothing is recorded of its changes."""
    return (
        f"Tool {tool} changed its arguments or its context, and then raised {type(error).__name__}, so its outcome is "
        "unknown. A replay will lack that change. Make it after the tool's effect has succeeded."
    )


def _about_missing(tool: str, consequence: str, reasons: Mapping[str, str]) -> str:
    where, reason = next(iter(reasons.items()))
    others = f" The same holds for {len(reasons) - 1} more of its changes." if len(reasons) > 1 else ""
    advice = "Create that object again before each run." if reason == _OTHER_VALUE else _KEEP_ELSEWHERE
    return f"Tool {tool} changed {where} when it ran. {consequence}, because {reason}.{others} {advice}"


def _path_of(change: Any) -> Path:
    with codec.untrusted():
        keys: Any = codec.decode(change["path"])
    return tuple(keys)


def _overlap(one: Any, other: Any) -> bool:
    return all(key == other_key for key, other_key in zip(one["path"], other["path"], strict=False))


def _has_credential(path: Path, stored: object) -> bool:
    """Return True if a value, or a part of it, is named like a credential. The user has not chosen to store it."""
    finder = CredentialFinder()
    finder.body({str(path[-1]): stored})
    return bool(finder.secrets)


def _put(now: ContextSnapshot, path: Path, value: Any, *, in_place: bool) -> None:
    present = now.at(path)
    name, *keys = path
    if in_place and isinstance(present, list | deque):
        items = list(value)
        restored = ContextSnapshot({"items": items})
        for index, (old, new) in enumerate(zip(present, items, strict=False)):
            if now.outline(old, with_ids=True) == restored.outline(new, with_ids=True):
                items[index] = old  # other objects may refer to it
        present.clear()
        present.extend(items)
    elif keys:
        _assign(now.at(path[:-1]), keys[-1], value)
    else:
        raise TypeError("an argument cannot be replaced")
    root = now.roots[name]
    if isinstance(root, ContextStore) and (len(keys) > 1 or in_place):
        root.write(keys[0], root.read()[keys[0]])


def _assign(holder: Any, key: Any, value: object) -> None:
    is_removed = value is _ABSENT
    if holder is _ABSENT or (is_removed and isinstance(holder, ContextStore)):
        raise LookupError(key)
    if isinstance(holder, ContextStore):
        holder.write(key, value)
    elif isinstance(holder, set):
        method = holder.discard if is_removed else holder.add
        method(key)
    elif isinstance(holder, dict | list | deque) and is_removed:
        del holder[key]
    elif isinstance(holder, dict | list | deque):
        holder[key] = value
    elif is_removed:
        delattr(holder, key)
    else:
        setattr(holder, key, value)


def _is_assignment(holder: object, key: object, old: object, new: object) -> bool:
    """Return False for the work of a concurrent call, and for an attribute that only caches a client or the like."""
    if isinstance(holder, ContextStore):
        return holder.assigned is None or key in holder.assigned()
    if isinstance(holder, dict | list | deque | set) or not (old is _ABSENT or old is None):
        return True
    is_cache = str(key).startswith("_") or isinstance(getattr(type(holder), str(key), None), cached_property)
    return not is_cache or is_serializable(new)


def _parts_of(value: Any, *, is_watched: bool) -> dict[Any, object] | None:
    """Return the entries or attributes of a value. Return None for another package's object, such as a client."""
    kind = type(value)  # not `isinstance`, which a proxy would answer with its own code
    if kind is ContextStore:
        return dict(value.read())
    if issubclass(kind, dict):
        return dict(value)
    if issubclass(kind, list | tuple | deque):
        return dict(enumerate(list(value)))
    if issubclass(kind, set | frozenset):
        return dict.fromkeys(list(value), True)
    if issubclass(kind, type) or _is_table(value):
        return None
    is_own = is_user_class(kind)
    if not (is_own or is_watched or _is_declared(kind)):
        return None
    attributes = _attributes_of(value)
    return {name: part for name, part in attributes.items() if is_own or not name.startswith("_")}


def _attributes_of(value: Any) -> dict[str, object]:
    attributes: dict[str, object] = {}
    with suppress(TypeError):
        attributes |= vars(value)
    if issubclass(type(value), BaseModel):
        return attributes | (value.__pydantic_extra__ or {}) | (value.__pydantic_private__ or {})
    for kind in type(value).__mro__:
        for name in vars(kind).get("__slots__", ()):
            with suppress(AttributeError):
                attributes[name] = object.__getattribute__(value, name)
    return {name: part for name, part in attributes.items() if not name.startswith("__")}


def _content_of(value: Any) -> object:
    """Return what shows a change within a table or an array; None for other objects."""
    if not _is_table(value):
        return None
    if value.size <= _MAX_CELLS:
        with suppress(ValueNotJournalable):
            return codec.digest(codec.encode(value))
    return list(value.shape)


def _is_table(value: object) -> bool:
    return _package_of(value) in ("pandas", "numpy") and hasattr(value, "shape")


def _is_scalar(value: object) -> bool:
    return type(value) in _SCALARS or issubclass(type(value), enum.Enum)


def _package_of(value: object) -> str:
    """Return the top-level package of a value's class; empty for the standard library's."""
    package = str(type(value).__module__).partition(".")[0]
    return "" if package in sys.stdlib_module_names else package


def _is_declared(kind: type) -> bool:
    return issubclass(kind, BaseModel | SimpleNamespace) or dataclasses.is_dataclass(kind)
