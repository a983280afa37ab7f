"""How the line of a magic is read: its arguments, and what is rewritten before IPython runs the cell."""

from __future__ import annotations

import argparse
import ast
import re
import shlex
from typing import NoReturn

from IPython.core.error import UsageError

from agentbook import system

_QUESTION = re.compile(r"(\s*(?:\w+\s*=\s*)?)%(steer|followup|answer|deny|cancel|fail|resolve) +(\S.*\?)\s*")

_WAITING = {"run_cell_magic": ("turn",), "run_line_magic": ("attach", "resume", "retry")}


class Arguments(argparse.ArgumentParser):
    """A parser whose errors are what IPython shows as one line.

    Args:
        usage: its arguments as a usage line has them: ``[RUN] CALL [--wait] [--by NAME] [--format auto|svg]``.
            A value called ``N`` is an integer, and one called ``SECONDS`` a float.
        hint: one more sentence for an error.
    """

    def __init__(self, magic: str, usage: str = "", *, hint: str = "") -> None:
        # `-h` would end the kernel's cell by SystemExit; `%magic?` is the help.
        super().__init__(prog="magic", add_help=False, allow_abbrev=False, exit_on_error=False)
        self.magic = magic  # not as `prog`: argparse takes its % for a format
        self.usage_hint = hint
        self.set_defaults(parser=self)
        for part in re.findall(r"\[[^]]+\]|\S+", usage):
            name, _, value = part.strip("[]").partition(" ")
            if not name.startswith("-"):
                self.add_argument(name.lower(), metavar=name, nargs=None if part == name else "?")
            elif not value:
                self.add_argument(name, action="store_true")
            elif "|" in value:
                self.add_argument(name, choices=value.split("|"))
            else:
                self.add_argument(name, metavar=value, type={"N": int, "SECONDS": float}.get(value, str))

    def read(self, line: str) -> argparse.Namespace:
        """Read a magic's line.

        Raises:
            UsageError: an option is unknown, or an argument is missing.
        """
        words = shlex.shlex(line, posix=True)
        words.whitespace_split, words.commenters, words.escape = True, "", system.SHELL_ESCAPE
        try:
            return self.parse_intermixed_args(list(words))
        except ValueError as error:
            # An open quote; shlex says so in one line.
            self.error(str(error))
        except argparse.ArgumentError as error:
            self.error(str(error))

    def error(self, message: str) -> NoReturn:
        usage = " ".join([self.magic, *self.format_usage().split()[2:]])
        raise UsageError(f"{message}. Write: {usage}{f'. {self.usage_hint}' if self.usage_hint else ''}")


def keep_question_marks(lines: list[str]) -> list[str]:
    """Make a call of a magic whose text ends in a question mark: IPython would show help on its last word instead."""
    if lines and lines[0].startswith("%%"):
        return lines
    kept: list[str] = []
    for line in lines:
        asked = _QUESTION.fullmatch(line)
        if asked and not any("".join(kept).count(quotes) % 2 for quotes in ('"""', "'''")):
            kept.append(f"{asked[1]}get_ipython().run_line_magic({asked[2]!r}, {asked[3]!r})\n")
        else:
            kept.append(line)
    return kept


def await_magics(lines: list[str]) -> list[str]:
    """Put ``await`` before the call of a magic with ``--wait``, so that the kernel stays free for widgets meanwhile.

    ``await %%turn …`` is a syntax error in IPython, so a person cannot write it. IPython has already made the magic a
    call when it comes here. Only statements of the cell itself are rewritten, not those in a function or a text.
    """
    if not any("--wait" in line for line in lines):
        return lines
    try:
        cell = compile("".join(lines), "<cell>", "exec", ast.PyCF_ONLY_AST | ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    except (SyntaxError, ValueError):
        return lines
    assert isinstance(cell, ast.Module)
    rewritten = list(lines)
    for statement in cell.body:
        call = statement.value if isinstance(statement, ast.Expr | ast.Assign) else None
        if isinstance(call, ast.Call) and _waits(call):
            line = rewritten[call.lineno - 1].encode()
            rewritten[call.lineno - 1] = (line[: call.col_offset] + b"await " + line[call.col_offset :]).decode()
    return rewritten


def _waits(call: ast.Call) -> bool:
    """True for ``get_ipython().run_line_magic('resume', '… --wait …')`` and its like."""
    if not isinstance(call.func, ast.Attribute) or ast.unparse(call.func.value) != "get_ipython()":
        return False
    match call.args:
        case [ast.Constant(value=name), ast.Constant(value=str(line)), *_]:
            return name in _WAITING.get(call.func.attr, ()) and "--wait" in line.split()
        case _:
            return False
