"""Describes code and the data that it reads as text, which is equal in every process and wherever the code is defined.

A description therefore has no address, no name of a user's module, and nothing in the order of a set.
"""

from __future__ import annotations

import builtins
import dataclasses
import functools
import math
import re
import typing
import zlib
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from itertools import islice
from operator import length_hint
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    MappingProxyType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, NamedTuple, cast

from pydantic import BaseModel

from agentbook.base.credentials import names_credential
from agentbook.base.optional_libraries import as_written, loaded_class
from agentbook.durable.calls.bytecode import compiled
from agentbook.durable.calls.code_fingerprints import captured_values
from agentbook.durable.calls.edits.library_objects import LibraryObject, is_of_library, is_random_id
from agentbook.durable.calls.edits.state import SCALARS, State, items_of, name_in
from agentbook.durable.calls.edits.tables import step_for, summary_of
from agentbook.durable.calls.edits.user_code import (
    as_definition,
    attributes_of,
    behavior_of,
    is_agentbooks,
    is_installed,
    is_ordinary,
    is_secret,
    is_special,
    is_users,
    is_written_by_user,
    unwrapped_members,
)

_MOST_FUNCTIONS = 500
"""The limit for each part. The nearest functions and classes are read first."""

_EFFORT = 20_000
"""The limit for one value, in units of a number or a short string."""

_EFFORT_OF_OBJECT = 12
_EFFORT_OF_RECORD = 30
_EFFORT_OF_COLUMN = 200
_CHARACTERS_PER_EFFORT = 40
_LONG_TEXT = 200_000
_LONG_ITEM = 1_000
"""A longer string in a container is replaced by its checksum, which is ten times as fast as redacting it."""

_MOST_CHARACTERS = 4_000_000
_MOST_NESTED = 24
_FEW_ITEMS = 64
_MOST_NAMES = 256
"""A larger dict is a table, whose keys do not name secrets."""

_MOST_SKIPPED = 500_000
"""A dict has no index, so a sample has to pass over the items between."""

_SCALAR_IDS = frozenset(map(id, SCALARS))
_SEQUENCES: tuple[Any, ...] = (list, tuple, deque, set, frozenset)
_PRINTABLE = {
    "builtins": ("complex", "range"),
    "datetime": ("date", "time", "timedelta", "timezone"),
    "decimal": ("Decimal",),
    "fractions": ("Fraction",),
    "numpy": ("generic", "dtype"),
    "pandas": ("Interval", "Period"),
    "pathlib": ("PurePath",),
    "pydantic": ("AnyUrl",),
    "uuid": ("UUID",),
    "zoneinfo": ("ZoneInfo",),
}
"""The classes of libraries whose `str` is their value."""

_STATELESS_MODULES = ("abc", "builtins", "typing", "pydantic.main", "pydantic.root_model", "pydantic_settings.main")
"""The modules of base classes that do not change their instances."""

_GENERATED = re.compile(r"_abc_impl|_[^_].*[^_]_|_is_protocol|_field_defaults|model_fields|model_computed_fields")


class _Code(NamedTuple):
    """The description of a function or a class, and the user's functions and classes that it refers to."""

    text: str
    uses: list[FunctionType | type]


