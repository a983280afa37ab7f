"""Uses optional libraries only if the program has imported them already, or asks for a DataFrame.

Importing IPython, pandas or an agent library is slow, and fails if it is not installed. It is also unnecessary: until
the program has imported a library, there is no shell and no value of its classes.
"""

from __future__ import annotations

import re
import sys
from importlib import import_module
from typing import Any

from agentbook.base.errors import MissingExtra

_CELL_PREFIX = re.compile(r"^_cell_[A-Za-z0-9-]+(?=_)")


def loaded_class(module: str, name: str) -> type[Any] | tuple[()]:
    """Return a class for `isinstance` or `issubclass`. If its module is not imported, the result matches nothing."""
    return getattr(sys.modules.get(module), name, ())


def require_pandas(feature: str) -> None:
    """Import pandas for a feature that the user has called, or raise `MissingExtra`."""
    try:
        import_module("pandas")
    except ImportError:
        raise MissingExtra(feature, "notebook") from None


def as_written(name: str) -> str:
    """Remove the cell id that marimo puts before a ``_private`` name. That id changes between sessions."""
    return _CELL_PREFIX.sub("", name) if "marimo" in sys.modules else name


def ipython_shell() -> Any:
    """Return the shell of this process's IPython session, or None if there is none."""
    get_ipython = getattr(sys.modules.get("IPython"), "get_ipython", None)
    return None if get_ipython is None else get_ipython()


def kernel_request() -> dict[str, Any]:
    """Return the message that the kernel is handling. Outside a kernel, it is empty."""
    shell: Any = ipython_shell()
    if not hasattr(shell, "get_parent"):
        return {}
    return shell.get_parent() or {}  # ipykernel 6 has None before the first cell


def ipython_display(value: object, **options: object) -> Any:
    """Call IPython's ``display``, and return its handle. The caller must know that it runs in IPython."""
    return sys.modules["IPython.display"].display(value, **options)
