"""Copies of the user's dicts, lists and sets: how to take, compare, merge and digest them (see `watched_data.py`).

A copy has containers of its own, and shares all other values with the original. So ``==`` compares it with the original
in C, and calls no ``__eq__`` of a value that is still in its place.
"""

from __future__ import annotations

import hashlib
import re
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Collection, Iterable
from dataclasses import is_dataclass
from datetime import date, time, timedelta
from enum import Enum
from functools import lru_cache
from itertools import chain
from numbers import Number
from pathlib import PurePath
from types import FunctionType, NoneType
from typing import Any, NamedTuple, cast
from uuid import UUID

from pydantic import BaseModel

from agentbook.base.credentials import names_credential
from agentbook.base.notices import redacted_by_books
from agentbook.base.user_files import is_user_class

_DICTS = frozenset[type]({dict, defaultdict, OrderedDict, Counter})
CONTAINERS = _DICTS | {list, set}
_NESTING = CONTAINERS | {tuple}
_PLAIN = frozenset[type]({str, bytes, int, float, bool, NoneType})
_WITH_STABLE_REPR = (Number, date, time, timedelta, UUID, range, re.Pattern)
_DEEPEST = 50

_SECRET_NAME = re.compile(
    r"(?<![a-z])(key|apikey|token|secret|passw\w+|pwd|pin|credentials?|auth|headers|dsn)(?![a-z])"
)
_SECRET_STEMS = ("key", "token", "secret", "pass", "pwd", "pin", "credential", "auth", "header", "dsn", "cook", "conn")
"""Every name of a secret contains one of these. Looking for them first makes a dict with a million keys affordable."""

_AMBIGUOUS_WORDS = re.compile(r"(?<![a-z])(key|token|headers)(?![a-z])")
_LIKE_A_KEY = re.compile(r"(?=.*\d).{8,}|.{24,}", re.DOTALL)

_URL_PASSWORD = re.compile(r"://[^/@\s]+@")


@lru_cache(maxsize=1024)
def is_secret(name: str) -> bool:
    """Return whether a variable or a key of this name may hold a secret, which must not be in any digest."""
    return names_credential(name) or _SECRET_NAME.search(name.lower()) is not None


def holds_secret(name: str, value: object) -> bool:
    """Return whether a named value may be a secret. Under a name such as ``sort_key``, it must also look like one."""
    if not is_secret(name):
        return False
    if names_credential(name) or is_secret(_AMBIGUOUS_WORDS.sub("", name.lower())):
        return True
    return type(value) is bytes or (type(value) is str and _LIKE_A_KEY.fullmatch(value) is not None)


def digest_without_secrets(text: str) -> str:
    public = _URL_PASSWORD.sub("://", redacted_by_books(text))
    return hashlib.sha256(public.encode(errors="replace")).hexdigest()


class DataCopy(NamedTuple):
    """The `contents` of a container at one moment, and the number of values in them."""

    contents: Any
    size: int


def copy_of(container: object) -> DataCopy:
    copier = _Copier()
    contents = copier.copy(container, 0)
    return DataCopy(contents, copier.size)


def copy_again(container: Any, last: DataCopy) -> DataCopy:
    """Like `copy_of`, but faster for a list that has only grown, as a tool's log does with each call."""
    if type(container) is list:
        items = cast("list[object]", container).copy()
        known = len(last.contents)
        if is_same(items[:known], last.contents):
            added = copy_of(items[known:])
            return DataCopy(last.contents + added.contents, last.size + added.size)
    return copy_of(cast("object", container))


def is_same(one: object, other: object) -> bool:
    if one is other:
        return True
    try:
        if type(one) in _DICTS and type(other) is dict:  # `==` would look up each key, and ignore their order
            first, second = cast("tuple[dict[object, object], dict[object, object]]", (one, other))
            return list(first.values()) == list(second.values()) and list(first) == list(second)
        return (one == other) is True
    except Exception:  # noqa: BLE001 - a value was replaced by one that refuses the comparison, such as an array
        return False


class _Copier:
    def __init__(self) -> None:
        self.size = 0
        self._seen: set[int] = set()

    def copy(self, value: Any, depth: int) -> Any:
        kind = _kind_of(value)
        if kind not in _NESTING or depth == _DEEPEST:
            return value
        # One atomic operation, because another thread may be changing the container.
        copy = cast("Any", dict if kind in _DICTS else kind)(value)
        self.size += len(copy)
        if kind is set or _NESTING.isdisjoint(map(type, copy.values() if kind in _DICTS else copy)):
            return copy
        if kind is tuple:
            return tuple(self.copy(item, depth + 1) for item in copy)
        if id(value) in self._seen:
            return value  # a cycle, or a second reference: the first copy shows its changes
        self._seen.add(id(value))
        if kind is list:
            return [self.copy(item, depth + 1) for item in copy]
        return {key: self.copy(item, depth + 1) for key, item in copy.items()}


def merged(own: Any, before: Any, after: Any) -> Any:
    """Apply the user's change from `before` to `after` to `own`, which lacks the runs' changes that `before` has.

    The result is what the user's code produces after a restart, when the recorded calls do not run again.
    """
    kind = _kind_of(after)
    if is_same(before, after):
        return own
    if kind not in (dict, list, set) or _kind_of(before) is not kind or not after:
        return after
    if _kind_of(own) is not kind:
        return merged(kind(), before, after)  # a run has created this container
    if is_same(own, before):
        return after
    if kind is set:
        return (own - (before - after)) | (after - before)
    return _merged_dict(own, before, after) if kind is dict else _merged_list(own, before, after)


