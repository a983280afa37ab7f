# pyright: basic
"""The input transformers, which rewrite a cell before IPython runs it. IPython's own are untyped."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from io import StringIO

from IPython.core.inputtransformer2 import cell_magic

_MESSAGE_CELL = re.compile(r"%%(turn|followup|steer)\s")
_TARGET = r"[\w.]+(?:\[[^]]*\])*"
_TEXT_LINE = re.compile(
    rf"(?P<start>\s*(?:{_TARGET}(?:, *{_TARGET})*\s*=\s*)?)%(?P<name>steer|followup|cancel|fork|crash)[ \t]+(?=[^\s?])"
)

_WAITING = {"run_cell_magic": ("turn", "followup"), "run_line_magic": ("followup", "resume", "fork")}


def keep_cell_text(lines: list[str]) -> list[str]:
    """Rewrite a cell that is a message as a call, before IPython removes prompts such as ``>>>`` from its text."""
    if lines and _MESSAGE_CELL.match(lines[0]):
        return cell_magic(lines)
    return lines


# IPython then leaves it out when it decides whether a cell is complete. Otherwise Enter would send the first line.
keep_cell_text.has_side_effects = True  # pyright: ignore[reportFunctionMemberAccess]


def keep_line_text(lines: list[str]) -> list[str]:
    """Rewrite each magic that takes free text as a call, before IPython reads that text as Python.

    IPython would show help for a last word with "?", and take the lines after an open bracket as part of the magic.
    """
    if lines and lines[0].startswith("%%"):
        return lines
    rewritten = ""
    code = ""
    remaining = StringIO("".join(lines))  # unlike `lines`, it does not split at a pasted U+2028
    for line in remaining:
        match = _TEXT_LINE.match(line)
        is_in_string = any(code.count(quotes) % 2 for quotes in ('"""', "'''"))
        if match is None or is_in_string:
            rewritten += line
            code += line
            continue
        text = _continued(line[match.end() :], remaining)
        rewritten += f"{match['start']}get_ipython().run_line_magic({match['name']!r}, {text!r})\n"
    return rewritten.splitlines(keepends=True)


def _continued(text: str, lines: Iterator[str]) -> str:
    """Join a line that ends in a backslash with the next ones, as IPython does. A last backslash is text."""
    while text.endswith("\\\n"):
        following = next(lines, "")
        if not following.strip():
            break
        text = text.removesuffix("\\\n") + " " + following
    return text.rstrip()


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
