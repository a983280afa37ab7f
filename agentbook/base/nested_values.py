# pyright: basic
"""Replaces single items deep inside a value, without changing the value itself or the types around them."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from copy import copy
from operator import is_
from typing import Any

from pydantic import BaseModel


def with_leaves[T](value: T, replace: Callable[[Any], object]) -> T:
    """Apply `replace` to all that is not a collection, a dataclass or a model, including the keys of dicts.

    Only the objects around a replaced leaf are copied. If `replace` returns each leaf itself, the result is `value`.
    """
    return _LeafReplacer(replace).visit(value)


class _LeafReplacer:
    def __init__(self, replace: Callable[[Any], object]) -> None:
        self._replace = replace
        self._results: dict[int, object] = {}

    def visit(self, value: Any) -> Any:
        kind = type(value)
        if kind is str or value is None:
            return self._replace(value)
        if issubclass(kind, list | tuple | set | frozenset):
            rebuild = self._collection
        elif issubclass(kind, dict):
            rebuild = self._dict
        elif issubclass(kind, BaseModel) or dataclasses.is_dataclass(kind):
            rebuild = self._object
        else:
            return self._replace(value)
        if id(value) not in self._results:
            self._results[id(value)] = value  # an object may refer to its parent
            self._results[id(value)] = rebuild(value)
        return self._results[id(value)]

    def _collection(self, value: Any) -> object:
        items = [self.visit(item) for item in value]
        if all(map(is_, items, value)):
            return value
        return getattr(value, "_make", type(value))(items)  # a named tuple takes its fields one by one

    def _dict(self, value: Any) -> object:
        keys = [self.visit(key) for key in value]
        items = [self.visit(item) for item in value.values()]
        if all(map(is_, keys, value)) and all(map(is_, items, value.values())):
            return value
        return dict(zip(keys, items, strict=True))

    def _object(self, value: Any) -> object:
        if isinstance(value, BaseModel):
            fields = {**vars(value), **(value.model_extra or {})}
        else:
            fields = {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
        visited = {name: self.visit(item) for name, item in fields.items()}
        changed = {name: item for name, item in visited.items() if item is not fields[name]}
        if not changed:
            return value
        if isinstance(value, BaseModel):
            return value.model_copy(update=changed)
        result = copy(value)
        for name, item in changed.items():
            object.__setattr__(result, name, item)  # the class may be frozen
        return result