class Description:
    """The description of a definition, a function or a list of them.

    Args:
        with_data: False leaves out the containers and tables in variables, apart from strings that are read from a
            global by a fixed key.

    Attributes:
        parts: the texts of each part, by its name for users.
        modules: the globals of its functions.
    """

    def __init__(self, subject: object, more: Mapping[str, object], *, with_data: bool) -> None:
        self.parts: dict[str, list[object]] = {}
        self.modules: list[dict[str, object]] = []
        self._with_data = with_data
        self._state = State([subject, *more.values()])
        self._variables: defaultdict[str, set[str]] = defaultdict(set)
        self._values: dict[int, tuple[object, _Code]] = {}  # with the object, or another one might get its id
        self._code: dict[int, _Code] = {}
        self._uses: list[FunctionType | type] = []
        self._enclosing: list[int] = []
        self._spent = 0
        self._is_in_function = False
        self._hides_secrets = True
        self._reads_docstrings = False
        self._reads_libraries = False
        self._installed: set[int] = set()  # the globals of installed modules that define a tool or a model

        parts = behavior_of(as_definition(subject)) or {"code": subject}
        for part, value in {**parts, **more}.items():
            if part != "name":
                self.parts[part] = self._part(part, value)
        for name in sorted(self._variables):
            self.parts[f"variable {name}"] = [*sorted(self._variables[name])]

    def _part(self, part: str, value: object) -> list[object]:
        self._is_in_function = False
        self._uses = []
        texts: list[object] = [self._member(part, value)]
        pending = list({id(used): used for used in self._uses}.values())
        seen = set(map(id, pending))
        for used in islice(pending, _MOST_FUNCTIONS):  # the list grows during the loop
            code = self._described(used)
            texts.append(code.text)
            for further in code.uses:
                if id(further) not in seen:
                    seen.add(id(further))
                    pending.append(further)
        return texts

    def _member(self, part: str, value: object) -> str:
        if part == "function":  # it may hand any function that it reaches to a model, as a tool
            self._reads_docstrings = True
            self._reads_libraries = True  # and its real agent may be a library's object
        if part == "deps":
            return self._unless_state(".deps", value)
        return self._whole(value)

    def _described(self, used: FunctionType | type) -> _Code:
        if id(used) not in self._code:
            self._is_in_function = True
            self._uses = []
            lines = self._class(used) if isinstance(used, type) else self._function(used)
            self._code[id(used)] = _Code("\n".join(lines), self._uses)
        return self._code[id(used)]

    def _function(self, function: FunctionType) -> Iterator[str]:
        module = function.__globals__
        self.modules.append(module)
        code = compiled(function.__code__)
        yield code.digest
        if self._reads_docstrings:
            yield repr(list(_docstrings(function)))
            yield self._whole(_annotations(function))
        for name, value in captured_values(function).items():
            is_default = name not in function.__code__.co_freevars
            is_hidden = names_credential(name) if is_default else is_secret(name)
            if callable(value) or not (is_hidden or is_installed(function)):
                yield f"{name}={self._unless_state(name_in(function, name), value)}"
        for name in code.globals:
            if not is_special(name):
                yield from self._global(name, module, function, "")
        for name in sorted(code.mentioned.difference(code.globals)):
            if issubclass(type(module.get(name)), type):
                yield self._whole(module[name])

    def _global(self, name: str, module: Mapping[str, object], reader: FunctionType, within: str) -> Iterator[str]:
        """Yield the description of a global that holds code. One that holds data becomes a part of its own."""
        if name not in module:
            if not hasattr(builtins, name) and not self._state.includes(name, None):
                yield f"{as_written(name)} is undefined"
            return
        value = module[name]
        kind = type(value)
        if not is_ordinary(value) or self._state.includes(name, None):  # a function assigns it
            return
        if kind is FunctionType and hasattr(builtins, name) and is_installed(cast("FunctionType", value)):
            return  # IPython has its own `open`
        if kind is ModuleType and is_users(value):
            members = vars(value)
            for attribute in _names_in(reader.__code__):
                if attribute in members and not is_special(attribute) and f".{attribute}." not in within:
                    yield from self._global(attribute, members, reader, f"{within}.{attribute}.")
        elif _is_code(value):
            yield f"{as_written(name)}={self._whole(value)}"
        elif not is_secret(name) and (name.isupper() or not is_installed(reader)):
            self._variable(name, value, reader)

    def _variable(self, name: str, value: object, reader: FunctionType) -> None:
        if self._state.includes(name, value) or (self._reads_libraries and is_random_id(name, value)):
            self._code_in(value)
        elif self._with_data or not _is_collection(value):
            self._variables[as_written(name)].add(self._whole(value))
        else:
            self._code_in(value)
            entries = cast("dict[object, object]", value) if type(value) is dict else {}
            for key in _names_in(reader.__code__):
                if type(entries.get(key)) is str and not is_secret(key):
                    self._variables[f"{as_written(name)}.{key}"].add(repr(entries[key]))

    def _unless_state(self, name: str, value: object) -> str:
        if self._state.includes(name, None):
            return "state"
        if self._state.includes(name, value) or (not self._with_data and _is_collection(value)):
            self._code_in(value)
            return "state"
        return self._whole(value)

    def _code_in(self, value: object) -> None:
        """Follow the class of an object and the functions in a registry, without describing their holder."""
        if is_ordinary(value) and is_users(type(value)):
            self._uses.append(type(value))
        for item in items_of(value):
            if type(item) is FunctionType and is_written_by_user(item):
                self._uses.append(item)

    def _class(self, kind: type[object]) -> Iterator[str]:
        yield self._whole(list(kind.__bases__))
        if self._reads_docstrings and not _dataclass_fields(kind):  # whose default one shows the annotations
            yield repr(kind.__doc__)
        fields = _fields(kind)
        for name, field in fields.items():
            if not is_secret(name):
                yield f"{name}: {self._whole(field)}"
        for name, member in sorted(vars(kind).items(), key=lambda entry: entry[0]):
            if name.startswith("__annotate"):  # since Python 3.14; the fields cover it
                continue
            for item in unwrapped_members(member):
                if type(item) is FunctionType:
                    if any(_is_users_code(held) for held in (item, *_wrapped(item))):
                        yield f"{name}={self._whole(item)}"
                elif not (is_special(name) or _GENERATED.fullmatch(name) or is_secret(name) or name in fields):
                    yield f"{name}={self._unless_state(f'.{name}', item)}"

    def _whole(self, value: object) -> str:
        """Describe a value with its own limit of effort. Many functions may read the same one."""
        if not is_ordinary(value):
            return "unreadable"
        if type(value) in SCALARS:
            return _scalar(value, _LONG_TEXT)
        if id(value) not in self._values:
            uses = self._uses
            self._uses = []
            spent = self._spent
            text = self._value(value, spent + _EFFORT)
            self._spent = spent
            self._values[id(value)] = value, _Code(text, self._uses)
            self._uses = uses
        _, code = self._values[id(value)]
        self._uses += code.uses
        return code.text

    def _value(self, value: object, limit: int) -> str:
        """Describe a value, until the effort spent reaches `limit`."""
        if not is_ordinary(value):
            return "unreadable"
        kind: Any = type(value)
        if kind in SCALARS:
            length = min(length_hint(value), _MOST_CHARACTERS)
            self._spent += 3 + (length if length <= _LONG_ITEM else length // 10) // _CHARACTERS_PER_EFFORT
            return _scalar(value, _LONG_ITEM)
        self._spent += _EFFORT_OF_OBJECT
        if id(value) in self._enclosing or len(self._enclosing) > _MOST_NESTED:
            return "..."
        if self._state.holds(value):
            self._code_in(value)
            return "state"
        self._enclosing.append(id(value))
        try:
            if _is_container(kind):
                self._uses += [kind] if is_users(kind) else []
                return self._container(value, limit)
            return self._reference(value) or self._object(value, limit)
        except Exception:  # noqa: BLE001 - a library's value that cannot be read must not fail the run
            return kind.__name__
        finally:
            self._enclosing.pop()

    def _reference(self, value: Any) -> str | None:
        """Describe code by a short text, and note the user's part of it for later. Return None for any other value."""
        kind = type(cast("object", value))
        if kind is FunctionType:
            return self._function_reference(value)
        if kind is MethodType:
            return f"{self._whole(value.__func__)} of {self._whole(value.__self__)}"
        if kind is functools.partial:
            return self._whole([value.func, list(value.args), dict(value.keywords)])
        if issubclass(kind, ModuleType):
            return "module" if is_users(value) else str(attributes_of(value).get("__name__"))
        if kind is BuiltinFunctionType:
            is_lookup = type(value.__self__) in (str, re.Pattern) or (self._with_data and value.__name__ == "get")
            return f"{value.__name__} of {self._whole(value.__self__)}" if is_lookup else value.__name__
        if kind.__module__ in ("typing", "types") or issubclass(kind, type):
            origin = typing.get_origin(value)
            if origin is not None:
                return self._whole([origin, *typing.get_args(value)])
        if issubclass(kind, type):
            self._uses += [value] if is_users(value) else []
            return as_written(value.__name__)
        parts = behavior_of(as_definition(value))
        if parts is None:
            return None
        self._uses += [kind] if is_users(kind) else []
        was_in_function = self._is_in_function
        self._is_in_function = False
        text = " ".join(f"{part}={self._member(part, held)}" for part, held in parts.items())
        self._is_in_function = was_in_function
        return text

    def _function_reference(self, function: FunctionType) -> str:
        wrapped = [held for held in _wrapped(function) if _is_users_code(held)]
        if not is_written_by_user(function):
            if not (self._is_in_function or wrapped or is_agentbooks(function)):
                self._installed.add(id(function.__globals__))
            if wrapped or id(function.__globals__) not in self._installed:
                return " ".join([as_written(function.__name__), *map(self._whole, wrapped)])
        self._uses.append(function)
        # The types of a tool's arguments convert and validate them.
        types = "" if self._is_in_function else self._whole(_annotations(function))
        return f"{compiled(function.__code__).digest[:16]}{types}"

    def _object(self, value: Any, limit: int) -> str:
        kind = type(cast("object", value))
        self._uses += [kind] if is_users(kind) else []
        if issubclass(kind, Enum):
            return f"{value.name}={self._value(value.value, limit)}"
        if _is_printable(kind):
            return f"{kind.__name__}({value})"
        if kind is re.Pattern:
            return f"{value.pattern!r} {value.flags}"
        if kind is bytearray:
            return self._value(bytes(value[:: step_for(len(value), _LONG_TEXT)]), limit)
        if self._spent > limit:
            return as_written(kind.__name__)
        if _is_record(kind):
            return self._record(value, limit)
        share = (limit - self._spent) / _EFFORT
        table = summary_of(value, share)
        if table is not None:
            text = self._value(table, limit)
            cells = min(math.prod(value.shape) // 4, int(share * _EFFORT))
            self._spent += cells + _EFFORT_OF_COLUMN * (len(table) - 2)
            return text
        if self._reads_libraries and is_of_library(kind):
            return self._library_object(value)
        # A library's object, such as a connection or a cache. Its attributes are the library's state.
        held = sorted((name, item) for name, item in attributes_of(value).items() if _is_users_code(item))
        return " ".join([as_written(kind.__name__), *(self._whole(item) for _, item in held)])

    def _library_object(self, value: object) -> str:
        found = LibraryObject(value)
        code = {self._whole(item) for item in found.code}
        return " ".join([as_written(type(value).__name__), *sorted(found.settings), *sorted(code)])

    def _record(self, value: object, limit: int) -> str:
        kind = type(value)
        self._spent += _EFFORT_OF_RECORD
        is_own = kind.__module__.startswith("agentbook.")
        fields: dict[str, object] = {}
        for name, held in attributes_of(value).items():
            if is_special(name) or (name in _generated_fields(kind) and not _is_collection(held) and _is_plain(held)):
                continue
            if is_own or not self._state.includes(f".{name}", held):
                fields[name] = held
            elif not self._state.includes(f".{name}", None):
                self._code_in(held)
        hid_secrets = self._hides_secrets
        self._hides_secrets = hid_secrets and not is_own  # an argument of a scripted call may be named `key`
        try:
            return as_written(kind.__name__) + self._container(fields, limit)
        finally:
            self._hides_secrets = hid_secrets

    def _container(self, value: Any, limit: int) -> str:
        kind = type(cast("object", value))
        room = limit - self._spent
        if kind is MappingProxyType or issubclass(kind, dict):
            return self._mapping(value, limit)
        base: Any = next(base for base in _SEQUENCES if issubclass(kind, base))
        length = base.__len__(value)
        if issubclass(kind, set | frozenset):  # it has no order by which to choose a sample
            if length > room // 2:
                return f"set of {length}"
            members = [self._value(member, limit) for member in base.__iter__(value)]
            return "{" + ",".join(sorted(members)) + "}"
        step = step_for(length, room)
        if issubclass(kind, deque):
            items: list[object] = list(islice(base.__iter__(value), 0, _MOST_SKIPPED, step))
        else:
            items = list(base.__getitem__(value, slice(None, None, step)))
        return f"{length}[{self._items(items, limit)}]"

    def _mapping(self, value: Any, limit: int) -> str:
        kind = type(cast("object", value))
        entries = value.items() if kind is MappingProxyType else dict[object, object].items(value)
        if issubclass(kind, defaultdict):  # reading a missing key adds it
            if value.default_factory not in (None, bool, dict, float, int, list, set, str):
                return "state"
            entries = [(key, item) for key, item in islice(entries, _EFFORT) if _is_filled(item)]
        length = len(entries)
        step = step_for(min(length, _MOST_SKIPPED), (limit - self._spent) // 4)
        sample: dict[str, object] = {}
        for key, item in islice(entries, 0, _MOST_SKIPPED, step):
            if type(key) is not str:
                sample[self._value(key, limit)] = item
            elif self._reads_libraries and is_random_id(key, item):
                continue
            elif not (self._hides_secrets and length <= _MOST_NAMES and is_secret(key)):
                sample[repr(key)] = item
        self._spent += len(sample)
        keys = sorted(sample)
        return f"{length}{{{','.join(keys)}:{self._items([sample[key] for key in keys], limit)}}}"

    def _items(self, items: list[object], limit: int) -> str:
        if _are_scalars(items):
            effort = len(items) + sum(map(length_hint, items)) // _CHARACTERS_PER_EFFORT
            if self._spent + effort <= limit + _EFFORT_OF_OBJECT:
                self._spent += effort
                with suppress(ValueError):  # a very long integer has no `repr`
                    return repr(items)
        texts: list[str] = []
        position = 0
        start = self._spent
        while position < len(items) and (self._spent < limit or not texts):
            left = len(items) - position
            # Most items need less than an equal share, so each may take more.
            room = (limit - self._spent) * max(1 / left, min(3 / 4, 32 / left))
            texts.append(self._value(items[position], self._spent + int(room)))
            is_long = len(items) > _FEW_ITEMS
            affordable = (limit - self._spent) * len(texts) / max(1, self._spent - start)
            position += step_for(left - 1, affordable) if is_long else 1
        return ",".join(texts)


def _scalar(value: Any, longest: int) -> str:
    if type(value) is int:
        return hex(value)  # a very long integer has no `repr`
    if length_hint(value) <= longest:
        return repr(value)
    sample = value[:: step_for(len(value), _MOST_CHARACTERS)]
    return f"{len(value)} {zlib.crc32(sample.encode(errors='replace') if type(sample) is str else sample)}"


def _are_scalars(items: list[object]) -> bool:
    return _SCALAR_IDS.issuperset(map(id, map(type, items)))


def _is_filled(item: object) -> bool:
    return type(item) not in (bool, dict, float, int, list, set, str) or bool(item)


def _is_container(kind: type[object]) -> bool:
    return issubclass(kind, (*_SEQUENCES, dict, MappingProxyType))


def _is_plain(value: object) -> bool:
    return type(value) in SCALARS or _is_printable(type(value))


def _is_collection(value: object) -> bool:
    kind = type(value)
    is_table = kind.__module__.partition(".")[0] in ("numpy", "pandas", "polars") and not _is_printable(kind)
    return is_table or issubclass(kind, list | dict | set | deque | bytearray)


def _is_code(value: object) -> bool:
    kind = type(value)
    if kind in SCALARS:
        return False
    if issubclass(kind, (type, ModuleType, FunctionType, MethodType, BuiltinFunctionType, functools.partial)):
        return True
    is_wrapper = callable(value) and not is_users(kind)
    return is_wrapper or kind.__module__ == "typing" or behavior_of(as_definition(value)) is not None


def _is_users_code(value: object) -> bool:
    if type(value) is MethodType:
        value = value.__func__
    if type(value) is FunctionType:
        return is_written_by_user(value) or any(map(_is_users_code, _wrapped(value, closure=False)))
    if callable(value) and "__wrapped__" in attributes_of(value):  # a cached function, or a tool
        return _is_users_code(attributes_of(value)["__wrapped__"])
    return False


def _wrapped(function: FunctionType, *, closure: bool = True) -> list[object]:
    """Return what a decorator's function may call."""
    if "__wrapped__" in vars(function):
        return [vars(function)["__wrapped__"]]
    return list(captured_values(function).values()) if closure else []


@functools.lru_cache(maxsize=1024)
def _is_printable(kind: type[object]) -> bool:
    classes = tuple(loaded_class(module, name) for module, names in _PRINTABLE.items() for name in names)
    return issubclass(kind, classes) and not is_users(kind)


@functools.lru_cache(maxsize=1024)
def _is_record(kind: type[object]) -> bool:
    """Return whether only the user's code can change the attributes of a class's instances."""
    if kind is SimpleNamespace:
        return True
    if is_users(kind):
        return all(is_users(base) or base.__module__ in _STATELESS_MODULES for base in kind.__mro__)
    if issubclass(kind, BaseModel):
        return bool(kind.model_config.get("frozen"))
    return bool(getattr(vars(kind).get("__dataclass_params__"), "frozen", False))


@functools.lru_cache(maxsize=1024)
def _generated_fields(kind: type[object]) -> Collection[str]:
    """Return the fields that have a default factory, which may give each process another id or time."""
    if issubclass(kind, BaseModel):
        return {name for name, field in kind.model_fields.items() if field.default_factory}
    return {field.name for field in _dataclass_fields(kind) if callable(field.default_factory)}


def _dataclass_fields(kind: type[object]) -> Collection[dataclasses.Field[object]]:
    return getattr(kind, "__dataclass_fields__", {}).values()


def _fields(kind: type[object]) -> dict[str, object]:
    """Return the type, the default and the constraints of each field that a class declares."""
    if issubclass(kind, BaseModel):
        return {
            name: [field.annotation, field.default, field.default_factory, field.metadata, field.alias]
            for name, field in kind.model_fields.items()
        }
    types = _annotations(kind)
    declared = _dataclass_fields(kind)
    if declared:
        return {field.name: [types.get(field.name), field.default, field.default_factory] for field in declared}
    return {f"{name}:": annotation for name, annotation in types.items()}


def _annotations(subject: object) -> dict[str, object]:
    """Return evaluated annotations, which do not depend on ``from __future__ import annotations``."""
    try:
        return typing.get_type_hints(subject, include_extras=True)
    except Exception:  # noqa: BLE001 - user code, such as a name that exists only for type checkers
        return {}


def _docstrings(function: FunctionType) -> Iterator[object]:
    yield function.__doc__
    for code in _nested(function.__code__):
        yield from (constant for constant in code.co_consts[:1] if type(constant) is str and "<" not in code.co_name)


def _nested(code: CodeType) -> Iterable[CodeType]:
    for constant in code.co_consts:
        if type(constant) is CodeType and constant.co_name != "__annotate__":
            yield constant
            yield from _nested(constant)


def _names_in(code: CodeType) -> list[str]:
    """Return the attribute names and string constants of a function and its nested functions."""
    names: set[str] = set()
    for part in (code, *_nested(code)):
        names.update(part.co_names)
        names.update(constant for constant in part.co_consts if type(constant) is str)
    return sorted(names)
