"""Parsing of a magic's arguments, and the input transformers that rewrite a cell before IPython runs it."""

from __future__ import annotations

import argparse
import ast
import keyword
import re
import shlex
from collections.abc import Collection
from typing import TYPE_CHECKING, NoReturn

from IPython.core.error import UsageError

from agentbook.base import system

if TYPE_CHECKING:
    from agentbook.book.commands.options import Options

_QUESTION = re.compile(r"(\s*(?:\w+\s*=\s*)?)%(steer|followup|cancel) +(\S.*\?)\s*")

_WAITING = {"run_cell_magic": ("turn", "followup"), "run_line_magic": ("followup", "resume", "fork")}


class Arguments(argparse.ArgumentParser):
    """A parser that raises `UsageError`, which IPython shows as one line.

    Args:
        usage: The arguments in usage syntax: ``[RUN] CALL [--wait] [--by NAME] [--format auto|svg]``. A value named
            ``N`` is an integer, and one named ``SECONDS`` is a float. An option that ends in ``…`` may be repeated.
        hint: A sentence to append to errors.
    """

    def __init__(self, magic: str, usage: str = "", *, hint: str = "") -> None:
        # `-h` would raise SystemExit in the cell. The help is `%magic?`.
        super().__init__(prog="magic", add_help=False, allow_abbrev=False, exit_on_error=False)
        self.magic = magic  # not `prog`: argparse treats its % as a format character
        self.usage_hint = hint
        self.set_defaults(parser=self)
        for part in re.findall(r"\[[^]]+\]|\S+", usage):
            name, _, value = part.strip("[]").partition(" ")
            if name.endswith("..."):
                self.add_argument(name[:-3].lower(), metavar=name[:-3], nargs="*")
            elif not name.startswith("-"):
                self.add_argument(name.lower(), metavar=name, nargs=None if part == name else "?")
            elif name == "-o":
                self.add_argument(name, metavar=value, type=_variable_name)
            elif not value:
                self.add_argument(name, action="store_true")
            elif value.endswith("…"):
                self.add_argument(name, metavar=value.removesuffix("…"), action="append")
            elif "|" in value:
                self.add_argument(name, choices=value.split("|"))
            else:
                self.add_argument(name, metavar=value, type={"N": int, "SECONDS": float}.get(value, str))

    def read(self, line: str) -> argparse.Namespace:
        """Parse a magic's line, or raise `UsageError`."""
        words = shlex.shlex(line, posix=True)
        words.whitespace_split = True
        words.commenters = ""
        words.escape = system.SHELL_ESCAPE
        try:
            return self.parse_intermixed_args(list(words))
        except (ValueError, argparse.ArgumentError) as error:  # shlex raises ValueError for an open quote
            self.error(str(error))

    def error(self, message: str) -> NoReturn:
        usage = " ".join([self.magic, *self.format_usage().split()[2:]])
        if self.usage_hint:
            usage += f". {self.usage_hint}"
        raise UsageError(f"{message}. Usage: {usage}")


def _variable_name(text: str) -> str:
    if not text.isidentifier() or keyword.iskeyword(text):
        raise argparse.ArgumentTypeError(f"expected a variable's name, not {text!r}")
    return text


def usage_of(options: type[Options]) -> str:
    """Return a command's options in the usage syntax of `Arguments`."""
    parts: list[str] = []
    for name, field in options.model_fields.items():
        value = "" if field.annotation is bool else f" {field.title or name.upper()}"
        parts.append(f"[--{name.replace('_', '-')}{value}]")
    return " ".join(parts)


def split_flags(text: str, known: Collection[str]) -> tuple[set[str], str]:
    """Remove the flags at both ends of a message, and return them and the rest.

    Raises:
        UsageError: The message starts with a flag that is not `known`.
    """
    flags: set[str] = set()
    text = text.strip()
    while re.match(r"--[a-z]", text):
        flag = text.split()[0]
        if flag not in known:
            raise UsageError(f"Unknown option {flag}. Use one of: {', '.join(known)}.")
        flags.add(flag)
        text = text.removeprefix(flag).lstrip()
    while text and text.split()[-1] in known:
        flag = text.split()[-1]
        flags.add(flag)
        text = text.removesuffix(flag).rstrip()
    return flags, text


def keep_question_marks(lines: list[str]) -> list[str]:
    """Rewrite a magic whose text ends in "?" as a call. IPython would show help for the last word instead."""
    if lines and lines[0].startswith("%%"):
        return lines
    kept: list[str] = []
    for line in lines:
        match = _QUESTION.fullmatch(line)
        if match and not any("".join(kept).count(quotes) % 2 for quotes in ('"""', "'''")):
            kept.append(f"{match[1]}get_ipython().run_line_magic({match[2]!r}, {match[3]!r})\n")
        else:
            kept.append(line)
    return kept


def await_magics(lines: list[str]) -> list[str]:
    """Insert ``await`` before magics with ``--wait``, so that the kernel can serve widgets while they wait.

    ``await %%turn …`` is a syntax error, so users cannot write it. IPython has already turned the magic into a call.
    Only top-level statements are rewritten. Unless the answer is assigned, it is dropped, because the card shows it.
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
        if not isinstance(statement, ast.Expr | ast.Assign):
            continue
        call = statement.value
        if isinstance(call, ast.Call) and _waits(call):
            line = rewritten[call.lineno - 1].encode()
            awaited = (line[: call.col_offset] + b"await " + line[call.col_offset :]).decode()
            if isinstance(statement, ast.Expr) and call.lineno == call.end_lineno:
                awaited = f"{awaited.rstrip().removesuffix(';')}; pass\n"
            rewritten[call.lineno - 1] = awaited
    return rewritten


def _waits(call: ast.Call) -> bool:
    """Return whether this is a call such as ``get_ipython().run_line_magic('resume', '… --wait …')``."""
    if not isinstance(call.func, ast.Attribute) or ast.unparse(call.func.value) != "get_ipython()":
        return False
    match call.args:
        case [ast.Constant(value=name), ast.Constant(value=str(line)), *_]:
            return name in _WAITING.get(call.func.attr, ()) and "--wait" in line.split()
        case _:
            return False
