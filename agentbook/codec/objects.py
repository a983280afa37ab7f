"""Values of declared classes: enums, named tuples, dataclasses, pydantic models.

They are taken apart and put together field by field: no ``__init__``, validator or
default runs on the way back, so the value is the one that was stored.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Callable, Iterable, Mapping
from enum import Enum, Flag
from functools import cached_property, lru_cache, partial
from importlib import import_module
from typing import Any, cast

import pydantic  # what is written as pydantic.… is loaded when it is first used
from pydantic import BaseModel, JsonValue, TypeAdapter
from pydantic_core import PydanticUndefined

from agentbook.codec.field_types import checksums, misfits
from agentbook.codec.scalars import TAG, TYPES, Fields, Part, Unstorable, Whole, class_name, find_class
from agentbook.errors import JournalError, ValueNotJournalable


def to_stored(value: Any, part: Part) -> Fields | None:
    """The stored form of a value of a declared class; None if its class is of no kind known here.

    Raises:
        Unstorable: its class cannot be found again, or it holds more than its fields.
    """
    cls = cast(Any, type(cast(object, value)))
    if isinstance(value, Enum):
        return _enum_to_stored(value, part)
    elif isinstance(value, BaseModel):
        return _model_to_stored(value, part)
    elif dataclasses.is_dataclass(cls):
        return _dataclass_to_stored(value, part)
    elif is_namedtuple(cls):
        if getattr(value, "__dict__", None):
            raise Unstorable(f"this {cls.__name__} has attributes beside its fields")
        fields: Fields = {name: part(item, f".{name}") for name, item in zip(cls._fields, value, strict=True)}
        return {TAG: "namedtuple", "class": class_name(cls), **_with_types(cls, fields)}
    elif isinstance(value, pydantic.AnyUrl):
        return {TAG: "url", "class": class_name(cls), "value": str(value)}
    elif is_validated(cls):
        try:
            dumped = _adapter(cls).dump_python(value, mode="json")
            back = _adapter(cls).validate_python(dumped)
        except ValueError:
            return None  # pydantic can only check it
        if type(back) is cls and back == value:
            return {TAG: "validated", "class": class_name(cls), "value": part(dumped, "")}
    return None


def is_secret(cls: type) -> bool:
    return hasattr(cls, "get_secret_value")


def is_validated(cls: type) -> bool:
    """Return whether pydantic knows how to write the values of a class as JSON, and to read them back."""
    # An ImportString would import by a name that the data holds.
    if is_secret(cls) or issubclass(cls, cast(type, pydantic.ImportString)):
        return False
    of_python = cls.__module__ in ("fractions", "ipaddress", "zoneinfo") or cls is re.Pattern
    return of_python or hasattr(cls, "__get_pydantic_core_schema__")


@lru_cache(maxsize=256)
def _adapter(cls: type) -> TypeAdapter[object]:
    return TypeAdapter(cls)


def _validated_from_stored(stored: Fields, whole: Whole) -> object:
    import_module("pydantic.networks")  # pydantic itself does so only once one of these types is named
    return _adapter(find_class(stored["class"], is_validated)).validate_python(whole(stored["value"]))


def fields_of(cls: Any) -> dict[str, Callable[[], object] | None]:
    """Return the fields of a model, dataclass or named tuple, each with what gives its default; None if it has none."""
    if issubclass(cls, BaseModel):
        return {
            name: None
            if field.is_required()
            else partial(field.get_default, call_default_factory=True, validated_data={})
            for name, field in cls.model_fields.items()
        }
    if is_namedtuple(cls):
        defaults = cls._field_defaults
        return {name: _constant(defaults[name]) if name in defaults else None for name in cls._fields}
    declared: dict[str, Callable[[], object] | None] = {}
    for field in dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ():
        if field.default is not dataclasses.MISSING:
            declared[field.name] = _constant(field.default)
        else:
            declared[field.name] = None if field.default_factory is dataclasses.MISSING else field.default_factory
    return declared


def _enum_to_stored(value: Enum, part: Part) -> Fields:
    cls = type(value)
    # A combination of flags has no name, or one that no member has.
    name = cast(str | None, value.name)
    if name is not None and cls.__members__.get(name) is value:
        return {TAG: "enum", "class": class_name(cls), "name": name}
    elif isinstance(value, Flag):
        return {TAG: "flag", "class": class_name(cls), "value": part(value.value, ".value")}
    raise Unstorable(f"{cls.__name__} has no member of this name")


def _enum_from_stored(stored: Fields, _: Whole) -> Enum:
    cls = cast(type[Enum], find_class(stored["class"], lambda cls: issubclass(cls, Enum)))
    try:
        return cls.__members__[str(stored["name"])]
    except KeyError:
        raise JournalError(
            f"a stored value is {stored['class']}.{stored['name']}, which the class no longer has"
        ) from None


def _flag_from_stored(stored: Fields, whole: Whole) -> Enum:
    return cast(type[Enum], find_class(stored["class"], lambda cls: issubclass(cls, Flag)))(whole(stored["value"]))


def is_namedtuple(cls: type) -> bool:
    return issubclass(cls, tuple) and isinstance(getattr(cast(Any, cls), "_fields", None), tuple)


def _namedtuple_from_stored(stored: Fields, whole: Whole) -> object:
    cls: Any = find_class(stored["class"], is_namedtuple)
    fields = _decoded(stored["fields"], whole)
    values = _completed(cls, stored, fields, fields_of(cls))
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
    """Refuse attributes that are no fields: they would be lost. A cached property is computed again."""
    cls = type(value)
    slots: set[str] = set()
    for base in cls.__mro__:
        own: str | Iterable[str] = base.__dict__.get("__slots__", ())
        slots.update([own] if isinstance(own, str) else own)
    held = {*getattr(value, "__dict__", ()), *(slot for slot in slots if hasattr(value, slot))}
    lost = sorted(held - set(names) - {"__dict__", "__weakref__"})
    lost = [name for name in lost if not isinstance(getattr(cls, name, None), cached_property)]
    if lost:
        raise Unstorable(f"this {cls.__name__} has attributes beside its fields: {', '.join(lost)}")


def _dataclass_from_stored(stored: Fields, whole: Whole) -> object:
    cls = find_class(stored["class"], dataclasses.is_dataclass)
    value = cast(object, cast(Any, object).__new__(cls))
    for name, item in _completed(cls, stored, _decoded(stored["fields"], whole), fields_of(cls)).items():
        object.__setattr__(value, name, item)
    return value


def _model_to_stored(value: BaseModel, part: Part) -> Fields:
    cls = type(value)
    name = class_name(cls)
    # The author's own serialiser speaks first: if it raises, its error is what a person must see.
    dumped = cast(JsonValue, value.model_dump(mode="json")) if has_serialiser(cls) else None
    try:
        return {TAG: "pydantic", "class": name, **_model_parts(value, part)}
    except (ValueNotJournalable, Unstorable):
        if dumped is None or not _comes_back(dumped, value):
            raise
        return {TAG: "pydantic", "class": name, "dumped": part(dumped, "")}


def _comes_back(dumped: JsonValue, value: BaseModel) -> bool:
    try:
        back = type(value).model_validate(dumped)
    except (ValueError, TypeError):
        return False
    return back == value and _kinds(back) == _kinds(value)


def _kinds(value: BaseModel) -> list[type]:
    return [type(cast(object, item)) for item in value.__dict__.values()]


def has_serialiser(cls: type[BaseModel]) -> bool:
    own = cls.__pydantic_decorators__
    return bool(own.field_serializers or own.model_serializers) or any(
        isinstance(mark, pydantic.PlainSerializer | pydantic.WrapSerializer)
        for field in cls.model_fields.values()
        for mark in field.metadata
    )


def _model_parts(value: BaseModel, part: Part) -> Fields:
    cls = type(value)
    names = list(cls.model_fields)
    missing = [name for name in names if name not in value.__dict__]
    if missing:
        raise Unstorable(f"this {cls.__name__} was constructed without {', '.join(missing)}")
    _check_state(value, [*names, *BaseModel.__slots__])
    parts = _with_types(cls, {name: part(value.__dict__[name], f".{name}") for name in names})
    unset = sorted(set(names) - value.model_fields_set)
    if unset:
        parts["unset"] = [*unset]
    if value.__pydantic_extra__:
        parts["extra"] = part(value.__pydantic_extra__, "")
    if value.__pydantic_private__:
        parts["private"] = part(value.__pydantic_private__, "")
    return parts


def _model_from_stored(stored: Fields, whole: Whole) -> BaseModel:
    cls = cast(type[BaseModel], find_class(stored["class"], lambda cls: issubclass(cls, BaseModel)))
    if "dumped" in stored:
        return cls.model_validate(whole(stored["dumped"]))
    declared, unset = fields_of(cls), cast(list[str], stored.get("unset", []))
    # A field that nobody gave a value may be one that the class does not have here.
    stored_fields = cast(Fields, stored["fields"])
    given = {name: whole(item) for name, item in stored_fields.items() if name in declared or name not in unset}
    extra: dict[str, object] = whole(stored.get("extra", {}))
    takes_extra = cls.model_config.get("extra") == "allow"
    # What was extra may be a field now, or have no place any more.
    given |= {name: extra.pop(name) for name in [*extra] if name not in given and (name in declared or not takes_extra)}
    fields = _completed(cls, stored, given, declared)
    defaults = {name: attribute.get_default() for name, attribute in cls.__private_attributes__.items()}
    private: dict[str, object] = {**defaults, **whole(stored.get("private", {}))}
    private = {name: item for name, item in private.items() if item is not PydanticUndefined}
    value = cls.__new__(cls)
    object.__setattr__(value, "__dict__", fields)
    object.__setattr__(value, "__pydantic_fields_set__", ({*given} - {*unset}) | {*extra})
    if not cls.__pydantic_root_model__:
        object.__setattr__(value, "__pydantic_extra__", extra if takes_extra else None)
        object.__setattr__(value, "__pydantic_private__", private if cls.__private_attributes__ else None)
    return value


def _with_types(cls: type, fields: Fields) -> Fields:
    if cls.__module__.startswith("agentbook."):
        return {"fields": fields}  # a change to our own classes needs a new format version instead
    return {"fields": fields, TYPES: checksums(cls, tuple(fields))}


def _decoded(stored: JsonValue, whole: Whole) -> dict[str, object]:
    assert isinstance(stored, dict)
    return {name: whole(item) for name, item in stored.items()}


def _constant(value: object) -> Callable[[], object]:
    return lambda: value


def _completed(
    cls: type, stored: Fields, given: dict[str, object], declared: Mapping[str, Callable[[], object] | None]
) -> dict[str, object]:
    """What was stored, in the class's order, with the defaults of fields that the class has gained since."""
    unknown = sorted(set(given) - set(declared))
    missing = sorted(field for field, default in declared.items() if default is None and field not in given)
    changes = misfits(cls, given, cast(Fields, stored["fields"]), str(stored[TYPES])) if TYPES in stored else []
    if unknown or missing or changes:
        changes += [f"no field {field} any more" for field in unknown]
        changes += [f"a new field {field} without a default" for field in missing]
        raise JournalError(
            f"a stored value is of class {stored['class']}, which has changed since: it has {', '.join(changes)}. "
            "Bring the old definition back, or let the class take the old values too."
        )
    return {
        field: given[field] if field in given else cast(Callable[[], object], default)()
        for field, default in declared.items()
    }


FROM_STORED: dict[str, Callable[[Any, Whole], object]] = {
    "enum": _enum_from_stored,
    "flag": _flag_from_stored,
    "namedtuple": _namedtuple_from_stored,
    "dataclass": _dataclass_from_stored,
    "pydantic": _model_from_stored,
    "url": _validated_from_stored,
    "validated": _validated_from_stored,
}
