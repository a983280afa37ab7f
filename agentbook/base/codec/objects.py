"""Serializes enums, named tuples, dataclasses and pydantic models.

Objects are restored field by field, without running ``__init__`` or validators, so the result equals the stored value.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Callable, Iterable, Mapping
from enum import Enum, Flag
from functools import cached_property, lru_cache, partial
from importlib import import_module
from typing import Any, TypeVar, cast

import pydantic  # `pydantic.X` attributes are loaded lazily
from pydantic import BaseModel, JsonValue, TypeAdapter
from pydantic_core import PydanticUndefined

from agentbook.base.codec.class_names import class_name, find_class
from agentbook.base.codec.field_types import checksums, imports, incompatible_fields
from agentbook.base.codec.scalars import TAG, TYPES, Fields, Part, Reader, Unstorable
from agentbook.base.errors import JournalError, ValueNotJournalable


def to_stored(value: Any, part: Part) -> Fields | None:
    """Serialize an instance of a supported kind of class, or return None. May raise `Unstorable`."""
    cls = cast(Any, type(cast(object, value)))
    if isinstance(value, Enum):
        return _enum_to_stored(value, part)
    elif isinstance(value, BaseModel):
        return _model_to_stored(value, part)
    elif dataclasses.is_dataclass(cls):
        return _dataclass_to_stored(value, part)
    elif is_namedtuple(cls):
        if getattr(value, "__dict__", None):
            raise Unstorable(f"this {cls.__name__} has attributes that are not fields")
        fields: Fields = {name: part(item, f".{name}") for name, item in zip(cls._fields, value, strict=True)}
        return {TAG: "namedtuple", "class": class_name(cls), **_with_types(cls, fields)}
    elif isinstance(value, pydantic.AnyUrl):
        return {TAG: "url", "class": class_name(cls), "value": str(value)}
    elif is_validated(cls):
        try:
            dumped = _adapter(cls).dump_python(value, mode="json")
            restored = _validated(cls, dumped)
        except ValueError:
            return None  # pydantic can validate this type, but not serialize it
        if type(restored) is cls and restored == value:
            return {TAG: "validated", "class": class_name(cls), "value": part(dumped, "")}
    return None


def is_secret(cls: type) -> bool:
    return hasattr(cls, "get_secret_value")


def is_validated(cls: type) -> bool:
    """Return whether pydantic can round-trip instances of a class through JSON."""
    if is_secret(cls) or issubclass(cls, cast(type, pydantic.ImportString)):
        return False
    of_python = cls.__module__ in ("fractions", "ipaddress", "zoneinfo") or cls is re.Pattern
    return of_python or hasattr(cls, "__get_pydantic_core_schema__")


@lru_cache(maxsize=256)
def _adapter(cls: type) -> TypeAdapter[object]:
    return TypeAdapter(cls)


def _validated(cls: type, value: object) -> Any:
    adapter = _adapter(cls)
    if imports(adapter.core_schema):
        raise ValueError(f"{cls.__name__} contains an ImportString, and stored data must not import a module")
    return adapter.validate_python(value)


def _validated_from_stored(stored: Fields, read: Reader) -> object:
    import_module("pydantic.networks")  # pydantic imports this lazily, so the class may not be loaded yet
    cls = find_class(stored["class"], lambda cls: is_validated(cls) and not issubclass(cls, BaseModel))
    return _validated(cls, read(stored["value"]))


def fields_of(cls: Any) -> dict[str, Callable[[], object] | None]:
    """Map each field of a model, dataclass or named tuple to its default factory, or None if it is required."""
    declared: dict[str, Callable[[], object] | None] = {}
    if issubclass(cls, BaseModel):
        for name, info in cls.model_fields.items():
            if info.is_required():
                declared[name] = None
            else:
                declared[name] = partial(info.get_default, call_default_factory=True, validated_data={})
    elif is_namedtuple(cls):
        defaults = cls._field_defaults
        for name in cls._fields:
            declared[name] = _constant(defaults[name]) if name in defaults else None
    elif dataclasses.is_dataclass(cls):
        for field in dataclasses.fields(cls):
            if field.default is not dataclasses.MISSING:
                declared[field.name] = _constant(field.default)
            elif field.default_factory is not dataclasses.MISSING:
                declared[field.name] = field.default_factory
            else:
                declared[field.name] = None
    return declared


def _enum_to_stored(value: Enum, part: Part) -> Fields:
    cls = type(value)
    # A combination of flags has no name, or a name that is not a member.
    name = cast(str | None, value.name)
    if name is not None and cls.__members__.get(name) is value:
        return {TAG: "enum", "class": class_name(cls), "name": name}
    elif isinstance(value, Flag):
        return {TAG: "flag", "class": class_name(cls), "value": part(value.value, ".value")}
    raise Unstorable(f"{cls.__name__} has no member of this name")


def _enum_from_stored(stored: Fields, _: Reader) -> Enum:
    cls = cast(type[Enum], find_class(stored["class"], lambda cls: issubclass(cls, Enum)))
    try:
        return cls.__members__[str(stored["name"])]
    except KeyError:
        raise JournalError(
            f"Cannot restore {stored['class']}.{stored['name']}: the enum no longer has this member."
        ) from None


def _flag_from_stored(stored: Fields, read: Reader) -> Enum:
    cls = cast(type[Enum], find_class(stored["class"], lambda cls: issubclass(cls, Flag)))
    return cls(read(stored["value"]))


def is_namedtuple(cls: type) -> bool:
    return issubclass(cls, tuple) and isinstance(getattr(cast(Any, cls), "_fields", None), tuple)


def _namedtuple_from_stored(stored: Fields, read: Reader) -> object:
    cls: Any = find_class(stored["class"], is_namedtuple)
    fields = _decoded(stored["fields"], read)
    values = _with_defaults(cls, stored, fields, fields_of(cls))
    return cast(Any, tuple).__new__(cls, [values[name] for name in cls._fields])


def _dataclass_to_stored(value: Any, part: Part) -> Fields:
    cls = cast(Any, type(cast(object, value)))
    names = [field.name for field in dataclasses.fields(value)]
    _check_layout(cls)
    _check_state(value, names)
    fields: Fields = {name: part(getattr(value, name), f".{name}") for name in names}
    return {TAG: "dataclass", "class": class_name(cls), **_with_types(cls, fields)}


def _check_layout(cls: type) -> None:
    try:
        object.__new__(cls)
    except TypeError:
        raise Unstorable(f"{cls.__name__} also derives from a built-in class, whose content would be lost") from None


def _check_state(value: object, names: Iterable[str]) -> None:
    """Reject attributes that are not fields, since they would be lost. Cached properties are simply recomputed."""
    cls = type(value)
    slots: set[str] = set()
    for base in cls.__mro__:
        own: str | Iterable[str] = base.__dict__.get("__slots__", ())
        slots.update([own] if isinstance(own, str) else own)
    held = {*getattr(value, "__dict__", ()), *(slot for slot in slots if hasattr(value, slot))}
    lost = sorted(held - set(names) - {"__dict__", "__weakref__", "__orig_class__"})  # `Box[int](…)` sets the last
    lost = [name for name in lost if not isinstance(getattr(cls, name, None), cached_property)]
    if lost:
        raise Unstorable(f"this {cls.__name__} has attributes that are not fields: {', '.join(lost)}")


def _dataclass_from_stored(stored: Fields, read: Reader) -> object:
    cls = find_class(stored["class"], dataclasses.is_dataclass)
    value = cast(object, cast(Any, object).__new__(cls))
    for name, item in _with_defaults(cls, stored, _decoded(stored["fields"], read), fields_of(cls)).items():
        object.__setattr__(value, name, item)
    return value


def _model_to_stored(value: BaseModel, part: Part) -> Fields:
    cls = type(value)
    generic = cls.__pydantic_generic_metadata__
    if generic["origin"] and all(isinstance(argument, TypeVar) for argument in generic["args"]):
        cls = generic["origin"]  # `Reply[T]` says no more than `Reply`
    name = class_name(cls)
    # Run a custom serializer first, so that its error is the one reported.
    dumped = cast(JsonValue, value.model_dump(mode="json")) if has_serialiser(cls) else None
    try:
        return {TAG: "pydantic", "class": name, **_model_parts(value, part)}
    except (ValueNotJournalable, Unstorable):
        if dumped is None or not _round_trips(dumped, value):
            raise
        return {TAG: "pydantic", "class": name, "dumped": part(dumped, "")}


def _round_trips(dumped: JsonValue, value: BaseModel) -> bool:
    try:
        restored = _validated(type(value), dumped)
    except (ValueError, TypeError):
        return False
    return restored == value and _kinds(restored) == _kinds(value)


def _kinds(value: BaseModel) -> list[type]:
    return [type(cast(object, item)) for item in value.__dict__.values()]


def has_serialiser(cls: type[BaseModel]) -> bool:
    own = cls.__pydantic_decorators__
    if own.field_serializers or own.model_serializers:
        return True
    for field in cls.model_fields.values():
        for mark in field.metadata:
            if isinstance(mark, pydantic.PlainSerializer | pydantic.WrapSerializer):
                return True
    return False


def _model_parts(value: BaseModel, part: Part) -> Fields:
    cls = type(value)
    names = list(cls.model_fields)
    missing = [name for name in names if name not in value.__dict__]
    if missing:
        raise Unstorable(f"this {cls.__name__} was constructed without {', '.join(missing)}")
    hidden = _hidden(cls, value.__dict__)
    _check_state(value, [*names, *hidden, *BaseModel.__slots__])
    parts = _with_types(cls, {name: part(value.__dict__[name], f".{name}") for name in names})
    unset = sorted(set(names) - value.model_fields_set)
    if unset:
        parts["unset"] = [*unset]
    if hidden:
        parts["hidden"] = part(hidden, "")
    if value.__pydantic_extra__:
        parts["extra"] = part(value.__pydantic_extra__, "")
    if value.__pydantic_private__:
        parts["private"] = part(value.__pydantic_private__, "")
    return parts


def _hidden(cls: type, attributes: Mapping[str, object]) -> dict[str, object]:
    """Select undeclared private attributes, such as the `_request_id` of a provider's response. None hides a method."""
    return {name: item for name, item in attributes.items() if name.startswith("_") and not hasattr(cls, name)}


