"""Maps classes to and from their stored names. Stored data never causes an import."""

from __future__ import annotations

import dataclasses
import re
import sys
from collections.abc import Callable
from types import ModuleType, UnionType
from typing import Any, Union, cast, get_args, get_origin

from pydantic import JsonValue

from agentbook.base.annotations import annotations_of
from agentbook.base.codec.scalars import Unstorable
from agentbook.base.errors import JournalError
from agentbook.base.user_files import file_of, is_user_file

NOTEBOOK = "__agentbook_notebook__"
"""The module in which a worker runs the cells of a notebook."""

served: list[str] = []
"""The modules that this process loaded as a worker. Any of them may have been ``__main__`` when a run started."""

loaders: list[Callable[[str], None]] = []
"""Called with the name of a missing class. Only the Python tool's process has one, as it starts without any classes."""

_found_in: dict[str, str] = {}  # maps stored class names to their names in this process, where the two differ


def class_name(cls: type) -> str:
    """Return the name by which `find_class` can look up `cls`. Raises `Unstorable` if there is none."""
    name = f"{cls.__module__}:{cls.__qualname__}"
    if "<locals>" in name:
        raise Unstorable(
            f"{cls.__qualname__} is defined inside a function; move it to the top level of a cell or module"
        )
    if "[" in cls.__qualname__:
        raise Unstorable(
            f"{cls.__qualname__} is a parametrized generic and has no importable name; subclass it: class "
            f"Named({cls.__qualname__}): ..."
        )
    found = _look_up(name)
    if found is None:
        raise Unstorable(f"the class cannot be found under its name, {name}")
    if found is not cls and not (isinstance(found, type) and _layout(found) == _layout(cls)):
        raise Unstorable(
            f"{name} was redefined with other fields. Run the cells that use it again, so that they get the new class"
        )
    return name


def _layout(cls: type) -> str:
    """Describe what the instances of a class store. Running a cell again creates a new class with the same layout."""
    fields = [(base.__qualname__, annotations_of(base)) for base in cls.__mro__]
    members = [getattr(cls, name, None) for name in ("_fields", "__members__")]
    return re.sub(r" at 0x\w+", "", repr([dataclasses.is_dataclass(cls), fields, members]))


def with_current_classes(hint: Any) -> Any:
    """Return an annotation in which each class that was defined again is replaced by its newest definition."""
    origin = get_origin(hint)
    parts = get_args(hint)
    if origin is None:
        if not isinstance(hint, type):
            return hint
        found = _look_up(f"{hint.__module__}:{hint.__qualname__}")
        return found if isinstance(found, type) else hint
    current = tuple(map(with_current_classes, parts))
    if current == parts:
        return hint
    if origin is UnionType:
        origin = Union
    return cast(Any, origin)[current]


def find_class(name: JsonValue, kind: Callable[[type], bool]) -> type:
    """Look up a class in the imported modules. Raises `JournalError` if it is missing or `kind` rejects it."""
    name = str(name)
    for load in loaders:
        if _look_up(name) is None:
            load(name)
    found = known_class(name)
    if isinstance(found, type) and kind(found):
        return found
    module, _, qualname = name.partition(":")
    if found is not None:
        problem = f"{qualname} in {module} is now a different kind of class, so restore its old definition"
    elif module in ("__main__", NOTEBOOK):
        problem = f"run the cell (or script) that defines {qualname} first, or write `from … import {qualname}`"
    elif module in sys.modules:
        problem = f"module {module} no longer defines {qualname}, so restore the class or load the old version"
    else:
        problem = f"`import {module}` first"
    raise JournalError(f"Cannot restore a stored value of unknown class {name}: {problem}, then resume.")


def known_class(name: str) -> object:
    """Resolve a stored class name in this process. Return None if it is missing or ambiguous.

    The same file is ``__main__`` when run as a script, and a named module when a worker or notebook imports it.
    """
    for local_name in (name, _found_in.get(name, "")):
        found = _look_up(local_name)
        if found is not None:
            return found
    module, _, qualname = name.partition(":")
    for modules in _possible_modules(module):
        classes = _classes_named(qualname, modules)
        if len(classes) == 1:
            found, local_name = classes.popitem()
            _found_in[name] = local_name
            return found
    return None


def _possible_modules(module: str) -> list[list[str]]:
    """Return the groups of modules that another process may have known as `module`, the most likely group first."""
    files = {name: file_of(loaded) for name, loaded in sys.modules.copy().items()}
    if module in ("__main__", NOTEBOOK):
        of_user = [name for name, file in files.items() if is_user_file(file)]
        return [["__main__", *served], of_user]
    if module.startswith("agentbook."):  # its internal modules move between versions
        return [[name for name in files if name.startswith("agentbook.")]]
    ending = f"/{module.rstrip('_').replace('.', '/')}.py"
    of_same_file = [name for name, file in files.items() if f"/{file}".replace("\\", "/").endswith(ending)]
    return [of_same_file]


def _classes_named(qualname: str, modules: list[str]) -> dict[type, str]:
    classes: dict[type, str] = {}
    for module in modules:
        local_name = f"{module}:{qualname}"
        cls = _look_up(local_name)
        if isinstance(cls, type) and cls.__module__ in modules:
            classes[cls] = local_name
    return classes


def user_modules() -> list[ModuleType]:
    """Return the imported modules that belong neither to Python, nor to agentbook, nor to an installed package."""
    return [module for module in list(sys.modules.values()) if is_user_file(file_of(module))]


def _look_up(name: str) -> object:
    module, _, qualname = name.partition(":")
    found: object = sys.modules.get(module)
    if found is None:
        return None
    for position, part in enumerate(qualname.split(".")):
        if position and not isinstance(found, type):
            return None
        # vars, not getattr: a module's __getattr__ may import.
        found = vars(found).get(part)
    return found
