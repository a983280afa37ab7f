"""Decoding of values from an untrusted file.

A stored value names its class, so the file's author can choose any class that this process has loaded. Most objects are
restored field by field, without calling their class. Inside `untrusted`, every other object is restored as plain data.

A few bytes can also declare a huge image, table or range. Inside `untrusted`, such expansion has a limit.
"""

# pyright: basic

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from pydantic import BaseModel

from agentbook.base.codec.class_names import known_class
from agentbook.base.codec.field_types import checksums
from agentbook.base.codec.scalars import TAG, TYPES
from agentbook.base.errors import JournalError

MOST_EXPANSION = 256 * 2**20
"""The bytes by which the values of one `untrusted` block may exceed `_USUAL_RATIO` times their stored size."""

_USUAL_RATIO = 100


@dataclasses.dataclass
class Reading:
    """What has happened in an `untrusted` block.

    Attributes:
        expansion: the bytes that count towards `limit`.
        withheld: the classes whose objects have stayed plain data.
    """

    limit: int
    expansion: int = 0
    withheld: list[str] = dataclasses.field(default_factory=list)


_untrusted: ContextVar[Reading | None] = ContextVar("untrusted", default=None)

_VALUE_MODULES = ("fractions", "ipaddress", "re", "zoneinfo", "pydantic.networks", "pydantic.types")
"""The modules whose classes may parse a stored value."""

_GENERATORS = ("agentbook", "collections", "dataclasses", "enum", "pydantic", "typing")
"""The packages whose special methods are known to be harmless."""

_NEVER_CALLED = ("__init__", "__post_init__", "__repr__", "__str__", "__annotate_func__")


@contextmanager
def untrusted(limit: int = MOST_EXPANSION) -> Generator[Reading]:
    """Within this block, `decode` calls no validator, default factory or special method of a stored class."""
    reading = Reading(limit)
    before = _untrusted.set(reading)
    try:
        yield reading
    finally:
        _untrusted.reset(before)


def expect_size(size: int, stored_size: int = 0) -> None:
    """Raise `JournalError` if an untrusted value would expand too far. Call it before allocating `size` bytes."""
    reading = _untrusted.get()
    if reading is None:
        return
    reading.expansion += max(0, size - _USUAL_RATIO * stored_size)
    if reading.expansion > reading.limit:
        raise JournalError(
            f"A stored value would expand by more than {reading.limit // 2**20} MB, which is the limit for untrusted "
            "data. If you trust its author, pass trusted=True to output() or fork()."
        )


def expect_items(count: int) -> None:
    """Like `expect_size`, for items that take no stored bytes, and become objects once something iterates over them."""
    expect_size(64 * count)


def must_stay_plain(stored: Any) -> bool:
    """Return True if a serialized object is untrusted, and restoring it could run code of its class."""
    reading = _untrusted.get()
    if reading is None or not _could_run_code(stored):
        return False
    reading.withheld.append(str(stored["class"]))
    return True


def _could_run_code(stored: Any) -> bool:
    if stored[TAG] == "enum":
        return False
    cls = known_class(str(stored["class"]))
    if not isinstance(cls, type):
        return False
    if stored[TAG] in ("url", "validated"):
        return cls.__module__ not in _VALUE_MODULES
    if "dumped" in stored or any(map(_defines_hook, cls.__mro__)):
        return True
    names = tuple(stored.get("fields", ()))
    if TYPES in stored and stored[TYPES] != checksums(cls, names):
        return True  # a field whose type has changed is validated
    if issubclass(cls, BaseModel) and (stored.get("extra", {}).keys() & cls.model_fields.keys()):
        return True  # as is an extra that has become a field
    # A private attribute's default is computed even if it has a stored value.
    public = {name for name in names if name[:1] != "_"}
    return any(_has_setter(cls, name) or (name not in public and calls) for name, calls in _factories(cls))


def _defines_hook(cls: type) -> bool:
    return any(_is_hook(name, member) for name, member in vars(cls).items())


def _is_hook(name: str, member: object) -> bool:
    """Return True for a handwritten method that Python calls implicitly, such as ``__hash__`` for a key."""
    function = getattr(member, "__func__", member) if name in ("__new__", "_missing_") else member
    if not (inspect.isfunction(function) and name[0] == name[-1] == "_") or name in _NEVER_CALLED:
        return False
    module = str(function.__module__)
    generated = module.startswith("namedtuple_") or function.__code__.co_qualname.startswith("__create_fn__")
    return not generated and module.partition(".")[0] not in _GENERATORS


def _has_setter(cls: type, name: str) -> bool:
    member = inspect.getattr_static(cls, name, None)
    return inspect.isdatadescriptor(member) and not inspect.ismemberdescriptor(member)


def _factories(cls: type) -> Iterator[tuple[str, bool]]:
    """Yield each field's name, and whether its default comes from a function other than a built-in."""
    fields: dict[str, Any] = {}
    if dataclasses.is_dataclass(cls):
        fields = {field.name: field for field in dataclasses.fields(cls)}
    if issubclass(cls, BaseModel):
        fields = {**cls.model_fields, **cls.__private_attributes__}
    for name, field in fields.items():
        factory = field.default_factory
        yield name, callable(factory) and factory.__module__ != "builtins"