def _model_from_stored(stored: Fields, read: Reader) -> BaseModel:
    cls = cast(type[BaseModel], find_class(stored["class"], lambda cls: issubclass(cls, BaseModel)))
    if "dumped" in stored:
        return _validated(find_class(stored["class"], has_serialiser), read(stored["dumped"]))
    declared = fields_of(cls)
    unset = cast(list[str], stored.get("unset", []))
    # Ignore an unset field that the class no longer has.
    stored_fields = cast(Fields, stored["fields"])
    values = {name: read(item) for name, item in stored_fields.items() if name in declared or name not in unset}
    extra: dict[str, object] = read(stored.get("extra", {}))
    takes_extra = cls.model_config.get("extra") == "allow"
    # A former extra may now be a declared field, or may no longer be allowed.
    for name in list(extra):
        if name not in values and (name in declared or not takes_extra):
            values[name] = extra.pop(name)
    fields = _with_defaults(cls, stored, values, declared)
    defaults = {name: attribute.get_default() for name, attribute in cls.__private_attributes__.items()}
    private: dict[str, object] = {**defaults, **read(stored.get("private", {}))}
    private = {name: item for name, item in private.items() if item is not PydanticUndefined}
    value = cls.__new__(cls)
    object.__setattr__(value, "__dict__", {**fields, **_hidden(cls, read(stored.get("hidden", {})))})
    object.__setattr__(value, "__pydantic_fields_set__", ({*values} - {*unset}) | {*extra})
    if not cls.__pydantic_root_model__:
        object.__setattr__(value, "__pydantic_extra__", extra if takes_extra else None)
        object.__setattr__(value, "__pydantic_private__", private if cls.__private_attributes__ else None)
    return value


