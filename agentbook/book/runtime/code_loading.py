"""Load the code for `agentbook worker`: a module, a file, or the tagged cells of a notebook."""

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

from agentbook.base.codec.class_names import NOTEBOOK, served
from agentbook.base.errors import ConfigError
from agentbook.base.text_decoding import NOT_UTF8, python_source
from agentbook.base.user_files import file_of

TAG = "agentbook"
"""A worker executes only the notebook cells with this tag."""

_MAGIC = re.compile(r"^\s*(?:[\w.,\s]+=\s*)?(%{1,2}\w+|!{1,2}\s*\S+|\?{1,2}\w+)|^\s*([\w.%]+\?{1,2})\s*$")
_LOAD_EXTENSION = re.compile(r"(\s*)%(?:re)?load_ext\s+agentbook\s*(#.*)?")

loaded_files: list[str] = []
"""The files that this process has loaded as a worker."""

_loading: ContextVar[str] = ContextVar("loading", default="")


def refuse_while_loading() -> None:
    """Raise `ConfigError` while a worker loads a file. Otherwise every worker would start that file's runs."""
    source = _loading.get()
    if source:
        raise ConfigError(
            f"{source} opens a book while a worker loads it. Move the code that opens a book and starts runs under "
            '`if __name__ == "__main__":`. Tools can get the worker\'s book from agentbook.current().'
        )


def load_source(source: str) -> dict[str, object]:
    """Execute ``package.module``, ``file.py`` or the tagged cells of ``notebook.ipynb``, and return its globals.

    Raises `ConfigError` if the source does not exist, opens a book, or has cells that a worker cannot execute.
    """
    token = _loading.set(source)
    try:
        module = _loaded(source)
        served.append(module.__name__)
        is_file = source.endswith((".ipynb", ".py"))
        loaded_files.append(str(Path(source).absolute()) if is_file else file_of(module))
        return dict(vars(module))
    finally:
        _loading.reset(token)


def _loaded(source: str) -> ModuleType:
    if source.endswith(".ipynb"):
        return _run_cells(_file(source), tagged_cells(_file(source)))
    if source.endswith(".py"):
        return _run_file(_file(source))
    sys.path.insert(0, "")
    if all(source.split(".")):  # a path such as ../orders.csv would be a relative import
        try:
            return importlib.import_module(source)
        except ModuleNotFoundError as error:
            if error.name is None or not (source + ".").startswith(error.name + "."):
                raise
    raise ConfigError(
        f"Cannot import module {source!r} from this directory. Pass a module (package.billing), a file "
        "(billing.py) or a notebook (billing.ipynb)."
    )


def tagged_cells(path: Path) -> dict[int, str]:
    try:
        notebook = cast("dict[str, Any]", json.loads(path.read_bytes()))
        cells = {
            number: "".join(cell["source"])
            for number, cell in enumerate(notebook["cells"], start=1)
            if cell["cell_type"] == "code" and TAG in cell.get("metadata", {}).get("tags", ())
        }
    except UnicodeDecodeError:
        raise ConfigError(f"{path.name} {NOT_UTF8}.") from None
    except json.JSONDecodeError as error:
        raise ConfigError(f"{path.name} is not a notebook: its JSON is invalid in line {error.lineno}.") from None
    except (ValueError, KeyError, TypeError, AttributeError):
        raise ConfigError(f"{path.name} is not a notebook in format version 4.") from None
    if not cells:
        raise ConfigError(
            f"No cell of {path.name} is tagged {TAG!r}, and a worker executes only tagged cells. Tag the cells that "
            "define tools and agents. In JupyterLab: Property Inspector (the gear icon), Cell Tags, Add Tag."
        )
    return {number: _plain_python(f"{path.name}, cell {number}", text) for number, text in cells.items()}


def _plain_python(cell: str, text: str) -> str:
    """Return a cell's code without ``%load_ext agentbook``. Raises `ConfigError` for any other magic."""
    lines = re.split(r"\r\n?|\n", text)
    while True:
        code = "\n".join(lines)
        try:
            ast.parse(code)
        except SyntaxError as error:
            # The parser finds the line, because a string may contain what looks like a magic.
            number = min(error.lineno or 1, len(lines))
            loading = _LOAD_EXTENSION.fullmatch(lines[number - 1])
            if loading is None:
                raise _unusable_cell(cell, lines, number, error) from None
            indentation = loading[1]
            lines[number - 1] = f"{indentation}pass" if indentation else ""
        else:
            return code


def _unusable_cell(cell: str, lines: list[str], failed: int, error: SyntaxError) -> ConfigError:
    # The text below a cell magic is not Python, and the parser may report it first.
    for number in (failed, *range(1, failed)):
        line = lines[number - 1]
        found = _MAGIC.match(line)
        if found and not _LOAD_EXTENSION.fullmatch(line):
            magic = (found[1] or found[2]).strip()
            return ConfigError(
                f"{cell}, line {number}: {magic} needs IPython, but a worker executes plain Python, and skips only "
                f"`%load_ext agentbook`. Move it to a cell without the tag {TAG!r}."
            )
    return ConfigError(f"{cell}, line {failed}: invalid Python: {error.msg}")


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
        exec(compile(python_source(path), path, "exec", dont_inherit=True), vars(module))  # noqa: S102 - as for cells
    except BaseException:
        del sys.modules[name]
        raise
    return module


def _run_cells(path: Path, cells: dict[int, str]) -> ModuleType:
    module = ModuleType(NOTEBOOK)
    sys.modules[module.__name__] = module
    sys.path.insert(0, str(path.parent))
    for number, text in cells.items():
        name = f"{path.name}, cell {number}"
        lines = text.splitlines(keepends=True)
        if lines and not lines[-1].endswith("\n"):
            lines[-1] += "\n"
        # With None as the modification time, linecache never checks this entry against a file.
        linecache.cache[name] = (len(text), None, lines, name)
        exec(compile(text, name, "exec"), vars(module))  # noqa: S102 - the user asked to execute it
    return module


def _file(source: str) -> Path:
    path = Path(source)
    if not path.is_file():
        raise ConfigError(f"There is no file {source}.")
    return path.resolve()
