"""Compares serialized values whose classes have changed since they were recorded.

Adding an optional field does not make a value different. Neither does the name of the class's module, which is
``__main__`` in a script and the file's name on a worker.
"""

from __future__ import annotations

import contextlib
import dataclasses
from typing import Any, cast

from pydantic import BaseModel, JsonValue

from agentbook.base.codec.canonical_json import canonical, equal
from agentbook.base.codec.class_names import known_class
from agentbook.base.codec.encoding import encode
from agentbook.base.codec.objects import fields_of
from agentbook.base.codec.scalars import TAG, TYPES, Fields
from agentbook.base.errors import ValueNotJournalable

Classes = dict[str, list[str]]
"""Maps serialized class names to their field names."""


def classes_in(stored: JsonValue) -> Classes:
    found: Classes = {}
    pending = [stored]
    while pending:
        part = pending.pop()
        if isinstance(part, list):
            pending += part
        elif isinstance(part, dict):
            if TAG in part and "class" in part:
                found[str(part["class"])] = list(cast("Fields", part.get("fields", {})))
            pending += part.values()
    return found


def as_of(stored: JsonValue, classes: Classes) -> JsonValue:
    """Rewrite a serialized value to match the older field lists in `classes`. Added fields that were set are kept."""
    if isinstance(stored, list):
        return [as_of(item, classes) for item in stored]
    if not isinstance(stored, dict):
        return stored
    converted = {name: as_of(item, classes) for name, item in stored.items()}
    if stored.get(TAG) in ("set", "frozenset"):
        cast("list[JsonValue]", converted["items"]).sort(key=canonical)
    if TAG not in stored or "class" not in stored:
        return converted
    cls = known_class(str(stored["class"]))
    if cls is None:
        return converted
    name = next((name for name in classes if known_class(name) is cls), None)
    if name is None:
        return converted
    converted.pop(TYPES, None)
    fields = cast("Fields", converted.get("fields", {}))
    for field in list(fields):
        if field not in classes[name] and _is_default(cls, stored, field):
            del fields[field]
    unset = [field for field in cast("list[JsonValue]", converted.pop("unset", [])) if field in fields]
    if unset:
        converted["unset"] = [*unset]
    return {**converted, "class": name}


def with_current_names(stored: JsonValue) -> JsonValue:
    """Return a serialized value in which each class has the name under which this process would store it."""
    if isinstance(stored, list):
        return [with_current_names(item) for item in stored]
    if not isinstance(stored, dict):
        return stored
    renamed = {name: with_current_names(item) for name, item in stored.items()}
    cls = known_class(str(stored["class"])) if TAG in stored and "class" in stored else None
    if isinstance(cls, type):
        renamed["class"] = f"{cls.__module__}:{cls.__qualname__}"
    return renamed


def same(recorded: JsonValue, current: JsonValue) -> bool:
    """Return whether two serialized values are equal, allowing for compatible changes to their classes."""
    if equal(recorded, current):
        return True
    current = as_of(current, classes_in(recorded))
    return _equivalent(as_of(recorded, classes_in(current)), current)


def _equivalent(one: JsonValue, other: JsonValue) -> bool:
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(_equivalent, one, other))
    if not isinstance(one, dict) or not isinstance(other, dict):
        return equal(one, other)
    if one.get(TAG) == other.get(TAG) == "pydantic":
        neither = _defaulted_fields(one) & _defaulted_fields(other)
        one = _without(one, neither)
        other = _without(other, neither)
    return one.keys() == other.keys() and all(_equivalent(item, other[name]) for name, item in one.items())


def _defaulted_fields(model: Fields) -> set[str]:
    """Return a model's unset scalar fields, such as a default timestamp. An unset container may have been mutated."""
    fields = cast("Fields", model.get("fields", {}))
    return {name for name in cast("list[str]", model.get("unset", [])) if _is_scalar(fields.get(name))}


def _is_scalar(stored: JsonValue) -> bool:
    if isinstance(stored, dict):
        return TAG in stored and "value" in stored
    return not isinstance(stored, list)


def _without(model: Fields, names: set[str]) -> Fields:
    fields = cast("Fields", model.get("fields", {}))
    return {**model, "unset": None, "fields": {name: item for name, item in fields.items() if name not in names}}


def _is_default(cls: Any, stored: Fields, field: str) -> bool:
    unset = field in cast("list[str]", stored.get("unset", []))
    default = fields_of(cls).get(field)
    if default is None:
        return unset
    if issubclass(cls, BaseModel):
        factory = cls.model_fields[field].default_factory
    elif dataclasses.is_dataclass(cls):
        factory = cls.__dataclass_fields__[field].default_factory
    else:
        factory = None
    if callable(factory) and not isinstance(factory, type):
        # A factory may be non-deterministic or have side effects. Only pydantic models record whether it was used.
        return unset or stored[TAG] == "dataclass"
    with contextlib.suppress(ValueNotJournalable):  # an unserializable default cannot be the stored value
        return same(encode(default()), cast("Fields", stored["fields"])[field])
    return False
