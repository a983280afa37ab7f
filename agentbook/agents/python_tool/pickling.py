"""Pickles the variables that are not data: functions, classes, modules and the objects of libraries.

Stored pickles name the functions ``load_…`` of this module, so those cannot move.
"""

# pyright: basic, reportPrivateUsage=true

from __future__ import annotations

import contextlib
import functools
import hashlib
import io
import itertools
import sys
import types
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import date
from importlib import import_module
from typing import Any, ForwardRef, cast
from weakref import WeakKeyDictionary, WeakValueDictionary

import cloudpickle

from agentbook.base.annotations import annotations_of, reduce_forward_reference
from agentbook.base.codec.class_names import NOTEBOOK
from agentbook.base.optional_libraries import loaded_class

CODE = "<code>"
"""The file name of the running code."""

EARLIER_CODE = "<dynamic-code>"
"""The file name of a stored function. Newer versions of cloudpickle choose it too."""

main = types.ModuleType("__main__")
"""The module in which the model's code runs."""

submodules: defaultdict[str, set[str]] = defaultdict(set)
"""What the code has imported from each package. After ``import xml.dom``, the variable ``xml`` must bring it along."""

_classes: WeakValueDictionary[str, type] = WeakValueDictionary()
_class_ids: WeakKeyDictionary[type, str] = WeakKeyDictionary()

_ATTRIBUTES = ("__name__", "__qualname__", "__module__", "__doc__", "__defaults__", "__kwdefaults__")
_CACHED_FUNCTION = type(functools.cache(len))
_MANY_CELLS = 1000
_PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
_IMMUTABLE = (str, int, float, bool, date, type(None))


class Pickler(cloudpickle.Pickler):
    """Pickles equal definitions equally in every process, and the functions of the model's code without their globals.

    Attributes:
        has_own_classes: True if it has met a class that the codec could not find by its name.
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.has_own_classes = False
        self._own_cells: set[int] = set()

    def reducer_override(self, obj: Any) -> Any:
        kind = type(obj)
        if issubclass(kind, io.IOBase) and kind not in (io.BytesIO, io.StringIO):
            raise TypeError("it is or holds an open file")
        if issubclass(kind, loaded_class("matplotlib.artist", "Artist")):
            raise TypeError("it is or holds a part of a figure")
        if kind is types.CellType and id(obj) in self._own_cells:
            return load_cell, ()  # its function fills it afterwards, because the content may refer to that function
        if kind is ForwardRef:
            return reduce_forward_reference(obj)
        if kind is types.CodeType:
            return self._reduce_code(obj)
        return self._reduce_definition(obj)

    def _reduce_code(self, code: types.CodeType) -> Any:
        # A cell's file name holds the kernel's process id. With it, each restart would seem to change the function.
        placeless = code.replace(co_filename=EARLIER_CODE, co_firstlineno=1)
        return load_code, (_PYTHON, *self.dispatch_table[types.CodeType](placeless))

    def _reduce_definition(self, obj: Any) -> Any:
        kind = type(obj)
        if kind is types.ModuleType and obj is main:
            raise TypeError("it is the module of the code itself")
        if issubclass(kind, types.ModuleType) and sys.modules.get(obj.__name__) is obj:
            return load_module, (obj.__name__, sorted(submodules.get(obj.__name__, ())))
        if kind is _CACHED_FUNCTION and obj.__module__ in ("__main__", NOTEBOOK):
            return load_cached_function, (obj.__wrapped__, obj.cache_parameters())
        if kind is types.FunctionType and obj.__globals__ is vars(main):
            self._own_cells.update(map(id, obj.__closure__ or ()))
            return _reduce_own_function(obj)
        reduced = cast("Any", super().reducer_override(obj))
        if reduced is NotImplemented:
            return reduced
        if kind is types.FunctionType:
            reduced[1][1].pop("__file__", None)  # from its globals: the path differs among machines
        elif issubclass(kind, type) and len(reduced) > 2:
            return self._reduce_class(obj, *reduced)
        return reduced

    def _reduce_class(self, cls: type, make: Any, arguments: Any, state: Any, *rest: Any) -> Any:
        """Replace the random id by which cloudpickle recognizes a class in several pickles."""
        self.has_own_classes |= not _is_current(cls)
        state[0].pop("__slotnames__", None)  # a cache, which pickling an instance adds
        state[0].pop("__firstlineno__", None)
        _settle_annotations(cls, state[0])
        without_id = (*arguments[:-2], None, arguments[-1])
        return load_class, (_class_id(cls), make, without_id), state, *rest


def _settle_annotations(cls: type, attributes: dict[str, object]) -> None:
    """Store a class's annotations alike, whether or not they have been read. Reading them caches them in the class."""
    attributes.pop("__annotations_cache__", None)
    attributes.setdefault("__annotations__", annotations_of(cls))
    if not attributes.get("__annotations__"):
        attributes.pop("__annotations__", None)


