"""Tells the user's changes of a global dict, list or set from those of a run (internals/calls.md, Edited data).

    RATES = {"DE": 16}     seen for the first time    counts as {"DE": 16}
    RATES["FR"] = 20       a tool, inside a `Watch`   counts as {"DE": 16}
    RATES["DE"] = 19       the user, outside          counts as {"DE": 19}

So a container counts with what the user's code alone would have put into it. That is also what it holds after a restart
and Run All, because recorded calls do not run again.
"""

from __future__ import annotations

import gc
import sys
import threading
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Self, cast

from agentbook.base.user_files import is_user_class, is_user_file
from agentbook.durable.calls.bytecode import compiled
from agentbook.durable.calls.code_fingerprints import captured_values
from agentbook.durable.calls.data_copies import (
    CONTAINERS,
    Summary,
    copy_again,
    copy_of,
    is_same,
    merged,
    summary_of,
)
from agentbook.durable.calls.scopes import Scope

LARGE = 10_000
"""A container with more values is compared around a whole run or block, and not around each call."""

_WATCHABLE = CONTAINERS | {tuple}
_FIRST_SWEEP = 64
_FARTHEST = 8
_MOST_ATTRIBUTES = 64


class _Container:
    """One of the user's containers.

    Attributes:
        summary: of the contents that count.
        is_watched: False if it is only captured by a function, and so keeps the summary of its first sight.
    """

    def __init__(self, value: object, *, is_watched: bool) -> None:
        self.value = value
        self.is_watched = is_watched
        copy = copy_of(value)
        self.summary = summary_of(copy.contents)
        self._last = copy if is_watched else copy_of(())
        self._own = self._last.contents
        self._watches = 0
        self._lock = threading.RLock()

    @property
    def is_large(self) -> bool:
        return self._last.size > LARGE

    def note_edits(self) -> None:
        """Count the changes since the last comparison as the user's, unless a run may be making them."""
        with self._lock:
            if self._watches or not self.is_watched or is_same(self.value, self._last.contents):
                return
            before = self._last
            self._last = copy_again(self.value, before)
            is_untouched = self._own is before.contents
            self._own = self._last.contents if is_untouched else merged(self._own, before.contents, self._last.contents)
            self.summary = summary_of(self._own)

    def begin_watch(self) -> None:
        with self._lock:
            self.note_edits()
            self._watches += 1

    def end_watch(self) -> None:
        with self._lock:
            self._watches -= 1
            if not (self._watches or is_same(self.value, self._last.contents)):
                self._last = copy_again(self.value, self._last)


class _Containers:
    """The containers that provenances have seen. A dict has no weak references, so each is held until a sweep."""

    def __init__(self) -> None:
        self.by_id: dict[int, _Container] = {}
        self._sweep_at = _FIRST_SWEEP
        self._lock = threading.RLock()

    def get(self, value: object, *, is_global: bool) -> _Container:
        with self._lock:
            known = self.by_id.get(id(value))
            if known is not None and (known.is_watched or not is_global):
                return known
            known = self.by_id[id(value)] = _Container(value, is_watched=is_global)
            if known.is_large or len(self.by_id) >= self._sweep_at:
                self._sweep()
            return known

    def before_collection(self, phase: str, info: Mapping[str, int]) -> None:
        if phase == "start" and info["generation"] == 2:
            self._sweep()

    def _sweep(self) -> None:
        for key, known in self.by_id.copy().items():
            if sys.getrefcount(known.value) <= 2:  # the attribute and the argument
                self.by_id.pop(key, None)
        self._sweep_at = max(_FIRST_SWEEP, 2 * len(self.by_id))


_containers = _Containers()
gc.callbacks.append(_containers.before_collection)


def summary_of_global(container: object) -> Summary:
    """Return what a global container counts as. The result is the same object until the user changes the container."""
    known = _containers.get(container, is_global=True)
    run = RunWatch.innermost() if known.is_large else None
    if run is not None:
        run.include(known)  # or each step of a block would compare it
    known.note_edits()
    return known.summary


def summary_of_captured(container: object, function: FunctionType) -> Summary:
    """Return what a container in a function's closure or defaults counts as."""
    known = _containers.by_id.get(id(container))
    if known is None:
        is_global = any(value is container for value in list(function.__globals__.values()))
        known = _containers.get(container, is_global=is_global)
    return summary_of_global(container) if known.is_watched else known.summary


