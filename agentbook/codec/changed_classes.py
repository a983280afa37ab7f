"""Stored values whose classes have changed: a field that may be left out makes no other value.

Nor does the name of a class's module, which is ``__main__`` in a script and the name of its file on a worker.
"""

from __future__ import annotations

import contextlib
import dataclasses
from typing import Any, cast

from pydantic import BaseModel, JsonValue

from agentbook.codec.encoding import encode
from agentbook.codec.objects import fields_of
from agentbook.codec.scalars import TAG, TYPES, Fields, known_class
from agentbook.codec.schemas import canonical, equal
from agentbook.errors import ValueNotJournalable

Classes = dict[str, list[str]]
"""The stored names of classes, each with the names of its fields."""


def classes_in(stored: JsonValue) -> Classes:
    """Return the classes of a stored value and of its parts, as they were when it was stored."""
    found: Classes = {}
    left = [stored]
    while left:
        part = left.pop()
        if isinstance(part, list):
            left += part
        elif isinstance(part, dict):
            if TAG in part and "class" in part:
                found[str(part["class"])] = list(cast("Fields", part.get("fields", {})))
            left += part.values()
    return found


def as_of(stored: JsonValue, classes: Classes) -> JsonValue:
    """Return a value as it would have been stored with those classes. A new field that was given a value stays."""
    if isinstance(stored, list):
        return [as_of(item, classes) for item in stored]
    if not isinstance(stored, dict):
        return stored
    then = {name: as_of(item, classes) for name, item in stored.items()}
    if stored.get(TAG) in ("set", "frozenset"):
        cast("list[JsonValue]", then["items"]).sort(key=canonical)
    cls = known_class(str(stored["class"])) if TAG in stored and "class" in stored else None
    name = None if cls is None else next((name for name in classes if known_class(name) is cls), None)
    if name is None:
        return then
    then.pop(TYPES, None)
    fields = cast("Fields", then.get("fields", {}))
    for field in [field for field in fields if field not in classes[name] and _is_left_out(cls, stored, field)]:
        del fields[field]
    if unset := [field for field in cast("list[JsonValue]", then.pop("unset", [])) if field in fields]:
        then["unset"] = [*unset]
    return {**then, "class": name}


def same(recorded: JsonValue, now: JsonValue) -> bool:
    """Return whether two stored values say the same, though their classes may have changed between them."""
    if equal(recorded, now):
        return True
    now = as_of(now, classes_in(recorded))
    return _say_the_same(as_of(recorded, classes_in(now)), now)


def _say_the_same(one: JsonValue, other: JsonValue) -> bool:
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(_say_the_same, one, other))
    if not isinstance(one, dict) or not isinstance(other, dict):
        return equal(one, other)
    if one.get(TAG) == other.get(TAG) == "pydantic":
        neither = _not_given(one) & _not_given(other)
        one, other = _without(one, neither), _without(other, neither)
    return one.keys() == other.keys() and all(_say_the_same(item, other[name]) for name, item in one.items())


def _not_given(model: Fields) -> set[str]:
    """Return the fields that have their default, such as the time of day; not what may have been filled since."""
    fields = cast("Fields", model.get("fields", {}))
    return {name for name in cast("list[str]", model.get("unset", [])) if _has_no_parts(fields.get(name))}


def _has_no_parts(stored: JsonValue) -> bool:
    return TAG in stored and "value" in stored if isinstance(stored, dict) else not isinstance(stored, list)


def _without(model: Fields, names: set[str]) -> Fields:
    fields = cast("Fields", model.get("fields", {}))
    return {**model, "unset": None, "fields": {name: item for name, item in fields.items() if name not in names}}


def _is_left_out(cls: Any, stored: Fields, field: str) -> bool:
    unset = field in cast("list[str]", stored.get("unset", []))
    default = fields_of(cls).get(field)
    if default is None:
        return unset
    if issubclass(cls, BaseModel):
        factory = cls.model_fields[field].default_factory
    else:
        factory = cls.__dataclass_fields__[field].default_factory if dataclasses.is_dataclass(cls) else None
    if callable(factory) and not isinstance(factory, type):
        # Such a function may give another value each time, or count. Only a model knows whether it was used.
        return unset or stored[TAG] == "dataclass"
    with contextlib.suppress(ValueNotJournalable):  # then it is not the value that was stored
        return same(encode(default()), cast("Fields", stored["fields"])[field])
    return False
