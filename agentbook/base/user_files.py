"""Tells the user's own code from that of Python, agentbook and installed packages."""

from __future__ import annotations

import functools
import re
import sys
from pathlib import Path
from types import ModuleType

# A recorded traceback may come from another machine, so libraries are recognized by the names of their folders.
# The frames of compiled libraries have relative paths, such as `pandas/_libs/index.pyx`.
_LIBRARY_PATH = re.compile(r"[\\/](site-packages|dist-packages|lib[\\/]python3[^\\/]*)[\\/]|^<frozen |\.(pyx|px[di])$")
_LIBRARIES = tuple(str(folder / "_")[:-1] for folder in (Path(__file__).parents[1], Path(re.__file__).parents[1]))
"""The directories of agentbook and the standard library. On Windows the latter has no recognizable name."""


@functools.lru_cache(maxsize=8192)  # `user_modules` asks about every imported module
def is_user_file(file: str) -> bool:
    """Return whether the code in `file`, which may be a cell, is the user's. A built-in module has the file ""."""
    return bool(file) and not file.startswith(_LIBRARIES) and _LIBRARY_PATH.search(file) is None


def is_user_module(module: object) -> bool:
    """Return whether a module is the user's. In a notebook, ``__main__`` has no file."""
    return module is sys.modules["__main__"] or is_user_file(file_of(module))


def is_user_class(cls: type) -> bool:
    return is_user_module(sys.modules.get(cls.__module__))


def file_of(module: object) -> str:
    """Return a module's file, or "" if it has none."""
    if type(module) is not ModuleType:  # a lazy module would load itself at the first access
        return ""
    return str(vars(module).get("__file__") or "")
