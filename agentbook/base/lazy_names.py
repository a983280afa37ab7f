"""Names whose modules are imported on first use: a package's exports, and the user's ``lazy import`` (PEP 810).

For the former, see internals/notebook.md, Imports.
"""

from __future__ import annotations

import types
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from typing import Any

_LAZY_IMPORT: type | None = getattr(types, "LazyImportType", None)  # new in Python 3.15


def lazy_names(package: str, modules: Mapping[str, Sequence[str]]) -> Callable[[str], object]:
    """Return a package's ``__getattr__``, given the names that it exports from each of its modules."""
    homes = {name: module for module, names in modules.items() for name in names}

    def find(name: str) -> object:
        if name not in homes:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        value = getattr(import_module(homes[name], package), name)
        setattr(import_module(package), name, value)
        return value

    return find


def resolved(value: Any) -> object:
    """Return what a variable's value stands for. A namespace holds a placeholder until code has used a lazy import."""
    return value.resolve() if type(value) is _LAZY_IMPORT else value  # pyright: ignore[reportUnknownMemberType]


def variable_of(namespace: Mapping[str, object], name: str) -> object:
    """Return a variable as the user's code would see it, or None if it is undefined or its lazy import fails."""
    try:
        return resolved(namespace.get(name))
    except Exception:  # noqa: BLE001 - a module may raise anything, and the code gets that error if it uses the name
        return None