def _with_types(cls: type, fields: Fields) -> Fields:
    if cls.__module__.startswith("agentbook."):
        return {"fields": fields}  # a change to agentbook's own classes needs a new format version instead
    return {"fields": fields, TYPES: checksums(cls, tuple(fields))}


def _decoded(stored: JsonValue, read: Reader) -> dict[str, object]:
    assert isinstance(stored, dict)
    return {name: read(item) for name, item in stored.items()}


def _constant(value: object) -> Callable[[], object]:
    return lambda: value


def _with_defaults(
    cls: type, stored: Fields, values: dict[str, object], declared: Mapping[str, Callable[[], object] | None]
) -> dict[str, object]:
    """Return the stored values in field order, plus the defaults of fields added since. Fail on other changes."""
    unknown = sorted(set(values) - set(declared))
    missing = sorted(field for field, default in declared.items() if default is None and field not in values)
    changes: list[str] = []
    if TYPES in stored:
        changes = incompatible_fields(cls, values, cast(Fields, stored["fields"]), str(stored[TYPES]))
    if unknown or missing or changes:
        changes += [f"field {field} was removed" for field in unknown]
        changes += [f"new field {field} has no default" for field in missing]
        raise JournalError(
            f"Cannot restore a stored {stored['class']}, because the class has changed: {', '.join(changes)}. Restore "
            "the old definition, or make the class accept the old values too."
        )
    ordered: dict[str, object] = {}
    for field, default in declared.items():
        if field in values:
            ordered[field] = values[field]
        elif default is not None:
            ordered[field] = default()
    return ordered


FROM_STORED: dict[str, Callable[[Any, Reader], object]] = {
    "enum": _enum_from_stored,
    "flag": _flag_from_stored,
    "namedtuple": _namedtuple_from_stored,
    "dataclass": _dataclass_from_stored,
    "pydantic": _model_from_stored,
    "url": _validated_from_stored,
    "validated": _validated_from_stored,
}
