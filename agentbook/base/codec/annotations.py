"""Checks type annotations for types that cannot be serialized.

This catches the error before a model is called or a payment is made. Only definite failures are reported here; `encode`
checks the actual value.
"""
# pyright: basic

from __future__ import annotations

import contextlib
import dataclasses
import functools
import inspect
import types
import typing
from collections import abc
from enum import Enum
from typing import Annotated, Any

from pydantic import BaseModel

from agentbook.base.codec import arrow_and_images, objects
from agentbook.base.codec.class_names import class_name, with_current_classes
from agentbook.base.codec.encoding import SERIALIZABLE, advice
from agentbook.base.codec.scalars import Unstorable

# Packages whose types can be judged only from an actual value.
_CHECKED_BY_VALUE = arrow_and_images.LIBRARIES.union(
    ("numpy", "pandas", "pendulum", "arrow", "dateutil", "typing", "typing_extensions")
)
_ITERATORS = (abc.Iterator, abc.Generator, abc.AsyncIterator, abc.AsyncGenerator)


def result_type_error(annotation: object) -> str:
    """Return why no value of this return annotation can be serialized, or an empty string if some can."""
    try:
        return _result_type_error(annotation)
    except TypeError:  # the annotation may be unhashable
        return _result_type_error.__wrapped__(annotation)


@functools.lru_cache(maxsize=256)
def _result_type_error(annotation: object) -> str:
    for where, cls in _classes(with_current_classes(annotation), "", set(), optional=False):
        # The function may return an instance of a serializable subclass.
        if all(map(_class_error, _with_subclasses(cls))):
            return where + _class_error(cls)
    return ""


def output_type_error(annotation: object) -> str:
    """Return why a validated value of this type may not be serializable, or an empty string if no problem is found."""
    for where, cls in _classes(annotation, "", set(), optional=True):
        if cls is abc.Iterable:
            return where + "an Iterable can be read only once; use a list"
        problem = _class_error(cls)
        if problem:
            return where + problem
    return ""


def holds_secret(annotation: object) -> bool:
    return any(objects.is_secret(cls) for _, cls in _classes(annotation, "", set(), optional=True))


def _classes(annotation: Any, where: str, seen: set[type], *, optional: bool) -> abc.Iterator[tuple[str, type]]:
    """Yield every class within an annotation, with a message prefix that names its field.

    `optional` includes classes that a value may not contain: union members, and fields with defaults.
    """
    origin: Any = typing.get_origin(annotation) or annotation
    parts = typing.get_args(annotation)
    if origin is Annotated:
        parts = parts[:1]
    elif origin is typing.Union or origin is types.UnionType:
        members = [part for part in parts if part is not type(None)]
        if not optional and len(members) != 1:
            return
    elif isinstance(origin, type) and origin not in seen:
        seen.add(origin)
        yield where, origin
        custom_serializer = issubclass(origin, BaseModel) and objects.has_serialiser(origin)
        for name, hint in _fields(origin, optional=optional).items():
            for prefix, cls in _classes(hint, f"field {name} of {origin.__name__}: ", seen, optional=optional):
                if not custom_serializer or (optional and objects.is_secret(cls)):
                    yield prefix, cls
    for part in parts:
        yield from _classes(part, where, seen, optional=optional)


def _fields(cls: type, *, optional: bool) -> dict[str, object]:
    if issubclass(cls, BaseModel):
        return {name: field.annotation for name, field in cls.model_fields.items() if optional or field.is_required()}
    names = [name for name, default in objects.fields_of(cls).items() if optional or default is None]
    names += sorted(getattr(cls, "__required_keys__", ()))
    if optional:
        names += sorted(getattr(cls, "__optional_keys__", ()))
    if not names:
        return {}
    with contextlib.suppress(NameError, TypeError, AttributeError):  # skip annotations that cannot be resolved
        return {name: hint for name, hint in typing.get_type_hints(cls).items() if name in names}
    return {}


def _with_subclasses(cls: type) -> abc.Iterator[type]:
    yield cls
    if cls in _ITERATORS:
        return
    for subclass in type.__subclasses__(cls):
        yield from _with_subclasses(subclass)


def _class_error(cls: type) -> str:
    if cls in _ITERATORS or objects.is_secret(cls):
        return advice(cls)
    if dataclasses.is_dataclass(cls) or objects.is_namedtuple(cls) or issubclass(cls, BaseModel | Enum):
        try:
            class_name(cls)
        except Unstorable as error:
            return str(error)
        return ""
    abstract = (
        cls is object
        or inspect.isabstract(cls)
        or cls.__module__ in ("numbers", "collections.abc")
        or hasattr(cls, "__await__")
        or typing.is_protocol(cls)
        or hasattr(cls, "__required_keys__")
    )
    serializable = (
        cls in SERIALIZABLE or objects.is_validated(cls) or cls.__module__.partition(".")[0] in _CHECKED_BY_VALUE
    )
    if abstract or serializable or any(cls in builtin.__mro__ for builtin in SERIALIZABLE):
        return ""
    return advice(cls)
