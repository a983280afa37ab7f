# pyright: basic
"""Registers the magics and their completion. A magic's code is imported when it is first needed."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from contextlib import nullcontext
from functools import cached_property
from typing import TYPE_CHECKING, Any

from IPython.core import completer as ipython
from IPython.core.magic import needs_local_scope, no_var_expand

from agentbook.base.notices import loading

if TYPE_CHECKING:
    from IPython.core.interactiveshell import InteractiveShell

NAMES = {
    "line": (
        "agentbook",
        "steer",
        "followup",
        "runs",
        "resume",
        "fork",
        "cancel",
        "timeline",
        "chat",
        "graph",
        "compare",
        "journal",
        "crash",
    ),
    "cell": ("turn", "steer", "followup"),
}
_LINE = re.compile(r"^\s*(%%?)(\w+)\s+(.*)$")


class _Magic:
    def __init__(self, shell: InteractiveShell, kind: str, name: str) -> None:
        self._shell = shell
        self._kind = kind
        self.__name__ = name

    @cached_property
    def __wrapped__(self) -> Callable[..., object]:
        from agentbook.notebook.magics import MAGICS

        owner = next(owner for owner in MAGICS if self.__name__ in owner.magics[self._kind])
        return owner(self._shell).magics[self._kind][self.__name__]

    @property
    def __doc__(self) -> str | None:  # pyright: ignore[reportIncompatibleVariableOverride]
        return self.__wrapped__.__doc__

    def __call__(self, line: str, *cell: str, **scope: Any) -> object:
        with nullcontext() if "agentbook.book.book" in sys.modules else loading("Loading agentbook…"):
            magic = self.__wrapped__
        return magic(line, *cell, **scope)


def register_magics(shell: Any) -> None:
    for kind, names in NAMES.items():
        for name in names:
            shell.magics_manager.magics[kind][name] = needs_local_scope(no_var_expand(_Magic(shell, kind, name)))


def unregister_magics(shell: Any) -> None:
    for kind, names in NAMES.items():
        for name in names:
            shell.magics_manager.magics[kind].pop(name, None)


def register_completer(shell: InteractiveShell) -> None:
    completer = shell.Completer
    if completer is not None:
        matcher = _matcher(shell) if hasattr(ipython, "context_matcher") else _plain_matcher(shell)
        matcher.is_agentbook = True
        completer.custom_matchers.append(matcher)


def unregister_completer(shell: InteractiveShell) -> None:
    completer = shell.Completer
    if completer is not None:
        kept = [matcher for matcher in completer.custom_matchers if not getattr(matcher, "is_agentbook", False)]
        completer.custom_matchers[:] = kept


def _matcher(shell: InteractiveShell) -> Any:
    @ipython.context_matcher(identifier="agentbook")
    def matcher(context: ipython.CompletionContext) -> ipython.SimpleMatcherResult:
        line = context.line_with_cursor[: context.cursor_position]
        found = _completions(line, shell)
        return ipython.SimpleMatcherResult(
            completions=[ipython.SimpleCompletion(word, type="agentbook") for word in found],
            matched_fragment=line.split(" ")[-1],
            suppress=bool(found),
        )

    return matcher


def _plain_matcher(shell: Any) -> Any:
    """Return a matcher for IPython before 8.6 (Colab), which chooses how much of a word to replace."""

    def matcher(replaced: str) -> list[str]:
        line = shell.Completer.text_until_cursor
        prefix = line.split(" ")[-1].removesuffix(replaced)
        return [word.removeprefix(prefix) for word in _completions(line, shell)]

    return matcher


def _completions(line: str, shell: Any) -> list[str]:
    match = _LINE.match(line)
    if match is None:
        return []
    sign, name, rest = match.groups()
    magic = shell.magics_manager.magics["cell" if sign == "%%" else "line"].get(name)
    if not isinstance(magic, _Magic):
        return []
    from agentbook.notebook.completion import completions

    return completions(sign + name, magic.__doc__ or "", rest, shell.user_ns)
