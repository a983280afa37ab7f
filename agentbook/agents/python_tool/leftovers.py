"""Keeps a warm interpreter like a new one: undoes the settings that code has changed, and finds what cannot be undone.

A setting that stayed would make a call's result depend on whether its worker was restarted before it.
"""

# pyright: basic, reportPrivateUsage=true

from __future__ import annotations

import ast
import builtins
import contextlib
import io
import logging
import os
import random
import re
import sys
import threading
import types
import warnings
from collections.abc import Generator, Mapping
from pathlib import Path

from agentbook.agents.python_tool.displays import BACKEND
from agentbook.base import system

_PANDAS_OPTION = re.compile(r"^(\S+) ?:.*?\[default: (.*?)\] \[currently: (.*?)\]$", re.MULTILINE | re.DOTALL)


@contextlib.contextmanager
def working_in(folder: Path) -> Generator[None]:
    """Make a folder the working directory, from which modules can be imported. Then restore Python's settings."""
    path = list(sys.path)
    environment = dict(os.environ)
    names = dict(vars(builtins))
    streams = sys.stdin, sys.stdout, sys.stderr
    recursion_limit = sys.getrecursionlimit()
    handlers = list(logging.root.handlers)
    os.chdir(folder)
    sys.path.insert(0, str(folder))
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".* is non-interactive, and thus cannot be shown")
            yield
    finally:
        builtins.__dict__.update(names)
        for name in vars(builtins).keys() - names.keys():
            delattr(builtins, name)
        os.chdir(folder.parent)
        sys.path[:] = path
        sys.path_importer_cache.pop(str(folder), None)
        sys.stdin, sys.stdout, sys.stderr = streams
        sys.setrecursionlimit(recursion_limit)
        logging.root.handlers[:] = handlers
        logging.root.setLevel(logging.WARNING)
        if os.environ != environment:
            os.environ.clear()
            os.environ.update(environment)


def reset_libraries() -> None:
    """Restore the settings and random seeds of the usual libraries."""
    random.seed()
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()
    if "polars" in sys.modules:
        sys.modules["polars"].Config.restore_defaults()
    with warnings.catch_warnings(action="ignore"):  # about deprecated settings
        if "pandas" in sys.modules:
            _reset_pandas(sys.modules["pandas"])
        if "matplotlib" in sys.modules:
            _reset_matplotlib(sys.modules["matplotlib"])


def _reset_pandas(pandas: types.ModuleType) -> None:
    # Not `reset_option("all")`, which imports matplotlib.
    with contextlib.redirect_stdout(io.StringIO()) as listing:
        pandas.describe_option()
    for name, default, current in _PANDAS_OPTION.findall(listing.getvalue()):
        if current != default:
            pandas.reset_option(f"^{re.escape(name)}$")


def _reset_matplotlib(matplotlib: types.ModuleType) -> None:
    matplotlib.rc_file_defaults()
    if matplotlib.get_backend() != BACKEND:
        matplotlib.use(BACKEND)


def forget_modules_of(folder: Path, known: Mapping[str, object]) -> bool:
    """Remove the modules that were imported from the run's files, which may change. Return True if there were any."""
    found = False
    for name in sys.modules.keys() - known.keys():
        spec = getattr(sys.modules[name], "__dict__", {}).get("__spec__")
        places = [getattr(spec, "origin", None), *(getattr(spec, "submodule_search_locations", None) or ())]
        if any(str(place).startswith(str(folder)) for place in places):
            del sys.modules[name]
            found = True
    return found


def patches_a_library(tree: ast.AST, variables: Mapping[str, object]) -> bool:
    """Return True if code assigns to a part of something that it has imported, as in ``math.pi = 3``."""
    for node in ast.walk(tree):
        target = _assigned_part(node)
        while isinstance(target, ast.Attribute | ast.Subscript):
            target = target.value
        if isinstance(target, ast.Name) and _is_imported(variables.get(target.id)):
            return True
    return False


def _assigned_part(node: ast.AST) -> ast.AST | None:
    match node:
        case ast.Attribute(ctx=ast.Store() | ast.Del()) | ast.Subscript(ctx=ast.Store() | ast.Del()):
            return node
        case ast.Call(func=ast.Name(id="setattr" | "delattr"), args=[target, *_]):
            return target
        case _:
            return None


def _is_imported(value: object) -> bool:
    if isinstance(value, type | types.FunctionType):
        return value.__module__ != "__main__"
    return isinstance(value, types.ModuleType)


def condition(guard: int) -> list[object]:
    """Return what no call may leave changed: the threads, the child processes and orphans, and the standard streams."""
    processes = sorted(system.child_pids(os.getpid(), guard))
    return [threading.active_count(), processes, sys.stdin.closed, sys.stdout.closed, sys.stderr.closed]
