"""IPython's shell, in which the code runs as a notebook's cell does."""

# pyright: basic, reportPrivateUsage=true

from __future__ import annotations

import hashlib
import inspect
import os
import sys
import traceback
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from typing import Any

from IPython.core.compilerop import CachingCompiler
from IPython.core.displayhook import DisplayHook
from IPython.core.displaypub import DisplayPublisher
from IPython.core.formatters import DisplayFormatter
from IPython.core.interactiveshell import InteractiveShell
from traitlets.config import Config

from agentbook.agents.python_tool import displays, pickling
from agentbook.agents.python_tool.pickling import CODE, EARLIER_CODE
from agentbook.base.system import run_in_shell

_CELL = "<code-"
_MOST_FRAMES = 8


def _file_of(code: str) -> str:
    """Name a cell by its text. Its number would differ after a restart, and warnings print the name."""
    return f"{_CELL}{hashlib.sha256(code.encode(errors='replace')).hexdigest()[:8]}>"


class _Compiler(CachingCompiler):
    def get_code_name(self, raw_code: str, transformed_code: str, number: int) -> str:
        return _file_of(raw_code)


class _Formatter(DisplayFormatter):
    def format(self, obj: Any, include: Any = None, exclude: Any = None) -> Any:
        text = displays.present(obj)
        return super().format(obj, include, exclude) if text is None else ({"text/plain": text}, {})


class _Publisher(DisplayPublisher):
    def publish(self, data: Any, *_: Any, **__: Any) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        text = displays.present_bundle(data)
        if text:
            print(text)  # noqa: T201

    def clear_output(self, wait: bool = False) -> None:
        pass


class _LastValue(DisplayHook):
    text = ""

    def write_format_data(self, format_dict: Any, md_dict: Any = None) -> None:
        self.text = displays.present_bundle(format_dict)

    def write_output_prompt(self) -> None:
        pass

    finish_displayhook = write_output_prompt


class Shell(InteractiveShell):
    """Returns a cell's value and error as texts, instead of printing them. Create it with `start`."""

    work: Path
    _code = ""
    _errors: list[BaseException]

    @classmethod
    def start(cls, work: Path, profile: Path) -> Shell:
        """Return the shell of this process, whose code runs in `pickling.main`, with its files in `work`."""
        config = Config()
        config.HistoryManager.enabled = False
        config.PlainTextFormatter.pprint = False
        shell = cls.instance(
            config=config,
            user_module=pickling.main,
            ipython_dir=str(profile),
            colors="nocolor",
            compiler_class=_Compiler,
            displayhook_class=_LastValue,
            display_pub_class=_Publisher,
        )
        shell.work = work
        shell.user_ns.update(exit=sys.exit, quit=sys.exit)
        shell.user_ns_hidden.update(shell.user_ns)
        return shell

    def execute(self, code: str) -> tuple[str, BaseException | None]:
        """Run a cell. Return the text of its last value, and its error."""
        last_value: Any = self.displayhook
        last_value.text = ""
        self._code = code
        self._errors = []
        result = self.run_cell(code, store_history=True)
        error = result.error_before_exec if result.error_in_exec is None else result.error_in_exec
        for other in self._errors:  # such as that of a `__repr__`, which does not end the cell
            if other is not error:
                print(self.worded(other))  # noqa: T201
        return last_value.text, error

    def worded(self, error: BaseException) -> str:
        """Format an error with the lines of the code and of the run's files, and without those of libraries."""
        here = f"{self.work}{os.sep}"
        current = _file_of(self._code)
        own: list[tuple[str, Any, str, Any]] = []
        for frame in traceback.extract_tb(error.__traceback__):
            is_earlier = frame.filename.startswith(_CELL) and frame.filename != current
            file = EARLIER_CODE if is_earlier else frame.filename
            if file.startswith((current, EARLIER_CODE, here)):
                own.append((file, frame.lineno, frame.name, frame.line))
        lines = [*traceback.format_list(own[-_MOST_FRAMES:]), *traceback.format_exception_only(error)]
        if own:
            lines.insert(0, "Traceback (most recent call last):\n")
        return "".join(lines).replace(here, "").replace(current, CODE).rstrip()

    def showtraceback(self, exc_tuple: Any = None, *_: Any, **__: Any) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        error = exc_tuple[1] if isinstance(exc_tuple, tuple) else sys.exception()
        if error is not None:
            self._errors.append(error)

    showsyntaxerror = showindentationerror = show_usage_error = showtraceback  # pyright: ignore[reportAssignmentType]

    def init_display_formatter(self) -> None:
        self.display_formatter = _Formatter(parent=self)

    def init_virtualenv(self) -> None:
        """Leave the path as the worker has it."""

    def enable_gui(self, gui: object = None) -> None:
        pass

    def enable_matplotlib(self, gui: object = None) -> Any:
        return None, displays.BACKEND

    def system(self, cmd: str) -> None:
        """Run a ``!`` command. As in a notebook, the cell continues after a failure."""
        status = run_in_shell(self.var_expand(cmd, depth=1))
        self.user_ns["_exit_code"] = status
        PathFinder.invalidate_caches()  # the command may have installed a package
        if status:
            print(f"The command exited with status {status}.")  # noqa: T201 - the model reads this output


class RunFiles:
    """Imports a module from the run's files only if none is installed, and never at a library's request.

    Attributes:
        imported: what the code has imported from there, and stored values may therefore need.
    """

    def __init__(self, work: Path) -> None:
        self.imported: set[str] = set()
        self._work = str(work)

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if path is not None or not (name in self.imported or self._is_asked_by_code()):
            return None
        PathFinder.invalidate_caches()  # the code may have just written the file
        spec = PathFinder.find_spec(name, ["", self._work])
        if spec is not None:
            self.imported.add(name)
        return spec

    def _is_asked_by_code(self) -> bool:
        frame: Any = inspect.currentframe()
        while frame.f_back and str(frame.f_globals.get("__name__")).startswith((__name__, "importlib", "_frozen_")):
            frame = frame.f_back
        return frame.f_globals is vars(pickling.main) or frame.f_code.co_filename.startswith(self._work + os.sep)
