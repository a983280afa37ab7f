"""Whether the stored fields of an object still fit the types that its class declares.

Python lets a field hold what its annotation does not allow, and such a value must come back as it was. So a checksum of
each field's type is stored with the object, and only a field whose type has changed since is checked.
"""
# pyright: basic

from __future__ import annotations

import functools
import inspect
import re
import sys
import typing
import zlib
from collections.abc import Iterable, Mapping
from types import GenericAlias, SimpleNamespace, UnionType
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, PydanticUserError, TypeAdapter, ValidationError
from pydantic_core import SchemaError

_DIGITS = 4


@functools.lru_cache(maxsize=256)
def checksums(cls: type, names: tuple[str, ...]) -> str:
    """Return the checksums of the types of these fields, one after the other in the order of their names."""
    return "".join(f"{zlib.crc32(_spelled(_declared(cls, name)).encode()):08x}"[:_DIGITS] for name in sorted(names))


def misfits(cls: type, values: Mapping[str, object], stored: Iterable[str], then: str) -> list[str]:
    """Say of each field that has another type now, and a value that is not of it, what is wrong.

    Args:
        stored: the names of the fields that the class had.
        then: their `checksums` at that time.
    """
    names = tuple(stored)
    if then == checksums(cls, names) and len(values) == len(names):
        return []
    before = {name: then[at * _DIGITS :][:_DIGITS] for at, name in enumerate(sorted(names))}
    return [
        f"a field {name} that does not take the stored {type(value).__name__} any more ({fault})"
        for name, value in values.items()
        if before.get(name) != checksums(cls, (name,)) and (fault := _fault(cls, name, value))
    ]


def _fault(cls: type, name: str, value: object) -> str:
    try:
        (taken,) = _adapter(cls, name).validate_python((value,), strict=True)
    except ValidationError as error:
        first = error.errors()[0]
        return ": ".join([*map(str, first["loc"][1:]), first["msg"]])
    except (PydanticUserError, SchemaError):
        return ""  # a type that nothing can be checked against, such as a protocol
    return _converted(value, taken)


def _converted(value: Any, taken: Any) -> str:
    """Say which part pydantic has converted, as it does with a few even when strict: code would get the stored one."""
    if value is taken or (type(value), type(taken)) == (int, float):
        return ""
    if not isinstance(value, type(taken)):
        return f"a {type(value).__name__} is no {type(taken).__name__}"
    if isinstance(taken, dict):
        return _converted([value.get(key) for key in taken], [*taken.values()])
    return next(filter(None, map(_converted, value, taken)), "") if isinstance(taken, list | tuple) else ""


@functools.lru_cache(maxsize=256)
def _adapter(cls: type, name: str) -> TypeAdapter[Any]:
    # In a tuple, because a model or a dataclass by itself takes no configuration.
    wrapped: Any = GenericAlias(tuple, _declared(cls, name))
    return TypeAdapter(wrapped, config=ConfigDict(arbitrary_types_allowed=True))


def _declared(cls: type, name: str) -> Any:
    """Return the type of a field with its constraints; `Any` if it has none that can be found here."""
    if field := (cls.model_fields if issubclass(cls, BaseModel) else getattr(cls, "__pydantic_fields__", {})).get(name):
        # Without validators: they take what a field is made from, not what it holds.
        constraints = [mark for mark in field.metadata if not hasattr(mark, "func")]
        return Annotated[field.annotation, *constraints] if constraints else field.annotation
    try:
        owner = next(base for base in cls.__mro__ if name in inspect.get_annotations(base))
        # Alone, so that one name which only a type checker imports does not hide the other fields.
        alone = SimpleNamespace(__annotations__={name: inspect.get_annotations(owner)[name]})
        inner = {key: each for key, each in vars(owner).items() if isinstance(each, type)}
        return typing.get_type_hints(alone, vars(sys.modules[owner.__module__]), inner, include_extras=True)[name]
    except Exception:  # noqa: BLE001 - an annotation may be any expression of the user's, or prose
        return Any


def _spelled(hint: Any, within: tuple[object, ...] = ()) -> str:
    """Spell a type alike in every process: without modules, since a script's has another name on a worker."""
    if any(hint is each for each in within):
        return "itself"
    origin, parts = typing.get_origin(hint) or hint, typing.get_args(hint)
    name = "Union" if origin is UnionType else getattr(origin, "__name__", None)
    if hasattr(hint, "__required_keys__") and isinstance(hint, type):  # a TypedDict is stored without its class
        keys = inspect.get_annotations(hint)
        parts = [*keys, *sorted(vars(hint)["__required_keys__"]), *(_declared(hint, key) for key in keys)]
    parts = [*parts, *(getattr(hint, alias) for alias in ("__supertype__", "__value__") if _has(hint, alias))]
    inside = ",".join(_spelled(part, (*within, hint)) for part in parts)
    return f"{name or re.sub(' at 0x[0-9a-fA-F]+', '', ascii(hint))}[{inside}]"


def _has(hint: object, name: str) -> bool:
    try:
        return hasattr(hint, name)
    except NameError:  # an alias is evaluated only now, and may name what only a type checker imports
        return False
