"""The loading of what `agentbook worker` is given: a module, a file, or the tagged cells of a notebook."""

from __future__ import annotations

import ast
import importlib
import json
import linecache
import re
import sys
from contextvars import ContextVar
from pathlib import Path
from types import ModuleType
from typing import Any, cast

from agentbook.codec.scalars import NOTEBOOK, served
from agentbook.errors import ConfigError

TAG = "agentbook"
"""Cells with this tag are what a worker runs of a notebook."""

_MAGIC = re.compile(r"^\s*(?:[\w.,\s]+=\s*)?(%{1,2}\w+|!{1,2}\s*\S+|\?{1,2}\w+)|^\s*([\w.%]+\?{1,2})\s*$")


_loading: ContextVar[str] = ContextVar("loading", default="")


def refuse_while_loading() -> None:
    """Refuse to open a book in a file that is only asked what it defines.

    Raises:
        ConfigError: such a file is being loaded: it would start its runs, and wait for them, in each worker.
    """
    if source := _loading.get():
        raise ConfigError(
            f"{source} opens a book while a worker loads it. Put what opens one and starts runs below "
            '`if __name__ == "__main__":`, which a worker leaves out; tools find its own book with agentbook.current().'
        )


def load_source(source: str) -> dict[str, object]:
    """Run a module, a file or a notebook's tagged cells, and give the names that it defines.

    Args:
        source: ``package.module``, ``file.py`` or ``notebook.ipynb``.

    Raises:
        ConfigError: there is no such thing, it opens a book, or a notebook's cells cannot be run by a worker.
    """
    token = _loading.set(source)
    try:
        module = _loaded(source)
        served.append(module.__name__)
        return dict(vars(module))
    finally:
        _loading.reset(token)


def _loaded(source: str) -> ModuleType:
    if source.endswith(".ipynb"):
        return _run_cells(_file(source), tagged_cells(_file(source)))
    if source.endswith(".py"):
        return _run_file(_file(source))
    sys.path.insert(0, "")
    try:
        return importlib.import_module(source)
    except ModuleNotFoundError as error:
        if error.name is None or not (source + ".").startswith(error.name + "."):
            raise
        raise ConfigError(
            f"there is no module {source!r} from here. Write a module (package.agents), a file (agents.py) or a "
            "notebook (agents.ipynb)"
        ) from None


def tagged_cells(path: Path) -> dict[int, str]:
    """The cells of a notebook that a worker runs, by their numbers, counted from 1.

    Raises:
        ConfigError: it is not a notebook, no cell is tagged, or a tagged one holds a magic.
    """
    try:
        notebook = cast("dict[str, Any]", json.loads(path.read_text("utf-8")))
        cells = {
            number: "".join(cell["source"])
            for number, cell in enumerate(notebook["cells"], start=1)
            if cell["cell_type"] == "code" and TAG in cell.get("metadata", {}).get("tags", ())
        }
    except (ValueError, KeyError, TypeError, AttributeError):
        raise ConfigError(f"{path.name} is not a notebook in the format of version 4") from None
    if not cells:
        raise ConfigError(
            f"no cell of {path.name} is tagged {TAG!r}, and a worker runs only those. Tag the cells that define tools "
            "and agents: in JupyterLab, the gear at the right, Cell Tags, Add Tag."
        )
    for number, text in cells.items():
        _refuse_magics(f"{path.name}, cell {number}", text)
    return cells


def _refuse_magics(cell: str, text: str) -> None:
    """Magics need IPython, which a worker has not; what they do belongs into another cell."""
    try:
        ast.parse(text)
        return
    except SyntaxError as error:
        lines = text.splitlines()
        for number, line in enumerate(lines, start=1):
            if found := _MAGIC.match(line):
                magic = (found[1] or found[2]).strip()
                raise ConfigError(
                    f"{cell}, line {number}: {magic} is IPython's, and a worker runs plain "
                    f"Python. Move it to a cell without the tag {TAG!r}."
                ) from None
        raise ConfigError(f"{cell}, line {error.lineno}: this is not Python: {error.msg}") from None


def _run_file(path: Path) -> ModuleType:
    sys.path.insert(0, str(path.parent))
    name = path.stem
    while name in sys.modules:
        if getattr(sys.modules[name], "__file__", None) == str(path):
            return sys.modules[name]
        name += "_"  # a file may be called email.py
    module = sys.modules[name] = ModuleType(name)
    module.__file__ = str(path)
    try:
        exec(compile(path.read_bytes(), path, "exec", dont_inherit=True), vars(module))  # noqa: S102 - as for cells
    except BaseException:
        del sys.modules[name]
        raise
    return module


def _run_cells(path: Path, cells: dict[int, str]) -> ModuleType:
    """Run the cells one after the other in one namespace, so that tracebacks and sources are found."""
    module = ModuleType(NOTEBOOK)
    sys.modules[module.__name__] = module
    sys.path.insert(0, str(path.parent))
    for number, text in cells.items():
        name = f"{path.name}, cell {number}"
        lines = text.splitlines(keepends=True)
        if lines and not lines[-1].endswith("\n"):
            lines[-1] += "\n"
        # Without a time of change, linecache keeps what it is told; None as the third says it is no file.
        linecache.cache[name] = (len(text), None, lines, name)
        exec(compile(text, name, "exec"), vars(module))  # noqa: S102 - running it is what the person asked for
    return module


def _file(source: str) -> Path:
    path = Path(source)
    if not path.is_file():
        raise ConfigError(f"there is no file {source}")
    return path.resolve()