def _kind_of(value: object) -> Any:
    return type(value)


def _merged_dict(own: dict[object, object], before: dict[object, object], after: dict[object, object]) -> object:
    result = {key: value for key, value in own.items() if key in after or key not in before}
    for key, value in after.items():
        if key not in before:
            result[key] = value
        elif not is_same(before[key], value):
            result[key] = merged(own.get(key), before[key], value)
    return result


def _merged_list(own: list[object], before: list[object], after: list[object]) -> object:
    if len(before) == len(after):
        result = own.copy()
        for index, (old, new) in enumerate(zip(before, after, strict=True)):
            if index < len(own):
                result[index] = merged(own[index], old, new)
            elif not is_same(old, new):
                result.append(new)
        return result

    start = _common_length(before, after)
    end = _common_length(reversed(before[start:]), reversed(after[start:]))
    removed = Counter(map(_text, before[start : len(before) - end]))
    kept: list[object] = []
    for item in own[start:]:
        text = _text(item)
        removed[text] -= 1
        if removed[text] < 0:
            kept.append(item)
    added = after[start : len(after) - end]
    return [*own[:start], *added, *kept] if end else [*own[:start], *kept, *added]


def _common_length(one: Iterable[object], other: Iterable[object]) -> int:
    length = 0
    for pair in zip(one, other, strict=False):
        if not is_same(*pair):
            break
        length += 1
    return length


class Summary(NamedTuple):
    """What a provenance has of a container.

    Attributes:
        digest: of its plain values, except secrets. It is equal in every process and every version of Python.
        functions: those among its values, as in a table of handlers.
    """

    digest: str
    functions: list[FunctionType]


def summary_of(contents: object) -> Summary:
    speller = _Speller()
    return Summary(digest_without_secrets(speller.text(contents, 0)), speller.functions)


def _text(value: object) -> str:
    return _Speller().text(value, 0)


class _Speller:
    """Writes a value without addresses and secrets. An object that is not plain data has only the name of its class."""

    def __init__(self) -> None:
        self.functions: list[FunctionType] = []
        self._seen: dict[int, object] = {}  # with the object, or another one might get its id

    def text(self, value: object, depth: int) -> str:
        kind = type(value)  # not `isinstance`: that would wake lazy proxies
        if kind in _PLAIN:
            return _plain_text(value)
        if kind is set or kind is frozenset:
            members = list(cast("set[object]", value))
            return "{" + ", ".join(sorted(self.text(member, depth + 1) for member in members)) + "}"
        if kind in _DICTS:
            public = _without_secrets(dict(cast("dict[object, object]", value)))
            return "dict" + self._items(value, list(chain.from_iterable(public.items())), depth)
        if kind is list or issubclass(kind, tuple):
            items = list(cast("list[object]", value))
            is_secret_pair = len(items) == 2 and kind is not list and _holds_secret(*items)
            return self._items(value, items[:1] if is_secret_pair else items, depth)
        return self._object(value, depth)

    def _items(self, holder: object, items: list[object], depth: int) -> str:
        if _PLAIN.issuperset(map(type, items)):
            return _plain_text(items)
        if depth >= _DEEPEST or id(holder) in self._seen:
            return "..."
        if not issubclass(type(holder), tuple):  # whether equal tuples are one object depends on the compiler
            self._seen[id(holder)] = holder
        return "[" + ", ".join([self.text(item, depth + 1) for item in items]) + "]"

    def _object(self, value: object, depth: int) -> str:
        kind = type(value)
        if issubclass(kind, Enum):
            return cast("Enum", value).name
        if issubclass(kind, (str, PurePath)):
            return ascii(str(value))
        if issubclass(kind, _WITH_STABLE_REPR):
            return ascii(value)
        if kind is FunctionType:
            self.functions.append(cast("FunctionType", value))
            return cast("FunctionType", value).__name__
        if (is_dataclass(kind) or issubclass(kind, BaseModel)) and is_user_class(kind):
            names: Collection[str] = getattr(kind, "__dataclass_fields__", None) or vars(value)
            fields = _without_secrets({name: getattr(value, name, None) for name in names})
            return kind.__name__ + self._items(value, list(chain.from_iterable(fields.items())), depth)
        return kind.__name__


def _plain_text(value: object) -> str:
    try:
        return repr(value)
    except ValueError:  # a very long integer has no `repr`
        items = cast("list[object]", value) if type(value) is list else [value]
        return repr([hex(item) if type(item) is int else item for item in items])


def _without_secrets(entries: dict[object, object]) -> dict[object, object]:
    if not _has_secret_stem(" ".join([key for key in entries if type(key) is str])):
        return entries
    return {key: None if _holds_secret(key, value) else value for key, value in entries.items()}


def _holds_secret(key: object, value: object) -> bool:
    """Return whether an entry may be a secret. A price per ``token`` or the flag ``auth`` is none."""
    return type(key) is str and type(value) not in (float, bool) and _has_secret_stem(key) and holds_secret(key, value)


def _has_secret_stem(text: str) -> bool:
    return any(map(text.lower().__contains__, _SECRET_STEMS))