def _is_current(cls: type) -> bool:
    return getattr(sys.modules.get(cls.__module__), cls.__qualname__, None) is cls


def _class_id(cls: type) -> str:
    if cls in _class_ids:
        return _class_ids[cls]
    if _is_current(cls):
        return cls.__qualname__
    candidates = (f"{cls.__qualname__}#{number}" for number in itertools.count(1))
    unused = next(candidate for candidate in candidates if candidate not in _classes)
    _register(unused, cls)
    return unused


def _register(class_id: str, cls: type) -> None:
    _classes[class_id] = cls
    _class_ids[cls] = class_id


def _reduce_own_function(function: types.FunctionType) -> Any:
    """Leave out the globals, so that the function sees the variables as they are when it is called."""
    attributes = {name: getattr(function, name) for name in _ATTRIBUTES}
    attributes["__annotations__"] = annotations_of(function)
    attributes |= vars(function)
    closure = function.__closure__ or ()
    contents = {}
    for index, cell in enumerate(closure):
        with contextlib.suppress(ValueError):  # not assigned yet
            contents[index] = cell.cell_contents
    return load_function, (function.__code__, closure), (attributes, contents), None, None, load_function_state


def load_code(python: str, make: Any, arguments: Any) -> types.CodeType:
    """Refuse the bytecode of another version of Python, which would load, and then crash or compute anything."""
    if python != _PYTHON:
        raise ValueError(f"its code was compiled by Python {python}, and this is Python {_PYTHON}")
    return make(*arguments)


def load_function(code: types.CodeType, closure: tuple[types.CellType, ...]) -> types.FunctionType:
    return types.FunctionType(code, vars(main), closure=closure)


def load_function_state(function: Any, state: tuple[dict[str, object], dict[int, object]]) -> None:
    attributes, cells = state
    for name, value in attributes.items():
        setattr(function, name, value)
    for index, value in cells.items():
        function.__closure__[index].cell_contents = value


def load_cell() -> types.CellType:
    return types.CellType()


def load_cached_function(function: Any, parameters: dict[str, Any]) -> object:
    return functools.lru_cache(**parameters)(function)


def load_class(class_id: str, make: Any, arguments: Any) -> type:
    cls = _classes.get(class_id)
    if cls is None:
        cls = make(*arguments)
        _register(class_id, cls)
    return cls


def load_module(name: str, parts: list[str]) -> types.ModuleType:
    for part in parts:
        import_module(part)
    submodules[name].update(parts)
    return import_module(name)


def pickle_class(cls: type) -> bytes:
    """Pickle one of the user's classes for a kernel, which cannot import a script or a notebook."""
    if NOTEBOOK in sys.modules:
        cloudpickle.register_pickle_by_value(sys.modules[NOTEBOOK])
    file = io.BytesIO()
    Pickler(file, protocol=5).dump(cls)
    return file.getvalue()


@dataclass(frozen=True)
class ValueFingerprint:
    """Tells whether an object has changed within one process. The flag is that of `Pickler`."""

    digest: bytes
    has_own_classes: bool
    cells: object = field(compare=False, repr=False)
    """Keeps the objects whose addresses were hashed, so that no other object gets one of those."""


class _Hash:
    def __init__(self) -> None:
        self.sha256 = hashlib.sha256()
        self.write = self.sha256.update


class _FingerprintPickler(Pickler):
    """Replaces a long column of immutable objects, such as the strings of pandas 2, with their addresses."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.cells: list[list[object]] = []

    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is loaded_class("numpy", "ndarray") and obj.dtype == object and obj.size > _MANY_CELLS:
            cells = obj.ravel().tolist()
            if set(map(type, cells)) <= {*_IMMUTABLE, loaded_class("pandas.api.typing", "NAType")}:
                self.cells.append(cells)
                return tuple, ([obj.tobytes(), obj.shape, obj.flags.writeable],)
        return super().reducer_override(obj)


def fingerprint(value: object) -> ValueFingerprint:
    """Hash a value without copying its buffers. Raises whatever pickling it raises."""
    file = _Hash()
    pickler = _FingerprintPickler(file, protocol=5, buffer_callback=lambda buffer: file.write(buffer.raw()))
    pickler.dump(value)
    return ValueFingerprint(file.sha256.digest(), pickler.has_own_classes, pickler.cells)
