"""What a type says of its values before there is one: whether they can be stored.

So a model is not asked, and a payment not made, for a value that would be refused afterwards. Only what is certain is
refused here; `encode` has the last word.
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

from agentbook.codec import objects
from agentbook.codec.encoding import WITH_STORED_FORM, advice
from agentbook.codec.scalars import Unstorable, class_name

_BY_VALUE = frozenset({"numpy", "pandas", "pendulum", "arrow", "dateutil", "typing", "typing_extensions"})
"""Packages of whose classes only a value tells."""

_NEVER = (abc.Iterator, abc.Generator, abc.AsyncIterator, abc.AsyncGenerator)


def fault_of_result(annotation: object) -> str:
    """Say why nothing that a function of this return annotation gives can be stored; empty if something may."""
    try:
        return _fault_of_result(annotation)
    except TypeError:  # an annotation may hold something that cannot be hashed
        return _fault_of_result.__wrapped__(annotation)


@functools.lru_cache(maxsize=256)
def _fault_of_result(annotation: object) -> str:
    for where, cls in _classes(annotation, "", set(), optional=False):
        # A function may return a value of a subclass.
        if all(map(_fault, _with_subclasses(cls))):
            return where + _fault(cls)
    return ""


def fault_of_output(annotation: object) -> str:
    """Say why a value that pydantic makes of this type may have no stored form; empty if nothing says so."""
    for where, cls in _classes(annotation, "", set(), optional=True):
        if fault := "an Iterable can be read only once; use a list" if cls is abc.Iterable else _fault(cls):
            return where + fault
    return ""


def holds_secret(annotation: object) -> bool:
    """Return whether a type is one of pydantic's secrets, or has one among its parts."""
    return any(objects.is_secret(cls) for _, cls in _classes(annotation, "", set(), optional=True))


def _classes(annotation: Any, where: str, seen: set[type], *, optional: bool) -> abc.Iterator[tuple[str, type]]:
    """Give the classes that a type is made of, each with the field that has it.

    Args:
        optional: also those that a value may do without: alternatives, and fields that have a default.
    """
    origin: Any = typing.get_origin(annotation) or annotation
    parts = typing.get_args(annotation)
    if origin is Annotated:
        parts = parts[:1]
    elif origin is typing.Union or origin is types.UnionType:
        parts = parts if optional or len([part for part in parts if part is not type(None)]) == 1 else ()
    elif isinstance(origin, type) and origin not in seen:
        seen.add(origin)
        yield where, origin
        by_itself = issubclass(origin, BaseModel) and objects.has_serialiser(origin)
        for name, hint in _fields(origin, optional=optional).items():
            found = _classes(hint, f"field {name} of {origin.__name__}: ", seen, optional=optional)
            yield from (each for each in found if not by_itself or (optional and objects.is_secret(each[1])))
    for part in parts:
        yield from _classes(part, where, seen, optional=optional)


def _fields(cls: type, *, optional: bool) -> dict[str, object]:
    if issubclass(cls, BaseModel):
        return {name: each.annotation for name, each in cls.model_fields.items() if optional or each.is_required()}
    names = [name for name, default in objects.fields_of(cls).items() if optional or default is None]
    names += sorted(getattr(cls, "__required_keys__", ()))
    names += sorted(getattr(cls, "__optional_keys__", ())) if optional else []
    with contextlib.suppress(NameError, TypeError, AttributeError):  # what cannot be read here says nothing
        return {name: hint for name, hint in (typing.get_type_hints(cls) if names else {}).items() if name in names}
    return {}


def _with_subclasses(cls: type) -> abc.Iterator[type]:
    yield cls
    for below in type.__subclasses__(cls) if cls not in _NEVER else ():
        yield from _with_subclasses(below)


def _fault(cls: type) -> str:
    if cls in _NEVER or objects.is_secret(cls):
        return advice(cls)
    if dataclasses.is_dataclass(cls) or objects.is_namedtuple(cls) or issubclass(cls, BaseModel | Enum):
        try:
            class_name(cls)
        except Unstorable as error:
            return str(error)
        return ""
    stands_for_others = (
        cls is object
        or inspect.isabstract(cls)
        or cls.__module__ in ("numbers", "collections.abc")
        or hasattr(cls, "__await__")
        or getattr(cls, "_is_protocol", False)
        or hasattr(cls, "__required_keys__")
    )
    stored = cls in WITH_STORED_FORM or objects.is_validated(cls) or cls.__module__.partition(".")[0] in _BY_VALUE
    return "" if stands_for_others or stored or any(cls in each.__mro__ for each in WITH_STORED_FORM) else advice(cls)
