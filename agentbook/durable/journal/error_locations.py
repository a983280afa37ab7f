"""Locate the line of user code that raised an error, or that a warning is about."""

from __future__ import annotations

import asyncio
import re
import sys
import warnings
from contextvars import Context, ContextVar
from pathlib import PureWindowsPath
from typing import TYPE_CHECKING

from agentbook.base.notices import AgentbookWarning, writing_notice
from agentbook.base.optional_libraries import ipython_shell
from agentbook.base.user_files import is_user_file

if TYPE_CHECKING:
    from agentbook.durable.journal.records import ErrorInfo

_FRAME = re.compile(
    r'^  File "(?P<file>[^"\n]+)", line (?P<line>\d+), in (?P<name>\S+)(?:\n    (?P<code>\S.*))?$', re.M
)
_WHOLE_FRAME = re.compile(r'^  File "(?P<file>[^"\n]+)", line .*\n(?:    .*\n)*', re.M)
_AFTER_CAUSE = re.compile(r"(?<=following exception:\n\n)|(?<=another exception occurred:\n\n)")

_OMITTED = "  … library code …\n"

_CELL = re.compile(r"[\\/]ipykernel_\d+[\\/]|^<ipython-input-(?P<number>\d+)")

_user_line: ContextVar[tuple[str, int]] = ContextVar("user_line", default=("agentbook", 0))
"""The file and line from which user code has last called agentbook."""


def warn(message: str) -> None:
    """Issue an `AgentbookWarning` for the line of user code that has called agentbook.

    Unlike `warnings.warn`, this repeats an equal warning: it is about another run, or about a cell that was run again.
    """
    remember_user_line()
    file, line = _user_line.get()
    token = writing_notice.set(True)
    try:
        warnings.warn_explicit(message, AgentbookWarning, file, line)
    finally:
        writing_notice.reset(token)


def remember_user_line() -> None:
    """Keep the calling line for `warn`. Call it before work moves to a task whose stack has no user code."""
    frame = sys._getframe(2)  # pyright: ignore[reportPrivateUsage] - documented
    while frame is not None:
        file = frame.f_code.co_filename
        if is_user_file(file):
            _user_line.set((file, frame.f_lineno))
            return
        if file == asyncio.events.__file__:
            return  # the outer frames only run the event loop
        frame = frame.f_back


def inherit_user_line(caller: Context) -> None:
    """Take the line that was remembered in another thread, whose context this one does not inherit."""
    if _user_line in caller:
        _user_line.set(caller[_user_line])


def with_cell_numbers(trace: str) -> str:
    """Replace cell file names in a traceback with cell numbers, which only this kernel knows."""
    compiler = getattr(ipython_shell(), "compile", None)
    name_of = getattr(compiler, "format_code_name", None)  # missing in IPython 7
    if name_of is None:
        return trace
    for file in {frame["file"] for frame in _FRAME.finditer(trace)}:
        number = re.search(r"In\[(\d+)]", str(name_of(file)))
        if number:
            trace = trace.replace(f'"{file}"', f'"<ipython-input-{number[1]}>"')
    return trace


def place_in_user_code(error: ErrorInfo) -> str | None:
    """Return the innermost frame in user code, such as ``billing.py:12, in answer: return rates[currency]``.

    In a notebook the format is ``cell [2], line 4, in answer: …``. Returns None if no frame is in user code.
    """
    frame = _innermost(error)
    if frame is None:
        return None
    place = f"{_place(frame)}, in {frame['name']}"
    if frame["code"]:
        place += f": {frame['code']}"
    return place


def is_raised_in_cell(error: ErrorInfo) -> bool:
    frame = _innermost(error)
    return frame is not None and _CELL.search(frame["file"]) is not None


def describe_origin(error: ErrorInfo) -> str:
    """Return a sentence like ``brain() raised an AttributeError in cell [4], line 2.``, or "" without a user frame."""
    frame = _innermost(error)
    if frame is None:
        return ""
    culprit = f"{frame['name']}()" if frame["name"].isidentifier() else "The code"
    article = "an" if error.type[:1] in "AEIO" else "a"
    return f"{culprit} raised {article} {error.type} in {_place(frame)}."


def user_frames_of(error: ErrorInfo) -> list[tuple[str, str]]:
    """Return the file and the function of each frame in user code."""
    frames = _FRAME.finditer(error.traceback or "")
    return [(frame["file"], frame["name"]) for frame in frames if is_user_file(frame["file"])]


def without_library_frames(trace: str) -> str:
    """Shorten a traceback: one line stands for each run of library frames, and causes without user code are omitted."""
    *causes, last = _AFTER_CAUSE.split(trace)
    kept = [cause for cause in causes if any(is_user_file(frame["file"]) for frame in _FRAME.finditer(cause))]
    marked = _WHOLE_FRAME.sub(lambda frame: frame[0] if is_user_file(frame["file"]) else _OMITTED, "".join(kept) + last)
    return re.sub(f"(?:{_OMITTED})+", _OMITTED, marked)


def _innermost(error: ErrorInfo) -> re.Match[str] | None:
    frames = [frame for frame in _FRAME.finditer(error.traceback or "") if is_user_file(frame["file"])]
    return frames[-1] if frames else None


def _place(frame: re.Match[str]) -> str:
    if frame["file"] == "<dynamic-code>":  # cloudpickle's name for a cell that was sent to a child process
        return f"line {frame['line']}"
    cell = _CELL.search(frame["file"])
    if cell is None:
        # Accept both path separators, because the journal may come from another operating system.
        return f"{PureWindowsPath(frame['file']).name}:{frame['line']}"
    if cell["number"] is None:  # only the cell's own kernel knows it
        return f"line {frame['line']}"
    return f"cell [{cell['number']}], line {frame['line']}"
