"""Checks that an object's stored fields still match the types that its class declares.

Python does not enforce annotations, and a value that violates one must still be restored unchanged. Each object is
therefore stored with a checksum of every field's type, and only fields whose type has changed are validated.
"""
# pyright: basic

from __future__ import annotations

import functools
import re
import sys
import typing
import zlib
from collections.abc import Iterable, Mapping
from types import GenericAlias, SimpleNamespace, UnionType
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, PydanticUserError, TypeAdapter, ValidationError
from pydantic_core import SchemaError

from agentbook.base.annotations import annotations_of

_DIGITS = 4


@functools.lru_cache(maxsize=256)
def checksums(cls: type, names: tuple[str, ...]) -> str:
    return "".join(_checksum(_declared(cls, name)) for name in sorted(names))


def _checksum(hint: object) -> str:
    crc = zlib.crc32(_format_type(hint).encode())
    return f"{crc:08x}"[:_DIGITS]


def incompatible_fields(
    cls: type, values: Mapping[str, object], stored: Iterable[str], old_checksums: str
) -> list[str]:
    """Describe each field whose type has changed and no longer accepts its stored value.

    `stored` and `old_checksums` are the field names and their `checksums` at the time of serialization.
    """
    names = tuple(stored)
    if old_checksums == checksums(cls, names) and len(values) == len(names):
        return []
    before = {name: old_checksums[at * _DIGITS :][:_DIGITS] for at, name in enumerate(sorted(names))}
    problems: list[str] = []
    for name, value in values.items():
        if before.get(name) == checksums(cls, (name,)):
            continue
        problem = _field_error(cls, name, value)
        if problem:
            problems.append(f"field {name} no longer accepts the stored {type(value).__name__} ({problem})")
    return problems


def imports(schema: object) -> bool:
    """Return True if a core schema contains `pydantic.ImportString`, which imports the module that its input names."""
    return "<function import_string " in repr(schema)


def _field_error(cls: type, name: str, value: object) -> str:
    try:
        adapter = _adapter(cls, name)
        if imports(adapter.core_schema):
            return "checking it would import a module"
        (validated,) = adapter.validate_python((value,), strict=True)
    except ValidationError as error:
        first = error.errors()[0]
        return ": ".join([*map(str, first["loc"][1:]), first["msg"]])
    except (PydanticUserError, SchemaError):
        return ""  # the type cannot be validated, such as a protocol
    return _converted(value, validated)


def _converted(value: Any, validated: Any) -> str:
    """Describe how pydantic coerced `value`, if it did. Even strict mode coerces, but code gets the original value."""
    if value is validated or (type(value), type(validated)) == (int, float):
        return ""
    if not isinstance(value, type(validated)):
        return f"expected {type(validated).__name__}, got {type(value).__name__}"
    if isinstance(validated, dict):
        return _converted([value.get(key) for key in validated], [*validated.values()])
    if isinstance(validated, list | tuple):
        for conversion in map(_converted, value, validated):
            if conversion:
                return conversion
    return ""


@functools.lru_cache(maxsize=256)
def _adapter(cls: type, name: str) -> TypeAdapter[Any]:
    # Wrapped in a tuple, because TypeAdapter accepts no config for a bare model or dataclass.
    wrapped: Any = GenericAlias(tuple, _declared(cls, name))
    return TypeAdapter(wrapped, config=ConfigDict(arbitrary_types_allowed=True))


def _declared(cls: type, name: str) -> Any:
    """Return a field's type with its constraints, or `Any` if it cannot be resolved."""
    fields = cls.model_fields if issubclass(cls, BaseModel) else getattr(cls, "__pydantic_fields__", {})
    field = fields.get(name)
    if field:
        # Drop validators: they apply to a field's input, not to its stored value.
        constraints = [mark for mark in field.metadata if not hasattr(mark, "func")]
        return Annotated[field.annotation, *constraints] if constraints else field.annotation
    try:
        owner = next(base for base in cls.__mro__ if name in annotations_of(base))
        # Resolve this field alone, so that a TYPE_CHECKING-only name in another field does not break it.
        single_field = SimpleNamespace(__annotations__={name: annotations_of(owner)[name]})
        inner = {key: member for key, member in vars(owner).items() if isinstance(member, type)}
        hints = typing.get_type_hints(single_field, vars(sys.modules[owner.__module__]), inner, include_extras=True)
        return hints[name]
    except Exception:  # noqa: BLE001 - an annotation may be any expression, or free text
        return Any


def _format_type(hint: Any, within: tuple[object, ...] = ()) -> str:
    """Format a type identically in every process. Modules are omitted, because a worker renames ``__main__``."""
    if any(hint is outer for outer in within):
        return "itself"
    origin = typing.get_origin(hint) or hint
    parts = typing.get_args(hint)
    name = "Union" if origin is UnionType else getattr(origin, "__name__", None)
    if hasattr(hint, "__required_keys__") and isinstance(hint, type):  # a TypedDict is stored without its class
        keys = annotations_of(hint)
        parts = [*keys, *sorted(vars(hint)["__required_keys__"]), *(_declared(hint, key) for key in keys)]
    parts = [*parts, *(getattr(hint, alias) for alias in ("__supertype__", "__value__") if _has(hint, alias))]
    inside = ",".join(_format_type(part, (*within, hint)) for part in parts)
    if not name:
        name = re.sub(" at 0x[0-9a-fA-F]+", "", ascii(hint))
    return f"{name}[{inside}]"


def _has(hint: object, name: str) -> bool:
    try:
        return hasattr(hint, name)
    except NameError:  # aliases are evaluated lazily, and may use TYPE_CHECKING-only names
        return False
