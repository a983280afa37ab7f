"""Finds the places that hold one and the same mutable object, and joins their copies again after loading.

Stored data stays a tree of copies, which every reader understands. The search looks into the standard containers,
dataclasses, Pydantic models and the instances of a script's own classes. Any other object, such as a table, is a leaf.
"""

# pyright: basic

from __future__ import annotations

import contextlib
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Mapping
from dataclasses import is_dataclass
from enum import Enum
from types import SimpleNamespace
from typing import Any

from pydantic import BaseModel, TypeAdapter

from agentbook.base import codec

Place = tuple[int | str, ...]
"""A variable's name, and then a step for each level: the name of an attribute, or the position of an item."""

Link = tuple[Place, ...]
"""The places of one object. The first is the one through which the places of its parts lead."""

LINKS: TypeAdapter[list[Link]] = TypeAdapter(list[Link], config={"defer_build": codec.DEFER_BUILD})

_ATOMS = frozenset({str, int, float, bool, bytes, type(None)})
_DICTS = frozenset({dict, OrderedDict, defaultdict, Counter})
_LISTS = frozenset({list, deque})


def _is_tuple(value: object) -> bool:
    kind = type(value)
    return kind is tuple or (issubclass(kind, tuple) and hasattr(kind, "_make"))


class _Attributes:
    """The attributes of an object that are searched. Those of a class or an enum's member belong to the process."""

    def __init__(self, value: object) -> None:
        self._value = value
        self.found: dict[str, object] = {}
        kind = type(value)
        is_record = kind.__module__ == "__main__" or is_dataclass(kind) or issubclass(kind, SimpleNamespace | BaseModel)
        if not is_record or issubclass(kind, type | Enum):
            return
        with contextlib.suppress(AttributeError):
            self.found = dict(object.__getattribute__(value, "__dict__"))
        slots = (name for base in kind.__mro__ for name in vars(base).get("__slots__", ()) if name[:2] != "__")
        for name in slots:
            with contextlib.suppress(AttributeError):  # not assigned
                self.found[name] = object.__getattribute__(value, name)

    def __getitem__(self, name: str) -> object:
        return self.found[name]

    def __setitem__(self, name: str, value: object) -> None:
        object.__setattr__(self._value, name, value)


def _parts(value: Any) -> Iterable[tuple[int | str, object]]:
    """Return each part with its step. They are copied at once, because another thread may be changing the value."""
    if type(value) in _DICTS:
        return enumerate(list(value.values()))
    if type(value) in _LISTS or _is_tuple(value):
        return enumerate(list(value))
    return _Attributes(value).found.items()


def _is_mutable(value: object) -> bool:
    """By Python's convention, an object that is hashed by its content never changes. Own classes may break that."""
    return type(value).__hash__ in (None, object.__hash__) or bool(_Attributes(value).found)


def _holds_only_atoms(value: Any) -> bool:
    """Spare the search a loop in Python over each row of a long list."""
    if type(value) is dict:
        return _ATOMS.issuperset(map(type, value.values()))
    return type(value) in (list, tuple) and _ATOMS.issuperset(map(type, value))


def _place(trail: Any) -> Place:
    steps = []
    while trail:
        trail, step = trail
        steps.append(step)
    return tuple(reversed(steps))


def find(*groups: Mapping[str, object], elsewhere: Iterable[tuple[object, Link]] = ()) -> list[Link]:
    """Return the links in and among some variables. An object's first place is its shortest in the earliest group.

    Args:
        elsewhere: objects with their places in variables that are not searched.
    """
    trails: dict[int, Any] = {}
    later: defaultdict[int, list[Place]] = defaultdict(list)
    for variables in groups:
        queue: deque[tuple[Iterable[tuple[int | str, Any]], Any]] = deque([(variables.items(), None)])
        while queue:
            parts, trail = queue.popleft()
            for step, part in parts:
                kind = type(part)
                if kind in _ATOMS:
                    continue
                if id(part) in trails:
                    later[id(part)].append(_place((trail, step)))
                    continue
                if kind is dict or kind is list or _is_mutable(part):
                    trails[id(part)] = trail, step
                elif not _is_tuple(part):
                    continue
                if not _holds_only_atoms(part):
                    queue.append((_parts(part), (trail, step)))
    for value, places in elsewhere:
        later[id(value)] += places
    found = ((_place(trails[key]), *places) if key in trails else tuple(places) for key, places in later.items())
    return [link for link in found if len(link) > 1]


def join(variables: dict[str, object], links: Iterable[Link]) -> list[tuple[object, Link]]:
    """Put each link's first object in its other places, as far as they exist and hold an object of the same class.

    Returns:
        Each link that has a place in these variables, with its object.
    """
    tree = _Places(variables)
    joined: list[tuple[object, Link]] = []
    for link in links:
        present = []
        for place in link:
            with contextlib.suppress(LookupError, TypeError):  # such as a cached property, which was not stored
                present.append((place, tree.get(place)))
        if not present:
            continue
        (_, first), *copies = present
        for place, copy in copies:
            if copy is not first and type(copy) is type(first):
                tree.put(place, first)
        joined.append((first, link))
    return joined


class _Places:
    """Reads and replaces the objects at places."""

    def __init__(self, variables: dict[str, object]) -> None:
        self._variables = variables
        self._keys: dict[int, tuple[object, list[object]]] = {}  # keeps each dict, so that its id is not reused

    def get(self, place: Place) -> Any:
        holder, key = self._slot(place)
        return holder[key]

    def put(self, place: Place, value: object) -> None:
        holder, key = self._slot(place)
        if _is_tuple(holder):
            items = list(holder)
            items[key] = value
            self.put(place[:-1], getattr(holder, "_make", tuple)(items))
        else:
            holder[key] = value

    def _slot(self, place: Place) -> tuple[Any, Any]:
        holder: Any = self._variables
        key: Any = place[0]
        for step in place[1:]:
            value = holder[key]
            if type(value) in _DICTS:
                if id(value) not in self._keys:
                    self._keys[id(value)] = value, list(value)
                holder, key = value, self._keys[id(value)][1][step]  # pyright: ignore[reportCallIssue, reportArgumentType]
            elif type(value) in _LISTS or _is_tuple(value):
                holder, key = value, step
            else:
                holder, key = _Attributes(value), step
        return holder, key


def names_in(links: Iterable[Link]) -> set[str]:
    return {str(place[0]) for link in links for place in link}