class Watch(Scope):
    """Encloses code of a run. Until it ends, the changes of the containers with the ids `reach` are not the user's."""

    __slots__ = ("_included", "reach")

    def __init__(self, reach: Collection[int] = ()) -> None:
        self.reach = reach
        self._included: set[_Container] | None = None

    def __enter__(self) -> Self:
        self._included = set()
        for known in _watched(self.reach):
            self.include(known)
        return self.enter()

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.leave()
        with _including:
            included = self._included or ()
            self._included = None  # a suspended workflow outlives the scope
        for known in included:
            known.end_watch()

    def include(self, known: _Container) -> None:
        with _including:
            if self._included is not None and known not in self._included:
                known.begin_watch()
                self._included.add(known)


_including = threading.RLock()


class RunWatch(Watch):
    """Encloses a run's execution.

    A container that only tools can reach is watched only during calls. So the user can edit it while the model is
    replying, as the next cell of a Run All does if a ``%%turn`` cell does not wait.

    Attributes:
        in_calls: the ids of the containers that its calls can reach.
    """

    __slots__ = ("in_calls",)

    def __init__(self, throughout: Iterable[int] = (), in_calls: Iterable[int] = ()) -> None:
        self.in_calls = frozenset(in_calls)
        large = [id(known.value) for known in _watched(self.in_calls) if known.is_large]
        super().__init__([*throughout, *large])


class BlockWatch(RunWatch):
    """Encloses a block, whose own statements are the user's code."""

    __slots__ = ()


def watch_of_call(reach: Collection[int] = ()) -> Watch:
    """Return the scope for a tool or a step. `reach` adds to what the enclosing run can reach."""
    run = RunWatch.innermost()
    if isinstance(run, BlockWatch):
        return watch_of_awaited(reach)
    return Watch(reach if run is None else [*reach, *run.in_calls])


def watch_of_awaited(reach: Collection[int]) -> Watch:
    """Return the scope for code that the user's own code is waiting for, such as an evaluator or a block's step.

    No change is the user's meanwhile, so this also covers the small containers that are not known to be in its `reach`.
    """
    small = [id(known.value) for known in _watched(_containers.by_id.copy()) if not known.is_large]
    return Watch([*reach, *small])


def watch_of_thread() -> Watch:
    """Return the scope for a thread of the current call. A thread that is cancelled outlives its call."""
    call = Watch.innermost()
    return Watch(() if call is None else call.reach)


def _watched(ids: Iterable[int]) -> list[_Container]:
    found = map(_containers.by_id.get, ids)
    return [known for known in found if known is not None and known.is_watched]


def reach_of(values: Iterable[object]) -> set[int]:
    """Return the ids of the containers that code can change through these objects, such as ``mailer.outbox``."""
    reach: set[int] = set()
    seen: dict[int, object] = {}
    for _ in range(_FARTHEST):
        following: list[object] = []
        for value in values:
            if type(value) in _WATCHABLE:
                reach.add(id(value))
            elif id(value) not in seen:
                seen[id(value)] = value
                following += _referents(value)
        values = following
    return reach


def _referents(value: object) -> list[object]:
    kind = type(value)  # not `isinstance`: that would wake lazy proxies
    if kind is MethodType:
        return [cast("MethodType", value).__self__, cast("MethodType", value).__func__]
    if kind is BuiltinFunctionType:
        return [cast("BuiltinFunctionType", value).__self__]
    if kind is partial:
        fixed = cast("partial[object]", value)
        return [fixed.func, *fixed.args, *fixed.keywords.values()]
    if kind is FunctionType:
        return _variables_of(cast("FunctionType", value))
    is_class = issubclass(kind, type)
    own_class = cast("type", value) if is_class else kind
    if not is_user_class(own_class):  # a library's object may call the user back, as a `FunctionModel` does
        attributes = [] if is_class else _attributes(value)
        return [held for held in attributes if type(held) in (FunctionType, MethodType)]
    members = [member for base in filter(is_user_class, own_class.__mro__) for member in list(vars(base).values())]
    return members if is_class else [*members, *_attributes(value)]


def _attributes(instance: object) -> list[object]:
    """Return the values of an object's attributes. Unlike `vars`, this runs no code of its class."""
    if not type(instance).__dictoffset__ or type(instance) is ModuleType:
        return []
    held = gc.get_referents(instance)[:_MOST_ATTRIBUTES]
    dicts = [cast("dict[object, object]", item) for item in held if type(item) is dict]
    return [*held, *(item for values in dicts if len(values) <= _MOST_ATTRIBUTES for item in gc.get_referents(values))]


def _variables_of(function: FunctionType) -> list[object]:
    if not is_user_file(function.__code__.co_filename):
        return []
    named = [function.__globals__.get(name) for name in compiled(function.__code__).globals]
    return [*named, *captured_values(function).values()]
